//! The errors of failed instructions, and the fatal errors that prevent a desk from starting or continuing.

use std::fmt::{self, Display};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use client::strategy::Unsettled;
use client::{BuildFault, Shortage, SignatureFault, visible_text};
use injected_bugs::{InjectedBug, is_injected};
use ledger::{LogTime, Rejection};
use proto::problem::{
    Effect, ErrorFamily, MESSAGE_BYTES_MAX, codes, explain_rejection, find_catalogue_entry, shorten_message,
};
use proto::{Problem, ProblemKind};

/// The resource kind that an error response reports when an amount is refused because it needs approval.
pub const APPROVAL_RESOURCE_KIND: &str = "approval";

/// The reason why an instruction, a line or a file failed. The operation had no effect unless
/// [`Self::is_outcome_unknown`] returns `true`. A `String` payload is the detail message.
#[derive(Debug, Clone)]
pub enum EngineError {
    /// A general error response: a field is invalid, the caller is not authorised, or a node or the disk has failed.
    Problem(Box<Problem>),
    /// The ledger rejected the transaction, or would reject it.
    Rejected(Box<Rejection>),
    /// An externally signed transaction has a longer validity period than the ledger currently allows.
    ValidityTooLong(String),
    /// The party has insufficient funds.
    InsufficientFunds(String),
    /// The SDK did not send the transaction, because it could not be funded, built or signed, or the contention
    /// strategy refused it.
    TransactionNotSent(Box<Unsettled>),
    /// The desk does not hold the party's key.
    NoKey(String),
    /// The party has already used the reference for a different payment or trade.
    ReferenceTaken(String),
    /// No open proposal has these terms.
    NotProposed(String),
    /// The name is already in use, for example by a different party or saved mapping.
    NameTaken(String),
    /// The proposal was rejected or withdrawn, or has expired.
    ProposalEnded(String),
    /// The queued instruction has already settled, been cancelled or expired.
    InstructionEnded(String),
    /// The file cannot be parsed as a trade file.
    FileUnreadable(String),
    /// The counterparty has proposed different terms under the same reference.
    TradeMismatch(String),
}

impl EngineError {
    /// Returns the error's code in the error catalogue.
    pub fn code(&self) -> u16 {
        match self {
            Self::Problem(problem) => problem.kind.code(),
            Self::Rejected(rejection) => rejection.code(),
            Self::ValidityTooLong(_) => Rejection::ValidityTooLong { latest: LogTime::ZERO }.code(),
            Self::InsufficientFunds(_) => codes::INSUFFICIENT_FUNDS,
            Self::TransactionNotSent(reason) => reason.code(),
            Self::NoKey(_) => codes::NO_SIGNING_KEY,
            Self::ReferenceTaken(_) => codes::REFERENCE_ALREADY_USED,
            Self::NotProposed(_) => codes::TERMS_NOT_PROPOSED,
            Self::NameTaken(_) => codes::NAME_TAKEN,
            Self::ProposalEnded(_) => codes::PROPOSAL_ENDED,
            Self::InstructionEnded(_) => codes::INSTRUCTION_ENDED,
            Self::FileUnreadable(_) => codes::TRADE_FILE_UNREADABLE,
            Self::TradeMismatch(_) => codes::TRADE_TERMS_MISMATCH,
        }
    }

