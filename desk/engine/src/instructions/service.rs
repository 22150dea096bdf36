//! The public interface for queued instructions and their settings.

use std::collections::BTreeMap;
use std::sync::Arc;

use ledger::{AssetType, LogTime, Quantity};
use proto::Problem;
use tokio::time::sleep;

use super::changes::{ChangeProcessor, SourceFile};
use super::dependencies::InstructionDependencies;
use super::exceptions::CancellationAuditor;
use super::file_instructions::{FileApproval, FileChangeProcessor, FileInstructions};
use super::intake::InstructionIntake;
use super::netting::NettingTask;
use super::publisher::ControlPublisher;
use super::reconcile::Reconciler;
use super::scheduler::Scheduler;
use super::search::{DaySums, InstructionQueries, QueuedInstructionSearch, QueuedPage};
use super::state::{RETRY_PAUSE, SharedInstructionBook};
use super::view::{QueuedPreview, QueuedView};
use crate::base::error::{DeskFault, EngineError};
use crate::history::calendar::Calendar;
use crate::model::calendar::{DeskTimeZone, SettlementDate};
use crate::model::caller::Caller;
use crate::model::control::HoldPrivilege;
use crate::model::request::{InstructionSelector, QueuedChange, QueuedRequest};
use crate::model::visibility::Visibility;
use crate::settle::settings::DaySettings;

/// Queues instructions and settles them when possible. A facade that delegates to its components.
#[derive(Debug)]
pub struct InstructionService {
    pub(super) dependencies: Arc<InstructionDependencies>,
    pub(super) shared_book: Arc<SharedInstructionBook>,
    pub(super) reconciler: Arc<Reconciler>,
    pub(super) publisher: Arc<ControlPublisher>,
    pub(super) auditor: Arc<CancellationAuditor>,
    pub(super) queries: Arc<InstructionQueries>,
    pub(super) intake: Arc<InstructionIntake>,
    pub(super) change_processor: Arc<ChangeProcessor>,
    pub(super) file_change_processor: Arc<FileChangeProcessor>,
    pub(super) netting_task: Arc<NettingTask>,
    pub(super) scheduler: Arc<Scheduler>,
}

impl InstructionService {
    /// The desk's time zone.
    pub fn time_zone(&self) -> DeskTimeZone {
        self.dependencies.calendar.zone()
    }

    pub(crate) fn calendar(&self) -> &Calendar {
        &self.dependencies.calendar
    }

    /// Returns the current time, corrected if the local clock is known to differ from the ledger's.
    pub fn now(&self) -> LogTime {
        self.dependencies.calendar.corrected_local_time()
    }

    /// Returns the date of the current log time in the desk's time zone.
    pub fn today(&self) -> SettlementDate {
        self.dependencies.calendar.today()
    }

    /// Whether any approval threshold is configured.
    pub fn has_approval_thresholds(&self) -> bool {
        !self.dependencies.stop_enforcer.rules().approval_thresholds.is_empty()
    }

    /// Whether delivering `quantity` of `asset` requires an approval.
    pub fn exceeds_approval_threshold(&self, asset: &AssetType, quantity: Quantity) -> bool {
        self.dependencies.stop_enforcer.rules().exceeds_approval_threshold(asset, quantity)
    }

    /// Returns the settings that are visible to the caller.
    pub async fn settings(&self, visibility: &Visibility) -> Result<DaySettings, Problem> {
        self.dependencies
            .stop_enforcer
            .rules()
            .to_settings(visibility, &self.dependencies.names, &self.dependencies.assets)
            .await
    }

