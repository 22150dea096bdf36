//! Proves with Z3 that each batch is linearizable. Lemmas, which are proved once, reduce linearizability to small proof
//! obligations, and obligations with the same pattern share one proof.
//!
//! ```text
//! rules ─► lemmas ─► Z3, at startup
//!    └───────────────────────────────────────────────────────────────────────┐
//! batch ─► obligations (object, transaction, group, policy) ─► patterns ─► formulas ─► Z3, unless cached
//!    └───► replay (the checker)                           both agree ─► PROVED ─► attestation
//! ```
//! Input: evidence (`checker::Chunk`). Output: reports with verdicts and explained counterexamples, signed
//! attestations, SMT-LIB files, and dependency graphs.
//!
//! Invariants:
//! 1. A cached formula is built from its pattern alone, and the cache compares whole patterns. A pattern contains only facts of
//!    the evidence, never a state that the prover computed.
//! 2. The size of a canonical pattern does not grow with the size of a valid transaction, group or batch.
//! 3. A batch is proved only if the replay and the solver both accept it, and refuted only if the replay refutes it.
//! 4. No verdict depends on wall-clock time.
//!
//! `docs/concepts/proofs.md` lists what the solver proves and what it assumes. Only [`attester`], the prover role, does
//! I/O. A solver belongs to one OS thread.

mod version;

pub mod pattern;
mod index;
pub mod abstraction;
pub mod decomposition;
pub mod formula;
pub mod rules;
pub mod encode;
pub mod solver;
pub mod lemmas;
pub mod cache;
pub mod prove;
pub mod export;
pub mod scope;
pub mod graph;
pub mod attester;

pub use pattern::{ENCODER_VERSION, Pattern};
pub use prove::{ProofReport, Prover, ProverSettings, TimedQuery, group_by_batch};
pub use version::solver_version;
