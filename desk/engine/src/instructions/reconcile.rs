//! Reconciles the open queued instructions with the journal and the ledger.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use client::{Outcome, SignedTransaction};
use ledger::{NoteId, Party, SettlementReference};
use proto::{Problem, ProblemKind};
use tokio::time::{Instant, sleep, timeout};

use super::dependencies::InstructionDependencies;
use super::entry::{QueuedInstruction, QueuedState};
use super::offer::has_funds_locked_by;
use super::state::{SETTLING_TIMEOUT, SharedInstructionBook};
use super::store::RestoreKind;
use crate::base::error::{outcome_unknown_error, report_storage_failure};
use crate::model::control::{ControlChain, HoldPrivilege};
use crate::model::marker::is_marker;
use crate::model::record::{OfferReference, SettlementRecord, SettlementStatus};
use crate::settle::recovery::references_of;
use crate::settle::stop_enforcer::ReferenceGuard;

mod start;

/// How long to wait for an in-flight immediate instruction with the same reference.
const REFERENCE_LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of events per read from the journal.
const EVENTS_PER_READ: usize = 1_024;

/// The polling interval while waiting for a trade file's instructions to settle or stop making progress.
const QUIESCENCE_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Brings the open instructions up to date with the journal and the ledger.
#[derive(Debug)]
pub(super) struct Reconciler {
    pub(super) dependencies: Arc<InstructionDependencies>,
    pub(super) shared_book: Arc<SharedInstructionBook>,
    pub(super) restore_kind: Option<RestoreKind>,
    /// The journal position of the last event applied to the open instructions. The outer `None` means that events are
    /// not being read, and the inner `None` that the journal was empty.
    pub(super) last_applied_journal_position: tokio::sync::Mutex<Option<Option<u64>>>,
    /// The journal's count of proposal imports when the open offers were last read. A higher count means that the
    /// offers must be read again.
    pub(super) last_proposal_import_count: AtomicU64,
    /// The privilege level of each access token, by name. It is needed to migrate holds from storage format 1, which
    /// did not store the level.
    pub(super) hold_privileges_by_token: OnceLock<BTreeMap<String, HoldPrivilege>>,
}

impl Reconciler {
    /// Applies the journal's new events to the open instructions.
    pub(super) async fn apply_new_events(&self) -> Result<(), Problem> {
        let mut read = self.last_applied_journal_position.lock().await;
        let mut after = match *read {
            Some(after) => after,
            None => self.load_open_offers().await.inspect(|_| self.shared_book.scheduler_wakeup.notify_one())?,
        };
        loop {
            *read = Some(after);
            let page = self
                .dependencies
                .journal
                .events_in_range(after.map_or(0, |last| last + 1)..u64::MAX, EVENTS_PER_READ)
                .await?;
            // Apply on-ledger holds and releases first, so that a settlement after a release is not reported as
            // violating the hold.
            Box::pin(self.apply_control_markers(&page)).await?;
            self.shared_book.with_book(|book| {
                page.iter().filter(|it| !is_marker(&it.legs)).for_each(|record| book.apply_event(record))
            });
            after = page.last().map(|last| last.journal_position).or(after);
            if page.len() < EVENTS_PER_READ {
                *read = Some(after);
                return Ok(());
            }
        }
    }

    async fn apply_control_markers(&self, events: &[SettlementRecord]) -> Result<(), Problem> {
        for marker in events.iter().filter(|record| is_marker(&record.legs)) {
            let Some(subject) = self.dependencies.control_log.affected_reference_id(marker).await? else { continue };
            let entry = self.shared_book.with_book(|book| {
                Some(
                    book.open_instructions
                        .get(book.instruction_numbers_by_reference.get(&subject)?)?
                        .instruction
                        .clone(),
                )
            });
            self.refresh_controls(entry.filter(|entry| !self.is_waiting_for_keys(entry)).as_slice()).await?;
        }
        Ok(())
    }

    /// Whether the instruction is waiting for a signer's keys. Its on-ledger holds and approvals are read once the keys
    /// are available.
    fn is_waiting_for_keys(&self, entry: &QueuedInstruction) -> bool {
        self.dependencies.control_log.names().is_any_blocked(&entry.details.signers())
    }

    /// Reads the on-ledger history of holds, approvals and cancellations for each of an instruction's references.
    pub(super) async fn read_control_chains(&self, entry: &QueuedInstruction) -> Result<Vec<ControlChain>, Problem> {
        let mut chains = Vec::new();
        for (party, subject) in entry.details.signers().into_iter().zip(entry.reference_ids()) {
            chains.push(self.dependencies.control_log.read_control_chain(party, subject).await?);
        }
        Ok(chains)
    }

    /// Reads the holds, approvals and cancellations recorded on the ledger for these instructions, and merges them into
    /// the in-memory state.
    pub(super) async fn refresh_controls(&self, entries: &[QueuedInstruction]) -> Result<(), Problem> {
        for entry in entries {
            let chains = self.read_control_chains(entry).await?;
            if chains.iter().any(|chain| !chain.revision_ids.is_empty()) {
                self.shared_book.with_book(|book| book.merge_controls(entry.serial_number, &chains));
            }
        }
        Ok(())
    }

