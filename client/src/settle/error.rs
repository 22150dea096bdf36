//! The error type of the settlement API, and conversions from the errors of lower layers.

use std::fmt::{self, Display};

use ledger::Rejection;
use ledger::controls::RestrictionNotice;
use proto::addressee::LedgerMismatch;
use proto::problem::Retry;
use proto::{Problem, ProblemKind};
use tls::KeyFault;

use super::{Settlement, signing};
use crate::connection::policy::is_retired_keys_error;
use crate::funding::strategy::Unsettled;
use crate::transaction::outcome::spent_input;
use crate::transaction::text::quoted_text;
use crate::{Shortage, SwapFault};

const SIGNATURE_INVALID: (u16, &str) = (126, "SignatureInvalid");

/// An error from the settlement API. Use [`Self::kind`] to decide how to handle the error.
#[derive(Clone)]
pub struct Error(Box<ErrorDetails>);

#[derive(Clone)]
struct ErrorDetails {
    kind: ErrorKind,
    code: u16,
    message: String,
    reference: Option<String>,
    original_settlement: Option<Settlement>,
    /// Whether the SDK should retry the call automatically.
    is_transient: bool,
}

/// The classes of errors that an application handles differently. Repeating the call is safe after all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An argument is invalid, and this call sent nothing. Correct the argument.
    Invalid,
    /// The call was rejected and had no effect, for example because the funds are insufficient. Its reference can be
    /// used again.
    Rejected,
    /// A different settlement, which [`Error::original`] returns, already uses the reference. This call had no effect.
    ReferenceConflict,
    /// The cluster or the signer could not serve the call, which had no effect. Repeat it later.
    Unavailable,
    /// The write may have committed, or may still commit. Repeat the call **with the same reference**.
    OutcomeUnknown,
    /// The ledger no longer retains the history that the call needs. Reconcile from your records and balances.
    Pruned,
    /// The ledger was restored from a backup, and may have lost settlements. Connect again and reconcile.
    Restored,
}

impl ErrorKind {
    /// The kind's name for logs and metrics.
    ///
    /// ```
    /// # client::example!(=> {
    /// assert_eq!(ErrorKind::OutcomeUnknown.name(), "outcome_unknown");
    /// # });
    /// ```
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Invalid => "invalid",
            Self::Rejected => "rejected",
            Self::ReferenceConflict => "reference_conflict",
            Self::Unavailable => "unavailable",
            Self::OutcomeUnknown => "outcome_unknown",
            Self::Pruned => "pruned",
            Self::Restored => "restored",
        }
    }
}

impl Error {
    /// The class of the error.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let error = alice.pay("P-1", bob.party(), usd.amount("5000")?).await.unwrap_err();
    /// assert_eq!(error.kind(), ErrorKind::Rejected);
    /// # });
    /// ```
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// The stable error code, which `seriatim explain` describes.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let error = alice.pay("P-1", bob.party(), usd.amount("5000")?).await.unwrap_err();
    /// assert_eq!(error.code(), 400); // insufficient funds
    /// # });
    /// ```
    #[must_use]
    pub fn code(&self) -> u16 {
        self.0.code
    }

    /// Returns the reference (idempotency key) of the failed write, or `None` if the call's arguments were invalid.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let error = alice.pay("P-1", bob.party(), usd.amount("5000")?).await.unwrap_err();
    /// assert_eq!(error.reference(), Some("P-1"));
    /// # });
    /// ```
    #[must_use]
    pub fn reference(&self) -> Option<&str> {
        self.0.reference.as_deref()
    }

    /// Returns the settlement that already uses the reference, if the error is a
    /// [conflict](ErrorKind::ReferenceConflict).
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let paid = alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// let error = alice.pay("P-1", bob.party(), usd.amount("2")?).await.unwrap_err();
    /// assert_eq!(error.original(), Some(&paid));
    /// # });
    /// ```
    #[must_use]
    pub fn original(&self) -> Option<&Settlement> {
        self.0.original_settlement.as_ref()
    }

