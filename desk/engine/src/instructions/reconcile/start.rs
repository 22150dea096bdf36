//! Loads the open instructions into memory at startup, and reconciles them with the journal.

use client::Consistency;
use futures::{StreamExt, TryStreamExt, stream};
use proto::Problem;

use super::Reconciler;
use crate::instructions::entry::{DESK_ACTOR, QueuedInstruction, QueuedState};
use crate::instructions::hold::HoldReason;
use crate::instructions::matching::SideId;
use crate::instructions::store::{InstructionScanFilter, RestoreKind};
use crate::instructions::sums::{DailyInstructionTotals, TotalsContribution};
use crate::model::control::HoldPrivilege;

/// The number of instructions per read from the instruction store.
const INSTRUCTIONS_PER_READ: usize = 4_096;
/// The maximum number of instructions that are looked up in the journal concurrently at startup.
const CONCURRENT_LOOKUPS_MAX: usize = 64;

impl Reconciler {
    /// Loads the open instructions from the store. Call this after the outbox's transactions are resolved and the
    /// journal has caught up with the ledger. The call can be retried after a failure.
    pub(in crate::instructions) async fn load_open_instructions(&self) -> Result<(), Problem> {
        let position = self.dependencies.journal.last_event_position().await?;
        let mut entries = self.scan_unsettled(InstructionScanFilter::Open).await?;
        if self.restore_kind == Some(RestoreKind::NewJournal) {
            entries.extend(self.scan_unsettled(InstructionScanFilter::Ended(QueuedState::Settled)).await?);
        }
        let found = stream::iter(entries).map(|entry| async {
            let journal_records = self.find_settlement_and_last_offer(&entry).await?;
            let chains =
                if self.is_waiting_for_keys(&entry) { None } else { Some(self.read_control_chains(&entry).await?) };
            Ok((journal_records, chains, entry))
        });
        let found: Vec<_> =
            found.buffered(CONCURRENT_LOOKUPS_MAX).try_collect().await.map_err(|problem: Problem| problem)?;
        if !found.is_empty() {
            // Refresh the date from the ledger. A failure can be ignored, because the scheduler retries.
            drop(self.dependencies.calendar.refresh_today().await);
        }
        let start_of_today = self.dependencies.calendar.zone().start_of_day(self.dependencies.calendar.today());
        let sums = self
            .shared_book
            .store
            .fold_ended_instructions(
                start_of_today,
                DailyInstructionTotals::default(),
                DailyInstructionTotals::add_ended_instruction,
            )
            .await?;
        let cancellations = self.shared_book.store.pending_cancellations().await?;
        let level_of = |name: &str| {
            self.hold_privileges_by_token
                .get()
                .and_then(|levels| levels.get(name).copied())
                .unwrap_or(HoldPrivilege::Administrator)
        };
        let mut open = Vec::new();
        if !found.is_empty() {
            open = self.dependencies.journal.open_proposals().await?;
            *self.last_applied_journal_position.lock().await = Some(position);
        }
        self.shared_book.with_book(|book| {
            book.totals = sums;
            cancellations.into_iter().for_each(|it| book.add_cancellation(it));
            open.iter().for_each(|record| book.apply_event(record));
            let mut records = Vec::new();
            for ((used, offered), chains, mut entry) in found {
                let number = entry.serial_number;
                if entry.outcome.as_ref().is_some_and(|(_, time)| *time >= start_of_today) {
                    book.totals.add(&TotalsContribution::new(&entry, entry.state), -1);
                }
                let was_settled = entry.outcome.take().is_some();
                // Discard the match if it was with an offer or its settlement was rolled back. Offers are matched again
                // as they are read from the journal.
                entry.matched_side.take_if(|(side, _)| was_settled || matches!(side, SideId::Offer(_)));
                entry.has_open_offer &= offered.is_some();
                entry.state = if was_settled { QueuedState::OnHold } else { entry.state };
                entry.migrate_controls(level_of, book.now);
                entry.controls.violation_description.take_if(|_| was_settled);
                if entry.has_unpublished_controls() {
                    book.mark_unsaved(number);
                }
                book.insert(entry);
                chains.iter().for_each(|chains| book.merge_controls(number, chains));
                if was_settled {
                    book.edit(number, DESK_ACTOR, "found that the ledger no longer has its settlement", |_entry| {});
                }
                records.push((number, used, offered));
            }
            book.reserve_in_daily_totals();
            for (number, used, offered) in records {
                offered.iter().for_each(|record| book.apply_event(record));
                used.iter().for_each(|record| book.apply_reference_use(number, record));
                match self.restore_kind {
                    Some(RestoreKind::Backup) => book.place_desk_hold(number, HoldReason::RestoredFromBackup),
                    Some(RestoreKind::NewJournal) => book.place_desk_hold(number, HoldReason::NewJournal),
                    None => {}
                }
            }
        });
        Ok(())
    }

    /// Whether the ledger is known to be missing the instruction's settlement.
    async fn is_rolled_back(&self, entry: &QueuedInstruction) -> Result<bool, Problem> {
        if self.find_settlement_and_last_offer(entry).await?.0.is_some()
            || !self.dependencies.presenter.pruning_warnings().for_unused_reference([entry.party()]).await.is_empty()
        {
            return Ok(false);
        }
        let reader = self.dependencies.client.reading_as(vec![entry.party()]);
        Ok(!entry.needs_offer() || reader.settled_by(&entry.terms().id(), Consistency::Linearizable).await?.is_none())
    }

    /// Scans the store, and returns the matching instructions that are open or whose settlement was rolled back.
    async fn scan_unsettled(&self, scan: InstructionScanFilter) -> Result<Vec<QueuedInstruction>, Problem> {
        let (mut unsettled, mut before) = (Vec::new(), u64::MAX);
        loop {
            let page = self.shared_book.store.scan(scan, before, INSTRUCTIONS_PER_READ).await?;
            let Some(last) = page.last() else { return Ok(unsettled) };
            before = last.serial_number;
            for entry in page {
                if entry.outcome.is_none() || self.is_rolled_back(&entry).await? {
                    unsettled.push(entry);
                }
            }
        }
    }
}
