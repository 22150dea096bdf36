//! Validates and queues new instructions, at most one per reference.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use ledger::{NoteId, Quantity};
use proto::{Problem, ProblemKind};
use serde_json::json;
use tokio::time::timeout;

use super::dependencies::InstructionDependencies;
use super::entry::{QueuedInstruction, QueuedState};
use super::reconcile::Reconciler;
use super::request::RequestParser;
use super::search::Queries;
use super::state::BookStore;
use super::view::{QueuedPreview, QueuedView, Renderer};
use crate::base::error::{EngineError, outcome_unknown};
use crate::instructions::entry::{Actor, InstructionControls};
use crate::model::calendar::SettlementDate;
use crate::model::caller::Caller;
use crate::model::control::{Approval, ControlChain, HoldSource};
use crate::model::record::SettlementRecord;
use crate::model::request::QueuedRequest;
use crate::settle::gate::ReferenceGuard;

/// The maximum number of open instructions. Each takes about three kilobytes of memory.
const OPEN_INSTRUCTIONS_MAX: usize = 500_000;
/// The maximum number of instructions that are queued in one step. Instructions that are queued together compete for
/// funds by priority.
const ADMISSION_BATCH_MAX: usize = 1_024;
/// How long a request waits for the journal to catch up with the ledger. The timeout can be short, because every
/// settlement attempt catches up again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of requests that are parsed concurrently.
const CONCURRENT_DRAFTS_MAX: usize = 64;

/// A parsed instruction that has not been queued yet, with its related journal records.
struct Draft {
    entry: QueuedInstruction,
    /// The settlement that has already used one of the instruction's references.
    prior_settlement: Option<SettlementRecord>,
    /// An earlier offer for the instruction.
    prior_offer: Option<SettlementRecord>,
    chains: Vec<ControlChain>,
    hold: Option<HoldSource>,
    /// The guard that keeps immediate instructions from using the references until this instruction is queued.
    _claim: Option<ReferenceGuard>,
}

/// The classification of a submitted instruction: new, or a resubmission of the instruction with the given number.
enum Admission {
    New(Box<Draft>),
    Resubmission(u64),
}

/// Validates new instructions and queues them.
#[derive(Debug)]
pub(super) struct Intake {
    pub(super) engine: Arc<InstructionDependencies>,
    pub(super) state: Arc<BookStore>,
    pub(super) reconciler: Arc<Reconciler>,
    pub(super) renderer: Arc<Renderer>,
    pub(super) queries: Arc<Queries>,
    pub(super) parser: Arc<RequestParser>,
    /// The serial number of the newest instruction. The lock is held while new instructions are queued, and while the
    /// settings change.
    pub(super) last_number: tokio::sync::Mutex<u64>,
}

impl Intake {
    pub(super) async fn enqueue(
        &self,
        caller: &Arc<dyn Caller>,
        request: QueuedRequest,
    ) -> Result<QueuedView, EngineError> {
        self.enqueue_all(caller, vec![request]).await.swap_remove(0)
    }

    pub(super) async fn enqueue_all(
        &self,
        caller: &Arc<dyn Caller>,
        requests: Vec<QueuedRequest>,
    ) -> Vec<Result<QueuedView, EngineError>> {
        let mut numbers = Vec::with_capacity(requests.len());
        for batch in requests.chunks(ADMISSION_BATCH_MAX) {
            numbers.extend(self.admit_all(&**caller, batch).await);
        }
        for (index, (request, number)) in requests.iter().zip(&numbers).enumerate() {
            if let Err(refusal) = number {
                caller.record_end(index, &request.as_instruction(), Err(refusal));
            }
        }
        self.state.until_not_settling(numbers.iter().flatten().copied().collect()).await;
        let (visibility, mut views) = (caller.visibility(), Vec::with_capacity(numbers.len()));
        for batch in numbers.chunks(ADMISSION_BATCH_MAX) {
            let mut acknowledged = self
                .queries
                .acknowledge(&visibility, batch.iter().flatten().copied().collect())
                .await
                .map(Vec::into_iter);
            views.extend(batch.iter().map(|number| {
                number.clone()?;
                let view = acknowledged.as_mut().map_err(outcome_unknown)?.next();
                Ok(view.ok_or_else(|| outcome_unknown("the instruction is missing from the instruction database"))?)
            }));
        }
        for (request, view) in requests.iter().zip(&views) {
            if let Err(error) = view {
                caller.record_refusal(request, error);
            }
        }
        views
    }

