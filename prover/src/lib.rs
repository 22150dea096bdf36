//! The prover: decomposes each chunk of the log into small proof obligations, and has Z3 search each one for a
//! counterexample. Obligations with the same pattern share one proof.
//!
//! ```text
//! Chunk ─► instances (transaction, asset, group, policy) ─► canonical patterns ─► cached? ─► reused
//!    │                                                                              └─► formula ─► Z3 ─► lemma
//!    └──► Replay (the checker)                both agree ─► PROVED ─► Attestation
//! ```
//! Input: evidence (`checker::Chunk`). Output: reports with verdicts and explained counterexamples, signed
//! attestations, obligations as SMT-LIB, and dependency graphs.
//!
//! Invariants:
//! 1. A lemma's formula is built from its pattern alone, and the cache compares whole patterns. The hypotheses are
//!    computed from the evidence at every use.
//! 2. The size of a canonical pattern does not grow with the size of a valid transaction, group or batch.
//! 3. A chunk is proved only if the replay and the solver both accept it, and refuted only if the replay refutes it.
//! 4. No verdict depends on wall-clock time.
//!
//! `docs/concepts/proofs.md` lists what the solver proves and what it assumes. Only [`attester`], the prover role, does
//! I/O. A solver belongs to one OS thread.

mod version;

mod index;
pub mod pattern;
pub mod abstraction;
pub mod decomposition;
pub mod encode;
pub mod solver;
pub mod cache;
pub mod prove;
pub mod graph;
pub mod attester;

pub use pattern::{ENCODER_VERSION, Pattern};
pub use prove::{Obligation, ProofReport, Prover, ProverSettings, TimedAnswer};
pub use version::solver_version;
