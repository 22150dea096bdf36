//! Fair queuing, which decides the order in which clients may pass submissions to a busy gateway.
//!
//! While the gateway's main (bulk) queue is busy, a few clients that send little and wait for each response can bypass
//! it through a second, low-latency queue.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proto::{Problem, wire};
use seams::meters::Counter;
use seams::saturating;
use seams::stages::Stage;
use seams::sync::Mutex;
use seams::traces::Arrival;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::gateway::window::{BULK_PIECES_MAX, LIGHT_PIECES_MAX, PIECE_BYTES, Window};
use crate::gateway::{GatewayOptions, Lane};

/// The maximum size of the parts into which a request is split for fair queuing, in units of one transaction or 4 KiB.
/// A part's last submission may exceed this limit.
const SLOT_PIECES_MAX: u32 = 64;
/// The largest request that may use the gateway's low-latency queue ([`Lane::Light`]), in units of one transaction or 4
/// KiB.
const LIGHT_SLOT_PIECES_MAX: u32 = 16;
const _: () =
    assert!(SLOT_PIECES_MAX < BULK_PIECES_MAX, "the gateway holds the queue slots of several clients at once");
const _: () = assert!(
    LIGHT_SLOT_PIECES_MAX <= LIGHT_PIECES_MAX && LIGHT_PIECES_MAX < BULK_PIECES_MAX,
    "a light slot fits its lane, which is the smaller one"
);
/// The timeout for a submission whose request does not specify one. A client may request up to [`TIMEOUT_MAX`].
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
const TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// The retry delay sent to clients that were not admitted in time.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// An admission queue that shares the gateway's capacity fairly among clients, by granting permits in FIFO order.
#[derive(Debug)]
pub(super) struct FairQueue {
    bulk: Arc<Semaphore>,
    /// The gateway's main queue counts as busy when at most this number of permits is free. Only then may small
    /// requests bypass it, because using a second queue under light load would double the number of bundles.
    bulk_busy_at: usize,
    light: Arc<Semaphore>,
    /// The permits that [`Self::resize`] has added to the base capacity of the gateway's two queues: first the main
    /// queue, then the low-latency queue.
    extra_permits: Mutex<[usize; 2]>,
    /// Bounds the total size of the unary (non-streaming) requests that are waiting for admission. The capacity equals
    /// the gateway's limit on queued transactions.
    waiting_permits: Semaphore,
    waiting_max: usize,
    /// Counts the submissions refused because no permits were available.
    refused_submissions: Counter,
}

fn semaphore(pieces: u32) -> Semaphore {
    Semaphore::new(saturating::to_usize(pieces).min(Semaphore::MAX_PERMITS))
}

/// Whether a client that requests admission to the gateway already has submissions in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// The client sent a unary request, or its submission stream has nothing in flight.
    Idle,
    /// The client's submission stream already has submissions in flight.
    Busy,
}

/// A part of a request that is admitted to the gateway as a unit.
#[derive(Debug)]
pub(super) struct QueueSlot {
    pub(super) submissions: Vec<wire::Submission>,
    /// When the request arrived.
    pub(super) arrived_at: Instant,
    /// The protocol and the trace context of the request.
    pub(super) arrival: Arrival,
    /// The time by which each of these submissions must have a result.
    pub(super) deadline: Instant,
}

/// Permits that admit submissions to the gateway. They are released when dropped.
#[derive(Debug)]
pub(super) struct SlotPermits {
    permit: OwnedSemaphorePermit,
    lane: Lane,
}

impl SlotPermits {
    /// Splits off the permits for one submission, so that they can be released separately. If fewer permits remain than
    /// the submission needs, it gets all that remain.
    pub(super) fn split_for(&mut self, submission: &wire::Submission) -> Option<Self> {
        let pieces = saturating::to_usize(pieces(submission));
        Some(Self { permit: self.permit.split(pieces.min(self.permit.num_permits()))?, lane: self.lane })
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
        let bulk = semaphore(if gateway.delays.is_some() { u32::MAX } else { BULK_PIECES_MAX });
        let light = semaphore(LIGHT_PIECES_MAX);
        let waiting_max = gateway.queued_transactions_max.min(Semaphore::MAX_PERMITS);
        Self {
            bulk_busy_at: bulk.available_permits().saturating_sub(light.available_permits()),
            bulk: Arc::new(bulk),
            light: Arc::new(light),
            extra_permits: Mutex::default(),
            waiting_permits: Semaphore::new(waiting_max),
            waiting_max,
            refused_submissions: Counter::default(),
        }
    }

