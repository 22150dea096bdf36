//! Tests the cluster's liveness rules, each under a sustained fault and with the default timers. All times are virtual.

use std::time::Duration;

use chaos_tests::impairments::{FlowProperties, FlowRule, Impairments};
use futures::future::join_all;
use node::network::TrafficClass;
use sequencer::NodeId;
use tokio::time::{Instant, sleep};

use super::{SECOND, Scenario, TICK, Verdict, becomes_true_within, require, scenarios};

scenarios! {
    an_idle_leader_that_nobody_can_reach_gives_way_within_five_seconds, StalledLeaderStays => "still leads";
    a_leader_whose_entries_reach_nobody_gives_way_until_its_fault_ends,
        StalledLeaderStays => "does not commit", FailedLeaderReturns => "takes the lead back";
    a_leader_that_cannot_receive_large_bundles_gives_way, StalledLeaderStays => "does not commit";
    one_follower_that_cannot_send_large_bundles_relays_them, NoRelayToLeader => "election";
    a_large_entry_crosses_slow_links_once,
        TimeoutIgnoresProgress => "does not commit", BundleProposedAgain => "copies";
    a_snapshot_crosses_a_slow_link, TimeoutIgnoresProgress => "does not catch up";
    a_leader_stays_while_the_majority_waits_for_a_snapshot, SharedFaultDeposesLeader => "election";
    slow_disks_elect_a_leader_and_fast_ones_do_so_quickly_again, ElectionsWithoutBackoff => "no leader";
    disks_that_are_all_slow_commit_without_an_election, SharedFaultDeposesLeader => "election";
    short_pauses_do_not_depose_the_leader, PauseSilencesLeader => "election";
}

const ALL_NODES: [NodeId; 3] = [1, 2, 3];

fn limited_size() -> FlowProperties {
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
    async fn write_large_at(&self, id: NodeId) -> Verdict {
        let written = self.submit_at(id, |market| market.wide_issue(512), 30_000).await;
        written.map_err(|problem| format!("node {id} does not commit: {problem:?}"))
    }

    fn has_no_election_since(&self, term: u64) -> Verdict {
        require(self.term() == term, "there was an election")
    }
}

async fn an_idle_leader_that_nobody_can_reach_gives_way_within_five_seconds(seed: u64) -> Verdict {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    let (term, started_at) = (scenario.term(), Instant::now());
    scenario.impair(FlowRule::between(
        &ALL_NODES,
        &[1],
        FlowProperties { is_blocked: true, ..FlowProperties::default() },
    ));
    require(becomes_true_within(SECOND * 5, || scenario.term() > term).await, "node 1 still leads")?;
    require(scenario.write_at(2).await.is_ok() && started_at.elapsed() < SECOND * 5, "commits resume late")?;
    sleep(SECOND * 60).await;
    require(!scenario.cluster.leaders().contains(&1), "node 1 has not learned of its successor")?;
    scenario.has_no_election_since(term + 1)
}

async fn a_leader_whose_entries_reach_nobody_gives_way_until_its_fault_ends(seed: u64) -> Verdict {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    scenario.impair(FlowRule::between(&[1], &ALL_NODES, limited_size()));
    scenario.write_large_at(2).await?;
    require(
        !becomes_true_within(SECOND * 60, || scenario.cluster.leaders() == [1]).await,
        "node 1 takes the lead back",
    )?;
    require(scenario.active_conditions(1) == ["leader_demoted"], "node 1 does not report its demotion")?;
    scenario.cluster.crash(1);
    scenario.cluster.start(1).await;
    scenario.never("node 1 takes the lead back after a restart", || scenario.cluster.leaders() == [1]).await?;
    scenario.fixture.network.heal();
    scenario.eventually("leadership does not return", || scenario.cluster.leaders() == [1]).await
}

async fn a_leader_that_cannot_receive_large_bundles_gives_way(seed: u64) -> Verdict {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    scenario.impair(FlowRule::between(&ALL_NODES, &[1], limited_size()));
    scenario.write_large_at(2).await
}

async fn one_follower_that_cannot_send_large_bundles_relays_them(seed: u64) -> Verdict {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    let term = scenario.term();
    scenario.impair(FlowRule::between(&[2], &[1], limited_size()));
    scenario.write_large_at(2).await.and(scenario.has_no_election_since(term))
}

