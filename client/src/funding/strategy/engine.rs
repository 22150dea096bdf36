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
use super::selection::{InputSelector, Selection, SizedPositionPool};
use super::swapper::StrategyLimits;
use super::window::CongestionWindow;
use maintenance::wait_for_refresh;
use offers::SwapOfferFunds;
use sharing::AssetActivity;

/// The maximum number of requests taken from the channel at once.
const DEQUEUE_BATCH_SIZE_MAX: usize = 1_024;
/// The lower bound on the batch size limit for requests that the `p99` strategy pays from its remainder position (the
/// one large position outside its pool). Transactions that spend this position cannot run concurrently, so they rely on
/// batching.
const REMAINDER_QUEUE_BATCH_LIMIT_MIN: usize = 50;

/// The rule for when to merge an asset's free positions. A merge is a separate transaction, so requests do not wait for
/// it.
#[derive(Debug, Clone, Copy)]
pub(super) struct MergePolicy {
    /// The number of free positions at which merging starts.
    pub(super) free_position_count_threshold: usize,
    /// The number of largest positions that are left unmerged.
    pub(super) positions_to_leave_unmerged: usize,
}

/// The batching, concurrency, retry and refresh settings of a strategy's background task.
#[derive(Debug, Clone, Copy)]
pub(super) struct EngineOptions {
    /// The maximum number of requests in one transaction.
    pub(super) batch_size_max: usize,
    /// The maximum time that a transaction's first request waits for more requests. Capped at half the recent
    /// transaction latency, because on a fast ledger waiting costs more than batching saves.
    pub(super) linger: Duration,
    /// The maximum number of in-flight transactions per queue; 1 sends them serially.
    pub(super) in_flight_max: usize,
    /// Whether each asset has a queue of its own.
    pub(super) has_queue_per_asset: bool,
    /// The rule for when to merge free positions, or `None` to disable merging.
    pub(super) merge_policy: Option<MergePolicy>,
    /// How many times a request is retried before it fails.
    pub(super) retries_max: u32,
    /// How long a request waits for other transactions to release positions, before it fails.
    pub(super) funds_timeout: Duration,
    /// How often the party's outputs are reread to pick up external changes.
    pub(super) refresh_interval: Duration,
    pub(super) refresh_mode: RefreshMode,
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
    waiting_requests: VecDeque<PendingRequest>,
    in_flight_count: usize,
    /// Whether the queue's first request is waiting for funds or for a transaction to finish. While it waits, new
    /// requests do not trigger a dispatch of the queue.
    is_blocked: bool,
    /// The time at which a transaction from this queue last started or finished. The first request's funds timeout
    /// starts here, so that time spent behind earlier requests does not count.
    last_progress_at: Option<Instant>,
    /// The time at which this queue is next dispatched. It matches the queue's entry in the engine's
    /// `scheduled_dispatches`.
    next_dispatch_at: Option<Instant>,
}

/// The reason why a strategy sends a transaction or reserves positions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransactionPurpose {
    Requests(QueueId),
    /// Merges or rebalances an asset's positions. Each asset has at most one maintenance transaction in flight, except
    /// that several may split funds for swaps.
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
    pub(super) fn totals_by_asset(&self) -> BTreeMap<AssetType, Stock> {
        self.lock().totals_by_asset()
    }
}

