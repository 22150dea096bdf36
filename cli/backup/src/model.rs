//! A simulation test of backup and restore. It runs the real code on simulated time, and compares the result with a
//! simple model of which points in time must be restorable.
//!
//! The storage fails, hangs and loses responses. Writers are killed, disconnected and duplicated. Clocks jump. Restores
//! run concurrently with retention, with and without write access. The ledger is upgraded and pruned, and another
//! cluster with the same name takes over its addresses. `SERIATIM_SEED` replays one seed, and `SERIATIM_SEEDS` sets the
//! number of seeds.
#![expect(clippy::unwrap_used, reason = "tests")]

mod age;
mod clusters;
mod storage;

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use ledger::Head;
use seams::Clock;
use seams::sync::Mutex;
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{Instant, sleep};

use self::clusters::{ModelCluster, ModelNode};
use self::storage::{AccessRights, ModelStorage};
use crate::guards::{DISABLED, Safeguard};
use crate::readers::PIN_EXPIRY;
use crate::recovery::plan_recovery;
use crate::retention::grace_period;
use crate::writer::LEASE_DURATION;
use crate::{
    BackupEnvironment, BackupJob, BackupPlan, RecoveryTarget, Repository, RepositoryFault, WriterLease,
    restorable_ranges,
};

const MINUTE: Duration = Duration::from_secs(60);
const RETENTION: Duration = Duration::from_secs(3600);
const BACKUP_PLAN: BackupPlan = BackupPlan {
    snapshot_interval: Duration::from_secs(15 * 60),
    log_backup_interval: Duration::from_secs(2 * 60),
    retention: Some(RETENTION),
    log_retention: None,
    scrub_bytes_per_second: 16 << 10,
    replaces_archive: false,
    has_unconfirmed_log_retention: false,
};
const DAY_MS: u64 = 86_400_000;
const START_MS: u64 = 20_000 * DAY_MS;
const CLOCK_JUMP_MS: u64 = 400 * DAY_MS;
const EVENTS_PER_RUN: u64 = 70;

/// Selects which clocks jump during a simulation run. The simulated storage uses the backup process's clock, as a local
/// directory does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClockJumpMode {
    /// The backup process's clock jumps repeatedly, both forward and backward.
    Local,
    /// The ledger's clock jumps forward repeatedly.
    Ledger,
    BothClocksOnce,
    Disabled,
}

#[derive(Debug)]
struct BackupSimulation {
    rng_state: u64,
    started_at: Instant,
    clock_jump_mode: ClockJumpMode,
    /// The writer's clock reading at the start of the simulation, in Unix milliseconds. A clock jump is simulated by
    /// changing this value.
    local_start_ms: u64,
    ledger_start_ms: u64,
    storage: ModelStorage,
    clusters: Vec<ModelCluster>,
    /// The index of the cluster that responds at each endpoint.
    cluster_index_by_endpoint: [Option<usize>; 2],
    should_restore_at_next_snapshot: bool,
    /// Every head that has ever been backed up, keyed by batch number. The test checks the repository against this
    /// reference model.
    restore_points_by_batch: BTreeMap<u64, Head>,
    violations: Vec<String>,
    event_counts: BTreeMap<&'static str, u64>,
}

#[derive(Debug, Clone)]
struct SharedSimulation(Arc<Mutex<BackupSimulation>>);

impl SharedSimulation {
    fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(BackupSimulation {
            rng_state: seed,
            started_at: Instant::now(),
            clock_jump_mode: [ClockJumpMode::Local, ClockJumpMode::Ledger, ClockJumpMode::BothClocksOnce]
                [usize::try_from(seed % 3).unwrap()],
            local_start_ms: START_MS,
            ledger_start_ms: START_MS,
            storage: ModelStorage::new(),
            clusters: vec![ModelCluster::new(0, seed % 4 == 3)],
            cluster_index_by_endpoint: [Some(0); 2],
            should_restore_at_next_snapshot: false,
            restore_points_by_batch: BTreeMap::new(),
            violations: Vec::new(),
            event_counts: BTreeMap::new(),
        })))
    }

    fn new_job(&self, repository: Repository, plan: BackupPlan) -> BackupJob<ModelNode> {
        let environment = BackupEnvironment {
            clock: Arc::new(self.clone()),
            compute: Arc::new(seams::Inline),
            entropy: Arc::new(seams::OsEntropy),
            searches_snapshots: false,
        };
        BackupJob::new(repository, (0..2).map(|endpoint| ModelNode::new(self, endpoint)).collect(), environment, plan)
    }

    fn lock(&self) -> MutexGuard<'_, BackupSimulation> {
        self.0.lock()
    }
}