    /// Blocks immediate instructions from using these references until the returned guard is dropped. First waits until
    /// the journal contains the outcome of any such instruction in flight.
    pub(super) async fn lock_references(
        &self,
        references: Vec<(Party, SettlementReference)>,
    ) -> Result<ReferenceGuard, Problem> {
        let reference_ids: Vec<NoteId> = references.iter().map(|(party, it)| NoteId::of_reference(party, it)).collect();
        let claim = async {
            let guard = self.dependencies.stop_enforcer.lock_references(reference_ids.clone()).await;
            if reference_ids
                .iter()
                .any(|note| self.dependencies.stop_enforcer.lock_reference_states().in_doubt_references.contains(note))
            {
                Box::pin(self.resolve_outbox_transactions(references))
                    .await
                    .ok()
                    .filter(|is_outcome_pruned| !is_outcome_pruned)?;
                reference_ids.iter().for_each(|note| {
                    _ = self.dependencies.stop_enforcer.lock_reference_states().in_doubt_references.remove(note)
                });
            }
            Some(guard)
        };
        let reason = "an immediate instruction with this reference is in flight and may still settle, so nothing was queued or stopped";
        timeout(REFERENCE_LOCK_TIMEOUT, claim).await.ok().flatten().ok_or_else(|| outcome_unknown_error(reason))
    }

    /// Rereads offers, holds and cancellations after the journal has skipped history or a party's keys have changed.
    /// Changes made in skipped history, or while the keys were missing, do not arrive as new events.
    pub(super) async fn resynchronise(&self, have_keys_changed: bool) -> Result<(), Problem> {
        let adoptions = self.dependencies.journal.proposal_import_count();
        self.load_open_offers().await?;
        let offered_instructions: Vec<QueuedInstruction> = self.shared_book.with_book(|book| {
            // Recheck every instruction against the ledger, because the skipped history may contain holds or
            // cancellations.
            book.instructions_awaiting_publication.extend(book.open_instructions.keys());
            book.must_wake_publisher = true;
            book.open_instructions
                .values()
                .map(|open| &open.instruction)
                .filter(|entry| entry.has_open_offer || have_keys_changed)
                .cloned()
                .collect()
        });
        for entry in offered_instructions.chunks(1) {
            match self.reconcile_instructions(entry).await {
                // Skip an instruction whose outcome was pruned, so that it does not block all other instructions.
                Err(error) if error.kind == ProblemKind::OutcomeUnknown => {}
                compared => _ = compared?,
            }
        }
        if have_keys_changed {
            self.shared_book.with_book(|book| {
                offered_instructions.iter().for_each(|entry| _ = book.mark_stale(entry.serial_number));
                book.funding_queues.funds.schedule_reread_of_all();
                book.funding_queues.mark_all_for_netting();
            });
        }
        self.last_proposal_import_count.store(adoptions, Ordering::Relaxed);
        Ok(())
    }

    /// Updates these instructions from their records in the journal. Returns whether any of their references is already
    /// used.
    pub(super) async fn reconcile_instructions(&self, entries: &[QueuedInstruction]) -> Result<bool, Problem> {
        let mut found = Vec::new();
        for entry in entries {
            found.push((entry.serial_number, self.find_settlement_and_last_offer(entry).await?));
        }
        for entry in entries {
            if !self.is_waiting_for_keys(entry) {
                self.refresh_controls(std::slice::from_ref(entry)).await?;
            }
        }
        self.shared_book.with_book(|book| {
            for (number, (used, offered)) in &found {
                used.iter().chain(offered).for_each(|record| book.apply_event(record));
                used.iter().for_each(|record| book.apply_reference_use(*number, record));
            }
        });
        Ok(found.iter().any(|(_, (used, _))| used.is_some()))
    }

    /// Resubmits the outbox transactions with these references until each has an outcome, and waits for the journal to
    /// catch up. Returns whether the ledger has pruned any outcome.
    pub(super) async fn resolve_outbox_transactions(
        &self,
        own_reference: Vec<(Party, SettlementReference)>,
    ) -> Result<bool, Problem> {
        let outbox = self.dependencies.outbox.clone();
        let has_reference = |sent: &&SignedTransaction| {
            references_of(sent).iter().any(|(party, given)| {
                let seller = OfferReference::parse(given.as_str()).map(|offer| offer.seller_reference);
                own_reference.iter().any(|(owner, own_reference)| {
                    owner == party && (own_reference == given || seller == Some(own_reference.as_str()))
                })
            })
        };
        let outbox_transactions = self
            .dependencies
            .disk
            .run(move || outbox.kept())
            .await?
            .map_err(|fault| report_storage_failure("outbox", fault))?;
        let mut is_outcome_pruned = false;
        for sent in outbox_transactions.iter().filter(has_reference) {
            let mut outcome = self.dependencies.client.submit(sent).await;
            // Also resolve the outcome after `SignatureInvalid` (error 126), because a copy of the transaction with
            // newer signatures may still commit.
            if matches!(outcome, Outcome::Unknown { .. }) || outcome.is_unauthorised() {
                outcome = self.dependencies.client.resolve(&sent.unresolved()).await;
            }
            match outcome {
                Outcome::Committed { .. } | Outcome::Rejected { .. } => {}
                Outcome::Unknown { problem, .. } if problem.kind == ProblemKind::PositionUnavailable => {
                    is_outcome_pruned = true
                }
                Outcome::Unknown { problem, .. } | Outcome::Refused { problem } => return Err(problem),
            }
        }
        self.dependencies.follower.wait_until_caught_up().await?;
        self.apply_new_events().await.map(|()| is_outcome_pruned)
    }

