//! The task behind most strategies: queues of requests, open transactions, and the positions that they use.
//!
//! ```text
//! requests ─► queue (one, or one per asset) ─► pick, claim ─► transaction ─► outcome ─► result
//!                   ▲                                            │
//!                   └── retry after a lost race, or a failure ◄──┘
//! ```
//! One task owns the queues, and makes each claim in one step. Invariants: every request gets one result; a claim ends with
//! its transaction; a transaction that failed is never sent again, but built anew with other inputs.

mod results;
mod queues;
mod reservations;
mod maintenance;
mod balance_privacy;
mod sharing;
mod offers;
mod repeats;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use futures::StreamExt;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::FuturesUnordered;
use ledger::view::LiveOutput;
use ledger::{AssetType, Limits, LogTime, OutputId};
use proto::Problem;
use seams::compiled_once;
use seams::saturating;
use seams::sync::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use super::attempt::{AttemptResult, TransactionDraft, TransactionSender};
use super::funds::{Funds, Stock};
use super::request::{PendingRequest, QueueKind, Unsettled};
use super::selection::{Selection, Selector, SizedPool};
use super::swapper::Pacing;
use super::window::CongestionWindow;
use maintenance::refresh_result;
use offers::OfferedFunds;
use sharing::AssetUse;

/// The maximum number of requests taken from the channel at once.
const DEQUEUE_MAX: usize = 1_024;
/// The minimum batch limit for transactions that spend a pool's large remainder position. There is only one such
/// position, so requests must share it.
const REMAINDER_BATCH_SIZE: usize = 50;

/// When to merge free positions of one asset into one. This takes a separate transaction, so requests do not wait for it.
#[derive(Debug, Clone, Copy)]
pub(super) struct MergePolicy {
    /// The number of free positions at which merging starts.
    pub(super) threshold: usize,
    /// The number of largest positions that are left unmerged.
    pub(super) retain_largest: usize,
}

/// The options of an engine.
#[derive(Debug, Clone, Copy)]
pub(super) struct EngineOptions {
    /// The maximum number of requests in one transaction.
    pub(super) batch_max: usize,
    /// The maximum time that a transaction's first request waits for more requests. Capped at half the recent
    /// transaction latency, because on a fast ledger waiting costs more than batching saves.
    pub(super) linger: Duration,
    /// The maximum number of in-flight transactions per queue; 1 sends them serially.
    pub(super) open_max: usize,
    /// Whether each asset has a queue of its own.
    pub(super) queue_per_asset: bool,
    /// When to merge positions; `None` for never.
    pub(super) merging: Option<MergePolicy>,
    /// How many times a request is retried before it fails.
    pub(super) retries_max: u32,
    /// How long a request waits for claimed positions before it fails.
    pub(super) funds_timeout: Duration,
    /// How often the party's outputs are reread to pick up external changes.
    pub(super) refresh_every: Duration,
    pub(super) refresh: RefreshMode,
}

/// When the periodic reads of the party's outputs happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RefreshMode {
    /// Refresh even while idle, which keeps [`super::Strategy::stocks`] current.
    Always,
    /// While idle, refresh only to refund expired allocations. The next request triggers the skipped refresh.
    OnDemand,
}

/// Identifies a queue.
type QueueId = (Option<AssetType>, QueueKind);

/// A queue: its waiting requests, and the number of its open transactions.
#[derive(Debug, Default)]
struct RequestQueue {
    waiting: VecDeque<PendingRequest>,
    open_transactions: usize,
    /// Whether the first request waits for an event that will mark the queue dirty. Requests that arrive behind it change nothing.
    is_blocked: bool,
    /// When a transaction of this queue last started or finished. The first request's wait for funds is measured from
    /// this time, because until then it was waiting for earlier requests.
    last_progress_at: Option<Instant>,
    /// The time of this queue's entry in the engine's `timers`.
    due: Option<Instant>,
}

/// The purpose of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransactionPurpose {
    Requests(QueueId),
    /// Merges or rebalances positions. Only one at a time per asset.
    Maintenance(AssetType),
    /// Refunds expired allocations.
    Refund,
    /// Reserves funds for swaps, in a transaction that another task builds and sends.
    Reservation,
}

/// A transaction that has ended, and how long it took.
type FinishedAttempt = (TransactionPurpose, TransactionDraft, AttemptResult, Duration);
type HoldingsTask = JoinHandle<Result<Vec<LiveOutput>, Problem>>;

/// The funds, which only the engine changes and others can read.
#[derive(Debug, Clone, Default)]
pub(super) struct SharedFunds(Arc<Mutex<Funds>>);

impl SharedFunds {
    pub(super) fn lock(&self) -> MutexGuard<'_, Funds> {
        self.0.lock()
    }

    /// The party's positions by asset, summed up.
    pub(super) fn stocks(&self) -> BTreeMap<AssetType, Stock> {
        self.lock().stocks()
    }
}

