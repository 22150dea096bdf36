//! The engine: the background task that implements most strategies. It manages request queues, in-flight transactions
//! and the positions that they use.
//!
//! ```text
//! requests ─► queue (one, or one per asset) ─► pick, claim ─► transaction ─► outcome ─► result
//!                   ▲                                            │
//!                   └── retry after a lost race, or a failure ◄──┘
//! ```
//! One task owns the queues, and claims (reserves) each transaction's positions atomically. Invariants: every request
//! gets one result; a claim is released when its transaction finishes; a failed transaction is never resent, but is
//! rebuilt with other inputs.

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
/// The lower bound on the batch size limit for requests that the `p99` strategy pays from its remainder position (the
/// one large position outside its pool). Transactions that spend this position cannot run concurrently, so they rely on
/// batching.
const REMAINDER_BATCH_SIZE: usize = 50;

/// The rule for when to merge an asset's free positions. A merge is a separate transaction, so requests do not wait for
/// it.
#[derive(Debug, Clone, Copy)]
pub(super) struct MergePolicy {
    /// The number of free positions at which merging starts.
    pub(super) threshold: usize,
    /// The number of largest positions that are left unmerged.
    pub(super) retain_largest: usize,
}

/// The batching, concurrency, retry and refresh settings of a strategy's background task.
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
    /// The rule for when to merge free positions, or `None` to disable merging.
    pub(super) merging: Option<MergePolicy>,
    /// How many times a request is retried before it fails.
    pub(super) retries_max: u32,
    /// How long a request waits for other transactions to release positions, before it fails.
    pub(super) funds_timeout: Duration,
    /// How often the party's outputs are reread to pick up external changes.
    pub(super) refresh_every: Duration,
    pub(super) refresh: RefreshMode,
}

/// Controls whether a strategy periodically rereads the party's outputs from the ledger even while it is idle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RefreshMode {
    /// Rereads the party's outputs even while idle, so that the balances from [`super::Strategy::stocks`] stay current.
    Always,
    /// Skips the periodic read of the party's outputs while idle, unless an expired allocation needs a refund. The next
    /// request triggers the skipped read.
    OnDemand,
}

/// Identifies a request queue by its asset and kind. The asset is `None` if the queue is not specific to one asset.
type QueueId = (Option<AssetType>, QueueKind);

/// A FIFO queue of requests that are waiting to be put into transactions.
#[derive(Debug, Default)]
struct RequestQueue {
    waiting: VecDeque<PendingRequest>,
    open_transactions: usize,
    /// Whether the queue's first request is waiting for funds or for a transaction to finish. While it waits, new
    /// requests do not trigger a dispatch of the queue.
    is_blocked: bool,
    /// The time at which a transaction from this queue last started or finished. The first request's funds timeout
    /// starts here, so that time spent behind earlier requests does not count.
    last_progress_at: Option<Instant>,
    /// The time at which this queue is next dispatched. It matches the queue's entry in the engine's `timers`.
    due: Option<Instant>,
}

/// The reason why a strategy sends a transaction or reserves positions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransactionPurpose {
    Requests(QueueId),
    /// Merges or rebalances an asset's positions. Each asset has at most one maintenance transaction in flight.
    Maintenance(AssetType),
    /// Refunds expired allocations.
    Refund,
    /// Reserves funds for swaps, in a transaction that another task builds and sends.
    Reservation,
}

/// The purpose, contents, result and latency of a finished transaction.
type FinishedAttempt = (TransactionPurpose, TransactionDraft, AttemptResult, Duration);
type HoldingsTask = JoinHandle<Result<Vec<LiveOutput>, Problem>>;

/// A shared handle to the positions that a strategy tracks. Only the strategy's background task modifies them; other
/// tasks only read them.
#[derive(Debug, Clone, Default)]
pub(super) struct SharedFunds(Arc<Mutex<Funds>>);

