//! Tests the cluster's liveness rules, each under a sustained fault and with the default timers. All times are virtual.

use std::time::Duration;

use chaos_tests::impairments::{FlowProperties, FlowRule, Impairments};
use futures::future::join_all;
use node::network::TrafficClass;
use sequencer::NodeId;
use tokio::time::{Instant, sleep};

use super::{SECOND, Scenario, ScenarioResult, TICK, becomes_true_within, require, scenarios};

scenarios! {
    an_unreachable_idle_leader_is_replaced_within_five_seconds, StalledLeaderStays => "still leads";
    a_leader_that_cannot_replicate_steps_down_until_its_fault_is_healed,
        StalledLeaderStays => "does not commit", FailedLeaderReturns => "takes the lead back";
    a_leader_that_cannot_receive_large_bundles_steps_down, StalledLeaderStays => "does not commit";
    one_follower_that_cannot_send_large_bundles_relays_them, NoRelayToLeader => "election";
    a_large_entry_commits_exactly_once_over_slow_links,
        TimeoutIgnoresProgress => "does not commit", BundleProposedAgain => "copies";
    a_snapshot_crosses_a_slow_link, TimeoutIgnoresProgress => "does not catch up";
    a_leader_stays_while_the_majority_waits_for_a_snapshot, LeaderStepsDownWithoutBetterCandidate => "election";
    a_leader_stays_while_its_only_follower_lacks_a_committed_entry, SuccessorLacksCommittedEntries => "election";
    elections_succeed_on_slow_disks_and_are_fast_again_once_disks_recover, ElectionsWithoutBackoff => "no leader";
    a_slow_voter_does_not_cause_repeated_elections, LatePreVoteRestartsElection => "elections";
    a_cluster_with_only_slow_disks_commits_without_an_election, LeaderStepsDownWithoutBetterCandidate => "election";
    short_pauses_do_not_depose_the_leader, ShortPauseStopsHeartbeats => "election";
    a_follower_behind_a_slow_link_is_not_ready_until_it_catches_up, SlowFollowerStaysReady => "stays ready";
}

const ALL_NODES: [NodeId; 3] = [1, 2, 3];

fn size_limited_flow() -> FlowProperties {
    FlowProperties { message_bytes_max: Some(8_192), ..FlowProperties::default() }
}

impl Scenario {
    fn impair(&self, rule: FlowRule) {
        let addresses = ALL_NODES.map(|id| (self.cluster.address(id), id));
        self.fixture.network.impair(Impairments { rules: vec![rule], ..Impairments::default() }, addresses.into());
    }

    /// Limits the bandwidth of replication and bulk traffic between all nodes. Heartbeat connections are not affected.
    fn limit_bandwidth(&self, bytes_per_second: u32) {
        let slow = FlowProperties { bytes_per_second: Some(bytes_per_second), ..FlowProperties::default() };
        self.impair(FlowRule {
            classes: vec![TrafficClass::Replication, TrafficClass::Bulk],
            ..FlowRule::between(&ALL_NODES, &ALL_NODES, slow)
        });
    }

    /// Submits a transaction of about 20 kB.
    async fn submit_large_transaction(&self, id: NodeId) -> ScenarioResult {
        let written = self.submit_via_node(id, |market| market.issue_to_many(512), 30_000).await;
        written.map_err(|problem| format!("node {id} does not commit: {problem:?}"))
    }

    fn check_no_election_since(&self, term: u64) -> ScenarioResult {
        require(self.term() == term, "there was an election")
    }
}

async fn an_unreachable_idle_leader_is_replaced_within_five_seconds(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    let (term, started_at) = (scenario.term(), Instant::now());
    scenario.impair(FlowRule::between(
        &ALL_NODES,
        &[1],
        FlowProperties { is_blocked: true, ..FlowProperties::default() },
    ));
    require(becomes_true_within(SECOND * 5, || scenario.term() > term).await, "node 1 still leads")?;
    require(scenario.write_via_node(2).await.is_ok() && started_at.elapsed() < SECOND * 5, "commits resume late")?;
    sleep(SECOND * 60).await;
    require(!scenario.cluster.leaders().contains(&1), "node 1 has not learned of its successor")?;
    scenario.check_no_election_since(term + 1)
}

