//! Executes the trade file lines that settle immediately instead of being queued, including their matching, holds and
//! cancellations.
//!
//! This behaviour must not change, because older desks read the references that it writes to the ledger. Add new
//! features to queued instructions instead.

pub(super) mod execution;
pub(super) mod receipts;
pub(super) mod stops;
pub(super) mod line_state;
pub(super) mod matching;
pub(super) mod joint;
pub(super) mod counterparts;
