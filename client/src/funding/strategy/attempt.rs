//! Builds, signs and submits one transaction of a strategy, and interprets its outcome.

use std::sync::Arc;
use std::time::Duration;

use ledger::view::LiveOutput;
use ledger::{AssetType, Body, Contract, LogTime, OutputId, Party, Quantity, Rejection, TransactionId};
use proto::{Problem, ProblemKind};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::metrics::SharedMetrics;
use super::outbox::{Outbox, OutboxFault, PendingResultDelivery};
use super::request::{PendingRequest, Unsettled};
use super::scope::StrategyOwner;
use crate::connection::client::Client;
use crate::connection::signer::Signer;
use crate::connection::submitter::Submitter;
use crate::transaction::builder::TransactionBuilder;
use crate::transaction::outcome::{Outcome, Unresolved, spent_input};
use crate::transaction::outputs::filtered_outputs_of;
use crate::transaction::prepared::{Prepared, SignedTransaction};
use crate::write::legs::allocations_fitting_one_refund;
use crate::write::{rebuild_if_outdated, resolve_while};

/// The maximum number of attempts to resolve an unknown outcome, each lasting until the client's deadline. Together
/// they outlast a transaction's validity, after which the outcome is definite.
pub(super) const RESOLVE_ATTEMPTS_MAX: u32 = 12;
/// The maximum number of expired allocations that one transaction refunds.
const EXPIRED_ALLOCATIONS_PER_REFUND_MAX: usize = 200;
/// The pause before an unknown outcome is resolved again.
pub(super) const RESOLVE_PAUSE: Duration = Duration::from_millis(200);

/// Builds, signs and submits a strategy's transactions.
#[derive(Debug, Clone)]
pub(super) struct TransactionSender {
    pub(super) client: Client,
    pub(super) submitter: Submitter,
    pub(super) owner: StrategyOwner,
    pub(super) outbox: Option<Outbox>,
    pub(super) metrics: SharedMetrics,
}

/// The inputs, requests and outputs from which a strategy builds one transaction.
#[derive(Debug, Default)]
pub(super) struct TransactionDraft {
    /// The positions to consume, which are already reserved for this transaction.
    pub(super) claimed_positions: Vec<LiveOutput>,
    /// The grants that allow the transaction to create negative positions.
    pub(super) grants: Vec<LiveOutput>,
    /// The requests that the transaction executes.
    pub(super) requests: Vec<PendingRequest>,
    /// Positions to create for the party itself, in addition to its change.
    pub(super) split_outputs: Vec<(AssetType, Quantity)>,
    /// The party's expired allocations to refund.
    pub(super) expired_allocations: Vec<LiveOutput>,
    /// A guard that holds the committed transaction in the outbox until every request has received its result.
    pub(super) pending_result_delivery: Option<PendingResultDelivery>,
    /// The log time at which the transaction committed, or `None` until then.
    pub(super) committed_at: Option<LogTime>,
    /// Whether the positions are reserved for a swap offer. Requests that need these positions are set aside until the
    /// offer closes, so that other requests can proceed.
    pub(super) is_swap_offer: bool,
    /// A channel that closes when this draft is dropped, to tell the task that reserved the funds that the strategy has
    /// applied the transaction's result. `None` unless the funds are reserved for another task's transaction.
    pub(super) result_applied_signal: Option<oneshot::Sender<()>>,
}

/// The result of one transaction, classified by how its strategy must react.
#[derive(Debug)]
pub(super) enum AttemptResult {
    /// The transaction committed, and created `own_positions` for the strategy's party.
    Committed {
        transaction: TransactionId,
        batch: u64,
        /// The allocations that the transaction's proposals created, in the order of the requests and their legs.
        allocations: Vec<LiveOutput>,
        own_positions: Vec<LiveOutput>,
    },
    /// Another transaction spent one of this transaction's input positions first.
    InputAlreadySpent(OutputId, Rejection),
    /// The request at this index caused the rejection: its terms have already settled, its reference is already used,
    /// or one of its allocations is spent, unknown or expired.
    RequestFailed(usize, Rejection),
    /// The transaction failed for a reason that cannot be attributed to a single request.
    Failed(Unsettled),
    /// The outcome is unknown.
    Unknown(Box<Unresolved>, Problem),
}

