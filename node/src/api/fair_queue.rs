//! Fair queuing, which decides the order in which clients may pass submissions to a busy gateway.
//!
//! Capacity is shared by client, across all of a client's connections ([`FairSemaphore`]). While the gateway's main
//! (bulk) queue is busy, clients that send little and wait for each response can bypass it through a second,
//! low-latency queue, of which one client may use at most half.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use proto::{Problem, wire};
use seams::meters::Counter;
use seams::saturating;
use seams::stages::Stage;
use seams::traces::Arrival;
use tokio::time::{Instant, timeout_at};

use super::RateLimitKey;
use super::fair_semaphore::{FairPermits, FairSemaphore};
use crate::gateway::window::{
    BULK_QUEUE_CAPACITY, BYTES_PER_ADMISSION_PERMIT, InFlightWindow, LOW_LATENCY_QUEUE_CAPACITY,
};
use crate::gateway::{GatewayOptions, Lane};

/// The maximum size of the parts into which a request is split for fair queuing, in units of one transaction or 4 KiB.
/// A part's last submission may exceed this limit.
const REQUEST_PART_PERMITS_MAX: u32 = 64;
/// The largest request that may use the gateway's low-latency queue ([`Lane::LowLatency`]), in units of one transaction
/// or 4 KiB.
const LOW_LATENCY_REQUEST_PERMITS_MAX: u32 = 16;
const _: () = assert!(
    REQUEST_PART_PERMITS_MAX < BULK_QUEUE_CAPACITY,
    "the gateway holds the queue slots of several clients at once"
);
const _: () = assert!(
    LOW_LATENCY_REQUEST_PERMITS_MAX <= LOW_LATENCY_QUEUE_CAPACITY && LOW_LATENCY_QUEUE_CAPACITY < BULK_QUEUE_CAPACITY,
    "a light slot fits its lane, which is the smaller one"
);
/// The timeout for a submission whose request does not specify one. A client may request up to
/// [`SUBMISSION_TIMEOUT_MAX`].
const SUBMISSION_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
const SUBMISSION_TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// The retry delay sent to clients that were not admitted in time.
const OVERLOAD_RETRY_DELAY: Duration = Duration::from_millis(500);

/// An admission queue that shares the gateway's capacity fairly among clients.
#[derive(Debug)]
pub(super) struct FairQueue {
    bulk_queue_permits: FairSemaphore,
    bulk_queue_base_capacity: usize,
    low_latency_queue_permits: FairSemaphore,
    /// Bounds the total size of the unary (non-streaming) requests that are waiting for admission. The capacity equals
    /// the gateway's limit on queued transactions.
    unary_backlog_permits: FairSemaphore,
    /// Counts the submissions refused because no permits were available.
    refused_submissions: Counter,
}

/// Whether a client that requests admission to the gateway already has submissions in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientActivity {
    /// The client sent a unary request, or its submission stream has nothing in flight.
    Idle,
    /// The client's submission stream already has submissions in flight.
    Busy,
}

/// A part of a request that is admitted to the gateway as a unit.
#[derive(Debug)]
pub(super) struct SubmitRequestPart {
    pub(super) submissions: Vec<wire::Submission>,
    /// When the request arrived.
    pub(super) arrived_at: Instant,
    /// The protocol and the trace context of the request.
    pub(super) request_context: Arrival,
    /// The time by which each of these submissions must have a result.
    pub(super) deadline: Instant,
}

/// Permits that admit submissions to the gateway. They are released when dropped.
#[derive(Debug)]
pub(super) struct AdmissionPermits {
    permits: FairPermits,
    lane: Lane,
}

impl AdmissionPermits {
    /// Splits off the permits for one submission, so that they can be released separately. If fewer permits remain than
    /// the submission needs, it gets all that remain.
    pub(super) fn split_for_submission(&mut self, submission: &wire::Submission) -> Self {
        let pieces = saturating::to_usize(permits_for_submission(submission));
        Self { permits: self.permits.split(pieces), lane: self.lane }
    }

    /// Returns the gateway queue (main or low-latency) to which these permits grant access.
    pub(super) fn lane(&self) -> Lane {
        self.lane
    }
}

impl FairQueue {
    /// Creates a queue with just enough permits to keep the gateway busy.
    pub(super) fn new(gateway: &GatewayOptions) -> Self {
        // Disable the limit if the gateway injects delays for a benchmark, because delayed transactions cause no work.
        let bulk_capacity = if gateway.artificial_delays.is_some() { u32::MAX } else { BULK_QUEUE_CAPACITY };
        let bulk_queue_base_capacity = saturating::to_usize(bulk_capacity);
        Self {
            bulk_queue_permits: FairSemaphore::new(bulk_queue_base_capacity),
            bulk_queue_base_capacity,
            low_latency_queue_permits: FairSemaphore::new(saturating::to_usize(LOW_LATENCY_QUEUE_CAPACITY)),
            unary_backlog_permits: FairSemaphore::new(gateway.queued_transactions_max),
            refused_submissions: Counter::default(),
        }
    }

