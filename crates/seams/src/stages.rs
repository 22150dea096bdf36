//! Attributes the CPU time and the waiting of a process to the stages of the pipeline.
//!
//! A thread is in at most one stage at a time. Tasks, jobs and parallel loops inherit the stage that starts them. The totals belong to
//! the process, and nothing is measured until it calls [`enable`], so simulations and applications pay nothing.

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
        /// A stage of the pipeline.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Stage { $($(#[$doc])+ $stage,)+ }

        impl Stage {
            /// Every stage, in the order of the pipeline.
            pub const ALL: &[Self] = &[$(Self::$stage,)+];

            /// The name in metrics and logs.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$stage => $name,)+ }
            }

            fn totals(self) -> &'static StageTotals {
                match self { $(Self::$stage => {
                    static TOTALS: StageTotals = StageTotals { cpu_ns: AtomicU64::new(0), wait_ns: AtomicU64::new(0) };
                    &TOTALS
                })+ }
            }
        }
    };
}

stages! {
    /// Reading submissions and returning their results.
    Admission = "admission",
    /// Filling bundles.
    Bundling = "bundling",
    /// Packing, certifying and forwarding bundles.
    Validation = "validation",
    /// Writing and syncing the Raft log.
    LogWrite = "log_write",
    /// Raft and its messages.
    Replication = "replication",
    /// Decoding entries and prefetching their inputs. On a prover, decoding batches and verifying signatures.
    Prepare = "prepare",
    /// Deciding outcomes and updating the state, in order. On a prover, the replay.
    Apply = "apply",
    /// Writing recent changes to the tables.
    Flush = "flush",
    /// Merging table files, rebuilding filters and deleting files.
    Compaction = "compaction",
    /// Making snapshots. On a prover, checkpoints.
    Snapshot = "snapshot",
    /// Finding the patterns of proof obligations and solving them.
    Proving = "proving",
}

struct StageTotals {
    cpu_ns: AtomicU64,
    wait_ns: AtomicU64,
}

/// One poll in this many is timed, at random, and its time is multiplied by this weight. Reading a thread's CPU time is
/// a system call, and doing so at every poll would slow a single client by 4 %.
const POLL_SAMPLING_WEIGHT: u32 = 32;
/// The sampling ratio for a step that runs once per bundle. It applies while the step repeats within
/// [`FREQUENT_STEP_INTERVAL`]. Less frequent steps are always timed.
const STEP_SAMPLING_WEIGHT: u32 = 16;
const FREQUENT_STEP_INTERVAL: Duration = Duration::from_millis(5);

/// The measurement of a thread's time in its current stage.
#[derive(Clone, Copy)]
struct StageTimer {
    stage: Stage,
    /// The sampling weight by which the measured time is multiplied. 0 means that the time is not measured.
    weight: u32,
    /// The wall-clock time and the thread's CPU time on entering the stage. `None` if the weight is 0.
    started: Option<(Instant, Duration)>,
}

static IS_ENABLED: AtomicBool = AtomicBool::new(false);
static ACTIVITIES: Mutex<BTreeMap<u64, Activity>> = Mutex::new(BTreeMap::new());
thread_local! {
    static CURRENT: Cell<Option<StageTimer>> = const { Cell::new(None) };
    static LAST_STEP: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Starts measuring.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

impl Stage {
    /// Runs blocking work in this stage. Time in which the thread does not run counts as waiting.
    pub fn measure<T>(self, work: impl FnOnce() -> T) -> T {
        run_in_stage(Some(self), work)
    }

    /// Runs a per-bundle step in this stage, like [`Self::measure`], but times only a sample of the calls while they
    /// are frequent.
    #[doc(hidden)]
    pub fn sample<T>(self, step: impl FnOnce() -> T) -> T {
        let weight = || {
            let is_frequent =
                LAST_STEP.replace(Some(Instant::now())).is_some_and(|last| last.elapsed() < FREQUENT_STEP_INTERVAL);
            if is_frequent { sample_weight(STEP_SAMPLING_WEIGHT) } else { 1 }
        };
        run_weighted(Some(self), weight, step)
    }

    /// Polls a future in this stage.
    pub async fn poll<F: Future>(self, future: F) -> F::Output {
        let mut future = pin!(future);
        let weight = || sample_weight(POLL_SAMPLING_WEIGHT);
        poll_fn(|context| run_weighted(Some(self), weight, || future.as_mut().poll(context))).await
    }

    /// Adds time that a task has spent in a queue, or waiting for another process.
    pub fn add_wait(self, waited: Duration) {
        add(&self.totals().wait_ns, waited);
    }

    /// Lists a step that can block among the [`activities`], until the guard is dropped.
    #[must_use]
    pub fn activity(self, description: &'static str) -> ActivityGuard {
        ActivityGuard(IS_ENABLED.load(Ordering::Relaxed).then(|| {
            let mut registry = lock_activities();
            let number = registry.last_key_value().map_or(0, |(last, _)| last + 1);
            registry.insert(number, Activity { stage: self, description, began: Instant::now() });
            number
        }))
    }

    /// The CPU time so far.
    #[must_use]
    pub fn cpu_time(self) -> Duration {
        Duration::from_nanos(self.totals().cpu_ns.load(Ordering::Relaxed))
    }

    /// The wait time so far. Concurrent waits add up.
    #[must_use]
    pub fn wait_time(self) -> Duration {
        Duration::from_nanos(self.totals().wait_ns.load(Ordering::Relaxed))
    }
}

/// A step that is in progress.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Activity {
    /// The pipeline stage that the step belongs to.
    pub stage: Stage,
    /// A description of the step, such as "syncing the log".
    pub description: &'static str,
    /// The time at which the step started.
    pub began: Instant,
}

