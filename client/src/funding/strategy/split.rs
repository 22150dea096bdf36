//! The `split` strategy, which splits one position into many to settle a burst of requests in parallel.
//!
//! A burst is a set of requests that arrive within a short time. The funds are split into a tree of positions, and the
//! requests are distributed over its leaves. Each position holds exactly the amount that the leaves below it need, and
//! each split is submitted as soon as its parent has committed. The first transaction of the next burst merges the
//! leftover positions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use ledger::view::LiveOutput;
use ledger::{AssetType, Limits, Quantity};
use proto::Problem;
use seams::compiled_once;
use seams::saturating;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use super::StrategyOptions;
use super::attempt::{AttemptResult, TransactionDraft, TransactionSender, may_succeed_later};
use super::engine::SharedFunds;
use super::funds::{is_paid_by, quantity_of, saturating_difference, saturating_sum};
use super::intake::StrategyHandle;
use super::model::CostModel;
use super::plan::{PlanBounds, SplitPlan, even_share};
use super::request::{PendingRequest, Unsettled};
use super::selection::{Selection, plan_merge, total_quantity};
use crate::transaction::faults::Shortage;

/// The maximum number of requests that are collected and settled together as one burst.
const BURST_REQUESTS_MAX: usize = 10_000;
/// The maximum number of positions that one split creates. A transaction with that many outputs takes about 100 KiB.
const POSITIONS_PER_SPLIT_MAX: usize = 1_000;
/// The maximum number of requests in one transaction.
const REQUESTS_PER_TRANSACTION_MAX: usize = 200;

/// The settings for collecting a burst of requests and planning how to split the funds for it.
#[derive(Debug, Clone)]
pub(super) struct BurstPlanner {
    /// A fixed split plan, or `None` to choose the fastest plan for each burst according to the cost model.
    pub(super) plan: Option<SplitPlan>,
    pub(super) cost_model: CostModel,
    pub(super) collection_window: Duration,
}

/// Starts the `split` strategy's worker task, and returns the handle that accepts requests.
#[compiled_once]
pub(super) async fn start_strategy(
    sender: Arc<TransactionSender>,
    planner: BurstPlanner,
    options: &StrategyOptions,
) -> Result<StrategyHandle, Problem> {
    let limits = sender.client.cluster().await?.limits;
    let funds = SharedFunds::default();
    let no_swaps = Err("swap in one transaction: `split` plans its positions for whole bursts");
    let (intake, arrivals) = StrategyHandle::open(Arc::clone(&sender), funds.clone(), options, no_swaps);
    let bursts = BurstWorker { sender, planner, limits, funds, retries_max: options.retries_max };
    drop(seams::tasks::spawn(bursts.run(arrivals)));
    Ok(intake)
}

struct BurstWorker {
    sender: Arc<TransactionSender>,
    planner: BurstPlanner,
    limits: Limits,
    funds: SharedFunds,
    retries_max: u32,
}

/// The unspent positions and unsettled requests that are left after one branch of a recursive split of funds has
/// finished.
#[derive(Default)]
struct LeftoverFundsAndRequests {
    positions: Vec<LiveOutput>,
    /// The requests to retry together with the next group of incoming requests.
    requests_to_retry: Vec<PendingRequest>,
}

impl LeftoverFundsAndRequests {
    fn merge(mut self, other: Self) -> Self {
        self.positions.extend(other.positions);
        self.requests_to_retry.extend(other.requests_to_retry);
        self
    }
}

