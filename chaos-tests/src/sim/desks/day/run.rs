//! Runs one seed of a settlement day, from beginning to end.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use desk_engine::{CashTolerance, DaySettings};
use futures::future::join_all;
use ledger::entry::KEEP_HISTORY_MS_MIN;
use ledger::protocol::Protocol;
use ledger::{AssetDescription, LogTime};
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
use crate::sim::desks::run::{RECOVERY_TIMEOUT, draw_cluster};
use crate::sim::desks::venue::Venue;
use crate::sim::options::SimulationOptions;
use crate::sim::privacy;
use crate::sim::run::{RunArtifacts, SeedReport};
use crate::sim::world::Simulation;

/// Virtual time of one step.
const STEP_DURATION: Duration = Duration::from_millis(750);
/// The virtual time by which the setup of the day has finished.
const OPENING_TIME: Duration = Duration::from_secs(5);
/// The interval at which the model reads the ledger, which limits how precisely it knows settlement times.
const READ_INTERVAL: Duration = Duration::from_millis(100);
/// The share of seeds that end with key rotations.
const ROTATIONS_PER_MILLE: u32 = 333;
/// Time zones, each with the number of minutes by which the start of its second day precedes the simulator's default
/// start time.
const TIME_ZONES: [(&str, u64); 3] = [("America/Los_Angeles", 0), ("UTC", 480), ("Asia/Kathmandu", 825)];

pub(in crate::sim) async fn run(options: SimulationOptions, artifacts: &RunArtifacts) -> SeedReport {
    let world = artifacts.world.get_or_init(|| Simulation::new(options.seed, options.trace_printed)).clone();
    let (zone, minutes) = world.pick(&TIME_ZONES).copied().unwrap_or(TIME_ZONES[0]);
    let until = OPENING_TIME + STEP_DURATION * options.steps;
    let midnight = world.pause(&(OPENING_TIME + (until - OPENING_TIME) / 3..=until));
    world.set_calendar_back(Duration::from_secs(minutes * 60) + midnight);
    let keep_history_ms = world.chance(300).then_some(KEEP_HISTORY_MS_MIN);
    let venue =
        Venue::open(&world, ClusterOptions { protocol: Protocol::NEWEST, keep_history_ms, ..draw_cluster(&world) })
            .await;
    let (cluster, observations) = venue.present(|era| (era.cluster.clone(), era.observations.clone()));
    if options.private {
        privacy::make_private(cluster.clone(), Duration::ZERO).await;
    }
    let second_day = LogTime::from_unix_millis(EPOCH_MILLIS.unsigned_abs() - minutes * 60_000);
    let model = DayModel::new(&world, observations.clone(), (midnight, second_day), keep_history_ms.is_some());
    let clerks = DeskUsers {
        world: world.clone(),
        dice: world.branch(),
        desks: [
            DeskHost::new(&world, &venue, "house", &IN_HOUSE_TRADERS),
            DeskHost::new(&world, &venue, "bob", &[Trader::Bob, Trader::Bank]),
        ],
        wallet: DeskHost::new(&world, &venue, "wallet", &[Trader::Bank]),
        may_net_all: !options.private || world.chance(500),
        model: Arc::new(Mutex::new(model)),
    };
    let is_prepared =
        timeout(RECOVERY_TIMEOUT, Box::pin(prepare(&clerks, zone, options.private))).await == Ok(Some(()));
    clerks
        .model()
        .check(Property::Recovery, is_prepared, || "the day cannot be prepared before the first fault".to_owned());
    if is_prepared {
        let nemesis = DeskNemesis::new(&world, &venue, &clerks.desks, &clerks.wallet, &options, &artifacts.schedule);
        let faults = options.faults.then(|| tokio::spawn(nemesis.run(until)));
        let reader = tokio::spawn(read_for_ever(clerks.clone()));
        let mut scenes = work(&clerks, until).await;
        scenes.extend(faults);
        let closing = async {
            let have_ended = join_all(scenes).await.iter().all(Result::is_ok);
            clerks
                .model()
                .check(Property::NoUnexpectedExits, have_ended, || "the simulator itself panicked".to_owned());
            if world.violated().is_none() {
                clerks.close().await;
            }
        };
        let has_closed = timeout(RECOVERY_TIMEOUT, Box::pin(closing)).await.is_ok();
        clerks.model().check(Property::Recovery, has_closed, || {
            format!("a desk does not answer {RECOVERY_TIMEOUT:?} after the last fault")
        });
        reader.abort();
    }
    if !clerks.may_net_all {
        privacy::check_counterparties(&world, &observations);
    }
    clerks.desks.iter().for_each(|host| _ = host.crash());
    let (operations, batches, acknowledged) = {
        let model = clerks.model();
        (
            model.dossiers.len(),
            model.newest_batch(),
            model.dossiers.iter().filter(|dossier| dossier.settled_in.is_some()).count(),
        )
    };
    if world.violated().is_none() {
        Box::pin(SharedKeyDesks::new(&world, &venue, zone).play(options.faults)).await;
    }
    let stopped = cluster.stopped();
    venue.present(|era| era.cluster.end());
    sleep(Duration::from_millis(1)).await;
    if world.violated().is_none() && world.chance(ROTATIONS_PER_MILLE) {
        Box::pin(super::rotations::run(&world, &options, zone)).await;
    }
    SeedReport { operations, acknowledged, batches, stopped, ..SeedReport::of(&options, artifacts) }
}

