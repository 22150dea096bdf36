//! A node whose gateway delays submissions by a cost model, so that benchmarks reproduce what the model predicts.

use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use client::strategy::{Cost, CostModel, WorkClock};
use node::gateway::SubmissionDelays;
use tokio::time::Instant;

/// Computes how long a gateway delays each submission under a cost model.
#[derive(Debug)]
pub(crate) struct ModelledCosts {
    clock: Mutex<WorkClock>,
    begun: Instant,
}

impl ModelledCosts {
    pub(crate) fn new(model: CostModel) -> Self {
        tracing::warn!(?model, "this node delays submissions by a cost model: for benchmarks only");
        Self { clock: Mutex::new(WorkClock::new(model)), begun: Instant::now() }
    }
}

impl SubmissionDelays for ModelledCosts {
    fn due(&self, members: &[Bytes]) -> Instant {
        let now = self.begun.elapsed();
        let mut clock = self.clock.lock().unwrap_or_else(PoisonError::into_inner);
        let due = members.iter().map(|member| clock.take_in(now, Cost::of(member))).max();
        self.begun + due.unwrap_or(now)
    }
}
