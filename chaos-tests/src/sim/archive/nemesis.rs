//! Injects prover, operator and archive faults, mixed with ordinary cluster faults.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use ledger::signature::SigningKey;
use node::gateway::ConfigureFault;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{SimArchive, StoreCondition};
use crate::check::Property;
use crate::rng::SeededRng;
use crate::sim::fault::SimFault;
use crate::sim::nemesis::{FaultSchedule, ScheduledFault, SimNemesis};
use crate::sim::options::SimulationOptions;
use crate::sim::provers::Provers;
use crate::sim::world::TraceEvent;

/// The probability, in thousandths, that a seed enables a given kind of cluster fault.
const FAULT_KIND_PER_MILLE: u32 = 300;
/// The weight of each prover or archive fault in the random choice, relative to a cluster fault.
const ARCHIVE_FAULT_WEIGHT: usize = 3;
/// The time between two faults, in milliseconds.
const FAULT_INTERVAL_MS: RangeInclusive<u64> = 100..=3_000;
/// The timeout of one attempt at a configuration change, and the maximum number of attempts.
const CONFIGURE_RETRY_POLICY: (Duration, usize) = (Duration::from_secs(2), 1_000);

#[derive(Debug, Clone)]
pub(super) struct ArchiveNemesis {
    pub(super) archive: SimArchive,
    pub(super) provers: Provers,
    pub(super) required_provers: usize,
    pub(super) rng: SeededRng,
}

impl ArchiveNemesis {
    /// Injects faults until the virtual time `until`. Then repairs the cluster, and waits for the remaining prover and
    /// archive faults to finish.
    pub(super) async fn run(
        &self,
        cluster_nemesis: SimNemesis,
        options: &SimulationOptions,
        schedule: &FaultSchedule,
        until: Duration,
    ) {
        let (world, rng) = (&self.archive.world, &self.rng);
        let weight = |kind: SimFault| match kind.needs_archive() {
            true => ARCHIVE_FAULT_WEIGHT,
            false => usize::from(kind.applies_to_any_cluster() && rng.chance(FAULT_KIND_PER_MILLE)),
        };
        let drawn = SimFault::value_variants().iter().flat_map(|kind| vec![*kind; weight(*kind)]).collect();
        let kinds: Vec<SimFault> = if options.fault_kinds.is_empty() { drawn } else { options.fault_kinds.clone() };
        // each prover and the archive can have only one active fault at a time
        let provers: Vec<(usize, Arc<Mutex<()>>)> = (0..self.provers.count()).map(|it| (it, Arc::default())).collect();
        let (archive, mut faults) = (Arc::new(Mutex::new(())), JoinSet::new());
        // Start the backup process after a random delay, so that the archive has to backfill its log.
        let (starting, delay) = (self.archive.clone(), self.outage_duration());
        faults.spawn(async move {
            sleep(delay).await;
            starting.set_running(true);
        });
        for number in 0.. {
            sleep(Duration::from_millis(rng.between(FAULT_INTERVAL_MS))).await;
            if world.now() >= until {
                break;
            }
            let (drawn, nemesis) = (rng.pick(&kinds).zip(rng.pick(&provers)), Self { rng: rng.fork(), ..self.clone() });
            let Some((&kind, (prover, busy))) = drawn.filter(|_| !options.skipped_faults.contains(&number)) else {
                continue;
            };
            schedule.lock().push(ScheduledFault { number, started_at: world.now(), kind });
            world.record(&TraceEvent::Fault(&format!("{kind:?}")));
            let (prover, busy) = (*prover, if kind == SimFault::InterruptArchive { &archive } else { busy });
            if kind.needs_archive() {
                let Ok(busy) = Arc::clone(busy).try_lock_owned() else { continue };
                faults.spawn(async move {
                    nemesis.inject(kind, prover).await;
                    drop(busy);
                });
            } else if !cluster_nemesis.clone().inject_one(kind, nemesis.rng, until) {
                continue;
            }
            world.count_fault(&format!("{kind:?}"));
        }
        cluster_nemesis.repair_all().await;
        faults.join_all().await;
    }

