//! Fault testing: injects faults into a cluster and checks its behaviour.
//!
//! ```text
//! seed ─► sim: whole clusters of the real code in one thread, simulated network, disks, clocks ─┐
//!         live: clusters of real processes, a network and disks that fail for real ─────────────┤
//! workload (what clients submit) ───────────────────────────────────────────────────────────────┤
//!                     history (what clients saw) and log (what nodes report) ─► check ─► report
//! ```
//! The simulator is deterministic, so any failure that it finds can be replayed from its seed. The live runner confirms
//! that real processes, sockets and file systems behave as the simulator assumes. Both use the same checks.
//!
//! The checks deliberately never use the ledger's own `apply` function.

pub mod rng;
pub mod impairments;
pub mod history;
mod recording;
pub mod workload;
pub mod check;
pub mod sim;
pub mod live;
pub mod report;

pub use sim::bugs::EnvironmentBug;
pub use sim::options::{DEFAULT_STEPS, SimulationOptions};
pub use sim::run::{SeedReport, simulate, simulate_with_history};
