//! Streams the ledger's events into the journal, from any node that responds.

mod continuity;
mod open_proposals;
mod resume;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::{BatchEvents, Client, Consistency, LedgerMismatch};
use futures::StreamExt;
use injected_bugs::{InjectedBug, is_injected};
use ledger::{EventKind, Head, Party, TermsId};
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::base::error::DeskFault;
use crate::base::keyed::{EntryHandle, RefCountedMap};
use crate::base::recent_activity::RecentActivity;
use crate::base::shared_read::CoalescedRead;
use crate::history::assets::AssetCache;
use crate::history::journal::{FollowedLedger, Journal};
use crate::history::names::NameRegistry;
use crate::model::marker::{is_marker, single_use_key};
use crate::model::record::first_event_position;

pub(crate) use continuity::retained_history_start;
use continuity::{JournalEnd, LedgerContinuity};
use resume::ResumedStream;

/// How long the follower waits for a batch before it checks whether its node has fallen behind.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before the follower reconnects.
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);
/// The maximum number of batches in one journal commit.
const COMMIT_BATCHES_MAX: usize = 64;
/// How often the follower saves its position while batches contain no events for the desk. The interval can be long,
/// because those batches are simply read again after a crash.
const PROGRESS_SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a read waits for the journal to catch up with the ledger.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a read that needs only the journal waits for confirmation that the journal is current.
const STALENESS_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the follower stopped reading from a node.
enum StreamInterruption {
    Retryable(Problem),
    Fatal(DeskFault),
}

impl From<Problem> for StreamInterruption {
    fn from(problem: Problem) -> Self {
        match LedgerMismatch::of(&problem) {
            Some(LedgerMismatch::OtherIncarnation) => Self::Fatal(DeskFault::IncarnationChanged(problem)),
            Some(LedgerMismatch::SeveralLedgers) => Self::Fatal(DeskFault::InvalidSettings(problem.message)),
            Some(_) | None => Self::Retryable(problem),
        }
    }
}

fn classify_journal_error(problem: Problem) -> StreamInterruption {
    match problem.kind == ProblemKind::Overloaded {
        // Retry if the journal is only locked by another process.
        true => StreamInterruption::Retryable(problem),
        false => StreamInterruption::Fatal(DeskFault::JournalFailed(problem)),
    }
}

/// Writes the ledger's events into the journal, and publishes its progress.
#[derive(Debug)]
pub struct LedgerFollower {
    client: Client,
    journal: Arc<Journal>,
    names: Arc<NameRegistry>,
    assets: Arc<AssetCache>,
    recent_activity: Arc<RecentActivity>,
    /// The number of the last batch whose events have been written to the journal.
    last_written_batch: watch::Sender<u64>,
    /// A shared query for the number of the ledger's latest batch.
    latest_batch_query: CoalescedRead<Result<u64, Problem>>,
    /// Whether the desk has verified that the ledger contains all of the history in the journal.
    is_continuity_verified: watch::Sender<bool>,
    /// Whether the operator has asserted that the ledger contains the journal's history. The assertion is used only if
    /// pruning makes verification impossible.
    is_continuity_assumed: AtomicBool,
    /// The parties whose events the follower is streaming. Any history that is missing for them has already been
    /// recorded as a journal gap.
    streamed_parties: watch::Sender<BTreeSet<Party>>,
    outage_reason: Mutex<Option<String>>,
    /// When the follower last received a batch, or confirmed that there is no new batch.
    last_contact_at: Mutex<Option<Instant>>,
    /// Wakes the tasks that are waiting for particular terms to be proposed.
    proposal_waiters: RefCountedMap<Notify>,
    /// A random party that never has events. Its event stream reports only progress, even on a private ledger.
    placeholder_party: Party,
}