pub(super) struct Engine {
    sender: Arc<TransactionSender>,
    options: EngineOptions,
    selector: Selector,
    limits: Limits,
    funds: SharedFunds,
    queues: BTreeMap<QueueId, RequestQueue>,
    /// The queues to dispatch again because their state has changed. All other queues are blocked or empty.
    dirty_queues: BTreeSet<QueueId>,
    /// When to check each queue again even if nothing happens to it.
    timers: BTreeSet<(Instant, QueueId)>,
    /// Blocked queues whose first request needs several assets. It may be waiting for any of them.
    blocked_multi_asset: BTreeSet<QueueId>,
    in_flight: FuturesUnordered<BoxFuture<'static, FinishedAttempt>>,
    /// Tracks the latency of recent transactions, and limits how many may be in flight.
    window: CongestionWindow,
    /// Requests that wait for a pause or a lookup before they are retried.
    backing_off: FuturesUnordered<BoxFuture<'static, Vec<PendingRequest>>>,
    /// The assets that requests have paid or received. Only these are merged and rebalanced, because anyone can send
    /// the party other assets.
    used_assets: BTreeMap<AssetType, AssetUse>,
    /// The assets with a maintenance transaction in flight, each with the queue that is waiting for it, if any.
    maintenance: BTreeMap<AssetType, Option<QueueId>>,
    /// Assets whose last maintenance transaction failed. Maintenance resumes after the next refresh.
    maintenance_suspended: BTreeSet<AssetType>,
    /// The queue whose first request has priority for each asset, because the request needs several assets or a large
    /// amount. Later requests yield to that request.
    asset_priority: BTreeMap<AssetType, QueueId>,
    refunds_in_flight: BTreeMap<OutputId, AssetType>,
    refresh: Option<HoldingsTask>,
    refresh_started_at: Instant,
    /// When the last completed refresh started.
    holdings_as_of: Instant,
    /// The number of refreshes that have started.
    refresh_count: u64,
    /// The assets that may have positions unknown to the engine, such as the change from a lost race, each with the
    /// number of the first refresh that will include them.
    stale_assets: BTreeMap<AssetType, u64>,
    /// Why the last refresh failed, if it did.
    refresh_error: Option<Problem>,
    next_refresh_at: Instant,
    has_skipped_refresh: bool,
    /// When the first known allocation of the party expires.
    next_expiry: Option<LogTime>,
    offered_funds: BTreeMap<AssetType, OfferedFunds>,
}

impl Engine {
    /// Opens an engine, reading the party's funds from the ledger.
    #[compiled_once]
    pub(super) async fn open(
        sender: Arc<TransactionSender>,
        selector: Selector,
        options: EngineOptions,
        funds: SharedFunds,
    ) -> Result<Self, Problem> {
        let limits = sender.client.cluster().await?.limits;
        let options = EngineOptions { batch_max: options.batch_max.min(limits.terms_max), ..options };
        let now = Instant::now();
        let unspent = sender.read_unspent_outputs().await?;
        let mut engine = Self {
            sender,
            options,
            selector,
            limits,
            funds,
            queues: BTreeMap::new(),
            dirty_queues: BTreeSet::new(),
            timers: BTreeSet::new(),
            blocked_multi_asset: BTreeSet::new(),
            in_flight: FuturesUnordered::new(),
            window: CongestionWindow::new(options.batch_max, options.open_max),
            backing_off: FuturesUnordered::new(),
            used_assets: BTreeMap::new(),
            maintenance: BTreeMap::new(),
            maintenance_suspended: BTreeSet::new(),
            asset_priority: BTreeMap::new(),
            refunds_in_flight: BTreeMap::new(),
            refresh: None,
            refresh_started_at: now,
            holdings_as_of: now,
            refresh_count: 0,
            stale_assets: BTreeMap::new(),
            refresh_error: None,
            next_refresh_at: now + options.refresh_every,
            has_skipped_refresh: false,
            next_expiry: None,
            offered_funds: BTreeMap::new(),
        };
        engine.funds.lock().begin_refresh();
        engine.apply_holdings(&unspent);
        Ok(engine)
    }

