//! Lets a restarted node ignore a step of the clocks that its peers are ignoring.
//!
//! A restart loses the monotonic time against which steps are measured. Without this inquiry, restarting a majority
//! during a time server's fault would move log time.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use injected_bugs::{InjectedBug, is_injected};
use ledger::ClusterId;
use seams::{Address, Method, Transport, saturating};

use super::ClusterClocks;
use super::step::{STEP_MS_MAX, StepGuard};
use crate::message_prefix::MessagePrefix;

/// The request for the step that a node is ignoring, and the prefix of the response. The request has no envelope,
/// because it is sent before the node takes part in the cluster.
pub(crate) const CLOCK_STEP_QUERY_PREFIX: MessagePrefix = MessagePrefix(b"\xffclock?\xff\x01");
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The responder's ledger. While it ignores a step, also its time without the step and the rest of the hold period,
/// both in milliseconds.
type StepResponse = (ClusterId, Option<(u64, u64)>);

impl ClusterClocks {
    pub(crate) fn step_query_response(&self, cluster: ClusterId) -> Bytes {
        let step = self.ignored_step().map(|step| (step.unstepped_unix_ms, saturating::millis(step.remaining)));
        let response: StepResponse = (cluster, step);
        CLOCK_STEP_QUERY_PREFIX.encode(&response)
    }

    /// Asks `peers` whether they are ignoring a step, if this node's clock is far ahead of the last batch. A faulty
    /// peer can only hold this node's time back, and only for one hold period.
    pub(crate) async fn adopt_step_of_peers(&self, transport: &dyn Transport, cluster: ClusterId, peers: &[Address]) {
        let log_time_ms = self.newest_head.borrow().log_time.unix_millis();
        let is_far_ahead_of = |time_ms: u64| self.local_clock.unix_millis().saturating_sub(time_ms) > STEP_MS_MAX;
        if !is_far_ahead_of(log_time_ms)
            || self.is_confirmed_date(self.local_clock.unix_millis())
            || is_injected(InjectedBug::RestartForgetsClockStep)
        {
            return;
        }
        let query =
            |at| transport.call(at, Method::Status, Bytes::from_static(CLOCK_STEP_QUERY_PREFIX.0), QUERY_TIMEOUT);
        let mut responses: FuturesUnordered<_> = peers.iter().map(query).collect();
        while let Some(response) = responses.next().await {
            let response = response.ok().and_then(|bytes| CLOCK_STEP_QUERY_PREFIX.decode::<StepResponse>(&bytes));
            if let Some((responder_cluster, Some((unstepped_ms, remaining_ms)))) = response
                && responder_cluster == cluster
                && is_far_ahead_of(unstepped_ms)
            {
                let remaining = Duration::from_millis(remaining_ms);
                *self.step_guard.lock() = StepGuard::resume(self.local_clock.unix_millis(), unstepped_ms, remaining);
                return;
            }
        }
    }
}