async fn a_large_entry_crosses_slow_links_once(seed: u64) -> Verdict {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    let (term, log_bytes) = (scenario.term(), || scenario.replica(1).sequencer().metrics().log_bytes);
    for (node, bytes_per_second) in [(1, 7_000), (2, 7_000), (1, 16_000), (2, 16_000)] {
        scenario.limit_bandwidth(bytes_per_second);
        let before = log_bytes();
        scenario.write_large_at(node).await?;
        scenario.has_no_election_since(term)?;
        // Count the copies of the large entry. Round down, because the nodes also append small entries of their own.
        let copies = (log_bytes() - before) / 16_000;
        require(copies == 1, &format!("the log has {copies} copies"))?;
    }
    Ok(())
}

async fn a_snapshot_crosses_a_slow_link(seed: u64) -> Verdict {
    let scenario = Scenario::with_purged_logs(seed, |_| {}).await;
    let [leader, _, follower] = scenario.leader_and_followers;
    scenario.cluster.crash(follower);
    scenario.submit_at(leader, |market| market.wide_issue(64), 5_000).await.unwrap();
    scenario.purge_logs().await;
    scenario.limit_bandwidth(7_000);
    scenario.cluster.start(follower).await;
    let head = |id| scenario.replica(id).state().head();
    scenario.eventually("the follower does not catch up", || head(follower) == head(leader)).await
}

async fn a_leader_stays_while_the_majority_waits_for_a_snapshot(seed: u64) -> Verdict {
    let scenario = Scenario::with_purged_logs(seed, |_| {}).await;
    let [leader, other, follower] = scenario.leader_and_followers;
    scenario.cluster.crash(follower);
    for _ in 0..4 {
        scenario.submit_at(leader, |market| market.wide_issue(128), 5_000).await.unwrap();
    }
    scenario.purge_logs().await;
    scenario.limit_bandwidth(7_000);
    scenario.cluster.start(follower).await;
    sleep(SECOND).await;
    scenario.cluster.crash(other);
    let term = scenario.term();
    let is_committed = scenario.propose(leader, SECOND * 120).await;
    scenario.has_no_election_since(term).and(require(is_committed, "the entry is not committed"))
}

async fn slow_disks_elect_a_leader_and_fast_ones_do_so_quickly_again(seed: u64) -> Verdict {
    let scenario = Scenario::begin(seed, |options| options.rtt_max = Some(SECOND / 10)).await;
    for syncs_ms in [[200, 200], [2, 900], [3_000, 3_000], [2, 2]] {
        let (leader, term) = (scenario.cluster.leaders()[0], scenario.term());
        let (others, syncs) = ([leader % 3 + 1, (leader + 1) % 3 + 1], syncs_ms.map(Duration::from_millis));
        others.into_iter().zip(syncs).for_each(|(id, sync)| scenario.set_sync_time(id, sync));
        scenario.cluster.crash(leader);
        let has_committed =
            || scenario.replica(others[0]).sequencer().status().committed.is_some_and(|id| id.term > term);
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

async fn disks_that_are_all_slow_commit_without_an_election(seed: u64) -> Verdict {
    let scenario = &Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    let term = scenario.term();
    ALL_NODES.into_iter().for_each(|id| scenario.set_sync_time(id, SECOND * 3));
    let propose = async |second| {
        sleep(SECOND * second).await;
        scenario.propose(1, SECOND * 20).await
    };
    let committed = join_all((0..60).map(propose)).await;
    scenario.has_no_election_since(term).and(require(!committed.contains(&false), "an entry is not committed"))
}

async fn short_pauses_do_not_depose_the_leader(seed: u64) -> Verdict {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    let (term, pause) = (scenario.term(), scenario.replica(1).sequencer().options().election_timeout_min * 7 / 10);
    for round in 0..10 {
        scenario.cluster.suspend_after(1, 0);
        sleep(pause).await;
        scenario.cluster.resume(1);
        require(scenario.write_at(2).await.is_ok(), "a write fails")?;
        sleep(SECOND + TICK * round).await;
    }
    scenario.has_no_election_since(term)
}
