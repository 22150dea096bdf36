//! Injects prover, operator and archive faults, mixed with ordinary cluster faults.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use ledger::governance::GovernedSettings;
use ledger::signature::SigningKey;
use node::gateway::ConfigureFault;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{CopyCorruption, ObjectDamage, RunMode, SimArchive, StoreCondition};
use crate::check::Property;
use crate::rng::SeededRng;
use crate::sim::fault::SimFault;
use crate::sim::nemesis::{FaultSchedule, ScheduledFault, SimNemesis};
use crate::sim::options::SimulationOptions;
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
        // Each prover, and each kind of archive fault, has only one active fault at a time.
        let provers: Vec<(usize, Arc<Mutex<()>>)> =
            (0..self.archive.provers.count()).map(|it| (it, Arc::default())).collect();
        let (mut archive_locks, mut faults) = (BTreeMap::<String, Arc<Mutex<()>>>::new(), JoinSet::new());
        // Start the backup process after a random delay, so that the archive has to backfill its log.
        let (starting, delay) = (self.archive.clone(), self.outage_duration());
        faults.spawn(async move {
            sleep(delay).await;
            starting.primary.set_mode(RunMode::Continuous);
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
            let is_prover_fault = matches!(kind, SimFault::ReplaceProverKey | SimFault::EraseProver);
            let (prover, busy) = (
                *prover,
                if is_prover_fault { busy } else { &*archive_locks.entry(format!("{kind:?}")).or_default() },
            );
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
            if cluster.has_governors() {
                if cluster.edit_governed_settings(|settings| apply_to_settings(&change, settings)).await.is_some() {
                    return;
                }
            } else if let Some((group, replica)) = cluster.random_running_node().and_then(|id| cluster.replica(id)) {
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

    #[expect(clippy::wildcard_enum_match_arm, reason = "the cluster's nemesis injects all other faults")]
    async fn inject(&self, kind: SimFault, prover: usize) {
        match kind {
            SimFault::InterruptArchive => self.interrupt_archive().await,
            SimFault::CorruptCopies => self.corrupt_copies().await,
            SimFault::DamageArchive => self.damage_archive().await,
            SimFault::SecondRepository => self.run_second_repository().await,
            SimFault::ReplaceProverKey => self.replace_key(prover).await,
            _ => {
                self.archive.world.tally("a prover loses its disk");
                self.archive.provers.with_setup(prover, |setup| setup.replace_disk(None));
                self.restart(prover, self.outage_duration()).await;
            }
        }
    }

    /// Returns a random outage duration, which is either short or longer than the retention period.
    fn outage_duration(&self) -> Duration {
        let millis = if self.rng.chance(250) { KEEP_HISTORY_MS_MIN..=2 * KEEP_HISTORY_MS_MIN } else { 1..=3_000 };
        Duration::from_millis(self.rng.between(millis))
    }

    async fn restart(&self, prover: usize, downtime: Duration) {
        self.archive.provers.stop(prover).await;
        sleep(downtime).await;
        self.archive.provers.start(prover).await;
    }

    async fn interrupt_archive(&self) {
        self.archive.world.tally("the archive is interrupted");
        let process = &self.archive.primary;
        match self.rng.between(0..=4) {
            0 => process.set_storage_condition(StoreCondition::Unavailable),
            1 => process.set_storage_condition(StoreCondition::Refusing),
            2 => process.set_storage_condition(StoreCondition::LosingResponses),
            _ => process.set_mode(RunMode::Stopped),
        }
        sleep(self.outage_duration()).await;
        process.set_storage_condition(StoreCondition::Healthy);
        process.set_mode(RunMode::Continuous);
    }

    async fn corrupt_copies(&self) {
        let corruption = if self.rng.chance(500) { CopyCorruption::Signatures } else { CopyCorruption::RandomBits };
        self.archive.corrupt_copies(self.rng.pick(&self.archive.cluster.nodes()).map(|id| (*id, corruption)));
        sleep(2 * self.outage_duration()).await;
        self.archive.corrupt_copies(None);
    }

    /// Damages objects that no node can replace. Attestation and pruning must continue.
    async fn damage_archive(&self) {
        let SimArchive { world, cluster, primary, .. } = &self.archive;
        let first_retained = cluster.replicas().iter().map(|(_, it)| it.state().earliest_evidence_batch()).min();
        let last = self.rng.between(0..=first_retained.unwrap_or(1) - 1);
        let damage = if self.rng.chance(500) { ObjectDamage::Lost } else { ObjectDamage::Corrupt };
        if !primary.damage_log(self.rng.between(0..=last)..=last, damage).await.is_empty() {
            world.tally("old objects are damaged");
            sleep(3 * self.outage_duration()).await;
            primary.restore_damaged_objects();
        }
    }

    /// Runs the second repository, unless it would be the first to confirm a batch, and thus become the archive.
    async fn run_second_repository(&self) {
        let SimArchive { world, cluster, secondary, .. } = &self.archive;
        if cluster.replicas().iter().any(|(_, replica)| replica.state().coverage().archive_id.is_some()) {
            world.tally("a second repository retains the log");
            secondary.set_mode(if self.rng.chance(300) { RunMode::Once } else { RunMode::Continuous });
            sleep(2 * self.outage_duration()).await;
            secondary.set_mode(RunMode::Stopped);
        }
    }

    async fn replace_key(&self, prover: usize) {
        let Self { archive: SimArchive { world, cluster, provers, .. }, rng, .. } = self;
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

#[expect(clippy::wildcard_enum_match_arm, reason = "the run makes no other changes under governors")]
fn apply_to_settings(change: &ConfigurationChange, settings: &mut GovernedSettings) {
    match change {
        ConfigurationChange::AddProvers(keys) => settings.provers.keys.extend(keys),
        ConfigurationChange::RemoveProvers(keys) => settings.provers.keys.retain(|key| !keys.contains(key)),
        ConfigurationChange::KeepHistory(period_ms) => settings.keep_history_ms = *period_ms,
        other => unreachable!("{other:?} is used only before governors are appointed"),
    }
}
