//! Runs the workload of issuer controls (`workload/controls.rs`) on a simulated cluster, with faults that include
//! pruning and restores. Then replays the log of every incarnation on the reference model.

use std::sync::Arc;
use std::time::Duration;

use ledger::controls::ControlledIssuer;
use ledger::protocol::Protocol;
use ledger::{Body, Intent, Limits, Unlock};
use tokio::time::{sleep, timeout};

use super::hosts::DeskHost;
use super::nemesis::DeskNemesis;
use super::run::{STEP_DURATION, draw_cluster_options};
use super::venue::{SettlementVenue, SimIncarnation};
use crate::check::replay::LogReplay;
use crate::check::{OrderedBatch, Property};
use crate::sim::cluster::{CLUSTER_NAME, ClusterOptions};
use crate::sim::options::SimulationOptions;
use crate::sim::privacy;
use crate::sim::run::{RunArtifacts, SeedReport};
use crate::sim::world::Simulation;
use crate::workload::controls::ControlsWorkload;

/// The pause between an operator's commands, and the time that it waits for each.
const OPERATOR_INTERVAL: Duration = Duration::from_secs(1);

pub(in crate::sim) async fn run(options: SimulationOptions, artifacts: &RunArtifacts) -> SeedReport {
    let world = artifacts.world.get_or_init(|| Simulation::new(options.seed, options.prints_trace)).clone();
    let venue =
        SettlementVenue::open(&world, ClusterOptions { protocol: Protocol::NEWEST, ..draw_cluster_options(&world) })
            .await;
    let cluster = || venue.with_current_incarnation(|incarnation| incarnation.cluster.clone());
    if options.is_private {
        privacy::make_private(cluster(), Duration::ZERO).await;
    }
    let host = DeskHost::new(&world, &venue, "firm", &[]);
    let machine = host.clone();
    match Box::pin(ControlsWorkload::open(CLUSTER_NAME, world.fork(), Box::new(move |it| machine.configure_client(it))))
        .await
    {
        Ok(workload) => {
            let operator = tokio::spawn(resume_after_restores(venue.clone(), Arc::clone(&workload)));
            let (nemesis, duration) = (
                DeskNemesis::new(&world, &venue, std::slice::from_ref(&host), &host, &options, &artifacts.schedule),
                STEP_DURATION * options.steps,
            );
            let faults = async {
                // Let every replica apply the issuer's creation, so that every backup has it.
                sleep(OPERATOR_INTERVAL).await;
                if options.injects_faults {
                    Box::pin(nemesis.run(world.now() + duration)).await
                } else {
                    sleep(duration).await
                }
            };
            world.add_findings(Box::pin(workload.run(faults)).await);
            operator.abort();
            workload.tallies.lock().iter().for_each(|label| world.tally(label));
            venue.incarnations().iter().for_each(|incarnation| check_log(&world, incarnation, workload.issuer));
        }
        Err(error) => world.record_violation(Property::Recovery, format!("before the first fault: {error}")),
    }
    host.crash();
    let stopped_nodes = cluster().stopped_nodes();
    cluster().shut_down();
    sleep(Duration::from_millis(1)).await;
    let report = SeedReport::from_artifacts(&options, artifacts);
    let acknowledged_count = seams::saturating::to_usize(report.findings.check_count(Property::AsInstructed));
    SeedReport { acknowledged_count, batch_count: venue.current_history_point().batch, stopped_nodes, ..report }
}

/// Follows the runbook: opens a restored cluster at once, and unblocks the issuer when its controller has reconciled.
async fn resume_after_restores(venue: SettlementVenue, workload: Arc<ControlsWorkload>) {
    loop {
        sleep(OPERATOR_INTERVAL).await;
        let (cluster, incarnation) = venue.with_current_incarnation(|it| (it.cluster.clone(), it.ledger.incarnation()));
        let is_reconciled = *workload.reconciled_incarnation.lock() == incarnation;
        let unblock = Vec::from_iter(is_reconciled.then_some(workload.issuer.party()));
        let held = cluster.replicas().into_iter().find(|(_, replica)| replica.state().restore_hold().is_some());
        if let Some((group, api)) = held.and_then(|(id, _)| cluster.api(id)) {
            drop(timeout(OPERATOR_INTERVAL, group.spawn(async move { api.resume_after_restore(unblock).await })).await);
        }
    }
}

fn check_log(world: &Simulation, incarnation: &SimIncarnation, issuer: ControlledIssuer) {
    if incarnation.restored_at_batch > 0 {
        world.tally("the ledger is restored");
    }
    let mut replay = LogReplay::default();
    for number in 1..=incarnation.observations.newest_batch() {
        let Some(batch) = incarnation.observations.batch(number).and_then(|it| OrderedBatch::decode(&it).ok()) else {
            return world.mark_undecided(format!("batch {number} was pruned before it could be checked"));
        };
        world.count_checks(Property::Outcomes, batch.records.len());
        if let Err(violation) = replay.apply(&batch, &Limits::V1) {
            return world.record_violation(violation.property, format!("batch {number}: {}", violation.description));
        }
        let committed =
            batch.transactions.iter().zip(&batch.records).filter(|(_, record)| record.outcome.is_committed());
        for (received, _) in committed.filter(|(received, _)| takes_funds(&received.transaction().body)) {
            world.count_checks(Property::Authority, 1);
            if [issuer.party(), issuer.controller()]
                .iter()
                .any(|party| !received.transaction().body.signers.contains(party))
            {
                world.record_violation(
                    Property::Authority,
                    format!("{} takes a holder's funds without the controller", received.id()),
                );
            }
        }
    }
}

/// Whether a transaction spends or withdraws the funds of a party that has not signed it.
fn takes_funds(body: &Body) -> bool {
    let Intent::Movements(movements) = &body.intent else { return false };
    let mut owned = movements.inputs.iter().filter(|it| matches!(it.unlock, Unlock::Owner | Unlock::Withdraw));
    owned.any(|input| input.contract.value().is_some() && !body.signers.contains(&input.contract.holder()))
}
