//! Submits settlement attempts for queued instructions, and resolves their outcomes.

use std::sync::Arc;
use std::time::Duration;

use client::Consistency;
use client::strategy::Unsettled;
use injected_bugs::{InjectedBug, is_injected};
use ledger::{EventKind, Rejection, Terms};
use proto::{Problem, ProblemKind};
use tokio::time::{sleep, timeout};

use super::book::{AttemptOperation, SettlementAttempt};
use super::dependencies::InstructionDependencies;
use super::entry::QueuedInstruction;
use super::offer::has_funds_locked_by;
use super::reconcile::Reconciler;
use super::state::{RETRY_PAUSE, SharedInstructionBook};
use crate::base::error::EngineError;
use crate::model::record::{OfferReference, SettlementRecord};
use crate::model::visibility::Visibility;
use crate::settle::capture::ProposalLocator;
use crate::settle::resolver::LedgerAction;

/// How long a settlement attempt waits for the journal to catch up with the ledger before submitting. Requests to hold
/// or cancel the instruction are delayed during this wait.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before retrying a settlement attempt that failed because another transaction consumed its funds or its
/// offer.
const CONFLICT_PAUSE: Duration = Duration::from_millis(100);

/// Submits settlement attempts for queued instructions, and resolves their outcomes.
#[derive(Debug)]
pub(super) struct AttemptExecutor {
    pub(super) dependencies: Arc<InstructionDependencies>,
    pub(super) shared_book: Arc<SharedInstructionBook>,
    pub(super) reconciler: Arc<Reconciler>,
}

impl AttemptExecutor {
    pub(super) async fn run_attempt(self: Arc<Self>, attempt: SettlementAttempt, work: AttemptOperation) {
        let result = Box::pin(self.execute(&attempt, &work)).await;
        if let (Err(_), AttemptOperation::Accept(_, _, offer)) = (&result, &work)
            && let Ok(Some(record)) = self.dependencies.journal.find_by_terms(offer.terms.id()).await
        {
            // Apply the offer's journal record again to detect whether the offer has expired, because expiry produces
            // no event.
            self.shared_book.with_book(|book| book.apply_event(&record));
        }
        Box::pin(self.finish_attempt(attempt, result.map(|record| record.into_iter().collect()))).await;
    }