    /// Resizes both queues to match the gateway's extra in-flight capacity in `window`.
    pub(super) fn adjust_extra_permits(&self, window: InFlightWindow) {
        self.bulk_queue_permits.set_capacity(self.bulk_queue_base_capacity + window.extra_bulk_capacity);
        self.low_latency_queue_permits
            .set_capacity(saturating::to_usize(LOW_LATENCY_QUEUE_CAPACITY) + window.extra_low_latency_capacity);
    }

    /// Returns the total size of the unary requests that are waiting for permits, in units of one transaction or 4 KiB.
    pub(super) fn unary_backlog_permit_count(&self) -> u64 {
        saturating::to_u64(self.unary_backlog_permits.held())
    }

    /// Returns the counter of submissions refused because no permits were available.
    pub(super) const fn refused_submissions(&self) -> &Counter {
        &self.refused_submissions
    }

    /// Waits for enough permits to admit one part of a request to the gateway.
    ///
    /// # Errors
    /// Fails if the permits are not granted by the request's deadline.
    pub(super) fn acquire(
        &self,
        client: Option<&RateLimitKey>,
        slot: &SubmitRequestPart,
        kind: ClientActivity,
    ) -> impl Future<Output = Result<AdmissionPermits, Problem>> + Send + use<> {
        let (pieces, deadline) = (slot.permits_needed(), slot.deadline);
        assert!(
            (1..=BULK_QUEUE_CAPACITY).contains(&pieces),
            "a slot needs at least one permit and at most all permits"
        );
        let is_light = kind == ClientActivity::Idle && pieces <= LOW_LATENCY_REQUEST_PERMITS_MAX;
        let light = is_light.then(|| self.low_latency_queue_permits.clone());
        let bulk = self.bulk_queue_permits.clone();
        let client = client.cloned();
        let pieces = saturating::to_usize(pieces);
        async move {
            // Choose between the main and low-latency queues only when the future is polled, because the caller may
            // first wait for its rate limit. Using the second queue under light load would double the number of
            // bundles.
            if let Some(light) = light {
                let capacity = light.capacity();
                let is_allowed = |by_client, total| by_client <= capacity / 2 && total <= capacity;
                if bulk.held() >= saturating::to_usize(LOW_LATENCY_QUEUE_CAPACITY)
                    && let Some(permits) = light.try_acquire_if(client.as_ref(), pieces, is_allowed)
                {
                    return Ok(AdmissionPermits { permits, lane: Lane::LowLatency });
                }
            }
            let began = Instant::now();
            let acquire_result = timeout_at(deadline, bulk.acquire(client.as_ref(), pieces)).await;
            Stage::Admission.add_wait(began.elapsed());
            let permits = acquire_result.map_err(|_elapsed| Problem::overloaded(OVERLOAD_RETRY_DELAY))?;
            Ok(AdmissionPermits { permits, lane: Lane::Bulk })
        }
    }

    /// Waits for permits on behalf of a unary request. The total size of waiting requests is bounded here, because
    /// clients can make any number of unary requests at once.
    ///
    /// # Errors
    /// Fails if too many requests are already waiting, or if the permits are not granted by the deadline.
    pub(super) async fn acquire_for_unary_request(
        &self,
        client: Option<&RateLimitKey>,
        part: &SubmitRequestPart,
    ) -> Result<AdmissionPermits, Problem> {
        // Request no more permits than the queue has, so that a large atomic group can still enter a small queue. The
        // gateway enforces the exact transaction limit.
        let capacity = self.unary_backlog_permits.capacity();
        let count = saturating::to_usize(part.permits_needed()).min(capacity);
        // A client's only waiting request may exceed the bound, so that a flood does not get other clients refused.
        let is_allowed =
            |by_client, total| total <= capacity || (by_client == count && total <= capacity.saturating_mul(2));
        let _waiting = self
            .unary_backlog_permits
            .try_acquire_if(client, count, is_allowed)
            .ok_or_else(|| Problem::overloaded(OVERLOAD_RETRY_DELAY))?;
        self.acquire(client, part, ClientActivity::Idle).await
    }
}

impl SubmitRequestPart {
    /// Returns the number of permits that these submissions need, capped at the base capacity of the gateway's main
    /// queue.
    pub(super) fn permits_needed(&self) -> u32 {
        self.submissions.iter().map(permits_for_submission).fold(0, u32::saturating_add).min(BULK_QUEUE_CAPACITY)
    }
}

