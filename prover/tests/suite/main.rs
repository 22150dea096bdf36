//! Tests the prover with genuine and falsified evidence from the real ledger.
#![expect(clippy::unwrap_used, clippy::wildcard_enum_match_arm, reason = "tests")]

use testing::{fixture, forger, history, sample_history, support};

mod bounds;
mod conflicts;
mod edges;
mod exported;
mod honest;
mod lemmas;
mod forgeries;
mod graph;
mod table;
mod policies;
