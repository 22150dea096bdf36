//! Node and network errors, called problems. Each has a permanent code (from 300), and states whether a submission may
//! have taken effect and whether a retry can help. Problems share one catalogue with the ledger's rejections and the
//! refusals by wallets.
//!
//! A problem never means that the transaction is invalid. An invalid transaction gets a [`ledger::Rejection`].

mod abridge;
mod status;
mod wallet;

pub use abridge::{ERROR_LIST_BYTES_MAX, MESSAGE_BYTES_MAX, shorten_message};
pub use status::ERROR_DOMAIN;
pub use wallet::codes;

use std::time::Duration;

use ledger::controls::RestrictionNotice;
use ledger::{Rejection, rejection};
use tonic::Code;

use crate::wire;

/// Whether and where a failed request should be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// Do not retry, because the same request would fail again.
    Never,
    /// Retry after a delay, on any node.
    Later,
    /// Retry immediately on another node, or after a delay on the same node.
    Elsewhere,
}

/// Whether a failed request took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The request has not taken effect and never will.
    None,
    /// The request may have taken effect, or may still do so.
    Unknown,
}

macro_rules! problems {
    ($($(#[doc = $doc:literal])+ $code:literal $name:ident ($retry:ident, $effect:ident, $grpc:ident, $http:literal) => $advice:literal;)+) => {
        /// A kind of node or network error, with a permanent code.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum ProblemKind {
            $($(#[doc = $doc])+ $name,)+
        }

        /// The catalogue entries of all node and network errors, sorted by code.
        pub const CATALOGUE: &[ProblemEntry] = &[
            $(ProblemEntry {
                kind: ProblemKind::$name,
                code: $code,
                name: stringify!($name),
                meaning: concat!($($doc),+),
                advice: $advice,
                retry: Retry::$retry,
                effect: Effect::$effect,
                grpc: Code::$grpc,
                http: $http,
            },)+
        ];

        impl ProblemKind {
            /// Returns the catalogue entry for this kind of error.
            #[must_use]
            pub fn entry(self) -> &'static ProblemEntry {
                let position = match self { $(Self::$name => $code - FIRST_PROBLEM_CODE,)+ };
                CATALOGUE.get(position).expect("a test shows that the catalogue has no gaps")
            }
        }
    };
}

/// The error code of `ValidityTooLong`. This rejection is a special case: it depends on log time, but the transaction
/// is not sequenced.
const VALIDITY_TOO_LONG_CODE: u16 = 201;
/// The tag in an error's [`Problem::resource`] field that indicates that a transaction's outcome has been pruned.
const PRUNED_OUTCOME_RESOURCE_KIND: &str = "outcome";
/// The lowest code of a node or network error. Lower codes are rejections by the ledger.
const FIRST_PROBLEM_CODE: usize = 300;

/// The catalogue entry that describes one kind of node or network error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProblemEntry {
    /// The enum variant that this entry describes.
    pub kind: ProblemKind,
    /// The error number, which is never reused.
    pub code: u16,
    /// The error's name, as used in source code and on the wire.
    pub name: &'static str,
    /// A sentence that explains the cause of the error.
    pub meaning: &'static str,
    /// Advice for the caller or the operator.
    pub advice: &'static str,
    /// Whether a retry can help.
    pub retry: Retry,
    /// Whether the failed request took effect.
    pub effect: Effect,
    /// The error's gRPC status code.
    pub grpc: Code,
    /// The error's HTTP status code.
    pub http: u16,
}

problems! {
    /// The node's queue is full, or the cluster's disks are nearly full.
    300 Overloaded (Later, None, ResourceExhausted, 503) => "Wait for the delay given in the response, then resubmit the same bytes. If the error persists, reduce \
         concurrency, or tell an operator if the message names the disks.";
    /// The cluster has no leader right now.
    301 NoLeader (Elsewhere, None, Unavailable, 503) => "Retry. An election takes a second or two. If the error persists, check that a majority of voters is running and connected.";
    /// The node is shutting down and accepts no new requests.
    302 ShuttingDown (Elsewhere, None, Unavailable, 503) => "Use another node.";
    /// No response arrived in time.
    303 Timeout (Elsewhere, Unknown, DeadlineExceeded, 504) => "Resubmit the same bytes or query the transaction until valid_until has passed. A transaction commits at most once.";
    /// The node has received the request, but cannot tell whether it will take effect.
    304 OutcomeUnknown (Elsewhere, Unknown, Unknown, 504) => "Resubmit the same bytes or query the transaction until valid_until has passed. A transaction commits at most once.";
    /// Too few validators are reachable to certify transactions.
    305 NoValidators (Elsewhere, None, Unavailable, 503) => "Check that the validators are running, that the nodes can reach them, and that their keys are configured (`seriatim admin status`).";
    /// The requested item does not exist.
    306 NotFound (Never, None, NotFound, 404) => "Check the path or identifier. If the item was only just created on the ledger, repeat the read with `linearizable` consistency.";
    /// A request field is missing or invalid.
    307 BadRequest (Never, None, InvalidArgument, 400) => "Correct the listed fields.";
    /// The requested history has been pruned, or lies beyond the end of the log.
    308 PositionUnavailable (Never, None, OutOfRange, 410) => "Start from the earliest batch given in the error, or reread the holdings and subscribe from their head. \
         `seriatim backup find` gets the receipt or proof of a pruned transaction from the archive.";
    /// The node did not catch up with the requested state in time.
    309 StaleRead (Elsewhere, None, Unavailable, 503) => "Query another node, increase the timeout, or use a weaker consistency level.";
    /// The requested change would endanger the cluster.
    310 MembershipUnsafe (Never, None, FailedPrecondition, 409) => "See the message for the failed check. Make one change at a time, and keep a majority running. Promote a \
         learner only when it has caught up. Never reuse a node id. Upgrade every binary before raising the \
         protocol version.";
    /// The cluster has not been initialized.
    311 NotInitialized (Later, None, FailedPrecondition, 503) => "If the cluster exists, use one of its members, or add this node with `seriatim admin join`. A restored ledger with governors needs `seriatim admin approve-restore`, and a held restore needs `seriatim admin resume`. To form a new cluster, run `seriatim admin initialize` once, on one node.";
    /// The cluster has already been initialized.
    312 AlreadyInitialized (Never, None, AlreadyExists, 409) => "No action is needed. Add further nodes as learners.";
    /// The node stopped because its state diverged from that of its peers.
    313 Diverged (Elsewhere, None, DataLoss, 500) => "Use another node. Keep this node's data for investigation, and replace the node with an empty one under a new id.";
    /// The request or response exceeds the message size limit.
    314 MessageTooLarge (Never, None, OutOfRange, 413) => "Send fewer transactions at once, or request smaller pages.";
    /// The client exceeded its rate limit.
    315 RateLimited (Later, None, ResourceExhausted, 429) => "Wait for the delay given in the response, then resubmit the same bytes. Alternatively use a stream, \
         which is throttled instead. The operator sets the limit with `--client-rate-max`.";
    /// The node failed unexpectedly.
    316 Internal (Elsewhere, Unknown, Internal, 500) => "Retry on another node, and report the message and the node's log to the maintainers.";
    /// No connection could be made, so the request was not sent.
    317 Unreachable (Elsewhere, None, Unavailable, 503) => "Check the address (`--endpoint`), whether the node is running, and the network. For development, `seriatim dev` starts a cluster.";
    /// The server does not support this operation or HTTP method.
    318 Unsupported (Elsewhere, None, Unimplemented, 501) => "If the response has an `Allow` header, use a method that it lists. Otherwise compare the client and node versions.";
    /// The client did not authenticate.
    319 Unauthenticated (Never, None, Unauthenticated, 401) => "Present a valid client certificate, token or read credential.";
    /// The client is not permitted to do this.
    320 Forbidden (Never, None, PermissionDenied, 403) => "Use a certificate, token or read credential with this permission, or ask the operator for one.";
    /// A response is unreadable, contradicts itself, or is from another ledger.
    321 DoubtfulAnswer (Elsewhere, Unknown, Internal, 502) => "For a ledger mismatch, check `--endpoint` and `--cluster`. Otherwise compare the client and node versions. If they match, do not trust this node.";
    /// The client cancelled the request before the response.
    322 Cancelled (Never, Unknown, Cancelled, 499) => "Resubmit the same bytes or query the transaction until valid_until has passed.";
    /// The node or desk cannot read or write its data.
    323 StorageFailed (Elsewhere, Unknown, Internal, 500) => "Use another node or desk. The log identifies the file. If it was edited by hand, correct it. If a node's \
         disk is faulty, replace the node.";
    /// The node is starting: it is reading its disks, looking for the other members, or forming a new cluster with them.
    324 Starting (Elsewhere, None, Unavailable, 503) => "Use another node, or wait. If startup is slow, see the node's log for the cause.";
    /// The attestation does not extend the attestation chain of a configured prover.
    325 AttestationRefused (Never, None, FailedPrecondition, 409) => "See the message for the cause, and check that the prover's key is configured (`seriatim admin add-prover`). The prover then resumes after its last attestation in the ledger.";
    /// One side of the connection refused the other's TLS certificate, so nothing was sent.
    326 CertificateRefused (Elsewhere, None, Unavailable, 503) => "Both TLS certificates must be unexpired, come from the cluster's CA and have the right role. The server's must also contain the host name that the client connects to (`seriatim cert issue`, docs/operating/security.md).";
    /// The `Idempotency-Key` was already used with a different payload.
    327 IdempotencyKeyReused (Never, None, InvalidArgument, 422) => "Retry with a byte-identical request. Use a new key for each new request.";
}

impl ProblemKind {
    /// Returns the permanent error code.
    #[must_use]
    pub fn code(self) -> u16 {
        self.entry().code
    }

    /// Returns the error's name, which messages show beside the code.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.entry().name
    }

    /// Returns the kind of error that has this code, if any.
    #[must_use]
    pub fn from_code(code: u32) -> Option<Self> {
        CATALOGUE.iter().find(|entry| u32::from(entry.code) == code).map(|entry| entry.kind)
    }
}

