//! Restores a governed ledger, tries to use it before the governors have approved the restore, and then has them
//! approve it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ledger::Transaction;
use ledger::entry::{CertifiedBundle, LogEntry, LogPayload};
use ledger::governance::{GovernedChange, SignedChange};
use node::api::governance::Submitter;
use node::api::{Api, NodeInfo};
use node::network::Channels;
use proto::wire;
use seams::Clock as _;
use seams::traces::Arrival;
use tokio::time::{Instant, sleep, timeout};

use super::{COMMAND_TIMEOUT, Operator};
use crate::check::Property;
use crate::check::governance::GovernanceModel;
use crate::sim::clock::NodeClock;
use crate::sim::foreign_nodes::{ForeignNode, ForeignNodeOptions};
use crate::sim::governors::prepare_change;
use crate::sim::network::NodeIdentity;
use crate::sim::unknown_peer::{passing_statement, single_transaction_bundle};
use crate::workload::WorkloadMarket;

/// How long a restored ledger may take to start sequencing transactions when no fault is active. It includes the time
/// for validators to discover the restored node.
const SERVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The validity period of transactions for a restored ledger. It is shorter than the minimum history retention period.
const TRANSACTION_VALIDITY: Duration = Duration::from_secs(5);

impl Operator {
    /// Restores a governed ledger at an unused address, and checks that it sequences transactions once the governors
    /// have approved the restore.
    pub(super) async fn check_restored_ledger_serves(&self) -> Option<()> {
        self.cluster.governors()?;
        let (disk, log, state) = self.cluster.copy_state(self.random_node()?).await?;
        let node_id = self.cluster.all_nodes().last()? + 1;
        let replica = self.foreign_replica_options(node_id, self.free_address()?);
        node::backup::bootstrap_restored_cluster(&state, &*log, node_id, replica.peers.address.clone(), &self.rng)
            .await
            .ok()?;
        let identity = NodeIdentity { cluster_id: self.rng.next_u64(), ..NodeIdentity::member(node_id) };
        let foreign_node = self
            .cluster
            .foreign_nodes()
            .start(ForeignNodeOptions { identity, replica, disk, is_restricted: false })
            .await?
            .ok()?;
        let serve = async {
            let api = self.approve_restore(&foreign_node).await?;
            if foreign_node.replica.state().restore_hold().is_some() {
                let api = api.clone();
                foreign_node.group.spawn(async move { api.resume_after_restore(Vec::new()).await }).await.ok()?.ok()?;
            }
            let size = foreign_node.replica.state().head().size;
            while foreign_node.replica.state().head().size == size {
                self.submit_issuance(&foreign_node, &api).await;
                sleep(Duration::from_millis(100)).await;
            }
            Some(())
        };
        self.world.count_checks(Property::Recovery, 1);
        match timeout(SERVE_TIMEOUT, serve).await {
            Ok(Some(())) => self.world.tally("a restored ledger serves"),
            Ok(None) | Err(_) => {
                self.world.record_violation(Property::Recovery, "a restored ledger does not serve after its approval")
            }
        }
        self.cluster.foreign_nodes().stop(&foreign_node).then_some(())
    }

    /// Tries to use a restored ledger, has the governors approve it, and checks every batch that it has applied.
    /// Returns its API, or `None` if it has no governors or refuses their approval.
    pub(super) async fn approve_restore(&self, foreign_node: &ForeignNode) -> Option<Api> {
        let state = foreign_node.replica.state();
        let (restored, settings) = (state.head(), state.governed_settings()?);
        let incarnation = *state.disk_registry()?.incarnation.as_bytes();
        let api = self.start_api(foreign_node).await?;
        let approved = Box::pin(self.submit_early_then_approve(foreign_node, &api)).await;
        let mut model = GovernanceModel::starting_at(restored, settings);
        self.world.count_checks(Property::Governors, 1);
        for number in restored.batch + 1..=state.head().batch {
            let batch = state.batch(number).ok()??;
            if let Err(message) = model.apply(&batch.head, batch.change.as_ref(), incarnation) {
                self.world
                    .record_violation(Property::Governors, format!("batch {number} of a restored ledger: {message}"));
                return None;
            }
        }
        approved.map(|()| api)
    }

