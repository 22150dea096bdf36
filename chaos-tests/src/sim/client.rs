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
use crate::sim::bugs::PlantedBug;
use crate::sim::clock::NodeClock;
use crate::sim::cluster::SimCluster;
use crate::sim::network::SimNetwork;
use crate::sim::recorder::{Recorder, reported};
use crate::sim::unknown_peer::Intruder;
use crate::sim::world::Simulation;
use crate::workload::{TradeKind, WorkloadMarket, decoded};

/// Number of attempts at one submission before a client gives up on it.
const ATTEMPTS_MAX: usize = 5;
/// Maximum number of outputs that a read returns; parties of the simulation hold fewer.
const HOLDINGS_MAX: usize = 10_000;
/// Longest timeout of an attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Share of clients that use the client library, in thousandths.
const LIBRARY_PER_MILLE: u32 = 400;
/// Share of the library's clients that submit everything over one stream, in thousandths.
const STREAMS_PER_MILLE: u32 = 500;
/// Deadline of the library's calls.
const LIBRARY_DEADLINE: Duration = Duration::from_secs(3);

/// The client library, in one of the two ways in which applications use it.
#[derive(Debug, Clone)]
enum Library {
    /// One call per submission.
    Calls(client::Client),
    /// All submissions over one stream.
    Stream(Submitter),
}

/// A simulated client. Clones act as the same client.
#[derive(Debug, Clone)]
pub struct SimClient {
    number: u64,
    address: Address,
    world: Simulation,
    network: SimNetwork,
    cluster: SimCluster,
    history: Recorder,
    market: WorkloadMarket,
    /// `None` if the client calls the nodes directly.
    library: Option<Library>,
    bug: Option<PlantedBug>,
}