/// Starts the desks, describes the assets, applies the settings, and gives some firms a small balance.
async fn prepare(clerks: &DeskUsers, zone: &str, is_private: bool) -> Option<()> {
    for desk in &clerks.desks {
        desk.start().await;
        while !desk.has_started() {
            sleep(Duration::from_millis(20)).await;
        }
    }
    for symbol in SYMBOLS {
        let description = AssetDescription { asset: asset(symbol), name: symbol.parse().ok()?, decimals: DECIMALS };
        let describe =
            clerks.desk_of(Trader::Bank).ask(|engine| async move { engine.direct().describe(&description).await });
        describe.await?.ok()?;
    }
    let (party, tolerated) = DEFAULT_TOLERANCE;
    let group = IN_HOUSE_TRADERS.map(|trader| trader.name().to_owned()).to_vec();
    for desk in &clerks.desks {
        let settings = DaySettings {
            time_zone: Some(zone.to_owned()),
            approval_above: Some(vec![APPROVAL_THRESHOLD.to_string()]),
            tolerances: Some(vec![CashTolerance { party: party.name().to_owned(), amount: tolerated.to_string() }]),
            netting_groups: (is_private && clerks.may_net_all).then(|| vec![group.clone()]),
            ..DaySettings::default()
        };
        desk.ask(|engine| async move { engine.day().change_settings(&settings, false).await }).await?.ok()?;
    }
    let funds = [Amount { symbol: CASH, units: 30_000 }, Amount { symbol: BOND, units: 500 }];
    let funded =
        FIRMS.into_iter().flat_map(|trader| funds.map(|amount| (trader, amount))).filter(|_| clerks.dice.chance(600));
    join_all(funded.map(|(trader, amount)| clerks.fund(trader, amount))).await;
    Some(())
}

/// Starts random scenarios until the virtual time `until`, without waiting for them to finish.
async fn work(clerks: &DeskUsers, until: Duration) -> Vec<tokio::task::JoinHandle<()>> {
    let (mut scenes, pause_max) = (vec![tokio::spawn(clerks.clone().queue())], clerks.dice.between(1_200..=3_000));
    while clerks.world.now() < until {
        scenes.push(tokio::spawn(Box::pin(clerks.clone().act())));
        sleep(Duration::from_millis(clerks.dice.between(0..=pause_max))).await;
    }
    scenes
}

async fn read_for_ever(clerks: DeskUsers) {
    loop {
        sleep(READ_INTERVAL).await;
        drop(clerks.model());
    }
}
