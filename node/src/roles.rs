//! The lifecycle of node and validator processes, from configuration to shutdown.

pub mod node;
pub mod validator;

mod joining;
mod key;
mod listeners;
mod server_threads;

use anyhow::Context;
use seams::Address;
use serde::{Deserialize, Serialize};

pub use node::RunningNode;
pub use validator::RunningValidator;

/// The addresses and public key that a process prints once it is ready to serve requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadyInfo {
    /// The role of the process: `node` or `validator`.
    pub role: String,
    /// The node id, or `None` for a validator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<u64>,
    /// The ledger's name.
    pub cluster: String,
    /// The address that gRPC listens on.
    pub grpc: std::net::SocketAddr,
    /// The address that HTTP listens on.
    pub http: std::net::SocketAddr,
    /// The gRPC address that others connect to.
    pub advertise: String,
    /// The public key, in hexadecimal.
    pub key: String,
    /// The process id.
    pub pid: u32,
}

/// Placeholder for this machine's name in an advertised address.
const HOSTNAME_PLACEHOLDER: &str = "{hostname}";
/// The kernel file that contains the host name of this machine or container.
const HOSTNAME_FILE: &str = "/proc/sys/kernel/hostname";

/// The address that others connect to, for a socket bound at `bound`.
///
/// # Errors
/// If the address contains `{hostname}` and the name cannot be read.
fn advertised_address(configured: Option<&str>, bound: std::net::SocketAddr) -> anyhow::Result<Address> {
    let address = match configured {
        None => bound.to_string(),
        Some(configured) if configured.contains(HOSTNAME_PLACEHOLDER) => {
            let name = std::fs::read_to_string(HOSTNAME_FILE).with_context(|| format!("reading {HOSTNAME_FILE}"))?;
            configured.replace(HOSTNAME_PLACEHOLDER, name.trim())
        }
        Some(configured) => configured.to_owned(),
    };
    Ok(Address::new(address))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn the_hostname_placeholder_is_expanded_in_an_advertised_address() {
        let bound = "127.0.0.1:7400".parse().unwrap();
        let name = std::fs::read_to_string(HOSTNAME_FILE).unwrap();
        let expected = format!("{}:7400", name.trim());
        assert_eq!(advertised_address(Some("{hostname}:7400"), bound).unwrap().as_str(), expected);
        assert_eq!(advertised_address(Some("a:1"), bound).unwrap().as_str(), "a:1");
        assert_eq!(advertised_address(None, bound).unwrap().as_str(), "127.0.0.1:7400");
    }
}
