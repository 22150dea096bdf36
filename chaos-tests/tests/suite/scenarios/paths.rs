//! Tests progress and readiness while nodes receive the leader's messages but cannot connect to the leader or to their
//! validators. All times are simulated.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use chaos_tests::sim::clock::NodeClock;
use chaos_tests::sim::governors::AppointmentTime;
use chaos_tests::workload::WorkloadMarket;
use futures::future::{join, join_all};
use ledger::entry::ConfigurationChange;
use node::api::status::Health;
use proto::convert::{Consistency, Decision};
use proto::{ProblemKind, wire};
use seams::Address;
use seams::traces::Arrival;
use sequencer::NodeId;
use tokio::time::{Instant, sleep};

use super::{SECOND, Scenario, ScenarioResult, becomes_true_within, require, scenarios};

scenarios! {
    a_healthy_cluster_uses_no_fallback_and_its_probes_write_nothing;
    a_follower_relays_writes_and_reads_to_the_leader, NoRelayToLeader => "does not settle";
    a_relayed_read_reflects_every_acknowledged_write, ReadWithoutMajority => "stale read";
    another_relay_takes_over_among_five_nodes, NoRelayToLeader => "does not settle";
    an_idle_node_that_can_connect_to_nobody_is_not_ready;
    a_node_without_validators_gets_certificates_from_peers, NoPeerCertificates => "does not settle";
    a_governed_ledger_settles_without_validators_and_over_a_relay, NoPeerCertificates => "does not settle";
    an_idle_node_is_not_ready_if_only_its_peers_can_get_certificates;
    nodes_stay_ready_and_warn_if_none_can_get_certificates;
    slow_validators_never_make_every_node_unready;
}

/// The time within which a node must report a fault in its health status.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(10);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(3);
const UNREADY_CONDITIONS: [&str; 2] = ["leader_unreachable", "no_validator"];

impl Scenario {
    /// Creates a cluster in which bundles need two certificates, and only one of two validators is running.
    async fn with_two_certificates(seed: u64, appointment: Option<AppointmentTime>) -> Self {
        let scenario = Self::begin(seed, |it| {
            (it.validators, it.certificates_required, it.governor_appointment) = (2, 2, appointment)
        })
        .await;
        scenario.cluster.crash_validator(0);
        sleep(SECOND * 2).await;
        scenario
    }

    /// Creates a cluster in which only its single validator can certify, because the nodes' keys are removed from the
    /// validator set.
    async fn without_node_certificates(seed: u64) -> Self {
        let scenario = Self::begin(seed, |options| options.validators = 1).await;
        let change = ConfigurationChange::RemoveValidators(
            scenario.leader_and_followers.map(|id| scenario.replica(id).public_key()).into(),
        );
        scenario.run_on(1, async move |it| it.configure(change, Instant::now() + SECOND).await).await.unwrap();
        sleep(SECOND * 2).await;
        scenario
    }

    fn block_connections(&self, from: NodeId, to: NodeId) {
        self.fixture.network.block_connections(&self.cluster.address(from), &self.cluster.address(to));
    }

    fn validator_address(&self) -> Address {
        self.cluster.addresses().pop().unwrap()
    }

    /// Submits a new transaction through a node's API.
    pub(super) async fn write_via_node(&self, id: NodeId) -> Result<(), ProblemKind> {
        self.submit_via_node(id, WorkloadMarket::issue, 5_000).await
    }

    pub(super) async fn submit_via_node(
        &self,
        id: NodeId,
        build: fn(&WorkloadMarket) -> ledger::Transaction,
        timeout_ms: u32,
    ) -> Result<(), ProblemKind> {
        let (world, (group, api)) = (&self.fixture.simulation, self.cluster.api(id).unwrap());
        let market = WorkloadMarket::new(world, Arc::new(NodeClock::exact(world)), self.cluster.identity());
        let submission = wire::Submission { tag: 0, transactions: vec![build(&market).encode().into()] };
        let request = wire::SubmitRequest { submissions: vec![submission], timeout_ms };
        let results = group.spawn(async move { api.submit(None, request, &Arrival::default()).await }).await.unwrap();
        let responses = results.and_then(|mut results| results.remove(0).answers).map_err(|problem| problem.kind)?;
        matches!(responses[0].decision, Decision::Sequenced { .. }).then_some(()).ok_or(ProblemKind::OutcomeUnknown)
    }

    /// Returns the number of transactions in the ledger, using a linearizable read at node `id`.
    pub(super) async fn read_log_size(&self, id: NodeId) -> Result<ledger::Sequence, ProblemKind> {
        let (group, api) = self.cluster.api(id).unwrap();
        let fresh = group.spawn(async move { api.await_freshness(Consistency::Linearizable).await }).await.unwrap();
        fresh.map(|()| self.replica(id).state().head().size).map_err(|problem| problem.kind)
    }

