//! Records the ledger's updates in the movement store. Runs in the background, and never blocks payments.
//!
//! The recorder works in rounds. Each round starts from the store's state, so it can be cancelled at any time. The
//! parties that are up to date share one stream. Concurrently, the parties that are behind are backfilled, and the net
//! change of each gap is computed from the ledger's state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use client::{Client, Consistency, Update, Watch};
use futures::StreamExt;
use futures::stream::BoxStream;
use ledger::books::{AssetBalance, AssetBalances, add_to};
use ledger::{Head, Party};
use proto::{Problem, ProblemKind};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::movement::BatchEffects;
use super::store::{Checkpoint, HistoryCut, MovementStore, RecordingMode, RecordingProgress};
use crate::history::follower::{Follower, kept_beginning};
use crate::history::holdings::Holdings;
use crate::history::journal::{HistoryPoint, Journal};
use crate::history::names::Names;

/// How long movements are buffered before a commit, unless a statement needs them. Far below the shortest retention
/// period of 10 s.
const COMMIT_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at which progress without movements is saved. It can be long, because lost progress is simply reread.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The number of outputs that triggers a commit. The last batch may exceed it.
const COMMIT_OUTPUTS_MAX: usize = 20_000;
/// The number of events per read from the journal. Each read blocks instructions from using the journal.
const EVENTS_PER_READ: usize = 256;
/// How long a node may send nothing although there are further batches. A node is silent while it searches old batches,
/// so the timeout doubles after each attempt that receives nothing, up to about an hour.
const IDLE_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const IDLE_TIMEOUT_DOUBLINGS_MAX: u32 = 11;
/// How long a commit waits for the journal, while the stream is not read.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The pause after a disk failure. It is long because every such failure is logged.
const DISK_RETRY_PAUSE: Duration = Duration::from_secs(5);

type Updates = BoxStream<'static, Result<Update, Problem>>;

/// The ledger's head before the desk accepted its first instruction, and the parties followed at that time. A key that
/// is generated later has no history.
#[derive(Debug)]
pub(crate) struct RecordingStart {
    head: Head,
    parties: BTreeSet<Party>,
}

/// The batches and parties for which statements can be generated.
#[derive(Debug, Default)]
pub(super) struct RecordedMovements {
    /// The last batch that the store has.
    pub(super) batch: u64,
    /// The parties that are recorded up to `batch`, and whose balances are all known.
    pub(super) parties: BTreeSet<Party>,
    /// Why the last round has failed, until the next one makes progress.
    pub(super) problem: Option<Problem>,
}

#[derive(Debug)]
pub(super) struct Recorder {
    client: Client,
    journal: Arc<Journal>,
    names: Arc<Names>,
    follower: Arc<Follower>,
    holdings: Arc<Holdings>,
    pub(super) store: MovementStore,
    pub(super) recorded: watch::Sender<RecordedMovements>,
    /// The batch that a caller most recently started waiting for.
    awaited: watch::Sender<u64>,
    /// The number of consecutive stream timeouts, for the up-to-date parties and for the parties that are behind.
    silences: [AtomicU32; 2],
}

/// The progress of reading one update stream.
struct StreamProgress {
    pace: RecordingMode,
    parties: Arc<BTreeSet<Party>>,
    /// The tag of the cluster's incarnation.
    life: u64,
    /// The point up to which the store is committed. `next` is the point that the stream has reached.
    stored: HistoryPoint,
    next: HistoryPoint,
    /// The head just before `next`. `effects` holds the changes between `stored` and `next`.
    head: Option<Head>,
    effects: BatchEffects,
}

impl StreamProgress {
    fn new(pace: RecordingMode, parties: BTreeSet<Party>, life: u64, next: HistoryPoint) -> Self {
        Self {
            pace,
            parties: Arc::new(parties),
            life,
            stored: next,
            next,
            head: None,
            effects: BatchEffects::default(),
        }
    }

    fn take(&mut self, update: &Update) -> Result<(), Problem> {
        if update.head.batch < self.next.batch || update.head.size < self.next.sequence {
            return Err(Problem::new(ProblemKind::DoubtfulAnswer, "an update is older than the one before it"));
        }
        self.effects.add_update(update, self.next.sequence, &self.parties);
        (self.next, self.head) = (HistoryPoint::after_head(&update.head), Some(update.head));
        Ok(())
    }
}

