//! The system's interfaces to the outside world: time, randomness, thread pools, tasks and the network. The crate also
//! provides telemetry ([`meters`], [`stages`], [`traces`]), atomic file replacement and child processes.
//!
//! All non-determinism enters through the interfaces for time, randomness, thread pools, tasks and the network, so that
//! the simulator can run production code unchanged and replay a whole cluster from one seed. Their production
//! implementations are in this crate, except for the network's, which is in the `node` crate. The disk interface is in
//! the `storage` crate.
//!
//! Deliberately absent: timers. Async code uses `tokio::time`, which the simulator pauses and steps.

#![warn(clippy::missing_errors_doc)]

pub mod clock;
pub mod compute;
pub mod entropy;
pub mod files;
pub mod saturating;
pub mod scratch;
pub mod shell;
pub mod meters;
mod opaque;
pub mod priority;
pub mod stages;
pub mod process;
pub mod sync;
pub mod tasks;
pub mod traces;
pub mod transport;

/// An attribute for async functions that other crates await. By default, every crate that awaits an async function
/// recompiles its body and everything that it calls, so each binary and test would recompile the consensus library and
/// the network code. With this attribute, the function returns a boxed future, which is compiled once, in its own
/// crate.
pub use async_recursion::async_recursion as compiled_once;
pub use clock::{Clock, ShiftedClock, SystemClock};
pub use compute::{Compute, Inline, ThreadPool, offload};
pub use entropy::{Entropy, OsEntropy, next_u64};
pub use futures::future::BoxFuture;
pub use opaque::OpaqueArc;
pub use tasks::TaskGroup;
pub use transport::{Address, CallError, Duplex, Method, Service, Transport, Wire, duplex};
