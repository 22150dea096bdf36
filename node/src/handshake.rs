//! The handshake that nodes exchange through [`Method::Status`] before they are members of a cluster.
//!
//! A node with an empty disk uses handshakes to learn whether the cluster already knows it. If so, its disk was lost,
//! and voting again under its old id could lose acknowledged transactions. Any caller may request a handshake, so the
//! request omits the usual envelope that identifies the sender and receiver.

use std::collections::BTreeMap;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use ledger::{ClusterId, Party};
use seams::{Address, Method, Transport};

/// How long to wait for a node's handshake response.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// How far a node has progressed in starting up.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum StartupStage {
    /// The node started with an empty disk and does not participate in consensus yet.
    StartedWithEmptyDisk,
    /// The node is opening its disk.
    OpeningDisk,
    /// The node runs and belongs to no cluster.
    Uninitialized,
    /// The node has written the initial membership and has not yet seen a leader.
    AwaitingFirstLeader,
    /// The node is or was a member.
    Member {
        /// The registered nodes and their keys, as far as this node knows.
        registered_nodes: BTreeMap<u64, Party>,
        /// Whether a majority has confirmed that `registered_nodes` is up to date.
        is_node_list_confirmed: bool,
    },
}

/// A node's response to [`request_handshake`].
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Handshake {
    /// The node id.
    pub node: u64,
    /// The ledger's id.
    pub cluster: ClusterId,
    /// How far the node has progressed in starting up.
    pub stage: StartupStage,
    /// The address of the node's HTTP server.
    pub http_address: Option<String>,
}

/// Requests a handshake from the node at `address`, regardless of its id.
///
/// # Errors
/// Returns an error message if no valid handshake is received.
pub async fn request_handshake(transport: &dyn Transport, address: &Address) -> Result<Handshake, String> {
    let response = transport.call(address, Method::Status, Bytes::new(), HANDSHAKE_TIMEOUT).await;
    let response = response.map_err(|fault| fault.to_string())?;
    Handshake::try_from_slice(&response).map_err(|fault| format!("its handshake cannot be read: {fault}"))
}
