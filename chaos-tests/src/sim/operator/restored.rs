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
use crate::sim::governors::prepare;
use crate::sim::network::NodeIdentity;
use crate::sim::unknown_peer::{bundle_of, passed};
use crate::workload::WorkloadMarket;

/// How long a restored ledger may take to serve, when no fault is active. Validators have to find it first.
const SERVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The validity period of transactions for a restored ledger. It is shorter than the minimum history retention period.
const TRANSACTION_VALIDITY: Duration = Duration::from_secs(5);

impl Operator {
    /// Restores a ledger with governors at a free address, and checks that it serves once they have approved that.
    pub(super) async fn require_restore_to_serve(&self) -> Option<()> {
        self.cluster.governors()?;
        let (disk, log, state) = self.cluster.copy_state(self.some_node()?).await?;
        let number = self.cluster.machines().last()? + 1;
        let replica = self.foreign_options(number, self.free_address()?);
        node::backup::continue_ledger(&state, &*log, number, replica.peers.address.clone(), &self.dice).await.ok()?;
        let identity = NodeIdentity { cluster: self.dice.number(), ..NodeIdentity::member(number) };
        let stray = self
            .cluster
            .strays()
            .start(ForeignNodeOptions { identity, replica, disk, is_confined: false })
            .await?
            .ok()?;
        let serve = async {
            let api = self.approve_restore(&stray).await?;
            if stray.replica.state().restore_hold().is_some() {
                let api = api.clone();
                stray.group.spawn(async move { api.resume(Vec::new()).await }).await.ok()?.ok()?;
            }
            let size = stray.replica.state().head().size;
            while stray.replica.state().head().size == size {
                self.submit_to(&stray, &api).await;
                sleep(Duration::from_millis(100)).await;
            }
            Some(())
        };
        self.world.count_checks(Property::Recovery, 1);
        match timeout(SERVE_TIMEOUT, serve).await {
            Ok(Some(())) => self.world.tally("a restored ledger serves"),
            Ok(None) | Err(_) => {
                self.world.violation(Property::Recovery, "a restored ledger does not serve after its approval")
            }
        }
        self.cluster.strays().end(&stray).then_some(())
    }

    /// Tries to use a restored ledger, has the governors approve it, and checks every batch that it has applied.
    /// Returns its API, or `None` if it has no governors or refuses their approval.
    pub(super) async fn approve_restore(&self, stray: &ForeignNode) -> Option<Api> {
        let state = stray.replica.state();
        let (restored, settings) = (state.head(), state.governed_settings()?);
        let incarnation = *state.registry()?.incarnation.as_bytes();
        let api = self.api_of(stray).await?;
        let approved = Box::pin(self.use_and_approve(stray, &api)).await;
        let mut model = GovernanceModel::at(restored, settings);
        self.world.count_checks(Property::Governors, 1);
        for number in restored.batch + 1..=state.head().batch {
            let batch = state.batch(number).ok()??;
            if let Err(what) = model.apply(&batch.head, batch.change.as_ref(), incarnation) {
                self.world.violation(Property::Governors, format!("batch {number} of a restored ledger: {what}"));
                return None;
            }
        }
        approved.map(|()| api)
    }

    async fn api_of(&self, stray: &ForeignNode) -> Option<Api> {
        let replica = stray.replica.clone();
        let mut status = replica.sequencer().watch();
        timeout(COMMAND_TIMEOUT, status.wait_for(|status| status.leader.is_some())).await.ok()?.ok()?;
        let address = replica.sequencer().status().members.address(replica.id())?.clone();
        let info = NodeInfo { node: replica.id(), address, ..self.cluster.node_info(1) };
        let gateway = self.cluster.replica_options(1).gateway;
        let start = async move {
            let api = Api::new(info, Channels::default(), &gateway);
            api.started(replica);
            api
        };
        stray.group.spawn(start).await.ok()
    }

    async fn use_and_approve(&self, stray: &ForeignNode, api: &Api) -> Option<()> {
        let governors = self.cluster.governors()?;
        self.submit_to(stray, api).await;
        self.order_certified(stray).await;
        let mut by_one = approval(stray).unsigned();
        by_one.sign(governors.keys.first()?);
        // a change that was signed for the old cluster, perhaps in this very epoch
        for signed in governors.some_signed().into_iter().chain([by_one]) {
            submit_change(stray, api, signed).await;
        }
        self.world.tally("a restored ledger is used before its approval");
        submit_change(stray, api, governors.sign(approval(stray))).await
    }

    /// Builds an issuance that is valid at the restored ledger's log time.
    fn new_issue(&self, stray: &ForeignNode) -> Transaction {
        let clock = NodeClock::exact(&self.world);
        let ahead = stray.replica.state().head().log_time.unix_millis().saturating_sub(clock.unix_millis());
        clock.jump(i64::try_from(ahead).unwrap_or_default(), i64::MAX);
        WorkloadMarket::new(&self.dice, Arc::new(clock), self.cluster.identity())
            .with_validity(TRANSACTION_VALIDITY)
            .issue()
    }

    async fn submit_to(&self, stray: &ForeignNode, api: &Api) {
        let submission = wire::Submission { tag: 0, transactions: vec![self.new_issue(stray).encode().into()] };
        let (api, request) = (api.clone(), wire::SubmitRequest { submissions: vec![submission], timeout_ms: 500 });
        // The response is ignored, because the log records the outcome.
        drop(stray.group.spawn(async move { api.submit(None, request, &Arrival::default()).await }).await);
    }

    /// Proposes a valid transaction with genuine certificates directly to the sequencer, as the operator of a single
    /// node could.
    async fn order_certified(&self, stray: &ForeignNode) -> Option<()> {
        let (head, validators) = (stray.replica.state().head(), stray.replica.state().configuration().validators);
        let (bundle, digest) = bundle_of(&self.new_issue(stray), head.size)?;
        let certifiers = self.cluster.certifiers(&validators);
        let certificates = certifiers.iter().map(|key| passed(digest, head.epoch).certify(key)).collect();
        let entry =
            LogEntry { log_time: head.log_time, payload: LogPayload::Bundle(CertifiedBundle { bundle, certificates }) };
        let (replica, deadline) = (stray.replica.clone(), Instant::now() + COMMAND_TIMEOUT);
        let propose = async move { replica.sequencer().propose(entry.encode().into(), deadline).await };
        stray.group.spawn(propose).await.ok()?.ok().map(drop)
    }
}

/// The change that lets the restored node continue the ledger alone.
fn approval(ForeignNode { replica, .. }: &ForeignNode) -> GovernedChange {
    let mut change = prepare(&replica.state().governance([]));
    change.after.voters = BTreeMap::from([(replica.id(), replica.party())]);
    change.after.validators.keys.insert(replica.party());
    change
}

async fn submit_change(stray: &ForeignNode, api: &Api, signed: SignedChange) -> Option<()> {
    let api = api.clone();
    stray.group.spawn(async move { api.submit_change(&signed, Submitter::Operator).await }).await.ok()?.ok().map(drop)
}