    /// Checks that concurrent writes and a read at node `id` succeed at the first attempt, and that each write is
    /// sequenced once.
    async fn check_serves_requests(&self, id: NodeId) -> ScenarioResult {
        let before = self.read_log_size(self.leader_and_followers[0]).await.unwrap();
        let (writes, read) = join(join_all((0..4).map(|_| self.write_via_node(id))), self.read_log_size(id)).await;
        require(writes.iter().all(Result::is_ok), &format!("node {id} does not settle: {writes:?}"))?;
        require(read.is_ok_and(|size| size >= before), &format!("node {id} reads {read:?}"))?;
        require(self.read_log_size(id).await == Ok(before.plus(4)), "a write is not sequenced exactly once")?;
        self.check_no_violation()
    }

    pub(super) fn active_conditions(&self, id: NodeId) -> Vec<&'static str> {
        self.cluster
            .api(id)
            .unwrap()
            .1
            .health_monitor()
            .report()
            .active_conditions()
            .map(|condition| condition.name)
            .collect()
    }

    pub(super) fn passes_readiness(&self, id: NodeId) -> bool {
        self.cluster.api(id).unwrap().1.health() == Health::Ready
    }

    /// Checks that the `affected` nodes promptly report the health condition `condition` and keep reporting it. No
    /// other condition may be reported, and no node may fail its readiness probe needlessly.
    async fn check_reports_condition(&self, affected: &[NodeId], condition: &str) -> ScenarioResult {
        let (nodes, has_flapped) = (self.cluster.nodes(), Cell::new(false));
        let stays_ready = |id: &NodeId| !affected.contains(id) || !UNREADY_CONDITIONS.contains(&condition);
        let is_reported = || {
            has_flapped.set(has_flapped.get() || nodes.iter().any(|id| stays_ready(id) && !self.passes_readiness(*id)));
            nodes.iter().all(|id| {
                self.active_conditions(*id) == affected.contains(id).then_some(condition).as_slice()
                    && self.passes_readiness(*id) == stays_ready(id)
            })
        };
        let is_stable = becomes_true_within(DETECTION_TIMEOUT, is_reported).await
            && !becomes_true_within(SECOND * 4, || !is_reported()).await;
        let found: Vec<_> = nodes.iter().map(|id| self.active_conditions(*id)).collect();
        require(is_stable, &format!("expected {condition} at {affected:?}, found {found:?}"))?;
        require(!has_flapped.get(), "a node failed readiness needlessly")
    }

    /// Heals all faults, and checks that all health conditions clear in time and that every node commits writes without
    /// a relay or a standby validator.
    async fn heal_and_check_recovery(&self) -> ScenarioResult {
        self.fixture.network.heal();
        self.cluster.start_all().await;
        let is_healthy = || self.cluster.nodes().into_iter().all(|id| self.active_conditions(id).is_empty());
        require(becomes_true_within(RECOVERY_TIMEOUT, is_healthy).await, "a condition outlasts its fault")?;
        sleep(SECOND).await;
        let before = self.fallback_use_count();
        for id in self.cluster.nodes() {
            self.check_serves_requests(id).await?;
        }
        require(self.fallback_use_count() == before, "a workaround is used without a fault")
    }

    fn fallback_use_count(&self) -> u64 {
        let replicas = self.cluster.replicas();
        replicas
            .iter()
            .map(|(_, it)| {
                it.connectivity().relayed_call_count() + it.validator_pool().metrics().standby_certified_bundle_count
            })
            .sum()
    }
}

async fn a_healthy_cluster_uses_no_fallback_and_its_probes_write_nothing(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_two_certificates(seed, None).await;
    let last_log = || scenario.replica(1).sequencer().status().last_log_index;
    let before = last_log();
    scenario.require_never("the log grows", || last_log() != before).await?;
    scenario.heal_and_check_recovery().await
}

async fn a_follower_relays_writes_and_reads_to_the_leader(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let [leader, _, follower] = scenario.leader_and_followers;
    scenario.block_connections(follower, leader);
    scenario.check_serves_requests(follower).await?;
    scenario.check_reports_condition(&[follower], "leader_relayed").await?;
    scenario.commit_sentinel_write(follower).await?;
    scenario.heal_and_check_recovery().await
}

async fn a_relayed_read_reflects_every_acknowledged_write(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let [leader, _, follower] = scenario.leader_and_followers;
    scenario.block_connections(follower, leader);
    for _ in 0..20 {
        scenario.write_via_node(leader).await.unwrap();
        let acknowledged = scenario.replica(leader).state().head().size;
        require(scenario.read_log_size(follower).await == Ok(acknowledged), "a stale read")?;
    }
    require(scenario.fallback_use_count() >= 20, "the reads were not relayed")
}

