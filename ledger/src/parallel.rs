//! An abstraction over thread pools. The ledger decides what can run in parallel, and the caller provides the threads.

use std::sync::OnceLock;

/// Runs independent jobs on any number of threads.
pub trait Parallel: Sync {
    /// Runs `job(0)` to `job(count - 1)`, each once, in any order, and returns when all are done.
    fn for_each(&self, count: usize, job: &(dyn Fn(usize) + Sync));
}

/// Runs the jobs one after another on the caller's thread.
#[derive(Debug, Clone, Copy, Default)]
pub struct Serial;

impl Parallel for Serial {
    fn for_each(&self, count: usize, job: &(dyn Fn(usize) + Sync)) {
        (0..count).for_each(job);
    }
}

/// The number of items that each parallel job processes. Batching amortises the cost of dispatching a job (about 1 µs)
/// over items that take a few microseconds each.
const ITEMS_PER_JOB: usize = 16;

/// Applies `job` to each item in parallel, and returns the results in item order.
///
/// # Panics
/// Panics if `parallel` violates its contract by skipping a job.
pub fn map<T, R>(parallel: &dyn Parallel, items: &[T], job: impl Fn(&T) -> R + Sync) -> Vec<R>
where
    T: Sync,
    R: Send + Sync,
{
    if items.len() <= ITEMS_PER_JOB {
        return items.iter().map(job).collect();
    }
    let chunks: Vec<&[T]> = items.chunks(ITEMS_PER_JOB).collect();
    let slots: Vec<OnceLock<Vec<R>>> = chunks.iter().map(|_| OnceLock::new()).collect();
    parallel.for_each(chunks.len(), &|position| {
        if let (Some(chunk), Some(slot)) = (chunks.get(position), slots.get(position)) {
            slot.get_or_init(|| chunk.iter().map(&job).collect());
        }
    });
    let mut results = Vec::with_capacity(items.len());
    for slot in slots {
        results.append(&mut slot.into_inner().expect("for_each runs every job"));
    }
    results
}
