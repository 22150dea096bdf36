//! Runs one seed of a settlement day, from beginning to end.

use std::sync::Arc;
use std::time::Duration;

use desk_engine::{CashTolerance, DaySettings};
use futures::future::join_all;
use ledger::entry::KEEP_HISTORY_MS_MIN;
use ledger::protocol::Protocol;
use ledger::{AssetDescription, LogTime};
use seams::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::model::DayModel;
use super::requests::{APPROVAL_THRESHOLD, Amount, DEFAULT_TOLERANCE, IN_HOUSE_TRADERS, SYMBOLS};
use super::scenarios::FIRMS;
use super::shared_keys::SharedKeyDesks;
use super::users::DeskUsers;
use crate::check::Property;
use crate::sim::clock::EPOCH_MILLIS;
use crate::sim::cluster::ClusterOptions;
use crate::sim::desks::hosts::DeskHost;
use crate::sim::desks::nemesis::DeskNemesis;
use crate::sim::desks::orders::{BOND, CASH, DECIMALS, Trader, asset};
use crate::sim::desks::run::{RECOVERY_TIMEOUT, draw_cluster_options};
use crate::sim::desks::venue::SettlementVenue;
use crate::sim::options::SimulationOptions;
use crate::sim::privacy;
use crate::sim::run::{RunArtifacts, SeedReport};
use crate::sim::world::Simulation;

/// The virtual time that each simulation step adds to the length of a run.
const STEP_DURATION: Duration = Duration::from_millis(750);
/// The virtual time by which the setup of the day has finished.
const OPENING_TIME: Duration = Duration::from_secs(5);
/// The interval at which the model reads the ledger, which limits how precisely it knows settlement times.
const READ_INTERVAL: Duration = Duration::from_millis(100);
/// The share of seeds that end with the key rotation phase, in thousandths.
const ROTATIONS_PER_MILLE: u32 = 333;
/// The time zones that a run can use. Each has an offset in minutes, from local midnight to the simulator's default
/// start time.
const TIME_ZONES: [(&str, u64); 3] = [("America/Los_Angeles", 0), ("UTC", 480), ("Asia/Kathmandu", 825)];

pub(in crate::sim) async fn run(options: SimulationOptions, artifacts: &RunArtifacts) -> SeedReport {
    let world = artifacts.world.get_or_init(|| Simulation::new(options.seed, options.prints_trace)).clone();
    let (zone, minutes) = world.pick(&TIME_ZONES).copied().unwrap_or(TIME_ZONES[0]);
    let until = OPENING_TIME + STEP_DURATION * options.steps;
    let midnight = world.duration_between(&(OPENING_TIME + (until - OPENING_TIME) / 3..=until));
    world.rewind_wall_clocks(Duration::from_secs(minutes * 60) + midnight);
    let keep_history_ms = world.chance(300).then_some(KEEP_HISTORY_MS_MIN);
    let venue = SettlementVenue::open(
        &world,
        ClusterOptions { protocol: Protocol::NEWEST, keep_history_ms, ..draw_cluster_options(&world) },
    )
    .await;
    let (cluster, observations) =
        venue.with_current_incarnation(|incarnation| (incarnation.cluster.clone(), incarnation.observations.clone()));
    if options.is_private {
        privacy::make_private(cluster.clone(), Duration::ZERO).await;
    }
    let second_day = LogTime::from_unix_millis(EPOCH_MILLIS.unsigned_abs() - minutes * 60_000);
    let model = DayModel::new(&world, observations.clone(), (midnight, second_day), keep_history_ms.is_some());
    let users = DeskUsers {
        world: world.clone(),
        rng: world.fork(),
        desks: [
            DeskHost::new(&world, &venue, "house", &IN_HOUSE_TRADERS),
            DeskHost::new(&world, &venue, "bob", &[Trader::Bob, Trader::Bank]),
        ],
        wallet: DeskHost::new(&world, &venue, "wallet", &[Trader::Bank]),
        allows_multilateral_netting: !options.is_private || world.chance(500),
        model: Arc::new(Mutex::new(model)),
    };
    let is_prepared =
        timeout(RECOVERY_TIMEOUT, Box::pin(prepare_day(&users, zone, options.is_private))).await == Ok(Some(()));
    users
        .model()
        .check(Property::Recovery, is_prepared, || "the day cannot be prepared before the first fault".to_owned());
    if is_prepared {
        let nemesis = DeskNemesis::new(&world, &venue, &users.desks, &users.wallet, &options, &artifacts.schedule);
        let faults = options.injects_faults.then(|| tokio::spawn(nemesis.run(until)));
        let reader = tokio::spawn(poll_ledger(users.clone()));
        let mut scenarios = spawn_scenarios(&users, until).await;
        scenarios.extend(faults);
        let closing = async {
            let have_ended = join_all(scenarios).await.iter().all(Result::is_ok);
            users.model().check(Property::NoUnexpectedExits, have_ended, || "the simulator itself panicked".to_owned());
            if world.first_violation_at().is_none() {
                users.close_day().await;
            }
        };
        let has_closed = timeout(RECOVERY_TIMEOUT, Box::pin(closing)).await.is_ok();
        users.model().check(Property::Recovery, has_closed, || {
            format!("a desk does not respond {RECOVERY_TIMEOUT:?} after the last fault")
        });
        reader.abort();
    }
    if !users.allows_multilateral_netting {
        privacy::check_counterparties(&world, &observations);
    }
    users.desks.iter().for_each(|host| _ = host.crash());
    let (operations, batches, acknowledged) = {
        let model = users.model();
        (
            model.instructions.len(),
            model.newest_batch(),
            model.instructions.iter().filter(|instruction| instruction.settlement_transaction.is_some()).count(),
        )
    };
    if world.first_violation_at().is_none() {
        Box::pin(SharedKeyDesks::new(&world, &venue, zone).run_stopped_payment_scenarios(options.injects_faults)).await;
    }
    let stopped = cluster.stopped_nodes();
    venue.with_current_incarnation(|incarnation| incarnation.cluster.shut_down());
    sleep(Duration::from_millis(1)).await;
    if world.first_violation_at().is_none() && world.chance(ROTATIONS_PER_MILLE) {
        Box::pin(super::rotations::run(&world, &options, zone)).await;
    }
    SeedReport {
        operation_count: operations,
        acknowledged_count: acknowledged,
        batch_count: batches,
        stopped_nodes: stopped,
        ..SeedReport::from_artifacts(&options, artifacts)
    }
}

