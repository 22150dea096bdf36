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

/// What happened in a step. Every event that the engine acts on has a variant of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HistoryEvent {
    /// The instruction was chosen for netting. After a crash, this step shows that its settlement was netted.
    ChosenForNetting,
    /// The amended fields as JSON, by which a replayed file is recognised.
    Amended(String),
    /// Text that is only displayed.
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
