//! The wire format: messages between clients, nodes and operators, the problems that they report, and conversions to the
//! ledger's types.
//!
//! Protobuf is only the envelope. Everything that is hashed or signed is sent as its canonical bytes and decoded by
//! [`convert`], which refuses anything doubtful. Everything that can be reported to a user has a number in one
//! [`problem::catalogue`]: the ledger's rejections (below 300), problems of nodes and the network (from 300), and refusals
//! by wallets (from 400).
//!
//! Deliberately absent: storage, Raft, and how to react to a problem.

pub mod wire;
pub mod problem;
pub mod convert;
pub mod addressee;
pub mod privacy;

pub use convert::ConversionFault;
pub use problem::{Problem, ProblemKind};