    /// Ends an attempt and applies the settlements that it created or found. If the outcome is unknown, first waits
    /// until it is known.
    pub(super) async fn finish_attempt(
        &self,
        attempt: SettlementAttempt,
        result: Result<Vec<SettlementRecord>, EngineError>,
    ) {
        let error = match result {
            Ok(records) => {
                return self.shared_book.with_book(|book| {
                    records.iter().for_each(|record| book.apply_event(record));
                    // Apply the records directly to any of the attempt's instructions that are still open.
                    // `apply_event` may have missed them if an older desk version stored a look-alike spelling of the
                    // reference.
                    for entry in attempt
                        .instructions
                        .iter()
                        .filter(|entry| book.open_instructions.contains_key(&entry.serial_number))
                        .collect::<Vec<_>>()
                    {
                        let matching_record = records
                            .iter()
                            .find(|record| record.event_kind_for_reference(&entry.party(), &entry.reference).is_some());
                        matching_record.iter().for_each(|record| book.apply_reference_use(entry.serial_number, record));
                    }
                    book.end_attempt(attempt, None);
                });
            }
            Err(error) => error,
        };
        let mut is_outcome_pruned = false;
        if error.is_outcome_unknown() {
            is_outcome_pruned = loop {
                match self
                    .reconciler
                    .resolve_outbox_transactions(
                        attempt.instructions.iter().flat_map(QueuedInstruction::references).collect(),
                    )
                    .await
                {
                    Ok(is_outcome_pruned) => break is_outcome_pruned,
                    Err(_problem) => sleep(RETRY_PAUSE).await,
                }
            };
        }
        // Reconcile the instructions with the journal. If the ledger has pruned the outcome, they are put on hold for
        // an operator below, because every retry would fail in the same way.
        let comparison = self.reconciler.reconcile_instructions(&attempt.instructions).await;
        is_outcome_pruned |= comparison.as_ref().is_err_and(|problem| problem.kind == ProblemKind::OutcomeUnknown);
        // Omit the details of a conflict, which could reveal the counterparty's holdings.
        let failure = if error.is_ledger_state_conflict() {
            format!("{} {}", error.code(), error.name())
        } else {
            error.to_string()
        };
        // Detect a failure caused by key rotation. The instruction then waits for the party's new keys instead of being
        // suspended.
        let is_own = |entry: &QueuedInstruction| {
            entry.details.signers().iter().all(|party| self.dependencies.names.is_own_party(party))
        };
        let is_rotation = error.is_retired_key_rejection()
            || (matches!(error, EngineError::NoKey(_)) && attempt.instructions.iter().all(is_own));
        let suspension = match is_outcome_pruned {
            true => Some(
                "the instruction was submitted, but the ledger has pruned the outcome. Reconcile it with \
                the counterparty"
                    .to_owned(),
            ),
            false => (is_permanent_failure(&error) && !is_rotation && comparison == Ok(false))
                .then(|| format!("the settlement attempt failed with {failure}")),
        };
        sleep(if error.is_ledger_state_conflict() { CONFLICT_PAUSE } else { RETRY_PAUSE }).await;
        self.shared_book.with_book(|book| {
            for (entry, reason) in attempt.instructions.iter().filter_map(|entry| Some((entry, suspension.as_ref()?))) {
                book.suspend(entry.serial_number, reason);
            }
            book.end_attempt(
                attempt,
                (!matches!(error, EngineError::InsufficientFunds(_))).then_some(failure.as_str()),
            );
        });
    }

    /// Checks, just before submission, that no desk has held, cancelled or amended the attempt's instructions, and that
    /// their dates still allow settlement.
    pub(super) async fn confirm_submittable(&self, attempt: &SettlementAttempt) -> Result<(), EngineError> {
        // Sync the store before submitting, so that a crash cannot undo the instruction, match or hold release on which
        // the transaction is based.
        self.shared_book.store.sync().await?;
        let read = async {
            self.dependencies.control_log.catch_up().await?;
            self.dependencies.calendar.calibrate().await?;
            self.dependencies.calendar.refresh_today().await?;
            self.reconciler.refresh_controls(&attempt.instructions).await
        };
        let timeout_error = |_elapsed| Problem::new(ProblemKind::Unreachable, "the ledger is not responding");
        timeout(CATCH_UP_TIMEOUT, Box::pin(read)).await.map_err(timeout_error)??;
        let may_submit = self.shared_book.with_book(|book| {
            attempt
                .instructions
                .iter()
                .all(|it| book.open_instructions.get(&it.serial_number).is_some_and(|open| book.may_submit(open)))
        });
        // Report a blocked instruction as `InsufficientFunds`, because that error returns the instruction to waiting
        // without recording a failure.
        if may_submit { Ok(()) } else { Err(EngineError::InsufficientFunds("the instruction was stopped".to_owned())) }
    }

