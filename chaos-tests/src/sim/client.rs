//! Simulated clients, which trade, compete for positions, time out early and retry with the same bytes.

mod probes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::{LedgerApi, Submitter, SubmitterOptions};
use futures::future::join_all;
use ledger::{Head, OutputId, Party, RecordedOutcome, Rejection, Transaction};
use node::gateway::Lane;
use node::replica::{Freshness, Replica};
use proto::convert::Decision;
use seams::Address;
use sequencer::NodeId;
use tokio::time::{Instant, sleep, timeout};

use crate::check::Property;
use crate::history::{ClientCall, ConsistencyLevel, OperationId, ReadResult, ReportedOutcome};
use crate::sim::access::SimNodeApi;
use crate::sim::bugs::EnvironmentBug;
use crate::sim::clock::NodeClock;
use crate::sim::cluster::SimCluster;
use crate::sim::network::SimNetwork;
use crate::sim::recorder::{Recorder, reported_outcome};
use crate::sim::unknown_peer::Intruder;
use crate::sim::world::Simulation;
use crate::workload::{TradeKind, WorkloadMarket, decode_transactions};

/// Number of attempts at one submission before a client gives up on it.
const ATTEMPTS_MAX: usize = 5;
/// Maximum number of outputs that a read returns; parties of the simulation hold fewer.
const HOLDINGS_MAX: usize = 10_000;
/// Longest timeout of an attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The probability, in thousandths, that a simulated client uses the client library instead of calling nodes directly.
const LIBRARY_CLIENTS_PER_MILLE: u32 = 400;
/// The probability, in thousandths, that a user of the client library sends all its submissions over one stream.
const STREAMING_CLIENTS_PER_MILLE: u32 = 500;
/// Deadline of the library's calls.
const LIBRARY_DEADLINE: Duration = Duration::from_secs(3);

/// A connection through the client library, which submits either with separate calls or over a single stream.
#[derive(Debug, Clone)]
enum LibraryClient {
    /// One call per submission.
    Calls(client::Client),
    /// All submissions over one stream.
    Stream(Submitter),
}

/// A simulated client. Clones act as the same client.
#[derive(Debug, Clone)]
pub struct SimClient {
    client_id: u64,
    address: Address,
    world: Simulation,
    network: SimNetwork,
    cluster: SimCluster,
    history: Recorder,
    market: WorkloadMarket,
    /// The client library connection used for submissions, or `None` if this client calls the nodes directly.
    library: Option<LibraryClient>,
    bug: Option<EnvironmentBug>,
}

impl SimClient {
    /// Creates a client that trades on `market`.
    #[must_use]
    pub fn new(
        client_id: u64,
        world: &Simulation,
        network: &SimNetwork,
        cluster: &SimCluster,
        history: &Recorder,
        market: &WorkloadMarket,
        bug: Option<EnvironmentBug>,
    ) -> Self {
        let address = Address::new(format!("client-{client_id}:1"));
        let library =
            world.chance(LIBRARY_CLIENTS_PER_MILLE).then(|| connect_library(world, network, cluster, &address));
        Self {
            client_id,
            address,
            library,
            world: world.clone(),
            network: network.clone(),
            cluster: cluster.clone(),
            history: history.clone(),
            market: market.clone(),
            bug,
        }
    }

    /// Returns the client's network address.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Makes random reads and submissions until the virtual time `until`.
    pub async fn run(self, until: Duration) {
        let think_time = Duration::from_millis(1)..=Duration::from_millis(40);
        while self.world.now() < until {
            sleep(self.world.duration_between(&think_time)).await;
            if self.world.chance(150) {
                self.read().await;
            } else if self.world.chance(10) {
                self.submit_forgery().await;
            } else {
                // Sometimes send a burst of concurrent submissions, so that they share a bundle and spend each other's
                // outputs within it.
                let burst = if self.world.chance(200) { self.world.between(2..=6) } else { 1 };
                let submissions = (0..burst).flat_map(|_| self.market.draw_submissions());
                join_all(submissions.map(|members| self.submit(members))).await;
            }
        }
    }

    /// Sends a transaction with a forged signature directly to the sequencer, bypassing the gateways.
    async fn submit_forgery(&self) {
        let (world, network, cluster) = (self.world.clone(), self.network.clone(), self.cluster.clone());
        let intruder = Intruder { world, network, cluster, address: self.address.clone() };
        for transaction in self.market.draw_submissions_from(&[TradeKind::Forgery]).into_iter().flatten() {
            intruder.send_with_forged_certificates(self.random_node(), &transaction).await;
        }
    }

    async fn submit(&self, members: Vec<Transaction>) {
        let ids = members.iter().map(Transaction::id).collect();
        let bytes: Vec<Bytes> = members.iter().map(|member| Bytes::from(member.encode())).collect();
        let outcomes = vec![None; members.len()];
        let call = ClientCall::Submission { members: bytes.clone(), ids, responses: outcomes };
        let ticket = self.history.record_invocation(self.client_id, call);
        match &self.library {
            Some(library) => self.submit_through_library(library, ticket, &bytes).await,
            None => self.submit_with_retries(ticket, &bytes).await,
        }
        if let Some(ClientCall::Submission { responses: outcomes, .. }) = self.history.call(ticket) {
            self.market.record_outcomes(&members, &outcomes);
        }
    }

