//! Transaction outcomes. An outcome is either definite, or unknown with a token for resolving it later.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use ledger::identifier::canonical_bytes;
use ledger::transaction::ReceivedTransaction;
use ledger::{LogTime, OutcomeRecord, OutputId, Rejection, TransactionId};
use proto::convert::Decision;
use proto::{Problem, ProblemKind};
use seams::saturating;

use crate::transaction::prepared::{SIGNATURE_PLACEHOLDER, SignedTransaction};

/// The nonce that marks the event of an issuer's payment to itself as a redemption. Other payments have the nonce 0.
pub const REDEMPTION_NONCE: u64 = 1;

/// The field name that an error response reports if a transaction's validity period is too long.
pub(crate) const VALID_UNTIL_FIELD: &str = "valid_until";
/// The resource type in the error for a transaction whose signatures do not satisfy a signing policy.
const AUTHORIZATION_RESOURCE_KIND: &str = "authorization";

/// The outcome of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "the transaction may have been rejected, or its outcome may be unknown"]
pub enum Outcome {
    /// The transaction committed. This is final.
    Committed {
        /// The transaction's outcome record in the log.
        record: OutcomeRecord,
        /// The batch that contains the transaction.
        batch: u64,
    },
    /// The transaction was rejected and will never commit. Build a new transaction instead of resubmitting.
    Rejected {
        /// The rule that the transaction breaks, with its error code and evidence.
        rejection: Rejection,
        /// The transaction's outcome record, or `None` if it was rejected before being sequenced.
        record: Option<OutcomeRecord>,
    },
    /// No node accepted the transaction before the deadline, so it had no effect. The same bytes may be submitted
    /// again.
    Refused {
        /// The error from the last attempt.
        problem: Problem,
    },
    /// The transaction may have committed, or may still commit until its `valid_until`.
    Unknown {
        /// The token to pass to [`crate::Client::resolve`] to learn the outcome.
        token: Unresolved,
        /// The reason why the outcome is unknown: error 308 if the outcome has been pruned, and otherwise error 304
        /// with the cause in its message. Either error states that the transaction may have taken effect.
        problem: Problem,
    },
}

impl Outcome {
    /// Creates an unknown outcome. `cause` is marked as having an unknown effect, because an earlier attempt may have
    /// reached a node even if the last did not.
    pub(crate) fn unknown(token: Unresolved, cause: Problem) -> Self {
        Self::Unknown { token, problem: cause.with_unknown_outcome() }
    }

    /// Creates the unknown outcome of a transaction whose signatures do not satisfy a signing policy, but that can
    /// still be signed again.
    pub(crate) fn unauthorised(token: Unresolved, message: String) -> Self {
        let resource = Some((AUTHORIZATION_RESOURCE_KIND.to_owned(), token.transaction().to_string()));
        Self::Unknown { token, problem: Problem { resource, ..Problem::new(ProblemKind::OutcomeUnknown, message) } }
    }

    /// Returns the overall outcome of an atomic group: the outcome of the transaction that caused a rejection, or
    /// otherwise of the last transaction.
    #[doc(hidden)]
    pub fn from_group(outcomes: Vec<Self>) -> Self {
        let is_root_cause =
            |outcome: &Self| !matches!(outcome.rejection(), Some(Rejection::GroupMemberRejected { .. }));
        outcomes.into_iter().max_by_key(is_root_cause).expect("a submission has as many outcomes as members")
    }

    /// Returns whether the transaction was excluded from the log because its signatures are invalid or do not satisfy a
    /// signing policy.
    #[doc(hidden)]
    #[must_use]
    pub fn is_unauthorised(&self) -> bool {
        match self {
            Self::Rejected { rejection, record: None } => {
                matches!(
                    rejection,
                    Rejection::SignatureInvalid { .. } | Rejection::GroupMemberRejected { code: 126, .. }
                )
            }
            Self::Unknown { problem, .. } => {
                problem.resource.as_ref().is_some_and(|(kind, _)| kind == AUTHORIZATION_RESOURCE_KIND)
            }
            Self::Committed { .. } | Self::Rejected { .. } | Self::Refused { .. } => false,
        }
    }

    /// Returns the token for resolving the outcome if the transaction needs new signatures to satisfy a signing policy.
    /// The outcome stays unknown until the signer signs with its current keys or the transaction expires.
    pub(crate) fn resolution_token_if_unauthorised(&self) -> Option<&Unresolved> {
        if let Self::Unknown { token, .. } = self { self.is_unauthorised().then_some(token) } else { None }
    }