impl LedgerFollower {
    pub(crate) fn new(
        client: &Client,
        journal: &Arc<Journal>,
        names: &Arc<NameRegistry>,
        assets: &Arc<AssetCache>,
        recent_activity: &Arc<RecentActivity>,
    ) -> Arc<Self> {
        let placeholder_party = single_use_key(client);
        client.read_for(Arc::new(placeholder_party.clone()));
        Arc::new(Self {
            placeholder_party: placeholder_party.party(),
            client: client.clone(),
            journal: Arc::clone(journal),
            names: Arc::clone(names),
            assets: Arc::clone(assets),
            recent_activity: Arc::clone(recent_activity),
            last_written_batch: watch::Sender::new(0),
            latest_batch_query: CoalescedRead::default(),
            is_continuity_verified: watch::Sender::new(false),
            is_continuity_assumed: AtomicBool::new(false),
            streamed_parties: watch::Sender::default(),
            outage_reason: Mutex::default(),
            last_contact_at: Mutex::default(),
            proposal_waiters: RefCountedMap::default(),
        })
    }

    /// Returns the number of the last batch whose events have been written to the journal.
    pub fn last_written_batch(&self) -> u64 {
        *self.last_written_batch.borrow()
    }

    /// Returns a lower bound on the position of any event that the journal has yet to read.
    pub(crate) fn unread_event_position_min(&self) -> u64 {
        let gap_ends = self.journal.gaps().iter().map(|gap| gap.until.sequence).max();
        first_event_position(self.recent_activity.log_size().max(gap_ends.unwrap_or_default()))
    }

    /// Subscribes to changes of [`Self::last_written_batch`].
    pub fn watch_last_written_batch(&self) -> watch::Receiver<u64> {
        self.last_written_batch.subscribe()
    }

    /// Whether the journal has every payment, proposal and acceptance of `party` in the batches before `before_batch`,
    /// up to [`Self::last_written_batch`].
    pub fn has_complete_history(&self, party: &Party, before_batch: u64) -> bool {
        // Treat the history of a party as complete if the desk has just generated its key, because the party has no
        // earlier events.
        let is_new = || {
            self.is_continuity_verified()
                && !self.names.may_have_earlier_history(party)
                && !self.names.has_read_access_lapsed(party)
        };
        let is_recorded = self.streamed_parties.borrow().contains(party) || is_new();
        let gaps = self.journal.gaps();
        is_recorded && !gaps.iter().any(|gap| gap.from.batch < before_batch && gap.may_hide_reference_of(party))
    }

    /// Subscribes to the set of parties whose events the follower is streaming. A party is added only after its missing
    /// history has been recorded as a journal gap.
    pub(crate) fn watch_streamed_parties(&self) -> watch::Receiver<BTreeSet<Party>> {
        self.streamed_parties.subscribe()
    }

    /// Returns a dummy party that never has events. Subscribing to this party yields a stream that reports only the
    /// ledger's progress.
    pub(crate) const fn placeholder_party(&self) -> Party {
        self.placeholder_party
    }

    /// Whether the ledger's history up to `newest` contains `head`. Returns `None` if the history needed to decide was
    /// pruned.
    pub(crate) async fn ledger_contains_head(
        &self,
        head: Head,
        is_same_incarnation: bool,
        newest: &Head,
    ) -> Result<Option<bool>, Problem> {
        let end = JournalEnd { head: Some(head), last_event: None, is_same_incarnation: Some(is_same_incarnation) };
        Ok(match continuity::check_continuity(&self.client, &end, newest).await? {
            LedgerContinuity::ContainsJournalHead => Some(true),
            // The transactions match, but the batch numbers may differ. Accept this only if the head's batch has been
            // pruned, because its number then no longer matters.
            LedgerContinuity::ContainsJournalTransactions => {
                Some(head.batch < retained_history_start(&self.client).await?.batch)
            }
            LedgerContinuity::ContainsLastJournalEvent | LedgerContinuity::Unverifiable => None,
            LedgerContinuity::Diverged => Some(false),
        })
    }

    /// Accepts the operator's assertion that the ledger has all events of the journal, in case pruning makes that
    /// impossible to verify.
    pub fn assume_ledger_continuity(&self) {
        self.is_continuity_assumed.store(true, Ordering::Relaxed);
    }

