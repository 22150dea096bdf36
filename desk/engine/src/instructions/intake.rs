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
use super::search::InstructionQueries;
use super::state::SharedInstructionBook;
use super::view::{InstructionRenderer, QueuedPreview, QueuedView};
use crate::base::error::{EngineError, outcome_unknown_error};
use crate::instructions::entry::{Actor, InstructionControls};
use crate::model::calendar::SettlementDate;
use crate::model::caller::Caller;
use crate::model::control::{ApprovalStatus, ControlChain, HoldSource};
use crate::model::record::SettlementRecord;
use crate::model::request::QueuedRequest;
use crate::settle::stop_enforcer::ReferenceGuard;

/// The maximum number of open instructions. Each takes about three kilobytes of memory.
const OPEN_INSTRUCTIONS_MAX: usize = 500_000;
/// The maximum number of instructions that are queued in one step. Instructions that are queued together compete for
/// funds by priority.
const ADMISSION_BATCH_MAX: usize = 1_024;
/// How long a request waits for the journal to catch up with the ledger. The timeout can be short, because every
/// settlement attempt catches up again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of requests that are parsed concurrently.
const CONCURRENT_PARSES_MAX: usize = 64;

/// A parsed instruction that has not been queued yet, with its related journal records.
struct InstructionDraft {
    instruction: QueuedInstruction,
    /// The settlement that has already used one of the instruction's references.
    prior_settlement: Option<SettlementRecord>,
    /// An earlier offer for the instruction.
    prior_offer: Option<SettlementRecord>,
    control_chains: Vec<ControlChain>,
    hold: Option<HoldSource>,
    /// The guard that keeps immediate instructions from using the references until this instruction is queued.
    _reference_guard: Option<ReferenceGuard>,
}

/// The classification of a submitted instruction: new, or a resubmission of the instruction with the given number.
enum Admission {
    New(Box<InstructionDraft>),
    Resubmission(u64),
}

/// Validates new instructions and queues them.
#[derive(Debug)]
pub(super) struct InstructionIntake {
    pub(super) dependencies: Arc<InstructionDependencies>,
    pub(super) shared_book: Arc<SharedInstructionBook>,
    pub(super) reconciler: Arc<Reconciler>,
    pub(super) renderer: Arc<InstructionRenderer>,
    pub(super) queries: Arc<InstructionQueries>,
    pub(super) parser: Arc<RequestParser>,
    /// The serial number of the newest instruction. The lock is held while new instructions are queued, and while the
    /// settings change.
    pub(super) last_instruction_number: tokio::sync::Mutex<u64>,
}