async fn a_leader_that_cannot_replicate_steps_down_until_its_fault_is_healed(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    scenario.impair(FlowRule::between(&[1], &ALL_NODES, size_limited_flow()));
    scenario.submit_large_transaction(2).await?;
    require(
        !becomes_true_within(SECOND * 60, || scenario.cluster.leaders() == [1]).await,
        "node 1 takes the lead back",
    )?;
    require(scenario.active_conditions(1) == ["leader_demoted"], "node 1 does not report its demotion")?;
    scenario.cluster.crash(1);
    scenario.cluster.start(1).await;
    scenario.require_never("node 1 takes the lead back after a restart", || scenario.cluster.leaders() == [1]).await?;
    scenario.fixture.network.heal();
    scenario.require_eventually("leadership does not return", || scenario.cluster.leaders() == [1]).await
}

async fn a_leader_that_cannot_receive_large_bundles_steps_down(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    scenario.impair(FlowRule::between(&ALL_NODES, &[1], size_limited_flow()));
    scenario.submit_large_transaction(2).await
}

async fn one_follower_that_cannot_send_large_bundles_relays_them(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    let term = scenario.term();
    scenario.impair(FlowRule::between(&[2], &[1], size_limited_flow()));
    scenario.submit_large_transaction(2).await.and(scenario.check_no_election_since(term))
}

async fn a_large_entry_commits_exactly_once_over_slow_links(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    let (term, log_bytes) = (scenario.term(), || scenario.replica(1).sequencer().metrics().log_bytes);
    for (node, bytes_per_second) in [(1, 7_000), (2, 7_000), (1, 16_000), (2, 16_000)] {
        scenario.limit_bandwidth(bytes_per_second);
        let before = log_bytes();
        scenario.submit_large_transaction(node).await?;
        scenario.check_no_election_since(term)?;
        // Count the copies of the large entry. Round down, because the nodes also append small entries of their own.
        let copies = (log_bytes() - before) / 16_000;
        require(copies == 1, &format!("the log has {copies} copies"))?;
    }
    Ok(())
}

async fn a_snapshot_crosses_a_slow_link(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_purged_logs(seed, |_| {}).await;
    let [leader, _, follower] = scenario.leader_and_followers;
    scenario.cluster.crash(follower);
    scenario.submit_via_node(leader, |market| market.issue_to_many(64), 5_000).await.unwrap();
    scenario.purge_logs().await;
    scenario.limit_bandwidth(7_000);
    scenario.cluster.start(follower).await;
    let head = |id| scenario.replica(id).state().head();
    scenario.require_eventually("the follower does not catch up", || head(follower) == head(leader)).await
}

async fn a_leader_stays_while_the_majority_waits_for_a_snapshot(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_purged_logs(seed, |_| {}).await;
    let [leader, other, follower] = scenario.leader_and_followers;
    scenario.cluster.crash(follower);
    for _ in 0..4 {
        scenario.submit_via_node(leader, |market| market.issue_to_many(128), 5_000).await.unwrap();
    }
    scenario.purge_logs().await;
    scenario.limit_bandwidth(7_000);
    scenario.cluster.start(follower).await;
    sleep(SECOND).await;
    scenario.cluster.crash(other);
    let term = scenario.term();
    let is_committed = scenario.propose(leader, SECOND * 120).await;
    scenario.check_no_election_since(term).and(require(is_committed, "the entry is not committed"))
}

async fn a_leader_stays_while_its_only_follower_lacks_a_committed_entry(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    let term = scenario.term();
    scenario.impair(FlowRule::between(&[1], &[3], size_limited_flow()));
    scenario.submit_large_transaction(1).await?;
    scenario.cluster.crash(2);
    // Node 3 cannot receive the large entry, but passes every trial, because only a small entry is waiting.
    require(!scenario.propose(1, SECOND * 30).await, "an entry commits without a majority")?;
    scenario.check_no_election_since(term)?;
    scenario.fixture.network.heal();
    require(scenario.propose(1, SECOND * 10).await, "commits do not resume")
}

