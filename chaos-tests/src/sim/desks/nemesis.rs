//! Injects desk faults and desk operators' mistakes, along with some cluster faults.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use clap::ValueEnum;
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use ledger::protocol::Protocol;
use seams::Address;
use tokio::time::sleep;

use super::hosts::DeskHost;
use super::venue::Venue;
use crate::rng::{SeededRng, lock};
use crate::sim::fault::SimFault;
use crate::sim::nemesis::{FaultSchedule, ScheduledFault, SimNemesis};
use crate::sim::options::SimulationOptions;
use crate::sim::provers::Provers;
use crate::sim::world::{Simulation, TraceEvent};

/// The faults of a cluster that its clients can tell apart.
const CLUSTER_FAULTS: [SimFault; 8] = [
    SimFault::CrashNode,
    SimFault::CrashLeader,
    SimFault::CrashAll,
    SimFault::StallNode,
    SimFault::Partition,
    SimFault::CutOneWay,
    SimFault::ChangeWeather,
    SimFault::ChangeHistory,
];
/// Probability that a seed uses a kind of fault, in thousandths.
const KIND_PER_MILLE: u32 = 600;
/// Time between two faults, in milliseconds.
const PAUSE_MILLIS: RangeInclusive<u64> = 100..=3_500;
/// The range of outages that exceed the minimum history retention period, in milliseconds.
const LONG_OUTAGE_MILLIS: RangeInclusive<u64> = KEEP_HISTORY_MS_MIN + 1_000..=2 * KEEP_HISTORY_MS_MIN;

#[derive(Debug, Clone)]
pub(super) struct DeskNemesis {
    world: Simulation,
    venue: Venue,
    desks: Vec<DeskHost>,
    /// The addresses of desks and wallet.
    addresses: Vec<Address>,
    options: SimulationOptions,
    schedule: FaultSchedule,
}

impl DeskNemesis {
    pub(super) fn new(
        world: &Simulation,
        venue: &Venue,
        desks: &[DeskHost],
        wallet: &DeskHost,
        options: &SimulationOptions,
        schedule: &FaultSchedule,
    ) -> Self {
        let addresses = desks.iter().chain([wallet]).map(|host| host.address().clone()).collect();
        let (world, venue, options, schedule) = (world.clone(), venue.clone(), options.clone(), schedule.clone());
        Self { world, venue, desks: desks.to_vec(), addresses, options, schedule }
    }

    /// Causes faults until this virtual time, then repairs everything.
    pub(super) async fn run(self, until: Duration) {
        let dice = self.world.branch();
        let of_desks = SimFault::value_variants().iter().copied().filter(|kind| kind.affects_desks());
        let suitable = of_desks.chain(CLUSTER_FAULTS).filter(|kind| !self.options.day || kind.suits_a_day());
        let drawn = suitable.filter(|_| dice.chance(KIND_PER_MILLE)).collect();
        let kinds: Vec<SimFault> = if self.options.kinds.is_empty() { drawn } else { self.options.kinds.clone() };
        let left_out: &BTreeSet<usize> = &self.options.left_out;
        for number in 0.. {
            sleep(Duration::from_millis(dice.between(PAUSE_MILLIS))).await;
            if self.world.now() >= until {
                break;
            }
            let (kind, own_dice) = (dice.pick(&kinds).copied(), dice.branch());
            let Some(kind) = kind.filter(|_| !left_out.contains(&number)) else { continue };
            lock(&self.schedule).push(ScheduledFault { number, at: self.world.now(), kind });
            self.world.record(&TraceEvent::Fault(&format!("{kind:?}")));
            if self.cause(kind, own_dice, until) {
                self.world.count_fault(&format!("{kind:?}"));
            }
        }
        self.of_the_cluster().repair().await;
        for desk in &self.desks {
            desk.group().into_iter().for_each(|group| group.go_on());
            desk.start().await;
        }
    }

    fn of_the_cluster(&self) -> SimNemesis {
        let (network, cluster) = self.venue.present(|era| (era.network.clone(), era.cluster.clone()));
        let provers = Provers::new(&self.world, &network, &cluster);
        SimNemesis::new(&self.world, &network, &cluster, &provers, &self.addresses, &self.options, &self.schedule)
    }

