//! Why an instruction is on hold.

use std::fmt;

use crate::model::control::HoldSource;

/// Who placed a hold, and therefore what releases it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HoldReason {
    /// The token with this name requested the hold. Format 2 stores such a hold with the controls.
    Caller(String, HoldSource),
    /// The desk started from a backup.
    Backup,
    /// The desk started with a new journal.
    NewJournal,
    /// The desk found a problem that needs an operator. The text is only displayed.
    Suspended(String),
}

impl fmt::Display for HoldReason {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Caller(by, HoldSource::Request) => write!(out, "{by} has put it on hold"),
            Self::Caller(by, HoldSource::Submission) => write!(out, "{by} submitted it on hold"),
            Self::Caller(by, HoldSource::File) => write!(out, "a file from {by} has put it on hold"),
            Self::Backup => out.write_str(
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
