//! ISO 20022: reads settlement instructions (sese.023) and their cancellations (sese.020), and answers with status advices
//! (sese.024) and confirmations (sese.025). Writes statements (semt.002 and semt.017).
//!
//! ```text
//! XML ─► messages ─► shape and treatments: is every element understood? ─► instruction ─► (the caller settles) ─► advice
//! ```
//! Invariant: each element of an instruction or a cancellation is read, is known to be harmless, or refuses the message.
//!
//! Deliberately absent: checks of the order of elements, of missing ones that are not needed, and of values that are not read.

mod messages;
mod treatments;
mod shape;
mod instruction;
mod cancellation;
mod advice;
mod statement;

pub(crate) use advice::{answer_end, answer_start};
pub(crate) use messages::IsoMessages;
pub use statement::TooManyDigits;