    /// Injects one fault. Returns whether it took effect immediately.
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other faults are the cluster's")]
    fn cause(&self, kind: SimFault, dice: SeededRng, until: Duration) -> bool {
        let Some(desk) = dice.pick(&self.desks) else { return false };
        let brief = Duration::from_millis(dice.between(1..=1_500));
        let long = Duration::from_millis(dice.between(LONG_OUTAGE_MILLIS));
        match kind {
            SimFault::CrashDesk => self.crash_in_turn(desk, dice.between(0..=400), brief),
            SimFault::PauseDesk => restart(desk, long, |_| {}),
            SimFault::StallDesk => stall(desk, if dice.chance(400) { long } else { brief }),
            SimFault::NewJournal => restart(desk, brief, DeskHost::ask_for_new_journal),
            SimFault::LoseDeskDisk => restart(desk, brief, DeskHost::lose_disk),
            SimFault::RollBackDeskDisk => restart(desk, brief, DeskHost::roll_back_disk),
            SimFault::Restore => self.restore(dice, until),
            SimFault::ChangeHistory => {
                let times = [Some(KEEP_HISTORY_MS_MIN), Some(KEEP_HISTORY_MS_MIN), Some(3 * KEEP_HISTORY_MS_MIN), None];
                self.configure(dice.pick(&times).copied().map(ConfigurationChange::KeepHistory))
            }
            SimFault::RaiseProtocol => {
                let replica = self.venue.present(|era| era.cluster.replicas().pop());
                let next = replica.and_then(|(_, replica)| replica.state().configuration().protocol.next());
                self.configure(next.filter(|next| *next <= Protocol::NEWEST).map(ConfigurationChange::RaiseProtocol))
            }
            _ => self.of_the_cluster().cause_one(kind, dice, until),
        }
    }

    /// Crashes a desk after its tasks have been polled `polls` more times, so that the crash can happen at any await
    /// point.
    fn crash_in_turn(&self, desk: &DeskHost, turns: u64, downtime: Duration) -> bool {
        let Some(group) = desk.group().filter(|group| group.stand_still_after(turns)) else { return false };
        let (desk, world) = (desk.clone(), self.world.clone());
        drop(tokio::spawn(async move {
            for _ in 0..200 {
                if !group.stands_still() {
                    sleep(Duration::from_millis(5)).await;
                }
            }
            if group.running() > 0 && restart(&desk, downtime, |_| {}) {
                world.count_fault("CrashDesk");
            }
        }));
        false
    }

    /// Takes a backup now, and restores it a while later.
    fn restore(&self, dice: SeededRng, until: Duration) -> bool {
        let Self { world, venue, .. } = self.clone();
        drop(tokio::spawn(async move {
            let from = venue.present(|era| dice.pick(&era.cluster.nodes()).copied()).filter(|_| !venue.has_backup())?;
            venue.back_up(from).await?;
            sleep(Duration::from_millis(dice.between(0..=8_000))).await;
            (world.now() < until).then(|| venue.restore())??;
            world.count_fault("Restore");
            Some(())
        }));
        false
    }

    fn configure(&self, change: Option<ConfigurationChange>) -> bool {
        let Self { world, venue, .. } = self.clone();
        drop(tokio::spawn(async move {
            venue.configure(change?).await?;
            world.count_fault("a change of the configuration");
            Some(())
        }));
        false
    }
}

/// Crashes a desk, changes something while it is down, and starts it later. Returns false if it was not running.
fn restart(desk: &DeskHost, downtime: Duration, change: impl FnOnce(&DeskHost)) -> bool {
    let has_crashed = desk.crash();
    if has_crashed {
        change(desk);
        desk.start_after(downtime);
    }
    has_crashed
}

fn stall(desk: &DeskHost, pause: Duration) -> bool {
    let Some(group) = desk.group().filter(seams::TaskGroup::stand_still) else { return false };
    drop(tokio::spawn(async move {
        sleep(pause).await;
        group.go_on();
    }));
    true
}
