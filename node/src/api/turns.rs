//! Turns: the order in which clients may pass submissions to a busy gateway.
//!
//! The gateway answers in the order in which it gets work. So it gets only as much as keeps it busy, and further submissions wait
//! for a turn. Turns are short and clients alternate. When the gateway's bulk lane is busy, a client that sends little and waits
//! for each answer overtakes the queue in the light lane, as long as there are few such clients.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use proto::{Problem, wire};
use seams::meters::Counter;
use seams::stages::Stage;
use seams::traces::Arrival;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::gateway::window::{LIGHT_PIECES_MAX, PIECE_BYTES, PIECES_MAX, Window};
use crate::gateway::{GatewayOptions, Lane};

/// Pieces of one turn. The last submission of a turn may exceed it.
const TURN_PIECES_MAX: u32 = 64;
/// The largest turn that may use the light lane, in pieces.
const LIGHT_TURN_PIECES_MAX: u32 = 16;
const _: () = assert!(TURN_PIECES_MAX < PIECES_MAX, "the gateway holds the turns of several clients at once");
const _: () = assert!(
    LIGHT_TURN_PIECES_MAX <= LIGHT_PIECES_MAX && LIGHT_PIECES_MAX < PIECES_MAX,
    "a light turn fits its lane, which is the smaller one"
);
/// The time allowed for a submission: the default, and the longest that a client may request.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
const TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// The retry time sent to clients that got no turn in time.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The permits for the gateway, granted in the order of the requests.
#[derive(Debug)]
pub(super) struct Turns {
    bulk: Arc<Semaphore>,
    /// With this many permits left, the bulk lane holds as much as the light one can, and is busy. Until then there is no queue to
    /// overtake, and one lane makes half as many bundles as two.
    bulk_busy_at: usize,
    light: Arc<Semaphore>,
    /// The permits that the window has added to the bulk and the light lane.
    added: Mutex<[usize; 2]>,
    /// Limits how many pieces of single requests may wait: as many as the gateway may hold transactions.
    waiting: Semaphore,
    waiting_max: usize,
    /// Submissions refused for lack of permits.
    refused: Counter,
}

fn semaphore(pieces: u32) -> Semaphore {
    Semaphore::new(usize::try_from(pieces).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS))
}

/// The kind of request that asks for a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// A single request, or a pipeline without pending submissions.
    Idle,
    /// A pipeline that already waits for answers.
    Busy,
}

/// A part of a request that is passed to the gateway at once.
#[derive(Debug)]
pub(super) struct Turn {
    pub(super) submissions: Vec<wire::Submission>,
    /// When the request arrived.
    pub(super) arrived: Instant,
    /// The protocol and the trace context of the request.
    pub(super) arrival: Arrival,
    /// When all of it must be answered.
    pub(super) deadline: Instant,
}

/// Permits for the gateway, returned when dropped.
#[derive(Debug)]
pub(super) struct TurnPermits {
    permit: OwnedSemaphorePermit,
    lane: Lane,
}

impl TurnPermits {
    /// Splits off the permits for one submission. If the turn weighs more than all permits there are, the last submissions get
    /// what is left.
    pub(super) fn split_for(&mut self, submission: &wire::Submission) -> Option<Self> {
        let pieces = usize::try_from(pieces(submission)).unwrap_or(usize::MAX);
        Some(Self { permit: self.permit.split(pieces.min(self.permit.num_permits()))?, lane: self.lane })
    }

    /// The lane that the permits are for.
    pub(super) fn lane(&self) -> Lane {
        self.lane
    }
}