impl TransactionSender {
    pub(super) fn party(&self) -> Party {
        self.owner.signer.party()
    }

    /// Adds the party's signature, if the transaction needs it.
    pub(super) async fn sign(&self, prepared: Prepared) -> Result<Prepared, Unsettled> {
        Ok(self.client.sign_if_required(&*self.owner.signer, prepared).await?)
    }

    /// Reads the party's unspent outputs of the assets that this strategy manages. The result is not a consistent
    /// snapshot: each output was unspent at some point during the read.
    pub(super) async fn read_unspent_outputs(&self) -> Result<Vec<LiveOutput>, Problem> {
        let mut outputs = self.client.all_holdings(&self.party()).await?;
        outputs.retain(|output| self.owner.assets.contains(&output.contract.asset()));
        Ok(outputs)
    }

    /// Fails the request if one of its allocations has expired. Otherwise, returns the request unchanged.
    pub(super) fn fail_if_expired(&self, pending_request: PendingRequest) -> Option<PendingRequest> {
        let Some(rejection) = pending_request.request.expiry_rejection(self.client.time_lower_bound()) else {
            return Some(pending_request);
        };
        self.metrics.lock().failed += 1;
        pending_request.respond_with_failure(Unsettled::Rejected(rejection));
        None
    }

    /// Returns the expired allocations among these outputs that are refundable to this party.
    pub(super) fn expired_allocations(&self, unspent: &[LiveOutput]) -> Vec<LiveOutput> {
        let (now, party) = (self.client.now(), self.party());
        let is_refundable = |output: &&LiveOutput| match &output.contract {
            Contract::Allocation(locked) => locked.return_to == party && locked.expires_at <= now,
            Contract::Position(_) | Contract::Grant(_) => false,
        };
        unspent.iter().filter(is_refundable).copied().collect()
    }

    /// Divides expired allocations among refund transactions. If counterparties must not share a transaction, the
    /// allocations are grouped by their terms, because an allocation does not record its counterparties.
    pub(super) fn group_allocations_for_refund(&self, mut expired: Vec<LiveOutput>) -> Vec<Vec<LiveOutput>> {
        let separates = self.client.separates_counterparties();
        let terms = |output: &LiveOutput| match output.contract {
            Contract::Allocation(locked) if separates => Some(locked.terms),
            Contract::Allocation(_) | Contract::Position(_) | Contract::Grant(_) => None,
        };
        expired.sort_by_key(terms);
        let mut refunds = Vec::new();
        for mut rest in expired
            .chunk_by(|one, next| terms(one) == terms(next))
            .flat_map(|it| it.chunks(EXPIRED_ALLOCATIONS_PER_REFUND_MAX))
        {
            while let batch @ [_, ..] = allocations_fitting_one_refund(rest) {
                refunds.push(batch.to_vec());
                rest = &rest[batch.len()..];
            }
        }
        refunds
    }

    /// Refunds this party's expired allocations. If an allocation cannot be refunded, retries without it.
    pub(super) async fn refund_expired(
        self: &Arc<Self>,
        unspent: &[LiveOutput],
        mut on_result: impl FnMut(TransactionDraft, AttemptResult),
    ) {
        for mut expired in self.group_allocations_for_refund(self.expired_allocations(unspent)) {
            while !expired.is_empty() {
                let (draft, result) = Arc::clone(self)
                    .execute(TransactionDraft { expired_allocations: expired, ..TransactionDraft::default() })
                    .await;
                expired = match &result {
                    AttemptResult::Failed(Unsettled::Rejected(rejection)) => {
                        refundable_after_rejection(&draft.expired_allocations, rejection)
                    }
                    AttemptResult::Committed { .. }
                    | AttemptResult::InputAlreadySpent(..)
                    | AttemptResult::RequestFailed(..)
                    | AttemptResult::Failed(_)
                    | AttemptResult::Unknown(..) => Vec::new(),
                };
                on_result(draft, result);
            }
        }
    }