impl BurstWorker {
    #[compiled_once]
    async fn run(self, mut arrivals: mpsc::UnboundedReceiver<PendingRequest>) {
        let mut burst: Vec<PendingRequest> = Vec::new();
        loop {
            if burst.is_empty() && arrivals.recv_many(&mut burst, BURST_REQUESTS_MAX).await == 0 {
                return;
            }
            let collection_deadline = Instant::now() + self.planner.collection_window;
            while burst.len() < BURST_REQUESTS_MAX {
                // The timeout loses no request, because `recv_many` appends directly to `burst`.
                match timeout_at(collection_deadline, arrivals.recv_many(&mut burst, BURST_REQUESTS_MAX)).await {
                    Ok(0) | Err(_) => break,
                    Ok(_) => {}
                }
            }
            let mut by_asset: BTreeMap<AssetType, Vec<PendingRequest>> = BTreeMap::new();
            for item in burst.drain(..) {
                match item.required_funds.as_slice() {
                    [(asset, _)] => by_asset.entry(*asset).or_default().push(item),
                    _ => self.fail_request(
                        item,
                        Unsettled::Unsupported("split positions for a request that needs several assets or none"),
                    ),
                }
            }
            for (asset, items) in by_asset {
                burst.extend(self.settle_burst(asset, items).await);
            }
            if let Some(highest_retry_count) =
                burst.iter().map(|item| item.retry_count).max().filter(|highest_retry_count| *highest_retry_count > 0)
            {
                sleep(self.sender.client.jittered_backoff(highest_retry_count)).await;
            }
        }
    }

    fn fail_request(&self, request: PendingRequest, fault: Unsettled) {
        self.sender.metrics.lock().failed += 1;
        request.respond_with_failure(fault);
    }

    /// Settles a burst (requests that arrived close together) as far as the party's funds allow. Returns the requests
    /// to defer to the next burst, because they need a retry or their funds are in use.
    async fn settle_burst(&self, asset: AssetType, items: Vec<PendingRequest>) -> Vec<PendingRequest> {
        let mut unspent = match self.sender.read_unspent_outputs().await {
            Ok(unspent) => unspent,
            Err(problem) => {
                items.into_iter().for_each(|item| self.fail_request(item, Unsettled::Refused(problem.clone())));
                return Vec::new();
            }
        };
        {
            let mut funds = self.funds.lock();
            funds.begin_refresh();
            funds.end_refresh(&unspent);
        }
        unspent.retain(|output| output.contract.asset() == asset || is_paid_by(output, &self.sender.party()));
        self.sender.refund_expired(&unspent, |draft, result| drop(self.apply_result(draft, result))).await;
        let items: Vec<PendingRequest> =
            items.into_iter().filter_map(|item| self.sender.fail_if_expired(item)).collect();
        let total_required =
            items.iter().map(PendingRequest::first_required_quantity).fold(Quantity::ZERO, saturating_sum);
        let claim = match self.claim_funds(&asset, total_required).await {
            Ok(claim) => claim,
            Err(fault) => return self.new_split_tree(Arc::default(), 1).retry_or_fail_unsent(items, fault),
        };
        let available_amount = claim.iter().map(quantity_of).fold(Quantity::ZERO, saturating_sum);
        let mut left = available_amount;
        let (mut paid, mut deferred) = (Vec::new(), Vec::new());
        for item in items {
            let required_amount = item.first_required_quantity();
            if required_amount <= left {
                left = saturating_difference(left, required_amount);
                paid.push(item);
            } else if required_amount <= available_amount {
                // defer this request, because earlier requests may fail and leave enough funds
                deferred.push(item);
            } else {
                self.fail_request(item, Unsettled::Shortage(self.classify_shortage(&asset, required_amount)));
            }
        }
        if paid.is_empty() {
            self.funds.lock().release(&claim);
            return Vec::new();
        }
        let count = paid.len();
        let bounds = PlanBounds {
            fan_out_max: POSITIONS_PER_SPLIT_MAX,
            batch_max: self.planner.cost_model.settlements_max.min(REQUESTS_PER_TRANSACTION_MAX),
        };
        let plan = self.planner.plan.clone();
        let plan = plan.unwrap_or_else(|| SplitPlan::fastest(count, &self.planner.cost_model, &bounds));
        tracing::debug!(?plan, count, "a burst begins");
        let tree = self.new_split_tree(plan.widths(count).into(), plan.batch.max(1));
        let left = Arc::new(tree).settle_subtree(0, 0, claim.clone(), paid).await;
        let mut funds = self.funds.lock();
        funds.remove_spent(&claim);
        left.positions.iter().for_each(|position| funds.insert(position));
        deferred.extend(left.requests_to_retry);
        deferred
    }

