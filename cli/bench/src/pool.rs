//! Matches arrivals with workers: a bounded set of workers, and a queue of arrivals that none of them could serve yet.
//!
//! Invariant: every arrival has started, is waiting, or has timed out. No arrival is dropped silently.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Idle workers, and the times at which waiting arrivals were due, oldest first.
#[derive(Debug)]
pub struct WorkerPool<W> {
    idle: VecDeque<W>,
    waiting: VecDeque<Instant>,
    wait_max: Duration,
}

impl<W> WorkerPool<W> {
    /// A pool in which all workers are idle. Arrivals wait at most `wait_max`.
    #[must_use]
    pub fn new(workers: impl IntoIterator<Item = W>, wait_max: Duration) -> Self {
        Self { idle: workers.into_iter().collect(), waiting: VecDeque::new(), wait_max }
    }

    /// Queues an arrival that is scheduled for `due`. Arrivals must be queued in chronological order.
    pub fn enqueue_arrival(&mut self, due: Instant) {
        self.waiting.push_back(due);
    }

    /// Puts a worker back into the idle queue.
    pub fn release(&mut self, worker: W) {
        self.idle.push_back(worker);
    }

    /// Starts the arrival that has waited longest, with the worker that has been idle longest. Returns both.
    pub fn start(&mut self) -> Option<(W, Instant)> {
        let due = *self.waiting.front()?;
        let worker = self.idle.pop_front()?;
        self.waiting.pop_front();
        Some((worker, due))
    }

    /// Removes an arrival that has waited too long, and returns when it was due.
    pub fn pop_timed_out(&mut self, now: Instant) -> Option<Instant> {
        let due = *self.waiting.front()?;
        if now.saturating_duration_since(due) <= self.wait_max {
            return None;
        }
        self.waiting.pop_front()
    }

    /// Whether arrivals are waiting.
    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The idle workers, once the run has ended.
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