async fn another_relay_takes_over_among_five_nodes(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |options| options.nodes = 5).await;
    let leader = scenario.leader_and_followers[0];
    let [follower, unfit, first, second] = [0, 1, 2, 3].map(|offset| (leader + offset) % 5 + 1);
    for unreachable in [second, first] {
        scenario.fixture.network.heal();
        for (from, to) in [(follower, leader), (unfit, leader), (follower, unreachable)] {
            scenario.block_connections(from, to);
        }
        scenario.check_serves_requests(follower).await?;
        scenario.check_reports_condition(&[follower, unfit], "leader_relayed").await?;
    }
    scenario.heal_and_check_recovery().await
}

async fn an_idle_node_that_can_connect_to_nobody_is_not_ready(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let [leader, other, follower] = scenario.leader_and_followers;
    [leader, other].into_iter().for_each(|to| scenario.block_connections(follower, to));
    scenario.check_reports_condition(&[follower], "leader_unreachable").await?;
    let refusals = [scenario.write_via_node(follower).await.err(), scenario.read_log_size(follower).await.err()];
    require(refusals == [Some(ProblemKind::NoLeader); 2], "clients are not sent elsewhere")?;
    scenario.check_serves_requests(other).await?;
    scenario.heal_and_check_recovery().await
}

async fn a_node_without_validators_gets_certificates_from_peers(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_two_certificates(seed, None).await;
    let ([leader, _, follower], validator) = (scenario.leader_and_followers, scenario.validator_address());
    // Cut two nodes off from the validator: let the validator's announcement to the follower expire, and block the
    // leader's connections to the validator.
    scenario.fixture.network.block_connections(&validator, &scenario.cluster.address(follower));
    sleep(SECOND * 10).await;
    scenario.fixture.network.block_connections(&scenario.cluster.address(leader), &validator);
    scenario.check_serves_requests(leader).await?;
    scenario.check_serves_requests(follower).await?;
    scenario.check_reports_condition(&[leader, follower], "standby_validators").await?;
    scenario.heal_and_check_recovery().await
}

async fn a_governed_ledger_settles_without_validators_and_over_a_relay(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_two_certificates(seed, Some(AppointmentTime::AtStart)).await;
    let [leader, _, follower] = scenario.leader_and_followers;
    scenario.cluster.crash_validator(1);
    scenario.check_serves_requests(leader).await?;
    scenario.check_reports_condition(&scenario.leader_and_followers, "standby_validators").await?;
    scenario.block_connections(follower, leader);
    scenario.check_serves_requests(follower).await?;
    scenario.heal_and_check_recovery().await
}

async fn an_idle_node_is_not_ready_if_only_its_peers_can_get_certificates(seed: u64) -> ScenarioResult {
    let scenario = Scenario::without_node_certificates(seed).await;
    let [leader, other, follower] = scenario.leader_and_followers;
    for node in [follower, leader] {
        scenario.fixture.network.block_connections(&scenario.cluster.address(node), &scenario.validator_address());
        scenario.check_reports_condition(&[node], "no_validator").await?;
        require(!scenario.replica(node).has_enough_validators(), "the node claims to have certificates")?;
        require(
            scenario.write_via_node(node).await == Err(ProblemKind::NoValidators),
            "clients are not sent elsewhere",
        )?;
        scenario.check_serves_requests(other).await?;
        scenario.heal_and_check_recovery().await?;
    }
    Ok(())
}

async fn nodes_stay_ready_and_warn_if_none_can_get_certificates(seed: u64) -> ScenarioResult {
    let scenario = Scenario::without_node_certificates(seed).await;
    scenario.cluster.crash_validator(0);
    scenario.check_reports_condition(&scenario.leader_and_followers, "cannot_settle").await?;
    require(scenario.write_via_node(1).await == Err(ProblemKind::NoValidators), "clients are not told the cause")?;
    scenario.heal_and_check_recovery().await
}

async fn slow_validators_never_make_every_node_unready(seed: u64) -> ScenarioResult {
    let scenario = &Scenario::without_node_certificates(seed).await;
    let none_is_ready = || !scenario.leader_and_followers.into_iter().any(|id| scenario.passes_readiness(id));
    // Increase the validator's delay, so that a growing share of calls times out, at different times on each node.
    for delay_max in [1, 3, 30] {
        scenario.cluster.set_validator_delay(0, Duration::ZERO..=SECOND * delay_max);
        let load = join_all((0..15).map(|second| async move {
            sleep(SECOND * second).await;
            join_all(scenario.leader_and_followers.map(|id| scenario.write_via_node(id))).await
        }));
        join(scenario.require_never("no node is ready", none_is_ready), load).await.0?;
    }
    scenario.cluster.set_validator_delay(0, Duration::ZERO..=Duration::ZERO);
    sleep(RECOVERY_TIMEOUT).await;
    scenario.heal_and_check_recovery().await
}
