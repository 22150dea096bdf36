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
use super::venue::SettlementVenue;
use crate::rng::SeededRng;
use crate::sim::fault::SimFault;
use crate::sim::nemesis::{FaultSchedule, ScheduledFault, SimNemesis};
use crate::sim::options::SimulationOptions;
use crate::sim::provers::Provers;
use crate::sim::world::{Simulation, TraceEvent};

/// The cluster faults that desk simulations inject. Each has a distinct effect on the cluster's clients.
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
const FAULT_KIND_PER_MILLE: u32 = 600;
/// Time between two faults, in milliseconds.
const PAUSE_MILLIS: RangeInclusive<u64> = 100..=3_500;
/// The range of outages that exceed the minimum history retention period, in milliseconds.
const LONG_OUTAGE_MILLIS: RangeInclusive<u64> = KEEP_HISTORY_MS_MIN + 1_000..=2 * KEEP_HISTORY_MS_MIN;

#[derive(Debug, Clone)]
pub(super) struct DeskNemesis {
    world: Simulation,
    venue: SettlementVenue,
    desks: Vec<DeskHost>,
    /// The network addresses of the desks and the wallet.
    addresses: Vec<Address>,
    options: SimulationOptions,
    schedule: FaultSchedule,
}

impl DeskNemesis {
    pub(super) fn new(
        world: &Simulation,
        venue: &SettlementVenue,
        desks: &[DeskHost],
        wallet: &DeskHost,
        options: &SimulationOptions,
        schedule: &FaultSchedule,
    ) -> Self {
        let addresses = desks.iter().chain([wallet]).map(|host| host.address().clone()).collect();
        let (world, venue, options, schedule) = (world.clone(), venue.clone(), options.clone(), schedule.clone());
        Self { world, venue, desks: desks.to_vec(), addresses, options, schedule }
    }

    /// Injects faults until the virtual time `until`, and then repairs the cluster and restarts the desks.
    pub(super) async fn run(self, until: Duration) {
        let rng = self.world.fork();
        let desk_faults = SimFault::value_variants().iter().copied().filter(|kind| kind.affects_desks());
        let suitable = desk_faults
            .chain(CLUSTER_FAULTS)
            .filter(|kind| !self.options.runs_settlement_day || kind.applies_to_settlement_day());
        let drawn = suitable.filter(|_| rng.chance(FAULT_KIND_PER_MILLE)).collect();
        let kinds: Vec<SimFault> =
            if self.options.fault_kinds.is_empty() { drawn } else { self.options.fault_kinds.clone() };
        let skipped_faults: &BTreeSet<usize> = &self.options.skipped_faults;
        for number in 0.. {
            sleep(Duration::from_millis(rng.between(PAUSE_MILLIS))).await;
            if self.world.now() >= until {
                break;
            }
            let (kind, own_rng) = (rng.pick(&kinds).copied(), rng.fork());
            let Some(kind) = kind.filter(|_| !skipped_faults.contains(&number)) else { continue };
            self.schedule.lock().push(ScheduledFault { number, started_at: self.world.now(), kind });
            self.world.record(&TraceEvent::Fault(&format!("{kind:?}")));
            if self.inject(kind, own_rng, until) {
                self.world.count_fault(&format!("{kind:?}"));
            }
        }
        self.cluster_nemesis().repair_all().await;
        for desk in &self.desks {
            desk.task_group().into_iter().for_each(|group| group.go_on());
            desk.start().await;
        }
    }

    fn cluster_nemesis(&self) -> SimNemesis {
        let (network, cluster) = self
            .venue
            .with_current_incarnation(|incarnation| (incarnation.network.clone(), incarnation.cluster.clone()));
        let provers = Provers::new(&self.world, &network, &cluster);
        SimNemesis::new(&self.world, &network, &cluster, &provers, &self.addresses, &self.options, &self.schedule)
    }

    /// Injects one fault. Returns whether it took effect immediately.
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other faults are the cluster's")]
    fn inject(&self, kind: SimFault, rng: SeededRng, until: Duration) -> bool {
        let Some(desk) = rng.pick(&self.desks) else { return false };
        let brief = Duration::from_millis(rng.between(1..=1_500));
        let long = Duration::from_millis(rng.between(LONG_OUTAGE_MILLIS));
        match kind {
            SimFault::CrashDesk => self.crash_after_polls(desk, rng.between(0..=400), brief),
            SimFault::PauseDesk => restart(desk, long, |_| {}),
            SimFault::StallDesk => stall_desk(desk, if rng.chance(400) { long } else { brief }),
            SimFault::NewJournal => restart(desk, brief, DeskHost::request_new_journal),
            SimFault::LoseDeskDisk => restart(desk, brief, DeskHost::lose_disk),
            SimFault::RollBackDeskDisk => restart(desk, brief, DeskHost::roll_back_disk),
            SimFault::Restore => self.restore(rng, until),
            SimFault::ChangeHistory => {
                let retention_periods =
                    [Some(KEEP_HISTORY_MS_MIN), Some(KEEP_HISTORY_MS_MIN), Some(3 * KEEP_HISTORY_MS_MIN), None];
                self.configure(rng.pick(&retention_periods).copied().map(ConfigurationChange::KeepHistory))
            }
            SimFault::RaiseProtocol => {
                let replica = self.venue.with_current_incarnation(|incarnation| incarnation.cluster.replicas().pop());
                let next = replica.and_then(|(_, replica)| replica.state().configuration().protocol.next());
                self.configure(next.filter(|next| *next <= Protocol::NEWEST).map(ConfigurationChange::RaiseProtocol))
            }
            _ => self.cluster_nemesis().inject_one(kind, rng, until),
        }
    }

    /// Crashes a desk after its tasks have been polled `polls` more times, so that the crash can happen at any await
    /// point.
    fn crash_after_polls(&self, desk: &DeskHost, polls: u64, downtime: Duration) -> bool {
        let Some(group) = desk.task_group().filter(|group| group.stand_still_after(polls)) else { return false };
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

    /// Takes a backup in the background, and restores the cluster from it after a random delay.
    fn restore(&self, rng: SeededRng, until: Duration) -> bool {
        let Self { world, venue, .. } = self.clone();
        drop(tokio::spawn(async move {
            let from = venue
                .with_current_incarnation(|incarnation| rng.pick(&incarnation.cluster.nodes()).copied())
                .filter(|_| !venue.has_backup())?;
            venue.back_up(from).await?;
            sleep(Duration::from_millis(rng.between(0..=8_000))).await;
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

/// Crashes a desk, calls `change` on its machine, and restarts the desk after `downtime`. Returns false if the desk was
/// not running.
fn restart(desk: &DeskHost, downtime: Duration, change: impl FnOnce(&DeskHost)) -> bool {
    let has_crashed = desk.crash();
    if has_crashed {
        change(desk);
        desk.start_after(downtime);
    }
    has_crashed
}

fn stall_desk(desk: &DeskHost, pause: Duration) -> bool {
    let Some(group) = desk.task_group().filter(seams::TaskGroup::stand_still) else { return false };
    drop(tokio::spawn(async move {
        sleep(pause).await;
        group.go_on();
    }));
    true
}
