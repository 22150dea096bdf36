//! Records the ledger's updates in the movement store. Runs in the background, and never blocks payments.
//!
//! The recorder runs in a loop. Each iteration starts from the store's state, so it can be cancelled at any time. The
//! parties that are up to date share one update stream. Concurrently, the parties that are behind are backfilled, and
//! the net change over each gap of pruned history is computed from the ledger's state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use client::{Client, Consistency, Update, Watch};
use futures::StreamExt;
use futures::stream::BoxStream;
use ledger::books::{AssetBalance, AssetBalances, add_to_balance};
use ledger::{Head, Party};
use proto::{Problem, ProblemKind};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::movement::BatchEffects;
use super::store::{HistoryBoundary, LedgerHeadCheckpoint, MovementStore, RecordingMode, RecordingProgress};
use crate::history::follower::{LedgerFollower, retained_history_start};
use crate::history::holdings::Holdings;
use crate::history::journal::{HistoryPoint, Journal};
use crate::history::names::NameRegistry;

/// How long movements are buffered before a database commit, unless a statement needs them sooner. The interval is far
/// below the ledger's shortest retention period of 10 s.
const COMMIT_INTERVAL: Duration = Duration::from_millis(500);
/// How often the stream position is saved while there are no movements. The interval can be long, because unsaved
/// batches are simply read again.
const PROGRESS_SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of buffered outputs that triggers a database commit. A commit may contain more, because a batch is never
/// split.
const COMMIT_OUTPUTS_MAX: usize = 20_000;
/// The number of events per read from the journal. Each read blocks instructions from using the journal.
const EVENTS_PER_READ: usize = 256;
/// The initial timeout for an update stream that sends nothing although newer batches exist. A node is silent while it
/// searches old batches, so the timeout doubles after each attempt that receives nothing, up to about an hour.
const IDLE_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const IDLE_TIMEOUT_DOUBLINGS_MAX: u32 = 11;
/// How long a database commit waits for the journal to catch up. The update stream is not read during the wait.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The pause after a disk failure. It is long because every such failure is logged.
const DISK_RETRY_PAUSE: Duration = Duration::from_secs(5);

type UpdateStream = BoxStream<'static, Result<Update, Problem>>;

/// The starting point for recording movements: the ledger's head and the followed parties before the desk accepted its
/// first instruction. A party whose key is generated later has no history to backfill.
#[derive(Debug)]
pub(crate) struct RecordingStart {
    head: Head,
    parties: BTreeSet<Party>,
}

/// The batches and parties for which statements can be generated.
#[derive(Debug, Default)]
pub(super) struct RecorderStatus {
    /// The last batch that is committed to the movement store.
    pub(super) last_committed_batch: u64,
    /// The parties whose movements are recorded up to `last_committed_batch`, and whose balances are all known.
    pub(super) up_to_date_parties: BTreeSet<Party>,
    /// The error that last interrupted recording. It is cleared when recording makes progress again.
    pub(super) last_error: Option<Problem>,
}

#[derive(Debug)]
pub(super) struct MovementRecorder {
    client: Client,
    journal: Arc<Journal>,
    names: Arc<NameRegistry>,
    follower: Arc<LedgerFollower>,
    holdings: Arc<Holdings>,
    pub(super) store: MovementStore,
    pub(super) status: watch::Sender<RecorderStatus>,
    /// The batch number that a caller most recently asked to have recorded. That batch is committed to the store
    /// without the usual delay.
    awaited_batch: watch::Sender<u64>,
    /// The number of consecutive stream timeouts, for the up-to-date parties and for the parties that are behind.
    timeout_streaks_by_mode: [AtomicU32; 2],
}

/// The progress of reading one update stream.
struct StreamProgress {
    mode: RecordingMode,
    parties: Arc<BTreeSet<Party>>,
    /// The hash that identifies the cluster's incarnation.
    incarnation_hash: u64,
    /// The point in the ledger's history up to which movements are committed to the store.
    committed_until: HistoryPoint,
    read_until: HistoryPoint,
    /// The ledger head of the last update that was read from the stream, or `None` if no update awaits a commit.
    uncommitted_head: Option<Head>,
    uncommitted_effects: BatchEffects,
}

