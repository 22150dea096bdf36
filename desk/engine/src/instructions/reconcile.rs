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
use super::offer::is_locked_by;
use super::state::{BookStore, SETTLING_TIMEOUT};
use super::store::RestoreKind;
use crate::base::error::{disk_failed, outcome_unknown};
use crate::model::control::{ControlChain, HoldLevel};
use crate::model::marker::is_marker;
use crate::model::record::{OfferReference, SettlementRecord, SettlementStatus};
use crate::settle::gate::ReferenceGuard;
use crate::settle::recovery::references_of;

mod start;

/// How long to wait for an in-flight immediate instruction with the same reference.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of events per read from the journal.
const PAGE_EVENTS: usize = 1_024;

/// The polling interval while waiting for a trade file's instructions to settle or stop making progress.
const QUIESCENCE_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Brings the open instructions up to date with the journal and the ledger.
#[derive(Debug)]
pub(super) struct Reconciler {
    pub(super) engine: Arc<InstructionDependencies>,
    pub(super) state: Arc<BookStore>,
    pub(super) restore_kind: Option<RestoreKind>,
    /// The journal position of the last event applied to the open instructions. The outer `None` means that events are
    /// not being read, and the inner `None` that the journal was empty.
    pub(super) event_cursor: tokio::sync::Mutex<Option<Option<u64>>>,
    /// The journal's count of proposal imports when the open offers were last read. A higher count means that the
    /// offers must be read again.
    pub(super) seen_adoption_count: AtomicU64,
    /// The privilege level of each access token, by name. It is needed to migrate holds from storage format 1, which
    /// did not store the level.
    pub(super) token_levels: OnceLock<BTreeMap<String, HoldLevel>>,
}

impl Reconciler {
    /// Applies the journal's new events to the open instructions.
    pub(super) async fn read_events(&self) -> Result<(), Problem> {
        let mut read = self.event_cursor.lock().await;
        let mut after = match *read {
            Some(after) => after,
            None => self.read_offers().await.inspect(|_| self.state.wake_scheduler.notify_one())?,
        };
        loop {
            *read = Some(after);
            let page = self.engine.journal.events_in(after.map_or(0, |last| last + 1)..u64::MAX, PAGE_EVENTS).await?;
            // Apply on-ledger holds and releases first, so that a settlement after a release is not reported as
            // violating the hold.
            Box::pin(self.read_markers(&page)).await?;
            self.state
                .with_book(|book| page.iter().filter(|it| !is_marker(&it.legs)).for_each(|record| book.apply(record)));
            after = page.last().map(|last| last.position).or(after);
            if page.len() < PAGE_EVENTS {
                *read = Some(after);
                return Ok(());
            }
        }
    }

    async fn read_markers(&self, events: &[SettlementRecord]) -> Result<(), Problem> {
        for marker in events.iter().filter(|record| is_marker(&record.legs)) {
            let Some(subject) = self.engine.controls.subject_of(marker).await? else { continue };
            let entry =
                self.state.with_book(|book| Some(book.entries.get(book.by_reference_id.get(&subject)?)?.entry.clone()));
            self.read_controls(entry.filter(|entry| !self.is_blocked(entry)).as_slice()).await?;
        }
        Ok(())
    }

    /// Whether the instruction is waiting for a signer's keys. Its on-ledger holds and approvals are read once the keys
    /// are available.
    fn is_blocked(&self, entry: &QueuedInstruction) -> bool {
        self.engine.controls.names().is_any_blocked(&entry.details.signers())
    }

    /// Reads the on-ledger history of holds, approvals and cancellations for each of an instruction's references.
    pub(super) async fn control_chains(&self, entry: &QueuedInstruction) -> Result<Vec<ControlChain>, Problem> {
        let mut chains = Vec::new();
        for (party, subject) in entry.details.signers().into_iter().zip(entry.reference_ids()) {
            chains.push(self.engine.controls.read_chain(party, subject).await?);
        }
        Ok(chains)
    }

    /// Reads the holds, approvals and cancellations recorded on the ledger for these instructions, and merges them into
    /// the in-memory state.
    pub(super) async fn read_controls(&self, entries: &[QueuedInstruction]) -> Result<(), Problem> {
        for entry in entries {
            let chains = self.control_chains(entry).await?;
            if chains.iter().any(|chain| !chain.revisions.is_empty()) {
                self.state.with_book(|book| book.merge_controls(entry.number, &chains));
            }
        }
        Ok(())
    }

