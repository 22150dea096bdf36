//! Simulated worker threads, which finish in an order that the seed chooses.

use std::time::Duration;

use seams::Compute;

use crate::rng::SeededRng;

/// The maximum delay of a speculative job. It is about as long as a commit, so that some jobs finish before their entry
/// is applied and some afterwards.
const DELAY_MAX: Duration = Duration::from_millis(8);

#[derive(Debug)]
pub(super) struct SimWorkers(pub(super) SeededRng);

impl Compute for SimWorkers {
    fn execute(&self, job: Box<dyn FnOnce() + Send>) {
        job();
    }

    fn speculate(&self, job: Box<dyn FnOnce() + Send>) {
        let delay = self.0.duration_between(&(Duration::ZERO..=DELAY_MAX));
        drop(seams::tasks::spawn(async move {
            tokio::time::sleep(delay).await;
            job();
        }));
    }

    fn for_each(&self, count: usize, job: &(dyn Fn(usize) + Sync)) {
        let mut order: Vec<usize> = (0..count).collect();
        order.sort_by_cached_key(|_| self.0.next_u64());
        order.into_iter().for_each(job);
    }
}
