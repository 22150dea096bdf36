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
mod loans;
mod upkeep;
mod concealment;
mod sharing;
mod offers;
mod repeats;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::StreamExt;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::FuturesUnordered;
use ledger::view::LiveOutput;
use ledger::{AssetType, Limits, LogTime, OutputId};
use proto::Problem;
use seams::compiled_once;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use super::attempt::{AttemptResult, Draft, TransactionSender};
use super::funds::{Funds, Stock};
use super::request::{Item, QueueKind, Unsettled};
use super::selection::{Selection, Selector, SizedPool};
use super::swapper::Pacing;
use super::window::CongestionWindow;
use offers::OfferedFunds;
use sharing::AssetUse;
use upkeep::refresh_result;

/// The most requests taken from the channel at once.
const RECEIVED_MAX: usize = 1_024;
/// A transaction on the remainder of a pool may carry at least this many requests. The remainder is a single position, so
/// they have to share it.
const REMAINDER_BATCH: usize = 50;

/// When to merge free positions of one asset into one. This takes a separate transaction, so requests do not wait for it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Merging {
    /// Merge from this many free positions on.
    pub(super) at: usize,
    /// Leave this many positions as they are: the largest.
    pub(super) keep: usize,
}

/// The options of an engine.
#[derive(Debug, Clone, Copy)]
pub(super) struct EngineOptions {
    /// The most requests in one transaction.
    pub(super) batch_max: usize,
    /// How long the first request of a transaction waits for others at most. It never waits longer than half of what recent
    /// transactions took: if they are fast, waiting costs more than sharing a transaction saves.
    pub(super) linger: Duration,
    /// The most open transactions of one queue; 1 sends one after another.
    pub(super) open_max: usize,
    /// Whether each asset has a queue of its own.
    pub(super) by_asset: bool,
    /// When to merge positions; `None` for never.
    pub(super) merging: Option<Merging>,
    /// How many times a request is retried before it fails.
    pub(super) retries_max: u32,
    /// How long a request waits for claimed positions before it fails.
    pub(super) funds_timeout: Duration,
    /// How often the ledger is read to see what others changed.
    pub(super) refresh_every: Duration,
    pub(super) refresh: Refresh,
}

/// When the periodic reads of the party's outputs happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refresh {
    /// Also while idle, which keeps [`super::Strategy::stocks`] current.
    Always,
    /// While idle, only to return expired allocations. The next request catches up.
    OnDemand,
}

/// Identifies a queue.
type QueueId = (Option<AssetType>, QueueKind);

/// A queue: its waiting requests, and the number of its open transactions.
#[derive(Debug, Default)]
struct RequestQueue {
    waiting: VecDeque<Item>,
    open: usize,
    /// Whether the first request waits for an event that will mark the queue dirty. Requests that arrive behind it change nothing.
    is_blocked: bool,
    /// When one of its transactions last started or ended. Only since then has the first request waited for funds; before, it
    /// waited for the requests ahead of it.
    last_progress_at: Option<Instant>,
    /// The time of its entry in `timers`.
    due: Option<Instant>,
}

/// The purpose of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Requests(QueueId),
    /// Merges or rebalances positions. Only one at a time per asset.
    Upkeep(AssetType),
    /// Returns expired allocations.
    Return,
    /// Swaps, in a transaction that another task builds and sends.
    Loan,
}

/// A transaction that has ended, and how long it took.
type FinishedAttempt = (Purpose, Draft, AttemptResult, Duration);
type HoldingsTask = JoinHandle<Result<Vec<LiveOutput>, Problem>>;

/// The funds, which only the engine changes and others can read.
#[derive(Debug, Clone, Default)]
pub(super) struct SharedFunds(Arc<Mutex<Funds>>);

