//! Applies holds, releases, approvals, amendments and cancellations to queued instructions.
//!
//! A hold, amendment or cancellation takes effect only once the instruction can no longer settle: its settlement
//! attempt has finished, and its offer is withdrawn. If the instruction has settled by then, the response says so.

use std::sync::Arc;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use proto::{Problem, ProblemKind};
use serde_json::json;
use tokio::time::timeout;

use super::book::InstructionBook;
use super::dependencies::InstructionDependencies;
use super::entry::{InstructionDetails, QueuedInstruction, QueuedOutcome, QueuedState};
use super::hold::HoldReason;
use super::reconcile::Reconciler;
use super::request::RequestParser;
use super::search::InstructionQueries;
use super::state::SharedInstructionBook;
use super::view::{InstructionRenderer, QueuedPreview, QueuedView, TERMS_CONFLICT_MESSAGE};
use crate::base::keyed::RefCountedMap;
use crate::instructions::entry::Actor;
use crate::model::control::{ApprovalStatus, BlockingReason, HoldPrivilege, HoldSource};

use super::steps::HistoryEvent;
use crate::base::error::{EngineError, outcome_unknown_error};
use crate::model::caller::Caller;
use crate::model::request::{InstructionSelector, QueuedChange};

/// Identifies the trade file that requests a change.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SourceFile {
    pub(crate) id: Option<u64>,
    /// Whether the file's totals exceed an approval threshold.
    pub(crate) needs_approval: bool,
}

/// The timeout for reconciling an instruction before it is changed. Reconciliation queries the ledger for any history
/// that the journal is missing.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a caller waits for a change. After the timeout, the change continues in the background.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(35);

/// Changes queued instructions.
#[derive(Debug)]
pub(super) struct ChangeProcessor {
    pub(super) dependencies: Arc<InstructionDependencies>,
    pub(super) shared_book: Arc<SharedInstructionBook>,
    pub(super) reconciler: Arc<Reconciler>,
    pub(super) renderer: Arc<InstructionRenderer>,
    pub(super) queries: Arc<InstructionQueries>,
    pub(super) parser: Arc<RequestParser>,
    /// Per-instruction locks, which serialise the changes to each instruction.
    pub(super) instruction_locks: RefCountedMap<tokio::sync::Mutex<()>>,
}

impl ChangeProcessor {
    pub(super) async fn change_instruction(
        self: &Arc<Self>,
        caller: &Arc<dyn Caller>,
        name: InstructionSelector,
        change: QueuedChange,
    ) -> Result<QueuedView, EngineError> {
        caller.record_requested_change("kept instruction", json!({ "instruction": name, "change": change }))?;
        caller.check_still_valid()?;
        let number = self.queries.instruction_number(&caller.visibility(), &name).await?;
        self.commit_change(caller, number, name.version, change, None).await?;
        self.shared_book.wait_while_settling(vec![number]).await;
        Ok(self
            .queries
            .views_after_publication(&caller.visibility(), vec![number])
            .await
            .map_err(outcome_unknown_error)?
            .swap_remove(0))
    }

    pub(super) async fn change_from_file(
        self: &Arc<Self>,
        caller: &Arc<dyn Caller>,
        number: u64,
        change: &QueuedChange,
        file: SourceFile,
        is_dry_run: bool,
    ) -> Result<(), EngineError> {
        let entry = self.shared_book.get_instruction(number).await?;
        if is_dry_run {
            return self.validate_change(&**caller, &entry, None, change, HoldSource::TradeFile, true).await.map(drop);
        }
        let party = Some(self.dependencies.names.address_book().party_text(&entry.party()));
        let name = InstructionSelector { reference: entry.reference.to_string(), party, version: None };
        caller.record_requested_change("kept instruction", json!({ "instruction": name, "change": change }))?;
        caller.check_still_valid()?;
        self.commit_change(caller, number, None, change.clone(), Some(file)).await
    }

    /// Applies a change in a separate task, and returns once the change is durable.
    async fn commit_change(
        self: &Arc<Self>,
        caller: &Arc<dyn Caller>,
        number: u64,
        version: Option<u32>,
        change: QueuedChange,
        file: Option<SourceFile>,
    ) -> Result<(), EngineError> {
        let (processor, task_caller) = (Arc::clone(self), Arc::clone(caller));
        let task = seams::tasks::spawn(async move {
            processor.change_under_lock(&*task_caller, number, version, &change, file).await
        });
        let timeout_error = || {
            outcome_unknown_error(
                "a settlement attempt is in flight. The change takes effect only if that attempt fails",
            )
        };
        let change_result =
            timeout(RESPONSE_TIMEOUT, task).await.ok().and_then(Result::ok).ok_or_else(timeout_error)?;
        // Sync the store even if the change was refused, because the error may also reveal state that is not durable
        // yet.
        self.shared_book.store.sync().await.map_err(outcome_unknown_error)?;
        change_result
    }