/// Ends an [`Activity`] when dropped.
#[derive(Debug)]
pub struct ActivityGuard(Option<u64>);

impl Drop for ActivityGuard {
    fn drop(&mut self) {
        if let Some(number) = self.0 {
            lock_activities().remove(&number);
        }
    }
}

/// The steps that are in progress, oldest first.
#[must_use]
pub fn activities() -> Vec<Activity> {
    lock_activities().values().copied().collect()
}

pub(crate) fn current() -> Option<Stage> {
    CURRENT.get().map(|timer| timer.stage)
}

/// Runs work in a stage. The time does not count for the stage that the thread was in.
pub(crate) fn run_in_stage<T>(stage: Option<Stage>, work: impl FnOnce() -> T) -> T {
    run_weighted(stage, || 1, work)
}

fn sample_weight(weight: u32) -> u32 {
    if rand::random_ratio(1, weight) { weight } else { 0 }
}

/// Runs `work` in `stage`, and multiplies the measured time by a sampling weight. A nested stage inherits the weight of
/// the outermost stage.
fn run_weighted<T>(stage: Option<Stage>, weight: fn() -> u32, work: impl FnOnce() -> T) -> T {
    let outer = current();
    let is_measured = stage != outer && IS_ENABLED.load(Ordering::Relaxed);
    let weight = is_measured.then(|| CURRENT.get().map_or_else(weight, |timer| timer.weight));
    weight.inspect(|weight| switch_to(stage, *weight));
    let result = work();
    weight.inspect(|weight| switch_to(outer, *weight));
    result
}

fn switch_to(next: Option<Stage>, weight: u32) {
    let started = (weight > 0).then(|| (Instant::now(), thread_cpu_time()));
    if let Some(previous) = CURRENT.replace(next.map(|stage| StageTimer { stage, weight, started }))
        && let Some(((entered, cpu_before), (now, cpu))) = previous.started.zip(started)
    {
        let cpu_used = cpu.saturating_sub(cpu_before);
        add(&previous.stage.totals().cpu_ns, cpu_used * previous.weight);
        previous.stage.add_wait((now - entered).saturating_sub(cpu_used) * previous.weight);
    }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

fn add(total_ns: &AtomicU64, time: Duration) {
    total_ns.fetch_add(u64::try_from(time.as_nanos()).unwrap_or_default(), Ordering::Relaxed);
}

fn lock_activities() -> MutexGuard<'static, BTreeMap<u64, Activity>> {
    ACTIVITIES.lock()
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
        let job = move || cores.for_each(2, &|_| assert_eq!(current(), Some(Stage::Prepare)));
        let task = Stage::Prepare.measure(|| tasks::spawn(async move { offload(&*pool, job).await }));
        task.await.unwrap();
        assert_eq!(current(), None);
    }

    #[test]
    fn an_activity_is_listed_while_it_lasts() {
        enable();
        let [first, second] = ["first", "second"].map(|name| Stage::Apply.activity(name));
        drop(first);
        assert_eq!(Vec::from_iter(activities().iter().map(|it| it.description)), ["second"]);
        drop(second);
        assert!(activities().is_empty());
    }
}