impl Recorder {
    pub(super) fn new(
        client: &Client,
        journal: &Arc<Journal>,
        names: &Arc<Names>,
        follower: &Arc<Follower>,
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
            recorded: watch::Sender::default(),
            awaited: watch::Sender::new(0),
            silences: Default::default(),
        }
    }

    /// Requests that `batch` be committed as soon as it is read, and waits for the commit. With a party, also waits
    /// until the party's balances are known.
    pub(super) async fn until_recorded(&self, batch: u64, party: Option<&Party>) {
        self.awaited.send_replace(batch);
        let has = |recorded: &RecordedMovements| {
            recorded.batch >= batch && party.is_none_or(|party| recorded.parties.contains(party))
        };
        drop(self.recorded.subscribe().wait_for(has).await);
    }

    /// Captures the starting point for recording, retrying until a node responds.
    pub(super) async fn start(&self) -> RecordingStart {
        loop {
            match self.client.position(Consistency::Linearizable).await {
                Ok(head) => return RecordingStart { head, parties: self.names.watch_followed().borrow().clone() },
                // The follower reports the outage.
                Err(_problem) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    pub(super) async fn record_for_ever(&self, start: RecordingStart) -> ! {
        loop {
            let problem = Box::pin(self.round(&start)).await.err();
            self.recorded.send_replace(RecordedMovements { problem: problem.clone(), ..RecordedMovements::default() });
            if let Some(problem) = problem {
                tracing::debug!(%problem, "movements cannot be recorded at the moment");
                sleep(if problem.kind == ProblemKind::StorageFailed { DISK_RETRY_PAUSE } else { RETRY_PAUSE }).await;
            }
        }
    }

    /// Runs one round of recording. Returns `Ok` if the next round should start immediately.
    async fn round(&self, start: &RecordingStart) -> Result<(), Problem> {
        let (head, life) = (start.head, self.journal.life().await?.map(|life| life.tag()).unwrap_or_default());
        self.store.run(move |tables| tables.begin(&(head, life))).await?;
        self.forget_undone(life).await?;
        let mut watched = self.follower.watch_recorded();
        let wanted = watched.borrow_and_update().clone();
        let is_new = |party: &Party| self.names.is_own(party) && !start.parties.contains(party);
        let pastless: BTreeSet<Party> = wanted.iter().copied().filter(is_new).collect();
        let enrol = || {
            let (wanted, pastless) = (wanted.clone(), pastless.clone());
            self.store.run(move |tables| tables.enrol(&wanted, &pastless))
        };
        let RecordingProgress { next, in_step, behind, unsummed } = enrol().await?;
        self.recorded.send_modify(|recorded| {
            (recorded.batch, recorded.parties) = (next.batch - 1, &in_step - &unsummed);
        });
        let beside = async {
            for party in unsummed {
                self.sum_gap(party).await?;
            }
            let Some((from, parties)) = behind else { return std::future::pending().await };
            self.catch_up(StreamProgress::new(RecordingMode::Backfill, parties.clone(), life, from), next)
                .await
                .map(|()| parties)
        };
        let changed = async { drop(watched.wait_for(|parties| *parties != wanted).await) };
        let caught_up = tokio::select! {
            // Poll `changed` first. The follower publishes a new party before it passes any batch of that party, so
            // nothing is committed without the party.
            biased;
            () = changed => return Ok(()),
            ended = Box::pin(self.follow(StreamProgress::new(RecordingMode::UpToDate, in_step, life, next))) => return ended,
            caught_up = Box::pin(beside) => caught_up?,
        };
        // The up-to-date parties wait while the backfilled parties read the batches that arrived in the meantime.
        match enrol().await? {
            RecordingProgress { next, behind: Some((from, parties)), .. } if !parties.is_disjoint(&caught_up) => {
                self.catch_up(StreamProgress::new(RecordingMode::Backfill, parties, life, from), next).await
            }
            RecordingProgress { .. } => Ok(()),
        }
    }

    /// Discards recorded movements that the ledger is not known to have. This is needed because a restore that rolled
    /// back no event does not stop the journal.
    async fn forget_undone(&self, life: u64) -> Result<(), Problem> {
        let (newest, mut before) = (self.client.position(Consistency::Linearizable).await?, u64::MAX);
        let kept = loop {
            match self.store.run(move |tables| tables.checkpoint_before(before)).await? {
                None => break HistoryPoint::BEGINNING,
                Some(checkpoint @ (head, _)) if self.ledger_has(checkpoint, life, &newest).await? => {
                    break HistoryPoint::after_head(&head);
                }
                Some((head, _)) => before = head.batch,
            }
        };
        if before == u64::MAX {
            return Ok(());
        }
        tracing::warn!(from_batch = kept.batch, "the ledger's history has changed: rereading movements");
        self.store.run(move |tables| tables.rewind(kept)).await
    }

    async fn ledger_has(&self, (head, read_in): Checkpoint, life: u64, newest: &Head) -> Result<bool, Problem> {
        match self.follower.has_head(head, read_in == life, newest).await? {
            Some(has) => Ok(has),
            None => self.journal.shares_history(read_in, HistoryPoint::after_head(&head).position()).await,
        }
    }

    /// Records batches as they come.
    async fn follow(&self, mut reading: StreamProgress) -> Result<(), Problem> {
        let Some(mut updates) = self.open(&mut reading, None).await? else { return Ok(()) };
        let (mut awaited, mut committed_at, mut heard_at) = (self.awaited.subscribe(), Instant::now(), Instant::now());
        let mut is_behind = false;
        loop {
            let (unstored, outputs) = (reading.stored.batch..reading.next.batch, reading.effects.outputs());
            let due = committed_at + if outputs > 0 { COMMIT_INTERVAL } else { PROGRESS_INTERVAL };
            let is_needed = unstored.contains(&*awaited.borrow_and_update());
            if is_needed || outputs >= COMMIT_OUTPUTS_MAX || (!unstored.is_empty() && Instant::now() >= due) {
                self.commit(&mut reading).await?;
                self.recorded.send_modify(|recorded| (recorded.batch, recorded.problem) = (unstored.end - 1, None));
                (committed_at, heard_at) = (Instant::now(), Instant::now());
                continue;
            }
            tokio::select! {
                // no branch loses anything if it is cancelled
                biased;
                update = updates.next() => {
                    reading.take(&update.unwrap_or_else(|| Err(stream_ended()))?)?;
                    self.silences(reading.pace).store(0, Ordering::Relaxed);
                    (heard_at, is_behind) = (Instant::now(), false);
                }
                _changed = awaited.changed() => {}
                () = sleep_until(due), if !unstored.is_empty() => {}
                () = sleep_until(heard_at + self.patience(reading.pace)) => {
                    if is_behind {
                        return Err(self.silence(reading.pace));
                    }
                    (heard_at, is_behind) = (Instant::now(), self.follower.reached() >= reading.next.batch);
                }
            }
        }
    }

    /// Records the batches before `end`.
    async fn catch_up(&self, mut reading: StreamProgress, end: HistoryPoint) -> Result<(), Problem> {
        let mut updates = loop {
            match self.open(&mut reading, Some(end)).await? {
                Some(updates) => break updates,
                None if reading.next.batch >= end.batch => return Ok(()),
                None => {}
            }
        };
        while reading.next.batch < end.batch {
            let received = timeout(self.patience(reading.pace), updates.next()).await;
            let update = received.map_err(|_elapsed| self.silence(reading.pace))?.ok_or_else(stream_ended)??;
            self.silences(reading.pace).store(0, Ordering::Relaxed);
            match update.head.batch < end.batch {
                true => reading.take(&update)?,
                false => reading.next = end,
            }
            if reading.effects.outputs() >= COMMIT_OUTPUTS_MAX || reading.next.batch >= end.batch {
                self.commit(&mut reading).await?;
            }
        }
        Ok(())
    }

    /// Opens the update stream at the next unread batch. If that batch was pruned, records the gap instead, advances
    /// `progress` to the end of the gap, and returns `None`.
    async fn open(&self, reading: &mut StreamProgress, end: Option<HistoryPoint>) -> Result<Option<Updates>, Problem> {
        match self.updates(reading, reading.next.batch, false).await {
            Err(pruned) if pruned.earliest_batch > Some(reading.next.batch) => {}
            updates => return updates.map(Some),
        }
        let kept = kept_beginning(&self.client).await?;
        let (from, until) = (reading.next, end.filter(|end| end.batch < kept.batch).unwrap_or(kept));
        if until.batch <= from.batch {
            return Err(Problem::new(ProblemKind::StaleRead, "the nodes have pruned different ranges of history"));
        }
        let checkpoint = (self.client.position(Consistency::Linearizable).await?, reading.life);
        let (pace, parties) = (reading.pace, Arc::clone(&reading.parties));
        let noted = self.store.run(move |tables| {
            let mut lacking = parties.iter().filter(|_| from.sequence < until.sequence);
            lacking.try_for_each(|party| tables.add_gap(party, from, until))?;
            tables.add_checkpoint(&checkpoint, false)?;
            tables.advance(pace, &parties, &until)
        });
        noted.await?;
        (reading.stored, reading.next) = (until, until);
        Ok(None)
    }

    async fn updates(&self, reading: &StreamProgress, from_batch: u64, with_records: bool) -> Result<Updates, Problem> {
        // An empty list would select all parties.
        let nobody = reading.parties.is_empty().then(|| self.follower.nobody());
        let parties = reading.parties.iter().copied().chain(nobody).collect();
        self.client.updates(&Watch { from_batch, parties, with_records }).await
    }

    async fn commit(&self, reading: &mut StreamProgress) -> Result<(), Problem> {
        let late = |_elapsed| Problem::new(ProblemKind::StaleRead, "the desk's journal is behind the ledger");
        timeout(JOURNAL_TIMEOUT, self.follower.until_reached(reading.next.batch - 1)).await.map_err(late)?;
        let (mut effects, mut first) = (std::mem::take(&mut reading.effects), reading.stored.position());
        loop {
            let events = self.journal.events_in(first..reading.next.position(), EVENTS_PER_READ).await?;
            events.iter().for_each(|event| effects.add_event(event, &reading.parties));
            let Some(last) = events.last().filter(|_| events.len() == EVENTS_PER_READ) else { break };
            first = last.position + 1;
        }
        match self.name_transactions(reading, &mut effects).await {
            Err(problem) if problem.kind != ProblemKind::PositionUnavailable => return Err(problem),
            Ok(()) | Err(_) => {}
        }
        let (pace, parties, next) = (reading.pace, Arc::clone(&reading.parties), reading.next);
        let (checkpoint, gaps) = (reading.head.take().zip(Some(reading.life)), self.journal.gaps());
        let written = self.store.run(move |tables| {
            let postings = effects.into_postings(&gaps);
            tables.add_postings(&postings)?;
            checkpoint.iter().try_for_each(|checkpoint| tables.add_checkpoint(checkpoint, postings.is_empty()))?;
            tables.advance(pace, &parties, &next)
        });
        written.await.map(|()| reading.stored = next)
    }

    /// Fetches the missing transaction ids. Records are requested only where needed, because a ledger that is not
    /// private sends the records of all parties.
    async fn name_transactions(&self, reading: &StreamProgress, effects: &mut BatchEffects) -> Result<(), Problem> {
        let batches = effects.unnamed_batches();
        let (Some(first), Some(last)) = (batches.first(), batches.last()) else { return Ok(()) };
        let mut updates = self.updates(reading, *first, true).await?;
        loop {
            let received = timeout(self.patience(reading.pace).max(JOURNAL_TIMEOUT), updates.next()).await;
            let update = received.ok().flatten().ok_or_else(stream_ended)??;
            effects.name_transactions(&update);
            if update.head.batch >= *last {
                return Ok(());
            }
        }
    }

    /// Computes the net change in a party's last gap, as the difference between its holdings and its recorded balances.
    async fn sum_gap(&self, party: Party) -> Result<(), Problem> {
        let ((sums, head), mut held) = (self.holdings.sums_with_head(&party).await?, AssetBalances::new());
        for (asset, sum) in sums {
            add_to(&mut held, asset, AssetBalance { free: sum.free.into(), locked: sum.locked.into() });
        }
        self.until_recorded(head.batch, None).await;
        self.store.run(move |tables| tables.sum_gap(&party, HistoryCut(head.log_time, head.size), held)).await?;
        self.recorded.send_modify(|recorded| _ = recorded.parties.insert(party));
        Ok(())
    }

    const fn silences(&self, pace: RecordingMode) -> &AtomicU32 {
        match pace {
            RecordingMode::UpToDate => &self.silences[0],
            RecordingMode::Backfill => &self.silences[1],
        }
    }

    fn patience(&self, pace: RecordingMode) -> Duration {
        IDLE_TIMEOUT_MIN * (1 << self.silences(pace).load(Ordering::Relaxed).min(IDLE_TIMEOUT_DOUBLINGS_MAX))
    }

    fn silence(&self, pace: RecordingMode) -> Problem {
        self.silences(pace).fetch_add(1, Ordering::Relaxed);
        Problem::new(ProblemKind::StaleRead, "the node is not sending updates")
    }
}

fn stream_ended() -> Problem {
    Problem::new(ProblemKind::ShuttingDown, "the node closed the stream")
}
