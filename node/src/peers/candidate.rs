//! Checks that a joining node has no data from another cluster before it is added to the membership.

use std::time::Duration;

use borsh::BorshDeserialize;
use bytes::Bytes;
use seams::Address;
use sequencer::NodeId;
use tls::timeout_excluding_lookup;
use tokio::time::sleep;

use super::envelope::{Envelope, Fingerprint};
use super::refusal::PeerRefusal;
use super::{Exclusion, Peers};
use crate::handshake::{Handshake, StartupStage};

/// How long a newly started node may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Whether the data on a joining node's disk is compatible with this cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JoiningNodeCompatibility {
    /// The node is empty, or has this cluster's data from an earlier attempt to join.
    Compatible,
    /// The node has data from another cluster, such as a restored backup.
    OtherCluster,
    /// The node was started with the name of another ledger.
    OtherLedger,
    /// The node is still opening its data directory.
    OpeningDataDirectory,
    /// The node does not respond at the given address.
    Unresponsive,
}

impl Peers {
    pub(crate) async fn check_joining_node(&self, node: NodeId, address: &Address) -> JoiningNodeCompatibility {
        let mut found = JoiningNodeCompatibility::Unresponsive;
        let poll_node = async {
            loop {
                found = self.query_compatibility(node, address).await.unwrap_or(found);
                if !matches!(
                    found,
                    JoiningNodeCompatibility::OpeningDataDirectory | JoiningNodeCompatibility::Unresponsive
                ) {
                    break;
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        drop(timeout_excluding_lookup(address.as_str(), RESPONSE_TIMEOUT, poll_node).await);
        found
    }

    async fn query_compatibility(&self, node: NodeId, address: &Address) -> Option<JoiningNodeCompatibility> {
        let probe_response = self.send_status_request(node, address, self.wrap_in_envelope(node, &[])).await;
        if let Some(response) = probe_response.and_then(|mut message| Envelope::take_from(&mut message)) {
            return (response.from == node).then(|| self.classify_compatibility(&response));
        }
        // Fall back to a handshake, because a node that is still starting, or that runs an older release, serves no
        // other request.
        let handshake =
            Handshake::try_from_slice(&self.send_status_request(node, address, Bytes::new()).await?).ok()?;
        (handshake.node == node).then_some(match handshake.stage {
            _ if handshake.cluster != self.0.dependencies.identity.cluster => JoiningNodeCompatibility::OtherLedger,
            StartupStage::StartedWithEmptyDisk | StartupStage::Uninitialized => JoiningNodeCompatibility::Compatible,
            StartupStage::OpeningDisk => JoiningNodeCompatibility::OpeningDataDirectory,
            StartupStage::AwaitingFirstLeader | StartupStage::Member { .. } => JoiningNodeCompatibility::OtherCluster,
        })
    }

    fn classify_compatibility(&self, response: &Envelope) -> JoiningNodeCompatibility {
        if response.cluster != self.0.dependencies.identity.cluster {
            return JoiningNodeCompatibility::OtherLedger;
        }
        // Knowing this node's key is not enough, because a node restored from a backup also knows the key, but regards
        // this node as removed.
        let knows_this_member = response.to_key_fingerprint == Some(Fingerprint::from(&self.public_key()))
            && response.refusal != Some(PeerRefusal::Excluded(Exclusion::Removed));
        let is_compatible = match response.incarnation {
            Some(_) => response.incarnation == self.incarnation(),
            None => response.is_sender_empty || knows_this_member,
        };
        if is_compatible { JoiningNodeCompatibility::Compatible } else { JoiningNodeCompatibility::OtherCluster }
    }
}
