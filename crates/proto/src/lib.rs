//! The wire format: messages between clients, nodes and operators, error responses, and conversions to the ledger's
//! types.
//!
//! Protobuf is only the envelope. All hashed or signed data is sent as canonical bytes and decoded by [`convert`],
//! which refuses invalid or inconsistent input. Every error that a user can see has a code in [`problem::catalogue`]:
//! the ledger's rejections (below 300), node and network errors (from 300), and refusals by wallets (from 400).
//!
//! This crate deliberately contains no storage, Raft or error-handling logic.

#![warn(clippy::missing_errors_doc)]

pub mod wire;
pub mod problem;
pub mod convert;
pub mod addressee;
pub mod privacy;
mod request_codec;

pub use convert::ConversionFault;
pub use problem::{Problem, ProblemKind};
