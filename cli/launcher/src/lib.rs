//! Starts a local cluster of real processes, for `dev`, `demo`, `bench` and `replay`.
//!
//! Every node, validator and prover is a child process with its own ports and log file. A child stops when the launcher
//! exits, because the child's standard input is a pipe from the launcher (`--attached`).

mod options;
mod cluster;
pub mod binaries;
mod ports;
mod certificates;
mod process;
mod quota;
mod status;
mod fault;

pub use certificates::tls_flags;
pub use cluster::{LocalCluster, LocalDesk};
pub use fault::LocalClusterFault;
pub use options::{ExtraArguments, LocalClusterOptions};
pub use relay::{Relay, Topology};
pub use status::{PolledNodeStatus, count_healthy_validators, fetch_statuses};