impl StreamProgress {
    fn new(mode: RecordingMode, parties: BTreeSet<Party>, incarnation: u64, next: HistoryPoint) -> Self {
        Self {
            mode,
            parties: Arc::new(parties),
            incarnation_hash: incarnation,
            committed_until: next,
            read_until: next,
            uncommitted_head: None,
            uncommitted_effects: BatchEffects::default(),
        }
    }

    fn apply(&mut self, update: &Update) -> Result<(), Problem> {
        if update.head.batch < self.read_until.batch || update.head.size < self.read_until.sequence {
            return Err(Problem::new(ProblemKind::DoubtfulAnswer, "an update is older than the one before it"));
        }
        self.uncommitted_effects.add_update(update, self.read_until.sequence, &self.parties);
        (self.read_until, self.uncommitted_head) = (HistoryPoint::after_head(&update.head), Some(update.head));
        Ok(())
    }
}

impl MovementRecorder {
    pub(super) fn new(
        client: &Client,
        journal: &Arc<Journal>,
        names: &Arc<NameRegistry>,
        follower: &Arc<LedgerFollower>,
        holdings: &Arc<Holdings>,
        store: MovementStore,
    ) -> Self {
        Self {
            client: client.clone(),
            journal: Arc::clone(journal),
            names: Arc::clone(names),
            follower: Arc::clone(follower),
            holdings: Arc::clone(holdings),
            store,
            status: watch::Sender::default(),
            awaited_batch: watch::Sender::new(0),
            timeout_streaks_by_mode: Default::default(),
        }
    }

    /// Waits until the movements of `batch` are stored, and asks the recorder to store them without delay. If `party`
    /// is given, also waits until its balances are known.
    pub(super) async fn wait_until_recorded(&self, batch: u64, party: Option<&Party>) {
        self.awaited_batch.send_replace(batch);
        let is_recorded = |recorded: &RecorderStatus| {
            recorded.last_committed_batch >= batch
                && party.is_none_or(|party| recorded.up_to_date_parties.contains(party))
        };
        drop(self.status.subscribe().wait_for(is_recorded).await);
    }

