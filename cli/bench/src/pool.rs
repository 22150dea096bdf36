//! Assigns the scheduled requests (arrivals) of an open-loop workload to a fixed set of workers. Arrivals queue while
//! all workers are busy.
//!
//! Invariant: every arrival has started, is waiting, or has timed out. No arrival is dropped silently.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// A pool of idle workers, with a FIFO queue of the scheduled requests (arrivals) that are waiting for a worker.
#[derive(Debug)]
pub struct WorkerPool<W> {
    idle: VecDeque<W>,
    waiting: VecDeque<Instant>,
    wait_max: Duration,
}

impl<W> WorkerPool<W> {
    /// Creates a pool in which all workers are idle. A queued request times out after waiting `wait_max` for a worker.
    #[must_use]
    pub fn new(workers: impl IntoIterator<Item = W>, wait_max: Duration) -> Self {
        Self { idle: workers.into_iter().collect(), waiting: VecDeque::new(), wait_max }
    }

    /// Queues a request that is scheduled to start at `due`. Requests must be queued in chronological order.
    pub fn enqueue_arrival(&mut self, due: Instant) {
        self.waiting.push_back(due);
    }

    /// Puts a worker back into the idle queue.
    pub fn release(&mut self, worker: W) {
        self.idle.push_back(worker);
    }

    /// Assigns the oldest queued request to the worker that has been idle longest. Returns the worker and the request's
    /// scheduled start.
    pub fn start(&mut self) -> Option<(W, Instant)> {
        let due = *self.waiting.front()?;
        let worker = self.idle.pop_front()?;
        self.waiting.pop_front();
        Some((worker, due))
    }

    /// Removes the oldest queued request if it has timed out, and returns its scheduled start.
    pub fn pop_timed_out(&mut self, now: Instant) -> Option<Instant> {
        let due = *self.waiting.front()?;
        if now.saturating_duration_since(due) <= self.wait_max {
            return None;
        }
        self.waiting.pop_front()
    }

    /// Whether any request is waiting for a worker.
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Consumes the pool, and returns its idle workers.
    #[must_use]
    pub fn into_idle(self) -> Vec<W> {
        self.idle.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// An operation that the property test applies to a pool.
    #[derive(Debug, Clone, Copy)]
    enum PoolStep {
        Arrive,
        Release,
        AdvanceTime(u64),
    }

    fn step() -> impl Strategy<Value = PoolStep> {
        prop_oneof![Just(PoolStep::Arrive), Just(PoolStep::Release), (0_u64..800).prop_map(PoolStep::AdvanceTime)]
    }

    proptest! {
        #[test]
        fn every_arrival_starts_waits_or_times_out(workers in 1_usize..4, steps in prop::collection::vec(step(), 0..200)) {
            let wait_max = Duration::from_millis(1_000);
            let mut pool = WorkerPool::new(0..workers, wait_max);
            let mut now = Instant::now();
            let (mut busy, mut arrived, mut started, mut timed_out) = (VecDeque::new(), 0, 0, 0);
            for step in steps {
                match step {
                    PoolStep::Arrive => {
                        pool.enqueue_arrival(now);
                        arrived += 1;
                    }
                    PoolStep::Release => busy.pop_front().into_iter().for_each(|worker| pool.release(worker)),
                    PoolStep::AdvanceTime(millis) => now += Duration::from_millis(millis),
                }
                while let Some(due) = pool.pop_timed_out(now) {
                    prop_assert!(now - due > wait_max);
                    timed_out += 1;
                }
                while let Some((worker, due)) = pool.start() {
                    prop_assert!(now - due <= wait_max);
                    busy.push_back(worker);
                    started += 1;
                }
                prop_assert_eq!(arrived, started + timed_out + pool.waiting.len());
                prop_assert_eq!(workers, busy.len() + pool.idle.len());
                prop_assert!(pool.waiting.is_empty() || pool.idle.is_empty());
            }
        }
    }
}