/// An invalid field of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The path of the invalid field in the message.
    pub field: String,
    /// The reason why the field is invalid.
    pub description: String,
}

/// A node or network error, with its details.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} {}: {message}", .kind.code(), .kind.name())]
pub struct Problem {
    /// The kind of error, which determines its code.
    pub kind: ProblemKind,
    /// A human-readable description of this particular failure.
    pub message: String,
    /// How long to wait before a retry, if the node knows.
    pub retry_after: Option<Duration>,
    /// The first batch that is still available. Set only for [`ProblemKind::PositionUnavailable`].
    pub earliest_batch: Option<u64>,
    /// The request's invalid fields. Set only for [`ProblemKind::BadRequest`].
    pub violations: Vec<Violation>,
    /// The kind and name of the resource that the error concerns, if relevant.
    pub resource: Option<(String, String)>,
}

impl Problem {
    /// Creates an error of the given kind, and shortens `message` if it exceeds the size limit.
    pub fn new(kind: ProblemKind, message: impl Into<String>) -> Self {
        let message = shorten_message(message.into(), MESSAGE_BYTES_MAX);
        Self { kind, message, retry_after: None, earliest_batch: None, violations: Vec::new(), resource: None }
    }

    /// Creates an `Overloaded` error that asks the caller to wait for `retry_after`.
    #[must_use]
    pub fn overloaded(retry_after: Duration) -> Self {
        Self::new(ProblemKind::Overloaded, "the queue is full").after(retry_after)
    }