    /// Returns the error's name in the error catalogue.
    pub fn name(&self) -> &'static str {
        let entry = if let Self::Rejected(rejection) = self {
            explain_rejection(rejection)
        } else {
            find_catalogue_entry(self.code())
        };
        entry.map_or("", |entry| entry.name)
    }

    /// Returns the detail message, with invisible characters escaped.
    pub fn detail(&self) -> String {
        let text = match self {
            Self::Problem(problem) => problem.message.clone(),
            Self::Rejected(rejection) => rejection.to_string(),
            Self::TransactionNotSent(reason) => reason.to_string(),
            Self::InsufficientFunds(detail)
            | Self::ValidityTooLong(detail)
            | Self::NoKey(detail)
            | Self::ReferenceTaken(detail)
            | Self::NotProposed(detail)
            | Self::NameTaken(detail)
            | Self::ProposalEnded(detail)
            | Self::InstructionEnded(detail)
            | Self::FileUnreadable(detail)
            | Self::TradeMismatch(detail) => detail.clone(),
        };
        shorten_message(text.lines().map(visible_text).collect::<Vec<_>>().join("\n"), MESSAGE_BYTES_MAX)
    }

    /// Whether the outcome is unknown, so that the instruction may have taken effect.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Problem(problem) if problem.effect() == Effect::Unknown)
    }

    /// Whether the ledger rejected a signature because its key has been rotated out. The desk verifies signatures
    /// itself, so `SignatureInvalid` (error 126) can have no other cause.
    pub(crate) fn is_retired_key_rejection(&self) -> bool {
        matches!(self, Self::Rejected(rejection) if matches!(**rejection, Rejection::SignatureInvalid { .. }))
    }

    /// Whether the error depends on ledger state, in which case a concurrent request may already have performed the
    /// same operation.
    pub(crate) fn is_ledger_state_conflict(&self) -> bool {
        match self {
            Self::Rejected(rejection) => depends_on_ledger_state(rejection),
            Self::TransactionNotSent(reason) => {
                matches!(**reason, Unsettled::Shortage(_) | Unsettled::Unfunded { .. } | Unsettled::NothingToFund)
                    || matches!(&**reason, Unsettled::Build(BuildFault::Rejected(rule)) if depends_on_ledger_state(&rule.0))
            }
            Self::InsufficientFunds(_)
            | Self::ReferenceTaken(_)
            | Self::NotProposed(_)
            | Self::NameTaken(_)
            | Self::ProposalEnded(_)
            | Self::InstructionEnded(_)
            | Self::TradeMismatch(_) => true,
            Self::Problem(_) | Self::ValidityTooLong(_) | Self::NoKey(_) | Self::FileUnreadable(_) => false,
        }
    }
}

fn depends_on_ledger_state(rejection: &Rejection) -> bool {
    // Treat `ValidityTooLong` as state-dependent: it depends on log time, although it is the only such rule that is
    // checked before sequencing.
    matches!(rejection, Rejection::ValidityTooLong { .. })
        || find_catalogue_entry(rejection.code()).is_some_and(|entry| entry.family == ErrorFamily::StatefulRejection)
}

impl Display for EngineError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (prefix, detail) = (format!("{} {}: ", self.code(), self.name()), self.detail());
        write!(formatter, "{prefix}{}", detail.strip_prefix(&prefix).unwrap_or(&detail))
    }
}

impl std::error::Error for EngineError {}

impl From<Problem> for EngineError {
    fn from(problem: Problem) -> Self {
        Self::Problem(Box::new(problem))
    }
}

impl From<Rejection> for EngineError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(Box::new(rejection))
    }
}

impl From<BuildFault> for EngineError {
    fn from(fault: BuildFault) -> Self {
        Unsettled::Build(fault).into()
    }
}

impl From<client::AccountFault> for EngineError {
    fn from(fault: client::AccountFault) -> Self {
        Unsettled::from(fault).into()
    }
}

impl From<SignatureFault> for EngineError {
    fn from(fault: SignatureFault) -> Self {
        Unsettled::Signature(fault).into()
    }
}

impl From<Unsettled> for EngineError {
    fn from(reason: Unsettled) -> Self {
        match reason {
            Unsettled::Rejected(rejection) => rejection.into(),
            Unsettled::Refused(problem) => problem.into(),
            Unsettled::Unknown { .. } if is_injected(InjectedBug::UnknownOutcomeReportedAsNoEffect) => {
                Self::TransactionNotSent(Box::new(reason))
            }
            Unsettled::Unknown { .. } | Unsettled::Stopped => outcome_unknown_error(reason).into(),
            Unsettled::Shortage(Shortage::Insufficient { .. }) => Self::InsufficientFunds(reason.to_string()),
            Unsettled::Shortage(_)
            | Unsettled::Build(_)
            | Unsettled::Signature(_)
            | Unsettled::Unfunded { .. }
            | Unsettled::NothingToFund
            | Unsettled::Unsupported(_)
            | Unsettled::TooManyOpen => Self::TransactionNotSent(Box::new(reason)),
        }
    }
}

