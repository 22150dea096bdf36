//! An attacker on the network that is not a cluster member. It asks the leader to sequence a transaction that no
//! validator has certified.

use std::time::Duration;

use bytes::Bytes;
use ledger::bundle::{BundleBuilder, BundleLayout};
use ledger::certificate::{Attested, VerdictBitmap};
use ledger::entry::CertifiedBundle;
use ledger::signature::SigningKey;
use ledger::{BundleDigest, Sequence, Transaction};
use node::gateway::{ForwardRequest, ForwardResponse};
use seams::{Address, Method};
use sequencer::NodeId;

use crate::sim::cluster::SimCluster;
use crate::sim::network::SimNetwork;
use crate::sim::world::Simulation;

/// How long the attacker waits for a response.
const CALL_TIMEOUT: Duration = Duration::from_millis(300);

/// An outsider that knows the protocol and every public key.
#[derive(Debug, Clone)]
pub(super) struct Intruder {
    pub(super) world: Simulation,
    pub(super) network: SimNetwork,
    pub(super) cluster: SimCluster,
    pub(super) address: Address,
}

impl Intruder {
    /// Sends `transaction` to a node with a forged certificate for every validator. The certificates are signed with
    /// the attacker's own key.
    pub(super) async fn send_with_forged_certificates(&self, node: NodeId, transaction: &Transaction) {
        let Some((_, replica)) = self.cluster.replica(node) else { return };
        let (configuration, stamp) = (replica.state().configuration(), replica.state().head().size);
        drop(replica);
        let Some((bundle, digest)) = single_transaction_bundle(transaction, stamp) else { return };
        let key = SigningKey::from_seed(self.world.key_seed());
        let forged = passing_statement(digest, configuration.validators.epoch).certify(&key);
        let impersonate = |validator| ledger::certificate::Certificate { validator, ..forged.clone() };
        let certificates = configuration.validators.keys.into_iter().map(impersonate).collect();
        // The response is ignored, because the checks detect whether the transaction took effect.
        self.forward(node, &ForwardRequest::Bundle(CertifiedBundle { bundle, certificates })).await;
    }

    /// Asks a node to sequence `request`, as a member would. Returns whether the node confirmed that the request is in
    /// the log.
    pub(super) async fn forward(&self, node: NodeId, request: &ForwardRequest) -> bool {
        // The attacker reuses an intercepted member's envelope for its own message.
        let intercepted_member = self.cluster.replicas().into_iter().find(|(id, _)| *id != node);
        let envelope =
            intercepted_member.map(|(_, member)| member.peers().wrap_in_envelope(node, &[])).unwrap_or_default();
        let request = [envelope, request.encode()].concat().into();
        let transport = self.network.endpoint(self.address.clone());
        let response = transport.call(&self.cluster.address(node), Method::Forward, request, CALL_TIMEOUT).await;
        let response = response.map(node::peers::strip_envelope).unwrap_or_default();
        matches!(response.get(1..).map(borsh::from_slice), Some(Ok(ForwardResponse::Committed(_))))
    }
}

/// A bundle of one transaction, and its digest.
pub(super) fn single_transaction_bundle(transaction: &Transaction, stamp: Sequence) -> Option<(Vec<u8>, BundleDigest)> {
    let mut bundle = BundleBuilder::new();
    bundle.push(stamp, &[Bytes::from(transaction.encode())]);
    let bundle = bundle.finish();
    let digest = BundleLayout::read(&bundle, &ledger::Limits::V1).ok()?.digest();
    Some((bundle, digest))
}

/// Returns the statement that a bundle's only transaction passed stateless validation.
pub(super) fn passing_statement(bundle: BundleDigest, epoch: u64) -> Attested {
    Attested { bundle, verdicts: VerdictBitmap::of(&[true]), epoch }
}
