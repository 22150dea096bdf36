//! The independent checker: decides whether a ledger's claimed outcomes are those of one serial execution.
//!
//! ```text
//! records of a node ─► collect (still unchecked claims) ─► Chunk ─► Replay (rules, signatures, serial rule) ─► composed
//!                                                            └────► prover (the same claims, checked by Z3)
//! verdict and statistics ─► Attestation (signed, chained) ─► verified with the chunks alone, without Z3
//! ```
//! The input is evidence ([`Chunk`]): transactions in log order, claimed outcomes, observations, stamps, the claimed
//! states of the outputs and policies that they touch, and the frontiers before and after. The output is a [`Verdict`],
//! and attestations that anyone can verify in linear time.
//!
//! Invariants:
//! 1. The checker reuses only the ledger's data types, encodings, hashes, Merkle log and signatures, never its
//!    validation or execution code. A single bug therefore cannot break a rule in both implementations.
//! 2. A chunk that is not accepted leaves the replay unchanged.
//! 3. If a reported outcome cannot be checked, for example because it concerns an output from before the snapshot, the
//!    result is inconclusive and the chunk is not accepted.
//!
//! This crate deliberately contains no solvers, I/O, clocks or threads.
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
pub mod controls;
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

/// The version of the checker's execution rules and evidence encoding, which is recorded in every attestation.
///
/// Version 2 added the verification of transaction signatures, version 3 added signing policies, and version 4 added
/// issuer controls. Evidence without those features keeps its earlier encoding.
pub const CHECKER_VERSION: u16 = 4;