/// Splits a request into small runs of consecutive submissions that are queued separately, and starts the request's
/// timeout.
pub(super) fn split_request(request: wire::SubmitRequest, arrival: &Arrival) -> VecDeque<SubmitRequestPart> {
    let requested_timeout = Duration::from_millis(u64::from(request.timeout_ms));
    let time_limit = if requested_timeout.is_zero() {
        SUBMISSION_TIMEOUT_DEFAULT
    } else {
        requested_timeout.min(SUBMISSION_TIMEOUT_MAX)
    };
    let arrived_at = Instant::now();
    let deadline = arrived_at + time_limit;
    let mut slots: VecDeque<SubmitRequestPart> = VecDeque::new();
    let mut slot_pieces = REQUEST_PART_PERMITS_MAX;
    for submission in request.submissions {
        if slot_pieces >= REQUEST_PART_PERMITS_MAX {
            slots.push_back(SubmitRequestPart {
                submissions: Vec::new(),
                arrived_at,
                request_context: arrival.clone(),
                deadline,
            });
            slot_pieces = 0;
        }
        slot_pieces = slot_pieces.saturating_add(permits_for_submission(&submission));
        slots.back_mut().expect("the first submission starts a slot").submissions.push(submission);
    }
    slots
}

/// Returns the number of permits that a submission needs: one per transaction or per 4 KiB, whichever is more. The
/// result is capped at the base capacity of the gateway's bulk queue.
fn permits_for_submission(submission: &wire::Submission) -> u32 {
    let bytes = submission.transactions.iter().map(Bytes::len).fold(0, usize::saturating_add);
    let by_bytes = saturating::to_u32(bytes.div_ceil(BYTES_PER_ADMISSION_PERMIT));
    let by_count = saturating::to_u32(submission.transactions.len());
    by_bytes.max(by_count).clamp(1, BULK_QUEUE_CAPACITY)
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn request(submissions: usize, bytes: usize) -> wire::SubmitRequest {
        let submission = wire::Submission { tag: 1, transactions: vec![Bytes::from(vec![0; bytes])] };
        wire::SubmitRequest { submissions: vec![submission; submissions], timeout_ms: 1_000 }
    }

    #[tokio::test]
    async fn a_request_is_split_into_parts_without_loss() {
        for (submissions, bytes, slot_count, largest) in
            [(1, 10, 1, 1), (64, 10, 1, 64), (65, 10, 2, 64), (3, 160_000, 2, 2)]
        {
            let slots = split_request(request(submissions, bytes), &Arrival::default());
            let sizes: Vec<usize> = slots.iter().map(|slot| slot.submissions.len()).collect();
            assert_eq!(
                (sizes.len(), sizes.iter().max(), sizes.iter().sum()),
                (slot_count, Some(&largest), submissions)
            );
        }
        assert!(split_request(request(0, 0), &Arrival::default()).is_empty());
    }

    fn request_part(bytes: usize) -> SubmitRequestPart {
        split_request(request(1, bytes), &Arrival::default()).pop_front().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn the_queue_can_be_resized_while_its_permits_are_in_use() {
        let (queue, full_slot, mut wide) =
            (FairQueue::new(&GatewayOptions::default()), request_part(4 << 20), InFlightWindow::default());
        wide.extra_bulk_capacity = 1_000;
        queue.adjust_extra_permits(wide);
        let held =
            [(); 2].map(|()| queue.acquire(None, &full_slot, ClientActivity::Busy).now_or_never().unwrap().unwrap());
        queue.adjust_extra_permits(InFlightWindow::default());
        let [first, second] = held;
        drop(first);
        assert!(queue.acquire(None, &request_part(10), ClientActivity::Busy).now_or_never().is_none());
        drop(second);
        assert_eq!((queue.bulk_queue_permits.held(), queue.bulk_queue_permits.capacity()), (0, 768));
    }

    #[tokio::test(start_paused = true)]
    async fn permits_are_granted_in_order_until_the_deadline() {
        let queue = FairQueue::new(&GatewayOptions::default());
        let (full_slot, small) = (request_part(100 * 1024 * 1024), request_part(10));
        let mut held = queue.acquire(None, &full_slot, ClientActivity::Busy).await.unwrap();
        let mut first = queue.acquire(None, &small, ClientActivity::Busy).boxed();
        assert!((&mut first).now_or_never().is_none());
        let late = queue.acquire(None, &full_slot, ClientActivity::Busy).boxed();
        drop(held.split_for_submission(&small.submissions[0]));
        drop(first.await.unwrap());
        assert_eq!(late.await.unwrap_err().kind, proto::ProblemKind::Overloaded);
        drop(held);
        queue.acquire(None, &full_slot, ClientActivity::Busy).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn an_oversized_request_part_holds_all_permits_until_its_submissions_complete() {
        let queue = FairQueue::new(&GatewayOptions::default());
        let (small, huge) = (request(63, 10), request(1, 100 * 1024 * 1024));
        let submissions = [small.submissions, huge.submissions].concat();
        let heavy = split_request(wire::SubmitRequest { submissions, timeout_ms: 1_000 }, &Arrival::default())
            .pop_front()
            .unwrap();
        let mut permits = queue.acquire(None, &heavy, ClientActivity::Busy).await.unwrap();
        let mut parts: Vec<AdmissionPermits> =
            heavy.submissions.iter().map(|part| permits.split_for_submission(part)).collect();
        drop(permits);
        assert!(queue.acquire(None, &request_part(10), ClientActivity::Busy).now_or_never().is_none());
        let last = parts.pop().unwrap();
        drop(parts);
        assert!(
            queue
                .acquire(None, &request_part(700 * BYTES_PER_ADMISSION_PERMIT), ClientActivity::Busy)
                .now_or_never()
                .is_none()
        );
        drop(last);
        queue.acquire(None, &heavy, ClientActivity::Busy).now_or_never().unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn small_requests_bypass_the_main_queue_until_the_low_latency_queue_is_full() {
        let queue = FairQueue::new(&GatewayOptions::default());
        let (full_slot, small) = (request_part(100 * 1024 * 1024), request_part(10));
        let held = queue.acquire(None, &full_slot, ClientActivity::Idle).await.unwrap();
        assert_eq!(held.lane(), Lane::Bulk);
        let mut light = Vec::new();
        for client in ["first", "second"].map(|name| RateLimitKey::Certificate(name.into())) {
            let acquire = || queue.acquire(Some(&client), &small, ClientActivity::Idle).now_or_never();
            light.extend(std::iter::from_fn(acquire).map(Result::unwrap));
            assert_eq!(light.len() % 64, 0, "one client gets half of the queue");
        }
        assert_eq!(light.len(), 128);
        assert!(light.iter().all(|permits| permits.lane() == Lane::LowLatency));
        assert!(queue.acquire(None, &small, ClientActivity::Idle).now_or_never().is_none());
        light.pop();
        assert!(queue.acquire(None, &small, ClientActivity::Busy).now_or_never().is_none());
        assert!(queue.acquire(None, &request_part(100_000), ClientActivity::Idle).now_or_never().is_none());
        queue.acquire(None, &small, ClientActivity::Idle).now_or_never().unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_low_latency_queue_is_used_only_while_the_main_queue_is_busy() {
        let queue = FairQueue::new(&GatewayOptions::default());
        let take = async |kind| queue.acquire(None, &request_part(10), kind).await.unwrap();
        let requested_early = queue.acquire(None, &request_part(10), ClientActivity::Idle);
        let mut held = Vec::new();
        for (_, kind) in
            (0..LOW_LATENCY_QUEUE_CAPACITY).zip([ClientActivity::Idle, ClientActivity::Busy].into_iter().cycle())
        {
            held.push(take(kind).await);
        }
        assert!(held.iter().all(|permits| permits.lane() == Lane::Bulk));
        assert_eq!(take(ClientActivity::Idle).await.lane(), Lane::LowLatency);
        assert_eq!(take(ClientActivity::Busy).await.lane(), Lane::Bulk);
        assert_eq!(requested_early.await.unwrap().lane(), Lane::LowLatency);
        held.pop();
        assert_eq!(take(ClientActivity::Idle).await.lane(), Lane::Bulk);
    }

    #[tokio::test(start_paused = true)]
    async fn unary_requests_are_refused_when_too_many_are_waiting() {
        let queue = FairQueue::new(&GatewayOptions::default());
        let (full_slot, large) = (request_part(100 * 1024 * 1024), request_part(250_000));
        let held = queue.acquire(None, &full_slot, ClientActivity::Busy).await.unwrap();
        let mut waiting = Vec::new();
        let refused = loop {
            let mut wait = queue.acquire_for_unary_request(None, &large).boxed();
            match (&mut wait).now_or_never() {
                None => waiting.push(wait),
                Some(permits) => break permits.unwrap_err(),
            }
        };
        assert_eq!(refused.kind, proto::ProblemKind::Overloaded);
        let waiting_max = GatewayOptions::default().queued_transactions_max;
        assert_eq!(waiting.len(), waiting_max / usize::try_from(large.permits_needed()).unwrap());
        let other = RateLimitKey::Certificate("other".into());
        assert!(
            queue.acquire_for_unary_request(Some(&other), &large).now_or_never().is_none(),
            "another client may wait"
        );
        waiting.pop();
        drop(held);
        for wait in waiting {
            wait.await.unwrap();
        }
        let short = FairQueue::new(&GatewayOptions { queued_transactions_max: 100, ..GatewayOptions::default() });
        short.acquire_for_unary_request(None, &full_slot).now_or_never().unwrap().unwrap();
    }
}