    fn new_split_tree(&self, widths: Arc<[usize]>, batch: usize) -> SplitTree {
        SplitTree {
            sender: Arc::clone(&self.sender),
            level_widths: widths,
            requests_per_transaction: batch,
            retries_max: self.retries_max,
        }
    }

    /// Returns the reason why the party cannot pay `required`. Reserved positions count as free, because only the
    /// current burst of requests uses them.
    fn classify_shortage(&self, asset: &AssetType, required: Quantity) -> Shortage {
        let stock = self.funds.lock().asset_totals(asset);
        let (free, claimed, allocated) = (stock.total(), Quantity::ZERO, stock.allocated);
        if free >= required {
            Shortage::Fragmented { wanted: required, inputs_max: self.limits.inputs_max }
        } else if saturating_sum(free, allocated) >= required {
            Shortage::Locked { wanted: required, free, claimed, allocated }
        } else {
            Shortage::Insufficient { wanted: required, free, claimed }
        }
    }

    /// Reserves the party's largest positions to cover `needed`, merging positions first if necessary. At most half of
    /// a transaction's input limit is used, which leaves room for the requests' own inputs.
    async fn claim_funds(&self, asset: &AssetType, needed: Quantity) -> Result<Vec<LiveOutput>, Unsettled> {
        loop {
            let Selection { inputs: claim, split_outputs, .. } = {
                let mut funds = self.funds.lock();
                let (claim, payable) = (
                    funds.largest_free_positions(asset, self.limits.inputs_max / 2),
                    needed.min(funds.asset_totals(asset).free),
                );
                let merge = (total_quantity(&claim) < payable)
                    .then(|| plan_merge(&funds, asset, payable, self.limits.inputs_max));
                let Some(merge) = merge.filter(|merge| merge.inputs.len() + merge.split_outputs.len() > 1) else {
                    funds.claim(&claim);
                    return Ok(claim);
                };
                funds.claim(&merge.inputs);
                merge
            };
            let (draft, result) = Arc::clone(&self.sender)
                .execute(TransactionDraft { claimed_positions: claim, split_outputs, ..TransactionDraft::default() })
                .await;
            self.apply_result(draft, result)?;
        }
    }

    /// Updates the tracked funds with the result of a merge or refund transaction, which settles no requests.
    fn apply_result(&self, draft: TransactionDraft, result: AttemptResult) -> Result<(), Unsettled> {
        let mut funds = self.funds.lock();
        match result {
            AttemptResult::Committed { own_positions, .. } => {
                funds.remove_spent(&draft.claimed_positions);
                funds.remove_spent(&draft.expired_allocations);
                own_positions.iter().for_each(|output| funds.insert(output));
                let mut metrics = self.sender.metrics.lock();
                metrics.committed += 1;
                metrics.upkeep += 1;
                Ok(())
            }
            // Treat all inputs as spent. The next refresh from the ledger restores any that are still unspent.
            AttemptResult::InputAlreadySpent(..) | AttemptResult::Unknown(..) => {
                funds.remove_spent(&draft.claimed_positions);
                Err(error_from_attempt(result))
            }
            AttemptResult::RequestFailed(..) | AttemptResult::Failed(_) => {
                funds.release(&draft.claimed_positions);
                Err(error_from_attempt(result))
            }
        }
    }
}

struct SplitTree {
    sender: Arc<TransactionSender>,
    /// The number of positions on each level of the split tree.
    level_widths: Arc<[usize]>,
    requests_per_transaction: usize,
    retries_max: u32,
}

