//! Corruption is found, does not spread, and is repaired without losing a commit or a quorum.

use std::cell::Cell;
use std::time::Duration;

use chaos_tests::sim::disk::{CorruptFile, Corruption, CrashPoint};
use chaos_tests::sim::governors::AppointmentTime;
use ledger::protocol::Protocol;
use storage::Table;
use tokio::time::sleep;

use super::{SECOND, Scenario, ScenarioResult, TICK, becomes_true_within, require, run_seed, scenarios};

scenarios! {
    each_node_repairs_itself_in_turn, ScrubFindingIgnored => "not repaired";
    a_failed_read_reports_corruption, CorruptReadUnreported => "not reported";
    a_corrupt_snapshot_is_replaced_and_never_sent, SnapshotSentUnverified => "is sent";
    a_receiver_rejects_a_corrupt_snapshot_and_keeps_running, SnapshotReceivedUnverified => "does not match its manifest";
    a_corrupt_leader_needed_for_quorum_steps_down_but_keeps_voting, CorruptLeaderStays => "still leads", RepairIgnoresQuorum => "stops voting";
    nodes_repair_one_at_a_time, RepairsOverlap => "at once";
    corrupt_nodes_without_a_healthy_peer_keep_voting_and_retain_their_tables, RepairWithoutSource => "stops voting";
    a_repair_does_not_use_a_peer_that_lags_behind_the_purged_log, RepairFromStaleSource => "were purged";
    a_repair_finishes_after_every_known_peer_is_replaced, RepairIgnoresNewMembers => "not repaired";
    a_conflicting_log_tail_is_dropped, RepairKeepsConflictingLog => "does not start";
    a_repair_preserves_acknowledged_entries_newer_than_the_copied_state, RepairDropsLogTail => "a commit is lost";
    a_repair_preserves_a_vote_from_a_newer_term, RepairLowersVote => "lowered the vote";
    a_rolled_back_disk_is_not_repaired, RepairHidesRollback => "takes part";
    a_repair_from_one_peer_needs_operator_approval_on_a_governed_ledger, RepairFromOneMember => "one member's word";
    a_single_node_repairs_itself_when_it_restarts;
    a_corrupt_log_is_reported_and_not_repaired;
}

async fn each_node_repairs_itself_in_turn(seed: u64) -> ScenarioResult {
    let protocol = if seed == 2 { Protocol::FIRST } else { Protocol::NEWEST };
    let scenario = Scenario::with_purged_logs(seed, |options| options.protocol = protocol).await;
    scenario.commit_sentinel_write(1).await?;
    for (id, corruption) in scenario.leader_and_followers.into_iter().zip([
        Corruption::Latent,
        Corruption::Metadata,
        Corruption::Compaction,
    ]) {
        scenario.corrupt(id, corruption);
        scenario.await_convergence(&scenario.leader_and_followers).await?;
        scenario.cluster.crash(id);
        scenario.cluster.start(id).await;
        let warning = scenario.replica(id).integrity().suspect_disk_warning();
        require(warning.is_some_and(|it| it.contains("repairs: 1")), "the warning does not survive a restart")?;
    }
    Ok(())
}

async fn a_failed_read_reports_corruption(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_purged_logs(seed, |_| {}).await;
    let replica = scenario.replica(2);
    // Flush again so that the read below goes to disk, because the changes of the most recent flush stay cached in
    // memory.
    replica.state().flush().unwrap();
    scenario.corrupt(2, Corruption::Rows { table: Table::Batches.name().to_owned(), row_group_mask: u8::MAX });
    require(replica.state().batch(1).is_err(), "the read succeeds")?;
    require(replica.integrity().has_corrupt_tables(), "the corruption is not reported")?;
    require(scenario.cluster.copy_state(2).await.is_none(), "the node supplies a backup")
}

async fn a_corrupt_snapshot_is_replaced_and_never_sent(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_purged_logs(seed, |_| {}).await;
    let [leader, ..] = scenario.leader_and_followers;
    let can_send = async || {
        let snapshot = scenario.run_on(leader, async |it| it.sequencer().offered_snapshot().await.unwrap()).await;
        let file = &snapshot.manifest().files()[0];
        (0..file.length()).step_by(100).all(|offset| snapshot.read(file.name(), offset, 100).is_ok())
    };
    scenario.cluster.disk(leader).corrupt_tables(CorruptFile::SnapshotOnly, Corruption::Latent);
    require(!can_send().await, "the corrupt snapshot is sent")?;
    require(can_send().await, "no new snapshot is made")?;
    scenario.require_never("intact tables are repaired", || scenario.is_repairing(leader)).await
}