    pub(crate) fn from_decision(decision: Decision, token: impl FnOnce() -> Unresolved) -> Self {
        match decision {
            Decision::Sequenced { record, batch } => match &record.outcome {
                ledger::RecordedOutcome::Committed { .. } => Self::Committed { record, batch },
                ledger::RecordedOutcome::Rejected(rejection) => {
                    Self::Rejected { rejection: rejection.clone(), record: Some(record) }
                }
            },
            Decision::Rejected(rejection) => Self::Rejected { rejection, record: None },
            Decision::Unknown(problem) if problem.kind == ProblemKind::Forbidden => {
                let message =
                    format!("{problem}. The transaction can still commit if it is signed again before it expires");
                Self::unauthorised(token(), message)
            }
            Decision::Unknown(problem) => Self::unknown(token(), problem),
        }
    }

    /// Returns whether the transaction committed.
    #[must_use]
    pub const fn is_committed(&self) -> bool {
        matches!(self, Self::Committed { .. })
    }

    /// Whether the outcome is known.
    #[must_use]
    pub const fn is_definite(&self) -> bool {
        !matches!(self, Self::Unknown { .. })
    }

    /// Returns whether the transaction was refused because its validity period exceeds the ledger's limit. The
    /// transaction then had no effect, and no copy of it is in flight. The client refreshes the limit, so you can build
    /// a replacement from a new [`crate::Client::context`]. Never resubmit the old bytes after that, because the ledger
    /// accepts them once their expiry is near enough.
    #[must_use]
    pub fn is_valid_for_too_long(&self) -> bool {
        matches!(self, Self::Refused { problem } if problem.violations.iter().any(|violation| violation.field == VALID_UNTIL_FIELD))
    }

    /// Returns whether the log records the transaction as rejected with `HeadUnknown`. A recorded rejection is final,
    /// so no copy of the transaction can commit.
    pub(crate) const fn is_rejected_for_unknown_head(&self) -> bool {
        matches!(self, Self::Rejected { rejection: Rejection::HeadUnknown { .. }, record: Some(_) })
    }

    /// The reason, if the transaction was rejected.
    #[must_use]
    pub const fn rejection(&self) -> Option<&Rejection> {
        match self {
            Self::Rejected { rejection, .. } => Some(rejection),
            Self::Committed { .. } | Self::Refused { .. } | Self::Unknown { .. } => None,
        }
    }
}

/// Returns the already spent input that caused a rejection, if any. `InputUnknown` also counts, because the ledger
/// reports outputs that were spent in pruned history as unknown.
pub(crate) const fn spent_input(rejection: &Rejection) -> Option<OutputId> {
    if let Rejection::InputSpent { output, .. } | Rejection::InputUnknown { output, .. } = rejection {
        Some(*output)
    } else {
        None
    }
}

/// A transaction whose outcome is unknown, with everything needed to resolve it. It can be encoded, stored in a file,
/// and resolved after a restart.
#[derive(Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Unresolved {
    /// The encoded transactions of the submission, which is a single transaction or an atomic group.
    pub(crate) encoded_transactions: Vec<Vec<u8>>,
    pub(crate) ids: Vec<TransactionId>,
    /// The index of the unresolved transaction within its submission.
    pub(crate) transaction_index: u32,
    pub(crate) valid_until: LogTime,
}

impl Unresolved {
    pub(crate) fn from_submission(submission: &SignedSubmission, member: usize) -> Self {
        Self {
            encoded_transactions: submission.encoded_transactions.iter().map(|bytes| bytes.to_vec()).collect(),
            ids: submission.ids.clone(),
            transaction_index: u32::try_from(member).expect("groups are small"),
            valid_until: submission.valid_until,
        }
    }

    /// Creates the token for resolving a transaction that is not part of an atomic group.
    pub(crate) fn from_transaction(transaction: &SignedTransaction) -> Self {
        Self::from_submission(&SignedSubmission::from_transactions(std::slice::from_ref(transaction)), 0)
    }

    pub(crate) fn submission(&self) -> SignedSubmission {
        SignedSubmission {
            encoded_transactions: self.encoded_transactions.iter().map(|bytes| Bytes::copy_from_slice(bytes)).collect(),
            ids: self.ids.clone(),
            valid_until: self.valid_until,
        }
    }