    /// Blocks immediate instructions from using these references until the returned guard is dropped. First waits until
    /// the journal contains the outcome of any such instruction in flight.
    pub(super) async fn claim(&self, references: Vec<(Party, SettlementReference)>) -> Result<ReferenceGuard, Problem> {
        let reference_ids: Vec<NoteId> = references.iter().map(|(party, it)| NoteId::of_reference(party, it)).collect();
        let claim = async {
            let guard = self.engine.gate.claim(reference_ids.clone()).await;
            if reference_ids.iter().any(|note| self.engine.gate.references().unresolved.contains(note)) {
                Box::pin(self.resolve_submitted(references))
                    .await
                    .ok()
                    .filter(|is_outcome_pruned| !is_outcome_pruned)?;
                reference_ids.iter().for_each(|note| _ = self.engine.gate.references().unresolved.remove(note));
            }
            Some(guard)
        };
        let reason = "an immediate instruction with this reference is in flight and may still settle, so nothing was queued or stopped";
        timeout(CLAIM_TIMEOUT, claim).await.ok().flatten().ok_or_else(|| outcome_unknown(reason))
    }

    /// Rereads offers, holds and cancellations after the journal has skipped history or a party's keys have changed.
    /// Changes made in skipped history, or while the keys were missing, do not arrive as new events.
    pub(super) async fn read_after_gap(&self, have_keys_changed: bool) -> Result<(), Problem> {
        let adoptions = self.engine.journal.adoption_count();
        self.read_offers().await?;
        let offered: Vec<QueuedInstruction> = self.state.with_book(|book| {
            // Recheck every instruction against the ledger, because the skipped history may contain holds or
            // cancellations.
            book.to_publish.extend(book.entries.keys());
            book.must_wake_publisher = true;
            book.entries
                .values()
                .map(|open| &open.entry)
                .filter(|entry| entry.is_offered || have_keys_changed)
                .cloned()
                .collect()
        });
        for entry in offered.chunks(1) {
            match self.reconcile_entries(entry).await {
                // Skip an instruction whose outcome was pruned, so that it does not block all other instructions.
                Err(error) if error.kind == ProblemKind::OutcomeUnknown => {}
                compared => _ = compared?,
            }
        }
        if have_keys_changed {
            self.state.with_book(|book| {
                offered.iter().for_each(|entry| _ = book.mark_stale(entry.number));
                book.queues.funds.schedule_sweep();
                book.queues.reseed_all();
            });
        }
        self.seen_adoption_count.store(adoptions, Ordering::Relaxed);
        Ok(())
    }

    /// Updates these instructions from their records in the journal. Returns whether any of their references is already
    /// used.
    pub(super) async fn reconcile_entries(&self, entries: &[QueuedInstruction]) -> Result<bool, Problem> {
        let mut found = Vec::new();
        for entry in entries {
            found.push((entry.number, self.recorded_settlements(entry).await?));
        }
        for entry in entries {
            if !self.is_blocked(entry) {
                self.read_controls(std::slice::from_ref(entry)).await?;
            }
        }
        self.state.with_book(|book| {
            for (number, (used, offered)) in &found {
                used.iter().chain(offered).for_each(|record| book.apply(record));
                used.iter().for_each(|record| book.apply_reference_use(*number, record));
            }
        });
        Ok(found.iter().any(|(_, (used, _))| used.is_some()))
    }

    /// Resubmits the outbox transactions with these references until each has an outcome, and waits for the journal to
    /// catch up. Returns whether the ledger has pruned any outcome.
    pub(super) async fn resolve_submitted(
        &self,
        own_reference: Vec<(Party, SettlementReference)>,
    ) -> Result<bool, Problem> {
        let outbox = self.engine.outbox.clone();
        let has_reference = |sent: &&SignedTransaction| {
            references_of(sent).iter().any(|(party, given)| {
                let seller = OfferReference::parse(given.as_str()).map(|offer| offer.seller_reference);
                own_reference.iter().any(|(owner, own_reference)| {
                    owner == party && (own_reference == given || seller == Some(own_reference.as_str()))
                })
            })
        };
        let stored =
            self.engine.disk.run(move || outbox.kept()).await?.map_err(|fault| disk_failed("outbox", fault))?;
        let mut is_outcome_pruned = false;
        for sent in stored.iter().filter(has_reference) {
            let mut outcome = self.engine.client.submit(sent).await;
            // Also resolve the outcome after `SignatureInvalid` (error 126), because a copy of the transaction with
            // newer signatures may still commit.
            if matches!(outcome, Outcome::Unknown { .. }) || outcome.is_unauthorised() {
                outcome = self.engine.client.resolve(&sent.unresolved()).await;
            }
            match outcome {
                Outcome::Committed { .. } | Outcome::Rejected { .. } => {}
                Outcome::Unknown { problem, .. } if problem.kind == ProblemKind::PositionUnavailable => {
                    is_outcome_pruned = true
                }
                Outcome::Unknown { problem, .. } | Outcome::Refused { problem } => return Err(problem),
            }
        }
        self.engine.follower.until_current().await?;
        self.read_events().await.map(|()| is_outcome_pruned)
    }

