//! Connects the traders who swap (`workload/swaps.rs`) to a simulated cluster and its history.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use client::{Client, ClientBuilder};
use ledger::{Limits, Rejection, Sequence, TransactionId};
use proto::convert::{Answer, Decision};
use seams::Address;

use crate::check::{CheckResults, Property};
use crate::history::{ClientCall, OperationId};
use crate::recording::{RecordingNode, SubmissionJournal};
use crate::rng::lock;
use crate::sim::access::SimNodeApi;
use crate::sim::clock::NodeClock;
use crate::sim::cluster::SimCluster;
use crate::sim::network::SimNetwork;
use crate::sim::observations::Observations;
use crate::sim::recorder::{Recorder, reported};
use crate::sim::world::Simulation;
use crate::workload::{SwapTraders, decoded};

/// The client id under which the traders' submissions are recorded in the history.
const CLIENT_ID: u64 = 100;
const DEADLINE: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct ClientJournal {
    number: u64,
    history: Recorder,
    /// The history ticket of each submission, by its first transaction, so that a retry is recorded as the same call.
    tickets: Mutex<BTreeMap<TransactionId, OperationId>>,
}

impl SubmissionJournal for ClientJournal {
    fn sent(&self, members: &[Bytes]) {
        let ids: Vec<TransactionId> = decoded(members).iter().map(client::SignedTransaction::id).collect();
        let Some(first) = ids.first().copied() else { return };
        let call = ClientCall::Submission { members: members.to_vec(), ids, answers: vec![None; members.len()] };
        lock(&self.tickets).entry(first).or_insert_with(|| self.history.invoke(self.number, call));
    }

    fn answered(&self, answers: &[Answer]) {
        let Some(ticket) = answers.first().and_then(|first| lock(&self.tickets).get(&first.transaction).copied())
        else {
            return;
        };
        // This rejection is not final, because the same bytes may be sequenced later.
        let is_final =
            |decision: &&Decision| !matches!(decision, Decision::Rejected(Rejection::ValidityTooLong { .. }));
        let learned = answers.iter().map(|answer| Some(&answer.decision).filter(is_final).and_then(reported));
        self.history.learn(self.number, ticket, &learned.collect::<Vec<_>>());
    }
}

/// The address from which the traders call.
pub(super) fn address() -> Address {
    Address::new("swaps:1")
}

/// Returns a journal that records submissions in `history` under `client_id`.
pub(super) fn journal(number: u64, history: &Recorder) -> Arc<dyn SubmissionJournal> {
    Arc::new(ClientJournal { number, history: history.clone(), tickets: Mutex::default() })
}

/// Returns a builder for an SDK client that signs observed heads and records its submissions in `history` under
/// `client_id`.
pub(super) fn recorded_client(
    world: &Simulation,
    network: &SimNetwork,
    cluster: &SimCluster,
    history: &Recorder,
    (number, address): (u64, &Address),
) -> ClientBuilder {
    let journal = journal(number, history);
    let mut client = Client::builder().deadline(DEADLINE).clock(Arc::new(NodeClock::exact(world)));
    for id in cluster.machines() {
        let node = Arc::new(SimNodeApi::new(network, cluster, address, id).without_certificate());
        client = client.node(Arc::new(RecordingNode { node, journal: Arc::clone(&journal) }));
    }
    client.sign_observed_head(true)
}

pub(super) async fn open(
    world: &Simulation,
    network: &SimNetwork,
    cluster: &SimCluster,
    history: &Recorder,
) -> Option<Arc<SwapTraders>> {
    let client = recorded_client(world, network, cluster, history, (CLIENT_ID, &address()));
    let client = client.entropy(Arc::new(world.branch())).connect().expect("a cluster has nodes");
    let opened = Box::pin(SwapTraders::open(client, world.branch())).await;
    opened.inspect_err(|fault| world.violation(Property::Recovery, format!("before the first fault: {fault:#}"))).ok()
}

/// Checks that the traders recover. Returns the length of the log afterwards.
pub(super) async fn recover(world: &Simulation, cluster: &SimCluster, traders: &SwapTraders) -> Sequence {
    let mut findings = CheckResults::default();
    Box::pin(traders.recover(&mut findings)).await;
    world.add_findings(findings);
    cluster.replicas().iter().map(|(_, replica)| replica.state().head().size).max().unwrap_or_default()
}

/// Compares the traders' own records with the log.
pub(super) fn check(world: &Simulation, observations: &Observations, traders: &SwapTraders, ordered: Sequence) {
    let mut committed = Vec::new();
    for number in 1..=observations.newest() {
        let Some(batch) = observations.batch(number) else {
            return world.mark_undecided(format!("batch {number} was forgotten before anybody saw it"));
        };
        let decided = batch.records.iter().zip(batch.transactions(&Limits::V1).unwrap_or_default());
        let decided = decided.filter(|(record, _)| record.outcome.is_committed());
        committed.extend(decided.map(|(record, received)| (record.sequence, received.into_transaction().body)));
    }
    let mut findings = CheckResults::default();
    traders.check(&committed, ordered, &mut findings);
    world.add_findings(findings);
}
