//! Finds cancelled instructions that settled anyway, through a wallet or a desk of an older version. Open instructions
//! are checked separately, as ledger events are applied to them.

use std::sync::Arc;
use std::time::Duration;

use proto::Problem;
use tokio::time::{Instant, sleep};

use super::dependencies::InstructionDependencies;
use super::entry::{QueuedInstruction, QueuedOutcome, QueuedState};
use super::hold::HoldReason;
use super::reconcile::Reconciler;
use super::state::SharedInstructionBook;
use super::store::InstructionScanFilter;
use crate::model::control::BlockingReason;
use crate::model::record::SettlementStatus;

/// The number of instructions per comparison with the journal. Each comparison blocks payments from using the journal.
const INSTRUCTIONS_PER_READ: usize = 256;
/// The pause after a scan of all cancelled instructions, as a multiple of the scan's duration. The pause is at least
/// [`SCAN_PAUSE_MIN`].
const SCAN_PAUSE_TO_WORK_RATIO: u32 = 100;
const SCAN_PAUSE_MIN: Duration = Duration::from_secs(2);

/// Finds cancelled instructions whose references have settled.
#[derive(Debug)]
pub(super) struct CancellationAuditor {
    pub(super) dependencies: Arc<InstructionDependencies>,
    pub(super) shared_book: Arc<SharedInstructionBook>,
    pub(super) reconciler: Arc<Reconciler>,
}

impl CancellationAuditor {
    pub(super) async fn run(&self) -> ! {
        let mut last_written_batch = self.dependencies.follower.watch_last_written_batch();
        loop {
            let started_at = Instant::now();
            if let Err(problem) = self.check_cancelled_instructions().await {
                tracing::warn!(%problem, "cancelled instructions cannot be compared with the journal");
            }
            sleep(SCAN_PAUSE_MIN.max(started_at.elapsed() * SCAN_PAUSE_TO_WORK_RATIO)).await;
            drop(last_written_batch.changed().await);
        }
    }

    /// Checks all cancelled instructions against the journal, and flags any that settled anyway.
    pub(super) async fn check_cancelled_instructions(&self) -> Result<(), Problem> {
        let mut before = u64::MAX;
        loop {
            let mut page = self
                .shared_book
                .store
                .scan(InstructionScanFilter::Ended(QueuedState::Cancelled), before, INSTRUCTIONS_PER_READ)
                .await?;
            let Some(last) = page.last() else { return Ok(()) };
            before = last.serial_number;
            page.retain(|entry| entry.controls.violation_description.is_none());
            if !self
                .dependencies
                .journal
                .are_references_unused(page.iter().flat_map(QueuedInstruction::references).collect())
                .await?
            {
                for entry in page {
                    self.check_for_violation(entry).await?;
                }
            }
        }
    }

    /// Checks whether an instruction has settled although it was cancelled, or had expired while held or unapproved.
    /// Returns the instruction with any such violation recorded.
    pub(super) async fn check_for_violation(&self, mut entry: QueuedInstruction) -> Result<QueuedInstruction, Problem> {
        let stop = match &entry.outcome {
            Some((QueuedOutcome::Cancelled(_), _)) => Some(BlockingReason::Cancelled),
            Some((QueuedOutcome::Expired(_), _)) => {
                entry.blocking_reason().filter(|stop| *stop != BlockingReason::TermsConflict)
            }
            Some((QueuedOutcome::Settled { .. }, _)) | None => None,
        };
        let Some(stop) = stop.filter(|_| entry.controls.violation_description.is_none()) else { return Ok(entry) };
        for reference in entry.references() {
            let Some(record) = self.reconciler.settlement_with_reference(&reference).await? else { continue };
            // Do not report a violation if the instruction was suspended because another settlement had used its
            // reference. The desk itself advises cancelling such an instruction.
            let was_known = matches!(entry.desk_hold, Some(HoldReason::Suspended(_))) && !entry.is_settled_by(&record);
            let is_visible = entry.details.signers().iter().all(|party| record.involves(party));
            if record.status() == SettlementStatus::Settled && is_visible && !was_known {
                entry.record_violation(stop, record.transaction, self.dependencies.calendar.corrected_local_time());
                self.shared_book.store.write(vec![entry.clone()]);
            }
        }
        Ok(entry)
    }
}
