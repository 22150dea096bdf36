//! The system's interfaces to the outside world: time, randomness, processors, tasks and the network; what it tells about itself
//! ([`meters`], [`stages`], [`traces`]); files that are replaced as a whole; and child processes.
//!
//! Everything non-deterministic enters through one of the first five, so that the simulator can run production code
//! unchanged and replay a whole cluster from one seed. Four of them have their production implementation here. That of the
//! network is beside the servers (crate `node`). Disks have their own seam in crate `storage`.
//!
//! Deliberately absent: timers. Async code uses `tokio::time`, which the simulator pauses and steps.

pub mod clock;
pub mod compute;
pub mod entropy;
pub mod files;
pub mod scratch;
pub mod shell;
pub mod meters;
mod opaque;
pub mod priority;
pub mod stages;
pub mod process;
pub mod tasks;
pub mod traces;
pub mod transport;

/// For async functions that other crates await. By default, every crate that awaits an async function compiles its body
/// again, with everything it calls: each binary and each test would compile the consensus library and the network once
/// more. With this attribute the function returns a boxed future, which is compiled once, in its own crate.
pub use async_recursion::async_recursion as compiled_once;
pub use clock::{Clock, ShiftedClock, SystemClock};
pub use compute::{Compute, Inline, ThreadPool, offload};
pub use entropy::{Entropy, OsEntropy, next_u64};
pub use futures::future::BoxFuture;
pub use opaque::OpaqueArc;
pub use tasks::TaskGroup;
pub use transport::{Address, CallError, Duplex, Method, Service, Transport, Wire, duplex};