    /// Adds or removes permits to match the gateway's extra in-flight capacity in `window`. Excess permits that are
    /// still in use are removed by a later call.
    pub(super) fn resize(&self, window: Window) {
        let mut extra_permits = self.extra_permits.lock();
        let lanes = [(&self.bulk, window.extra_bulk_pieces), (&self.light, window.extra_light_pieces)];
        for (extra_permits, (lane, target)) in extra_permits.iter_mut().zip(lanes) {
            if target > *extra_permits {
                lane.add_permits(target - std::mem::replace(extra_permits, target));
            } else {
                *extra_permits -= lane.forget_permits(*extra_permits - target);
            }
        }
    }

    /// Returns the total size of the unary requests that are waiting for permits, in units of one transaction or 4 KiB.
    pub(super) fn waiting_pieces(&self) -> u64 {
        saturating::to_u64(self.waiting_max.saturating_sub(self.waiting_permits.available_permits()))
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
        slot: &QueueSlot,
        kind: RequestKind,
    ) -> impl Future<Output = Result<SlotPermits, Problem>> + Send + use<> {
        let (pieces, deadline) = (slot.pieces(), slot.deadline);
        assert!((1..=BULK_PIECES_MAX).contains(&pieces), "a slot needs at least one permit and at most all permits");
        let is_light = kind == RequestKind::Idle && pieces <= LIGHT_SLOT_PIECES_MAX;
        let light = is_light.then(|| Arc::clone(&self.light));
        let (bulk, busy_at) = (Arc::clone(&self.bulk), self.bulk_busy_at);
        async move {
            // Choose between the main and low-latency queues only when the future is polled, because the caller may
            // first wait for its rate limit.
            let light = light.filter(|_| bulk.available_permits() <= busy_at);
            if let Some(permit) = light.and_then(|light| light.try_acquire_many_owned(pieces).ok()) {
                return Ok(SlotPermits { permit, lane: Lane::Light });
            }
            let began = Instant::now();
            let acquired = timeout_at(deadline, bulk.acquire_many_owned(pieces)).await;
            Stage::Admission.add_wait(began.elapsed());
            match acquired {
                Ok(Ok(permit)) => Ok(SlotPermits { permit, lane: Lane::Bulk }),
                Ok(Err(_)) | Err(_) => Err(Problem::overloaded(RETRY_AFTER)),
            }
        }
    }

    /// Waits for permits on behalf of a unary request. The total size of waiting requests is bounded here, because
    /// clients can make any number of unary requests at once.
    ///
    /// # Errors
    /// Fails if too many requests are already waiting, or if the permits are not granted by the deadline.
    pub(super) async fn acquire_bounded(&self, slot: &QueueSlot) -> Result<SlotPermits, Problem> {
        // Request no more permits than the queue has, so that a large atomic group can still enter a small queue. The
        // gateway enforces the exact transaction limit.
        let pieces = slot.pieces().min(saturating::to_u32(self.waiting_max));
        let _waiting =
            self.waiting_permits.try_acquire_many(pieces).map_err(|_full| Problem::overloaded(RETRY_AFTER))?;
        self.acquire(slot, RequestKind::Idle).await
    }
}

impl QueueSlot {
    /// Returns the number of permits that these submissions need, capped at the base capacity of the gateway's main
    /// queue.
    pub(super) fn pieces(&self) -> u32 {
        self.submissions.iter().map(pieces).fold(0, u32::saturating_add).min(BULK_PIECES_MAX)
    }
}