    pub(super) async fn preview_change(
        &self,
        caller: &dyn Caller,
        name: &InstructionSelector,
        change: &QueuedChange,
    ) -> Result<QueuedPreview, EngineError> {
        let entry = self
            .shared_book
            .get_instruction(self.queries.instruction_number(&caller.visibility(), name).await?)
            .await?;
        let changed_entry =
            self.validate_change(caller, &entry, name.version, change, HoldSource::ExplicitRequest, true).await?;
        self.renderer.render_preview(changed_entry.as_ref().unwrap_or(&entry), changed_entry.is_none()).await
    }

    pub(super) async fn release_holds_after_restore(&self, caller: &dyn Caller) -> Result<usize, Problem> {
        caller.record_requested_change("release after a restore", json!(null))?;
        let released_count = self.shared_book.with_book(|book| {
            let is_releasable = |entry: &&QueuedInstruction| {
                matches!(entry.desk_hold, Some(HoldReason::RestoredFromBackup | HoldReason::NewJournal))
                    && check_may_submit(caller, entry).is_ok()
            };
            let numbers: Vec<u64> = book
                .open_instructions
                .values()
                .map(|it| &it.instruction)
                .filter(is_releasable)
                .map(|it| it.serial_number)
                .collect();
            numbers
                .iter()
                .for_each(|number| book.edit(*number, caller.name(), "released it", |entry| entry.desk_hold = None));
            numbers.len()
        });
        self.shared_book.store.sync().await.map(|()| released_count)
    }

    async fn change_under_lock(
        &self,
        caller: &dyn Caller,
        number: u64,
        version: Option<u32>,
        change: &QueuedChange,
        file: Option<SourceFile>,
    ) -> Result<(), EngineError> {
        let lock = self.instruction_locks.acquire(*blake3::hash(&number.to_le_bytes()).as_bytes());
        let _guard = lock.lock().await;
        let mut before = self.shared_book.get_instruction(number).await?;
        if before.outcome.is_none() && self.reconciler.may_have_missed_acceptance(&before) {
            Box::pin(self.reconciler.reconcile_instructions(&[before])).await?;
            before = self.shared_book.get_instruction(number).await?;
        }
        let actor = Actor::from_caller(
            caller,
            if file.is_some() { HoldSource::TradeFile } else { HoldSource::ExplicitRequest },
        );
        let stops = usize::from(!matches!(change, QueuedChange::Release | QueuedChange::Approve));
        // Catch up with the ledger first, unless this change holds, amends or cancels an instruction that could still
        // settle. Such a change must block new settlement attempts first, so that none starts during the catch-up.
        let catches_up_first = before.outcome.is_none() && (stops == 0 || before.blocking_reason().is_some());
        if catches_up_first {
            self.read_changes_from_other_desks(before).await;
            before = self.shared_book.get_instruction(number).await?;
        }
        let changed_entry = self.validate_change(caller, &before, version, change, actor.source, false).await?;
        let Some(mut after) = changed_entry else { return Ok(()) };
        if let Some(file) = file.filter(|_| has_changes_other_than_priority(&before.details, &after.details)) {
            after.file_id = file.id;
            after.approval = if file.needs_approval { ApprovalStatus::Pending } else { after.approval };
        }
        self.shared_book
            .with_book(|book| book.mark_stale(number).into_iter().for_each(|open| open.pending_change_count += stops));
        if stops > 0 && before.outcome.is_none() && !is_injected(InjectedBug::HoldOrCancelAcknowledgedEarly) {
            // Catch up with the ledger, because another desk may have settled the instruction or made an offer for it.
            // The change takes effect even if the ledger is unreachable.
            if !catches_up_first {
                self.read_changes_from_other_desks(before.clone()).await;
            }
            self.shared_book.wait_until(number, |open| !open.has_attempt_or_open_offer()).await;
        }
        let is_applied = self.shared_book.with_book(|book| {
            book.mark_stale(number).map(|open| open.pending_change_count -= stops).is_some_and(|()| {
                self.apply_validated_change(book, actor, change, &before.details, after);
                true
            })
        });
        if is_applied {
            return Ok(());
        }
        match self.shared_book.get_instruction(number).await? {
            ended if ended.state == QueuedState::Cancelled && *change == QueuedChange::Cancel => {
                self.shared_book.with_book(|book| book.request_cancellation(ended.references(), actor.name));
                Ok(())
            }
            ended => Err(already_ended_error(&ended, change)),
        }
    }