impl Clock for SharedSimulation {
    fn unix_millis(&self) -> u64 {
        let simulation = self.lock();
        simulation.local_start_ms + simulation.elapsed_ms()
    }
}

impl BackupSimulation {
    /// Returns a pseudo-random number below `bound`, generated with SplitMix64.
    fn random_below(&mut self, bound: u64) -> u64 {
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.rng_state ^ (self.rng_state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[usize::try_from(self.random_below(choices.len().try_into().unwrap())).unwrap()]
    }

    /// Returns the simulated time since the start, unaffected by clock jumps.
    fn elapsed_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis().try_into().unwrap()
    }

    fn count_event(&mut self, event_name: &'static str) {
        *self.event_counts.entry(event_name).or_default() += 1;
    }

    fn check_invariant(&mut self, holds: bool, violation: impl FnOnce() -> String) {
        if !holds {
            self.violations.push(format!("{} after {:?}", violation(), self.started_at.elapsed()));
        }
    }

    /// Returns the heads that must be restorable: the newest head, and every head within the retention period, measured
    /// without clock jumps.
    fn required_restore_points(&self) -> Vec<Head> {
        let is_recent =
            |head: &Head| Duration::from_millis(self.elapsed_ms() - clusters::unskewed_batch_time_ms(head)) < RETENTION;
        let newest = self.restore_points_by_batch.values().last();
        let is_required = |head: &&Head| {
            is_recent(head)
                || self.restore_points_by_batch.get(&(head.batch + 1)).is_some_and(is_recent)
                || Some(*head) == newest
        };
        self.restore_points_by_batch.values().filter(is_required).copied().collect()
    }

    fn jump_clock(&mut self) {
        match self.clock_jump_mode {
            ClockJumpMode::Local => {
                let jumped_ahead_ms = self.local_start_ms + CLOCK_JUMP_MS;
                self.local_start_ms =
                    self.choose(&[jumped_ahead_ms, jumped_ahead_ms, START_MS, START_MS - CLOCK_JUMP_MS]);
            }
            ClockJumpMode::Ledger => self.ledger_start_ms += CLOCK_JUMP_MS,
            ClockJumpMode::BothClocksOnce => {
                (self.local_start_ms, self.ledger_start_ms) = (START_MS + CLOCK_JUMP_MS, START_MS + CLOCK_JUMP_MS);
                self.clock_jump_mode = ClockJumpMode::Disabled;
            }
            ClockJumpMode::Disabled => return,
        }
        self.count_event("leaps");
    }
}

/// Simulates one process of `seriatim backup run`.
async fn run_writer(shared: SharedSimulation, runs_once: bool) {
    let process = storage::start_process(&shared, AccessRights::Writer);
    let started = Instant::now();
    let lease = match WriterLease::acquire(process.repository()).await {
        Ok(lease) => lease,
        Err(RepositoryFault::SecondWriter(_)) => return shared.lock().count_event("second writers refused"),
        Err(_) => return,
    };
    let was_in_time = started.elapsed() < 3 * LEASE_DURATION || !process.has_no_recent_failure();
    shared.lock().check_invariant(was_in_time, || "a successor was locked out".to_owned());
    let job = shared.new_job(lease.repository(), BACKUP_PLAN);
    let fault = if runs_once { job.run_once(&|_, _| {}).await.err() } else { job.run().await.err() };
    if matches!(fault, Some(RepositoryFault::Forked(_))) {
        shared.lock().count_event("other clusters refused");
    } else if matches!(fault, Some(RepositoryFault::SecondWriter(_))) {
        shared.lock().count_event("writers replaced");
    }
    lease.release().await;
}

/// Spawns a writer that is restarted whenever it exits.
fn spawn_supervised_writer(shared: &SharedSimulation) -> JoinHandle<()> {
    let shared = shared.clone();
    spawn_local(async move {
        loop {
            Box::pin(run_writer(shared.clone(), false)).await;
            sleep(MINUTE).await;
        }
    })
}