impl InstructionIntake {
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
                caller.record_instruction_result(index, &request.as_instruction(), Err(refusal));
            }
        }
        self.shared_book.wait_while_settling(numbers.iter().flatten().copied().collect()).await;
        let (visibility, mut views) = (caller.visibility(), Vec::with_capacity(numbers.len()));
        for batch in numbers.chunks(ADMISSION_BATCH_MAX) {
            let mut response_views = self
                .queries
                .views_after_publication(&visibility, batch.iter().flatten().copied().collect())
                .await
                .map(Vec::into_iter);
            views.extend(batch.iter().map(|number| {
                number.clone()?;
                let view = response_views.as_mut().map_err(outcome_unknown_error)?.next();
                Ok(view
                    .ok_or_else(|| outcome_unknown_error("the instruction is missing from the instruction database"))?)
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
        let draft = self.build_draft(caller, request, true).await?;
        let existing = self.shared_book.store.instruction_numbers(draft.instruction.references()).await?;
        match self.classify_draft(caller, draft, existing).await? {
            Admission::New(mut draft) => {
                self.add_controls(caller, &mut draft, true);
                draft
                    .instruction
                    .merge_controls(&draft.control_chains, self.dependencies.calendar.corrected_local_time());
                self.renderer.render_preview(&draft.instruction, draft.prior_settlement.is_some()).await
            }
            Admission::Resubmission(number) => {
                self.renderer.render_preview(&self.shared_book.get_instruction(number).await?, true).await
            }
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
        let drafts = requests.iter().map(|request| self.audit_and_build_draft(caller, request)).collect::<Vec<_>>();
        let drafts: Vec<Result<InstructionDraft, EngineError>> =
            stream::iter(drafts).buffered(CONCURRENT_PARSES_MAX).collect().await;
        if drafts
            .iter()
            .flatten()
            .any(|draft| draft.instruction.is_counterparty_remote && draft.instruction.trade_side().is_some())
        {
            // Catch up so that matching sees all existing offers. If that fails, the instructions are still queued.
            drop(self.dependencies.follower.staleness_warning().await);
            drop(self.reconciler.apply_new_events().await);
        }
        // Hold the lock from the duplicate check in the store until the new entries are written.
        let mut last_number = self.last_instruction_number.lock().await;
        let references = drafts.iter().flatten().flat_map(|draft| draft.instruction.references()).collect();
        let mut existing = match self.shared_book.store.instruction_numbers(references).await {
            Ok(existing) => existing.into_iter(),
            Err(problem) => return requests.iter().map(|_| Err(problem.clone().into())).collect(),
        };
        let free_capacity =
            OPEN_INSTRUCTIONS_MAX.saturating_sub(self.shared_book.with_book(|book| book.open_instructions.len()));
        let (mut new, mut results) = (Vec::<InstructionDraft>::new(), Vec::new());
        let mut repeated_holds = Vec::new();
        let mut index_by_reference = BTreeMap::<NoteId, usize>::new();
        for draft in drafts {
            let admission_result = async {
                let mut draft = draft?;
                let reference_ids = draft.instruction.reference_ids();
                let existing = existing.by_ref().take(reference_ids.len()).collect();
                if let Some(earlier) = reference_ids.iter().find_map(|note| new.get(*index_by_reference.get(note)?)) {
                    return check_resubmission(&earlier.instruction, &draft.instruction);
                }
                draft.instruction.serial_number = *last_number + 1;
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
            results.push(admission_result.await);
        }
        self.shared_book.with_book(|book| {
            for (number, source) in repeated_holds {
                book.apply_hold(
                    number,
                    Actor::from_caller(caller, source),
                    QueuedInstruction::place_hold_on_resubmission,
                );
            }
            for mut draft in new {
                self.add_controls(caller, &mut draft, false);
                let InstructionDraft {
                    instruction: entry,
                    prior_settlement,
                    prior_offer,
                    control_chains: chains,
                    hold,
                    ..
                } = draft;
                let (number, event) =
                    (entry.serial_number, if hold.is_some() { "kept it, on hold" } else { "kept it" });
                book.insert(entry);
                book.edit(number, caller.name(), event, |_entry| {});
                book.merge_controls(number, &chains);
                // Make the publisher task reread the instruction's holds from the ledger, because a release may have
                // committed since they were read.
                book.must_wake_publisher |= chains.iter().any(|it| !it.revision_ids.is_empty())
                    && book.instructions_awaiting_publication.insert(number);
                prior_offer.iter().for_each(|record| book.apply_event(record));
                prior_settlement.iter().for_each(|record| book.apply_reference_use(number, record));
            }
        });
        results
    }

    async fn audit_and_build_draft(
        &self,
        caller: &dyn Caller,
        request: &QueuedRequest,
    ) -> Result<InstructionDraft, EngineError> {
        caller.record_requested_change("instruction to keep", json!(request))?;
        caller.check_still_valid()?;
        Box::pin(self.build_draft(caller, request, false)).await
    }

    async fn build_draft(
        &self,
        caller: &dyn Caller,
        request: &QueuedRequest,
        is_dry_run: bool,
    ) -> Result<InstructionDraft, EngineError> {
        let (reference, details) = self.parser.parse_request(caller, request, is_dry_run).await?;
        let entry = QueuedInstruction {
            serial_number: 0,
            reference,
            original_details_digest: details.digest(),
            version: 1,
            last_settlement_date: SettlementDate::default(),
            cash_tolerance: Quantity::ZERO,
            is_counterparty_remote: !self.dependencies.names.is_own_party(&details.counterparty()),
            file_id: request.file,
            approval: if request.needs_approval { ApprovalStatus::Pending } else { ApprovalStatus::NotNeeded },
            author_token_names: Vec::new(),
            desk_hold: None,
            controls: InstructionControls::default(),
            matched_side: None,
            has_open_offer: false,
            state: QueuedState::Settling,
            outcome: None,
            history: Vec::new(),
            details,
        };
        let claim = if is_dry_run { None } else { Some(self.reconciler.lock_references(entry.references()).await?) };
        let (prior_settlement, prior_offer) = self.reconciler.find_settlement_and_last_offer(&entry).await?;
        let chains = self.reconciler.read_control_chains(&entry).await?;
        let hold = request.hold.then_some(if request.file.is_some() {
            HoldSource::TradeFile
        } else {
            HoldSource::SubmittedOnHold
        });
        Ok(InstructionDraft {
            instruction: entry,
            prior_settlement,
            prior_offer,
            control_chains: chains,
            hold,
            _reference_guard: claim,
        })
    }

    /// Adds the holds, approval requirement and cancellation that apply to a new instruction, unless it has already
    /// settled.
    fn add_controls(
        &self,
        caller: &dyn Caller,
        InstructionDraft { instruction: entry, prior_settlement, hold, .. }: &mut InstructionDraft,
        is_dry_run: bool,
    ) {
        if prior_settlement.is_some() {
            return;
        }
        let now = self.dependencies.calendar.corrected_local_time();
        self.parser.apply_daily_threshold(entry, is_dry_run);
        entry.restrict_to_initial_terms(now);
        hold.iter().for_each(|source| entry.place_hold(Actor::from_caller(caller, *source), now));
        let pending_cancellation = entry.reference_ids().iter().find_map(|it| {
            self.dependencies.stop_enforcer.lock_reference_states().pending_cancellations.get(it).cloned()
        });
        pending_cancellation.iter().for_each(|it| entry.cancel(&it.cancelled_by, now));
    }

    /// Brings the journal, the date and the daily totals up to date. If the ledger is unreachable, the last known state
    /// is used.
    async fn catch_up(&self) -> Result<(), Problem> {
        if self.dependencies.follower.outage_reason().is_none() {
            drop(timeout(CATCH_UP_TIMEOUT, self.dependencies.control_log.catch_up()).await);
            drop(self.dependencies.calendar.refresh_today().await);
        }
        self.dependencies.stop_enforcer.daily_totals.refresh(&self.dependencies.stop_enforcer.rules()).await
    }

    /// Decides whether a parsed instruction is new or a resubmission. `existing` lists the numbers of the instructions
    /// that already use its references.
    async fn classify_draft(
        &self,
        caller: &dyn Caller,
        mut draft: InstructionDraft,
        existing: Vec<Option<u64>>,
    ) -> Result<Admission, EngineError> {
        if let Some(number) = existing.into_iter().flatten().next() {
            return check_resubmission(&self.shared_book.get_instruction(number).await?, &draft.instruction)
                .map(Admission::Resubmission);
        }
        self.parser.derive_fields_and_validate(caller, &mut draft.instruction, self.dependencies.calendar.today())?;
        let is_other = |offer: &&SettlementRecord| offer.terms_id != Some(draft.instruction.terms().id());
        match draft.prior_settlement.as_ref().or(draft.prior_offer.as_ref().filter(is_other)) {
            Some(record) if !draft.instruction.is_settled_by(record) => Err(EngineError::ReferenceTaken(format!(
                "{:?} is already used for another instruction: see transaction {}",
                draft.instruction.reference.as_str(),
                record.transaction
            ))),
            Some(_) | None => Ok(Admission::New(Box::new(draft))),
        }
    }
}

/// Returns the number of the `existing` instruction if `new` matches its original or current details. Otherwise fails,
/// because the reference is taken.
fn check_resubmission(existing: &QueuedInstruction, new: &QueuedInstruction) -> Result<u64, EngineError> {
    if existing.reference == new.reference
        && (existing.original_details_digest == new.original_details_digest || existing.details == new.details)
    {
        return Ok(existing.serial_number);
    }
    let advice = if existing.outcome.is_some() {
        "use a new reference"
    } else {
        "amend that instruction, or use a new reference"
    };
    let reference = new.reference.as_str();
    Err(EngineError::ReferenceTaken(format!(
        "{reference:?} is already used for another queued instruction: {advice}"
    )))
}
