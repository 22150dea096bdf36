//! Runs the bookkeeping workload (`workload/books.rs`) on a simulated cluster, with faults that include pruning and
//! restores.

use std::time::Duration;

use client::settle::ErrorKind;
use ledger::protocol::Protocol;
use tokio::time::sleep;

use super::hosts::DeskHost;
use super::nemesis::DeskNemesis;
use super::run::{STEP_DURATION, draw_cluster_options};
use super::venue::SettlementVenue;
use crate::check::{CheckResults, Property};
use crate::sim::cluster::{CLUSTER_NAME, ClusterOptions};
use crate::sim::options::SimulationOptions;
use crate::sim::privacy;
use crate::sim::run::{RunArtifacts, SeedReport};
use crate::sim::world::Simulation;
use crate::workload::books::BookkeepingWorkload;

pub(in crate::sim) async fn run(options: SimulationOptions, artifacts: &RunArtifacts) -> SeedReport {
    let world = artifacts.world.get_or_init(|| Simulation::new(options.seed, options.prints_trace)).clone();
    let venue =
        SettlementVenue::open(&world, ClusterOptions { protocol: Protocol::NEWEST, ..draw_cluster_options(&world) })
            .await;
    if options.is_private {
        privacy::make_private(
            venue.with_current_incarnation(|incarnation| incarnation.cluster.clone()),
            Duration::ZERO,
        )
        .await;
    }
    let host = DeskHost::new(&world, &venue, "firm", &[]);
    let (machine, duration) = (host.clone(), STEP_DURATION * options.steps);
    let books = BookkeepingWorkload::start(CLUSTER_NAME, world.fork(), move |client| machine.configure_client(client));
    if options.injects_faults {
        let nemesis =
            DeskNemesis::new(&world, &venue, std::slice::from_ref(&host), &host, &options, &artifacts.schedule);
        Box::pin(nemesis.run(world.now() + duration)).await;
    } else {
        sleep(duration).await;
    }
    let mut findings = CheckResults::default();
    for cause in books.finish(&mut findings).await {
        world.tally(if cause == ErrorKind::Restored {
            "a cursor is from before a restore"
        } else {
            "events are pruned"
        });
        if cause == ErrorKind::Restored && venue.current_history_point().incarnation == 0 {
            findings.record_violation(Property::CorrectResponses, "a cursor was refused without a restore");
        }
    }
    let acknowledged = usize::try_from(findings.check_count(Property::Delivery)).unwrap_or_default();
    world.add_findings(findings);
    host.crash();
    let stopped = venue.with_current_incarnation(|incarnation| {
        let stopped = incarnation.cluster.stopped_nodes();
        incarnation.cluster.shut_down();
        stopped
    });
    sleep(Duration::from_millis(1)).await;
    SeedReport {
        acknowledged_count: acknowledged,
        batch_count: venue.current_history_point().batch,
        stopped_nodes: stopped,
        ..SeedReport::from_artifacts(&options, artifacts)
    }
}