impl SimClient {
    /// Creates a client that trades on `market`.
    #[must_use]
    pub fn new(
        number: u64,
        world: &Simulation,
        network: &SimNetwork,
        cluster: &SimCluster,
        history: &Recorder,
        market: &WorkloadMarket,
        bug: Option<PlantedBug>,
    ) -> Self {
        let address = Address::new(format!("client-{number}:1"));
        let library = world.chance(LIBRARY_PER_MILLE).then(|| library(world, network, cluster, &address));
        Self {
            number,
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
    #[must_use]
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Makes random reads and submissions until the virtual time `until`.
    pub async fn run(self, until: Duration) {
        let think_time = Duration::from_millis(1)..=Duration::from_millis(40);
        while self.world.now() < until {
            sleep(self.world.pause(&think_time)).await;
            if self.world.chance(150) {
                self.read().await;
            } else if self.world.chance(10) {
                self.intrude().await;
            } else {
                // Concurrent submissions share bundles, and spend each other's outputs within a bundle.
                let burst = if self.world.chance(200) { self.world.between(2..=6) } else { 1 };
                let submissions = (0..burst).flat_map(|_| self.market.draw());
                join_all(submissions.map(|members| self.submit(members))).await;
            }
        }
    }

    /// Sends a transaction with a forged signature directly to the sequencer, bypassing the gateways.
    async fn intrude(&self) {
        let (world, network, cluster) = (self.world.clone(), self.network.clone(), self.cluster.clone());
        let intruder = Intruder { world, network, cluster, address: self.address.clone() };
        for transaction in self.market.draw_of(&[TradeKind::Forgery]).into_iter().flatten() {
            intruder.smuggle(self.some_node(), &transaction).await;
        }
    }

    async fn submit(&self, members: Vec<Transaction>) {
        let ids = members.iter().map(Transaction::id).collect();
        let bytes: Vec<Bytes> = members.iter().map(|member| Bytes::from(member.encode())).collect();
        let answers = vec![None; members.len()];
        let call = ClientCall::Submission { members: bytes.clone(), ids, answers };
        let ticket = self.history.invoke(self.number, call);
        match &self.library {
            Some(library) => self.submit_through(library, ticket, &bytes).await,
            None => self.submit_with_retries(ticket, &bytes).await,
        }
        if let Some(ClientCall::Submission { answers, .. }) = self.history.call(ticket) {
            self.market.learn(&members, &answers);
        }
    }

    async fn submit_with_retries(&self, ticket: OperationId, members: &[Bytes]) {
        for _ in 0..ATTEMPTS_MAX {
            let node = self.some_node();
            let time_limit = self.world.pause(&(Duration::from_millis(100)..=ATTEMPT_TIMEOUT));
            if self.attempt(node, ticket, members, time_limit).await {
                return;
            }
            sleep(self.world.pause(&(Duration::from_millis(1)..=Duration::from_millis(80)))).await;
        }
    }

    /// Submits through the library, which retries; gives up after a random time.
    async fn submit_through(&self, library: &Library, ticket: OperationId, members: &[Bytes]) {
        let time_limit = self.world.pause(&(Duration::from_millis(100)..=2 * LIBRARY_DEADLINE));
        let members = decoded(members);
        let submitted = async {
            match library {
                Library::Calls(client) => client.submit_group(&members).await,
                Library::Stream(submitter) => submitter.enqueue(&members).await.await,
            }
        };
        if let Ok(outcomes) = timeout(time_limit, submitted).await {
            let learned: Vec<_> = outcomes.iter().map(|outcome| ReportedOutcome::of_outcome(outcome, false)).collect();
            self.history.learn(self.number, ticket, &learned);
        }
    }

    fn some_node(&self) -> NodeId {
        self.world.pick(&self.cluster.nodes()).copied().unwrap_or(1)
    }

    /// Sends a submission to `node` once. Returns whether the outcomes of all its transactions are now known.
    async fn attempt(&self, node: NodeId, ticket: OperationId, members: &[Bytes], time_limit: Duration) -> bool {
        let asked = members.to_vec();
        // The node's deadline is slightly shorter than the client's, so that the node sometimes responds with
        // "unknown".
        let deadline = Instant::now() + time_limit * 9 / 10;
        let lane = if self.world.chance(50) { Lane::Light } else { Lane::Bulk };
        let submission = |replica: Replica| async move {
            replica.gateway().submit(lane, asked, deadline, Default::default(), None).ok()?.await.ok()
        };
        let answers: Option<Option<Vec<Decision>>> = self.ask(node, members, time_limit, submission).await;
        let Some(mut answers) = answers.flatten() else { return false };
        if self.bug == Some(PlantedBug::GarbleAnswer) && self.world.chance(5) {
            answers.iter_mut().for_each(garble);
        }
        if self.bug == Some(PlantedBug::RefuseWhatHappened) && self.world.chance(5) {
            answers.fill(Decision::Rejected(Rejection::Malformed {}));
        }
        self.history.learn(self.number, ticket, &answers.iter().map(reported).collect::<Vec<_>>())
    }

    /// Calls a node over the simulated network. Returns `None` if no response arrives.
    async fn ask<T, F>(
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
        let there = &self.cluster.address(node);
        let request = request.concat();
        let asked = async {
            if !self.network.hop(&self.address, there, None, &request).await {
                return None;
            }
            let (group, replica) = self.cluster.replica(node)?;
            let served = group.spawn(serve(replica)).await.ok()?;
            self.network.hop(there, &self.address, None, &[]).await.then_some(served)
        };
        timeout(time_limit, asked).await.ok().flatten()
    }

    /// Reads some party's holdings, usually with linearizable consistency.
    async fn read(&self) {
        let party = self.market.some_holder();
        let level = match self.world.between(0..=9) {
            0 => ConsistencyLevel::Local,
            1 => ConsistencyLevel::AtLeast(self.market.seen_size()),
            _ => ConsistencyLevel::Linearizable,
        };
        let ticket = self.history.invoke(self.number, ClientCall::Read { party, level, found: None });
        let consistency = match level {
            ConsistencyLevel::Local => Freshness::Local,
            ConsistencyLevel::AtLeast(_) if self.bug == Some(PlantedBug::ReadTooEarly) => Freshness::Local,
            ConsistencyLevel::AtLeast(size) => Freshness::AtLeast(size),
            ConsistencyLevel::Linearizable if self.bug == Some(PlantedBug::ReadLocally) => Freshness::Local,
            ConsistencyLevel::Linearizable => Freshness::Linearizable,
        };
        let read = move |replica| holdings(replica, party, consistency);
        let served = self.ask(self.some_node(), &[], ATTEMPT_TIMEOUT, read).await;
        if let Some((head, mut outputs)) = served.flatten() {
            if self.bug == Some(PlantedBug::ReadMissesOutput) && self.world.chance(100) {
                outputs.pop_first();
            }
            self.market.see(&head);
            self.history.read(self.number, ticket, ReadResult { head, outputs, complete: true });
        }
    }

    /// Creates the market's registers and its hot position, before any other call.
    pub async fn prepare(&self, deadline: Instant) {
        for transaction in self.market.preparations() {
            let bytes = vec![Bytes::from(transaction.encode())];
            let (ids, answers) = (vec![transaction.id()], vec![None]);
            let call = ClientCall::Submission { members: bytes.clone(), ids, answers };
            let ticket = self.history.invoke(self.number, call);
            while !self.attempt(self.some_node(), ticket, &bytes, ATTEMPT_TIMEOUT).await {
                if Instant::now() > deadline {
                    return self.world.violation(Property::Recovery, "the ledger takes no work before the first fault");
                }
            }
            if let Some(ClientCall::Submission { answers, .. }) = self.history.call(ticket) {
                self.market.learn(&[transaction], &answers);
            }
        }
    }

    /// Retries every submission with an unknown outcome, with the same bytes.
    pub async fn resolve_unknown(&self, deadline: Instant) {
        for (ticket, members) in self.cluster.unresolved(&self.history) {
            let is_unresolved = || self.cluster.unresolved(&self.history).iter().any(|(other, _)| *other == ticket);
            while Instant::now() < deadline
                && !self.attempt(self.some_node(), ticket, &members, ATTEMPT_TIMEOUT).await
                && is_unresolved()
            {
                sleep(Duration::from_millis(50)).await;
            }
        }
    }

    /// Submits a new transaction at every running node, and expects an outcome. If log time is ahead of the client's
    /// clock, the transaction may already be too old to have an outcome. In that case the client submits a newer
    /// transaction.
    pub async fn ask_every_node(&self, deadline: Instant) {
        for (node, _) in self.cluster.replicas() {
            self.world.count_checks(Property::Recovery, 1);
            let (mut ticket, mut bytes) = self.invoke_issue();
            while !self.attempt(node, ticket, &bytes, ATTEMPT_TIMEOUT).await {
                if Instant::now() > deadline {
                    return self
                        .world
                        .violation(Property::Recovery, format!("node {node} takes no work after the last fault"));
                }
                if self.cluster.is_forgotten(&bytes) {
                    (ticket, bytes) = self.invoke_issue();
                }
            }
        }
    }

    fn invoke_issue(&self) -> (OperationId, Vec<Bytes>) {
        self.invoke_submission(&self.market.issue())
    }

    fn invoke_submission(&self, issue: &ledger::transaction::Transaction) -> (OperationId, Vec<Bytes>) {
        let members = vec![Bytes::from(issue.encode())];
        let call = ClientCall::Submission { members: members.clone(), ids: vec![issue.id()], answers: vec![None] };
        (self.history.invoke(self.number, call), members)
    }
}

pub(super) fn sdk_client(
    world: &Simulation,
    network: &SimNetwork,
    cluster: &SimCluster,
    here: &Address,
    deadline: Duration,
) -> client::Client {
    let node = |id: NodeId| -> Arc<dyn LedgerApi> { Arc::new(SimNodeApi::new(network, cluster, here, id)) };
    let library = client::Client::builder().deadline(deadline).clock(Arc::new(NodeClock::exact(world)));
    let library = cluster.machines().into_iter().fold(library, |library, id| library.node(node(id)));
    library.entropy(Arc::new(world.branch())).connect().expect("a cluster has nodes")
}

fn library(world: &Simulation, network: &SimNetwork, cluster: &SimCluster, here: &Address) -> Library {
    let client = sdk_client(world, network, cluster, here, LIBRARY_DEADLINE);
    if world.chance(STREAMS_PER_MILLE) {
        Library::Stream(Submitter::start(&client, SubmitterOptions::default()))
    } else {
        Library::Calls(client)
    }
}

async fn holdings(replica: Replica, party: Party, consistency: Freshness) -> Option<(Head, BTreeSet<OutputId>)> {
    replica.await_freshness(consistency, ATTEMPT_TIMEOUT).await.ok()?;
    let held = replica.state().holdings(&party, None, HOLDINGS_MAX).ok()?;
    Some((held.head, held.outputs.iter().map(|output| output.id).collect()))
}

/// Turns a committed outcome into a rejection, and a rejection into a commit.
fn garble(answer: &mut Decision) {
    if let Decision::Sequenced { record, .. } = answer {
        record.outcome = match record.outcome {
            RecordedOutcome::Committed { .. } => RecordedOutcome::Rejected(Rejection::Malformed {}),
            RecordedOutcome::Rejected(_) => RecordedOutcome::Committed { chosen: Vec::new() },
        };
    }
}
