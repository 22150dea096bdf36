//! Delays submissions at a node's gateway according to a cost model, so that benchmarks can reproduce the model's
//! predictions.

use bytes::Bytes;
use client::strategy::{Cost, CostModel, WorkClock};
use node::gateway::SubmissionDelayModel;
use seams::sync::Mutex;
use tokio::time::Instant;

/// Computes how long a gateway delays each submission under a cost model.
#[derive(Debug)]
pub(crate) struct CostModelDelays {
    clock: Mutex<WorkClock>,
    started_at: Instant,
}

impl CostModelDelays {
    pub(crate) fn new(model: CostModel) -> Self {
        tracing::warn!(?model, "this node delays submissions by a cost model: for benchmarks only");
        Self { clock: Mutex::new(WorkClock::new(model)), started_at: Instant::now() }
    }
}

impl SubmissionDelayModel for CostModelDelays {
    fn admission_time(&self, members: &[Bytes]) -> Instant {
        let now = self.started_at.elapsed();
        let mut clock = self.clock.lock();
        let due = members.iter().map(|member| clock.take_in(now, Cost::of(member))).max();
        self.started_at + due.unwrap_or(now)
    }
}