    /// Whether the kind is [`ErrorKind::OutcomeUnknown`].
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let paid = loop {
    ///     match alice.pay("P-1", bob.party(), usd.amount("1")?).await {
    ///         Err(error) if error.is_outcome_unknown() => tokio::time::sleep(Duration::from_secs(1)).await,
    ///         result => break result?,
    ///     }
    /// };
    /// # });
    /// ```
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        self.kind() == ErrorKind::OutcomeUnknown
    }

    pub(super) fn new(kind: ErrorKind, code: u16, message: impl Display) -> Self {
        let message = message.to_string();
        Self(Box::new(ErrorDetails {
            kind,
            code,
            message,
            reference: None,
            original_settlement: None,
            is_transient: false,
        }))
    }

    /// Creates an error whose message starts with a documented error code and name.
    pub(super) fn with_code(kind: ErrorKind, (code, name): (u16, &str), message: impl Display) -> Self {
        Self::new(kind, code, format_args!("{code} {name}: {message}"))
    }

    pub(super) fn from_problem_kind(kind: ErrorKind, problem: ProblemKind, message: impl Display) -> Self {
        Self::with_code(kind, (problem.code(), problem.name()), message)
    }

    pub(super) fn invalid_argument(message: impl Display) -> Self {
        Self::from_problem_kind(ErrorKind::Invalid, ProblemKind::BadRequest, message)
    }

    /// Like `from`, but reports a bad request as the caller's mistake.
    pub(super) fn from_request(problem: Problem) -> Self {
        match problem.kind == ProblemKind::BadRequest {
            true => Self::new(ErrorKind::Invalid, problem.kind.code(), problem),
            false => problem.into(),
        }
    }

    pub(super) fn outcome_unknown(cause: impl Display) -> Self {
        let message =
            format!("the outcome is not known yet, so repeat the call with the same reference. Cause: {cause}");
        Self::from_problem_kind(ErrorKind::OutcomeUnknown, ProblemKind::OutcomeUnknown, message)
    }

    pub(super) fn connection_closed() -> Self {
        Self::from_problem_kind(
            ErrorKind::Unavailable,
            ProblemKind::ShuttingDown,
            "the connection is closed: connect again",
        )
    }

    pub(super) fn ledger_restored(cause: impl Display) -> Self {
        let message = format!(
            "the ledger was restored or recreated, so connect again and reconcile your records. Cause: {cause}"
        );
        Self::from_problem_kind(ErrorKind::Restored, ProblemKind::DoubtfulAnswer, message)
    }

    pub(super) fn reference_conflict(original: Settlement) -> Self {
        let message = format!(
            "the reference is already used for another kind of write or for other content ({original}): use a new reference only if that is not the settlement you meant"
        );
        let mut error = Self::with_code(ErrorKind::ReferenceConflict, (419, "ReferenceTaken"), message);
        error.0.original_settlement = Some(original);
        error
    }

    pub(super) fn from_rejection(rejection: &Rejection) -> Self {
        // Report `SignatureInvalid` as a changed signing policy. That is the only possible cause, because the SDK
        // verifies every signature before submitting.
        if matches!(rejection, Rejection::SignatureInvalid { .. }) {
            let message = "the party has rotated its keys or changed its signing policy, and this account does not sign under \
                 that policy: open it with `account_from_file`, or with `account_with_keys` and the current keys";
            return Self::with_code(ErrorKind::Rejected, SIGNATURE_INVALID, message);
        }
        if RestrictionNotice::of(rejection).is_some() {
            return Self::new(
                ErrorKind::Rejected,
                rejection.code(),
                format_args!("{rejection}. {}", RestrictionNotice::ADVICE),
            );
        }
        // Treat `GroupMemberRejected` as transient too. Resolving an atomic group reports only its last transaction, so
        // a retry is needed to learn the actual cause.
        let is_outdated = matches!(
            rejection,
            Rejection::Expired { .. } | Rejection::HeadUnknown { .. } | Rejection::GroupMemberRejected { .. }
        );
        Self::new(ErrorKind::Rejected, rejection.code(), rejection)
            .with_transient(is_outdated || spent_input(rejection).is_some())
    }

