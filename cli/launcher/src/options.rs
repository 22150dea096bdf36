//! The settings of a local cluster.

use std::path::PathBuf;

/// The size and the settings of a local cluster.
#[derive(Debug, Clone)]
pub struct LocalClusterOptions {
    /// Number of voting nodes.
    pub node_count: usize,
    /// Number of validator processes.
    pub validator_count: usize,
    /// The number of prover processes. Every prover proves every batch, and a batch counts as attested once any prover
    /// has proved it.
    pub prover_count: usize,
    /// The ledger's name.
    pub ledger_name: String,
    /// Whether to secure all connections with TLS, using a CA that is generated for the cluster.
    pub uses_tls: bool,
    /// Whether to use the default ports of the Compose files if they are free. Commands then find the cluster without
    /// flags, and a restart uses the same addresses.
    pub prefers_default_ports: bool,
    /// The directory for data and logs. If `None`, a temporary directory is used, and is removed when the cluster
    /// stops.
    pub directory: Option<PathBuf>,
}

/// Additional command line arguments for the nodes and validators of a local cluster.
#[derive(Debug, Clone, Default)]
pub struct ExtraArguments {
    /// Additional command line arguments for every node.
    pub for_nodes: Vec<String>,
    /// Additional command line arguments for every validator.
    pub for_validators: Vec<String>,
}