    /// Builds and submits the transaction, and waits for its outcome. Rebuilds the transaction if its expiry time, or
    /// the ledger head that it includes, is outdated.
    pub(super) async fn execute(self: Arc<Self>, mut draft: TransactionDraft) -> (TransactionDraft, AttemptResult) {
        loop {
            let send = || async {
                let (signed, body) = self.build_and_sign(&draft).await?;
                let (outcome, delivery) = self.send(signed, draft.requests.len()).await;
                Ok((outcome, (body, delivery)))
            };
            let (outcome, (body, delivery)) = match rebuild_if_outdated(&self.client, send).await {
                Ok(sent) => sent,
                Err(fault) => return (draft, AttemptResult::Failed(fault)),
            };
            draft.pending_result_delivery = delivery;
            if let Outcome::Committed { record, .. } = &outcome {
                draft.committed_at = Some(record.log_time);
            }
            let result = self.interpret_outcome(&draft, &body, outcome);
            if let AttemptResult::RequestFailed(position, rejection) = &result
                && let Some(item) = draft.requests.get_mut(*position)
                && item.replace_spent_allocations(&self.client, rejection).await
            {
                continue;
            }
            return (draft, result);
        }
    }

    async fn build_and_sign(&self, draft: &TransactionDraft) -> Result<(SignedTransaction, Body), Unsettled> {
        let party = self.party();
        let mut transaction = self.client.begin().await.map_err(Unsettled::Refused)?;
        let not_after = draft.requests.iter().filter_map(|item| item.not_after).min();
        transaction.renew(transaction.context().with_expiry_limit(not_after));
        draft.add_funds_to(&mut transaction);
        for item in &draft.requests {
            item.request.add_to(&item.legs_to_fund, &mut transaction);
            for reference in item.references() {
                transaction.reference(party, reference.clone());
            }
        }
        draft.add_splits_to(&mut transaction, party);
        for allocation in &draft.expired_allocations {
            transaction.expire(allocation);
        }
        Ok(self.sign(transaction.into_prepared()?).await?.into_signed()?)
    }

    /// Submits a transaction until its outcome is definite or can no longer be determined. A committed transaction
    /// stays in the outbox until all `waiters` have received and dropped its result.
    pub(super) async fn send(
        &self,
        transaction: SignedTransaction,
        waiters: usize,
    ) -> (Outcome, Option<PendingResultDelivery>) {
        let (outcome, delivery) =
            self.send_with_signers(std::slice::from_ref(&self.owner.signer), transaction, waiters).await;
        match outcome.resolution_token_if_unauthorised() {
            Some(token) => self.await_counterparty_submission(token, waiters).await,
            None => (outcome, delivery),
        }
    }

    /// Submits a transaction like [`Self::send`], and signs it again with `signers` after a policy change. If they
    /// cannot supply valid signatures, returns without waiting, and the caller must then call
    /// [`Self::await_counterparty_submission`].
    pub(super) async fn send_with_signers(
        &self,
        signers: &[Arc<dyn Signer>],
        transaction: SignedTransaction,
        waiters: usize,
    ) -> (Outcome, Option<PendingResultDelivery>) {
        let stored = self.outbox.as_ref().map(|outbox| (outbox, transaction.clone()));
        if let Some((outbox, stored)) = &stored
            && let Err(fault) = outbox.keep(stored).await
        {
            return (outcome_after_outbox_failure(stored, &fault), None);
        }
        {
            let mut metrics = self.metrics.lock();
            metrics.transactions += 1;
            metrics.in_flight += 1;
        }
        let mut outcome = self.submitter.submit(transaction.clone()).await;
        outcome = self.client.reauthorize(&transaction, signers, outcome).await;
        let mut pauses = (0..RESOLVE_ATTEMPTS_MAX).map(|_| RESOLVE_PAUSE);
        outcome = resolve_while(&self.client, signers, outcome, || pauses.next()).await;
        let mut delivery = None;
        if let Some((outbox, stored)) = stored {
            match &outcome {
                Outcome::Committed { .. } => delivery = Some(outbox.remove_after_delivery(&stored.id(), waiters)),
                Outcome::Rejected { .. } if !outcome.is_unauthorised() => outbox.drop_known(&stored.id()),
                // Remove the transaction durably, so that a restarted process cannot resend or re-sign a transaction
                // that was reported as failed.
                Outcome::Rejected { .. } | Outcome::Refused { .. } => {
                    if let Err(fault) = outbox.withdraw(&stored.id()).await {
                        outcome = outcome_after_outbox_failure(&stored, &fault);
                    }
                }
                Outcome::Unknown { .. } => {}
            }
        }
        self.client.observe_log_time(&outcome);
        self.metrics.lock().in_flight -= 1;
        if let Outcome::Rejected { rejection, record } = &outcome {
            self.metrics.count_rejection(rejection, record.is_some());
        }
        (outcome, delivery)
    }