async fn elections_succeed_on_slow_disks_and_are_fast_again_once_disks_recover(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |options| options.rtt_max = Some(SECOND / 10)).await;
    for syncs_ms in [[200, 200], [2, 900], [3_000, 3_000], [2, 2]] {
        let (leader, term) = (scenario.cluster.leaders()[0], scenario.term());
        let (others, syncs) = ([leader % 3 + 1, (leader + 1) % 3 + 1], syncs_ms.map(Duration::from_millis));
        others.into_iter().zip(syncs).for_each(|(id, sync)| scenario.set_sync_time(id, sync));
        scenario.cluster.crash(leader);
        let has_committed =
            || scenario.replica(others[0]).sequencer().status().last_committed.is_some_and(|id| id.term > term);
        require(
            becomes_true_within(SECOND + syncs[1] * 14, has_committed).await,
            &format!("no leader with syncs of {syncs:?}"),
        )?;
        scenario.propose(scenario.cluster.leaders()[0], SECOND * 10).await;
        let warns = others.map(|id| scenario.active_conditions(id).contains(&"slow_disk"));
        require(warns == syncs_ms.map(|sync| sync > 125), &format!("slow_disk is {warns:?} with {syncs:?}"))?;
        others.into_iter().for_each(|id| scenario.set_sync_time(id, TICK));
        scenario.cluster.start(leader).await;
        sleep(SECOND * 10).await;
    }
    scenario.check_no_violation()
}

async fn a_slow_voter_does_not_cause_repeated_elections(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |options| options.rtt_max = Some(SECOND / 10)).await;
    // Vary the sync time, so that the vote arrives at different points between the candidate's pre-votes.
    for sync in (0..16).map(|round| Duration::from_millis(1_000 + 130 * round)) {
        let (leader, term) = (scenario.cluster.leaders()[0], scenario.term());
        let (fast, slow) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        scenario.set_sync_time(slow, sync);
        scenario.cluster.crash(leader);
        let committed_term = || scenario.replica(fast).sequencer().status().last_committed.map_or(0, |id| id.term);
        require(becomes_true_within(sync * 14, || committed_term() > term).await, "no leader")?;
        let elections = committed_term() - term;
        // A second election is needed if both nodes campaign at the same time.
        require(elections <= 2, &format!("{elections} elections with syncs of {sync:?}"))?;
        scenario.set_sync_time(slow, TICK);
        scenario.cluster.start(leader).await;
        sleep(SECOND * 10).await;
    }
    scenario.check_no_violation()
}

async fn a_cluster_with_only_slow_disks_commits_without_an_election(seed: u64) -> ScenarioResult {
    let scenario = &Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    let term = scenario.term();
    ALL_NODES.into_iter().for_each(|id| scenario.set_sync_time(id, SECOND * 3));
    let propose = async |second| {
        sleep(SECOND * second).await;
        scenario.propose(1, SECOND * 20).await
    };
    let committed = join_all((0..60).map(propose)).await;
    scenario.check_no_election_since(term).and(require(!committed.contains(&false), "an entry is not committed"))
}

async fn short_pauses_do_not_depose_the_leader(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    let (term, pause) = (scenario.term(), scenario.replica(1).sequencer().options().election_timeout_min * 7 / 10);
    for round in 0..10 {
        scenario.cluster.suspend_after(1, 0);
        sleep(pause).await;
        scenario.cluster.resume(1);
        require(scenario.write_via_node(2).await.is_ok(), "a write fails")?;
        sleep(SECOND + TICK * round).await;
    }
    scenario.check_no_election_since(term)
}

async fn a_follower_behind_a_slow_link_is_not_ready_until_it_catches_up(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    let slow = FlowProperties { bytes_per_second: Some(2_000), ..FlowProperties::default() };
    scenario.impair(FlowRule { classes: vec![TrafficClass::Replication], ..FlowRule::between(&[1], &[2], slow) });
    // The leader commits several times as much as the link carries, but far fewer entries than the lag limit.
    for round in 0..200 {
        require(scenario.write_via_node(1).await.is_ok(), "a write fails")?;
        sleep(SECOND / 10).await;
        require(round < 100 || scenario.active_conditions(2).contains(&"lagging"), "node 2 stays ready")?;
        require(scenario.passes_readiness(1) && scenario.passes_readiness(3), "a healthy node is not ready")?;
    }
    scenario.fixture.network.heal();
    scenario.require_eventually("node 2 does not recover", || scenario.passes_readiness(2)).await
}