    async fn execute(
        &self,
        attempt: &SettlementAttempt,
        work: &AttemptOperation,
    ) -> Result<Option<SettlementRecord>, EngineError> {
        match matches!(work, AttemptOperation::WithdrawOffer(_)) {
            true => self.shared_book.store.sync().await?,
            false => self.confirm_submittable(attempt).await?,
        }
        match work {
            AttemptOperation::PayOrIssue(party, reference, commitment) => {
                self.dependencies.settler.commit_queued_instruction(party, reference, commitment).await.map(Some)
            }
            AttemptOperation::Swap(swap) => self.dependencies.settler.settle_queued_swap(swap).await.map(Some),
            AttemptOperation::Accept(party, reference, offer) => self
                .dependencies
                .settler
                .accept_offer(party, reference, &offer.terms, &offer.allocation)
                .await
                .map(Some),
            AttemptOperation::Offer(entry) => self.submit_offer(entry).await.map(Some),
            AttemptOperation::WithdrawOffer((party, terms)) => {
                let (signer, name) = (self.dependencies.names.signer(party)?, ProposalLocator::Terms(*terms));
                self.dependencies
                    .proposals
                    .cancel(&Visibility::ALL, &signer, EventKind::Withdrawn, &name, None)
                    .await
                    .map(Some)
            }
        }
    }

    async fn submit_offer(&self, entry: &QueuedInstruction) -> Result<SettlementRecord, EngineError> {
        let (party, mut terms) = (entry.party(), entry.terms());
        assert!(entry.needs_offer(), "only a seller offers, so that both sides use the same terms");
        let (used, offered) = self.reconciler.find_settlement_and_last_offer(entry).await?;
        if used.is_some() {
            return Err(EngineError::ReferenceTaken("its reference is already in use".to_owned()));
        }
        if let Some(open) = offered.as_ref().filter(|record| has_funds_locked_by(record, &party)) {
            return Ok(open.clone());
        }
        if self.dependencies.settlement_lookup.has_gaps(&party)
            && let Some(winner) = self.dependencies.client.settled_by(&terms.id(), Consistency::Linearizable).await?
        {
            return Err(Rejection::TermsSettled { terms: terms.id(), winner }.into());
        }
        let base_reference = entry.base_offer_reference();
        let last_offer_reference = offered
            .as_ref()
            .and_then(OfferReference::from_record)
            .map(|(_, last_offer_reference)| last_offer_reference);
        let mut offer = last_offer_reference
            .filter(|last_offer_reference| {
                OfferReference { offer_number: 0, ..*last_offer_reference } == base_reference
            })
            .unwrap_or(base_reference);
        let reference = loop {
            let reference = offer.next_reference()?;
            match self.dependencies.settlement_lookup.find_for_own_party(party, party, &reference).await? {
                None => break reference,
                // Reuse the open offer, which another desk has just submitted under this reference.
                Some(existing) if has_funds_locked_by(&existing, &party) => return Ok(existing),
                Some(_ended) => {}
            }
        };
        if is_injected(InjectedBug::RepeatedOfferChangesTerms) {
            terms = Terms::referenced(terms.legs, &party, &reference);
        }
        let end = self.dependencies.calendar.zone().start_of_day(entry.last_settlement_date.plus_days(1));
        let open_for = Duration::from_millis(
            end.unix_millis().saturating_sub(self.dependencies.client.now().unix_millis()).max(1),
        );
        self.dependencies
            .settler
            .commit_queued_instruction(&party, &reference, &LedgerAction::Propose(terms, open_for))
            .await
    }
}

/// Whether a retry would fail in the same way, regardless of incoming funds or events.
fn is_permanent_failure(error: &EngineError) -> bool {
    match error {
        EngineError::Rejected(rejection) => {
            !error.is_ledger_state_conflict() || matches!(**rejection, Rejection::TermsSettled { .. })
        }
        EngineError::TransactionNotSent(reason) => {
            !error.is_ledger_state_conflict() && !matches!(**reason, Unsettled::TooManyOpen)
        }
        EngineError::NoKey(_) | EngineError::ReferenceTaken(_) => true,
        EngineError::Problem(_)
        | EngineError::ValidityTooLong(_)
        | EngineError::InsufficientFunds(_)
        | EngineError::NotProposed(_)
        | EngineError::NameTaken(_)
        | EngineError::ProposalEnded(_)
        | EngineError::InstructionEnded(_)
        | EngineError::FileUnreadable(_)
        | EngineError::TradeMismatch(_) => false,
    }
}