    /// Runs until no further requests can arrive and all have their results.
    #[compiled_once]
    pub(super) async fn run(mut self, mut requests: mpsc::UnboundedReceiver<PendingRequest>) {
        let mut arrivals = Vec::new();
        let mut accepting = true;
        while accepting || self.has_work() {
            let due = self.dispatch(accepting);
            tokio::select! {
                // cancel safe: `recv_many` removes requests only when it returns
                count = requests.recv_many(&mut arrivals, DEQUEUE_MAX), if accepting => {
                    accepting = count > 0;
                    if !accepting {
                        // no further requests can join a transaction, so stop waiting for them
                        self.mark_all_dirty();
                    }
                    for item in arrivals.drain(..) {
                        self.enqueue(item);
                    }
                }
                // cancel safe: unfinished transactions stay in `in_flight`
                Some((purpose, draft, result, latency)) = self.in_flight.next() => {
                    if let TransactionPurpose::Requests(id) = purpose {
                        let open = self.queues.get(&id).map_or(1, |queue| queue.open_transactions);
                        self.window.record_completion(draft.items.len(), open, latency, Instant::now());
                    }
                    self.finish(purpose, draft, result, latency);
                }
                Some(items) = self.backing_off.next() => {
                    // positions that were read before the pause are probably spent by now
                    items.iter().for_each(|item| self.mark_needed_assets_stale(item));
                    self.requeue(items);
                }
                unspent = refresh_result(&mut self.refresh) => self.finish_refresh(unspent),
                // cancel safe: `dispatch` handles whichever timers are due
                () = sleep_until(due) => {}
            }
        }
    }

    /// Returns the engine's batching and concurrency limits, or `None` if it does not claim positions and so cannot
    /// reserve funds.
    pub(super) fn pacing(&self) -> Option<Pacing> {
        let EngineOptions { batch_max, linger, open_max, retries_max, .. } = self.options;
        let open_max = match &self.selector {
            Selector::IgnoreClaims => return None,
            Selector::AllPositions => 1,
            Selector::Shards { target } | Selector::Sized(SizedPool { target, .. }) => open_max.min(*target).max(1),
            Selector::Bookkeeping => open_max,
        };
        Some(Pacing { limits: self.limits, batch_max, linger, open_max, retries_max })
    }

    fn has_work(&self) -> bool {
        let waiting = self.queues.values().any(|queue| !queue.waiting.is_empty());
        waiting || !self.in_flight.is_empty() || !self.backing_off.is_empty()
    }

    fn enqueue(&mut self, mut item: PendingRequest) {
        // the party needs at least one input of its own, unless it pays under a grant
        let own_inputs = usize::from(!matches!(self.selector, Selector::Bookkeeping));
        if item.request.allocations().count() + own_inputs > self.limits.inputs_max {
            return self.fail(item, Unsettled::Unsupported("consume this many allocations in one transaction"));
        }
        for (asset, _) in &item.required_funds {
            self.used_assets.entry(*asset).or_default();
        }
        if self.has_skipped_refresh {
            self.begin_refresh();
        }
        if item.arrived_at == self.refresh_started_at {
            // with a coarse or paused clock, equal timestamps can hide that the refresh started before the request
            // arrived
            self.mark_needed_assets_stale(&item);
        }
        let kind = self.selector.queue_for(&item);
        item.queue = kind;
        let id = self.queue_id(&item);
        let queue = self.queues.entry(id).or_default();
        if kind == QueueKind::Reservations && queue.waiting.is_empty() {
            // restart the funds timeout: the swap may have waited elsewhere, but not for this party's funds
            queue.last_progress_at = Some(Instant::now());
        }
        queue.waiting.push_back(item);
        // a request behind a blocked request needs no dispatch, except in a sized pool, where it changes the size
        // estimate
        if !queue.is_blocked || matches!(self.selector, Selector::Sized(_)) {
            self.dirty_queues.insert(id);
        }
    }

    /// Puts requests back at the head of their queues, in the order in which they came.
    fn requeue(&mut self, items: Vec<PendingRequest>) {
        for item in items.into_iter().rev() {
            // the queue's asset priority belonged to its previous first request
            self.release_asset_priority(self.queue_id(&item));
            self.dirty_queue(&item).waiting.push_front(item);
        }
    }

    fn launch(&mut self, purpose: TransactionPurpose, items: Vec<PendingRequest>, selection: Selection) {
        let Selection { claim, grants, split_outputs, .. } = selection;
        if self.uses_claims() {
            self.funds.lock().claim(&claim);
        }
        self.spawn_attempt(
            purpose,
            TransactionDraft { claim, grants, items, split_outputs, ..TransactionDraft::default() },
        );
    }

    fn spawn_attempt(&mut self, purpose: TransactionPurpose, draft: TransactionDraft) {
        let task = seams::tasks::spawn(Arc::clone(&self.sender).execute(draft));
        let started = Instant::now();
        let attempt = async move {
            let (draft, result) = match task.await {
                // the runtime is shutting down, and cancels this task too
                Err(stopped) if stopped.is_cancelled() => std::future::pending().await,
                ended => ended.expect("a transaction's task does not panic"),
            };
            (purpose, draft, result, started.elapsed())
        };
        self.in_flight.push(attempt.boxed());
    }

    const fn uses_claims(&self) -> bool {
        !matches!(self.selector, Selector::IgnoreClaims)
    }
}

fn to_u64(number: usize) -> u64 {
    saturating::to_u64(number)
}
