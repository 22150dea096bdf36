//! Handles a transaction's result by responding to its requests or retrying them in a new transaction.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::FutureExt;
use ledger::view::LiveOutput;
use ledger::{AssetType, OutputId, Rejection};
use tokio::time::{Instant, sleep};

use super::super::attempt::{AttemptResult, TransactionDraft, may_succeed_later, still_refundable};
use super::super::request::{PendingRequest, Request, Unsettled};
use super::{Engine, TransactionPurpose, to_u64};
use crate::transaction::outcome::spent_input;

impl Engine {
    pub(super) fn finish(
        &mut self,
        purpose: TransactionPurpose,
        mut draft: TransactionDraft,
        result: AttemptResult,
        latency: Duration,
    ) {
        if let TransactionPurpose::Requests(id) = purpose
            && let Some(queue) = self.queues.get_mut(&id)
        {
            queue.open_transactions -= 1;
            queue.last_progress_at = Some(Instant::now());
            self.dirty_queues.insert(id);
        }
        let mut touched: BTreeSet<AssetType> = draft.claim.iter().map(|output| output.contract.asset()).collect();
        if let TransactionPurpose::Maintenance(asset) = purpose {
            self.finish_maintenance(asset, &result);
        }
        if draft.is_offer {
            self.end_offer(&draft.claim);
        }
        for allocation in &draft.expired {
            self.refunds_in_flight.remove(&allocation.id);
            touched.insert(allocation.contract.asset());
        }
        if let AttemptResult::Failed(Unsettled::Rejected(rejection)) = &result {
            if spent_input(rejection).is_some() {
                // Mark the assets as stale, because another process has refunded an allocation into a position that
                // this engine has not seen.
                draft.expired.iter().for_each(|allocation| self.mark_stale(allocation.contract.asset()));
            }
            let others = still_refundable(&draft.expired, rejection);
            if !others.is_empty() {
                self.refund_expired(others);
            }
        }
        match result {
            AttemptResult::Committed { transaction, batch, locked, own_positions } => {
                self.count_committed(purpose);
                self.update_next_expiry(&locked);
                {
                    let mut funds = self.funds.lock();
                    funds.spend(&draft.claim);
                    funds.spend(&draft.expired);
                    for item in &draft.items {
                        if let Request::Settle(proposal) = &item.request {
                            funds.spend(&proposal.allocations);
                        }
                    }
                    own_positions.iter().chain(&locked).for_each(|output| funds.insert(output));
                }
                if matches!(purpose, TransactionPurpose::Requests(_) | TransactionPurpose::Reservation) {
                    let is_paid = |asset: &&AssetType| {
                        purpose == TransactionPurpose::Reservation
                            || draft
                                .items
                                .iter()
                                .flat_map(|item| &item.required_funds)
                                .any(|(needed, _)| needed == *asset)
                    };
                    touched.iter().filter(is_paid).for_each(|asset| self.record_spending(*asset, latency));
                    for output in &own_positions {
                        self.used_assets.entry(output.contract.asset()).or_default();
                    }
                }
                touched.extend(own_positions.iter().map(|output| output.contract.asset()));
                let settled = draft.settle(transaction, batch, locked);
                self.sender.metrics.lock().settled += settled;
            }
            AttemptResult::LostRace(lost, rejection) => self.handle_lost_race(draft, lost, &rejection),
            AttemptResult::ItemFailed(position, rejection) => {
                self.release(&draft);
                let is_repeat = matches!(rejection, Rejection::NoteRepeated { .. } | Rejection::TermsSettled { .. });
                if position < draft.items.len() {
                    let failed = draft.items.remove(position);
                    self.fail(failed, Unsettled::Rejected(rejection));
                }
                if let (TransactionPurpose::Requests(id), true) = (purpose, is_repeat) {
                    self.retry_after_repeat_check(id, draft.items);
                } else {
                    self.retry_now(draft.items);
                }
            }
            AttemptResult::Failed(fault) => {
                self.release(&draft);
                if let Unsettled::Rejected(
                    Rejection::ReferenceSpent { output, .. } | Rejection::ReferenceUnknown { output, .. },
                ) = fault
                {
                    self.handle_revoked_grant(draft, output, &fault);
                } else {
                    self.handle_failure(draft.items, fault);
                }
            }
            AttemptResult::Unknown(token, problem) => {
                // Treat the inputs as spent, because the outcome is unknown. The next read of the holdings restores any
                // that are still unspent.
                self.funds.lock().spend(&draft.claim);
                touched.iter().for_each(|asset| self.mark_stale(*asset));
                self.begin_refresh();
                for item in draft.items {
                    self.fail(item, Unsettled::Unknown { token: token.clone(), problem: problem.clone() });
                }
            }
        }
        self.run_maintenance(&touched);
    }

