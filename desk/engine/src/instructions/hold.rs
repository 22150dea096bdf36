//! Why an instruction is on hold.

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};

/// How a token asked for a hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) enum HoldSource {
    /// By a hold request.
    Request,
    /// By submitting the instruction on hold.
    Submission,
    /// By a line of a file. A later file releases only this kind.
    File,
}

/// Who placed a hold, and therefore what releases it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HoldReason {
    /// The token with this name asked for it.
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
            Self::Caller(by, HoldSource::Submission) => write!(out, "{by} has kept it on hold"),
            Self::Caller(by, HoldSource::File) => write!(out, "a file of {by} has put it on hold"),
            Self::Backup => out.write_str(
                "the desk has started from a backup, which lacks the holds, amendments and cancellations since. \
                 Repeat those, then release it, or all such with POST /v1/day/release",
            ),
            Self::NewJournal => out.write_str(
                "the desk has started with a new journal, so the ledger may have been restored or replaced. \
                 If it is still to settle, release it, or all such with POST /v1/day/release",
            ),
            Self::Suspended(why) => out.write_str(why),
        }
    }
}