/// Splits a request into small runs of consecutive submissions that are queued separately, and starts the request's
/// timeout.
pub(super) fn split_into_slots(request: wire::SubmitRequest, arrival: &Arrival) -> VecDeque<QueueSlot> {
    let requested_timeout = Duration::from_millis(u64::from(request.timeout_ms));
    let time_limit = if requested_timeout.is_zero() { TIMEOUT_DEFAULT } else { requested_timeout.min(TIMEOUT_MAX) };
    let arrived_at = Instant::now();
    let deadline = arrived_at + time_limit;
    let mut slots: VecDeque<QueueSlot> = VecDeque::new();
    let mut slot_pieces = SLOT_PIECES_MAX;
    for submission in request.submissions {
        if slot_pieces >= SLOT_PIECES_MAX {
            slots.push_back(QueueSlot { submissions: Vec::new(), arrived_at, arrival: arrival.clone(), deadline });
            slot_pieces = 0;
        }
        slot_pieces = slot_pieces.saturating_add(pieces(&submission));
        slots.back_mut().expect("the first submission starts a slot").submissions.push(submission);
    }
    slots
}

/// Returns the number of permits that a submission needs: one per transaction or per 4 KiB, whichever is more. The
/// result is capped at the base capacity of the gateway's main queue.
fn pieces(submission: &wire::Submission) -> u32 {
    let bytes = submission.transactions.iter().map(Bytes::len).fold(0, usize::saturating_add);
    let by_bytes = saturating::to_u32(bytes.div_ceil(PIECE_BYTES));
    let by_count = saturating::to_u32(submission.transactions.len());
    by_bytes.max(by_count).clamp(1, BULK_PIECES_MAX)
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
    async fn a_request_is_split_into_slots_without_loss() {
        for (submissions, bytes, slot_count, largest) in
            [(1, 10, 1, 1), (64, 10, 1, 64), (65, 10, 2, 64), (3, 160_000, 2, 2)]
        {
            let slots = split_into_slots(request(submissions, bytes), &Arrival::default());
            let sizes: Vec<usize> = slots.iter().map(|slot| slot.submissions.len()).collect();
            assert_eq!(
                (sizes.len(), sizes.iter().max(), sizes.iter().sum()),
                (slot_count, Some(&largest), submissions)
            );
        }
        assert!(split_into_slots(request(0, 0), &Arrival::default()).is_empty());
    }

    fn slot(bytes: usize) -> QueueSlot {
        split_into_slots(request(1, bytes), &Arrival::default()).pop_front().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_lane_follows_the_window_even_while_its_permits_are_in_use() {
        let (queue, full_slot, mut wide) =
            (FairQueue::new(&GatewayOptions::default()), slot(4 << 20), Window::default());
        wide.extra_bulk_pieces = 1_000;
        queue.resize(wide);
        let held = [(); 2].map(|()| queue.acquire(&full_slot, RequestKind::Busy).now_or_never().unwrap().unwrap());
        queue.resize(Window::default());
        assert_eq!(queue.bulk.available_permits(), 0);
        drop(held);
        queue.resize(Window::default());
        assert_eq!(queue.bulk.available_permits(), 768);
    }

    #[tokio::test(start_paused = true)]
    async fn permits_are_granted_in_order_until_the_deadline() {
        let queue = FairQueue::new(&GatewayOptions::default());
        let (full_slot, small) = (slot(100 * 1024 * 1024), slot(10));
        let mut held = queue.acquire(&full_slot, RequestKind::Busy).await.unwrap();
        let mut first = queue.acquire(&small, RequestKind::Busy).boxed();
        assert!((&mut first).now_or_never().is_none());
        let late = queue.acquire(&full_slot, RequestKind::Busy).boxed();
        drop(held.split_for(&small.submissions[0]).unwrap());
        drop(first.await.unwrap());
        assert_eq!(late.await.unwrap_err().kind, proto::ProblemKind::Overloaded);
        drop(held);
        queue.acquire(&full_slot, RequestKind::Busy).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn an_oversized_slot_holds_all_permits_until_its_submissions_complete() {
        let queue = FairQueue::new(&GatewayOptions::default());
        let (small, huge) = (request(63, 10), request(1, 100 * 1024 * 1024));
        let submissions = [small.submissions, huge.submissions].concat();
        let heavy = split_into_slots(wire::SubmitRequest { submissions, timeout_ms: 1_000 }, &Arrival::default())
            .pop_front()
            .unwrap();
        let mut permits = queue.acquire(&heavy, RequestKind::Busy).await.unwrap();
        let mut parts: Vec<SlotPermits> =
            heavy.submissions.iter().map(|part| permits.split_for(part).unwrap()).collect();
        drop(permits);
        assert!(queue.acquire(&slot(10), RequestKind::Busy).now_or_never().is_none());
        let last = parts.pop().unwrap();
        drop(parts);
        assert!(queue.acquire(&slot(700 * PIECE_BYTES), RequestKind::Busy).now_or_never().is_none());
        drop(last);
        queue.acquire(&heavy, RequestKind::Busy).now_or_never().unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn small_requests_overtake_the_queue_until_the_light_lane_is_full() {
        let queue = FairQueue::new(&GatewayOptions::default());
        let (full_slot, small) = (slot(100 * 1024 * 1024), slot(10));
        let held = queue.acquire(&full_slot, RequestKind::Idle).await.unwrap();
        assert_eq!(held.lane(), Lane::Bulk);
        let mut light = Vec::new();
        for _ in 0..LIGHT_PIECES_MAX {
            light.push(queue.acquire(&small, RequestKind::Idle).now_or_never().unwrap().unwrap());
        }
        assert!(light.iter().all(|permits| permits.lane() == Lane::Light));
        assert!(queue.acquire(&small, RequestKind::Idle).now_or_never().is_none());
        light.pop();
        assert!(queue.acquire(&small, RequestKind::Busy).now_or_never().is_none());
        assert!(queue.acquire(&slot(100_000), RequestKind::Idle).now_or_never().is_none());
        queue.acquire(&small, RequestKind::Idle).now_or_never().unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_light_lane_is_used_only_while_the_bulk_lane_is_busy() {
        let queue = FairQueue::new(&GatewayOptions::default());
        let take = async |kind| queue.acquire(&slot(10), kind).await.unwrap();
        let requested_early = queue.acquire(&slot(10), RequestKind::Idle);
        let mut held = Vec::new();
        for (_, kind) in (0..LIGHT_PIECES_MAX).zip([RequestKind::Idle, RequestKind::Busy].into_iter().cycle()) {
            held.push(take(kind).await);
        }
        assert!(held.iter().all(|permits| permits.lane() == Lane::Bulk));
        assert_eq!(take(RequestKind::Idle).await.lane(), Lane::Light);
        assert_eq!(take(RequestKind::Busy).await.lane(), Lane::Bulk);
        assert_eq!(requested_early.await.unwrap().lane(), Lane::Light);
        held.pop();
        assert_eq!(take(RequestKind::Idle).await.lane(), Lane::Bulk);
    }

    #[tokio::test(start_paused = true)]
    async fn single_requests_are_refused_when_too_many_wait() {
        let queue = FairQueue::new(&GatewayOptions::default());
        let (full_slot, large) = (slot(100 * 1024 * 1024), slot(250_000));
        let held = queue.acquire(&full_slot, RequestKind::Busy).await.unwrap();
        let mut waiting = Vec::new();
        let refused = loop {
            let mut wait = queue.acquire_bounded(&large).boxed();
            match (&mut wait).now_or_never() {
                None => waiting.push(wait),
                Some(permits) => break permits.unwrap_err(),
            }
        };
        assert_eq!(refused.kind, proto::ProblemKind::Overloaded);
        let waiting_max = GatewayOptions::default().queued_transactions_max;
        assert_eq!(waiting.len(), waiting_max / usize::try_from(large.pieces()).unwrap());
        waiting.pop();
        drop(held);
        for wait in waiting {
            wait.await.unwrap();
        }
        let short = FairQueue::new(&GatewayOptions { queued_transactions_max: 100, ..GatewayOptions::default() });
        short.acquire_bounded(&full_slot).now_or_never().unwrap().unwrap();
    }
}
