//! Finds cancelled instructions that settled anyway, through a wallet or a desk of an older version. Open instructions
//! are checked separately, as ledger events are applied to them.

use std::sync::Arc;
use std::time::Duration;

use proto::Problem;
use tokio::time::{Instant, sleep};

use super::dependencies::InstructionDependencies;
use super::entry::{InstructionEnd, QueuedInstruction, QueuedState};
use super::hold::HoldReason;
use super::reconcile::Reconciler;
use super::state::BookStore;
use super::store::StoreScan;
use crate::model::control::StopReason;
use crate::model::record::SettlementStatus;

/// The number of instructions per comparison with the journal. Each comparison blocks payments from using the journal.
const PAGE_ENTRIES: usize = 256;
/// The pause after a scan of all cancelled instructions, as a multiple of the scan's duration. The pause is at least
/// [`PAUSE_MIN`].
const PAUSE_FACTOR: u32 = 100;
const PAUSE_MIN: Duration = Duration::from_secs(2);

/// Finds cancelled instructions whose references have settled.
#[derive(Debug)]
pub(super) struct Auditor {
    pub(super) engine: Arc<InstructionDependencies>,
    pub(super) state: Arc<BookStore>,
    pub(super) reconciler: Arc<Reconciler>,
}

impl Auditor {
    pub(super) async fn run(&self) -> ! {
        let mut reached = self.engine.follower.watch_reached_batch();
        loop {
            let started_at = Instant::now();
            if let Err(problem) = self.sweep().await {
                tracing::warn!(%problem, "cancelled instructions cannot be compared with the journal");
            }
            sleep(PAUSE_MIN.max(started_at.elapsed() * PAUSE_FACTOR)).await;
            drop(reached.changed().await);
        }
    }

    /// Checks all cancelled instructions against the journal, and flags any that settled anyway.
    pub(super) async fn sweep(&self) -> Result<(), Problem> {
        let mut before = u64::MAX;
        loop {
            let mut page =
                self.state.store.scan(StoreScan::Ended(QueuedState::Cancelled), before, PAGE_ENTRIES).await?;
            let Some(last) = page.last() else { return Ok(()) };
            before = last.number;
            page.retain(|entry| entry.controls.exception.is_none());
            if !self.engine.journal.are_unused(page.iter().flat_map(QueuedInstruction::references).collect()).await? {
                for entry in page {
                    self.check_for_exception(entry).await?;
                }
            }
        }
    }

    /// Checks whether an instruction has settled although it was cancelled, or had expired while held or unapproved.
    /// Returns the instruction with any such violation recorded.
    pub(super) async fn check_for_exception(&self, mut entry: QueuedInstruction) -> Result<QueuedInstruction, Problem> {
        let stop = match &entry.end {
            Some((InstructionEnd::Cancelled(_), _)) => Some(StopReason::Cancelled),
            Some((InstructionEnd::Expired(_), _)) => entry.stop_reason().filter(|stop| *stop != StopReason::OtherTerms),
            Some((InstructionEnd::Settled { .. }, _)) | None => None,
        };
        let Some(stop) = stop.filter(|_| entry.controls.exception.is_none()) else { return Ok(entry) };
        for reference in entry.references() {
            let Some(record) = self.reconciler.settlement_using(&reference).await? else { continue };
            // Do not report a violation if the instruction was suspended because another settlement had used its
            // reference. The desk itself advises cancelling such an instruction.
            let was_known = matches!(entry.hold, Some(HoldReason::Suspended(_))) && !entry.has_settled_as(&record);
            let is_visible = entry.details.signers().iter().all(|party| record.involves(party));
            if record.status() == SettlementStatus::Settled && is_visible && !was_known {
                entry.report_exception(stop, record.transaction, self.engine.calendar.timestamp());
                self.state.store.write(vec![entry.clone()]);
            }
        }
        Ok(entry)
    }
}
