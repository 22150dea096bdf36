//! Tests the checker with genuine and falsified evidence from the real ledger.
#![expect(clippy::unwrap_used, reason = "tests")]

use testing::{fixture, history, liar, scene, support};

mod attested;
mod honest;
mod lies;
mod rules;
mod signatures;
mod signed_heads;
mod table;
