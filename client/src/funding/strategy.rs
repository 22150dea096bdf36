//! Contention strategies, which let a party settle many concurrent requests from one position. All strategies share one
//! interface.
//!
//! ```text
//! Request ─► Strategy ─► positions selected and claimed ─► transactions ─► Settled
//! ```
//! Application code makes [`Request`]s and awaits their results. The strategy decides which positions pay, how many
//! requests share a transaction, and how many transactions are open. A [`StrategyConfig`] selects it;
//! docs/applications/strategies.md helps to choose.
//!
//! Invariants:
//! 1. Every request gets exactly one result. An error means that the request had no effect, except for
//!    [`Unsettled::Unknown`] and [`Unsettled::Stopped`], after which it may have committed.
//! 2. No two in-flight transactions of a strategy claim (reserve) the same position, except with
//!    [`StrategyConfig::Naive`]. A claim is released as soon as its transaction has an outcome.
//! 3. A transaction that lost a race (another transaction spent its input first) is never resent. Its requests are
//!    retried with other positions, a bounded number of times, after a jittered backoff.
//! 4. On a private ledger, the requests in one transaction all have the same parties. Only [`settle_netted`] leaves that to its caller.
//!
//! A strategy acts for one key. If another process with the same key spends one of its inputs first, the strategy then
//! prefers positions that it created itself. Strategies neither discover proposals (a [`crate::Wallet`] does) nor
//! handle prices.

mod model;
mod plan;
mod scope;
mod request;
mod metrics;
mod outbox;
mod funds;
mod sizes;
mod selection;
mod attempt;
mod reservation;
mod window;
mod engine;
mod intake;
mod swapper;
mod joint;
mod joint_transaction;
mod netting;
pub(crate) mod unbatched;
mod split;
mod command;
mod config;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use ledger::{AssetType, Leg, SettlementReference};
use proto::Problem;
use tokio::sync::Semaphore;

use crate::connection::client::Client;
use crate::connection::retry::clamp_wait;
use crate::connection::submitter::{Submitter, SubmitterOptions};
use crate::transaction::key::Key;

use attempt::TransactionSender;
use engine::{Engine, EngineOptions, MergePolicy, SharedFunds};
use intake::StrategyHandle;
use metrics::SharedMetrics;
use selection::{InputSelector, SizedPositionPool};
use sizes::RequestSizeEstimate;

pub(crate) use engine::RefreshMode;
pub(crate) use request::RequestLifetimeGuard;
pub(crate) use swapper::outcome_to_result;

pub use command::{CoSigner, SignsAll};
pub use config::{StrategyConfig, StrategyConfigFault};
pub use funds::Stock;
pub use joint::{JointFault, JointSettlement, JointSwaps};
pub use metrics::Metrics;
pub use model::{Cost, CostModel, CostModelFault, WorkClock};
pub use netting::{NettingFault, settle_netted};
pub use outbox::{Outbox, OutboxDisk, OutboxFault};
pub use plan::{PlanBounds, SplitPlan};
pub use request::{Kept, ReferencePair, Request, Settled, Settlement, Unsettled};
pub use scope::{AssetScope, StrategyOwner};
pub use swapper::{OpenOffer, SwapOptions, Swapper};

/// The default limit on in-flight transactions per queue. More transactions would only wait in the node.
const IN_FLIGHT_TRANSACTIONS_MAX: usize = 4_096;

/// How far the number of free positions may exceed a strategy's target before the strategy sends separate merge
/// transactions. Positions accumulate because other parties' transactions create them, and not every strategy merges
/// them as part of its payments.
const SURPLUS_POSITIONS_MAX: usize = 100;

/// The default limit on requests that are awaiting a result. It is roughly the number that the fastest ledger settles
/// in ten seconds. Each request uses about a kilobyte of memory.
const PENDING_REQUESTS_MAX: usize = 262_144;

