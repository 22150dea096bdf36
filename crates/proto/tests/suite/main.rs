//! Tests the conversions between wire messages and ledger types.
#![expect(clippy::unwrap_used, reason = "tests")]

mod convert;