    pub(super) async fn preview(
        &self,
        caller: &dyn Caller,
        request: &QueuedRequest,
    ) -> Result<QueuedPreview, EngineError> {
        self.catch_up().await?;
        let draft = self.draft(caller, request, true).await?;
        let existing = self.state.store.instruction_numbers(draft.entry.references()).await?;
        match self.classify_draft(caller, draft, existing).await? {
            Admission::New(mut draft) => {
                self.add_controls(caller, &mut draft, true);
                draft.entry.merge_controls(&draft.chains, self.engine.calendar.timestamp());
                self.renderer.preview_of(&draft.entry, draft.prior_settlement.is_some()).await
            }
            Admission::Resubmission(number) => self.renderer.preview_of(&self.state.entry(number).await?, true).await,
        }
    }

    pub(super) async fn admit_all(
        &self,
        caller: &dyn Caller,
        requests: &[QueuedRequest],
    ) -> Vec<Result<u64, EngineError>> {
        if let Err(problem) = self.catch_up().await {
            return requests.iter().map(|_| Err(problem.clone().into())).collect();
        }
        let drafts = requests.iter().map(|request| self.audit_and_draft(caller, request)).collect::<Vec<_>>();
        let drafts: Vec<Result<Draft, EngineError>> =
            stream::iter(drafts).buffered(CONCURRENT_DRAFTS_MAX).collect().await;
        if drafts.iter().flatten().any(|draft| draft.entry.is_remote && draft.entry.side().is_some()) {
            // Catch up so that matching sees all existing offers. If that fails, the instructions are still queued.
            drop(self.engine.follower.staleness_warning().await);
            drop(self.reconciler.read_events().await);
        }
        // Hold the lock from the duplicate check in the store until the new entries are written.
        let mut last_number = self.last_number.lock().await;
        let references = drafts.iter().flatten().flat_map(|draft| draft.entry.references()).collect();
        let mut existing = match self.state.store.instruction_numbers(references).await {
            Ok(existing) => existing.into_iter(),
            Err(problem) => return requests.iter().map(|_| Err(problem.clone().into())).collect(),
        };
        let free_capacity = OPEN_INSTRUCTIONS_MAX.saturating_sub(self.state.with_book(|book| book.entries.len()));
        let (mut new, mut results) = (Vec::<Draft>::new(), Vec::new());
        let mut repeated_holds = Vec::new();
        let mut index_by_reference = BTreeMap::<NoteId, usize>::new();
        for draft in drafts {
            let admitted = async {
                let mut draft = draft?;
                let reference_ids = draft.entry.reference_ids();
                let existing = existing.by_ref().take(reference_ids.len()).collect();
                if let Some(earlier) = reference_ids.iter().find_map(|note| new.get(*index_by_reference.get(note)?)) {
                    return expect_resubmission(&earlier.entry, &draft.entry);
                }
                draft.entry.number = *last_number + 1;
                let hold = draft.hold;
                match self.classify_draft(caller, draft, existing).await? {
                    Admission::Resubmission(number) => {
                        repeated_holds.extend(hold.map(|source| (number, source)));
                        Ok(number)
                    }
                    Admission::New(_) if new.len() >= free_capacity => {
                        let reason = format!(
                            "the desk has reached its limit of {OPEN_INSTRUCTIONS_MAX} open instructions: cancel \
                            some, or retry later"
                        );
                        Err(Problem::new(ProblemKind::Overloaded, reason).into())
                    }
                    Admission::New(draft) => {
                        index_by_reference.extend(reference_ids.into_iter().map(|note| (note, new.len())));
                        new.push(*draft);
                        *last_number += 1;
                        Ok(*last_number)
                    }
                }
            };
            results.push(admitted.await);
        }
        self.state.with_book(|book| {
            for (number, source) in repeated_holds {
                book.hold(number, Actor::from_caller(caller, source), QueuedInstruction::repeat_hold);
            }
            for mut draft in new {
                self.add_controls(caller, &mut draft, false);
                let Draft { entry, prior_settlement, prior_offer, chains, hold, .. } = draft;
                let (number, event) = (entry.number, if hold.is_some() { "kept it, on hold" } else { "kept it" });
                book.insert(entry);
                book.edit(number, caller.name(), event, |_entry| {});
                book.merge_controls(number, &chains);
                // Make the publisher task reread the instruction's holds from the ledger, because a release may have
                // committed since they were read.
                book.must_wake_publisher |=
                    chains.iter().any(|it| !it.revisions.is_empty()) && book.to_publish.insert(number);
                prior_offer.iter().for_each(|record| book.apply(record));
                prior_settlement.iter().for_each(|record| book.apply_reference_use(number, record));
            }
        });
        results
    }

