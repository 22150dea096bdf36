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
    idle_workers: VecDeque<W>,
    waiting_arrivals: VecDeque<Instant>,
    arrival_wait_max: Duration,
}

impl<W> WorkerPool<W> {
    /// Creates a pool in which all workers are idle. A queued request times out after waiting `wait_max` for a worker.
    #[must_use]
    pub fn new(workers: impl IntoIterator<Item = W>, wait_max: Duration) -> Self {
        Self {
            idle_workers: workers.into_iter().collect(),
            waiting_arrivals: VecDeque::new(),
            arrival_wait_max: wait_max,
        }
    }

    /// Queues a request that is scheduled to start at `due`. Requests must be queued in chronological order.
    pub fn enqueue_arrival(&mut self, due: Instant) {
        self.waiting_arrivals.push_back(due);
    }

    /// Puts a worker back into the idle queue.
    pub fn release(&mut self, worker: W) {
        self.idle_workers.push_back(worker);
    }

    /// Assigns the oldest queued request to the worker that has been idle longest. Returns the worker and the request's
    /// scheduled start.
    pub fn assign_next_arrival(&mut self) -> Option<(W, Instant)> {
        let scheduled_at = *self.waiting_arrivals.front()?;
        let worker = self.idle_workers.pop_front()?;
        self.waiting_arrivals.pop_front();
        Some((worker, scheduled_at))
    }

    /// Removes the oldest queued request if it has timed out, and returns its scheduled start.
    pub fn pop_timed_out(&mut self, now: Instant) -> Option<Instant> {
        let scheduled_at = *self.waiting_arrivals.front()?;
        if now.saturating_duration_since(scheduled_at) <= self.arrival_wait_max {
            return None;
        }
        self.waiting_arrivals.pop_front()
    }

    /// Whether any request is waiting for a worker.
    pub fn has_waiting_arrivals(&self) -> bool {
        !self.waiting_arrivals.is_empty()
    }

    /// Consumes the pool, and returns its idle workers.
    #[must_use]
    pub fn into_idle_workers(self) -> Vec<W> {
        self.idle_workers.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// An operation that the property test applies to a pool.
    #[derive(Debug, Clone, Copy)]
    enum PoolStep {
        EnqueueArrival,
        ReleaseWorker,
        AdvanceTime(u64),
    }

    fn arbitrary_step() -> impl Strategy<Value = PoolStep> {
        prop_oneof![
            Just(PoolStep::EnqueueArrival),
            Just(PoolStep::ReleaseWorker),
            (0_u64..800).prop_map(PoolStep::AdvanceTime)
        ]
    }

    proptest! {
        #[test]
        fn every_arrival_starts_waits_or_times_out(workers in 1_usize..4, steps in prop::collection::vec(arbitrary_step(), 0..200)) {
            let wait_max = Duration::from_millis(1_000);
            let mut pool = WorkerPool::new(0..workers, wait_max);
            let mut now = Instant::now();
            let (mut busy, mut arrived, mut started, mut timed_out) = (VecDeque::new(), 0, 0, 0);
            for step in steps {
                match step {
                    PoolStep::EnqueueArrival => {
                        pool.enqueue_arrival(now);
                        arrived += 1;
                    }
                    PoolStep::ReleaseWorker => busy.pop_front().into_iter().for_each(|worker| pool.release(worker)),
                    PoolStep::AdvanceTime(millis) => now += Duration::from_millis(millis),
                }
                while let Some(due) = pool.pop_timed_out(now) {
                    prop_assert!(now - due > wait_max);
                    timed_out += 1;
                }
                while let Some((worker, due)) = pool.assign_next_arrival() {
                    prop_assert!(now - due <= wait_max);
                    busy.push_back(worker);
                    started += 1;
                }
                prop_assert_eq!(arrived, started + timed_out + pool.waiting_arrivals.len());
                prop_assert_eq!(workers, busy.len() + pool.idle_workers.len());
                prop_assert!(pool.waiting_arrivals.is_empty() || pool.idle_workers.is_empty());
            }
        }
    }
}
