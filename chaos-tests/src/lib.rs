//! Faults injected into a cluster, and the checks of how it behaved.
//!
//! ```text
//! seed ─► sim: whole clusters of the real code in one thread, simulated network, disks, clocks ─┐
//!         live: clusters of real processes, a network and disks that fail for real ─────────────┤
//! workload (what clients submit) ───────────────────────────────────────────────────────────────┤
//!                     history (what clients saw) and order (what nodes report) ─► check ─► report
//! ```
//! One seed gives one execution, so the simulator finds faults and replays them. The live runner shows that real
//! processes, sockets and file systems behave as the simulator assumes. The same checks judge both.
//!
//! Deliberately absent: any use of the ledger's own apply in the checks.

pub mod dice;
pub mod impairments;
pub mod history;
mod recording;
pub mod workload;
pub mod check;
pub mod sim;
pub mod live;
pub mod report;

pub use sim::bugs::PlantedBug;
pub use sim::options::{STEPS, SimulationOptions};
pub use sim::run::{SeedReport, simulate, simulate_with_history};
