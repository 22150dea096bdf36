//! Clusters of real processes under real faults.
//!
//! ```text
//! clients (SDK) ─► proxies (every link: cut, one way, slow, lossy, reset) ─► nodes and validators (processes)
//!      │                 ▲                                                        │ each node's disk: a file system
//!      ▼                 │ nemesis: signals, links, disks, members, clocks        ▼ of its own, where that is allowed
//!   journal ───────────► check ◄──────────────────────── order read back from every node
//! ```
//! Each process is behind a proxy of the runner, which knows the other end of every connection that it carries. So each link
//! has its own state in each direction. A cut link carries nothing and closes nothing, as if every packet were lost.
//!
//! As root, on a Linux with network namespaces, each process has a namespace of its own (`network/namespaces.rs`), and the
//! address identifies the other end of a connection. The kernel can then cut links too, and pull cables. Elsewhere the
//! processes share loopback, without any privilege, and the kernel reports which process holds a socket
//! (`network/loopback.rs`).
//!
//! With namespaces, processes address each other by host name (`name_servers.rs`). Some clients know only the address of a
//! load balancer (`balancer.rs`).
//!
//! `deployment.rs` runs the same clients and checks against a cluster that somebody else has started.
//!
//! Deliberately absent: any look inside the nodes. The checks know only the answers to clients.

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
pub use run::{LiveFault, LiveOptions, ProgressLog, run};

/// The name of a fault, a workload or a network on the command line and in reports.
#[must_use]
pub fn name(choice: &impl ValueEnum) -> String {
    choice.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}
