//! The scheduler task, which reads new events and balances, and starts settlement attempts for the instructions that
//! are ready.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use proto::Problem;
use seams::saturating;
use tokio::time::{Instant, sleep, timeout};

use super::attempt::AttemptExecutor;
use super::dependencies::InstructionDependencies;
use super::funds::AmountsByAsset;
use super::reconcile::Reconciler;
use super::state::{RETRY_PAUSE, SharedInstructionBook};

/// How often events are read while the ledger is producing batches.
const EVENT_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How often the scheduler checks settlement dates and, if the ledger has advanced, rereads all balances. The reread is
/// needed because a transfer without a reference produces no event.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between rereads of all balances, per tracked party. The interval therefore grows with the
/// number of parties.
const RECHECK_INTERVAL_PER_PARTY: Duration = Duration::from_millis(20);
/// How long the scheduler keeps reading events after the last open instruction has completed. It does not stop at once,
/// because restarting requires rereading all open proposals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts settlement attempts for the queued instructions that are ready to settle.
#[derive(Debug)]
pub(super) struct Scheduler {
    pub(super) dependencies: Arc<InstructionDependencies>,
    pub(super) shared_book: Arc<SharedInstructionBook>,
    pub(super) reconciler: Arc<Reconciler>,
    pub(super) executor: Arc<AttemptExecutor>,
}

impl Scheduler {
    pub(super) async fn run(self: &Arc<Self>) -> ! {
        let mut key_changes_read = 0;
        loop {
            while self.shared_book.with_book(|book| book.open_instructions.is_empty())
                && self.reconciler.last_applied_journal_position.lock().await.is_none()
            {
                self.shared_book.scheduler_wakeup.notified().await;
            }
            if let Err(problem) = self.schedule_until_idle(&mut key_changes_read).await {
                tracing::warn!(%problem, "queued instructions are waiting for the journal");
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Advances the log time of an idle ledger when, by the desk's clock, an open instruction falls due or expires.
    pub(super) async fn advance_log_time_on_due_dates(&self) -> ! {
        loop {
            sleep(RECHECK_INTERVAL).await;
            let Some(date) = self.shared_book.with_book(|book| book.next_recheck_date()) else { continue };
            // Ignore errors, because the next loop iteration retries.
            drop(self.dependencies.calendar.calibrate().await);
            drop(
                self.dependencies
                    .calendar
                    .advance_log_time_to(self.dependencies.calendar.zone().start_of_day(date))
                    .await,
            );
            self.shared_book.with_book(|_book| {});
        }
    }

    async fn schedule_until_idle(self: &Arc<Self>, key_changes_read: &mut u64) -> Result<(), Problem> {
        let mut last_written_batch = self.dependencies.follower.watch_last_written_batch();
        let (mut swept_at, mut swept_batch, mut last_open_at) = (Instant::now(), 0, Instant::now());
        while last_open_at.elapsed() < IDLE_TIMEOUT {
            let batch = *last_written_batch.borrow_and_update();
            let key_changes = *self.dependencies.names.watch_key_changes().borrow();
            let have_keys_changed = key_changes != *key_changes_read;
            if have_keys_changed
                || self.dependencies.journal.proposal_import_count()
                    != self.reconciler.last_proposal_import_count.load(Ordering::Relaxed)
            {
                Box::pin(self.reconciler.resynchronise(have_keys_changed)).await?;
                *key_changes_read = key_changes;
            }
            self.reconciler.apply_new_events().await?;
            let (attempts, reads, has_more) = self.shared_book.with_book(|book| {
                let funds = &mut book.funding_queues.funds;
                let interval =
                    RECHECK_INTERVAL.max(RECHECK_INTERVAL_PER_PARTY * saturating::to_u32(funds.party_count()));
                if batch != swept_batch
                    && swept_at.elapsed() >= interval
                    && !is_injected(InjectedBug::IncomingFundsUnnoticed)
                {
                    funds.schedule_reread_of_all();
                    (swept_at, swept_batch) = (Instant::now(), batch);
                }
                last_open_at = if book.open_instructions.is_empty() { last_open_at } else { Instant::now() };
                (
                    book.begin_due_attempts(),
                    book.funding_queues.funds.begin_balance_reads(),
                    book.funding_queues.funds.has_reads_to_begin(),
                )
            });
            for (attempt, work) in attempts {
                drop(seams::tasks::spawn(Arc::clone(&self.executor).run_attempt(attempt, work)));
            }
            reads.into_iter().for_each(|party| drop(seams::tasks::spawn(Arc::clone(self).read_funds(party))));
            let ledger_advanced = async {
                if !has_more {
                    drop(timeout(RECHECK_INTERVAL, last_written_batch.changed()).await);
                }
                sleep(EVENT_POLL_INTERVAL).await;
            };
            tokio::select! {
                // Both branches are cancel-safe.
                biased;
                () = self.shared_book.scheduler_wakeup.notified() => {}
                () = ledger_advanced => {}
            }
        }
        let mut position = self.reconciler.last_applied_journal_position.lock().await;
        if self.shared_book.with_book(|book| book.open_instructions.is_empty().then(|| book.clear_offers())).is_some() {
            *position = None;
        }
        Ok(())
    }

    async fn read_funds(self: Arc<Self>, party: Party) {
        let started_at = Instant::now();
        let read = self.dependencies.holdings.balances(&party).await.ok().map(|held| {
            // Saturate a balance that overflows `i128`, because it covers any instruction anyway.
            let free = |free: client::Total| free.to_string().parse().unwrap_or(i128::MAX).max(0);
            held.into_iter().map(|(asset, held)| (asset, free(held.free))).collect::<AmountsByAsset>()
        });
        if read.is_none() {
            sleep(RETRY_PAUSE).await;
        }
        self.shared_book.with_book(|book| book.funding_queues.finish_balance_read(party, read, started_at.elapsed()));
    }
}