    /// Returns the journal's open or settled settlement with this reference, if any.
    pub(super) async fn settlement_using(
        &self,
        (party, reference): &(Party, SettlementReference),
    ) -> Result<Option<SettlementRecord>, Problem> {
        let record = match self.engine.journal.find_by_reference(*party, reference).await {
            // Ignore a pruned outcome, because the instruction has already reported it and an operator has closed the
            // instruction.
            Err(error) if error.kind == ProblemKind::OutcomeUnknown => None,
            record => record?,
        };
        Ok(record.filter(|record| matches!(record.status(), SettlementStatus::Open | SettlementStatus::Settled)))
    }

    /// Waits until none of these instructions is settling or about to be funded. Gives up if no instruction completes
    /// for `SETTLING_TIMEOUT`.
    pub(super) async fn until_quiescent(&self, mut numbers: Vec<u64>) {
        let mut deadline = Instant::now() + SETTLING_TIMEOUT;
        while !numbers.is_empty() && Instant::now() < deadline {
            drop(timeout(SETTLING_TIMEOUT, self.read_events()).await);
            let before = numbers.len();
            let is_progressing = self.state.with_book(|book| {
                numbers.retain(|number| book.entries.contains_key(number));
                let is_busy = book.is_busy() || self.state.netting.is_pending(&book.queues);
                let mut states = numbers.iter().filter_map(|number| Some(book.entries.get(number)?.contribution.state));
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
    pub(super) async fn recorded_settlements(
        &self,
        entry: &QueuedInstruction,
    ) -> Result<(Option<SettlementRecord>, Option<SettlementRecord>), Problem> {
        let mut offered =
            if entry.makes_offers() { self.engine.journal.find_by_terms(entry.terms().id()).await? } else { None };
        let mut used = self.engine.lookup.find_all_recorded(&entry.references()).await?.into_iter().flatten().next();
        // Prefer an open offer found by reference. Its terms may differ if it was made by another desk, or after this
        // desk's backup was taken.
        offered = used
            .take_if(|record| entry.is_offered_by(record))
            .filter(|record| is_locked_by(record, &entry.party()))
            .or(offered);
        if used.is_none() && self.may_have_missed_acceptance(entry) {
            used = Box::pin(self.accepted_offer(entry)).await?;
        }
        Ok((used, offered))
    }

    /// Whether the buyer may have accepted the instruction's offer in history that the journal is missing. Looking up
    /// the instruction's own reference would not reveal that settlement, because an offer uses a derived reference.
    pub(super) fn may_have_missed_acceptance(&self, entry: &QueuedInstruction) -> bool {
        entry.makes_offers() && self.engine.lookup.has_gaps(&entry.party())
    }

    /// Finds the instruction's settled offer, if any, by looking up its numbered offer references in order. A lookup by
    /// terms is not enough: a private ledger does not report pruned terms, but does retain each reference with its
    /// final event.
    async fn accepted_offer(&self, entry: &QueuedInstruction) -> Result<Option<SettlementRecord>, Problem> {
        let mut offer = entry.base_offer_reference();
        loop {
            match self.engine.lookup.find_recorded(entry.party(), entry.party(), &offer.advance()?).await? {
                Some(record) if record.status() != SettlementStatus::Settled => {}
                found => return Ok(found),
            }
        }
    }

    /// Loads the journal's open offers for matching. Returns the journal position after which to read new events.
    async fn read_offers(&self) -> Result<Option<u64>, Problem> {
        let position = self.engine.journal.last_position().await?;
        let open = self.engine.journal.open_proposals().await?;
        self.state.with_book(|book| open.iter().for_each(|record| book.apply(record)));
        Ok(position)
    }
}