    /// Reads the changes that other desks have made to an instruction. If the ledger does not respond, the last known
    /// state is used.
    async fn read_changes_from_other_desks(&self, entry: QueuedInstruction) {
        drop(self.dependencies.follower.staleness_warning().await);
        let read = async {
            self.reconciler.apply_new_events().await?;
            self.reconciler.reconcile_instructions(&[entry]).await
        };
        drop(timeout(READ_TIMEOUT, Box::pin(read)).await);
    }

    /// Applies a validated change to the open instruction. Writes only the affected fields, because the desk may have
    /// changed other fields in the meantime.
    fn apply_validated_change(
        &self,
        book: &mut InstructionBook,
        actor: Actor<'_>,
        change: &QueuedChange,
        before: &InstructionDetails,
        after: QueuedInstruction,
    ) {
        let (number, actor_name, now) = (after.serial_number, actor.name, book.now);
        match change {
            QueuedChange::Hold => book.apply_hold(number, actor, QueuedInstruction::place_hold),
            QueuedChange::Release => book.edit(number, actor_name, "released it", |entry| entry.release(actor, now)),
            QueuedChange::Approve => book.edit(number, actor_name, "approved it", |entry| entry.approve(now)),
            QueuedChange::Cancel => {
                book.end_instruction(number, actor_name, QueuedOutcome::Cancelled(actor_name.to_owned()));
                book.request_cancellation(after.references(), actor_name);
            }
            QueuedChange::Amend(amendment) => {
                let has_new_terms = has_changes_other_than_priority(before, &after.details);
                if has_new_terms {
                    book.unmatch(number);
                }
                book.edit(number, actor_name, HistoryEvent::amended(amendment), |entry| {
                    (entry.details, entry.version) = (after.details, after.version);
                    if has_new_terms {
                        (entry.cash_tolerance, entry.is_counterparty_remote, entry.last_settlement_date) =
                            (after.cash_tolerance, after.is_counterparty_remote, after.last_settlement_date);
                        (entry.approval, entry.file_id) = (after.approval, after.file_id);
                        entry.author_token_names.extend(
                            (!entry.author_token_names.iter().any(|author| author == actor_name))
                                .then(|| actor_name.to_owned()),
                        );
                        self.parser.apply_daily_threshold(entry, false);
                        entry.restrict_to_amended_terms(
                            after.file_id.filter(|_| actor.source == HoldSource::TradeFile),
                            now,
                        );
                    }
                });
            }
        }
    }

