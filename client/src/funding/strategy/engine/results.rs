//! Handles a transaction's result by responding to its requests or retrying them in a new transaction.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::FutureExt;
use ledger::view::LiveOutput;
use ledger::{AssetType, OutputId, Rejection};
use tokio::time::{Instant, sleep};

use super::super::attempt::{AttemptResult, TransactionDraft, may_succeed_later, refundable_after_rejection};
use super::super::request::{PendingRequest, Request, Unsettled};
use super::{Engine, TransactionPurpose, to_u64};
use crate::transaction::outcome::spent_input;

impl Engine {
    pub(super) fn handle_attempt_result(
        &mut self,
        purpose: TransactionPurpose,
        mut draft: TransactionDraft,
        result: AttemptResult,
        latency: Duration,
    ) {
        if let TransactionPurpose::Requests(id) = purpose
            && let Some(queue) = self.queues.get_mut(&id)
        {
            queue.in_flight_count -= 1;
            queue.last_progress_at = Some(Instant::now());
            self.dirty_queues.insert(id);
        }
        let mut affected_assets: BTreeSet<AssetType> =
            draft.claimed_positions.iter().map(|output| output.contract.asset()).collect();
        if let TransactionPurpose::Maintenance(asset) = purpose {
            self.finish_maintenance(asset, &result);
        }
        if draft.is_swap_offer {
            self.record_swap_offer_closed(&draft.claimed_positions);
        }
        for allocation in &draft.expired_allocations {
            self.refunds_in_flight.remove(&allocation.id);
            affected_assets.insert(allocation.contract.asset());
        }
        if let AttemptResult::Failed(Unsettled::Rejected(rejection)) = &result {
            if spent_input(rejection).is_some() {
                // Mark the assets as stale, because another process has refunded an allocation into a position that
                // this engine has not seen.
                draft.expired_allocations.iter().for_each(|allocation| self.mark_stale(allocation.contract.asset()));
            }
            let refundable_allocations = refundable_after_rejection(&draft.expired_allocations, rejection);
            if !refundable_allocations.is_empty() {
                self.refund_expired(refundable_allocations);
            }
        }
        match result {
            AttemptResult::Committed { transaction, batch, allocations: locked, own_positions } => {
                self.record_commit_metrics(purpose);
                self.update_next_expiry(&locked);
                {
                    let mut funds = self.funds.lock();
                    funds.remove_spent(&draft.claimed_positions);
                    funds.remove_spent(&draft.expired_allocations);
                    for item in &draft.requests {
                        if let Request::Settle(proposal) = &item.request {
                            funds.remove_spent(&proposal.allocations);
                        }
                    }
                    own_positions.iter().chain(&locked).for_each(|output| funds.insert(output));
                }
                if matches!(purpose, TransactionPurpose::Requests(_) | TransactionPurpose::Reservation) {
                    let is_paid = |asset: &&AssetType| {
                        purpose == TransactionPurpose::Reservation
                            || draft
                                .requests
                                .iter()
                                .flat_map(|item| &item.required_funds)
                                .any(|(needed, _)| needed == *asset)
                    };
                    affected_assets.iter().filter(is_paid).for_each(|asset| self.record_spending(*asset, latency));
                    for output in &own_positions {
                        self.activity_by_asset.entry(output.contract.asset()).or_default();
                    }
                }
                affected_assets.extend(own_positions.iter().map(|output| output.contract.asset()));
                let settled_count = draft.complete_requests(transaction, batch, locked);
                self.sender.metrics.lock().settled += settled_count;
            }
            AttemptResult::InputAlreadySpent(lost, rejection) => self.handle_spent_input(draft, lost, &rejection),
            AttemptResult::RequestFailed(position, rejection) => {
                self.release_positions(&draft);
                let is_repeat = matches!(rejection, Rejection::NoteRepeated { .. } | Rejection::TermsSettled { .. });
                if position < draft.requests.len() {
                    let failed_request = draft.requests.remove(position);
                    self.fail_request(failed_request, Unsettled::Rejected(rejection));
                }
                if let (TransactionPurpose::Requests(id), true) = (purpose, is_repeat) {
                    self.retry_after_duplicate_check(id, draft.requests);
                } else {
                    self.retry_now(draft.requests);
                }
            }
            AttemptResult::Failed(fault) => {
                self.release_positions(&draft);
                if let Unsettled::Rejected(
                    Rejection::ReferenceSpent { output, .. } | Rejection::ReferenceUnknown { output, .. },
                ) = fault
                {
                    self.handle_revoked_grant(draft, output, &fault);
                } else {
                    self.handle_failure(draft.requests, fault);
                }
            }
            AttemptResult::Unknown(token, problem) => {
                // Treat the inputs as spent, because the outcome is unknown. The next read of the holdings restores any
                // that are still unspent.
                self.funds.lock().remove_spent(&draft.claimed_positions);
                affected_assets.iter().for_each(|asset| self.mark_stale(*asset));
                self.begin_refresh();
                for item in draft.requests {
                    self.fail_request(item, Unsettled::Unknown { token: token.clone(), problem: problem.clone() });
                }
            }
        }
        self.run_maintenance(&affected_assets);
    }