/// Reads every object that a restore to `target` needs, with pauses that add up to `duration`.
async fn restore(repository: Repository, target: Head, duration: Duration) -> Result<(), String> {
    let describe_fault = |fault: RepositoryFault| fault.to_string();
    let (recovery, pin) =
        plan_recovery(repository, Some(RecoveryTarget::Batch(target.batch)), None).await.map_err(describe_fault)?;
    let (mut head, files) = (*recovery.manifest.head(), recovery.manifest.snapshot_manifest().files());
    for file in files {
        if !duration.is_zero() {
            sleep(duration / u32::try_from(files.len()).unwrap()).await;
        }
        assert_eq!(blake3::hash(&recovery.read_chunk(file, 0).await.map_err(describe_fault)?), file.hash());
    }
    for range in recovery.log_object_batch_ranges.iter().take_while(|(first, _)| *first <= target.batch) {
        for record in recovery.log_object(*range).await.map_err(describe_fault)?.batches {
            if record.head.batch == head.batch + 1 && head.batch < target.batch {
                head = record.head;
            }
        }
    }
    pin.release().await;
    if head == target { Ok(()) } else { Err(format!("it leads to another head, of batch {}", head.batch)) }
}

/// Runs a slow restore to the oldest head within the retention period, so that the restore races with the deletion of
/// expired data.
async fn slow_restore(shared: SharedSimulation, rights: AccessRights, duration: Duration) {
    let Some(target) = shared.lock().required_restore_points().first().copied() else { return };
    let (process, started) = (storage::start_process(&shared, rights), Instant::now());
    let restore_result = restore(process.repository(), target, duration).await;
    let mut simulation = shared.lock();
    let may_fail = rights == AccessRights::ReadOnly && started.elapsed() > grace_period(RETENTION);
    simulation.check_invariant(restore_result.is_ok() || may_fail, || {
        format!("a running restore failed: {restore_result:?}")
    });
    if simulation.required_restore_points().first() != Some(&target) {
        simulation.count_event("restores that outlasted their restore point");
    }
}

/// Checks that the repository lists every head within the retention period as restorable. Also restores the oldest, the
/// newest and a random head, without advancing simulated time.
async fn check_restore_points(shared: &SharedSimulation) {
    let required_restore_points = shared.lock().required_restore_points();
    let (Some(oldest), Some(newest)) = (required_restore_points.first(), required_restore_points.last()) else {
        return;
    };
    let random_point = shared.lock().choose(&required_restore_points);
    let process = storage::start_process(shared, AccessRights::FaultFreeReader);
    let listed_ranges = restorable_ranges(&process.repository()).await.unwrap();
    let is_listed =
        |target: &&Head| listed_ranges.iter().any(|(first, last)| (first.batch..=last.batch).contains(&target.batch));
    let unlisted_count = required_restore_points.len() - required_restore_points.iter().filter(is_listed).count();
    shared.lock().check_invariant(unlisted_count == 0, || {
        format!("one of the restore points is lost, with {unlisted_count} missing from the list")
    });
    for target in [*oldest, random_point, *newest] {
        let restore_result = restore(process.repository(), target, Duration::ZERO).await;
        shared
            .lock()
            .check_invariant(restore_result.is_ok(), || format!("batch {} is lost: {restore_result:?}", target.batch));
    }
}

fn inject_random_event(shared: &SharedSimulation, writer: &mut JoinHandle<()>, others: &mut Vec<JoinHandle<()>>) {
    let mut simulation = shared.lock();
    let fault_ends_at = Instant::now() + MINUTE * simulation.choose(&[1, 2, 3]);
    match simulation.random_below(24) {
        0 | 1 => simulation.storage.flaky_until = fault_ends_at,
        2 => simulation.storage.outage_until = fault_ends_at,
        3 | 4 => {
            writer.abort();
            *writer = spawn_supervised_writer(shared);
        }
        event @ 5..=7 => {
            if event > 5 {
                simulation.storage.disconnect_writer(fault_ends_at);
            }
            others.push(spawn_local(Box::pin(run_writer(shared.clone(), true))));
        }
        8 | 9 => others.push(spawn_local(slow_restore(shared.clone(), AccessRights::ReadOnly, 20 * MINUTE))),
        10 => {
            let duration = MINUTE * simulation.choose(&[10, 100]);
            others.push(spawn_local(slow_restore(shared.clone(), AccessRights::PinningReader, duration)));
        }
        11..=13 if simulation.started_at.elapsed() > RETENTION => simulation.jump_clock(),
        14..=19 => simulation.apply_random_operator_action(),
        _ => simulation.cluster_index_by_endpoint = simulation.choose(&[[Some(0), Some(1)], [Some(1), Some(0)]]),
    }
}

