//! Shared access to the in-memory book of open instructions and its durable store.

use std::sync::Arc;
use std::time::Duration;

use proto::Problem;
use seams::sync::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::book::{InstructionBook, OpenInstruction};
use super::entry::{QueuedInstruction, QueuedState};
use super::netting_state::NettingState;
use super::store::InstructionStore;
use crate::base::error::report_storage_failure;
use crate::history::calendar::Calendar;

/// How long a response waits for an instruction that is settling.
pub(super) const SETTLING_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after a node or the journal has failed.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Owns the in-memory open instructions and the database that stores them. One lock guards every access.
#[derive(Debug)]
pub(super) struct SharedInstructionBook {
    pub(super) calendar: Arc<Calendar>,
    pub(super) store: InstructionStore,
    pub(super) book: Mutex<InstructionBook>,
    /// Wakes the scheduler.
    pub(super) scheduler_wakeup: Notify,
    pub(super) netting: NettingState,
    pub(super) publisher_wakeup: Notify,
}

impl SharedInstructionBook {
    /// Locks the open instructions, runs `work` on them, and schedules a write of the instructions that changed.
    pub(super) fn with_book<T>(&self, work: impl FnOnce(&mut InstructionBook) -> T) -> T {
        let (mut book, now) = (self.book.lock(), self.calendar.corrected_local_time());
        let today = self.calendar.today();
        book.set_time(now, today, self.calendar.business_days().first_on_or_after(today));
        let (was_empty, mut changed) = (book.open_instructions.is_empty(), book.refresh_stale_instructions());
        let result = work(&mut book);
        changed.extend(book.refresh_stale_instructions());
        self.store.write(changed);
        self.netting.wake_if_needed(&book.funding_queues);
        if std::mem::take(&mut book.must_wake_publisher) {
            self.publisher_wakeup.notify_one();
        }
        if book.has_scheduling_work() || (was_empty && !book.open_instructions.is_empty()) {
            self.scheduler_wakeup.notify_one();
        }
        result
    }

    pub(super) async fn get_instruction(&self, number: u64) -> Result<QueuedInstruction, Problem> {
        match self.with_book(|book| book.open_instructions.get(&number).map(|open| open.instruction.clone())) {
            Some(entry) => Ok(entry),
            None => self
                .store
                .get(number)
                .await?
                .ok_or_else(|| report_storage_failure("instruction database", "an entry is missing")),
        }
    }

    /// Waits until an instruction reaches a final state or satisfies `is_met`.
    pub(super) async fn wait_until(&self, number: u64, is_met: impl Fn(&OpenInstruction) -> bool) {
        let watch = |book: &mut InstructionBook| {
            book.open_instructions
                .get(&number)
                .filter(|it| !is_met(it))
                .is_some()
                .then(|| book.watch_instruction(number))
        };
        while let Some(refreshed) = self.with_book(watch).flatten() {
            drop(refreshed.await);
        }
    }

    /// Waits, with a timeout, until these instructions are no longer settling.
    pub(super) async fn wait_while_settling(&self, numbers: Vec<u64>) {
        let wait_for_all = async {
            for number in numbers {
                self.wait_until(number, |open| open.totals_contribution.state != QueuedState::Settling).await;
            }
        };
        drop(timeout(SETTLING_TIMEOUT, Box::pin(wait_for_all)).await);
    }
}