pub(super) struct Engine {
    sender: Arc<TransactionSender>,
    options: EngineOptions,
    selector: InputSelector,
    limits: Limits,
    funds: SharedFunds,
    queues: BTreeMap<QueueId, RequestQueue>,
    /// The queues to dispatch again because their state has changed. All other queues are blocked or empty.
    dirty_queues: BTreeSet<QueueId>,
    /// The time at which each non-empty queue is next dispatched, unless an event triggers a dispatch earlier.
    scheduled_dispatches: BTreeSet<(Instant, QueueId)>,
    /// The blocked queues whose first request needs several assets. Each queue is dispatched again when any of those
    /// assets changes.
    blocked_multi_asset_queues: BTreeSet<QueueId>,
    in_flight_attempts: FuturesUnordered<BoxFuture<'static, FinishedAttempt>>,
    /// Tracks the latency of recent transactions, and limits how many may be in flight.
    congestion_window: CongestionWindow,
    /// Futures that yield requests to retry, after a backoff delay or a check for duplicate references.
    pending_retries: FuturesUnordered<BoxFuture<'static, Vec<PendingRequest>>>,
    /// The assets that requests have paid or received. Only these are merged and rebalanced, because anyone can send
    /// the party other assets.
    activity_by_asset: BTreeMap<AssetType, AssetActivity>,
    /// The assets that have a merge or split transaction in flight, each with the request queue that is waiting for
    /// that transaction, if any.
    assets_under_maintenance: BTreeMap<AssetType, Option<QueueId>>,
    /// For each split in flight that serves reservations, the number of waiting reservations that it covers.
    reservation_splits_by_asset: BTreeMap<AssetType, VecDeque<usize>>,
    /// The assets whose last merge or split failed. They are not merged or split again until the holdings are next read
    /// from the ledger.
    maintenance_suspended_assets: BTreeSet<AssetType>,
    /// For each asset whose issuer has restricted the party, the time until which no background maintenance is tried.
    restricted_until_by_asset: BTreeMap<AssetType, Instant>,
    /// For each asset, the request queue that has priority for its free positions. Newer requests in other queues wait,
    /// so that large or multi-asset requests do not starve.
    priority_queue_id_by_asset: BTreeMap<AssetType, QueueId>,
    refunds_in_flight: BTreeMap<OutputId, AssetType>,
    refresh_task: Option<HoldingsTask>,
    refresh_started_at: Instant,
    /// The start time of the last successful read of the party's holdings from the ledger.
    holdings_as_of: Instant,
    /// The number of times that the engine has started to reread the party's holdings from the ledger.
    refresh_count: u64,
    /// The assets whose cached positions may be incomplete, for example because another process spent a position and
    /// created change. Each value is the `refresh_count` of the first holdings read that will bring the asset up to
    /// date.
    required_refresh_count_by_stale_asset: BTreeMap<AssetType, u64>,
    /// The error from the last read of the party's holdings, or `None` if that read succeeded.
    refresh_error: Option<Problem>,
    next_refresh_at: Instant,
    has_skipped_refresh: bool,
    /// The earliest expiry time among the party's known allocations.
    next_allocation_expiry: Option<LogTime>,
    swap_offer_funds_by_asset: BTreeMap<AssetType, SwapOfferFunds>,
}