    /// Creates a `BadRequest` error for one invalid field.
    pub fn bad_request(field: impl Into<String>, description: impl Into<String>) -> Self {
        let [field, description] =
            [field.into(), description.into()].map(|text| shorten_message(text, MESSAGE_BYTES_MAX));
        let violation = Violation { field, description };
        let message = format!("{}: {}", violation.field, violation.description);
        Self { violations: vec![violation], ..Self::new(ProblemKind::BadRequest, message) }
    }

    /// Creates a `NotFound` error for the resource with this `kind` and `name`.
    pub fn not_found(kind: impl Into<String>, name: impl Into<String>) -> Self {
        let (kind, name) = (kind.into(), shorten_message(name.into(), MESSAGE_BYTES_MAX));
        let message = format!("no {kind} {name}");
        Self { resource: Some((kind, name)), ..Self::new(ProblemKind::NotFound, message) }
    }

    /// Creates an error that reports that the batches before `earliest_batch` have been pruned.
    #[must_use]
    pub fn position_unavailable(earliest_batch: u64) -> Self {
        let message = format!("the earliest retained batch is {earliest_batch}");
        Self { earliest_batch: Some(earliest_batch), ..Self::new(ProblemKind::PositionUnavailable, message) }
    }

    /// Sets the time to wait before a retry.
    #[must_use]
    pub fn after(self, retry_after: Duration) -> Self {
        Self { retry_after: Some(retry_after), ..self }
    }

    /// Whether a retry can help.
    #[must_use]
    pub fn retry(&self) -> Retry {
        self.kind.entry().retry
    }

    /// Whether the failed request took effect.
    #[must_use]
    pub fn effect(&self) -> Effect {
        let is_pruned_outcome = self.kind == ProblemKind::PositionUnavailable
            && self.resource.as_ref().is_some_and(|(kind, _)| kind == PRUNED_OUTCOME_RESOURCE_KIND);
        if is_pruned_outcome { Effect::Unknown } else { self.kind.entry().effect }
    }

