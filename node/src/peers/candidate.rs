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
pub(crate) enum CandidateHistory {
    /// The node is empty, or has this cluster's data from an earlier attempt to join.
    Compatible,
    /// The node has data from another cluster, such as a restored backup.
    Different,
    /// The node was started with the name of another ledger.
    OtherLedger,
    /// The node is still opening its data directory.
    Opening,
    /// The node does not respond at the given address.
    Unknown,
}

impl Peers {
    pub(crate) async fn candidate_history(&self, node: NodeId, address: &Address) -> CandidateHistory {
        let mut found = CandidateHistory::Unknown;
        let polling = async {
            loop {
                found = self.query_history(node, address).await.unwrap_or(found);
                if !matches!(found, CandidateHistory::Opening | CandidateHistory::Unknown) {
                    break;
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        drop(timeout_excluding_lookup(address.as_str(), RESPONSE_TIMEOUT, polling).await);
        found
    }

    async fn query_history(&self, node: NodeId, address: &Address) -> Option<CandidateHistory> {
        let probed = self.call_status(node, address, self.seal(node, &[])).await;
        if let Some(response) = probed.and_then(|mut message| Envelope::open(&mut message)) {
            return (response.from == node).then(|| self.classify_history(&response));
        }
        // Fall back to a handshake, because a node that is still starting, or that runs an older release, serves no
        // other request.
        let handshake = Handshake::try_from_slice(&self.call_status(node, address, Bytes::new()).await?).ok()?;
        (handshake.node == node).then_some(match handshake.stage {
            _ if handshake.cluster != self.0.dependencies.identity.cluster => CandidateHistory::OtherLedger,
            StartupStage::Fresh | StartupStage::Uninitialized => CandidateHistory::Compatible,
            StartupStage::Opening => CandidateHistory::Opening,
            StartupStage::Founded | StartupStage::Member { .. } => CandidateHistory::Different,
        })
    }

    fn classify_history(&self, response: &Envelope) -> CandidateHistory {
        if response.cluster != self.0.dependencies.identity.cluster {
            return CandidateHistory::OtherLedger;
        }
        // Knowing this node's key is not enough, because a node restored from a backup also knows the key, but regards
        // this node as removed.
        let knows_this_member = response.to_key == Some(Fingerprint::from(&self.key()))
            && response.refusal != Some(PeerRefusal::Excluded(Exclusion::Removed));
        let is_compatible = match response.incarnation {
            Some(_) => response.incarnation == self.incarnation(),
            None => response.is_newcomer || knows_this_member,
        };
        if is_compatible { CandidateHistory::Compatible } else { CandidateHistory::Different }
    }
}