impl SharedFunds {
    pub(super) fn lock(&self) -> MutexGuard<'_, Funds> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
    /// Queues that have to be checked, because something happened to them. All others are unchanged: blocked or empty.
    dirty: BTreeSet<QueueId>,
    /// When to check each queue again even if nothing happens to it.
    timers: BTreeSet<(Instant, QueueId)>,
    /// Blocked queues whose first request needs several assets. It may be waiting for any of them.
    blocked_multi_asset: BTreeSet<QueueId>,
    in_flight: FuturesUnordered<BoxFuture<'static, FinishedAttempt>>,
    /// The duration of recent transactions with requests, and how many may be open.
    window: CongestionWindow,
    /// Requests that wait for a pause or a lookup before they are retried.
    backing_off: FuturesUnordered<BoxFuture<'static, Vec<Item>>>,
    /// The assets that requests have paid or received. Only these get upkeep, because anybody can send the party others.
    used: BTreeMap<AssetType, AssetUse>,
    /// The assets with upkeep in flight, and the queue that needs it to be merged, if any.
    upkeep: BTreeMap<AssetType, Option<QueueId>>,
    /// Assets whose upkeep failed. It is not tried again until the ledger has been read.
    upkeep_suspended: BTreeSet<AssetType>,
    /// Assets that are reserved for the first request of a queue, because it needs several assets or much of one. Requests that
    /// arrived later yield to it.
    reservations: BTreeMap<AssetType, QueueId>,
    returning: BTreeMap<OutputId, AssetType>,
    refresh: Option<HoldingsTask>,
    refresh_started_at: Instant,
    /// When the last completed refresh started.
    holdings_as_of: Instant,
    /// The number of refreshes that have started.
    refreshes: u64,
    /// The assets that may have unknown positions, such as the change of a lost race, and the first refresh that will show them.
    uncertain: BTreeMap<AssetType, u64>,
    /// Why the last refresh failed, if it did.
    refresh_error: Option<Problem>,
    next_refresh_at: Instant,
    has_skipped_refresh: bool,
    /// When the first known allocation of the party expires.
    next_expiry: Option<LogTime>,
    offered: BTreeMap<AssetType, OfferedFunds>,
}

