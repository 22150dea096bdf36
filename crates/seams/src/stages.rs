//! Measures the CPU time and wait time that a process spends in each stage of the transaction pipeline.
//!
//! A thread is in at most one stage at a time. Tasks, blocking jobs and parallel loops inherit the stage of the code
//! that starts them. The totals are process-wide. Nothing is measured until [`enable`] is called, so simulations and
//! applications incur no overhead.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use crate::sync::Mutex;

macro_rules! stages {
    ($($(#[$doc:meta])+ $stage:ident = $name:literal,)+) => {
        /// A stage of the transaction pipeline, to which CPU time and wait time are attributed.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Stage { $($(#[$doc])+ $stage,)+ }

        impl Stage {
            /// Every stage, in the order of the pipeline.
            pub const ALL: &[Self] = &[$(Self::$stage,)+];

            /// Returns the stage's name, as shown in metrics and logs.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$stage => $name,)+ }
            }

            fn totals(self) -> &'static StageTotals {
                match self { $(Self::$stage => {
                    static TOTALS: StageTotals = StageTotals { cpu_ns: AtomicU64::new(0), wait_time_ns: AtomicU64::new(0) };
                    &TOTALS
                })+ }
            }
        }
    };
}

stages! {
    /// The stage that reads submissions and returns their results.
    Admission = "admission",
    /// The stage that collects submissions into bundles.
    Bundling = "bundling",
    /// The stage that packs bundles, has validators certify them, and forwards them to the leader.
    Validation = "validation",
    /// The stage that writes and syncs the Raft log.
    LogWrite = "log_write",
    /// The stage that runs Raft and exchanges its messages.
    Replication = "replication",
    /// The stage that decodes log entries and prefetches their inputs. On a prover, this stage decodes batches and
    /// verifies signatures.
    Prepare = "prepare",
    /// The stage that decides outcomes and updates the state in log order. On a prover, this stage replays
    /// transactions.
    Apply = "apply",
    /// The stage that flushes recent state changes to the tables on disk.
    Flush = "flush",
    /// The stage that merges table files, rebuilds filters and deletes obsolete files.
    Compaction = "compaction",
    /// The stage that creates snapshots on a node, or checkpoints on a prover.
    Snapshot = "snapshot",
    /// The stage in which a prover reduces proof obligations to reusable patterns and solves them.
    Proving = "proving",
}

struct StageTotals {
    cpu_ns: AtomicU64,
    wait_time_ns: AtomicU64,
}

/// The sampling period for timing futures: a random one in 32 polls is timed, and its time is multiplied by 32. Timing
/// every poll would slow a single client by 4 %, because reading a thread's CPU time is a system call.
const POLLS_PER_TIMING_SAMPLE: u32 = 32;
/// The sampling period for [`Stage::sample`]: one in 16 calls is timed while calls are less than
/// [`FREQUENT_CALL_INTERVAL_MAX`] apart. Less frequent calls are always timed.
const FREQUENT_CALLS_PER_TIMING_SAMPLE: u32 = 16;
const FREQUENT_CALL_INTERVAL_MAX: Duration = Duration::from_millis(5);

/// A timer that measures how long a thread has spent in its current pipeline stage.
#[derive(Clone, Copy)]
struct StageTimer {
    stage: Stage,
    /// The sampling weight by which the measured time is multiplied. 0 means that the time is not measured.
    sampling_weight: u32,
    /// The wall-clock time and the thread's CPU time when the thread entered the stage, or `None` if this run is not
    /// being timed.
    start_wall_and_cpu_time: Option<(Instant, Duration)>,
}

static IS_STAGE_TIMING_ENABLED: AtomicBool = AtomicBool::new(false);
static RUNNING_ACTIVITIES_BY_ID: Mutex<BTreeMap<u64, Activity>> = Mutex::new(BTreeMap::new());
thread_local! {
    static CURRENT: Cell<Option<StageTimer>> = const { Cell::new(None) };
    static LAST_STEP: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Enables the measurement of CPU time and wait time per pipeline stage for this process.
pub fn enable() {
    IS_STAGE_TIMING_ENABLED.store(true, Ordering::Relaxed);
}

impl Stage {
    /// Runs blocking work and attributes its time to this stage. Time that the thread spends off the CPU is recorded as
    /// wait time.
    pub fn measure<T>(self, work: impl FnOnce() -> T) -> T {
        run_in_stage(Some(self), work)
    }

    /// Runs `step` and attributes its time to this pipeline stage. Unlike [`Self::measure`], it times only a random
    /// sample of frequent calls, so it suits work that is done for every bundle.
    #[doc(hidden)]
    pub fn sample<T>(self, step: impl FnOnce() -> T) -> T {
        let weight = || {
            let is_frequent =
                LAST_STEP.replace(Some(Instant::now())).is_some_and(|last| last.elapsed() < FREQUENT_CALL_INTERVAL_MAX);
            if is_frequent { draw_sampling_weight(FREQUENT_CALLS_PER_TIMING_SAMPLE) } else { 1 }
        };
        run_with_sampling_weight(Some(self), weight, step)
    }

    /// Awaits `future`, and attributes the time spent polling it to this stage.
    pub async fn poll<F: Future>(self, future: F) -> F::Output {
        let mut future = pin!(future);
        let weight = || draw_sampling_weight(POLLS_PER_TIMING_SAMPLE);
        poll_fn(|context| run_with_sampling_weight(Some(self), weight, || future.as_mut().poll(context))).await
    }

    /// Adds `waited` to this stage's wait time, for a task that has waited in a queue or for another process.
    pub fn add_wait(self, waited: Duration) {
        add_duration(&self.totals().wait_time_ns, waited);
    }

    /// Registers a potentially blocking operation, so that [`activities`] lists it until the returned guard is dropped.
    #[must_use]
    pub fn activity(self, description: &'static str) -> ActivityGuard {
        ActivityGuard(IS_STAGE_TIMING_ENABLED.load(Ordering::Relaxed).then(|| {
            let mut registry = lock_activities();
            let number = registry.last_key_value().map_or(0, |(last, _)| last + 1);
            registry.insert(number, Activity { stage: self, description, began: Instant::now() });
            number
        }))
    }

    /// Returns the total CPU time spent in this stage.
    #[must_use]
    pub fn cpu_time(self) -> Duration {
        Duration::from_nanos(self.totals().cpu_ns.load(Ordering::Relaxed))
    }

    /// Returns the total wait time of this stage. Concurrent waits are summed.
    #[must_use]
    pub fn wait_time(self) -> Duration {
        Duration::from_nanos(self.totals().wait_time_ns.load(Ordering::Relaxed))
    }
}

/// A potentially blocking operation that is in progress, such as a log sync.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Activity {
    /// The pipeline stage that the operation belongs to.
    pub stage: Stage,
    /// A description of the operation, such as "syncing the log".
    pub description: &'static str,
    /// The time at which the operation started.
    pub began: Instant,
}