    /// Validates a change and returns the resulting entry, or `None` if the change has no effect.
    async fn validate_change(
        &self,
        caller: &dyn Caller,
        before: &QueuedInstruction,
        version: Option<u32>,
        change: &QueuedChange,
        source: HoldSource,
        is_dry_run: bool,
    ) -> Result<Option<QueuedInstruction>, EngineError> {
        let (signers, mut after) = (before.details.signers(), before.clone());
        if matches!(change, QueuedChange::Hold | QueuedChange::Cancel) {
            // Require permission for only one signer, because either party of a swap may hold or cancel it.
            signers.iter().map(|party| caller.check_may_act_for(party)).reduce(Result::or).transpose()?;
        } else {
            signers.iter().try_for_each(|party| caller.check_may_act_for(party))?;
        }
        match (&before.outcome, change) {
            (None, _) => {}
            (Some((QueuedOutcome::Cancelled(_), _)), QueuedChange::Cancel) => {
                return Ok((!is_dry_run).then_some(after));
            }
            (Some((QueuedOutcome::Settled { .. }, _)), QueuedChange::Release) => return Ok(None),
            (Some((QueuedOutcome::Settled { .. }, _)), QueuedChange::Approve)
                if before.approval == ApprovalStatus::Granted => {}
            (Some(_), _) => return Err(already_ended_error(before, change)),
        }
        if let QueuedChange::Amend(amendment) = change {
            // If the ledger is unreachable, its last known date is used.
            drop(self.dependencies.calendar.refresh_today().await);
            self.dependencies.stop_enforcer.daily_totals.refresh(&self.dependencies.stop_enforcer.rules()).await?;

            after.details = self.parser.parse_amendment(before.details.clone(), amendment, is_dry_run).await?;
            if after.details == before.details {
                return Ok(None);
            }
        }
        if version.is_some_and(|version| version != before.version) {
            let reason = format!("is outdated: the instruction has version {}. Review it again", before.version);
            return Err(Problem::bad_request("version", reason).into());
        }
        let (actor, now) = (Actor::from_caller(caller, source), self.dependencies.calendar.corrected_local_time());
        match change {
            QueuedChange::Release | QueuedChange::Approve
                if before.blocking_reason() == Some(BlockingReason::TermsConflict) =>
            {
                return Err(EngineError::ReferenceTaken(TERMS_CONFLICT_MESSAGE.to_owned()));
            }
            QueuedChange::Hold => {
                after.place_hold(actor, now);
                // Preview a repeated hold as having no effect, because it only records the hold on the ledger again.
                if is_dry_run && after.holds() == before.holds() {
                    return Ok(None);
                }
            }
            QueuedChange::Release => {
                check_may_submit(caller, before).and_then(|()| check_may_release(actor, before))?;
                after.release(actor, now);
            }
            QueuedChange::Approve if before.approval == ApprovalStatus::NotNeeded => {}
            QueuedChange::Approve => {
                check_may_approve(caller, before)?;
                if version.is_none() && before.has_unseen_amendment(actor.name, None) {
                    return Err(unseen_amendment_error("version", before).into());
                }
                if before.approval == ApprovalStatus::Pending {
                    after.approve(now);
                }
            }
            QueuedChange::Cancel => after.outcome = Some((QueuedOutcome::Cancelled(caller.name().to_owned()), now)),
            QueuedChange::Amend(_) => {
                if has_changes_other_than_priority(&before.details, &after.details) {
                    self.parser.derive_fields_and_validate(caller, &mut after, self.dependencies.calendar.today())?;
                }
                after.version += 1;
            }
        }
        Ok(Some(after).filter(|after| after != before))
    }
}

fn has_changes_other_than_priority(before: &InstructionDetails, after: &InstructionDetails) -> bool {
    *before != InstructionDetails { priority: before.priority, ..after.clone() }
}

/// Checks that the caller could submit the instruction, which is also required for releasing or approving it.
fn check_may_submit(caller: &dyn Caller, entry: &QueuedInstruction) -> Result<(), Problem> {
    let check_party = |party| {
        caller.check_may_act_for(party).and_then(|()| caller.check_may_deliver(party, &entry.legs_with_tolerance()))
    };
    entry.details.signers().iter().try_for_each(check_party)
}

fn check_may_release(actor: Actor<'_>, entry: &QueuedInstruction) -> Result<(), Problem> {
    let Some((level, hold)) =
        entry.merged_control_state().holds.pop_first().filter(|_| entry.releasable_holds(actor).is_empty())
    else {
        return Ok(());
    };
    let required_permission =
        if level == HoldPrivilege::Administrator { "the right `administer`" } else { "access to all parties" };
    Err(Problem::new(
        ProblemKind::Forbidden,
        format!("{} has placed this hold: only a token with {required_permission} can release it", hold.placed_by),
    ))
}

pub(super) fn unseen_amendment_error(field: &str, entry: &QueuedInstruction) -> Problem {
    let reference = entry.reference.as_str();
    Problem::bad_request(
        field,
        format!(
            "is required: {reference:?} was amended, and this token has not read it since. Read it, then approve it"
        ),
    )
}

pub(super) fn check_may_approve(caller: &dyn Caller, entry: &QueuedInstruction) -> Result<(), Problem> {
    let name = caller.name();
    if entry.author_token_names.iter().any(|author| author == name) && !is_injected(InjectedBug::SelfApprovalAllowed) {
        let reason = format!("token {name} submitted or amended this instruction: another token must approve it");
        return Err(Problem::new(ProblemKind::Forbidden, reason));
    }
    check_may_submit(caller, entry)
}

fn already_ended_error(entry: &QueuedInstruction, change: &QueuedChange) -> EngineError {
    let outcome = match &entry.outcome {
        Some((QueuedOutcome::Settled { transaction, .. }, _)) => format!("has settled in transaction {transaction}"),
        Some((QueuedOutcome::Cancelled(by), _)) => format!("was cancelled by {by}"),
        Some((QueuedOutcome::Expired(_), _)) | None => format!("has expired after {}", entry.last_settlement_date),
    };
    EngineError::InstructionEnded(format!(
        "{:?} {outcome}, so it cannot be {}",
        entry.reference.as_str(),
        change.past_participle()
    ))
}
