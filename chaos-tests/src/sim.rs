//! The simulator: whole clusters of the real code in one thread, driven by one seed.
//!
//! ```text
//! seed ─► world (random numbers, virtual time, trace) ─► network, disks, clocks ─► cluster (real replicas, validators)
//!      clients (workload) ─► history ─┐
//!      nemesis (faults, an operator)  ├─► checks ─► report: trace hash, violations
//!      what replicas applied ─────────┘
//! ```
//! The simulator provides its own implementations of [`seams::Transport`], [`seams::Clock`], [`seams::Entropy`],
//! [`seams::Compute`], [`storage::LogEngine`] and [`storage::KvStore`]. The code that uses these traits is the
//! production code.
//!
//! The simulator deliberately does not depend on Raft's internals.

pub mod fault;
pub mod bugs;
pub mod options;
pub mod world;
pub mod clock;
pub mod network;
pub mod sites;
mod workers;
pub mod disk;
pub mod byzantine;
mod unknown_peer;
pub mod governors;
pub mod stolen_keys;
mod delay;
pub mod cluster;
pub mod access;
pub mod provers;
pub mod recorder;
pub mod client;
pub mod nemesis;
mod foreign_nodes;
mod operator;
pub mod observations;
mod replicas;
mod panics;
mod swaps;
mod sdk;
pub mod policies;
mod edge_cases;
mod privacy;
mod desks;
pub mod archive;
pub mod run;
pub mod shrink;
