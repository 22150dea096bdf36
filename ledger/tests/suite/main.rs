//! Tests the ledger's rules with text tables, its state with a naive model, its encodings with golden bytes, and
//! its decoders with mutated input.
#![expect(clippy::unwrap_used, reason = "tests")]

use testing::{history, model, scenario, support};

mod rules;
mod properties;
mod policies;
mod certification;
mod golden;
mod vectors;
mod decoding;
mod merkle;