    /// Returns the journal's open or settled settlement with this reference, if any.
    pub(super) async fn settlement_with_reference(
        &self,
        (party, reference): &(Party, SettlementReference),
    ) -> Result<Option<SettlementRecord>, Problem> {
        let record = match self.dependencies.journal.find_by_reference(*party, reference).await {
            // Ignore a pruned outcome, because the instruction has already reported it and an operator has closed the
            // instruction.
            Err(error) if error.kind == ProblemKind::OutcomeUnknown => None,
            record => record?,
        };
        Ok(record.filter(|record| matches!(record.status(), SettlementStatus::Open | SettlementStatus::Settled)))
    }

    /// Waits until none of these instructions is settling or about to be funded. Gives up if no instruction completes
    /// for `SETTLING_TIMEOUT`.
    pub(super) async fn wait_until_quiescent(&self, mut numbers: Vec<u64>) {
        let mut deadline = Instant::now() + SETTLING_TIMEOUT;
        while !numbers.is_empty() && Instant::now() < deadline {
            drop(timeout(SETTLING_TIMEOUT, self.apply_new_events()).await);
            let before = numbers.len();
            let is_progressing = self.shared_book.with_book(|book| {
                numbers.retain(|number| book.open_instructions.contains_key(number));
                let is_busy = book.is_busy() || self.shared_book.netting.is_pending(&book.funding_queues);
                let mut states = numbers
                    .iter()
                    .filter_map(|number| Some(book.open_instructions.get(number)?.totals_contribution.state));
                states.any(|state| state == QueuedState::Settling || (is_busy && state == QueuedState::LackingFunds))
            });
            if !is_progressing {
                return;
            }
            if numbers.len() < before {
                deadline = Instant::now() + SETTLING_TIMEOUT;
            }
            sleep(QUIESCENCE_POLL_INTERVAL).await;
        }
    }

    /// Returns the settlement that has used one of the instruction's references, and the instruction's last offer.
    pub(super) async fn find_settlement_and_last_offer(
        &self,
        entry: &QueuedInstruction,
    ) -> Result<(Option<SettlementRecord>, Option<SettlementRecord>), Problem> {
        let mut last_offer =
            if entry.needs_offer() { self.dependencies.journal.find_by_terms(entry.terms().id()).await? } else { None };
        let mut prior_settlement = self
            .dependencies
            .settlement_lookup
            .find_all_for_own_parties(&entry.references())
            .await?
            .into_iter()
            .flatten()
            .next();
        // Prefer an open offer found by reference. Its terms may differ if it was made by another desk, or after this
        // desk's backup was taken.
        last_offer = prior_settlement
            .take_if(|record| entry.matches_offer(record))
            .filter(|record| has_funds_locked_by(record, &entry.party()))
            .or(last_offer);
        if prior_settlement.is_none() && self.may_have_missed_acceptance(entry) {
            prior_settlement = Box::pin(self.find_accepted_offer(entry)).await?;
        }
        Ok((prior_settlement, last_offer))
    }

    /// Whether the buyer may have accepted the instruction's offer in history that the journal is missing. Looking up
    /// the instruction's own reference would not reveal that settlement, because an offer uses a derived reference.
    pub(super) fn may_have_missed_acceptance(&self, entry: &QueuedInstruction) -> bool {
        entry.needs_offer() && self.dependencies.settlement_lookup.has_gaps(&entry.party())
    }

    /// Finds the instruction's settled offer, if any, by looking up its numbered offer references in order. A lookup by
    /// terms is not enough: a private ledger does not report pruned terms, but does retain each reference with its
    /// final event.
    async fn find_accepted_offer(&self, entry: &QueuedInstruction) -> Result<Option<SettlementRecord>, Problem> {
        let mut offer = entry.base_offer_reference();
        loop {
            match self
                .dependencies
                .settlement_lookup
                .find_for_own_party(entry.party(), entry.party(), &offer.next_reference()?)
                .await?
            {
                Some(record) if record.status() != SettlementStatus::Settled => {}
                found => return Ok(found),
            }
        }
    }

    /// Loads the journal's open offers for matching. Returns the journal position after which to read new events.
    async fn load_open_offers(&self) -> Result<Option<u64>, Problem> {
        let position = self.dependencies.journal.last_event_position().await?;
        let open = self.dependencies.journal.open_proposals().await?;
        self.shared_book.with_book(|book| open.iter().for_each(|record| book.apply_event(record)));
        Ok(position)
    }
}