async fn a_receiver_rejects_a_corrupt_snapshot_and_keeps_running(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_purged_logs(seed, |_| {}).await;
    let [leader, _, offline] = scenario.leader_and_followers;
    scenario.cluster.crash(offline);
    scenario.commit_sentinel_write(leader).await?;
    scenario.purge_logs().await;
    scenario.corrupt(leader, Corruption::Latent);
    scenario.cluster.disk(offline).corrupt_tables(CorruptFile::Incoming, Corruption::Latent);
    scenario.cluster.start(offline).await;
    scenario.await_convergence(&scenario.leader_and_followers).await?;
    require(
        scenario.fixture.simulation.tallies().contains_key("a corrupt snapshot is rejected"),
        "nothing was rejected",
    )?;
    require(scenario.cluster.start_count(offline) == 2, "the receiver has restarted")
}

async fn a_corrupt_leader_needed_for_quorum_steps_down_but_keeps_voting(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_purged_logs(seed, |_| {}).await;
    let [corrupt, healthy, offline] = scenario.leader_and_followers;
    scenario.cluster.crash(offline);
    scenario.corrupt(corrupt, Corruption::Latent);
    scenario.require_never("the node stops voting", || scenario.cluster.start_count(corrupt) > 1).await?;
    require(scenario.cluster.leaders() == [healthy], "the corrupt node still leads")?;
    scenario.commit_sentinel_write(corrupt).await?;
    // Log compaction must not stop the corrupt node either.
    scenario.purge_logs().await;
    scenario.cluster.start(offline).await;
    scenario.await_convergence(&scenario.leader_and_followers).await
}

async fn nodes_repair_one_at_a_time(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_purged_logs(seed, |options| options.nodes = 5).await;
    scenario.commit_sentinel_write(1).await?;
    let corrupt = [2, 3, 4, 5];
    for id in corrupt {
        // slow disks make each repair take seconds
        scenario.cluster.disk(id).conditions().set_sync_latency(SECOND / 5..=SECOND / 4);
        scenario.corrupt(id, Corruption::Latent);
    }
    let concurrent_repairs_max = Cell::new(0);
    let are_repaired = || {
        concurrent_repairs_max
            .set(corrupt.iter().filter(|id| scenario.is_repairing(**id)).count().max(concurrent_repairs_max.get()));
        corrupt.iter().all(|id| scenario.cluster.is_intact(*id))
    };
    let verdict = scenario.require_eventually("a node is not repaired", are_repaired).await;
    require(concurrent_repairs_max.get() == 1, "several nodes repair at once").and(verdict)?;
    scenario.await_convergence(&corrupt).await
}

async fn corrupt_nodes_without_a_healthy_peer_keep_voting_and_retain_their_tables(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_purged_logs(seed, |_| {}).await;
    for id in scenario.leader_and_followers {
        scenario.corrupt(id, Corruption::Latent);
        scenario.replica(id).integrity().request_scrub();
    }
    scenario
        .require_never("a node stops voting", || {
            scenario.leader_and_followers.iter().any(|id| scenario.cluster.start_count(*id) > 1)
        })
        .await?;
    scenario.commit_sentinel_write(1).await?;
    scenario.restart_with_corrupt_tables(1).await;
    scenario.require_never("the tables are replaced", || !scenario.cluster.disk(1).is_corrupt()).await?;
    let point_to_backup =
        scenario.leader_and_followers.iter().all(|id| scenario.repair_activity(*id).contains("restore a backup"));
    require(point_to_backup, "a node does not point to the backup")
}

async fn a_repair_does_not_use_a_peer_that_lags_behind_the_purged_log(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_purged_logs(seed, |_| {}).await;
    let [current, corrupt, stale] = scenario.leader_and_followers;
    scenario.cluster.crash(stale);
    scenario.commit_sentinel_write(current).await?;
    scenario.purge_logs().await;
    scenario.cluster.crash(current);
    scenario.restart_with_corrupt_tables(corrupt).await;
    scenario.cluster.start(stale).await;
    scenario.require_never("the node starts", || scenario.cluster.replica(corrupt).is_some()).await?;
    scenario.cluster.start(current).await;
    scenario.await_convergence(&scenario.leader_and_followers).await
}

