//! Clients that submit at a fixed rate, for the availability check.

use std::time::Duration;

use node::api::status::Health;
use sequencer::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{SimClient, sdk_client};
use crate::check::availability::{AvailabilityMonitor, ClientRoute, MonitoredClient};
use crate::history::{ClientCall, OperationId, ReportedOutcome};
use crate::workload::{WorkloadMarket, decode_transactions};

const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The deadline of a probe, which is the same as in fault tests with real processes.
const PROBE_DEADLINE: Duration = Duration::from_secs(8);
const DIRECT_CLIENT_COUNT: usize = 2;

impl SimClient {
    /// Starts the clients whose commits `monitor` tracks for the availability check, all at this client's address.
    /// Dropping the returned tasks stops them.
    pub(in crate::sim) fn start_probes(&self, market: WorkloadMarket, monitor: &AvailabilityMonitor) -> JoinSet<()> {
        let (client, mut tasks) = (self.with_market(market), JoinSet::new());
        for _ in 0..DIRECT_CLIENT_COUNT {
            tasks.spawn(client.clone().probe_directly(monitor.add_client(ClientRoute::Direct)));
        }
        for node in self.cluster.nodes() {
            tasks.spawn(client.clone().probe_via_load_balancer(node, monitor.add_client(ClientRoute::LoadBalanced)));
        }
        tasks
    }

    async fn probe_directly(self, monitored: MonitoredClient) {
        let sdk = sdk_client(&self.world, &self.network, &self.cluster, &self.address, PROBE_DEADLINE);
        let mut calls = JoinSet::new();
        loop {
            let (client, sdk, monitored) = (self.clone(), sdk.clone(), monitored.clone());
            calls.spawn(async move {
                let (submitted_at, (ticket, members)) = (Instant::now(), client.record_new_issuance());
                let outcomes = sdk.submit_group(&decode_transactions(&members)).await;
                let reported_outcomes: Vec<_> =
                    outcomes.iter().map(|it| ReportedOutcome::from_outcome(it, false)).collect();
                client.history.record_outcomes(client.client_id, ticket, &reported_outcomes);
                client.report_commit(ticket, submitted_at, &monitored);
            });
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Simulates a client behind a load balancer, by submitting to `assigned_node` while it is ready, and otherwise to
    /// another ready node.
    ///
    /// The client cannot avoid a ready node, so each node must either commit or fail its readiness probe. The probe
    /// takes the same network path as the client's requests.
    async fn probe_via_load_balancer(self, assigned_node: NodeId, monitored: MonitoredClient) {
        let is_ready = |id: &NodeId| {
            self.network.can_reach(&self.address, &self.cluster.address(*id))
                && !self.cluster.is_suspended(*id)
                && self.cluster.api(*id).is_some_and(|(_, api)| api.health() == Health::Ready)
        };
        let mut calls = JoinSet::new();
        loop {
            if let Some(node) = [assigned_node].into_iter().chain(self.cluster.nodes()).find(is_ready) {
                let (client, monitored) = (self.clone(), monitored.clone());
                calls.spawn(async move {
                    let (submitted_at, (ticket, members)) = (Instant::now(), client.record_new_issuance());
                    client.submit_once(node, ticket, &members, PROBE_DEADLINE).await;
                    client.report_commit(ticket, submitted_at, &monitored);
                });
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Returns a clone of this client that trades on `market`.
    pub(in crate::sim) fn with_market(&self, market: WorkloadMarket) -> Self {
        Self { market, ..self.clone() }
    }

    /// Submits to `nodes` in round-robin order, whether or not they are ready.
    pub(in crate::sim) async fn probe_nodes(
        self,
        nodes: Vec<NodeId>,
        extra_time: Duration,
        monitored: Option<MonitoredClient>,
    ) {
        let mut calls = JoinSet::new();
        for node in nodes.into_iter().cycle() {
            let (client, monitored) = (self.clone(), monitored.clone());
            calls.spawn(async move {
                let (submitted_at, (ticket, members)) = (Instant::now(), client.record_new_issuance());
                client.submit_once(node, ticket, &members, PROBE_DEADLINE + extra_time).await;
                monitored.inspect(|monitored| client.report_commit(ticket, submitted_at, monitored));
            });
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Submits one issuance with many receivers to each of `nodes` until its outcome is known. Returns whether a node
    /// reported that it committed.
    pub(in crate::sim) async fn try_commit_large_issuance(
        &self,
        receivers: u16,
        nodes: &[NodeId],
        extra_time: Duration,
    ) -> bool {
        let (ticket, members) = self.record_submission(&self.market.issue_to_many(receivers));
        for node in nodes {
            if self.submit_once(*node, ticket, &members, PROBE_DEADLINE + extra_time).await {
                break;
            }
        }
        self.is_committed(ticket)
    }

    fn report_commit(&self, ticket: OperationId, submitted_at: Instant, monitored: &MonitoredClient) {
        if self.is_committed(ticket) {
            monitored.record_commit(submitted_at);
        }
    }

    fn is_committed(&self, ticket: OperationId) -> bool {
        let Some(ClientCall::Submission { responses: outcomes, .. }) = self.history.call(ticket) else { return false };
        outcomes.iter().flatten().filter_map(ReportedOutcome::record).any(|it| it.outcome.is_committed())
    }
}
