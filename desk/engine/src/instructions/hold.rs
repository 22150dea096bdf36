//! The reasons for which a queued instruction can be on hold.

use std::fmt;

use crate::model::control::HoldSource;

/// The reason why an instruction is on hold, which determines how the hold can be released.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HoldReason {
    /// A caller requested the hold. Contains the name of its access token, and how it made the request. Since storage
    /// format 2, these holds are stored in `InstructionControls`.
    RequestedByCaller(String, HoldSource),
    /// The desk placed the hold because it started from a backup, which may be missing later holds and cancellations.
    RestoredFromBackup,
    /// The desk placed the hold because it started with a new journal, so the ledger may have been restored or
    /// replaced.
    NewJournal,
    /// The desk found a problem that needs an operator. The text is only displayed.
    Suspended(String),
}

impl fmt::Display for HoldReason {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RequestedByCaller(by, HoldSource::ExplicitRequest) => write!(out, "{by} has put it on hold"),
            Self::RequestedByCaller(by, HoldSource::SubmittedOnHold) => write!(out, "{by} submitted it on hold"),
            Self::RequestedByCaller(by, HoldSource::TradeFile) => write!(out, "a file from {by} has put it on hold"),
            Self::RestoredFromBackup => out.write_str(
                "the desk has started from a backup, which may be missing stops that never reached the ledger. \
                 Reapply them, then release this instruction, or release all with POST /v1/day/release",
            ),
            Self::NewJournal => out.write_str(
                "the desk has started with a new journal, so the ledger may have been restored or replaced. If the \
                 instruction should still settle, release it, or release all with POST /v1/day/release",
            ),
            Self::Suspended(reason) => out.write_str(reason),
        }
    }
}