impl SplitTree {
    /// Settles `items` in the subtree rooted at node `index` of `level`, funded by the positions in `claim`.
    fn settle_subtree(
        self: Arc<Self>,
        level: usize,
        index: usize,
        claim: Vec<LiveOutput>,
        items: Vec<PendingRequest>,
    ) -> BoxFuture<'static, LeftoverFundsAndRequests> {
        async move {
            let parents = self.level_widths.get(level).copied().unwrap_or(1);
            match self.level_widths.get(level + 1) {
                Some(below) => {
                    let first_child: usize = (0..index).map(|before| even_share(*below, parents, before)).sum();
                    let children = even_share(*below, parents, index);
                    self.split_and_settle(level, first_child, children, claim, items).await
                }
                None => self.settle_leaf(claim, items).await,
            }
        }
        .boxed()
    }

    async fn split_and_settle(
        self: Arc<Self>,
        level: usize,
        first_child: usize,
        children: usize,
        claim: Vec<LiveOutput>,
        items: Vec<PendingRequest>,
    ) -> LeftoverFundsAndRequests {
        let count = items.len();
        let mut items = items.into_iter();
        let parts: Vec<Vec<PendingRequest>> =
            (0..children).map(|child| items.by_ref().take(even_share(count, children, child)).collect()).collect();
        let parts: Vec<Vec<PendingRequest>> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        let asset = claim.first().map(|output| output.contract.asset());
        let needs = |part: &Vec<PendingRequest>| {
            part.iter().map(PendingRequest::first_required_quantity).fold(Quantity::ZERO, saturating_sum)
        };
        let split_outputs: Vec<(AssetType, Quantity)> =
            asset.into_iter().flat_map(|asset| parts.iter().map(move |part| (asset, needs(part)))).collect();
        let output_count = split_outputs.len();
        let draft = TransactionDraft { claimed_positions: claim, split_outputs, ..TransactionDraft::default() };
        match Arc::clone(&self.sender).execute(draft).await {
            (_, AttemptResult::Committed { own_positions, .. }) => {
                {
                    let mut metrics = self.sender.metrics.lock();
                    metrics.committed += 1;
                    metrics.upkeep += 1;
                }
                let mut own_positions = own_positions.into_iter();
                let below: Vec<_> = own_positions
                    .by_ref()
                    .take(output_count)
                    .zip(parts)
                    .zip(first_child..)
                    .map(|((position, part), child)| {
                        seams::tasks::spawn(Arc::clone(&self).settle_subtree(level + 1, child, vec![position], part))
                    })
                    .collect();
                let change =
                    LeftoverFundsAndRequests { positions: own_positions.collect(), requests_to_retry: Vec::new() };
                join_all(below).await.into_iter().flatten().fold(change, LeftoverFundsAndRequests::merge)
            }
            // The split failed or has an unknown outcome, so no request was settled. The next burst rereads the
            // holdings from the ledger.
            (draft, result) => {
                let fault = error_from_attempt(result);
                let positions = if may_have_spent_inputs(&fault) { Vec::new() } else { draft.claimed_positions };
                let items = self.retry_or_fail_unsent(parts.into_iter().flatten().collect(), fault);
                LeftoverFundsAndRequests { positions, requests_to_retry: items }
            }
        }
    }

    /// Settles the requests of one leaf of the split tree in consecutive transactions, each of which spends the
    /// previous transaction's change.
    async fn settle_leaf(&self, mut claim: Vec<LiveOutput>, items: Vec<PendingRequest>) -> LeftoverFundsAndRequests {
        let mut left = LeftoverFundsAndRequests::default();
        let mut waiting_requests: std::collections::VecDeque<PendingRequest> = items.into();
        let mut batch_max = self.requests_per_transaction;
        while !waiting_requests.is_empty() {
            let has_other_parties =
                |item: &PendingRequest| !item.request.terms().has_parties_of(waiting_requests[0].request.terms());
            let first_other = waiting_requests.iter().take(batch_max).position(has_other_parties);
            let first_other = first_other.filter(|_| self.sender.client.separates_counterparties());
            let batch = waiting_requests.drain(..first_other.unwrap_or(batch_max).min(waiting_requests.len()));
            let batch: Vec<PendingRequest> = batch.filter_map(|item| self.sender.fail_if_expired(item)).collect();
            let size = batch.len();
            if size == 0 {
                continue;
            }
            let draft =
                TransactionDraft { claimed_positions: claim.clone(), requests: batch, ..TransactionDraft::default() };
            let (mut draft, result) = Arc::clone(&self.sender).execute(draft).await;
            match result {
                AttemptResult::Committed { transaction, batch, allocations: locked, own_positions } => {
                    let asset = draft.claimed_positions.first().map(|output| output.contract.asset());
                    let (paying, received): (Vec<LiveOutput>, Vec<LiveOutput>) =
                        own_positions.into_iter().partition(|output| Some(output.contract.asset()) == asset);
                    claim = paying;
                    left.positions.extend(received);
                    let settled_count = draft.complete_requests(transaction, batch, locked);
                    let mut metrics = self.sender.metrics.lock();
                    metrics.committed += 1;
                    metrics.settled += settled_count;
                }
                AttemptResult::RequestFailed(position, rejection) => {
                    if position < draft.requests.len() {
                        self.sender.metrics.lock().failed += 1;
                        draft.requests.remove(position).respond_with_failure(Unsettled::Rejected(rejection));
                    }
                    draft.requests.into_iter().rev().for_each(|item| waiting_requests.push_front(item));
                }
                // Halve the batch size and retry, to isolate the request that causes the failure.
                AttemptResult::Failed(ref fault)
                    if size > 1 && !fault.is_node_failure() && !may_succeed_later(fault) =>
                {
                    batch_max = size / 2;
                    draft.requests.into_iter().rev().for_each(|item| waiting_requests.push_front(item));
                }
                result @ (AttemptResult::Failed(_)
                | AttemptResult::InputAlreadySpent(..)
                | AttemptResult::Unknown(..)) => {
                    let fault = error_from_attempt(result);
                    let may_be_spent = may_have_spent_inputs(&fault);
                    left.requests_to_retry.extend(self.retry_or_fail(draft.requests, fault.clone()));
                    if may_be_spent {
                        left.requests_to_retry.extend(self.retry_or_fail_unsent(waiting_requests.into(), fault));
                        return left;
                    }
                }
            }
        }
        left.positions.extend(claim);
        left
    }

    /// Handles the requests of a transaction that failed or has an unknown outcome. Returns the requests that may be
    /// retried, and fails the others.
    fn retry_or_fail(&self, items: Vec<PendingRequest>, fault: Unsettled) -> Vec<PendingRequest> {
        let is_outcome_unknown = matches!(fault, Unsettled::Unknown { .. });
        let may_retry = !is_outcome_unknown && may_have_spent_inputs(&fault) || may_succeed_later(&fault);
        self.retry_if(may_retry, items, &fault)
    }

    /// Handles unsent requests that were queued behind a failed transaction. Returns the requests that may be retried,
    /// and fails the others.
    fn retry_or_fail_unsent(&self, items: Vec<PendingRequest>, fault: Unsettled) -> Vec<PendingRequest> {
        let may_retry = may_have_spent_inputs(&fault) || may_succeed_later(&fault);
        let fault = if let Unsettled::Unknown { problem, .. } = fault { Unsettled::Refused(problem) } else { fault };
        self.retry_if(may_retry, items, &fault)
    }

    fn retry_if(&self, may_retry: bool, items: Vec<PendingRequest>, fault: &Unsettled) -> Vec<PendingRequest> {
        let mut requests_to_retry = Vec::new();
        for mut item in items {
            if may_retry && item.retry_count < self.retries_max {
                item.retry_count += 1;
                requests_to_retry.push(item);
            } else {
                self.sender.metrics.lock().failed += 1;
                item.respond_with_failure(fault.clone());
            }
        }
        self.sender.metrics.lock().retries += saturating::to_u64(requests_to_retry.len());
        requests_to_retry
    }
}

fn error_from_attempt(result: AttemptResult) -> Unsettled {
    match result {
        AttemptResult::InputAlreadySpent(_, rejection) | AttemptResult::RequestFailed(_, rejection) => {
            Unsettled::Rejected(rejection)
        }
        AttemptResult::Failed(fault) => fault,
        AttemptResult::Unknown(token, problem) => Unsettled::Unknown { token, problem },
        AttemptResult::Committed { .. } => Unsettled::Unsupported("fail what is done"),
    }
}

/// Returns whether the failure means that the transaction's inputs are, or may be, spent.
fn may_have_spent_inputs(fault: &Unsettled) -> bool {
    matches!(
        fault,
        Unsettled::Rejected(ledger::Rejection::InputSpent { .. } | ledger::Rejection::InputUnknown { .. })
            | Unsettled::Unknown { .. }
    )
}
