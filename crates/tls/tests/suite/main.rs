//! Tests certificates and connections.
#![expect(clippy::unwrap_used, reason = "tests")]

mod certificates;
mod expiry;
mod revocation;