/// A contention strategy, which decides how a party's concurrent requests share its positions. After its last handle is
/// dropped, the strategy still finishes the requests that it has accepted.
pub trait Strategy: Send + Sync + Debug + 'static {
    /// Submits a request, and returns a future that resolves to its result. Dropping the future does not cancel the
    /// request. If the request then settles, its transaction stays in the outbox (if configured) for recovery after a
    /// restart.
    ///
    /// Repeating a payment pays twice, and repeating a proposal locks funds twice. Use [`Self::pay_as`] or
    /// [`Self::settle_as`] for requests that may be retried.
    fn settle(&self, request: Request) -> Settlement;

    /// Makes a payment at most once, however often it is repeated with this reference. See [`Self::settle_as`].
    fn pay_as(&self, payment: Leg, reference: SettlementReference) -> Settlement {
        self.settle_as(Request::pay(payment.payer, payment.receiver, payment.asset, payment.quantity, 0), reference)
    }

    /// Accepts a request like [`Self::settle`], with a reference as the idempotency key. While the ledger retains the
    /// reference, a second use fails with [`ledger::Rejection::NoteRepeated`] or [`ledger::Rejection::TermsSettled`],
    /// even if the first use has consumed the funds or the proposal. The two requests are not compared;
    /// [`Client::find_reference`] returns the first request's event.
    fn settle_as(&self, _request: Request, _reference: SettlementReference) -> Settlement {
        let (reply, settlement) = Settlement::channel();
        reply.respond(Err(Unsettled::Unsupported("support references")), None);
        settlement
    }

    /// Submits a request like [`Self::settle_as`], but with two references as idempotency keys, which must both be
    /// unused. Only a trade can have two references; a payment with two references is rejected.
    fn settle_as_pair(&self, _request: Request, _references: ReferencePair) -> Settlement {
        let (reply, settlement) = Settlement::channel();
        reply.respond(Err(Unsettled::Unsupported("support two references")), None);
        settlement
    }

    /// Returns a handle for single-transaction swaps. All parties sign such a swap, so it needs no separate proposal
    /// transaction.
    ///
    /// # Errors
    /// Returns [`Unsettled::Unsupported`] for the `naive`, `split` and `command` strategies.
    fn swapper(&self) -> Result<Swapper, Unsettled> {
        Err(Unsettled::Unsupported("swap in one transaction"))
    }

    /// Returns the party's balances by asset as known to the strategy, divided into free funds and funds reserved for
    /// in-flight transactions.
    fn stocks(&self) -> BTreeMap<AssetType, Stock>;

    /// Returns the strategy's request and transaction counts since it was opened.
    fn metrics(&self) -> Metrics;
}

/// Options that all strategies share.
#[derive(Debug, Clone)]
pub struct StrategyOptions {
    /// The maximum number of requests that may be awaiting a result. Additional requests fail with
    /// [`Unsettled::TooManyOpen`].
    pub requests_max: usize,
    /// The maximum number of times that a request is retried, for example because another transaction spent its input
    /// first.
    pub retries_max: u32,
    /// How long a request waits for positions that are reserved for other transactions, before it fails with a
    /// locked-funds error.
    pub patience: Duration,
    /// How often the party's positions are reread from the ledger to pick up external changes. They are also reread
    /// when the funds seem insufficient for a request, or when another transaction spends an input first.
    pub refresh_every: Duration,
    /// The on-disk store of in-flight transactions, from which their outcomes can be recovered after a restart. With
    /// `None`, transactions are not stored.
    pub outbox: Option<Outbox>,
    /// The submitter that sends transactions to the nodes, or `None` to start a new submitter. Strategies in one
    /// process should share a submitter, so that their transactions are batched into the same messages.
    pub submitter: Option<Submitter>,
    /// The co-signer that obtains the other payers' signatures. Required by [`StrategyConfig::Command`].
    pub co_signer: Option<Arc<dyn CoSigner>>,
    /// The model of transaction latency and CPU time with which [`StrategyConfig::Split`] chooses its plans.
    /// `seriatim bench strategies --mode native` measures it.
    pub cost_model: CostModel,
}

impl Default for StrategyOptions {
    /// Returns the default options. The retry limit is high enough for a process to obtain its own positions when other
    /// processes share its key. The 30-second wait for funds matches the client's default deadline.
    fn default() -> Self {
        Self {
            requests_max: PENDING_REQUESTS_MAX,
            retries_max: 32,
            patience: Duration::from_secs(30),
            refresh_every: Duration::from_secs(15),
            outbox: None,
            submitter: None,
            co_signer: None,
            cost_model: CostModel::SLOW_LEDGER,
        }
    }
}

impl StrategyOptions {
    /// Creates a semaphore with one permit for each request that may be open.
    fn new_request_semaphore(&self) -> Arc<Semaphore> {
        Arc::new(Semaphore::new(self.requests_max.min(Semaphore::MAX_PERMITS)))
    }
}