    /// Waits for the outcome of an outbox transaction that another party must sign and submit. Gives up only if the
    /// outcome is still unknown long after the transaction has expired.
    pub(super) async fn await_counterparty_submission(
        &self,
        token: &Unresolved,
        waiters: usize,
    ) -> (Outcome, Option<PendingResultDelivery>) {
        let mut outcome = self.client.resolve(token).await;
        let mut overdue = 0;
        while !outcome.is_definite() && overdue < RESOLVE_ATTEMPTS_MAX {
            overdue += u32::from(self.client.now() >= token.valid_until());
            sleep(RESOLVE_PAUSE).await;
            outcome = self.client.resolve(token).await;
        }
        self.client.observe_log_time(&outcome);
        let delivery = self.outbox.as_ref().and_then(|outbox| {
            if outcome.rejection().is_some() {
                outbox.drop_known(&token.transaction());
            }
            outcome.is_committed().then(|| outbox.remove_after_delivery(&token.transaction(), waiters))
        });
        (outcome, delivery)
    }

    pub(super) fn interpret_outcome(&self, draft: &TransactionDraft, body: &Body, outcome: Outcome) -> AttemptResult {
        match outcome {
            Outcome::Committed { record, batch } => {
                // Select the outputs that the strategy tracks: its party's positions and the new allocations.
                let is_tracked = |created: &Contract| match created {
                    Contract::Position(held) => held.owner == self.party() && self.owner.assets.contains(&held.asset),
                    Contract::Allocation(_) => true,
                    Contract::Grant(_) => false,
                };
                let created = filtered_outputs_of(&record, body, is_tracked);
                let (locked, own_positions) =
                    created.into_iter().partition(|output| matches!(output.contract, Contract::Allocation(_)));
                AttemptResult::Committed { transaction: record.transaction, batch, allocations: locked, own_positions }
            }
            Outcome::Rejected { rejection, .. } => draft.attribute_rejection(rejection),
            Outcome::Refused { problem } => AttemptResult::Failed(Unsettled::Refused(problem)),
            Outcome::Unknown { token, problem } => AttemptResult::Unknown(Box::new(token), problem),
        }
    }
}

/// Returns the outcome of a transaction that no node accepted and that the outbox failed to store or remove.
fn outcome_after_outbox_failure(transaction: &SignedTransaction, fault: &OutboxFault) -> Outcome {
    let problem = Problem::new(ProblemKind::Cancelled, fault.to_string());
    if fault.may_be_found {
        Outcome::unknown(Unresolved::from_transaction(transaction), problem)
    } else {
        Outcome::Refused { problem }
    }
}

impl TransactionDraft {
    pub(super) fn add_funds_to(&self, transaction: &mut TransactionBuilder) {
        self.grants.iter().fold(transaction.spend_all(&self.claimed_positions), TransactionBuilder::under_grant);
    }

    pub(super) fn add_splits_to(&self, transaction: &mut TransactionBuilder, party: Party) {
        for (asset, quantity) in &self.split_outputs {
            transaction.transfer(party, party, *asset, *quantity);
        }
    }