    pub(super) fn record_commit_metrics(&self, purpose: TransactionPurpose) {
        if purpose == TransactionPurpose::Reservation {
            // Skip a funds reservation, because the task that sent its transaction updates the metrics.
            return;
        }
        let mut metrics = self.sender.metrics.lock();
        metrics.committed += 1;
        metrics.upkeep += u64::from(!matches!(purpose, TransactionPurpose::Requests(_)));
    }

    pub(super) fn release_positions(&self, draft: &TransactionDraft) {
        if self.should_reserve_inputs() {
            self.funds.lock().release(&draft.claimed_positions);
        }
    }

    /// Handles a position that another transaction spent first: removes it from the funds, and retries the requests
    /// with other positions.
    pub(super) fn handle_spent_input(&mut self, draft: TransactionDraft, lost: OutputId, rejection: &Rejection) {
        self.sender.metrics.lock().lost_races += 1;
        let (spent, unspent): (Vec<LiveOutput>, Vec<LiveOutput>) =
            draft.claimed_positions.into_iter().partition(|output| output.id == lost);
        let fault = Unsettled::Rejected(rejection.clone());
        if !self.should_reserve_inputs() {
            draft.requests.into_iter().for_each(|item| self.fail_request(item, fault.clone()));
            return;
        }
        {
            let mut funds = self.funds.lock();
            funds.remove_spent(&spent);
            funds.release(&unspent);
        }
        for asset in spent.iter().map(|output| output.contract.asset()) {
            self.mark_stale(asset);
            self.record_spending_conflict(asset, &unspent);
        }
        self.begin_refresh();
        self.retry_with_backoff(draft.requests, &fault);
    }

    /// Handles a revoked grant: fails the requests that depend on the grant, and retries the transaction's other
    /// requests.
    pub(super) fn handle_revoked_grant(&mut self, draft: TransactionDraft, grant: OutputId, fault: &Unsettled) {
        self.begin_refresh();
        let asset = draft.grants.iter().find(|used| used.id == grant).map(|used| used.contract.asset());
        let pays = |item: &PendingRequest| item.required_funds.iter().any(|(needed, _)| Some(*needed) == asset);
        let (failed, others): (Vec<PendingRequest>, Vec<PendingRequest>) = draft.requests.into_iter().partition(pays);
        failed.into_iter().for_each(|item| self.fail_request(item, fault.clone()));
        self.retry_now(others);
    }

    /// Handles the failure of a whole transaction. Its requests are retried if it expired, and fail if no node accepted
    /// it. Otherwise they are retried in ever smaller transactions, until the faulty request is isolated and fails.
    pub(super) fn handle_failure(&mut self, mut items: Vec<PendingRequest>, fault: Unsettled) {
        if may_succeed_later(&fault) {
            self.retry_with_backoff(items, &fault);
        } else if items.len() > 1 && !fault.is_node_failure() && !fault.is_caused_by_retired_keys() {
            let half = items.len() / 2;
            items.iter_mut().for_each(|item| item.batch_size_max = half);
            self.retry_now(items);
        } else {
            items.into_iter().for_each(|item| self.fail_request(item, fault.clone()));
        }
    }

    /// Retries requests without a delay, after the request that caused the failure was removed or the batch size was
    /// reduced.
    pub(super) fn retry_now(&mut self, items: Vec<PendingRequest>) {
        self.sender.metrics.lock().retries += to_u64(items.len());
        self.requeue(items);
    }

    /// Retries requests after a jittered backoff. A request that has reached its retry limit or its deadline fails with
    /// `fault` instead.
    pub(super) fn retry_with_backoff(&mut self, items: Vec<PendingRequest>, fault: &Unsettled) {
        let mut retryable_requests = Vec::with_capacity(items.len());
        let mut highest_retry_count = 0;
        for mut item in items {
            if item.retry_count >= self.options.retries_max || item.is_past_deadline(fault) {
                self.fail_request(item, fault.clone());
                continue;
            }
            item.retry_count += 1;
            highest_retry_count = highest_retry_count.max(item.retry_count);
            retryable_requests.push(item);
        }
        if retryable_requests.is_empty() {
            return;
        }
        self.sender.metrics.lock().retries += to_u64(retryable_requests.len());
        let pause = self.sender.client.jittered_backoff(highest_retry_count);
        let backoff = async move {
            sleep(pause).await;
            retryable_requests
        };
        self.pending_retries.push(backoff.boxed());
    }
}