    /// Captures the starting point for recording, retrying until a node responds.
    pub(super) async fn capture_recording_start(&self) -> RecordingStart {
        loop {
            match self.client.position(Consistency::Linearizable).await {
                Ok(head) => {
                    let spare_parties = self.names.spare_parties();
                    return RecordingStart {
                        head,
                        parties: &*self.names.watch_followed_parties().borrow() - &spare_parties,
                    };
                }
                // Retry without logging, because the journal's `LedgerFollower` already reports the outage.
                Err(_problem) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    pub(super) async fn run(&self, start: RecordingStart) -> ! {
        loop {
            let problem = Box::pin(self.record_until_restart(&start)).await.err();
            self.status.send_replace(RecorderStatus { last_error: problem.clone(), ..RecorderStatus::default() });
            if let Some(problem) = problem {
                tracing::debug!(%problem, "movements cannot currently be recorded");
                sleep(if problem.kind == ProblemKind::StorageFailed { DISK_RETRY_PAUSE } else { RETRY_PAUSE }).await;
            }
        }
    }

    /// Records movements until the followed parties change, a backfill completes or pruned history is skipped. Returns
    /// `Ok` if recording should restart immediately.
    async fn record_until_restart(&self, start: &RecordingStart) -> Result<(), Problem> {
        let (head, incarnation) = (
            start.head,
            self.journal.incarnation().await?.map(|incarnation| incarnation.short_hash()).unwrap_or_default(),
        );
        let discarded = self.names.discarded_spare_parties();
        self.store.run(move |tables| tables.initialise(&(head, incarnation)).and(tables.forget(&discarded))).await?;
        self.discard_rolled_back_movements(incarnation).await?;
        let mut streamed_parties = self.follower.watch_streamed_parties();
        let followed_parties = streamed_parties.borrow_and_update().clone();
        let is_new = |party: &Party| !self.names.may_have_earlier_history(party) && !start.parties.contains(party);
        let new_parties: BTreeSet<Party> = followed_parties.iter().copied().filter(is_new).collect();
        let enrol = || {
            let (followed_parties, new_parties) = (followed_parties.clone(), new_parties.clone());
            self.store.run(move |tables| tables.set_recorded_parties(&followed_parties, &new_parties))
        };
        let RecordingProgress {
            resume_point: next,
            up_to_date_parties: up_to_date,
            next_backfill: behind,
            parties_with_unresolved_gap: with_unresolved_gap,
        } = enrol().await?;
        self.status.send_modify(|recorded| {
            (recorded.last_committed_batch, recorded.up_to_date_parties) =
                (next.batch - 1, &up_to_date - &with_unresolved_gap);
        });
        let backfill = async {
            for party in with_unresolved_gap {
                self.record_balance_change_over_gap(party).await?;
            }
            let Some((from, parties)) = behind else { return std::future::pending().await };
            self.catch_up(StreamProgress::new(RecordingMode::Backfill, parties.clone(), incarnation, from), next)
                .await
                .map(|()| parties)
        };
        let parties_changed = async { drop(streamed_parties.wait_for(|parties| *parties != followed_parties).await) };
        let caught_up = tokio::select! {
            // Check for a change of parties first, so that no commit omits a newly followed party. The journal's
            // `LedgerFollower` announces a new party before it advances past any batch of that party.
            biased;
            () = parties_changed => return Ok(()),
            ended = Box::pin(self.follow_ledger_updates(StreamProgress::new(RecordingMode::UpToDate, up_to_date, incarnation, next))) => return ended,
            caught_up = Box::pin(backfill) => caught_up?,
        };
        // Pause recording for the up-to-date parties, and let the backfilled parties catch up on the batches that
        // arrived during the backfill.
        match enrol().await? {
            RecordingProgress { resume_point: next, next_backfill: Some((from, parties)), .. }
                if !parties.is_disjoint(&caught_up) =>
            {
                self.catch_up(StreamProgress::new(RecordingMode::Backfill, parties, incarnation, from), next).await
            }
            RecordingProgress { .. } => Ok(()),
        }
    }

    /// Discards recorded movements that a ledger restore may have rolled back. The journal's own check is not enough,
    /// because it ignores a restore that rolled back none of its events.
    async fn discard_rolled_back_movements(&self, incarnation: u64) -> Result<(), Problem> {
        let (newest, mut before) = (self.client.position(Consistency::Linearizable).await?, u64::MAX);
        let valid_until = loop {
            match self.store.run(move |tables| tables.checkpoint_before(before)).await? {
                None => break HistoryPoint::BEGINNING,
                Some(checkpoint @ (head, _))
                    if self.ledger_has_checkpoint(checkpoint, incarnation, &newest).await? =>
                {
                    break HistoryPoint::after_head(&head);
                }
                Some((head, _)) => before = head.batch,
            }
        };
        if before == u64::MAX {
            return Ok(());
        }
        tracing::warn!(from_batch = valid_until.batch, "the ledger's history has changed: rereading movements");
        self.store.run(move |tables| tables.rewind(valid_until)).await
    }

    async fn ledger_has_checkpoint(
        &self,
        (head, checkpoint_incarnation): LedgerHeadCheckpoint,
        incarnation: u64,
        newest: &Head,
    ) -> Result<bool, Problem> {
        match self.follower.ledger_contains_head(head, checkpoint_incarnation == incarnation, newest).await? {
            Some(has_head) => Ok(has_head),
            None => {
                self.journal
                    .shares_history_with_incarnation(
                        checkpoint_incarnation,
                        HistoryPoint::after_head(&head).next_event_position_min(),
                    )
                    .await
            }
        }
    }

    /// Follows the ledger's update stream, and records the movements of each new batch.
    async fn follow_ledger_updates(&self, mut progress: StreamProgress) -> Result<(), Problem> {
        let Some(mut updates) = self.open_stream(&mut progress, None).await? else { return Ok(()) };
        let (mut awaited_batch, mut committed_at, mut last_update_at) =
            (self.awaited_batch.subscribe(), Instant::now(), Instant::now());
        let mut is_behind = false;
        loop {
            let (unstored, outputs) = (
                progress.committed_until.batch..progress.read_until.batch,
                progress.uncommitted_effects.changed_output_count(),
            );
            let commit_due_at = committed_at + if outputs > 0 { COMMIT_INTERVAL } else { PROGRESS_SAVE_INTERVAL };
            let is_needed = unstored.contains(&*awaited_batch.borrow_and_update());
            if is_needed || outputs >= COMMIT_OUTPUTS_MAX || (!unstored.is_empty() && Instant::now() >= commit_due_at) {
                self.commit(&mut progress).await?;
                self.status.send_modify(|recorded| {
                    (recorded.last_committed_batch, recorded.last_error) = (unstored.end - 1, None)
                });
                (committed_at, last_update_at) = (Instant::now(), Instant::now());
                continue;
            }
            tokio::select! {
                // All branches are cancel-safe.
                biased;
                update = updates.next() => {
                    progress.apply(&update.unwrap_or_else(|| Err(stream_ended_error()))?)?;
                    self.timeout_streak(progress.mode).store(0, Ordering::Relaxed);
                    (last_update_at, is_behind) = (Instant::now(), false);
                }
                _changed = awaited_batch.changed() => {}
                () = sleep_until(commit_due_at), if !unstored.is_empty() => {}
                () = sleep_until(last_update_at + self.idle_timeout(progress.mode)) => {
                    if is_behind {
                        return Err(self.record_timeout(progress.mode));
                    }
                    (last_update_at, is_behind) = (Instant::now(), self.follower.last_written_batch() >= progress.read_until.batch);
                }
            }
        }
    }

    /// Records the movements of all unread batches before `end`.
    async fn catch_up(&self, mut progress: StreamProgress, end: HistoryPoint) -> Result<(), Problem> {
        let mut updates = loop {
            match self.open_stream(&mut progress, Some(end)).await? {
                Some(updates) => break updates,
                None if progress.read_until.batch >= end.batch => return Ok(()),
                None => {}
            }
        };
        while progress.read_until.batch < end.batch {
            let stream_item = timeout(self.idle_timeout(progress.mode), updates.next()).await;
            let update = stream_item
                .map_err(|_elapsed| self.record_timeout(progress.mode))?
                .ok_or_else(stream_ended_error)??;
            self.timeout_streak(progress.mode).store(0, Ordering::Relaxed);
            match update.head.batch < end.batch {
                true => progress.apply(&update)?,
                false => progress.read_until = end,
            }
            if progress.uncommitted_effects.changed_output_count() >= COMMIT_OUTPUTS_MAX
                || progress.read_until.batch >= end.batch
            {
                self.commit(&mut progress).await?;
            }
        }
        Ok(())
    }

    /// Opens the update stream at the next unread batch. If that batch was pruned, records the gap instead, advances
    /// `progress` to the end of the gap, and returns `None`.
    async fn open_stream(
        &self,
        progress: &mut StreamProgress,
        end: Option<HistoryPoint>,
    ) -> Result<Option<UpdateStream>, Problem> {
        match self.subscribe_to_updates(progress, progress.read_until.batch, false).await {
            Err(pruned) if pruned.earliest_batch > Some(progress.read_until.batch) => {}
            updates => return updates.map(Some),
        }
        let retained_from = retained_history_start(&self.client).await?;
        let (from, until) =
            (progress.read_until, end.filter(|end| end.batch < retained_from.batch).unwrap_or(retained_from));
        if until.batch <= from.batch {
            return Err(Problem::new(ProblemKind::StaleRead, "the nodes have pruned different ranges of history"));
        }
        let checkpoint = (self.client.position(Consistency::Linearizable).await?, progress.incarnation_hash);
        let (mode, parties) = (progress.mode, Arc::clone(&progress.parties));
        let write = self.store.run(move |tables| {
            let mut affected_parties = parties.iter().filter(|_| from.sequence < until.sequence);
            affected_parties.try_for_each(|party| tables.add_gap(party, from, until))?;
            tables.add_checkpoint(&checkpoint, false)?;
            tables.save_progress(mode, &parties, &until)
        });
        write.await?;
        (progress.committed_until, progress.read_until) = (until, until);
        Ok(None)
    }

    async fn subscribe_to_updates(
        &self,
        progress: &StreamProgress,
        from_batch: u64,
        with_records: bool,
    ) -> Result<UpdateStream, Problem> {
        // Subscribe with a placeholder party if there are no parties, because an empty list would select all parties.
        let placeholder = progress.parties.is_empty().then(|| self.follower.placeholder_party());
        let parties = progress.parties.iter().copied().chain(placeholder).collect();
        self.client.updates(&Watch { from_batch, parties, with_records }).await
    }

    async fn commit(&self, progress: &mut StreamProgress) -> Result<(), Problem> {
        let timeout_error = |_elapsed| Problem::new(ProblemKind::StaleRead, "the desk's journal is behind the ledger");
        timeout(JOURNAL_TIMEOUT, self.follower.wait_for_batch(progress.read_until.batch - 1))
            .await
            .map_err(timeout_error)?;
        let (mut effects, mut first) = (
            std::mem::take(&mut progress.uncommitted_effects),
            progress.committed_until.next_event_position_min(),
        );
        loop {
            let events = self
                .journal
                .events_in_range(first..progress.read_until.next_event_position_min(), EVENTS_PER_READ)
                .await?;
            events.iter().for_each(|event| effects.add_event(event, &progress.parties));
            let Some(last) = events.last().filter(|_| events.len() == EVENTS_PER_READ) else { break };
            first = last.journal_position + 1;
        }
        match self.fetch_transaction_ids(progress, &mut effects).await {
            Err(problem) if problem.kind != ProblemKind::PositionUnavailable => return Err(problem),
            Ok(()) | Err(_) => {}
        }
        let (mode, parties, next) = (progress.mode, Arc::clone(&progress.parties), progress.read_until);
        let (checkpoint, gaps) =
            (progress.uncommitted_head.take().zip(Some(progress.incarnation_hash)), self.journal.gaps());
        let store_write = self.store.run(move |tables| {
            let postings = effects.into_postings(&gaps);
            tables.add_postings(&postings)?;
            checkpoint.iter().try_for_each(|checkpoint| tables.add_checkpoint(checkpoint, postings.is_empty()))?;
            tables.save_progress(mode, &parties, &next)
        });
        store_write.await.map(|()| progress.committed_until = next)
    }

    /// Fetches the missing transaction ids. Records are requested only where needed, because a ledger that is not
    /// private sends the records of all parties.
    async fn fetch_transaction_ids(
        &self,
        progress: &StreamProgress,
        effects: &mut BatchEffects,
    ) -> Result<(), Problem> {
        let batches = effects.batches_missing_ids();
        let (Some(first), Some(last)) = (batches.first(), batches.last()) else { return Ok(()) };
        let mut updates = self.subscribe_to_updates(progress, *first, true).await?;
        loop {
            let stream_item = timeout(self.idle_timeout(progress.mode).max(JOURNAL_TIMEOUT), updates.next()).await;
            let update = stream_item.ok().flatten().ok_or_else(stream_ended_error)??;
            effects.fill_transaction_ids(&update);
            if update.head.batch >= *last {
                return Ok(());
            }
        }
    }

    /// Computes a party's net balance change over its last gap of pruned history, as the difference between its
    /// holdings on the ledger and its recorded balances.
    async fn record_balance_change_over_gap(&self, party: Party) -> Result<(), Problem> {
        let ((sums, head), mut held) = (self.holdings.balances_with_head(&party).await?, AssetBalances::new());
        for (asset, sum) in sums {
            add_to_balance(&mut held, asset, AssetBalance { free: sum.free.into(), locked: sum.locked.into() });
        }
        self.wait_until_recorded(head.batch, None).await;
        self.store
            .run(move |tables| tables.resolve_gap(&party, HistoryBoundary(head.log_time, head.size), held))
            .await?;
        self.status.send_modify(|recorded| _ = recorded.up_to_date_parties.insert(party));
        Ok(())
    }

    const fn timeout_streak(&self, mode: RecordingMode) -> &AtomicU32 {
        match mode {
            RecordingMode::UpToDate => &self.timeout_streaks_by_mode[0],
            RecordingMode::Backfill => &self.timeout_streaks_by_mode[1],
        }
    }

    fn idle_timeout(&self, mode: RecordingMode) -> Duration {
        IDLE_TIMEOUT_MIN * (1 << self.timeout_streak(mode).load(Ordering::Relaxed).min(IDLE_TIMEOUT_DOUBLINGS_MAX))
    }

    fn record_timeout(&self, mode: RecordingMode) -> Problem {
        self.timeout_streak(mode).fetch_add(1, Ordering::Relaxed);
        Problem::new(ProblemKind::StaleRead, "the node is not sending updates")
    }
}

fn stream_ended_error() -> Problem {
    Problem::new(ProblemKind::ShuttingDown, "the node closed the stream")
}
