//! The settings of a local cluster.

use std::path::PathBuf;

/// The size and the settings of a local cluster.
#[derive(Debug, Clone)]
pub struct LocalOptions {
    /// Number of voting nodes.
    pub nodes: usize,
    /// Number of validator processes.
    pub validators: usize,
    /// Number of prover processes. Each one proves every batch, and one is enough for a batch to count as attested.
    pub provers: usize,
    /// The ledger's name.
    pub name: String,
    /// Whether to secure all connections with TLS, using a CA that is generated for the cluster.
    pub tls: bool,
    /// Whether to use the default ports of the Compose files if they are free. Commands then find the cluster without
    /// flags, and a restart uses the same addresses.
    pub prefers_default_ports: bool,
    /// The directory for data and logs; `None` means a temporary one, which is removed at the end.
    pub directory: Option<PathBuf>,
}

/// Additional arguments for all processes of a kind.
#[derive(Debug, Clone, Default)]
pub struct ExtraArguments {
    /// Arguments for nodes.
    pub nodes: Vec<String>,
    /// Arguments for validators.
    pub validators: Vec<String>,
}