    async fn start_api(&self, foreign_node: &ForeignNode) -> Option<Api> {
        let replica = foreign_node.replica.clone();
        let mut status = replica.sequencer().watch_status();
        timeout(COMMAND_TIMEOUT, status.wait_for(|status| status.leader.is_some())).await.ok()?.ok()?;
        let address = replica.sequencer().status().members.address(replica.id())?.clone();
        let info = NodeInfo { node: replica.id(), address, ..self.cluster.node_info(1) };
        let gateway = self.cluster.replica_options(1).gateway;
        let start = async move {
            let api = Api::new(info, Channels::default(), &gateway);
            api.set_replica(replica);
            api
        };
        foreign_node.group.spawn(start).await.ok()
    }

    async fn submit_early_then_approve(&self, foreign_node: &ForeignNode, api: &Api) -> Option<()> {
        let governors = self.cluster.governors()?;
        self.submit_issuance(foreign_node, api).await;
        self.sequence_certified_bundle(foreign_node).await;
        let mut singly_signed = restore_approval(foreign_node).unsigned();
        singly_signed.sign(governors.keys.first()?);
        // Submit two changes that must be refused: one signed for the old cluster, possibly in the same epoch, and an
        // approval with too few signatures.
        for signed in governors.random_signed_change().into_iter().chain([singly_signed]) {
            submit_change(foreign_node, api, signed).await;
        }
        self.world.tally("a restored ledger is used before its approval");
        submit_change(foreign_node, api, governors.sign(restore_approval(foreign_node))).await
    }

    /// Builds an issuance that is valid at the restored ledger's log time.
    fn new_issuance(&self, foreign_node: &ForeignNode) -> Transaction {
        let clock = NodeClock::exact(&self.world);
        let ahead = foreign_node.replica.state().head().log_time.unix_millis().saturating_sub(clock.unix_millis());
        clock.jump(i64::try_from(ahead).unwrap_or_default(), i64::MAX);
        WorkloadMarket::new(&self.rng, Arc::new(clock), self.cluster.identity())
            .with_validity(TRANSACTION_VALIDITY)
            .issue()
    }

    async fn submit_issuance(&self, foreign_node: &ForeignNode, api: &Api) {
        let submission =
            wire::Submission { tag: 0, transactions: vec![self.new_issuance(foreign_node).encode().into()] };
        let (api, request) = (api.clone(), wire::SubmitRequest { submissions: vec![submission], timeout_ms: 500 });
        // The response is ignored, because the log records the outcome.
        drop(foreign_node.group.spawn(async move { api.submit(None, request, &Arrival::default()).await }).await);
    }

    /// Proposes a valid transaction with genuine certificates directly to the sequencer, as the operator of a single
    /// node could.
    async fn sequence_certified_bundle(&self, foreign_node: &ForeignNode) -> Option<()> {
        let (head, validators) =
            (foreign_node.replica.state().head(), foreign_node.replica.state().configuration().validators);
        let (bundle, digest) = single_transaction_bundle(&self.new_issuance(foreign_node), head.size)?;
        let certifiers = self.cluster.certifying_keys(&validators);
        let certificates = certifiers.iter().map(|key| passing_statement(digest, head.epoch).certify(key)).collect();
        let entry =
            LogEntry { log_time: head.log_time, payload: LogPayload::Bundle(CertifiedBundle { bundle, certificates }) };
        let (replica, deadline) = (foreign_node.replica.clone(), Instant::now() + COMMAND_TIMEOUT);
        let propose = async move { replica.sequencer().propose(entry.encode().into(), deadline).await };
        foreign_node.group.spawn(propose).await.ok()?.ok().map(drop)
    }
}

/// Builds the governed change that approves a restore, by making the restored node a validator and the only voter.
fn restore_approval(ForeignNode { replica, .. }: &ForeignNode) -> GovernedChange {
    let mut change = prepare_change(&replica.state().governance_status([]));
    change.after.voters = BTreeMap::from([(replica.id(), replica.public_key())]);
    change.after.validators.keys.insert(replica.public_key());
    change
}

async fn submit_change(foreign_node: &ForeignNode, api: &Api, signed: SignedChange) -> Option<()> {
    let api = api.clone();
    foreign_node
        .group
        .spawn(async move { api.submit_signed_change(&signed, Submitter::Operator).await })
        .await
        .ok()?
        .ok()
        .map(drop)
}