    pub(super) fn from_unsettled(fault: impl Into<Unsettled>) -> Self {
        let fault = fault.into();
        let error_of_kind = |kind| Self::new(kind, fault.code(), &fault);
        match &fault {
            Unsettled::Rejected(rejection) => Self::from_rejection(rejection),
            Unsettled::Refused(problem) => problem.clone().into(),
            Unsettled::Unknown { problem, .. } => Self::outcome_unknown(&problem.message),
            Unsettled::Stopped => Self::outcome_unknown("the account was stopped"),
            Unsettled::Shortage(Shortage::Locked { wanted, free, claimed, .. }) => {
                // Retry only if the funds will suffice once the transactions in flight finish. Proposals may lock their
                // funds for much longer.
                error_of_kind(ErrorKind::Rejected)
                    .with_transient(free.checked_add(*claimed).is_none_or(|sum| sum >= *wanted))
            }
            Unsettled::Shortage(Shortage::Fragmented { .. }) => error_of_kind(ErrorKind::Rejected).with_transient(true),
            Unsettled::TooManyOpen => error_of_kind(ErrorKind::Unavailable).with_transient(true),
            Unsettled::Shortage(Shortage::Insufficient { .. })
            | Unsettled::Build(_)
            | Unsettled::Signature(_)
            | Unsettled::Unfunded { .. }
            | Unsettled::NothingToFund
            | Unsettled::Unsupported(_) => error_of_kind(ErrorKind::Rejected),
        }
    }

    pub(super) fn from_swap_fault(fault: SwapFault) -> Self {
        if let SwapFault::Unsettled(fault) = fault {
            return Self::from_unsettled(fault);
        }
        let kind = if matches!(fault, SwapFault::Unreadable(_)) { ErrorKind::Invalid } else { ErrorKind::Rejected };
        Self::new(kind, fault.code(), fault)
    }

    /// Converts `Unavailable` to `OutcomeUnknown`, for a write that could not check whether an earlier call has
    /// committed.
    pub(super) fn map_unavailable_to_outcome_unknown(self) -> Self {
        if self.kind() == ErrorKind::Unavailable { Self::outcome_unknown(self) } else { self }
    }

    pub(super) fn with_reference(mut self, reference: &str) -> Self {
        self.0.reference = Some(reference.to_owned());
        self
    }

    /// Names the party that caused the failure of a write with several payers.
    pub(super) fn with_payer(mut self, payer: &ledger::Party) -> Self {
        self.0.message = format!("{} (payer {})", self.0.message, payer.address());
        self
    }

    pub(super) fn with_transient(mut self, is_transient: bool) -> Self {
        self.0.is_transient = is_transient;
        self
    }

    pub(super) fn is_transient(&self) -> bool {
        self.0.is_transient
    }
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        let error_of_kind = |kind| Self::new(kind, problem.kind.code(), &problem);
        match LedgerMismatch::of(&problem) {
            Some(LedgerMismatch::OtherIncarnation) => Self::ledger_restored(&problem.message),
            Some(_) => error_of_kind(ErrorKind::Unavailable),
            None if is_retired_keys_error(&problem) && problem.kind == ProblemKind::Forbidden => {
                Self::with_code(ErrorKind::Rejected, SIGNATURE_INVALID, &problem.message)
            }
            None if signing::is_signer_refusal(&problem) => error_of_kind(ErrorKind::Rejected),
            None if signing::is_signer_failure(&problem) => error_of_kind(ErrorKind::Unavailable),
            None if problem.kind == ProblemKind::PositionUnavailable => error_of_kind(ErrorKind::Pruned),
            None => {
                let is_misconfigured =
                    matches!(problem.kind, ProblemKind::Unsupported | ProblemKind::CertificateRefused);
                error_of_kind(ErrorKind::Unavailable)
                    .with_transient(problem.retry() != Retry::Never && !is_misconfigured)
            }
        }
    }
}

impl crate::connection::lookups::LookupError for Error {
    fn runtime_stopped() -> Self {
        Self::connection_closed().with_transient(true)
    }
}

impl From<KeyFault> for Error {
    fn from(fault: KeyFault) -> Self {
        Self::invalid_argument(fault)
    }
}

impl Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(reference) = self.reference() {
            write!(formatter, "reference {}: ", quoted_text(reference))?;
        }
        formatter.write_str(&self.0.message)
    }
}

// A `main` function prints its error with `Debug`, so this format includes the readable message.
impl fmt::Debug for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?}({self})", self.kind())
    }
}

impl std::error::Error for Error {}