/// Checks that backups resume and expired objects are deleted after the faults stop.
async fn check_recovery(shared: &SharedSimulation) {
    {
        let mut simulation = shared.lock();
        (simulation.cluster_index_by_endpoint, simulation.should_restore_at_next_snapshot) =
            ([Some(0), Some(1)], false);
        if simulation.clock_jump_mode == ClockJumpMode::Local {
            simulation.local_start_ms = START_MS;
        }
    }
    sleep(PIN_EXPIRY.max(RETENTION) + grace_period(RETENTION) + 4 * BACKUP_PLAN.snapshot_interval).await;
    check_restore_points(shared).await;
    let mut simulation = shared.lock();
    let age_ms = simulation
        .restore_points_by_batch
        .values()
        .last()
        .map(|head| simulation.elapsed_ms() - clusters::unskewed_batch_time_ms(head));
    simulation.check_invariant(age_ms.is_some_and(|age_ms| age_ms < 600_000), || "backups have stopped".to_owned());
    let sizes = [("snapshots", 7), ("expired", 4), ("chunks", 24), ("log", 70), ("readers", 0), ("writers", 2)];
    for (directory, count_max) in sizes {
        let object_count = simulation.storage.object_names(directory).len();
        // Allow extra objects while the ledger's clock is ahead, because batches with a future log time are retained
        // until the local clock catches up.
        let is_within_limit = object_count <= count_max || simulation.local_start_ms < simulation.ledger_start_ms;
        simulation.check_invariant(is_within_limit, || format!("{object_count} objects stay in {directory}"));
    }
}

async fn simulate(seed: u64) -> SharedSimulation {
    let shared = SharedSimulation::new(seed);
    let workload_simulation = shared.clone();
    spawn_local(async move {
        loop {
            workload_simulation.lock().advance_clusters();
            sleep(MINUTE).await;
        }
    });
    let (mut writer, mut others) = (spawn_supervised_writer(&shared), Vec::new());
    for _ in 0..EVENTS_PER_RUN {
        let pause = Duration::from_secs(120 + shared.lock().random_below(240));
        sleep(pause).await;
        inject_random_event(&shared, &mut writer, &mut others);
        check_restore_points(&shared).await;
        if !shared.lock().violations.is_empty() {
            return shared;
        }
    }
    for other in others {
        other.await.unwrap();
    }
    check_recovery(&shared).await;
    shared
}

fn run_seed(seed: u64) -> SharedSimulation {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    LocalSet::new().block_on(&runtime, simulate(seed))
}

#[test]
fn every_point_in_time_within_retention_can_be_restored() {
    let number = |name| std::env::var(name).ok().map(|number| number.parse::<u64>().unwrap());
    let fixed_seed = number("SERIATIM_SEED");
    let mut counts = BTreeMap::<_, u64>::new();
    for seed in fixed_seed.map_or(0..number("SERIATIM_SEEDS").unwrap_or(12), |seed| seed..seed + 1) {
        let shared = run_seed(seed);
        let simulation = shared.lock();
        assert!(simulation.violations.is_empty(), "SERIATIM_SEED={seed}: {:#?}", simulation.violations);
        for (event_name, count) in &simulation.event_counts {
            *counts.entry(*event_name).or_default() += count;
        }
    }
    println!("{counts:#?}");
    assert!(fixed_seed.is_some() || counts.len() == 9, "something never happened: {counts:#?}");
}

#[test]
#[ignore = "long"]
fn injected_bugs_are_detected() {
    for (guard, violation) in [
        (Safeguard::SnapshotPins, "a running restore failed"),
        (Safeguard::GracePeriod, "a running restore failed"),
        (Safeguard::Retries, "a running restore failed"),
        (Safeguard::LedgerClockAgeCheck, "is lost"),
        (Safeguard::LocalClockAgeCheck, "is lost"),
        (Safeguard::ClockJumpTolerance, "is lost"),
        (Safeguard::WriterLease, "a healthy writer was replaced"),
        (Safeguard::WriterFencing, "two writers"),
        (Safeguard::IncarnationCheck, "two incarnations"),
        (Safeguard::HistoryForkCheck, "two histories"),
        (Safeguard::MembershipOverlapCheck, "two histories"),
        (Safeguard::NodeRecheckAfterSnapshot, "two histories"),
    ] {
        DISABLED.set(Some(guard));
        let seed = (0..60).find(|seed| run_seed(*seed).lock().violations.iter().any(|found| found.contains(violation)));
        println!("without {guard:?}: {violation}, with seed {seed:?}");
        assert!(seed.is_some(), "nothing fails without {guard:?}");
    }
}