impl Turns {
    /// As many permits as keep this gateway busy.
    pub(super) fn new(gateway: &GatewayOptions) -> Self {
        // a gateway that delays transactions for a benchmark does no work on them meanwhile, so it needs no limit
        let bulk = semaphore(if gateway.delays.is_some() { u32::MAX } else { PIECES_MAX });
        let light = semaphore(LIGHT_PIECES_MAX);
        let waiting_max = gateway.queued_transactions_max.min(Semaphore::MAX_PERMITS);
        Self {
            bulk_busy_at: bulk.available_permits().saturating_sub(light.available_permits()),
            bulk: Arc::new(bulk),
            light: Arc::new(light),
            added: Mutex::default(),
            waiting: Semaphore::new(waiting_max),
            waiting_max,
            refused: Counter::default(),
        }
    }

    /// Adjusts the lanes to the window. Permits that are in use are removed by a later call.
    pub(super) fn resize(&self, window: Window) {
        let mut added = self.added.lock().unwrap_or_else(PoisonError::into_inner);
        let lanes = [(&self.bulk, window.extra_bulk_pieces), (&self.light, window.extra_light_pieces)];
        for (added, (lane, wanted)) in added.iter_mut().zip(lanes) {
            if wanted > *added {
                lane.add_permits(wanted - std::mem::replace(added, wanted));
            } else {
                *added -= lane.forget_permits(*added - wanted);
            }
        }
    }

    /// Pieces of single requests that wait for their turn.
    pub(super) fn waiting_pieces(&self) -> u64 {
        u64::try_from(self.waiting_max.saturating_sub(self.waiting.available_permits())).unwrap_or(u64::MAX)
    }

    /// Submissions refused for lack of permits.
    pub(super) const fn refused(&self) -> &Counter {
        &self.refused
    }

    /// Waits for the permits of a turn.
    ///
    /// # Errors
    /// If there are none by the turn's deadline.
    pub(super) fn acquire(
        &self,
        turn: &Turn,
        kind: RequestKind,
    ) -> impl Future<Output = Result<TurnPermits, Problem>> + Send + use<> {
        let (pieces, deadline) = (turn.pieces(), turn.deadline);
        assert!((1..=PIECES_MAX).contains(&pieces), "a turn needs a permit, and no more than there are");
        let is_light = kind == RequestKind::Idle && pieces <= LIGHT_TURN_PIECES_MAX;
        let light = is_light.then(|| Arc::clone(&self.light));
        let (bulk, busy_at) = (Arc::clone(&self.bulk), self.bulk_busy_at);
        async move {
            // decided here, because the caller may wait for its rate limit first
            let light = light.filter(|_| bulk.available_permits() <= busy_at);
            if let Some(permit) = light.and_then(|light| light.try_acquire_many_owned(pieces).ok()) {
                return Ok(TurnPermits { permit, lane: Lane::Light });
            }
            let began = Instant::now();
            let acquired = timeout_at(deadline, bulk.acquire_many_owned(pieces)).await;
            Stage::Admission.add_wait(began.elapsed());
            match acquired {
                Ok(Ok(permit)) => Ok(TurnPermits { permit, lane: Lane::Bulk }),
                Ok(Err(_)) | Err(_) => Err(Problem::overloaded(RETRY_AFTER)),
            }
        }
    }

    /// Waits for the permits of a single request. Unlike pipelines, there may be any number of these at once, so the queue is
    /// limited.
    ///
    /// # Errors
    /// If too many requests wait already, or there are no permits by the deadline.
    pub(super) async fn acquire_bounded(&self, turn: &Turn) -> Result<TurnPermits, Problem> {
        // the gateway limits transactions exactly, and a large group has to fit into a short queue as well
        let pieces = turn.pieces().min(u32::try_from(self.waiting_max).unwrap_or(u32::MAX));
        let _waiting = self.waiting.try_acquire_many(pieces).map_err(|_full| Problem::overloaded(RETRY_AFTER))?;
        self.acquire(turn, RequestKind::Idle).await
    }
}

impl Turn {
    /// The weight of the turn, at most that of all permits.
    pub(super) fn pieces(&self) -> u32 {
        self.submissions.iter().map(pieces).fold(0, u32::saturating_add).min(PIECES_MAX)
    }
}