    pub(super) fn count_committed(&self, purpose: TransactionPurpose) {
        if purpose == TransactionPurpose::Reservation {
            // Skip a funds reservation, because the task that sent its transaction updates the metrics.
            return;
        }
        let mut metrics = self.sender.metrics.lock();
        metrics.committed += 1;
        metrics.upkeep += u64::from(!matches!(purpose, TransactionPurpose::Requests(_)));
    }

    pub(super) fn release(&self, draft: &TransactionDraft) {
        if self.uses_claims() {
            self.funds.lock().release(&draft.claim);
        }
    }

    /// Handles a position that another transaction spent first: removes it from the funds, and retries the requests
    /// with other positions.
    pub(super) fn handle_lost_race(&mut self, draft: TransactionDraft, lost: OutputId, rejection: &Rejection) {
        self.sender.metrics.lock().lost_races += 1;
        let (spent, unspent): (Vec<LiveOutput>, Vec<LiveOutput>) =
            draft.claim.into_iter().partition(|output| output.id == lost);
        let fault = Unsettled::Rejected(rejection.clone());
        if !self.uses_claims() {
            draft.items.into_iter().for_each(|item| self.fail(item, fault.clone()));
            return;
        }
        {
            let mut funds = self.funds.lock();
            funds.spend(&spent);
            funds.release(&unspent);
        }
        for asset in spent.iter().map(|output| output.contract.asset()) {
            self.mark_stale(asset);
            self.record_lost_race(asset, &unspent);
        }
        self.begin_refresh();
        self.retry(draft.items, &fault);
    }

    /// Handles a revoked grant: fails the requests that depend on the grant, and retries the transaction's other
    /// requests.
    pub(super) fn handle_revoked_grant(&mut self, draft: TransactionDraft, grant: OutputId, fault: &Unsettled) {
        self.begin_refresh();
        let asset = draft.grants.iter().find(|used| used.id == grant).map(|used| used.contract.asset());
        let pays = |item: &PendingRequest| item.required_funds.iter().any(|(needed, _)| Some(*needed) == asset);
        let (failed, others): (Vec<PendingRequest>, Vec<PendingRequest>) = draft.items.into_iter().partition(pays);
        failed.into_iter().for_each(|item| self.fail(item, fault.clone()));
        self.retry_now(others);
    }

    /// Handles the failure of a whole transaction. Its requests are retried if it expired, and fail if no node accepted
    /// it. Otherwise they are retried in ever smaller transactions, until the faulty request is isolated and fails.
    pub(super) fn handle_failure(&mut self, mut items: Vec<PendingRequest>, fault: Unsettled) {
        if may_succeed_later(&fault) {
            self.retry(items, &fault);
        } else if items.len() > 1 && !fault.is_node_failure() && !fault.has_retired_keys() {
            let half = items.len() / 2;
            items.iter_mut().for_each(|item| item.batch_max = half);
            self.retry_now(items);
        } else {
            items.into_iter().for_each(|item| self.fail(item, fault.clone()));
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
    pub(super) fn retry(&mut self, items: Vec<PendingRequest>, fault: &Unsettled) {
        let mut retryable = Vec::with_capacity(items.len());
        let mut highest_retry_count = 0;
        for mut item in items {
            if item.retries >= self.options.retries_max || item.is_overdue(fault) {
                self.fail(item, fault.clone());
                continue;
            }
            item.retries += 1;
            highest_retry_count = highest_retry_count.max(item.retries);
            retryable.push(item);
        }
        if retryable.is_empty() {
            return;
        }
        self.sender.metrics.lock().retries += to_u64(retryable.len());
        let pause = self.sender.client.jittered_pause(highest_retry_count);
        let backoff = async move {
            sleep(pause).await;
            retryable
        };
        self.backing_off.push(backoff.boxed());
    }
}
