//! What files with receipts and proofs establish, and that nothing in them can be changed.

mod log;
mod policies;
mod vectors;
mod expectations;
mod python;