/// Splits a request into turns, in order. Its timeout starts now.
pub(super) fn turns_of(request: wire::SubmitRequest, arrival: &Arrival) -> VecDeque<Turn> {
    let asked = Duration::from_millis(u64::from(request.timeout_ms));
    let time_limit = if asked.is_zero() { TIMEOUT_DEFAULT } else { asked.min(TIMEOUT_MAX) };
    let arrived = Instant::now();
    let deadline = arrived + time_limit;
    let mut turns: VecDeque<Turn> = VecDeque::new();
    let mut taken = TURN_PIECES_MAX;
    for submission in request.submissions {
        if taken >= TURN_PIECES_MAX {
            turns.push_back(Turn { submissions: Vec::new(), arrived, arrival: arrival.clone(), deadline });
            taken = 0;
        }
        taken = taken.saturating_add(pieces(&submission));
        turns.back_mut().expect("the first submission begins a turn").submissions.push(submission);
    }
    turns
}

/// The weight of a submission, at most that of all permits.
fn pieces(submission: &wire::Submission) -> u32 {
    let bytes = submission.transactions.iter().map(Bytes::len).fold(0, usize::saturating_add);
    let by_bytes = u32::try_from(bytes.div_ceil(PIECE_BYTES)).unwrap_or(u32::MAX);
    let by_count = u32::try_from(submission.transactions.len()).unwrap_or(u32::MAX);
    by_bytes.max(by_count).clamp(1, PIECES_MAX)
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
    async fn a_request_is_split_into_turns_without_loss() {
        for (submissions, bytes, turns, largest) in
            [(1, 10, 1, 1), (64, 10, 1, 64), (65, 10, 2, 64), (3, 160_000, 2, 2)]
        {
            let cut = turns_of(request(submissions, bytes), &Arrival::default());
            let sizes: Vec<usize> = cut.iter().map(|turn| turn.submissions.len()).collect();
            assert_eq!((sizes.len(), sizes.iter().max(), sizes.iter().sum()), (turns, Some(&largest), submissions));
        }
        assert!(turns_of(request(0, 0), &Arrival::default()).is_empty());
    }

    fn turn(bytes: usize) -> Turn {
        turns_of(request(1, bytes), &Arrival::default()).pop_front().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_lane_follows_the_window_even_while_its_permits_are_in_use() {
        let (turns, all, mut wide) = (Turns::new(&GatewayOptions::default()), turn(4 << 20), Window::default());
        wide.extra_bulk_pieces = 1_000;
        turns.resize(wide);
        let held = [(); 2].map(|()| turns.acquire(&all, RequestKind::Busy).now_or_never().unwrap().unwrap());
        turns.resize(Window::default());
        assert_eq!(turns.bulk.available_permits(), 0);
        drop(held);
        turns.resize(Window::default());
        assert_eq!(turns.bulk.available_permits(), 768);
    }

    #[tokio::test(start_paused = true)]
    async fn permits_are_granted_in_order_until_the_deadline() {
        let turns = Turns::new(&GatewayOptions::default());
        let (all, little) = (turn(100 * 1024 * 1024), turn(10));
        let mut held = turns.acquire(&all, RequestKind::Busy).await.unwrap();
        let mut first = turns.acquire(&little, RequestKind::Busy).boxed();
        assert!((&mut first).now_or_never().is_none());
        let late = turns.acquire(&all, RequestKind::Busy).boxed();
        drop(held.split_for(&little.submissions[0]).unwrap());
        drop(first.await.unwrap());
        assert_eq!(late.await.unwrap_err().kind, proto::ProblemKind::Overloaded);
        drop(held);
        turns.acquire(&all, RequestKind::Busy).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn an_oversized_turn_holds_all_permits_until_its_parts_are_answered() {
        let turns = Turns::new(&GatewayOptions::default());
        let (little, huge) = (request(63, 10), request(1, 100 * 1024 * 1024));
        let submissions = [little.submissions, huge.submissions].concat();
        let heavy =
            turns_of(wire::SubmitRequest { submissions, timeout_ms: 1_000 }, &Arrival::default()).pop_front().unwrap();
        let mut permits = turns.acquire(&heavy, RequestKind::Busy).await.unwrap();
        let mut parts: Vec<TurnPermits> =
            heavy.submissions.iter().map(|part| permits.split_for(part).unwrap()).collect();
        drop(permits);
        assert!(turns.acquire(&turn(10), RequestKind::Busy).now_or_never().is_none());
        let last = parts.pop().unwrap();
        drop(parts);
        assert!(turns.acquire(&turn(700 * PIECE_BYTES), RequestKind::Busy).now_or_never().is_none());
        drop(last);
        turns.acquire(&heavy, RequestKind::Busy).now_or_never().unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn small_requests_overtake_the_queue_until_the_light_lane_is_full() {
        let turns = Turns::new(&GatewayOptions::default());
        let (all, little) = (turn(100 * 1024 * 1024), turn(10));
        let held = turns.acquire(&all, RequestKind::Idle).await.unwrap();
        assert_eq!(held.lane(), Lane::Bulk);
        let mut light = Vec::new();
        for _ in 0..LIGHT_PIECES_MAX {
            light.push(turns.acquire(&little, RequestKind::Idle).now_or_never().unwrap().unwrap());
        }
        assert!(light.iter().all(|permits| permits.lane() == Lane::Light));
        assert!(turns.acquire(&little, RequestKind::Idle).now_or_never().is_none());
        light.pop();
        assert!(turns.acquire(&little, RequestKind::Busy).now_or_never().is_none());
        assert!(turns.acquire(&turn(100_000), RequestKind::Idle).now_or_never().is_none());
        turns.acquire(&little, RequestKind::Idle).now_or_never().unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn the_light_lane_is_used_only_while_the_bulk_lane_is_busy() {
        let turns = Turns::new(&GatewayOptions::default());
        let take = async |kind| turns.acquire(&turn(10), kind).await.unwrap();
        let asked_early = turns.acquire(&turn(10), RequestKind::Idle);
        let mut held = Vec::new();
        for (_, kind) in (0..LIGHT_PIECES_MAX).zip([RequestKind::Idle, RequestKind::Busy].into_iter().cycle()) {
            held.push(take(kind).await);
        }
        assert!(held.iter().all(|permits| permits.lane() == Lane::Bulk));
        assert_eq!(take(RequestKind::Idle).await.lane(), Lane::Light);
        assert_eq!(take(RequestKind::Busy).await.lane(), Lane::Bulk);
        assert_eq!(asked_early.await.unwrap().lane(), Lane::Light);
        held.pop();
        assert_eq!(take(RequestKind::Idle).await.lane(), Lane::Bulk);
    }

    #[tokio::test(start_paused = true)]
    async fn single_requests_are_refused_when_too_many_wait() {
        let turns = Turns::new(&GatewayOptions::default());
        let (all, much) = (turn(100 * 1024 * 1024), turn(250_000));
        let held = turns.acquire(&all, RequestKind::Busy).await.unwrap();
        let mut waiting = Vec::new();
        let refused = loop {
            let mut wait = turns.acquire_bounded(&much).boxed();
            match (&mut wait).now_or_never() {
                None => waiting.push(wait),
                Some(permits) => break permits.unwrap_err(),
            }
        };
        assert_eq!(refused.kind, proto::ProblemKind::Overloaded);
        let waiting_max = GatewayOptions::default().queued_transactions_max;
        assert_eq!(waiting.len(), waiting_max / usize::try_from(much.pieces()).unwrap());
        waiting.pop();
        drop(held);
        for wait in waiting {
            wait.await.unwrap();
        }
        let short = Turns::new(&GatewayOptions { queued_transactions_max: 100, ..GatewayOptions::default() });
        short.acquire_bounded(&all).now_or_never().unwrap().unwrap();
    }
}