/// Why a strategy cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenFault {
    /// No node responded.
    #[error(transparent)]
    Problem(#[from] Problem),
    /// The outbox cannot be read.
    #[error(transparent)]
    Outbox(#[from] OutboxFault),
    /// The `command` strategy was opened without a co-signer, which it needs to obtain the other payers' signatures.
    #[error("the strategy `command` needs a co-signer, because every payer signs a command")]
    NoCoSigner,
}

/// Opens a strategy for a key. Before that, resolves the transactions that an earlier process left in the outbox, and
/// removes those with a definite outcome. An application that wants to know the outcomes calls [`Outbox::recover`]
/// first.
///
/// # Errors
/// If no node responds before the client's deadline, or the outbox cannot be read.
pub async fn open(
    client: &Client,
    key: Key,
    config: &StrategyConfig,
    options: &StrategyOptions,
) -> Result<Arc<dyn Strategy>, OpenFault> {
    open_for(client, StrategyOwner { signer: Arc::new(key), assets: AssetScope::ALL }, config, options).await
}

/// Opens a strategy like [`open`], but with any signer, and optionally for only some of the party's assets.
///
/// # Errors
/// Returns the same errors as [`open`].
pub async fn open_for(
    client: &Client,
    owner: StrategyOwner,
    config: &StrategyConfig,
    options: &StrategyOptions,
) -> Result<Arc<dyn Strategy>, OpenFault> {
    open_with_refresh_mode(client, owner, config, options, RefreshMode::Always).await
}

pub(crate) async fn open_with_refresh_mode(
    client: &Client,
    owner: StrategyOwner,
    config: &StrategyConfig,
    options: &StrategyOptions,
    refresh: RefreshMode,
) -> Result<Arc<dyn Strategy>, OpenFault> {
    crate::write::refuse_controller(&owner.signer.party())?;
    client.read_for(Arc::clone(&owner.signer));
    if let Some(outbox) = &options.outbox {
        // Check that a node is reachable, so that opening fails now instead of after each transaction's deadline.
        client.cluster().await?;
        for (transaction, outcome) in outbox.recover_once(client).await? {
            let (transaction, committed) = (transaction.id(), outcome.is_committed());
            tracing::info!(%transaction, committed, "outcome of a transaction that an earlier process submitted");
        }
    }
    let submitter = options.submitter.clone();
    let sender = Arc::new(TransactionSender {
        client: client.clone(),
        submitter: submitter.unwrap_or_else(|| Submitter::start(client, SubmitterOptions::default())),
        owner,
        outbox: options.outbox.clone(),
        metrics: SharedMetrics::default(),
    });
    let merge_down_to = |keep: usize| {
        Some(MergePolicy {
            free_position_count_threshold: keep.saturating_add(SURPLUS_POSITIONS_MAX),
            positions_to_leave_unmerged: keep,
        })
    };
    let serial = EngineOptions {
        batch_size_max: 1,
        linger: Duration::ZERO,
        in_flight_max: 1,
        has_queue_per_asset: false,
        merge_policy: merge_down_to(1),
        retries_max: options.retries_max,
        funds_timeout: clamp_wait(options.patience),
        refresh_interval: clamp_wait(options.refresh_every),
        refresh_mode: refresh,
    };
    let batching_options = |batch: usize, linger: Duration| EngineOptions {
        batch_size_max: batch.max(1),
        linger: clamp_wait(linger),
        ..serial
    };
    let concurrent = |batch, linger| EngineOptions {
        in_flight_max: IN_FLIGHT_TRANSACTIONS_MAX,
        has_queue_per_asset: true,
        ..batching_options(batch, linger)
    };
    let (selector, engine) = match config {
        StrategyConfig::Command => {
            let co_signer = options.co_signer.clone().ok_or(OpenFault::NoCoSigner)?;
            return Ok(Arc::new(command::CommandStrategy::open(sender, co_signer, options).await?));
        }
        StrategyConfig::Split { plan, gather } => {
            let planner = split::BurstPlanner {
                plan: plan.clone(),
                cost_model: options.cost_model,
                collection_window: clamp_wait(*gather),
            };
            return Ok(Arc::new(split::start_strategy(sender, planner, options).await?));
        }
        StrategyConfig::Naive => (
            InputSelector::LargestIgnoringClaims,
            EngineOptions { retries_max: 0, merge_policy: None, ..concurrent(1, Duration::ZERO) },
        ),
        StrategyConfig::Serial => (InputSelector::AllPositions, serial),
        StrategyConfig::Batching { batch, linger } => (InputSelector::AllPositions, batching_options(*batch, *linger)),
        StrategyConfig::PerPosition { batch, linger } => (
            InputSelector::AllPositions,
            EngineOptions { has_queue_per_asset: true, ..batching_options(*batch, *linger) },
        ),
        StrategyConfig::Bookkeeping { batch, linger, net_at } => {
            let netting_policy =
                Some(MergePolicy { free_position_count_threshold: *net_at, positions_to_leave_unmerged: 0 });
            (
                InputSelector::NegativePositionUnderGrant,
                EngineOptions { merge_policy: netting_policy, ..concurrent(*batch, *linger) },
            )
        }
        StrategyConfig::Shards { target, batch, linger } => {
            let engine = EngineOptions { merge_policy: merge_down_to(*target), ..concurrent(*batch, *linger) };
            (InputSelector::EqualShards { target_shard_count: *target }, engine)
        }
        StrategyConfig::P99 { target, batch, linger } => {
            let pool =
                SizedPositionPool { target_position_count: *target, request_size_estimate: RequestSizeEstimate::new() };
            (
                InputSelector::BestFitFromPool(pool),
                EngineOptions { merge_policy: merge_down_to(*target), ..concurrent(*batch, *linger) },
            )
        }
    };
    let funds = SharedFunds::default();
    let engine = Engine::open(Arc::clone(&sender), selector, engine, funds.clone()).await?;
    let swap_limits = engine.swap_batching_limits().ok_or("swap in one transaction: `naive` claims no positions");
    let (intake, arrivals) = StrategyHandle::open(sender, funds, options, swap_limits);
    drop(seams::tasks::spawn(engine.run(arrivals)));
    Ok(Arc::new(intake))
}