/// A fatal error that prevents a desk from starting or continuing. The message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum DeskFault {
    /// A file or directory cannot be used.
    #[error("{path}: {reason}")]
    File {
        /// The path of the file or directory.
        path: PathBuf,
        /// The reason why the path cannot be used.
        reason: String,
    },
    /// Another process is using the data directory.
    #[error("{0}: another desk is using this directory: give each desk its own --data-dir")]
    InUse(PathBuf),
    /// A desk setting is invalid or cannot be applied.
    #[error("{0}")]
    InvalidSettings(String),
    /// The ledger does not contain the history that the desk's journal has recorded.
    #[error(
        "the ledger does not contain batch {batch} as this desk has recorded it. It is either a different ledger, \
         such as a new `seriatim dev`, or it was restored from a backup. Settlements that this desk has reported \
         may have been rolled back. To set the journal aside and rebuild it from the ledger, start once with \
         --new-journal"
    )]
    LedgerHistoryMismatch {
        /// The last batch in the journal.
        batch: u64,
    },
    /// The ledger has pruned the journal's last batch, so the desk cannot confirm that their histories match.
    #[error(
        "the ledger has pruned batch {batch}, the last batch that this desk recorded, so the desk cannot confirm \
         that it is the same ledger. It may have been restored from a backup or recreated. Settlements that this \
         desk has reported may have been rolled back. To set the journal aside and rebuild it from the ledger, \
         start once with --new-journal. If the ledger's operator confirms that nothing up to that batch was \
         rolled back, start once with --same-ledger instead"
    )]
    LedgerUnverifiable {
        /// The last batch in the journal.
        batch: u64,
    },
    /// The ledger was restored or recreated while the desk was running.
    #[error(
        "{}. The desk makes this comparison at startup, and asks for --new-journal if the ledger is missing \
         settlements that the desk has reported",
        .0.message
    )]
    IncarnationChanged(Problem),
    /// The ledger fails the check against the desk's trust file.
    #[error("the desk does not trust its ledger: {0}")]
    LedgerUntrusted(String),
    /// The journal cannot be read or written.
    #[error("{}", .0.message)]
    JournalFailed(Problem),
}

impl DeskFault {
    /// Creates the error for a file or directory that cannot be used.
    pub fn file(path: &Path, reason: impl Display) -> Self {
        Self::File { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// Logs a failure of the desk's local storage, and returns the error response for it.
pub fn report_storage_failure(component: &str, fault: impl Display) -> Problem {
    tracing::error!(%fault, "{component} cannot be used");
    Problem::new(ProblemKind::StorageFailed, format!("the desk's {component} cannot be used: {fault}"))
}

/// Returns the error response for an instruction that may or may not have taken effect.
pub fn outcome_unknown_error(reason: impl Display) -> Problem {
    Problem::new(
        ProblemKind::OutcomeUnknown,
        format!("{reason}. Send the same instruction again: it takes effect at most once"),
    )
}

/// Parses a request field, or returns a bad request error that names the field.
pub(crate) fn parse_field<T: FromStr<Err: Display>>(field: &str, text: &str) -> Result<T, Problem> {
    text.parse().map_err(|fault: T::Err| Problem::bad_request(field, fault.to_string()))
}

#[cfg(test)]
mod tests {
    use ledger::{Quantity, TransactionId};

    use super::*;

    #[test]
    fn only_an_error_that_another_transaction_can_cause_is_a_conflict() {
        let (wanted, free) = (Quantity::new(2), Quantity::new(1));
        let shortage = Unsettled::Shortage(Shortage::Insufficient { wanted, free, claimed: Quantity::ZERO });
        let repeated = Rejection::NoteRepeated { note: 0, winner: TransactionId::from_bytes([1; 32]) };
        for (error, is_conflict) in [
            (EngineError::from(shortage), true),
            (repeated.into(), true),
            (Unsettled::NothingToFund.into(), true),
            (EngineError::NotProposed(String::new()), true),
            (Rejection::Malformed {}.into(), false),
            (Unsettled::TooManyOpen.into(), false),
            (Unsettled::Stopped.into(), false),
            (EngineError::NoKey(String::new()), false),
        ] {
            assert_eq!(error.is_ledger_state_conflict(), is_conflict, "{error}");
        }
    }
}