    fn is_continuity_verified(&self) -> bool {
        *self.is_continuity_verified.borrow()
    }

    /// Waits until the journal contains the events of all batches up to and including `batch`.
    pub(crate) async fn wait_for_batch(&self, batch: u64) {
        drop(self.last_written_batch.subscribe().wait_for(|reached_batch| *reached_batch >= batch).await);
    }

    /// Waits until the journal has everything that the ledger has acknowledged so far.
    ///
    /// # Errors
    /// Fails if no node responds, or the journal does not catch up in time.
    pub async fn wait_until_caught_up(&self) -> Result<(), Problem> {
        if is_injected(InjectedBug::JournalFreshnessUnchecked) {
            return Ok(());
        }
        let query = async { self.client.position(Consistency::Linearizable).await.map(|head| head.batch) };
        let newest = self.latest_batch_query.fetch(Box::pin(query)).await?;
        let timeout_error = |_elapsed| Problem::new(ProblemKind::StaleRead, "the desk's journal is behind the ledger");
        timeout(CATCH_UP_TIMEOUT, self.wait_for_batch(newest)).await.map_err(timeout_error)
    }

    /// Waits briefly for the journal to catch up with the ledger, and returns a warning if it may still be stale. Used
    /// by reads that need only the journal.
    pub(crate) async fn staleness_warning(&self) -> Option<String> {
        let is_current = self.outage_reason().is_none()
            && timeout(STALENESS_CHECK_TIMEOUT, self.wait_until_caught_up()).await == Ok(Ok(()));
        (!is_current).then(|| {
            format!(
                "the ledger is not responding: this result is as of batch {}, and may since have changed or been \
                 rolled back by a restore",
                self.last_written_batch()
            )
        })
    }

    /// Waits until the desk has verified that the ledger contains all of the history in the journal.
    pub(crate) async fn wait_until_continuity_verified(&self) {
        drop(self.is_continuity_verified.subscribe().wait_for(|is_verified| *is_verified).await);
    }