/// A guard that removes an [`Activity`] from the list of running operations when dropped.
#[derive(Debug)]
pub struct ActivityGuard(Option<u64>);

impl Drop for ActivityGuard {
    fn drop(&mut self) {
        if let Some(number) = self.0 {
            lock_activities().remove(&number);
        }
    }
}

/// Returns the potentially blocking operations that are in progress, oldest first.
#[must_use]
pub fn activities() -> Vec<Activity> {
    lock_activities().values().copied().collect()
}

pub(crate) fn current_stage() -> Option<Stage> {
    CURRENT.get().map(|timer| timer.stage)
}

/// Runs `work`, and attributes its time to `stage` instead of the thread's current pipeline stage.
pub(crate) fn run_in_stage<T>(stage: Option<Stage>, work: impl FnOnce() -> T) -> T {
    run_with_sampling_weight(stage, || 1, work)
}

fn draw_sampling_weight(weight: u32) -> u32 {
    if rand::random_ratio(1, weight) { weight } else { 0 }
}

/// Runs `work` and attributes its time to `stage`. The time is multiplied by `weight` to account for the calls that
/// sampling skipped. A nested stage inherits the weight of the outermost stage.
fn run_with_sampling_weight<T>(stage: Option<Stage>, weight: fn() -> u32, work: impl FnOnce() -> T) -> T {
    let outer = current_stage();
    let is_measured = stage != outer && IS_STAGE_TIMING_ENABLED.load(Ordering::Relaxed);
    let weight = is_measured.then(|| CURRENT.get().map_or_else(weight, |timer| timer.sampling_weight));
    weight.inspect(|weight| switch_stage(stage, *weight));
    let result = work();
    weight.inspect(|weight| switch_stage(outer, *weight));
    result
}

fn switch_stage(next: Option<Stage>, weight: u32) {
    let started = (weight > 0).then(|| (Instant::now(), thread_cpu_time()));
    if let Some(previous) = CURRENT.replace(next.map(|stage| StageTimer {
        stage,
        sampling_weight: weight,
        start_wall_and_cpu_time: started,
    })) && let Some(((entered, cpu_before), (now, cpu))) = previous.start_wall_and_cpu_time.zip(started)
    {
        let cpu_used = cpu.saturating_sub(cpu_before);
        add_duration(&previous.stage.totals().cpu_ns, cpu_used * previous.sampling_weight);
        previous.stage.add_wait((now - entered).saturating_sub(cpu_used) * previous.sampling_weight);
    }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

fn add_duration(total_ns: &AtomicU64, time: Duration) {
    total_ns.fetch_add(u64::try_from(time.as_nanos()).unwrap_or_default(), Ordering::Relaxed);
}

fn lock_activities() -> MutexGuard<'static, BTreeMap<u64, Activity>> {
    RUNNING_ACTIVITIES_BY_ID.lock()
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::sync::Arc;

    use super::*;
    use crate::{Compute, ThreadPool, offload, tasks};

    #[test]
    fn cpu_time_counts_only_for_the_innermost_stage() {
        enable();
        let (before, work) = (thread_cpu_time(), Duration::from_millis(5));
        let spin = || {
            let end = thread_cpu_time() + work;
            while thread_cpu_time() < end {}
        };
        Stage::Snapshot.measure(|| Stage::Flush.measure(spin));
        assert!(Stage::Flush.cpu_time() >= work);
        assert!(before + Stage::Flush.cpu_time() + Stage::Snapshot.cpu_time() <= thread_cpu_time());
    }

    #[tokio::test]
    async fn tasks_jobs_and_loops_inherit_the_stage() {
        enable();
        let pool = Arc::new(ThreadPool::new(2).unwrap());
        let cores = Arc::clone(&pool);
        let job = move || cores.for_each(2, &|_| assert_eq!(current_stage(), Some(Stage::Prepare)));
        let task = Stage::Prepare.measure(|| tasks::spawn(async move { offload(&*pool, job).await }));
        task.await.unwrap();
        assert_eq!(current_stage(), None);
    }

    #[test]
    fn an_activity_is_listed_until_its_guard_is_dropped() {
        enable();
        let [first, second] = ["first", "second"].map(|name| Stage::Apply.activity(name));
        drop(first);
        assert_eq!(Vec::from_iter(activities().iter().map(|it| it.description)), ["second"]);
        drop(second);
        assert!(activities().is_empty());
    }
}