    /// Retries a configuration change until the ledger has applied it.
    pub(super) async fn configure(&self, change: ConfigurationChange) {
        let SimArchive { world, cluster, .. } = &self.archive;
        for _ in 0..CONFIGURE_RETRY_POLICY.1 {
            if let Some((group, replica)) = cluster.random_running_node().and_then(|id| cluster.replica(id)) {
                let (change, deadline) = (change.clone(), Instant::now() + CONFIGURE_RETRY_POLICY.0);
                let result = group.spawn(async move { replica.configure(change, deadline).await }).await;
                if matches!(result, Ok(Ok(()) | Err(ConfigureFault::NoEffect))) {
                    return;
                }
            }
            sleep(CONFIGURE_RETRY_POLICY.0 / 10).await;
        }
        world.record_violation(Property::Recovery, format!("the ledger does not accept {change:?}"));
    }

    async fn inject(&self, kind: SimFault, prover: usize) {
        if kind == SimFault::InterruptArchive {
            self.interrupt_archive().await;
        } else if kind == SimFault::ReplaceProverKey {
            self.replace_key(prover).await;
        } else {
            self.archive.world.tally("a prover loses its disk");
            self.provers.with_setup(prover, |setup| setup.replace_disk(None));
            self.restart(prover, self.outage_duration()).await;
        }
    }

    /// Returns a random outage duration, which is either short or longer than the retention period.
    fn outage_duration(&self) -> Duration {
        let millis = if self.rng.chance(250) { KEEP_HISTORY_MS_MIN..=2 * KEEP_HISTORY_MS_MIN } else { 1..=3_000 };
        Duration::from_millis(self.rng.between(millis))
    }

    async fn restart(&self, prover: usize, downtime: Duration) {
        self.provers.stop(prover).await;
        sleep(downtime).await;
        self.provers.start(prover).await;
    }

    async fn interrupt_archive(&self) {
        self.archive.world.tally("the archive is interrupted");
        match self.rng.between(0..=4) {
            0 => self.archive.set_storage_condition(StoreCondition::Unavailable),
            1 => self.archive.set_storage_condition(StoreCondition::Refusing),
            2 => self.archive.set_storage_condition(StoreCondition::LosingResponses),
            _ => self.archive.set_running(false),
        }
        sleep(self.outage_duration()).await;
        self.archive.set_storage_condition(StoreCondition::Healthy);
        self.archive.set_running(true);
    }

    async fn replace_key(&self, prover: usize) {
        let Self { archive: SimArchive { world, cluster, .. }, provers, rng, .. } = self;
        let (before, key) = (provers.with_setup(prover, |setup| setup.clone()), SigningKey::from_seed(rng.key_seed()));
        let (old, is_stolen) = (before.options.key.party(), rng.chance(500));
        let add = ConfigurationChange::AddProvers(vec![key.party()]);
        let remove = ConfigurationChange::RemoveProvers(vec![old]);
        // Add the new key before removing the old one, because the ledger refuses to have fewer prover keys than it
        // requires. The exception is a stolen key when only one prover is required, since having no prover keys at all
        // is allowed.
        let adds_first = !is_stolen || self.required_provers > 1;
        if adds_first {
            self.configure(add.clone()).await;
        }
        if is_stolen {
            world.tally("a key is removed while its prover runs");
            self.configure(remove.clone()).await;
            sleep(self.outage_duration()).await;
        }
        if !adds_first {
            self.configure(add).await;
        }
        provers.stop(prover).await;
        let has_attested =
            cluster.replicas().iter().any(|(_, it)| it.state().coverage().proved_batches_by_prover.contains_key(&old));
        let predecessor = (rng.chance(500) && has_attested).then_some(old);
        world.tally(if predecessor.is_some() {
            "a key succeeds another"
        } else {
            "a key starts without a predecessor"
        });
        let checkpoint = provers.newest_checkpoint((prover + usize::from(rng.chance(600))) % provers.count());
        // Sometimes cut the prover off from its peers and the archive, so that resuming from a too recent checkpoint
        // leaves a proof gap.
        let is_isolated = rng.chance(600);
        provers.with_setup(prover, |setup| {
            (setup.options.key, setup.options.previous_key) = (key, predecessor);
            if is_isolated || rng.chance(400) {
                setup.replace_disk(checkpoint);
            }
            if is_isolated {
                (setup.has_peers, setup.archive) = (false, None);
            }
        });
        self.restart(prover, Duration::ZERO).await;
        sleep(self.outage_duration()).await;
        if !is_stolen {
            self.configure(remove).await;
        }
        if is_isolated {
            provers.with_setup(prover, |setup| (setup.has_peers, setup.archive) = (before.has_peers, before.archive));
            self.restart(prover, Duration::ZERO).await;
        }
    }
}
