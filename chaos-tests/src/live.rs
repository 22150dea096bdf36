//! Runs fault tests against clusters of real processes.
//!
//! ```text
//! clients (SDK) ─► proxies (every link: cut, one way, slow, lossy, reset) ─► nodes and validators (processes)
//!      │                 ▲                                                        │ each node's disk: a file system
//!      ▼                 │ nemesis: signals, links, disks, members, clocks        ▼ of its own, where that is allowed
//!   journal ───────────► check ◄──────────────────────── log read back from every node
//! ```
//! The runner puts a proxy in front of each process, and the proxy identifies the source of every connection. Each link
//! therefore has its own state in each direction. A cut link delivers no data but keeps connections open, as if every
//! packet were lost.
//!
//! When run as root on Linux with network namespaces, each process has its own namespace (`network/namespaces.rs`), and
//! the IP address identifies the source of a connection. The kernel can then also cut links and simulate unplugged
//! cables. Otherwise, the processes share the loopback interface, which needs no privileges, and the kernel reports
//! which process owns a socket (`network/loopback.rs`).
//!
//! With namespaces, processes address each other by host name (`name_servers.rs`). Some clients know only the address
//! of a load balancer (`balancer.rs`).
//!
//! `deployment.rs` runs the same clients and checks against an existing cluster that the runner did not start.
//!
//! The checks never inspect the nodes' internal state. They use only the responses that clients receive.

mod process;
mod network;
mod links;
mod disk;
mod name_servers;
mod balancer;
mod cluster;
mod clients;
mod strategies;
mod workloads;
mod watch;
mod fault;
mod nemesis;
mod read_back;
mod drivers;
mod policies;
mod run;
mod deployment;

use clap::ValueEnum;

pub use clients::ClientWorkload;
pub use deployment::{DeploymentOptions, check_deployment};
pub use fault::Fault;
pub use network::NetworkChoice;
pub use run::{LiveOptions, LiveRunError, ProgressLog, run};

/// The name of a fault, a workload or a network on the command line and in reports.
#[must_use]
pub fn cli_name(choice: &impl ValueEnum) -> String {
    choice.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}