    /// Returns a handle that is notified when the journal receives a proposal of these terms.
    pub(crate) fn watch_proposal(&self, terms: &TermsId) -> EntryHandle<'_, Notify> {
        self.proposal_waiters.acquire(*terms.as_bytes())
    }

    /// Returns the time since the follower last received a batch or confirmed that the journal is current. Zero before
    /// the first contact.
    pub fn time_since_contact(&self) -> Duration {
        self.last_contact_at.lock().map(|at| at.elapsed()).unwrap_or_default()
    }

    /// Returns the reason why the desk is currently not following the ledger, if any.
    pub(crate) fn outage_reason(&self) -> Option<String> {
        self.outage_reason.lock().clone()
    }

    /// Follows the ledger, reconnecting as needed. Returns only on a fatal fault.
    pub(crate) async fn run(&self) -> DeskFault {
        let mut followed_ledger = match self.journal.followed_ledger().await {
            Ok(followed_ledger) => followed_ledger,
            Err(problem) => return DeskFault::JournalFailed(problem),
        };
        loop {
            match self.follow_one_node(&mut followed_ledger).await {
                Ok(()) => {}
                Err(StreamInterruption::Fatal(fault)) => return fault,
                Err(StreamInterruption::Retryable(problem)) => {
                    self.set_outage_reason(Some(format!("the desk cannot follow the ledger: {problem}")));
                    sleep(RECONNECT_PAUSE).await;
                }
            }
        }
    }

    /// Streams events from one node. Returns `Ok` if the follower should reconnect immediately.
    async fn follow_one_node(&self, followed: &mut FollowedLedger) -> Result<(), StreamInterruption> {
        let mut parties = self.names.watch_followed_parties();
        let requested_parties = parties.borrow_and_update().clone();
        let ResumedStream { events, next_batch, incarnation } =
            Box::pin(self.resume(followed, requested_parties)).await?;
        let mut events = events.ready_chunks(COMMIT_BATCHES_MAX);
        let endpoint = self.client.endpoint_in_use();
        followed.head.iter().for_each(|head| self.recent_activity.record_head(head));
        self.streamed_parties.send_replace(followed.parties.clone());
        if self.outage_reason().is_some() {
            self.assets.clear_cache();
        }
        self.journal.set_continuity_verified(true);
        self.last_written_batch.send_replace(next_batch - 1);
        self.is_continuity_verified.send_replace(true);
        self.names.mark_journal_caught_up(&followed.parties);
        self.set_outage_reason(None);
        self.last_contact_at.lock().get_or_insert_with(Instant::now);
        let (mut written_at, mut is_behind) = (Instant::now(), false);
        loop {
            // Reconnect if the ledger has been assigned its first incarnation id, so that the journal records the id.
            if self.client.ledger_in_use().and_then(|ledger| ledger.incarnation()) != incarnation.incarnation {
                return Ok(());
            }
            let stream_item = tokio::select! {
                // Check for a change of parties first. Events that the node filtered for the old parties are dropped,
                // and requested again after reconnecting.
                biased;
                _changed = parties.changed() => return Ok(()),
                stream_item = timeout(IDLE_TIMEOUT, events.next()) => stream_item,
            };
            let Ok(stream_item) = stream_item else {
                if is_behind {
                    return Ok(());
                }
                self.journal.checkpoint_wal().await.map_err(classify_journal_error)?;
                is_behind = self.client.position(Consistency::Linearizable).await?.batch > self.last_written_batch();
                if !is_behind {
                    *self.last_contact_at.lock() = Some(Instant::now());
                }
                continue;
            };
            is_behind = false;
            let stream_item = stream_item.ok_or_else(continuity::stream_ended_error)?;
            let batches: Vec<BatchEvents> = stream_item.into_iter().collect::<Result<_, _>>()?;
            let Some(head) = batches.last().map(|last| last.head) else { continue };
            if parties.has_changed().unwrap_or_default() {
                return Ok(());
            }
            batches.iter().for_each(|batch| self.recent_activity.record_head(&batch.head));
            batches.iter().for_each(|batch| self.recent_activity.record_settlements(batch, |it| !is_marker(&it.legs)));
            let has_events = batches.iter().any(|batch| !batch.events.is_empty());
            if has_events || written_at.elapsed() >= PROGRESS_SAVE_INTERVAL {
                self.record_batches(batches).await.map_err(classify_journal_error)?;
                if !has_events {
                    self.journal.checkpoint_wal().await.map_err(classify_journal_error)?;
                }
                written_at = Instant::now();
            }
            followed.head = Some(head);
            self.last_written_batch.send_replace(head.batch);
            *self.last_contact_at.lock() = Some(Instant::now());
            // Reconnect if the client now submits to another node. That node is the leader, which sees a commit a few
            // milliseconds before the others.
            if self.client.endpoint_in_use() != endpoint {
                return Ok(());
            }
        }
    }

    async fn record_batches(&self, batches: Vec<BatchEvents>) -> Result<(), Problem> {
        assert!(self.is_continuity_verified(), "the journal only gets events of the ledger that continues it");
        let proposals =
            batches.iter().flat_map(|batch| &batch.events).filter(|event| event.kind == EventKind::Proposed);
        let proposals: Vec<_> = proposals.filter_map(|event| event.terms).collect();
        self.journal.append_batches(batches).await?;
        for proposal_waiters in
            proposals.iter().filter_map(|terms| self.proposal_waiters.get_if_present(terms.as_bytes()))
        {
            proposal_waiters.notify_waiters();
        }
        Ok(())
    }

    /// Records the current outage, and logs only when an outage starts or ends.
    fn set_outage_reason(&self, outage: Option<String>) {
        let mut current = self.outage_reason.lock();
        match (&*current, &outage) {
            (None, Some(outage)) => tracing::warn!("{outage}"),
            (Some(_), None) => tracing::info!("the desk is following the ledger again"),
            (None, None) | (Some(_), Some(_)) => {}
        }
        *current = outage;
    }
}