async fn a_repair_finishes_after_every_known_peer_is_replaced(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_purged_logs(seed, |options| {
        options.governor_appointment = seed.is_multiple_of(2).then_some(AppointmentTime::AtStart);
    })
    .await;
    let (cluster, [leader, other, corrupt]) = (&scenario.cluster, scenario.leader_and_followers);
    // Cut the links to the spare nodes too, so that the repair cannot finish before both replacements.
    (1..=5).for_each(|id| scenario.cut_link(corrupt, id));
    scenario.restart_with_corrupt_tables(corrupt).await;
    for old in [other, leader] {
        assert!(cluster.replace_node(old));
        scenario.require_eventually("a node is not replaced", || !cluster.is_replacing_node()).await?;
    }
    require(scenario.is_repairing(corrupt), "the repair finishes too early")?;
    scenario.fixture.network.heal();
    scenario.require_eventually("the node is not repaired", || cluster.is_intact(corrupt)).await?;
    let head = |id| cluster.replica(id).map(|(_, replica)| replica.state().head());
    scenario.require_eventually("the node does not catch up", || head(corrupt) == head(5)).await
}

/// Creates a cluster whose former leader is down, with an uncommitted log tail that conflicts with, and extends beyond,
/// the other nodes' logs.
async fn with_conflicting_tail(seed: u64) -> Result<Scenario, String> {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let [old, other, _] = scenario.leader_and_followers;
    scenario.isolate(old);
    for _ in 0..40 {
        scenario.propose(old, Duration::from_millis(1)).await;
    }
    scenario.commit_sentinel_write(other).await?;
    scenario.cluster.crash(old);
    sleep(SECOND).await;
    scenario.fixture.network.heal();
    require(
        scenario.cluster.disk(old).log_end_index() > scenario.cluster.disk(other).log_end_index() + 10,
        "the tail is short",
    )?;
    Ok(scenario)
}

async fn a_conflicting_log_tail_is_dropped(seed: u64) -> ScenarioResult {
    let scenario = with_conflicting_tail(seed).await?;
    scenario.restart_with_corrupt_tables(scenario.leader_and_followers[0]).await;
    scenario.await_convergence(&scenario.leader_and_followers).await
}

#[test]
#[ignore = "long"]
fn a_repair_survives_a_crash_at_every_step_in_full() {
    assert_interrupted_repairs_finish(1);
}

#[test]
fn a_repair_survives_a_crash_at_every_step() {
    assert_interrupted_repairs_finish(7);
}

/// Interrupts a repair after an increasing number of task polls, and then of disk writes, until the repair finishes
/// before the interruption.
fn assert_interrupted_repairs_finish(stride: usize) {
    for fails_disk in [false, true] {
        let interrupts = |step: &u64| {
            let outcome = run_seed(*step, async |seed| interrupt_repair(seed, *step, fails_disk).await);
            outcome.unwrap_or_else(|message| panic!("step {step}, disk failure {fails_disk}: {message}"))
        };
        let interrupted = (1..).step_by(stride).take_while(interrupts).count();
        assert!(interrupted * stride >= 20, "only {interrupted} repairs were interrupted");
    }
}

/// Interrupts a repair at `step`. Returns whether the repair was still running then.
async fn interrupt_repair(seed: u64, step: u64, fails_disk: bool) -> Result<bool, String> {
    let scenario = with_conflicting_tail(seed).await?;
    let (cluster, [id, ..]) = (&scenario.cluster, scenario.leader_and_followers);
    scenario.restart_with_corrupt_tables(id).await;
    while !scenario.is_repairing(id) {
        tokio::task::yield_now().await;
    }
    let start_count = cluster.start_count(id);
    if fails_disk {
        cluster.disk(id).conditions().fail_after(step);
    } else {
        cluster.suspend_after(id, step);
    }
    let is_hit =
        || cluster.is_suspended(id) || cluster.integrity(id).is_none() || cluster.start_count(id) != start_count;
    scenario.require_eventually("the repair hangs", || is_hit() || cluster.replica(id).is_some()).await?;
    let was_interrupted = is_hit();
    cluster.crash(id);
    cluster.start(id).await;
    scenario.await_convergence(&scenario.leader_and_followers).await.map(|()| was_interrupted)
}

