//! Runs the desk simulation for one seed, from setup to the final checks.

use std::time::Duration;

use futures::future::join_all;
use ledger::entry::KEEP_HISTORY_MS_MIN;
use ledger::protocol::Protocol;
use seams::saturating;
use state::FlushThresholds;
use tokio::time::{sleep, timeout};

use super::callers::FirmApplications;
use super::hosts::DeskHost;
use super::nemesis::DeskNemesis;
use super::orders::{OrderStep, Trader};
use super::readers::{self, EventReader};
use super::responses::ResponseAuditor;
use super::venue::SettlementVenue;
use crate::check::Property;
use crate::sim::cluster::ClusterOptions;
use crate::sim::options::SimulationOptions;
use crate::sim::privacy;
use crate::sim::run::{RunArtifacts, SeedReport};
use crate::sim::world::Simulation;

/// The virtual time of one step, chosen so that a run lasts several times the minimum history retention period.
pub(super) const STEP_DURATION: Duration = Duration::from_millis(1_250);
/// How long desks and callers may take to recover after the last fault.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);
/// The share of ledgers that start on an old protocol version, in thousandths. That version is the last that prunes
/// references together with the history.
const OLD_PROTOCOL_PER_MILLE: u32 = 150;

pub(in crate::sim) async fn run(options: SimulationOptions, artifacts: &RunArtifacts) -> SeedReport {
    let world = artifacts.world.get_or_init(|| Simulation::new(options.seed, options.prints_trace)).clone();
    let mut cluster = draw_cluster_options(&world);
    if options.is_private {
        cluster.protocol = Protocol::NEWEST;
    }
    let prunes_references = cluster.protocol <= Protocol::REGISTRY;
    let venue = SettlementVenue::open(&world, cluster).await;
    if options.is_private {
        privacy::make_private(
            venue.with_current_incarnation(|incarnation| incarnation.cluster.clone()),
            Duration::ZERO,
        )
        .await;
    }
    let auditor = ResponseAuditor::new(&world, &venue, prunes_references);
    let desks = [
        DeskHost::new(&world, &venue, "alice-1", &[Trader::Alice, Trader::Bank]),
        DeskHost::new(&world, &venue, "alice-2", &[Trader::Alice, Trader::Bank]),
        DeskHost::new(&world, &venue, "bob", &[Trader::Bob]),
    ];
    let wallet = DeskHost::new(&world, &venue, "wallet", &[Trader::Alice]);
    let callers = FirmApplications::new(&auditor, &desks, &wallet);
    let preparing = async {
        for desk in &desks {
            desk.start().await;
            while !desk.has_started() {
                sleep(Duration::from_millis(20)).await;
            }
        }
        callers.fund_traders().await
    };
    let is_prepared = timeout(RECOVERY_TIMEOUT, Box::pin(preparing)).await == Ok(true);
    auditor.check(Property::Recovery, is_prepared, || "the firms get no funds before the first fault".to_owned());
    if is_prepared {
        let until = world.now() + STEP_DURATION * options.steps;
        let nemesis = DeskNemesis::new(&world, &venue, &desks, &wallet, &options, &artifacts.schedule);
        let faults = options.injects_faults.then(|| tokio::spawn(nemesis.run(until)));
        let reader = tokio::spawn(EventReader::new(&callers).run(until));
        let mut calls = spawn_calls(&callers, until).await;
        calls.extend(faults);
        let recovering = async {
            let have_ended = join_all(calls).await.iter().all(Result::is_ok);
            auditor.check(Property::NoUnexpectedExits, have_ended, || "the simulator itself panicked".to_owned());
            pay_at_every_desk(&callers).await;
            if let Ok(reader) = reader.await {
                reader.finish().await;
            }
            readers::check_scoped_read(&callers).await;
        };
        let has_recovered = timeout(RECOVERY_TIMEOUT, Box::pin(recovering)).await.is_ok();
        auditor.check(Property::Recovery, has_recovered, || {
            format!("a desk does not pay or respond {RECOVERY_TIMEOUT:?} after the last fault")
        });
    }
    auditor.check_all_bookings();
    venue
        .incarnations()
        .iter()
        .for_each(|incarnation| privacy::check_counterparties(&world, &incarnation.observations));
    let mut hidden_parties = DeskHost::parties_with_hidden_balances(desks.iter());
    // Exclude Alice, because her single payments from the wallet do not hide her balance.
    hidden_parties.retain(|party| *party != Trader::Alice.party());
    venue
        .incarnations()
        .iter()
        .for_each(|incarnation| privacy::check_balances_hidden(&world, &incarnation.observations, &hidden_parties));
    desks.iter().chain([&wallet]).for_each(|host| _ = host.crash());
    let stopped = venue.with_current_incarnation(|incarnation| incarnation.cluster.stopped_nodes());
    venue.with_current_incarnation(|incarnation| incarnation.cluster.shut_down());
    sleep(Duration::from_millis(1)).await;
    let operations = auditor.attempt_count();
    let acknowledged = venue.incarnations().last().map_or(0, |incarnation| incarnation.books.bookings.len());
    SeedReport {
        operation_count: operations,
        acknowledged_count: acknowledged,
        batch_count: venue.current_history_point().batch,
        stopped_nodes: stopped,
        ..SeedReport::from_artifacts(&options, artifacts)
    }
}

/// Starts random calls until the virtual time `until`, without waiting for them to finish.
async fn spawn_calls(callers: &FirmApplications, until: Duration) -> Vec<tokio::task::JoinHandle<()>> {
    let (world, mut calls) = (&callers.auditor.world, Vec::new());
    let pause_max = callers.rng.between(300..=900);
    while world.now() < until {
        calls.push(match callers.rng.chance(60) {
            true => tokio::spawn(readers::check_settlement_list(callers.clone())),
            false => tokio::spawn(callers.clone().run_random_action()),
        });
        sleep(Duration::from_millis(callers.rng.between(0..=pause_max))).await;
    }
    calls
}

async fn pay_at_every_desk(callers: &FirmApplications) {
    for desk in &callers.desks {
        let order = callers.new_small_payment(desk.traders().first().copied().unwrap_or(Trader::Alice));
        while !callers.send(desk, order, OrderStep::Pay).await {
            sleep(Duration::from_millis(500)).await;
        }
    }
}

/// Draws the options of a small cluster. Cluster faults are covered by a separate simulation.
pub(super) fn draw_cluster_options(world: &Simulation) -> ClusterOptions {
    ClusterOptions {
        nodes: if world.chance(400) { 3 } else { 1 },
        validators: 0,
        clock_skew: Duration::from_millis(500),
        log_bytes_max: world.between(32..=128) * 1024,
        flush_size: FlushThresholds {
            row_count: saturating::to_usize(world.between(50..=2_000)),
            bytes: usize::MAX,
            log_entry_count: usize::MAX,
        },
        heartbeat: Duration::from_millis(150),
        rtt_max: None,
        preferred_leaders: Vec::new(),
        first_election_grace: Duration::ZERO,
        bundles_in_flight_max: 4,
        validator_speeds: None,
        provers: Vec::new(),
        keep_history_ms: world.chance(700).then_some(KEEP_HISTORY_MS_MIN),
        protocol: if world.chance(OLD_PROTOCOL_PER_MILLE) { Protocol::REGISTRY } else { Protocol::NEWEST },
        byzantine_validator: None,
        certificates_required: 1,
        governor_appointment: None,
        stolen_keys: Vec::new(),
        bug: None,
    }
}