/// Starts the desks, publishes the asset descriptions, applies the desk settings, and gives some firms a small balance.
async fn prepare_day(users: &DeskUsers, zone: &str, is_private: bool) -> Option<()> {
    for desk in &users.desks {
        desk.start().await;
        while !desk.has_started() {
            sleep(Duration::from_millis(20)).await;
        }
    }
    for symbol in SYMBOLS {
        let description = AssetDescription { asset: asset(symbol), name: symbol.parse().ok()?, decimals: DECIMALS };
        let describe = users
            .desk_of(Trader::Bank)
            .call(|engine| async move { engine.direct_sender().describe_asset(&description).await });
        describe.await?.ok()?;
    }
    let (party, tolerance) = DEFAULT_TOLERANCE;
    let group = IN_HOUSE_TRADERS.map(|trader| trader.name().to_owned()).to_vec();
    for desk in &users.desks {
        let settings = DaySettings {
            time_zone: Some(zone.to_owned()),
            approval_above: Some(vec![APPROVAL_THRESHOLD.to_string()]),
            tolerances: Some(vec![CashTolerance { party: party.name().to_owned(), amount: tolerance.to_string() }]),
            netting_groups: (is_private && users.allows_multilateral_netting).then(|| vec![group.clone()]),
            ..DaySettings::default()
        };
        desk.call(|engine| async move { engine.instruction_service().change_settings(&settings, false).await })
            .await?
            .ok()?;
    }
    let funds = [Amount { symbol: CASH, minor_units: 30_000 }, Amount { symbol: BOND, minor_units: 500 }];
    let funded =
        FIRMS.into_iter().flat_map(|trader| funds.map(|amount| (trader, amount))).filter(|_| users.rng.chance(600));
    join_all(funded.map(|(trader, amount)| users.fund(trader, amount))).await;
    Some(())
}

/// Starts random scenarios until the virtual time `until`, without waiting for them to finish.
async fn spawn_scenarios(users: &DeskUsers, until: Duration) -> Vec<tokio::task::JoinHandle<()>> {
    let (mut scenarios, pause_max) =
        (vec![tokio::spawn(users.clone().queue_large_payment())], users.rng.between(1_200..=3_000));
    while users.world.now() < until {
        scenarios.push(tokio::spawn(Box::pin(users.clone().run_random_scenario())));
        sleep(Duration::from_millis(users.rng.between(0..=pause_max))).await;
    }
    scenarios
}

async fn poll_ledger(users: DeskUsers) {
    loop {
        sleep(READ_INTERVAL).await;
        drop(users.model());
    }
}
