//! Tests of the checks and the simulator, and the simulations themselves. They share one binary, because every test
//! binary links the whole system.

#![expect(clippy::unwrap_used, reason = "tests")]

mod check;
mod disks;
mod simulation;
mod day;
mod desks;
mod swaps;
mod sdk;
mod policies;
mod archive;
mod edge_cases;
mod privacy;
mod governors;
mod three_nodes;
mod liveness;
mod availability;
mod first_election;
mod scenarios;
mod bug_search;
mod environment_bugs;
mod samples;
#[cfg(feature = "injected-bugs")]
mod injected_bugs;

/// The product's allocator, which is faster than the system's for thousands of simulated worlds.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
