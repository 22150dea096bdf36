//! Tests that the ledger keeps settling when all clocks are wrong together. All times are virtual.

use std::sync::Arc;
use std::time::Duration;

use chaos_tests::sim::access::SimNodeApi;
use chaos_tests::sim::clock::NodeClock;
use client::{Account, Client, Key, Outcome};
use ledger::Quantity;
use seams::{Address, Clock};
use sequencer::NodeId;
use tokio::time::sleep;

use super::{SECOND, Scenario, ScenarioResult, require, scenarios};

scenarios! {
    a_brief_step_in_either_direction_changes_nothing, ClockStepFollowed => "log time is off";
    restarted_nodes_ignore_the_step_too, RestartForgetsClockStep => "log time is off";
    a_suspended_cluster_settles_at_once_and_follows_its_clocks_after_fifteen_minutes;
    a_cluster_that_was_switched_off_resumes_with_the_current_time;
    clients_settle_after_a_boot_with_a_wrong_date, LogTimeAheadStands => "stands still";
    one_node_cannot_advance_a_client_by_more_than_an_hour, SingleNodeSetsClientTime => "the client's time";
}

const HOUR_MS: i64 = 3_600_000;
const ALL_NODES: [NodeId; 3] = [1, 2, 3];
/// How far clocks may differ from the true time through drift alone, in milliseconds.
const DRIFT_MS_MAX: u64 = 10_000;

impl Scenario {
    /// Connects an SDK client whose clock is right.
    pub(super) fn client(&self, nodes: &[NodeId]) -> Client {
        self.client_with_clock(nodes, Arc::new(NodeClock::exact(&self.fixture.simulation)))
    }

    fn client_with_clock(&self, nodes: &[NodeId], clock: Arc<NodeClock>) -> Client {
        let address = Address::new("application:1");
        let connect = |id: &NodeId| Arc::new(SimNodeApi::new(&self.fixture.network, &self.cluster, &address, *id));
        let builder = nodes.iter().fold(Client::builder(), |builder, id| builder.node(connect(id)));
        builder.clock(clock).entropy(Arc::new(self.fixture.simulation.fork())).connect().unwrap()
    }

    pub(super) async fn issue_with(&self, client: &Client) -> Outcome {
        let bank = Account::open(client, Key::from_seed([1; 32])).await.unwrap();
        bank.issue("USD".parse().unwrap(), bank.party(), Quantity::new(1)).await.unwrap()
    }

    fn move_all_clocks(&self, hours: i64) {
        ALL_NODES.into_iter().for_each(|id| self.cluster.clock(id).jump(hours * HOUR_MS, i64::MAX));
    }

    async fn restart_all(&self, while_off: impl FnOnce()) {
        ALL_NODES.into_iter().for_each(|id| _ = self.cluster.crash(id));
        while_off();
        self.cluster.start_all().await;
        sleep(SECOND * 3).await;
    }

    fn true_time_ms(&self) -> u64 {
        NodeClock::exact(&self.fixture.simulation).unix_millis()
    }

    /// Checks that `client` settles, at a log time that is `hours` ahead of the true time.
    async fn check_settles_at(&self, client: &Client, hours: i64) -> ScenarioResult {
        let outcome = self.issue_with(client).await;
        let Outcome::Committed { record, .. } = &outcome else { return Err(format!("nothing settles: {outcome:?}")) };
        let error_ms =
            record.log_time.unix_millis().abs_diff(self.true_time_ms().saturating_add_signed(hours * HOUR_MS));
        require(error_ms < DRIFT_MS_MAX, &format!("log time is off by {error_ms} ms"))
    }

    fn check_conditions(&self, expected: &[&str]) -> ScenarioResult {
        let found = ALL_NODES.map(|id| self.active_conditions(id));
        require(found.iter().all(|conditions| conditions == expected), &format!("the conditions are {found:?}"))
    }
}

async fn a_brief_step_in_either_direction_changes_nothing(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let client = scenario.client(&ALL_NODES);
    for hours in [8, -8, 9_600, -9_600] {
        scenario.move_all_clocks(hours);
        sleep(SECOND * 11).await;
        scenario.check_settles_at(&client, 0).await?;
        require(scenario.write_via_node(2).await.is_ok(), "a client without a clock correction cannot write")?;
        scenario.check_conditions(if hours > 0 { &["clock_step"] } else { &["clock_step", "log_time_ahead"] })?;
        scenario.move_all_clocks(-hours);
        scenario.check_settles_at(&client, 0).await?;
        scenario.check_conditions(&[])?;
    }
    scenario.check_no_violation()
}

