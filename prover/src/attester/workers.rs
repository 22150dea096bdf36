//! The worker threads that verify signatures and decompose chunks into patterns for the batch checker.

use std::collections::VecDeque;
use std::io;
use std::num::NonZeroUsize;
use std::sync::{Arc, MutexGuard, mpsc};
use std::thread::{self, JoinHandle};

use seams::stages::Stage;
use seams::sync::{Condvar, Mutex};

type WorkerJob = Box<dyn FnOnce() + Send>;
/// The queued jobs. A `None` entry tells one worker thread to exit.
type WorkerJobs = VecDeque<Option<WorkerJob>>;

/// A pool of worker threads. If only one worker is configured, no thread is spawned and jobs run on the caller's
/// thread.
pub(super) struct Workers {
    queue: Arc<WorkQueue>,
    threads: Vec<JoinHandle<()>>,
}

/// The workers' job queue. Its length is bounded by the amount of evidence that a session keeps in flight.
#[derive(Default)]
struct WorkQueue {
    jobs: Mutex<WorkerJobs>,
    jobs_changed: Condvar,
}

/// A handle for waiting on the result of a worker's job.
pub(super) struct PendingWork<T>(mpsc::Receiver<T>);

impl<T> PendingWork<T> {
    pub(super) fn wait(self) -> T {
        self.0.recv().expect("a worker finishes every job")
    }
}

impl Workers {
    pub(super) fn start(count: NonZeroUsize) -> io::Result<Self> {
        let mut workers = Self { queue: Arc::default(), threads: Vec::new() };
        for number in (0..count.get()).filter(|_| count.get() > 1) {
            let queue = Arc::clone(&workers.queue);
            let work = move || std::iter::from_fn(|| queue.wait_for_job()).for_each(|job| job());
            workers.threads.push(thread::Builder::new().name(format!("prover-{number}")).spawn(work)?);
        }
        Ok(workers)
    }

    /// Queues a job that decodes batches and verifies their signatures, at the back of the queue.
    pub(super) fn submit_preparation<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> PendingWork<T> {
        self.submit(VecDeque::push_back, || Stage::Prepare.measure(job))
    }

    /// Queues a proving job ahead of all other jobs, because the batch checker needs its result first.
    pub(super) fn submit_proving<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> PendingWork<T> {
        self.submit(VecDeque::push_front, || Stage::Proving.measure(job))
    }

    fn submit<T: Send + 'static>(
        &self,
        push: fn(&mut WorkerJobs, Option<WorkerJob>),
        job: impl FnOnce() -> T + Send + 'static,
    ) -> PendingWork<T> {
        let (sender, result) = mpsc::sync_channel(1);
        // The send can fail, because the batch checker drops later results after a refuted batch.
        let job: WorkerJob = Box::new(move || drop(sender.send(job())));
        if self.threads.is_empty() {
            job();
        } else {
            push(&mut self.queue.jobs(), Some(job));
            self.queue.jobs_changed.notify_one();
        }
        PendingWork(result)
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        *self.queue.jobs() = self.threads.iter().map(|_| None).collect();
        self.queue.jobs_changed.notify_all();
        // Ignore join errors, because the panic hook has already reported any worker's panic.
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

impl WorkQueue {
    fn wait_for_job(&self) -> Option<WorkerJob> {
        self.jobs_changed.wait_while(self.jobs(), |jobs| jobs.is_empty()).pop_front()?
    }

    fn jobs(&self) -> MutexGuard<'_, WorkerJobs> {
        self.jobs.lock()
    }
}
