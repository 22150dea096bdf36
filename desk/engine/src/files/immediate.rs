//! Lines that settle at once, with their own matching, holds and cancellations.
//!
//! This protocol is frozen: it leaves references on the ledger that older desks read. Add features to queued instructions instead.

pub(super) mod execution;
pub(super) mod receipts;
pub(super) mod stops;
pub(super) mod line_state;
pub(super) mod matching;
pub(super) mod joint;
pub(super) mod counterparts;
