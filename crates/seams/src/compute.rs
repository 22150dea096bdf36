//! Thread pools for CPU-intensive or blocking work, so that the async runtime only handles I/O.
//!
//! There are two kinds of work, each with its own threads. A *job* may block on the disk and may hold locks. Jobs run
//! on the runtime's blocking pool at normal priority, because a lock holder that is starved of CPU time stalls every
//! thread that waits for the lock. The iterations of a *parallel loop* only compute, and share one thread per core. If
//! both kinds shared those threads, a job that waits for its loop could be made to run another job on the same stack
//! while it holds locks.

use std::any::Any;
use std::fmt::{self, Debug};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use rayon::iter::{IntoParallelIterator, ParallelIterator};
use tokio::sync::oneshot;

use crate::priority::Priority;
use crate::stages;

/// An executor that runs blocking or CPU-intensive work outside the async runtime.
pub trait Compute: Send + Sync + Debug + 'static {
    /// Starts `job` on a thread that may block. Must be called from the async runtime. The production implementation
    /// returns immediately, whereas the simulator's returns after the job has finished.
    fn execute(&self, job: Box<dyn FnOnce() + Send>);

    /// Starts a speculative job, which computes a result before it is needed. No caller waits for the job to start, so
    /// a simulation may delay it.
    fn speculate(&self, job: Box<dyn FnOnce() + Send>) {
        self.execute(job);
    }

    /// Runs `job(0)`, …, `job(count - 1)` in parallel and returns when all have finished. This blocks, so call it only
    /// from a blocking job such as [`Self::execute`] starts, never from async code.
    fn for_each(&self, count: usize, job: &(dyn Fn(usize) + Sync));
}

/// Runs the job off the runtime and returns its result. Dropping the future does not stop the job.
///
/// # Panics
/// If the job panics, the panic is propagated to the caller.
pub async fn offload<T: Send + 'static>(compute: &dyn Compute, job: impl FnOnce() -> T + Send + 'static) -> T {
    let result = offload_type_erased(compute, Box::new(move || Box::new(job()))).await;
    *result.downcast().unwrap_or_else(|_| unreachable!("the job returns a value of this type"))
}

type TypeErasedResult = Box<dyn Any + Send>;

/// The type-erased implementation of [`offload`]. It avoids compiling the channel and the panic handling once per job
/// type.
async fn offload_type_erased(
    compute: &dyn Compute,
    job: Box<dyn FnOnce() -> TypeErasedResult + Send>,
) -> TypeErasedResult {
    let (sender, receiver) = oneshot::channel();
    compute.execute(Box::new(move || {
        let result = catch_unwind(AssertUnwindSafe(job));
        // Ignore a failed send, which means that the caller has dropped the future and no longer needs the result.
        drop(sender.send(result));
    }));
    match receiver.await {
        Ok(Ok(result)) => result,
        Ok(Err(panic)) => resume_unwind(panic),
        // The runtime is shutting down and has dropped the job without running it. Wait until the runtime drops this
        // task too.
        Err(_) => std::future::pending().await,
    }
}

/// The production [`Compute`]. It runs jobs on tokio's blocking threads, and parallel loops on one thread per core.
pub struct ThreadPool {
    parallel_loop_pool: rayon::ThreadPool,
}

impl ThreadPool {
    /// Creates a pool that runs parallel loops on `threads` threads, or on one thread per core if `threads` is 0.
    ///
    /// # Errors
    /// If the operating system cannot create a thread.
    pub fn new(threads: usize) -> std::io::Result<Self> {
        let builder = rayon::ThreadPoolBuilder::new().num_threads(threads);
        let builder = builder.thread_name(|index| format!("compute-{index}"));
        // Lower the priority, so that I/O threads and short tasks run before long computations when cores are scarce.
        let builder = builder.start_handler(|_| Priority::Reduced.apply_to_thread());
        let loop_pool = builder.build().map_err(std::io::Error::other)?;
        Ok(ThreadPool { parallel_loop_pool: loop_pool })
    }
}

impl Debug for ThreadPool {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "ThreadPool({} threads)", self.parallel_loop_pool.current_num_threads())
    }
}

impl Compute for ThreadPool {
    fn execute(&self, job: Box<dyn FnOnce() + Send>) {
        let stage = stages::current_stage();
        drop(tokio::task::spawn_blocking(move || stages::run_in_stage(stage, job)));
    }

    fn for_each(&self, count: usize, job: &(dyn Fn(usize) + Sync)) {
        // If there is only one iteration, run it on the calling thread, so that it does not queue behind other parallel
        // loops.
        if count == 1 {
            return job(0);
        }
        let stage = stages::current_stage();
        let run_iterations = || (0..count).into_par_iter().for_each(|index| stages::run_in_stage(stage, || job(index)));
        // Exclude this wait from the pipeline stage metrics, because the iterations record their own time.
        stages::run_in_stage(None, || self.parallel_loop_pool.install(run_iterations));
    }
}

/// A [`Compute`] that runs all work sequentially on the caller's thread, for simulation and small tools.
#[derive(Debug, Clone, Copy, Default)]
pub struct Inline;

impl Compute for Inline {
    fn execute(&self, job: Box<dyn FnOnce() + Send>) {
        job();
    }

    fn for_each(&self, count: usize, job: &(dyn Fn(usize) + Sync)) {
        (0..count).for_each(job);
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn an_offloaded_job_may_run_a_parallel_loop() {
        let pool = Arc::new(ThreadPool::new(2).unwrap());
        let inner = Arc::clone(&pool);
        let sum = offload(&*pool, move || {
            let sum = AtomicUsize::new(0);
            inner.for_each(100, &|index| {
                sum.fetch_add(index, Ordering::Relaxed);
            });
            sum.into_inner()
        });
        assert_eq!(sum.await, 4950);
    }

    #[tokio::test]
    async fn jobs_run_at_normal_priority_and_parallel_loops_at_a_lower_one() {
        let priority = || rustix::process::getpriority_process(None).unwrap();
        let (normal_priority, pool) = (priority(), Arc::new(ThreadPool::new(2).unwrap()));
        let inner = Arc::clone(&pool);
        let (job_priority, loop_priorities) = offload(&*pool, move || {
            let loop_priorities = crate::sync::Mutex::new(Vec::new());
            inner.for_each(2, &|_| loop_priorities.lock().push(priority()));
            (priority(), loop_priorities.into_inner())
        })
        .await;
        assert_eq!(job_priority, normal_priority);
        assert!(
            loop_priorities.iter().all(|found| *found == (normal_priority + 5).min(19)),
            "{loop_priorities:?} and {normal_priority}"
        );
    }

    #[tokio::test]
    #[should_panic(expected = "broken")]
    async fn a_panic_in_a_job_propagates_to_the_caller() {
        let pool = ThreadPool::new(1).unwrap();
        offload(&pool, || panic!("broken")).await
    }

    #[tokio::test]
    async fn inline_compute_runs_iterations_in_order() {
        let order = crate::sync::Mutex::new(Vec::new());
        Inline.for_each(3, &|index| order.lock().push(index));
        assert_eq!(*order.lock(), [0, 1, 2]);
        assert_eq!(offload(&Inline, || 7).await, 7);
    }
}