async fn a_repair_preserves_acknowledged_entries_newer_than_the_copied_state(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let [leader, corrupt, source] = scenario.leader_and_followers;
    scenario.cluster.crash(source);
    scenario.commit_sentinel_write(leader).await?;
    scenario.cluster.crash(leader);
    scenario.restart_with_corrupt_tables(corrupt).await;
    scenario.cluster.start(source).await;
    scenario.await_convergence(&[corrupt, source]).await
}

async fn a_repair_preserves_a_vote_from_a_newer_term(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let [leader, voter, candidate] = scenario.leader_and_followers;
    scenario.cut_link(leader, voter);
    scenario.commit_sentinel_write(leader).await?;
    sleep(SECOND).await;
    scenario.cluster.crash(leader);
    scenario.cluster.disk(voter).conditions().set_sync_latency(TICK * 4..=TICK * 4);
    scenario
        .require_eventually("there is no election", || {
            scenario.cluster.disk(voter).has_unsynced_write(CrashPoint::Vote)
        })
        .await?;
    // Cut the link from the candidate, so that the vote becomes durable but no entry of the new term reaches the voter.
    scenario.cut_link(candidate, voter);
    sleep(SECOND / 10).await;
    scenario.restart_with_corrupt_tables(voter).await;
    scenario.fixture.network.heal();
    scenario.await_convergence(&[voter, candidate]).await
}

async fn a_rolled_back_disk_is_not_repaired(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let (cluster, [leader, id, _]) = (&scenario.cluster, scenario.leader_and_followers);
    let copy = cluster.disk(id).copy("copy");
    scenario.commit_sentinel_write(leader).await?;
    sleep(SECOND).await;
    cluster.crash(id);
    cluster.disk(id).copy_from(&copy);
    scenario.restart_with_corrupt_tables(id).await;
    let is_refused =
        || cluster.stopped_nodes().get(&id).is_some_and(|reason| reason.contains("rolled-back or cloned disk"));
    require(becomes_true_within(SECOND * 15, is_refused).await, "the rolled-back disk takes part")
}

async fn a_repair_from_one_peer_needs_operator_approval_on_a_governed_ledger(seed: u64) -> ScenarioResult {
    let scenario =
        Scenario::with_purged_logs(seed, |options| options.governor_appointment = Some(AppointmentTime::AtStart)).await;
    let (cluster, [_, id, other]) = (&scenario.cluster, scenario.leader_and_followers);
    scenario.restart_with_corrupt_tables(id).await;
    scenario.require_eventually("two sources are not enough", || cluster.is_intact(id)).await?;
    cluster.crash(other);
    scenario.restart_with_corrupt_tables(id).await;
    scenario.require_never("the node repairs on one member's word", || !cluster.disk(id).is_corrupt()).await?;
    cluster.accept_offered_states().await;
    scenario.require_eventually("--accept-state is not enough", || cluster.is_intact(id)).await
}

async fn a_single_node_repairs_itself_when_it_restarts(seed: u64) -> ScenarioResult {
    // The node rebuilds its tables from its complete log in the first case, and from its snapshot in the second.
    for is_purged in [false, true] {
        let scenario = match is_purged {
            true => Scenario::with_purged_logs(seed, |options| options.nodes = 1).await,
            false => Scenario::begin(seed, |options| options.nodes = 1).await,
        };
        scenario.commit_sentinel_write(1).await?;
        scenario.cluster.disk(1).corrupt_tables(CorruptFile::New, Corruption::Latent);
        scenario.require_never("the only voter stops", || scenario.cluster.start_count(1) > 1).await?;
        require(scenario.repair_activity(1).contains("Restart the node"), "it does not advise a restart")?;
        scenario.cluster.crash(1);
        scenario.cluster.start(1).await;
        scenario.await_convergence(&[1]).await?;
    }
    Ok(())
}

async fn a_corrupt_log_is_reported_and_not_repaired(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let [id, ..] = scenario.leader_and_followers;
    scenario.cluster.disk(id).corrupt_log();
    scenario.corrupt(id, Corruption::Latent);
    scenario.require_never("the node restarts", || scenario.cluster.start_count(id) > 1).await?;
    require(!scenario.cluster.leaders().contains(&id), "the corrupt node still leads")?;
    require(scenario.repair_activity(id).contains("Replace the node"), "it does not ask for a replacement")
}
