//! The handle through which requests reach a strategy that runs as a background task.

use std::collections::BTreeMap;
use std::sync::Arc;

use ledger::{AssetType, LogTime, SettlementReference};
use tokio::sync::{Semaphore, mpsc};

use super::attempt::TransactionSender;
use super::engine::SharedFunds;
use super::funds::Stock;
use super::metrics::Metrics;
use super::request::{PendingRequest, ReferencePair, Request, RequestGuard, Settlement, Unsettled};
use super::swapper::{Pacing, Swapper};
use super::{Strategy, StrategyOptions};

/// Passes requests to a strategy's task, and shows the state that the task shares.
#[derive(Debug)]
pub(super) struct RequestIntake {
    sender: Arc<TransactionSender>,
    funds: SharedFunds,
    // bounded by the semaphore: every request holds a permit until it has its result
    requests: mpsc::UnboundedSender<PendingRequest>,
    permits: Arc<Semaphore>,
    /// The task's batching and concurrency limits if it can reserve funds for swaps, or else the message for the
    /// `Unsupported` error.
    pacing: Result<Pacing, &'static str>,
}

impl RequestIntake {
    /// Returns the handle, and the receiver for the task.
    pub(super) fn open(
        sender: Arc<TransactionSender>,
        funds: SharedFunds,
        options: &StrategyOptions,
        pacing: Result<Pacing, &'static str>,
    ) -> (Self, mpsc::UnboundedReceiver<PendingRequest>) {
        let (requests, arrivals) = mpsc::unbounded_channel();
        (Self { sender, funds, requests, permits: options.permits(), pacing }, arrivals)
    }

    fn start_request(&self, request: Request, [reference, second]: [Option<SettlementReference>; 2]) -> Settlement {
        let (item, settlement) = PendingRequest::new(request, reference, &self.sender, &self.permits);
        self.sender.metrics.count_request(item.is_some());
        if let Some(mut item) = item {
            item.second_reference = second;
            // if the task is gone, dropping the item ends its future with an error
            let _sent = self.requests.send(item);
        }
        settlement
    }
}

impl Strategy for RequestIntake {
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
        let pacing = self.pacing.map_err(Unsettled::Unsupported)?;
        let (sender, permits) = (Arc::clone(&self.sender), Arc::clone(&self.permits));
        Ok(Swapper { sender, requests: self.requests.clone(), permits, pacing, limits_claims: false })
    }

    fn stocks(&self) -> BTreeMap<AssetType, Stock> {
        self.funds.stocks()
    }

    fn metrics(&self) -> Metrics {
        self.sender.metrics.snapshot()
    }
}

impl Swapper {
    /// As [`Strategy::settle_as`], but the request cannot commit at or after `not_after`, and holds `guard` until it ends. After
    /// a failure, the caller must look up the reference.
    pub(crate) fn settle_until(
        &self,
        request: Request,
        reference: Option<SettlementReference>,
        not_after: Option<LogTime>,
        guard: Option<RequestGuard>,
    ) -> Settlement {
        let (item, settlement) = PendingRequest::new(request, reference, &self.sender, &self.permits);
        self.sender.metrics.count_request(item.is_some());
        if let Some(mut item) = item {
            (item.not_after, item.guard, item.caller_finds_repeats) = (not_after, guard, true);
            let _sent = self.requests.send(item);
        }
        settlement
    }
}