impl Engine {
    /// Opens an engine, reading the party's funds from the ledger.
    #[compiled_once]
    pub(super) async fn open(
        sender: Arc<TransactionSender>,
        selector: InputSelector,
        options: EngineOptions,
        funds: SharedFunds,
    ) -> Result<Self, Problem> {
        let limits = sender.client.cluster().await?.limits;
        let options = EngineOptions { batch_size_max: options.batch_size_max.min(limits.terms_max), ..options };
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
            scheduled_dispatches: BTreeSet::new(),
            blocked_multi_asset_queues: BTreeSet::new(),
            in_flight_attempts: FuturesUnordered::new(),
            congestion_window: CongestionWindow::new(options.batch_size_max, options.in_flight_max),
            pending_retries: FuturesUnordered::new(),
            activity_by_asset: BTreeMap::new(),
            assets_under_maintenance: BTreeMap::new(),
            reservation_splits_by_asset: BTreeMap::new(),
            maintenance_suspended_assets: BTreeSet::new(),
            restricted_until_by_asset: BTreeMap::new(),
            priority_queue_id_by_asset: BTreeMap::new(),
            refunds_in_flight: BTreeMap::new(),
            refresh_task: None,
            refresh_started_at: now,
            holdings_as_of: now,
            refresh_count: 0,
            required_refresh_count_by_stale_asset: BTreeMap::new(),
            refresh_error: None,
            next_refresh_at: now + options.refresh_interval,
            has_skipped_refresh: false,
            next_allocation_expiry: None,
            swap_offer_funds_by_asset: BTreeMap::new(),
        };
        engine.funds.lock().begin_refresh();
        engine.apply_holdings(&unspent);
        Ok(engine)
    }

    /// Processes requests until the channel is closed and every request has a result.
    #[compiled_once]
    pub(super) async fn run(mut self, mut requests: mpsc::UnboundedReceiver<PendingRequest>) {
        let mut arrivals = Vec::new();
        let mut is_channel_open = true;
        while is_channel_open || self.has_work() {
            let next_timer_at = self.dispatch(is_channel_open);
            tokio::select! {
                // This branch is cancel safe, because `recv_many` removes requests from the channel only when it
                // returns.
                count = requests.recv_many(&mut arrivals, DEQUEUE_BATCH_SIZE_MAX), if is_channel_open => {
                    is_channel_open = count > 0;
                    if !is_channel_open {
                        // The channel is closed, so dispatch partial batches now instead of waiting for more requests.
                        self.mark_all_queues_dirty();
                    }
                    for item in arrivals.drain(..) {
                        self.enqueue(item);
                    }
                }
                // This branch is cancel safe, because unfinished transactions stay in `in_flight_attempts`.
                Some((purpose, draft, result, latency)) = self.in_flight_attempts.next() => {
                    if let TransactionPurpose::Requests(id) = purpose {
                        let open = self.queues.get(&id).map_or(1, |queue| queue.in_flight_count);
                        self.congestion_window.record_completion(draft.requests.len(), open, latency, Instant::now());
                    }
                    self.handle_attempt_result(purpose, draft, result, latency);
                }
                Some(items) = self.pending_retries.next() => {
                    // Mark the requests' assets as stale, because another process has probably spent the cached
                    // positions during the backoff.
                    items.iter().for_each(|item| self.mark_needed_assets_stale(item));
                    self.requeue(items);
                }
                unspent = wait_for_refresh(&mut self.refresh_task) => self.finish_refresh(unspent),
                // This branch is cancel safe, because the next call to `dispatch` handles all expired timers.
                () = sleep_until(next_timer_at) => {}
            }
        }
    }

    /// Returns the engine's batching and concurrency limits for use by swaps, or `None` for the `naive` strategy, which
    /// cannot reserve funds.
    pub(super) fn swap_batching_limits(&self) -> Option<StrategyLimits> {
        let EngineOptions { batch_size_max: batch_max, linger, in_flight_max: open_max, retries_max, .. } =
            self.options;
        let open_max = match &self.selector {
            InputSelector::LargestIgnoringClaims => return None,
            InputSelector::AllPositions => 1,
            InputSelector::EqualShards { target_shard_count: target }
            | InputSelector::BestFitFromPool(SizedPositionPool { target_position_count: target, .. }) => {
                open_max.min(*target).max(1)
            }
            InputSelector::NegativePositionUnderGrant => open_max,
        };
        Some(StrategyLimits {
            ledger_limits: self.limits,
            batch_size_max: batch_max,
            batch_linger: linger,
            in_flight_max: open_max,
            retries_max,
        })
    }

    fn has_work(&self) -> bool {
        let has_waiting_requests = self.queues.values().any(|queue| !queue.waiting_requests.is_empty());
        has_waiting_requests || !self.in_flight_attempts.is_empty() || !self.pending_retries.is_empty()
    }

    fn enqueue(&mut self, mut item: PendingRequest) {
        // Count one input for the party's own position. The `bookkeeping` strategy needs none, because it pays by
        // creating a negative position.
        let own_inputs = usize::from(!matches!(self.selector, InputSelector::NegativePositionUnderGrant));
        if item.request.allocations().count() + own_inputs > self.limits.inputs_max {
            return self.fail_request(item, Unsettled::Unsupported("consume this many allocations in one transaction"));
        }
        for (asset, _) in &item.required_funds {
            self.activity_by_asset.entry(*asset).or_default();
        }
        if self.has_skipped_refresh {
            self.begin_refresh();
        }
        if item.arrived_at == self.refresh_started_at {
            // Require another read of the holdings. With a coarse or paused clock, the last read may have started
            // before the request arrived even though the timestamps are equal.
            self.mark_needed_assets_stale(&item);
        }
        let kind = self.selector.choose_queue(&item);
        item.queue_kind = kind;
        let id = self.queue_id(&item);
        let queue = self.queues.entry(id).or_default();
        if kind == QueueKind::Reservations && queue.waiting_requests.is_empty() {
            // Start the swap's funds timeout now. The swap may have arrived earlier, but has not yet waited for this
            // party's funds.
            queue.last_progress_at = Some(Instant::now());
        }
        queue.waiting_requests.push_back(item);
        // Do not dispatch a blocked queue, because the new request cannot overtake the first. The `p99` strategy is an
        // exception, because each request changes its estimate of request sizes. So is a reservation, which may need a
        // further split.
        let may_need_split = matches!(id, (Some(asset), QueueKind::Reservations) if self.reservation_splits_by_asset.contains_key(&asset));
        if !queue.is_blocked || may_need_split || matches!(self.selector, InputSelector::BestFitFromPool(_)) {
            self.dirty_queues.insert(id);
        }
    }

    /// Puts requests back at the front of their queues, in their original order.
    fn requeue(&mut self, items: Vec<PendingRequest>) {
        for item in items.into_iter().rev() {
            // Release the queue's priority access to assets, because it belonged to the request that was previously
            // first in the queue.
            self.release_asset_priority(self.queue_id(&item));
            self.mark_queue_dirty(&item).waiting_requests.push_front(item);
        }
    }

    fn launch_transaction(&mut self, purpose: TransactionPurpose, items: Vec<PendingRequest>, selection: Selection) {
        let Selection { inputs: claim, grants, split_outputs, .. } = selection;
        if self.should_reserve_inputs() {
            self.funds.lock().claim(&claim);
        }
        self.spawn_attempt(
            purpose,
            TransactionDraft {
                claimed_positions: claim,
                grants,
                requests: items,
                split_outputs,
                ..TransactionDraft::default()
            },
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
        self.in_flight_attempts.push(attempt.boxed());
    }

    const fn should_reserve_inputs(&self) -> bool {
        !matches!(self.selector, InputSelector::LargestIgnoringClaims)
    }
}

fn to_u64(number: usize) -> u64 {
    saturating::to_u64(number)
}