    /// Determines whether a rejection was caused by an input position, by a single request, or by neither. Relies on
    /// the order in which `build_and_sign` adds the inputs.
    fn attribute_rejection(&self, rejection: Rejection) -> AttemptResult {
        if let Rejection::TermsSettled { terms, .. } = &rejection
            && let Some(item) = self.requests.iter().position(|item| item.request.terms().id() == *terms)
        {
            return AttemptResult::RequestFailed(item, rejection);
        }
        let mut with_note = self.requests.iter().enumerate().flat_map(|(at, item)| item.references().map(move |_| at));
        if let Rejection::NoteRepeated { note, .. } = &rejection
            && let Some(item) = with_note.nth(usize::from(*note))
        {
            return AttemptResult::RequestFailed(item, rejection);
        }
        let by_output = |id: &OutputId| {
            if self.claimed_positions.iter().any(|output| output.id == *id) {
                return Some(RejectionCause::ClaimedPosition);
            }
            self.requests
                .iter()
                .position(|item| item.request.allocations().any(|allocation_ids| allocation_ids == *id))
                .map(RejectionCause::Request)
        };
        let mut output = spent_input(&rejection);
        if let Rejection::AllocationExpired { input, .. } = &rejection {
            let position = usize::from(*input).checked_sub(self.claimed_positions.len());
            let mut allocation_ids = self.requests.iter().flat_map(|item| item.request.allocations());
            output = position.and_then(|position| allocation_ids.nth(position));
        }
        let rejection_cause = output.as_ref().and_then(by_output);
        match (rejection_cause, output) {
            (Some(RejectionCause::ClaimedPosition), Some(output)) => {
                AttemptResult::InputAlreadySpent(output, rejection)
            }
            (Some(RejectionCause::Request(item)), _) => AttemptResult::RequestFailed(item, rejection),
            (Some(RejectionCause::ClaimedPosition) | None, _) => AttemptResult::Failed(Unsettled::Rejected(rejection)),
        }
    }

    /// Completes every request as settled, passing it the allocations that it created. Returns the number of requests.
    pub(super) fn complete_requests(
        self,
        transaction: TransactionId,
        batch: u64,
        new_allocations: Vec<LiveOutput>,
    ) -> u64 {
        let mut settled_count = 0;
        let delivery = self.pending_result_delivery.map(Arc::new);
        let mut new_allocations = new_allocations.into_iter();
        for item in self.requests {
            item.respond_settled(transaction, batch, self.committed_at, &mut new_allocations, delivery.clone());
            settled_count += 1;
        }
        settled_count
    }
}

enum RejectionCause {
    ClaimedPosition,
    Request(usize),
}

/// Returns the allocations that can still be refunded after a refund was rejected. The local clock may be ahead of the
/// ledger's, or another party may already have refunded an allocation.
pub(super) fn refundable_after_rejection(expired: &[LiveOutput], rejection: &Rejection) -> Vec<LiveOutput> {
    let is_refundable = |output: &&LiveOutput| match (rejection, spent_input(rejection)) {
        (Rejection::NotYetExpired { expires_at: too_late, .. }, _) => {
            matches!(&output.contract, Contract::Allocation(locked) if locked.expires_at < *too_late)
        }
        (_, Some(spent)) => output.id != spent,
        (_, None) => false,
    };
    expired.iter().filter(is_refundable).copied().collect()
}

/// Whether the same request may succeed in a new transaction.
pub(super) fn may_succeed_later(fault: &Unsettled) -> bool {
    match fault {
        Unsettled::Rejected(Rejection::Expired { .. }) => true,
        Unsettled::Rejected(_)
        | Unsettled::Shortage(_)
        | Unsettled::Build(_)
        | Unsettled::Signature(_)
        | Unsettled::Unfunded { .. }
        | Unsettled::NothingToFund
        | Unsettled::Unsupported(_)
        | Unsettled::TooManyOpen
        | Unsettled::Refused(_)
        | Unsettled::Stopped
        | Unsettled::Unknown { .. } => false,
    }
}