    /// Updates the settings that are present in `change`, and returns all settings. A dry run returns the result
    /// without storing it. Approval thresholds and tolerances apply to instructions that are queued or amended
    /// afterwards.
    ///
    /// # Errors
    /// Fails if a setting is invalid, or cannot be stored.
    pub async fn change_settings(&self, change: &DaySettings, is_dry_run: bool) -> Result<DaySettings, Problem> {
        let _guard = self.intake.last_instruction_number.lock().await;
        let rules = self
            .dependencies
            .stop_enforcer
            .rules()
            .with_changes(change, &self.dependencies.names, &self.dependencies.assets)
            .await?;
        let settings = rules.to_settings(&Visibility::ALL, &self.dependencies.names, &self.dependencies.assets).await?;
        if !is_dry_run {
            // Update the in-memory rules before awaiting the write, because the write continues even if the caller
            // disconnects.
            let store_write = self.shared_book.store.set_settings(rules.encode());
            self.dependencies.calendar.set_business_days(rules.business_days.clone());
            self.dependencies.stop_enforcer.set_rules(rules);
            if change.netting_groups.is_some() || change.netting_rates.is_some() {
                self.shared_book.with_book(|book| book.funding_queues.mark_all_for_netting());
            }
            if change.daily_approval_above.is_some() {
                self.shared_book.with_book(|book| book.reserve_in_daily_totals());
            }
            store_write.await?;
            self.shared_book.scheduler_wakeup.notify_one();
        }
        Ok(settings)
    }

    /// Queues an instruction. Returns once the instruction is durable and has either settled or is known to be waiting,
    /// or after ten seconds.
    ///
    /// # Errors
    /// Fails if the instruction is invalid or not permitted, or its reference is used for something else. Resubmitting
    /// the same instruction is not an error.
    pub async fn enqueue(&self, caller: &Arc<dyn Caller>, request: QueuedRequest) -> Result<QueuedView, EngineError> {
        self.intake.enqueue(caller, request).await
    }

    /// Queues several instructions in order, as [`Self::enqueue`] does.
    pub async fn enqueue_all(
        &self,
        caller: &Arc<dyn Caller>,
        requests: Vec<QueuedRequest>,
    ) -> Vec<Result<QueuedView, EngineError>> {
        self.intake.enqueue_all(caller, requests).await
    }

    /// Describes what [`Self::enqueue`] would do, without changing anything.
    pub async fn preview(&self, caller: &dyn Caller, request: &QueuedRequest) -> Result<QueuedPreview, EngineError> {
        self.intake.preview(caller, request).await
    }

    pub(crate) async fn admit_all(
        &self,
        caller: &dyn Caller,
        requests: &[QueuedRequest],
    ) -> Vec<Result<u64, EngineError>> {
        self.intake.admit_all(caller, requests).await
    }

    /// Changes a queued instruction, and returns its new state. Repeating a change is not an error.
    ///
    /// # Errors
    /// Fails if the instruction reaches a final state before the change applies, or the caller is not authorised. Also
    /// fails if the outcome of an in-flight settlement attempt is not known in time.
    pub async fn change_instruction(
        &self,
        caller: &Arc<dyn Caller>,
        name: InstructionSelector,
        change: QueuedChange,
    ) -> Result<QueuedView, EngineError> {
        self.change_processor.change_instruction(caller, name, change).await
    }

    /// Changes a queued instruction for a file line, without waiting for the resulting state. A dry run only validates
    /// the change.
    pub(crate) async fn change_from_file(
        &self,
        caller: &Arc<dyn Caller>,
        number: u64,
        change: &QueuedChange,
        file: SourceFile,
        is_dry_run: bool,
    ) -> Result<(), EngineError> {
        self.change_processor.change_from_file(caller, number, change, file, is_dry_run).await
    }

    /// Describes the instruction as it would be after [`Self::change_instruction`], without changing anything.
    pub async fn preview_change(
        &self,
        caller: &dyn Caller,
        name: &InstructionSelector,
        change: &QueuedChange,
    ) -> Result<QueuedPreview, EngineError> {
        self.change_processor.preview_change(caller, name, change).await
    }

    /// Releases the instructions that the desk put on hold when it started from a backup or with a new journal, as far
    /// as the caller is permitted. Returns how many were released.
    pub async fn release_holds_after_restore(&self, caller: &dyn Caller) -> Result<usize, Problem> {
        self.change_processor.release_holds_after_restore(caller).await
    }

    /// Returns the current state of a queued instruction.
    ///
    /// # Errors
    /// Fails if there is no such instruction, several parties use the reference, or the store fails.
    pub async fn get(&self, visibility: &Visibility, name: &InstructionSelector) -> Result<QueuedView, Problem> {
        self.queries.get(visibility, name).await
    }

    /// Returns one page of queued instructions.
    pub async fn list(&self, visibility: &Visibility, search: &QueuedInstructionSearch) -> Result<QueuedPage, Problem> {
        self.queries.list(visibility, search).await
    }

