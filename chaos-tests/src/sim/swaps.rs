//! Runs the swap workload (`workload/swaps.rs`) on a simulated cluster, and records its submissions in the operation
//! history.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::testkit::Interceptor;
use client::{Client, ClientBuilder};
use ledger::{Limits, Rejection, Sequence, TransactionId};
use proto::convert::{Answer, Decision};
use seams::Address;
use seams::sync::Mutex;

use crate::check::{CheckResults, Property};
use crate::history::{ClientCall, OperationId};
use crate::recording::{RecordingNode, SubmissionJournal};
use crate::sim::access::SimNodeApi;
use crate::sim::clock::NodeClock;
use crate::sim::cluster::SimCluster;
use crate::sim::network::SimNetwork;
use crate::sim::observations::Observations;
use crate::sim::recorder::{Recorder, reported_outcome};
use crate::sim::world::Simulation;
use crate::workload::{SwapTraders, decode_transactions};

/// The client id under which the traders' submissions are recorded in the history.
const CLIENT_ID: u64 = 100;
const CALL_DEADLINE: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct ClientJournal {
    client_id: u64,
    history: Recorder,
    /// The operation id of each submission, keyed by its first transaction, so that a retry is recorded as the same
    /// operation.
    operation_ids: Mutex<BTreeMap<TransactionId, OperationId>>,
}

impl SubmissionJournal for ClientJournal {
    fn record_sent(&self, members: &[Bytes]) {
        let ids: Vec<TransactionId> = decode_transactions(members).iter().map(client::SignedTransaction::id).collect();
        let Some(first) = ids.first().copied() else { return };
        let call = ClientCall::Submission { members: members.to_vec(), ids, responses: vec![None; members.len()] };
        self.operation_ids.lock().entry(first).or_insert_with(|| self.history.record_invocation(self.client_id, call));
    }

    fn record_response(&self, responses: &[Answer]) {
        let Some(ticket) =
            responses.first().and_then(|first| self.operation_ids.lock().get(&first.transaction).copied())
        else {
            return;
        };
        // Do not record a `ValidityTooLong` rejection as final, because the same transaction may still be sequenced
        // later.
        let is_final =
            |decision: &&Decision| !matches!(decision, Decision::Rejected(Rejection::ValidityTooLong { .. }));
        let outcomes =
            responses.iter().map(|response| Some(&response.decision).filter(is_final).and_then(reported_outcome));
        self.history.record_outcomes(self.client_id, ticket, &outcomes.collect::<Vec<_>>());
    }
}

/// The address from which the traders call.
pub(super) fn address() -> Address {
    Address::new("swaps:1")
}

/// Returns a journal that records submissions in `history` under `client_id`.
pub(super) fn journal(client_id: u64, history: &Recorder) -> Arc<dyn SubmissionJournal> {
    Arc::new(ClientJournal { client_id, history: history.clone(), operation_ids: Mutex::default() })
}

/// Returns a builder for an SDK client that signs observed heads and records its submissions in `history` under
/// `client_id`.
pub(super) fn recorded_client(
    world: &Simulation,
    network: &SimNetwork,
    cluster: &SimCluster,
    history: &Recorder,
    (client_id, address): (u64, &Address),
) -> ClientBuilder {
    let journal = journal(client_id, history);
    let mut client = Client::builder().deadline(CALL_DEADLINE).clock(Arc::new(NodeClock::exact(world)));
    for id in cluster.all_nodes() {
        let node = Arc::new(SimNodeApi::new(network, cluster, address, id).without_certificate());
        client = client.node(RecordingNode { node, journal: Arc::clone(&journal) }.into_node());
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
    let client = client.entropy(Arc::new(world.fork())).connect().expect("a cluster has nodes");
    let opened = Box::pin(SwapTraders::open(client, world.fork())).await;
    opened
        .inspect_err(|fault| world.record_violation(Property::Recovery, format!("before the first fault: {fault:#}")))
        .ok()
}

/// Checks that the traders recover. Returns the length of the log afterwards.
pub(super) async fn check_recovery(world: &Simulation, cluster: &SimCluster, traders: &SwapTraders) -> Sequence {
    let mut findings = CheckResults::default();
    Box::pin(traders.check_recovery(&mut findings)).await;
    world.add_findings(findings);
    cluster.replicas().iter().map(|(_, replica)| replica.state().head().size).max().unwrap_or_default()
}

/// Compares the traders' own records with the log.
pub(super) fn check(world: &Simulation, observations: &Observations, traders: &SwapTraders, log_size: Sequence) {
    let mut committed = Vec::new();
    for batch_number in 1..=observations.newest_batch() {
        let Some(batch) = observations.batch(batch_number) else {
            return world.mark_undecided(format!("batch {batch_number} was pruned before it was observed"));
        };
        let decided = batch.records.iter().zip(batch.transactions(&Limits::V1).unwrap_or_default());
        let decided = decided.filter(|(record, _)| record.outcome.is_committed());
        committed.extend(decided.map(|(record, received)| (record.sequence, received.into_transaction().body)));
    }
    let mut findings = CheckResults::default();
    traders.check(&committed, log_size, &mut findings);
    world.add_findings(findings);
}
