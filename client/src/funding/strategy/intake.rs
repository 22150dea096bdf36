//! The handle through which requests reach a strategy that runs as a background task.

use std::collections::BTreeMap;
use std::sync::Arc;

use ledger::{AssetType, LogTime, SettlementReference};
use tokio::sync::{Semaphore, mpsc};

use super::attempt::TransactionSender;
use super::engine::SharedFunds;
use super::funds::Stock;
use super::metrics::Metrics;
use super::request::{PendingRequest, ReferencePair, Request, RequestLifetimeGuard, Settlement, Unsettled};
use super::swapper::{StrategyLimits, Swapper};
use super::{Strategy, StrategyOptions};

/// The handle that implements `Strategy` by sending requests to the strategy's background task. It also exposes the
/// task's balances and metrics.
#[derive(Debug)]
pub(super) struct StrategyHandle {
    sender: Arc<TransactionSender>,
    funds: SharedFunds,
    // The channel to the strategy's task. It is bounded in practice, because every request holds a semaphore permit
    // until it has a result.
    request_sender: mpsc::UnboundedSender<PendingRequest>,
    request_permits: Arc<Semaphore>,
    /// The strategy's batching and concurrency limits for swaps. If the strategy does not support swaps, contains the
    /// message for the `Unsupported` error.
    swap_batching_limits: Result<StrategyLimits, &'static str>,
}

impl StrategyHandle {
    /// Creates the handle, and the receiver from which the strategy's background task reads requests.
    pub(super) fn open(
        sender: Arc<TransactionSender>,
        funds: SharedFunds,
        options: &StrategyOptions,
        pacing: Result<StrategyLimits, &'static str>,
    ) -> (Self, mpsc::UnboundedReceiver<PendingRequest>) {
        let (requests, arrivals) = mpsc::unbounded_channel();
        (
            Self {
                sender,
                funds,
                request_sender: requests,
                request_permits: options.new_request_semaphore(),
                swap_batching_limits: pacing,
            },
            arrivals,
        )
    }

    fn start_request(&self, request: Request, [reference, second]: [Option<SettlementReference>; 2]) -> Settlement {
        let (item, settlement) = PendingRequest::new(request, reference, &self.sender, &self.request_permits);
        self.sender.metrics.count_request(item.is_some());
        if let Some(mut item) = item {
            item.second_reference = second;
            // Ignore a send error. If the strategy's task has stopped, the request is dropped, which resolves its
            // future with an error.
            let _sent = self.request_sender.send(item);
        }
        settlement
    }
}

impl Strategy for StrategyHandle {
    fn settle(&self, request: Request) -> Settlement {
        self.start_request(request, [None, None])
    }

    fn settle_as(&self, request: Request, reference: SettlementReference) -> Settlement {
        self.start_request(request, [Some(reference), None])
    }

    fn settle_as_pair(&self, request: Request, references: ReferencePair) -> Settlement {
        self.start_request(request, [Some(references.first), Some(references.second)])
    }

    fn swapper(&self) -> Result<Swapper, Unsettled> {
        let swap_limits = self.swap_batching_limits.map_err(Unsettled::Unsupported)?;
        let (sender, permits) = (Arc::clone(&self.sender), Arc::clone(&self.request_permits));
        Ok(Swapper {
            sender,
            request_sender: self.request_sender.clone(),
            request_permits: permits,
            limits: swap_limits,
            should_limit_reserved_funds: false,
        })
    }

    fn stocks(&self) -> BTreeMap<AssetType, Stock> {
        self.funds.totals_by_asset()
    }

    fn metrics(&self) -> Metrics {
        self.sender.metrics.snapshot()
    }
}

impl Swapper {
    /// Accepts a request like [`Strategy::settle_as`], but the request can commit only before `not_after`. `guard` is
    /// dropped when the request finishes. After a failure, the caller must look up the reference to detect a duplicate
    /// request.
    pub(crate) fn settle_with_deadline(
        &self,
        request: Request,
        reference: Option<SettlementReference>,
        not_after: Option<LogTime>,
        guard: Option<RequestLifetimeGuard>,
    ) -> Settlement {
        let (item, settlement) = PendingRequest::new(request, reference, &self.sender, &self.request_permits);
        self.sender.metrics.count_request(item.is_some());
        if let Some(mut item) = item {
            (item.not_after, item.lifetime_guard, item.caller_checks_duplicates) = (not_after, guard, true);
            let _sent = self.request_sender.send(item);
        }
        settlement
    }
}