    async fn submit_with_retries(&self, ticket: OperationId, members: &[Bytes]) {
        for _ in 0..ATTEMPTS_MAX {
            let node = self.random_node();
            let time_limit = self.world.duration_between(&(Duration::from_millis(100)..=ATTEMPT_TIMEOUT));
            if self.submit_once(node, ticket, members, time_limit).await {
                return;
            }
            sleep(self.world.duration_between(&(Duration::from_millis(1)..=Duration::from_millis(80)))).await;
        }
    }

    /// Submits through the library, which retries; gives up after a random time.
    async fn submit_through_library(&self, library: &LibraryClient, ticket: OperationId, members: &[Bytes]) {
        let time_limit = self.world.duration_between(&(Duration::from_millis(100)..=2 * LIBRARY_DEADLINE));
        let members = decode_transactions(members);
        let submitted = async {
            match library {
                LibraryClient::Calls(client) => client.submit_group(&members).await,
                LibraryClient::Stream(submitter) => submitter.enqueue(&members).await.await,
            }
        };
        if let Ok(outcomes) = timeout(time_limit, submitted).await {
            let reported_outcomes: Vec<_> =
                outcomes.iter().map(|outcome| ReportedOutcome::from_outcome(outcome, false)).collect();
            self.history.record_outcomes(self.client_id, ticket, &reported_outcomes);
        }
    }

    fn random_node(&self) -> NodeId {
        self.world.pick(&self.cluster.nodes()).copied().unwrap_or(1)
    }

    /// Sends a submission to `node` once. Returns whether the outcomes of all its transactions are now known.
    async fn submit_once(&self, node: NodeId, ticket: OperationId, members: &[Bytes], time_limit: Duration) -> bool {
        let request = members.to_vec();
        // The node's deadline is slightly shorter than the client's, so that the node sometimes responds with
        // "unknown".
        let deadline = Instant::now() + time_limit * 9 / 10;
        let lane = if self.world.chance(50) { Lane::LowLatency } else { Lane::Bulk };
        let submission = |replica: Replica| async move {
            replica.gateway().submit(lane, request, deadline, Default::default(), None).ok()?.await.ok()
        };
        let decisions: Option<Option<Vec<Decision>>> = self.call_node(node, members, time_limit, submission).await;
        let Some(mut decisions) = decisions.flatten() else { return false };
        if self.bug == Some(EnvironmentBug::GarbleResponse) && self.world.chance(5) {
            decisions.iter_mut().for_each(invert_outcome);
        }
        if self.bug == Some(EnvironmentBug::RefuseCommitted) && self.world.chance(5) {
            decisions.fill(Decision::Rejected(Rejection::Malformed {}));
        }
        self.history.record_outcomes(
            self.client_id,
            ticket,
            &decisions.iter().map(reported_outcome).collect::<Vec<_>>(),
        )
    }

