//! ISO 20022 support. Reads settlement instructions (sese.023) and cancellations (sese.020), responds with status
//! advices (sese.024) and confirmations (sese.025), and writes statements (semt.002 and semt.017).
//!
//! ```text
//! XML ─► messages ─► check that every element is supported ─► instruction ─► (the caller settles) ─► advice
//! ```
//! Invariant: every element of an instruction or cancellation is interpreted, is known to be harmless, or causes the
//! message to be refused.
//!
//! Deliberately not validated: element order, the presence of elements that are not needed, and values that are not
//! read.

mod messages;
mod treatments;
mod shape;
mod instruction;
mod cancellation;
mod advice;
mod statement;

pub(crate) use advice::{response_epilogue, response_prologue};
pub(crate) use messages::IsoMessageReader;
pub use statement::TooManyDigits;