impl SharedFunds {
    pub(super) fn lock(&self) -> MutexGuard<'_, Funds> {
        self.0.lock()
    }

    /// Returns the totals of the party's positions for each asset.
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
    /// The time at which each non-empty queue is next dispatched, unless an event triggers a dispatch earlier.
    timers: BTreeSet<(Instant, QueueId)>,
    /// The blocked queues whose first request needs several assets. Each queue is dispatched again when any of those
    /// assets changes.
    blocked_multi_asset: BTreeSet<QueueId>,
    in_flight: FuturesUnordered<BoxFuture<'static, FinishedAttempt>>,
    /// Tracks the latency of recent transactions, and limits how many may be in flight.
    window: CongestionWindow,
    /// Futures that yield requests to retry, after a backoff delay or a check for duplicate references.
    backing_off: FuturesUnordered<BoxFuture<'static, Vec<PendingRequest>>>,
    /// The assets that requests have paid or received. Only these are merged and rebalanced, because anyone can send
    /// the party other assets.
    used_assets: BTreeMap<AssetType, AssetUse>,
    /// The assets that have a merge or split transaction in flight, each with the request queue that is waiting for
    /// that transaction, if any.
    maintenance: BTreeMap<AssetType, Option<QueueId>>,
    /// The assets whose last merge or split failed. They are not merged or split again until the holdings are next read
    /// from the ledger.
    maintenance_suspended: BTreeSet<AssetType>,
    /// For each asset, the request queue that has priority for its free positions. Newer requests in other queues wait,
    /// so that large or multi-asset requests do not starve.
    asset_priority: BTreeMap<AssetType, QueueId>,
    refunds_in_flight: BTreeMap<OutputId, AssetType>,
    refresh: Option<HoldingsTask>,
    refresh_started_at: Instant,
    /// The start time of the last successful read of the party's holdings from the ledger.
    holdings_as_of: Instant,
    /// The number of times that the engine has started to reread the party's holdings from the ledger.
    refresh_count: u64,
    /// The assets whose cached positions may be incomplete, for example because another process spent a position and
    /// created change. Each value is the `refresh_count` of the first holdings read that will bring the asset up to
    /// date.
    stale_assets: BTreeMap<AssetType, u64>,
    /// The error from the last read of the party's holdings, or `None` if that read succeeded.
    refresh_error: Option<Problem>,
    next_refresh_at: Instant,
    has_skipped_refresh: bool,
    /// The earliest expiry time among the party's known allocations.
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

    /// Processes requests until the channel is closed and every request has a result.
    #[compiled_once]
    pub(super) async fn run(mut self, mut requests: mpsc::UnboundedReceiver<PendingRequest>) {
        let mut arrivals = Vec::new();
        let mut accepting = true;
        while accepting || self.has_work() {
            let due = self.dispatch(accepting);
            tokio::select! {
                // This branch is cancel safe, because `recv_many` removes requests from the channel only when it
                // returns.
                count = requests.recv_many(&mut arrivals, DEQUEUE_MAX), if accepting => {
                    accepting = count > 0;
                    if !accepting {
                        // The channel is closed, so dispatch partial batches now instead of waiting for more requests.
                        self.mark_all_dirty();
                    }
                    for item in arrivals.drain(..) {
                        self.enqueue(item);
                    }
                }
                // This branch is cancel safe, because unfinished transactions stay in `in_flight_attempts`.
                Some((purpose, draft, result, latency)) = self.in_flight.next() => {
                    if let TransactionPurpose::Requests(id) = purpose {
                        let open = self.queues.get(&id).map_or(1, |queue| queue.open_transactions);
                        self.window.record_completion(draft.items.len(), open, latency, Instant::now());
                    }
                    self.finish(purpose, draft, result, latency);
                }
                Some(items) = self.backing_off.next() => {
                    // Mark the requests' assets as stale, because another process has probably spent the cached
                    // positions during the backoff.
                    items.iter().for_each(|item| self.mark_needed_assets_stale(item));
                    self.requeue(items);
                }
                unspent = refresh_result(&mut self.refresh) => self.finish_refresh(unspent),
                // This branch is cancel safe, because the next call to `dispatch` handles all expired timers.
                () = sleep_until(due) => {}
            }
        }
    }

    /// Returns the engine's batching and concurrency limits for use by swaps, or `None` for the `naive` strategy, which
    /// cannot reserve funds.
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
        // Count one input for the party's own position. The `bookkeeping` strategy needs none, because it pays by
        // creating a negative position.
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
            // Require another read of the holdings. With a coarse or paused clock, the last read may have started
            // before the request arrived even though the timestamps are equal.
            self.mark_needed_assets_stale(&item);
        }
        let kind = self.selector.queue_for(&item);
        item.queue = kind;
        let id = self.queue_id(&item);
        let queue = self.queues.entry(id).or_default();
        if kind == QueueKind::Reservations && queue.waiting.is_empty() {
            // Start the swap's funds timeout now. The swap may have arrived earlier, but has not yet waited for this
            // party's funds.
            queue.last_progress_at = Some(Instant::now());
        }
        queue.waiting.push_back(item);
        // Do not dispatch a blocked queue, because the new request cannot overtake the first. The `p99` strategy is an
        // exception, because each request changes its estimate of request sizes.
        if !queue.is_blocked || matches!(self.selector, Selector::Sized(_)) {
            self.dirty_queues.insert(id);
        }
    }

    /// Puts requests back at the front of their queues, in their original order.
    fn requeue(&mut self, items: Vec<PendingRequest>) {
        for item in items.into_iter().rev() {
            // Release the queue's priority access to assets, because it belonged to the request that was previously
            // first in the queue.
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
                // The transaction's task was cancelled because the runtime is shutting down. Wait until the engine's
                // task is cancelled too.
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
