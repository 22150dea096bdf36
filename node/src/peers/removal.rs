//! Verifies a peer's report that this node was removed from the cluster. An unverified report only causes a warning.
//!
//! This node stops if a majority of the other voters report a newer committed membership that omits it. On a governed
//! ledger, those voters must also supply the governor-signed changes that removed the node.

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use futures::future::join_all;
use ledger::governance::SignedChange;
use sequencer::NodeId;
use state::{LedgerState, SIGNED_CHANGES_MAX};
use tokio::time::sleep;

use super::envelope::Envelope;
use super::refusal::PeerRefusal;
use super::{Exclusion, Peers, PeersState, apply_signed_changes};
use crate::message_prefix::MessagePrefix;

/// The message prefix of the request in which a node asks whether it was removed from the cluster. The request contains
/// the number of the first governor-signed change that the sender is missing.
pub(crate) const REMOVAL_INQUIRY_PREFIX: MessagePrefix = MessagePrefix(b"\xffremoved?\x01");
/// The minimum pause before this node asks the voters again whether it was removed.
const INQUIRY_PAUSE: Duration = Duration::from_millis(250);

/// Evidence that the requesting node was removed. It is the only payload that a member sends with a refusal.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
struct RemovalEvidence {
    /// The log index of the latest membership entry that the responding node has applied.
    membership_index: Option<u64>,
    signed_changes: Vec<SignedChange>,
}

impl Peers {
    /// Builds the response to a node that asks whether it was removed from the cluster. This function reads the tables,
    /// so it blocks.
    pub(crate) fn removal_evidence(&self, state: &LedgerState, first_change: Option<u64>) -> Bytes {
        let changes = first_change.and_then(|first| state.signed_changes(first, SIGNED_CHANGES_MAX).ok());
        let membership_index = self.applied_cluster().membership_index;
        REMOVAL_INQUIRY_PREFIX
            .encode(&RemovalEvidence { membership_index, signed_changes: changes.unwrap_or_default() })
    }

    /// Asks the other voters in the background whether this node was removed, unless an inquiry is already running.
    pub(super) fn inquire_about_removal(&self, state: &mut PeersState) {
        if std::mem::replace(&mut state.is_checking_own_removal, true) {
            return;
        }
        let peers = self.clone();
        drop(self.0.tasks.spawn(async move {
            let voters = peers.other_voters();
            let confirmations = join_all(voters.iter().map(|voter| peers.confirm_removal_with(*voter))).await;
            if confirmations.into_iter().flatten().count() * 2 > voters.len() {
                peers.exclude_self(&mut peers.state(), Exclusion::Removed);
            }
            sleep(INQUIRY_PAUSE).await;
            peers.state().is_checking_own_removal = false;
        }));
    }

    async fn confirm_removal_with(&self, voter: NodeId) -> Option<()> {
        let (applied, address) = (self.applied_cluster(), self.address_of(voter)?);
        let mut signed = applied.governance.clone();
        loop {
            let mut message = self
                .send_status_request(
                    voter,
                    &address,
                    self.wrap_in_envelope(voter, &REMOVAL_INQUIRY_PREFIX.encode(&(signed.changes + 1))),
                )
                .await?;
            let response = Envelope::take_from(&mut message)?;
            self.admit_response(voter, &address, &response).ok()?;
            let evidence: RemovalEvidence = REMOVAL_INQUIRY_PREFIX.decode(&message)?;
            let is_credible = response.refusal == Some(PeerRefusal::Excluded(Exclusion::Removed))
                && evidence.membership_index > applied.membership_index
                && self.is_from_same_cluster(&self.state(), &response);
            is_credible.then_some(())?;
            let known_changes = signed.changes;
            signed = apply_signed_changes(signed, &evidence.signed_changes);
            if !signed.settings.has_governors() || !signed.settings.voters.contains_key(&self.id()) {
                return Some(());
            }
            (signed.changes > known_changes).then_some(())?;
        }
    }
}