    /// Calls a node over the simulated network. Returns `None` if no response arrives.
    async fn call_node<T, F>(
        &self,
        node: NodeId,
        request: &[Bytes],
        time_limit: Duration,
        serve: impl FnOnce(Replica) -> F,
    ) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let node_address = &self.cluster.address(node);
        let request = request.concat();
        let exchange = async {
            if !self.network.transmit(&self.address, node_address, None, &request).await {
                return None;
            }
            let (group, replica) = self.cluster.replica(node)?;
            let response = group.spawn(serve(replica)).await.ok()?;
            self.network.transmit(node_address, &self.address, None, &[]).await.then_some(response)
        };
        timeout(time_limit, exchange).await.ok().flatten()
    }

    /// Reads some party's holdings, usually with linearizable consistency.
    async fn read(&self) {
        let party = self.market.random_holder();
        let level = match self.world.between(0..=9) {
            0 => ConsistencyLevel::Local,
            1 => ConsistencyLevel::AtLeast(self.market.last_seen_log_size()),
            _ => ConsistencyLevel::Linearizable,
        };
        let ticket = self.history.record_invocation(self.client_id, ClientCall::Read { party, level, result: None });
        let consistency = match level {
            ConsistencyLevel::Local => Freshness::Local,
            ConsistencyLevel::AtLeast(_) if self.bug == Some(EnvironmentBug::ReadTooEarly) => Freshness::Local,
            ConsistencyLevel::AtLeast(size) => Freshness::AtLeast(size),
            ConsistencyLevel::Linearizable if self.bug == Some(EnvironmentBug::ReadLocally) => Freshness::Local,
            ConsistencyLevel::Linearizable => Freshness::Linearizable,
        };
        let read = move |replica| read_holdings(replica, party, consistency);
        let response = self.call_node(self.random_node(), &[], ATTEMPT_TIMEOUT, read).await;
        if let Some((head, mut outputs)) = response.flatten() {
            if self.bug == Some(EnvironmentBug::ReadMissesOutput) && self.world.chance(100) {
                outputs.pop_first();
            }
            self.market.observe_head(&head);
            self.history.record_read(self.client_id, ticket, ReadResult { head, outputs, is_complete: true });
        }
    }

    /// Issues the initial positions for the register and shared-position workloads. Must be called before the clients
    /// start.
    pub async fn prepare_market(&self, deadline: Instant) {
        for transaction in self.market.setup_transactions() {
            let bytes = vec![Bytes::from(transaction.encode())];
            let (ids, outcomes) = (vec![transaction.id()], vec![None]);
            let call = ClientCall::Submission { members: bytes.clone(), ids, responses: outcomes };
            let ticket = self.history.record_invocation(self.client_id, call);
            while !self.submit_once(self.random_node(), ticket, &bytes, ATTEMPT_TIMEOUT).await {
                if Instant::now() > deadline {
                    return self
                        .world
                        .record_violation(Property::Recovery, "the ledger takes no work before the first fault");
                }
            }
            if let Some(ClientCall::Submission { responses: outcomes, .. }) = self.history.call(ticket) {
                self.market.record_outcomes(&[transaction], &outcomes);
            }
        }
    }

    /// Retries every submission with an unknown outcome, with the same bytes.
    pub async fn resolve_unknown_outcomes(&self, deadline: Instant) {
        for (ticket, members) in self.cluster.unresolved_submissions(&self.history) {
            let is_unresolved =
                || self.cluster.unresolved_submissions(&self.history).iter().any(|(other, _)| *other == ticket);
            while Instant::now() < deadline
                && !self.submit_once(self.random_node(), ticket, &members, ATTEMPT_TIMEOUT).await
                && is_unresolved()
            {
                sleep(Duration::from_millis(50)).await;
            }
        }
    }

    /// Submits a new transaction at every running node, and expects an outcome. If log time is ahead of the client's
    /// clock, the transaction may already be too old to have an outcome. In that case the client submits a newer
    /// transaction.
    pub async fn submit_to_every_node(&self, deadline: Instant) {
        for (node, _) in self.cluster.replicas() {
            self.world.count_checks(Property::Recovery, 1);
            let (mut ticket, mut bytes) = self.record_new_issuance();
            while !self.submit_once(node, ticket, &bytes, ATTEMPT_TIMEOUT).await {
                if Instant::now() > deadline {
                    return self.world.record_violation(
                        Property::Recovery,
                        format!("node {node} takes no work after the last fault"),
                    );
                }
                if self.cluster.is_pruned(&bytes) {
                    (ticket, bytes) = self.record_new_issuance();
                }
            }
        }
    }

    fn record_new_issuance(&self) -> (OperationId, Vec<Bytes>) {
        self.record_submission(&self.market.issue())
    }

    fn record_submission(&self, issue: &ledger::transaction::Transaction) -> (OperationId, Vec<Bytes>) {
        let members = vec![Bytes::from(issue.encode())];
        let call = ClientCall::Submission { members: members.clone(), ids: vec![issue.id()], responses: vec![None] };
        (self.history.record_invocation(self.client_id, call), members)
    }
}

pub(super) fn sdk_client(
    world: &Simulation,
    network: &SimNetwork,
    cluster: &SimCluster,
    client_address: &Address,
    deadline: Duration,
) -> client::Client {
    let node = |id: NodeId| -> Arc<dyn LedgerApi> { Arc::new(SimNodeApi::new(network, cluster, client_address, id)) };
    let library = client::Client::builder().deadline(deadline).clock(Arc::new(NodeClock::exact(world)));
    let library = cluster.all_nodes().into_iter().fold(library, |library, id| library.node(node(id)));
    library.entropy(Arc::new(world.fork())).connect().expect("a cluster has nodes")
}

fn connect_library(
    world: &Simulation,
    network: &SimNetwork,
    cluster: &SimCluster,
    client_address: &Address,
) -> LibraryClient {
    let client = sdk_client(world, network, cluster, client_address, LIBRARY_DEADLINE);
    if world.chance(STREAMING_CLIENTS_PER_MILLE) {
        LibraryClient::Stream(Submitter::start(&client, SubmitterOptions::default()))
    } else {
        LibraryClient::Calls(client)
    }
}

async fn read_holdings(replica: Replica, party: Party, consistency: Freshness) -> Option<(Head, BTreeSet<OutputId>)> {
    replica.await_freshness(consistency, ATTEMPT_TIMEOUT).await.ok()?;
    let holdings = replica.state().holdings(&party, None, HOLDINGS_MAX).ok()?;
    Some((holdings.head, holdings.outputs.iter().map(|output| output.id).collect()))
}

/// Turns a committed outcome into a rejection, and a rejection into a commit.
fn invert_outcome(decision: &mut Decision) {
    if let Decision::Sequenced { record, .. } = decision {
        record.outcome = match record.outcome {
            RecordedOutcome::Committed { .. } => RecordedOutcome::Rejected(Rejection::Malformed {}),
            RecordedOutcome::Rejected(_) => RecordedOutcome::Committed { chosen: Vec::new() },
        };
    }
}