    /// Returns the totals of the instructions that are open, or that reached a final state today.
    pub async fn day_totals(&self, visibility: &Visibility) -> Result<DaySums, Problem> {
        self.queries.day_totals(visibility).await
    }

    /// Returns the instructions of a file that are visible to the caller.
    pub async fn file_instructions(&self, visibility: &Visibility, file: u64) -> Result<FileInstructions, Problem> {
        self.file_change_processor.file_instructions(visibility, file).await
    }

    /// Returns the number of instructions awaiting approval, by file id.
    pub fn pending_approval_counts_by_file(&self, visibility: &Visibility) -> BTreeMap<u64, u64> {
        self.file_change_processor.pending_approval_counts_by_file(visibility)
    }

    /// Atomically approves all of a file's instructions that await approval, and returns how many there were. If
    /// `digest` is given, the instructions must match it.
    ///
    /// # Errors
    /// Fails if the caller submitted or amended one of the instructions, or is not permitted to submit it, or if the
    /// instructions have changed.
    pub async fn approve_file(&self, caller: &dyn Caller, file: u64, digest: Option<&str>) -> Result<usize, Problem> {
        self.file_change_processor.approve_file(caller, file, digest).await
    }

    /// Records that a caller was shown these instructions, so that it can approve them without naming their versions.
    pub fn record_instructions_seen(&self, caller: &dyn Caller, views: &[QueuedView]) {
        self.shared_book.with_book(|book| {
            views.iter().for_each(|view| book.record_amendment_seen(caller.name(), view.number, view.version))
        });
    }

    /// Records that a caller was shown the instructions of a file that await approval.
    pub fn record_file_seen_by_approver(&self, caller: &dyn Caller, file: u64, approval: &FileApproval) {
        self.file_change_processor.record_file_seen_by_approver(caller, file, &approval.digest);
    }

    /// Immediately checks for instructions that settled despite a hold, cancellation, amendment or missing approval.
    /// The check otherwise runs in the background.
    pub async fn check_for_violations(&self) -> Result<(), Problem> {
        drop(self.dependencies.follower.staleness_warning().await);
        self.reconciler.apply_new_events().await?;
        self.auditor.check_cancelled_instructions().await
    }

    /// Sets each access token's privilege level, which is needed to migrate holds from storage format 1. Call this
    /// before the engine runs. A hold placed by an unknown token becomes an administrator's hold.
    pub fn set_token_hold_privileges(&self, levels: BTreeMap<String, HoldPrivilege>) {
        drop(self.reconciler.hold_privileges_by_token.set(levels));
    }

    pub(crate) fn file_change_processor(&self) -> &FileChangeProcessor {
        &self.file_change_processor
    }

    pub(crate) async fn wait_until_quiescent(&self, numbers: Vec<u64>) {
        self.reconciler.wait_until_quiescent(numbers).await;
    }

    /// Loads the open instructions, retrying while the ledger is unreachable. Call this after the outbox's transactions
    /// are resolved and the journal has caught up.
    pub(crate) async fn start(&self) -> Result<(), DeskFault> {
        while let Err(problem) = self.reconciler.load_open_instructions().await {
            if problem.kind == proto::ProblemKind::StorageFailed {
                return Err(DeskFault::JournalFailed(problem));
            }
            tracing::warn!(%problem, "queued instructions cannot be compared with the ledger yet");
            sleep(RETRY_PAUSE).await;
        }
        self.shared_book.with_book(|book| book.is_reconciled_with_journal = true);
        self.shared_book.store.clear_restore_flag().await.map_err(DeskFault::JournalFailed)
    }

    /// Runs the background tasks that settle queued instructions. Returns only if the store fails.
    pub(crate) async fn run(&self) -> DeskFault {
        tokio::select! {
            // Cancelling the other branches is safe, because the desk stops on this fault.
            biased;
            fault = self.shared_book.store.wait_for_write_failure() => fault,
            never = self.scheduler.run() => never,
            never = self.scheduler.advance_log_time_on_due_dates() => never,
            never = self.publisher.run() => never,
            never = self.dependencies.control_log.run_lease_renewal() => never,
            never = self.auditor.run() => never,
            never = self.netting_task.run() => never,
        }
    }
}
