//! Tests the checker with genuine and falsified evidence from the real ledger.
#![expect(clippy::unwrap_used, reason = "tests")]

use testing::{fixture, forger, history, sample_history, support};

mod attested;
mod honest;
mod forgeries;
mod rules;
mod signatures;
mod signed_heads;
mod table;