impl Engine {
    /// Opens an engine with the funds that the ledger shows.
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
        let live = sender.read_ledger().await?;
        let mut engine = Self {
            sender,
            options,
            selector,
            limits,
            funds,
            queues: BTreeMap::new(),
            dirty: BTreeSet::new(),
            timers: BTreeSet::new(),
            blocked_multi_asset: BTreeSet::new(),
            in_flight: FuturesUnordered::new(),
            window: CongestionWindow::new(options.batch_max, options.open_max),
            backing_off: FuturesUnordered::new(),
            used: BTreeMap::new(),
            upkeep: BTreeMap::new(),
            upkeep_suspended: BTreeSet::new(),
            reservations: BTreeMap::new(),
            returning: BTreeMap::new(),
            refresh: None,
            refresh_started_at: now,
            holdings_as_of: now,
            refreshes: 0,
            uncertain: BTreeMap::new(),
            refresh_error: None,
            next_refresh_at: now + options.refresh_every,
            has_skipped_refresh: false,
            next_expiry: None,
            offered: BTreeMap::new(),
        };
        engine.funds.lock().begin_refresh();
        engine.apply_holdings(&live);
        Ok(engine)
    }

    /// Runs until no further requests can arrive and all have their results.
    #[compiled_once]
    pub(super) async fn run(mut self, mut requests: mpsc::UnboundedReceiver<Item>) {
        let mut arrivals = Vec::new();
        let mut accepting = true;
        while accepting || self.has_work() {
            let due = self.dispatch(accepting);
            tokio::select! {
                // cancelling loses nothing: `recv_many` takes requests only when it returns
                count = requests.recv_many(&mut arrivals, RECEIVED_MAX), if accepting => {
                    accepting = count > 0;
                    if !accepting {
                        // no further requests can join a transaction, so stop waiting for them
                        self.mark_all_dirty();
                    }
                    for item in arrivals.drain(..) {
                        self.enqueue(item);
                    }
                }
                // cancelling loses nothing: open transactions stay in their set
                Some((purpose, draft, result, latency)) = self.in_flight.next() => {
                    if let Purpose::Requests(id) = purpose {
                        let open = self.queues.get(&id).map_or(1, |queue| queue.open);
                        self.window.ended(draft.items.len(), open, latency, Instant::now());
                    }
                    self.finish(purpose, draft, result, latency);
                }
                Some(items) = self.backing_off.next() => {
                    // positions that were read before the pause are probably spent by now
                    items.iter().for_each(|item| self.doubt_needs(item));
                    self.requeue(items);
                }
                live = refresh_result(&mut self.refresh) => self.finish_refresh(live),
                // a timer; `dispatch` checks what is due
                () = sleep_until(due) => {}
            }
        }
    }

    /// How this engine paces transactions; `None` if it makes no claims, and so no loans.
    pub(super) fn pacing(&self) -> Option<Pacing> {
        let EngineOptions { batch_max, linger, open_max, retries_max, .. } = self.options;
        let open_max = match &self.selector {
            Selector::Unclaimed => return None,
            Selector::Everything => 1,
            Selector::Shards { target } | Selector::Sized(SizedPool { target, .. }) => open_max.min(*target).max(1),
            Selector::Bookkeeping => open_max,
        };
        Some(Pacing { limits: self.limits, batch_max, linger, open_max, retries_max })
    }

    fn has_work(&self) -> bool {
        let waiting = self.queues.values().any(|queue| !queue.waiting.is_empty());
        waiting || !self.in_flight.is_empty() || !self.backing_off.is_empty()
    }

    fn enqueue(&mut self, mut item: Item) {
        // at least one more input is the party's own, unless a grant replaces it
        let own = usize::from(!matches!(self.selector, Selector::Bookkeeping));
        if item.request.allocations().count() + own > self.limits.inputs_max {
            return self.fail(item, Unsettled::Unsupported("consume this many allocations in one transaction"));
        }
        for (asset, _) in &item.needs {
            self.used.entry(*asset).or_default();
        }
        if self.has_skipped_refresh {
            self.begin_refresh();
        }
        if item.arrived == self.refresh_started_at {
            // a coarse or paused clock does not show that the refresh came first
            self.doubt_needs(&item);
        }
        let kind = self.selector.queue_for(&item);
        item.queue = kind;
        let id = self.queue_id(&item);
        let queue = self.queues.entry(id).or_default();
        if kind == QueueKind::Loans && queue.waiting.is_empty() {
            // its swap may have waited elsewhere, but not for this party's funds
            queue.last_progress_at = Some(Instant::now());
        }
        queue.waiting.push_back(item);
        // behind a blocked request it changes nothing, except in a sized pool, whose estimate it has changed
        if !queue.is_blocked || matches!(self.selector, Selector::Sized(_)) {
            self.dirty.insert(id);
        }
    }

    /// Puts requests back at the head of their queues, in the order in which they came.
    fn requeue(&mut self, items: Vec<Item>) {
        for item in items.into_iter().rev() {
            // the reservations were for the request that was first until now
            self.release_reservations(self.queue_id(&item));
            self.dirty_queue(&item).waiting.push_front(item);
        }
    }

    fn launch(&mut self, purpose: Purpose, items: Vec<Item>, selection: Selection) {
        let Selection { claim, grants, pieces, .. } = selection;
        if self.uses_claims() {
            self.funds.lock().claim(&claim);
        }
        self.spawn_attempt(purpose, Draft { claim, grants, items, pieces, ..Draft::default() });
    }

    fn spawn_attempt(&mut self, purpose: Purpose, draft: Draft) {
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
        !matches!(self.selector, Selector::Unclaimed)
    }
}

fn count(number: usize) -> u64 {
    u64::try_from(number).unwrap_or(u64::MAX)
}