    /// Converts this error to `OutcomeUnknown` (304), for a write that may have taken effect. If the outcome was
    /// pruned, the error remains `PositionUnavailable` (308), so that callers do not retry.
    #[doc(hidden)]
    #[must_use]
    pub fn with_unknown_outcome(self) -> Self {
        if self.kind == ProblemKind::OutcomeUnknown {
            self
        } else if self.kind == ProblemKind::PositionUnavailable {
            Self { resource: Some((PRUNED_OUTCOME_RESOURCE_KIND.to_owned(), "pruned".to_owned())), ..self }
        } else {
            let message = format!("the request may have taken effect. The last attempt failed with {self}");
            Self { kind: ProblemKind::OutcomeUnknown, message, ..self }
        }
    }

    /// Decodes a problem from its wire form. An unrecognised code becomes a [`ProblemKind::DoubtfulAnswer`].
    #[must_use]
    pub fn from_wire(wire: &wire::Problem) -> Self {
        let decoded_problem = match ProblemKind::from_code(wire.code) {
            Some(kind) => Self::new(kind, wire.message.clone()),
            None => {
                let message = format!("unknown problem {} {}: {}", wire.code, wire.name, wire.message);
                Self::new(ProblemKind::DoubtfulAnswer, message)
            }
        };
        let violation = |violation: &wire::FieldViolation| Violation {
            field: violation.field.clone(),
            description: violation.description.clone(),
        };
        let retry_after = Duration::from_millis(u64::from(wire.retry_after_ms));
        Self {
            retry_after: Some(retry_after).filter(|pause| !pause.is_zero()),
            earliest_batch: Some(wire.earliest_batch).filter(|batch| *batch > 0),
            violations: wire.violations.iter().map(violation).collect(),
            ..decoded_problem
        }
    }

    /// Converts the problem to its wire form.
    #[must_use]
    pub fn to_wire(&self) -> wire::Problem {
        let violation = |violation: &Violation| wire::FieldViolation {
            field: violation.field.clone(),
            description: violation.description.clone(),
        };
        wire::Problem {
            code: u32::from(self.kind.code()),
            name: self.kind.name().to_owned(),
            message: self.message.clone(),
            retry_after_ms: self.retry_after.map_or(0, retry_delay_ms),
            earliest_batch: self.earliest_batch.unwrap_or_default(),
            violations: self.violations.iter().map(violation).collect(),
        }
    }
}

impl From<crate::ConversionFault> for Problem {
    /// Reports a request that could not be decoded as `BadRequest`.
    fn from(fault: crate::ConversionFault) -> Self {
        Self::bad_request(fault.field, fault.doubt.to_string())
    }
}

/// Converts a delay to whole milliseconds, with a minimum of 1.
fn retry_delay_ms(pause: Duration) -> u32 {
    u32::try_from(pause.as_millis()).unwrap_or(u32::MAX).max(1)
}

/// The category of an error in the catalogue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorFamily {
    /// A rejection before sequencing, caused by the sender's mistake. The transaction has no log position.
    StatelessRejection,
    /// A rejection after sequencing. The transaction has a log position but no effect.
    StatefulRejection,
    /// The failure of a node or of the network.
    NodeOrNetwork,
    /// A refusal by a wallet, before any transaction was submitted.
    WalletRefusal,
}

/// An entry in the catalogue of all errors: ledger rejections, node and network errors, and wallet refusals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CatalogueEntry {
    /// The error number, which is never reused.
    pub code: u16,
    /// The error's name, as used in source code and on the wire.
    pub name: &'static str,
    /// A sentence that explains the cause of the error.
    pub meaning: &'static str,
    /// Advice for the caller or the operator.
    pub advice: &'static str,
    /// The error's category.
    pub family: ErrorFamily,
    /// Whether a retry with the same bytes can help.
    pub retry: Retry,
    /// Whether the failed request took effect.
    pub effect: Effect,
    /// The gRPC status code, for errors that are reported as a status.
    pub grpc_code: Code,
    /// The error's HTTP status code.
    pub http_status: u16,
}

/// Returns all errors, sorted by code: the ledger's rejections, node and network errors, and refusals by wallets.
pub fn catalogue() -> impl Iterator<Item = CatalogueEntry> {
    rejection::CATALOGUE
        .iter()
        .map(CatalogueEntry::from_rejection)
        .chain(CATALOGUE.iter().map(CatalogueEntry::from_problem))
        .chain(wallet::WALLET_ERROR_CATALOGUE.iter().copied())
}

/// Returns the catalogue entry for an error code.
#[must_use]
pub fn find_catalogue_entry(code: u16) -> Option<CatalogueEntry> {
    catalogue().find(|entry| entry.code == code)
}

