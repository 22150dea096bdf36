//! The independent checker: decides whether a ledger's claimed outcomes are those of one serial execution.
//!
//! ```text
//! records of a node ─► collect (claims, nothing judged) ─► Chunk ─► Replay (rules, signatures, serial rule) ─► composed
//!                                                            └────► prover (the same claims, judged by Z3)
//! verdict and statistics ─► Attestation (signed, chained) ─► verified with the chunks alone, without Z3
//! ```
//! The input is evidence ([`Chunk`]): transactions in log order, claimed outcomes, observations, stamps, the claimed
//! states of the outputs and policies that they touch, and the frontiers before and after. The output is a [`Verdict`],
//! and attestations that anyone can verify in linear time.
//!
//! Invariants:
//! 1. Only the ledger's data types, encodings, hashes, Merkle log and signatures are used, never its own checks and
//!    application. So no single wrong line can make a rule wrong in both places.
//! 2. A chunk that is not accepted changes nothing: the replay stays where it is.
//! 3. A claim that cannot be decided (about an output from before the snapshot, say) is inconclusive, never accepted.
//!
//! Deliberately absent: solvers, I/O, clocks, threads.
#![warn(clippy::missing_errors_doc)]
#![deny(clippy::arithmetic_side_effects, clippy::indexing_slicing, clippy::float_arithmetic)]

mod hashing;
mod segments;
mod contracts;
mod counts;
mod collected;
mod precomputed;
pub mod frontier;
pub mod evidence;
pub mod collect;
pub mod rules;
pub mod signatures;
pub mod notes;
pub mod commands;
pub mod realtime;
pub mod verdict;
pub mod retention;
mod governed;
pub mod policies;
pub mod archive;
pub mod state;
pub mod replay;
pub mod checkpoint;
pub mod attestation;

pub use attestation::{Attestation, Statement};
pub use checkpoint::{CopyFault, ReplayCheckpoint};
pub use evidence::{Chunk, Entry, Fate, Touched};
pub use frontier::Frontier;
pub use replay::Replay;
pub use verdict::{Counterexample, Finding, Invariant, Verdict};

/// The version of the serial rule and of the evidence's encoding. Attestations contain it. From version 2 on, a replay
/// verifies the signatures of transactions. Version 3 adds signing policies. Before protocol 11, the evidence is that of version 1.
pub const CHECKER_VERSION: u16 = 3;