async fn restarted_nodes_ignore_the_step_too(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    scenario.move_all_clocks(8);
    for id in ALL_NODES {
        scenario.cluster.crash(id);
        scenario.cluster.start(id).await;
        sleep(SECOND * 3).await;
    }
    scenario.check_settles_at(&scenario.client(&ALL_NODES), 0).await
}

async fn a_suspended_cluster_settles_at_once_and_follows_its_clocks_after_fifteen_minutes(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |options| options.heartbeat = SECOND / 5).await;
    // A short retention period also shortens the validity that the ledger accepts.
    scenario.change_setting(ledger::entry::ConfigurationChange::KeepHistory(Some(3_600_000))).await;
    let clock = Arc::new(NodeClock::exact(&scenario.fixture.simulation));
    let clients = [&ALL_NODES[..], &[2]].map(|nodes| scenario.client_with_clock(nodes, Arc::clone(&clock)));
    let check_all_settle_at = async |hours| {
        scenario.check_settles_at(&clients[0], hours).await?;
        scenario.check_settles_at(&clients[1], hours).await
    };
    check_all_settle_at(0).await?;
    // Monotonic time has stood still, so the weekend looks like a step of every clock, including the clients'.
    scenario.move_all_clocks(60);
    clock.jump(60 * HOUR_MS, i64::MAX);
    check_all_settle_at(0).await?;
    sleep(Duration::from_mins(14)).await;
    check_all_settle_at(0).await?;
    sleep(Duration::from_mins(1) + SECOND).await;
    check_all_settle_at(60).await?;
    scenario.check_conditions(&[])
}

async fn a_cluster_that_was_switched_off_resumes_with_the_current_time(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let clock = Arc::new(NodeClock::exact(&scenario.fixture.simulation));
    clock.jump(60 * HOUR_MS, i64::MAX);
    scenario.restart_all(|| scenario.move_all_clocks(60)).await;
    scenario.check_settles_at(&scenario.client_with_clock(&ALL_NODES, clock), 60).await?;
    scenario.check_conditions(&[])
}

async fn clients_settle_after_a_boot_with_a_wrong_date(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let running_client = scenario.client(&ALL_NODES);
    scenario.check_settles_at(&running_client, 0).await?;
    scenario.restart_all(|| scenario.move_all_clocks(9_600)).await;
    scenario.commit_sentinel_write(1).await?;
    scenario.restart_all(|| scenario.move_all_clocks(-9_600)).await;
    scenario.check_conditions(&["log_time_ahead"])?;
    scenario.check_settles_at(&running_client, 9_600).await?;
    scenario.cluster.crash(1);
    sleep(SECOND * 2).await;
    let new_client = scenario.client(&ALL_NODES);
    require(scenario.issue_with(&new_client).await.is_committed(), "a new client does not settle")?;
    let log_time_ms = || scenario.replica(2).state().head().log_time.unix_millis();
    let before_ms = log_time_ms();
    sleep(SECOND * 60).await;
    require(scenario.issue_with(&new_client).await.is_committed(), "the client stops settling")?;
    sleep(SECOND).await;
    let advance_ms = log_time_ms() - before_ms;
    require((29_000..33_000).contains(&advance_ms), &format!("log time stands still or races: {advance_ms} ms"))
}

async fn one_node_cannot_advance_a_client_by_more_than_an_hour(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let faulty = scenario.leader_and_followers[1];
    // Keep the node from learning the other nodes' times.
    scenario.cluster.crash(faulty);
    scenario.isolate(faulty);
    scenario.cluster.clock(faulty).jump(8 * HOUR_MS, i64::MAX);
    scenario.cluster.start(faulty).await;
    let other = scenario.leader_and_followers[0];
    for nodes in [&[faulty][..], &[faulty, faulty], &[faulty, other], &[faulty, 1, 2, 3]] {
        let client = scenario.client(nodes);
        client.fetch_cluster().await.unwrap();
        let advance_ms = client.now().unix_millis().saturating_sub(scenario.true_time_ms());
        require(advance_ms <= 3_600_000, &format!("the client's time is {advance_ms} ms ahead with nodes {nodes:?}"))?;
    }
    Ok(())
}