/// Returns the entry that explains a rejection to a user. It differs from the catalogue's if an issuer's controls
/// caused the rejection.
#[doc(hidden)]
#[must_use]
pub fn explain_rejection(rejection: &Rejection) -> Option<CatalogueEntry> {
    RestrictionNotice::of(rejection).map_or_else(|| find_catalogue_entry(rejection.code()), |_| restriction_entry())
}

/// Returns the entry for a rejection that an issuer's controls caused. It shares its code with another entry.
#[doc(hidden)]
#[must_use]
pub fn restriction_entry() -> Option<CatalogueEntry> {
    let (name, meaning, advice) = (RestrictionNotice::NAME, RestrictionNotice::MEANING, RestrictionNotice::ADVICE);
    Some(CatalogueEntry { name, meaning, advice, ..find_catalogue_entry(RestrictionNotice::CODE)? })
}

/// Returns the other meaning of an entry's code, if it has one.
#[doc(hidden)]
#[must_use]
pub fn second_meaning(entry: &CatalogueEntry) -> Option<String> {
    let CatalogueEntry { name, meaning, advice, .. } =
        restriction_entry().filter(|other| other.code == entry.code && other.name != entry.name)?;
    Some(format!("In a receipt, or under the name {name}, this code means that {meaning}. {advice}"))
}

impl CatalogueEntry {
    fn from_rejection(entry: &rejection::RejectionEntry) -> Self {
        let (family, grpc, http) = match entry.code {
            ..200 => (ErrorFamily::StatelessRejection, Code::InvalidArgument, 422),
            // Classify `ValidityTooLong` as stateless, because the transaction has no log position and may still be
            // sequenced later.
            VALIDITY_TOO_LONG_CODE => (ErrorFamily::StatelessRejection, Code::Aborted, 409),
            200.. => (ErrorFamily::StatefulRejection, Code::Aborted, 409),
        };
        let (meaning, advice) = (entry.meaning.trim_ascii(), entry.advice);
        let retry = if entry.code == VALIDITY_TOO_LONG_CODE { Retry::Later } else { Retry::Never };
        let effect = Effect::None;
        Self {
            code: entry.code,
            name: entry.name,
            meaning,
            advice,
            family,
            retry,
            effect,
            grpc_code: grpc,
            http_status: http,
        }
    }

    fn from_problem(entry: &ProblemEntry) -> Self {
        let ProblemEntry { code, name, meaning, advice, retry, effect, grpc, http, .. } = *entry;
        let (meaning, family) = (meaning.trim_ascii(), ErrorFamily::NodeOrNetwork);
        Self { code, name, meaning, advice, family, retry, effect, grpc_code: grpc, http_status: http }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn problems_are_numbered_without_gaps_and_found_by_their_kind() {
        for (position, entry) in CATALOGUE.iter().enumerate() {
            assert_eq!(usize::from(entry.code), FIRST_PROBLEM_CODE + position, "{}", entry.name);
            assert_eq!(entry.kind.entry(), entry);
            assert_eq!(ProblemKind::from_code(u32::from(entry.code)), Some(entry.kind));
        }
    }

    #[test]
    fn the_catalogue_has_each_number_and_name_once_in_ascending_order() {
        let entries: Vec<CatalogueEntry> = catalogue().collect();
        assert!(entries.windows(2).all(|pair| pair[0].code < pair[1].code));
        let names: std::collections::BTreeSet<&str> = entries.iter().map(|entry| entry.name).collect();
        assert_eq!(names.len(), entries.len());
        assert!(entries.iter().all(|entry| !entry.meaning.is_empty() && !entry.advice.is_empty()));
        assert_eq!(find_catalogue_entry(206).unwrap().name, "InputSpent");
        assert_eq!(find_catalogue_entry(300).unwrap().name, "Overloaded");
        assert_eq!(find_catalogue_entry(299), None);
    }

    #[test]
    fn a_problem_round_trips_through_its_wire_form() {
        let problems = [
            Problem::overloaded(Duration::from_millis(40)),
            Problem::position_unavailable(17),
            Problem::bad_request("submissions[0]", "empty"),
            Problem::new(ProblemKind::Diverged, "batch 9"),
        ];
        for problem in problems {
            assert_eq!(Problem::from_wire(&problem.to_wire()), problem);
        }
    }

    #[test]
    fn an_unknown_error_code_leaves_the_outcome_unknown() {
        let received = Problem::from_wire(&wire::Problem { code: 999, ..wire::Problem::default() });
        assert_eq!(received.kind, ProblemKind::DoubtfulAnswer);
        assert_eq!(received.effect(), Effect::Unknown);
    }
}
