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

/// Uses jemalloc, as in production, because it runs thousands of simulations faster than the system allocator.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
