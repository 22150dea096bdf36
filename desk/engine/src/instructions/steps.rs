//! The steps in an instruction's history.

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::LogTime;
use serde_json::json;

use crate::model::request::Amendment;

/// One entry in an instruction's history: the time, the actor and the event.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct HistoryStep {
    pub(super) time: LogTime,
    pub(super) actor: String,
    pub(super) event: HistoryEvent,
}

/// An event in an instruction's history. Each event that affects the engine's behaviour has its own variant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HistoryEvent {
    /// The instruction was chosen for netting. After a crash, the desk uses this history entry to tell that the
    /// instruction settled by netting.
    ChosenForNetting,
    /// The instruction was amended. The value is the amended fields as JSON, which is used to recognise a resubmitted
    /// trade file.
    Amended(String),
    /// A free-text event that is only displayed, and never interpreted by the engine.
    Remark(String),
}

impl HistoryEvent {
    pub(super) fn amended(amendment: &Amendment) -> Self {
        Self::Amended(json!(amendment).to_string())
    }
}

impl<T: Into<String>> From<T> for HistoryEvent {
    fn from(text: T) -> Self {
        Self::Remark(text.into())
    }
}

impl fmt::Display for HistoryEvent {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ChosenForNetting => out.write_str("chose it for netting"),
            Self::Amended(fields) => write!(out, "amended it: {fields}"),
            Self::Remark(text) => out.write_str(text),
        }
    }
}