    /// Returns whether the transaction is an accepted swap that still has the all-zero placeholder for the other
    /// party's signature.
    pub(crate) fn is_missing_a_signature(&self) -> bool {
        let [only] = self.encoded_transactions.as_slice() else { return false };
        ReceivedTransaction::decode(only)
            .is_ok_and(|received| received.authorizations().any(|it| *it == SIGNATURE_PLACEHOLDER))
    }

    /// Returns whether every signature is cryptographically valid. This does not check whether the signing keys have
    /// been retired.
    pub(crate) fn has_valid_signatures(&self) -> bool {
        let is_valid =
            |received: ReceivedTransaction| received.signatures_to_verify().all(|(_, claim)| claim.is_valid());
        self.encoded_transactions.iter().all(|bytes| ReceivedTransaction::decode(bytes).is_ok_and(is_valid))
    }

    /// Returns the transaction's signers or, for a policy change, the party whose policy changes.
    pub(crate) fn signers(&self) -> Vec<ledger::Party> {
        let decoded_transaction = self
            .encoded_transactions
            .get(self.transaction_index())
            .and_then(|bytes| ReceivedTransaction::decode(bytes).ok());
        let Some(decoded_transaction) = decoded_transaction else { return Vec::new() };
        decoded_transaction
            .policy_change()
            .map_or_else(|| decoded_transaction.transaction().body.signers.clone(), |it| vec![it.change.party])
    }

    pub(crate) fn transaction_index(&self) -> usize {
        saturating::to_usize(self.transaction_index)
    }

    /// Returns the id of the unresolved transaction.
    ///
    /// # Panics
    /// Does not panic in practice, because the constructors and the decoder ensure that the token contains its
    /// transaction.
    #[must_use]
    pub fn transaction(&self) -> TransactionId {
        *self
            .ids
            .get(self.transaction_index())
            .expect("the constructor and the decoder ensure that the index is in range")
    }

    /// The transaction's expiry. It cannot commit at or after this log time.
    #[must_use]
    pub const fn valid_until(&self) -> LogTime {
        self.valid_until
    }

    /// Encodes the token for storage.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        canonical_bytes(self)
    }

    /// Decodes a token that [`Self::encode`] wrote.
    ///
    /// # Errors
    /// If the bytes are not a valid encoded token.
    pub fn decode(bytes: &[u8]) -> std::io::Result<Self> {
        let token = Self::try_from_slice(bytes)?;
        if token.transaction_index() >= token.ids.len() || token.ids.len() != token.encoded_transactions.len() {
            return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, "not an unresolved transaction"));
        }
        Ok(token)
    }
}

impl std::fmt::Debug for Unresolved {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Unresolved({:?}, valid until {})", self.transaction(), self.valid_until)
    }
}

/// The signed transactions of one submission: a single transaction, or an atomic group in order.
#[derive(Debug, Clone)]
pub(crate) struct SignedSubmission {
    pub(crate) encoded_transactions: Vec<Bytes>,
    pub(crate) ids: Vec<TransactionId>,
    /// The latest expiry among the submission's transactions.
    pub(crate) valid_until: LogTime,
}

impl SignedSubmission {
    pub(crate) fn from_transactions(members: &[SignedTransaction]) -> Self {
        Self {
            encoded_transactions: members.iter().map(|member| member.bytes().clone()).collect(),
            ids: members.iter().map(SignedTransaction::id).collect(),
            valid_until: members.iter().map(SignedTransaction::valid_until).max().unwrap_or_default(),
        }
    }

    pub(crate) fn last_transaction_resolution_token(&self) -> Unresolved {
        Unresolved::from_submission(self, self.encoded_transactions.len() - 1)
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.encoded_transactions.iter().map(Bytes::len).sum()
    }

    /// Returns one outcome per transaction, by calling `outcome` with each transaction's index.
    pub(crate) fn map_outcomes(&self, outcome: impl Fn(usize) -> Outcome) -> Vec<Outcome> {
        (0..self.encoded_transactions.len()).map(outcome).collect()
    }

    /// Returns each transaction's outcome after the last submission attempt failed with `problem`. The outcome is
    /// `Unknown` if any attempt may have been executed, and `Refused` otherwise.
    pub(crate) fn outcomes_after_failure(&self, problem: &Problem, may_have_executed: bool) -> Vec<Outcome> {
        self.map_outcomes(|member| {
            let problem = problem.clone();
            if may_have_executed {
                Outcome::unknown(Unresolved::from_submission(self, member), problem)
            } else {
                Outcome::Refused { problem }
            }
        })
    }
}
