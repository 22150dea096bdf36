//! Tests that a planned stop costs clients less than a crash. All times are virtual.

use std::time::Duration;

use proto::ProblemKind;
use proto::convert::Consistency;
use sequencer::NodeId;
use tokio::time::{Instant, sleep};

use super::{SECOND, Scenario, ScenarioResult, TICK, becomes_true_within, require, scenarios};

scenarios! {
    stopping_the_leader_costs_one_term_and_less_time_than_a_kill, VotersCompeteWithSuccessor => "a stop";
    a_stopping_leader_does_not_campaign_if_its_successor_fails, StoppingNodeCampaigns => "campaigns";
    a_stopping_leader_hands_over_to_a_voter_that_declines;
    a_stopping_node_ends_waiting_reads_at_once, StoppingNodeHoldsReads => "is held";
    no_call_takes_a_second_during_rolling_stops;
}

/// Ends the process of `leader` in a cluster whose syncs take `sync`. Returns the number of terms and the time until
/// another leader has committed an entry.
async fn cost_of_leader_loss(seed: u64, leader: NodeId, sync: Duration, is_planned: bool) -> (u64, Duration) {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[leader]).await;
    scenario.cluster.nodes().into_iter().for_each(|id| scenario.set_sync_time(id, sync));
    assert!(scenario.propose(leader, SECOND * 10).await);
    sleep(sync * 2).await;
    let (term, started_at) = (scenario.term(), Instant::now());
    let survivor = scenario.replica(leader % 3 + 1);
    let committed_term = || survivor.sequencer().status().last_committed.map_or(0, |id| id.term);
    let recovery = async {
        becomes_true_within(SECOND * 60, || committed_term() > term).await;
        started_at.elapsed()
    };
    let loss = async { if is_planned { scenario.cluster.stop(leader).await } else { scenario.cluster.crash(leader) } };
    let (_, outage) = tokio::join!(loss, recovery);
    (committed_term() - term, outage)
}

async fn stopping_the_leader_costs_one_term_and_less_time_than_a_kill(seed: u64) -> ScenarioResult {
    for sync in [100, 200, 500, 1_000].map(Duration::from_millis) {
        let leader = seed % 3 + 1;
        let (terms, stop) = cost_of_leader_loss(seed, leader, sync, true).await;
        let (_, kill) = cost_of_leader_loss(seed, leader, sync, false).await;
        // The successor and a voter each store a vote in two syncs, and the first entry takes another.
        require(
            terms == 1 && stop < kill && stop < sync * 5 + SECOND / 2,
            &format!("with syncs of {sync:?}, a stop costs {terms} terms and {stop:?}, and a kill {kill:?}"),
        )?;
    }
    Ok(())
}

async fn a_stopping_leader_does_not_campaign_if_its_successor_fails(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[3, 1]).await;
    let stopping = scenario.replica(3);
    let term = scenario.term();
    let mut transfers = stopping.sequencer().watch_leadership_transfers();
    let sabotage = async {
        drop(transfers.changed().await);
        scenario.cluster.crash(1);
        // Keep the remaining voter from winning, while it still grants votes.
        scenario.replica(2).sequencer().set_last_resort_candidate(true);
    };
    tokio::join!(scenario.cluster.stop(3), sabotage);
    require(stopping.sequencer().status().term == term, "the stopping node campaigns")?;
    scenario.cluster.start(1).await;
    scenario.commit_sentinel_write(2).await
}

async fn a_stopping_leader_hands_over_to_a_voter_that_declines(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    for id in [2, 3] {
        scenario.fill_disk_below_reserve(id);
    }
    sleep(SECOND).await;
    let (term, started_at) = (scenario.term(), Instant::now());
    scenario.cluster.stop(1).await;
    let outcome = (scenario.cluster.leaders().len(), scenario.term() - term, started_at.elapsed() < SECOND / 4);
    require(outcome == (1, 1, true), &format!("there is no prompt handover: {outcome:?}"))
}

async fn a_stopping_node_ends_waiting_reads_at_once(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let follower = scenario.leader_and_followers[1];
    let (group, api) = scenario.cluster.api(follower).unwrap();
    let next_size = scenario.replica(follower).state().head().size.plus(1);
    let reader = api.clone();
    let read = group.spawn(async move { reader.await_freshness(Consistency::AtLeast(next_size)).await });
    sleep(TICK).await;
    group.spawn(async move { api.stop().await }).await.unwrap();
    sleep(TICK).await;
    require(read.is_finished(), "the read is held")?;
    let refusal = read.await.unwrap().map_err(|problem| problem.kind);
    require(refusal == Err(ProblemKind::ShuttingDown), &format!("the read ends with {refusal:?}"))
}

async fn no_call_takes_a_second_during_rolling_stops(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |options| options.rtt_max = Some(SECOND / 10)).await;
    let client = scenario.client(&[1, 2, 3]);
    let rolling_stops = async {
        for id in [1, 2, 3].into_iter().cycle().take(40) {
            scenario.cluster.stop(id).await;
            scenario.cluster.start(id).await;
            scenario.require_eventually("a node is not ready", || scenario.passes_readiness(id)).await?;
        }
        scenario.check_no_violation()
    };
    let load = async {
        loop {
            let started_at = Instant::now();
            let outcome = scenario.issue_with(&client).await;
            let is_read = client.position(Consistency::Linearizable).await.is_ok();
            if !outcome.is_committed() || !is_read || started_at.elapsed() >= SECOND {
                return Err(format!("a write and a read take {:?}: {outcome:?}", started_at.elapsed()));
            }
        }
    };
    tokio::select! {
        biased;
        result = rolling_stops => result,
        result = load => result,
    }
}
