//! Tests the load generator.
#![expect(clippy::unwrap_used, reason = "tests")]

mod load;