    async fn audit_and_draft(&self, caller: &dyn Caller, request: &QueuedRequest) -> Result<Draft, EngineError> {
        caller.record_change("instruction to keep", json!(request))?;
        caller.check_still_valid()?;
        Box::pin(self.draft(caller, request, false)).await
    }

    async fn draft(
        &self,
        caller: &dyn Caller,
        request: &QueuedRequest,
        is_dry_run: bool,
    ) -> Result<Draft, EngineError> {
        let (reference, details) = self.parser.parse_request(caller, request, is_dry_run).await?;
        let entry = QueuedInstruction {
            number: 0,
            reference,
            original_digest: details.digest(),
            version: 1,
            last_day: SettlementDate::default(),
            tolerance: Quantity::ZERO,
            is_remote: !self.engine.names.is_own(&details.counterparty()),
            file: request.file,
            approval: if request.needs_approval { Approval::Awaited } else { Approval::NotNeeded },
            authors: Vec::new(),
            hold: None,
            controls: InstructionControls::default(),
            partner: None,
            is_offered: false,
            state: QueuedState::Settling,
            end: None,
            history: Vec::new(),
            details,
        };
        let claim = if is_dry_run { None } else { Some(self.reconciler.claim(entry.references()).await?) };
        let (prior_settlement, prior_offer) = self.reconciler.recorded_settlements(&entry).await?;
        let chains = self.reconciler.control_chains(&entry).await?;
        let hold =
            request.hold.then_some(if request.file.is_some() { HoldSource::File } else { HoldSource::Submission });
        Ok(Draft { entry, prior_settlement, prior_offer, chains, hold, _claim: claim })
    }

    /// Adds the holds, approval requirement and cancellation that apply to a new instruction, unless it has already
    /// settled.
    fn add_controls(
        &self,
        caller: &dyn Caller,
        Draft { entry, prior_settlement, hold, .. }: &mut Draft,
        is_dry_run: bool,
    ) {
        if prior_settlement.is_some() {
            return;
        }
        let now = self.engine.calendar.timestamp();
        self.parser.apply_daily_threshold(entry, is_dry_run);
        entry.bind_first_terms(now);
        hold.iter().for_each(|source| entry.place_hold(Actor::from_caller(caller, *source), now));
        let cancelled =
            entry.reference_ids().iter().find_map(|it| self.engine.gate.references().cancelled.get(it).cloned());
        cancelled.iter().for_each(|it| entry.cancel(&it.cancelled_by, now));
    }

    /// Brings the journal, the date and the daily totals up to date. If the ledger is unreachable, the last known state
    /// is used.
    async fn catch_up(&self) -> Result<(), Problem> {
        if self.engine.follower.outage().is_none() {
            drop(timeout(CATCH_UP_TIMEOUT, self.engine.controls.catch_up()).await);
            drop(self.engine.calendar.refresh().await);
        }
        self.engine.gate.totals.refresh(&self.engine.gate.rules()).await
    }

    /// Decides whether a parsed instruction is new or a resubmission. `existing` lists the numbers of the instructions
    /// that already use its references.
    async fn classify_draft(
        &self,
        caller: &dyn Caller,
        mut draft: Draft,
        existing: Vec<Option<u64>>,
    ) -> Result<Admission, EngineError> {
        if let Some(number) = existing.into_iter().flatten().next() {
            return expect_resubmission(&self.state.entry(number).await?, &draft.entry).map(Admission::Resubmission);
        }
        self.parser.complete_entry(caller, &mut draft.entry, self.engine.calendar.today())?;
        let is_other = |offer: &&SettlementRecord| offer.terms != Some(draft.entry.terms().id());
        match draft.prior_settlement.as_ref().or(draft.prior_offer.as_ref().filter(is_other)) {
            Some(record) if !draft.entry.has_settled_as(record) => Err(EngineError::ReferenceTaken(format!(
                "{:?} is already used for another instruction: see transaction {}",
                draft.entry.reference.as_str(),
                record.transaction
            ))),
            Some(_) | None => Ok(Admission::New(Box::new(draft))),
        }
    }
}

/// Returns the number of the `existing` instruction if `new` matches its original or current details. Otherwise fails,
/// because the reference is taken.
fn expect_resubmission(existing: &QueuedInstruction, new: &QueuedInstruction) -> Result<u64, EngineError> {
    if existing.reference == new.reference
        && (existing.original_digest == new.original_digest || existing.details == new.details)
    {
        return Ok(existing.number);
    }
    let advice =
        if existing.end.is_some() { "use a new reference" } else { "amend that instruction, or use a new reference" };
    let reference = new.reference.as_str();
    Err(EngineError::ReferenceTaken(format!(
        "{reference:?} is already used for another queued instruction: {advice}"
    )))
}
