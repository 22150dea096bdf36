//! Prepares the follower to read from a node: verifies that the ledger extends the journal, records the journal's gaps,
//! and backfills the history of added parties.
//!
//! Every step is idempotent. The last step records the parties and the cluster, so a crash before it loses nothing.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use client::{BatchEvents, Consistency};
use futures::StreamExt;
use futures::stream::BoxStream;
use injected_bugs::{InjectedBug, is_injected};
use ledger::{Head, Party};
use proto::Problem;

use super::continuity::{self, JournalEnd, LedgerContinuity, retained_history_start, stream_ended_error};
use super::open_proposals::reconcile_open_proposals;
use super::{COMMIT_BATCHES_MAX, LedgerFollower, StreamInterruption, classify_journal_error};
use crate::base::error::DeskFault;
use crate::history::journal::{ClusterIncarnation, FollowedLedger, GapCause, HistoryPoint, JournalGap};

type EventBatches = BoxStream<'static, Result<BatchEvents, Problem>>;

/// The stream of events that starts where the journal ends.
pub(super) struct ResumedStream {
    pub(super) events: EventBatches,
    /// The first batch of `events`.
    pub(super) next_batch: u64,
    pub(super) incarnation: ClusterIncarnation,
}

impl LedgerFollower {
    /// Prepares the journal for the next events of `parties`, and opens the stream of those events.
    pub(super) async fn resume(
        &self,
        followed: &mut FollowedLedger,
        parties: BTreeSet<Party>,
    ) -> Result<ResumedStream, StreamInterruption> {
        let incarnation = continuity::fetch_incarnation(&self.client).await?;
        self.names.enforce_party_limit(&followed.parties);
        let (streamed_parties, unreadable): (BTreeSet<Party>, BTreeSet<Party>) =
            parties.into_iter().partition(|party| self.client.can_read_for(party));
        let parties = &streamed_parties - &self.names.spare_parties();
        let newest = self.client.position(Consistency::Linearizable).await?;
        let previous_incarnation = self.journal.incarnation().await.map_err(classify_journal_error)?;
        let mut next = self.verify_journal_end(followed, previous_incarnation.as_ref(), &incarnation, &newest).await?;
        for party in (&followed.parties - &streamed_parties).into_iter().filter(|party| self.names.is_followed(party)) {
            tracing::warn!(
                party = party.address(),
                "cannot follow the party: the ledger is private, and the desk has no valid read credential"
            );
            self.journal.record_credential_lapse(party, next).await.map_err(classify_journal_error)?;
        }
        // If the desk cannot read one of its own parties, record that read access was lost at the beginning of the
        // ledger, unless a loss is already recorded. The party's whole history is then backfilled once its current keys
        // are installed.
        for party in unreadable.into_iter().filter(|party| self.names.is_own_party(party)) {
            self.names.mark_read_access_lost(&party);
            if self.journal.credential_lapse_point(party).await.map_err(classify_journal_error)?.is_none() {
                self.journal
                    .record_credential_lapse(party, HistoryPoint::BEGINNING)
                    .await
                    .map_err(classify_journal_error)?;
            }
        }
        for party in &parties - &followed.parties {
            if let Some(from) = self.journal.credential_lapse_point(party).await.map_err(classify_journal_error)? {
                self.backfill_unreadable_period(party, from, next).await?;
                followed.parties.insert(party);
            }
        }
        if parties.is_empty() {
            (followed.head, next) = (Some(newest), HistoryPoint::after_head(&newest));
        }
        // Open the streams of new and past events before doing anything slow, because the ledger keeps pruning in the
        // meantime.
        let (events, mut retained_from) = self.open_retained_events(next.batch, &streamed_parties).await?;
        let (next_batch, added) = (next.batch.max(retained_from.batch), &parties - &followed.parties);
        let mut past_events = None;
        if !self.is_continuity_verified() && !added.is_empty() && retained_from.batch < next_batch {
            let (events, beginning) = self.open_retained_events(1, &added).await?;
            (past_events, retained_from) = ((beginning.batch < next_batch).then_some(events), beginning);
        } else if previous_incarnation.is_none() && retained_from == HistoryPoint::BEGINNING {
            retained_from = retained_history_start(&self.client).await?;
        }
        let gaps = self.compute_gaps(followed, &parties, &next, &retained_from, previous_incarnation.is_none()).await?;
        for gap in &gaps {
            if gap.cause == GapCause::AddedParty {
                tracing::info!(
                    from = gap.from.batch,
                    until = gap.until.batch,
                    "the journal omits the earlier history of an added party"
                );
            } else {
                tracing::warn!(from = gap.from.batch, until = gap.until.batch, cause = ?gap.cause, "the journal is missing batches");
            }
            self.journal.add_gap(gap.clone()).await.map_err(classify_journal_error)?;
        }
        if let Some(end) = gaps.iter().map(|gap| gap.until).max_by_key(|until| until.sequence)
            && !is_injected(InjectedBug::OldProposalsUnlisted)
        {
            reconcile_open_proposals(&self.client, &self.journal, &parties, &end, next_batch).await?;
        }
        if let Some(past_events) = past_events {
            let from = HistoryPoint::BEGINNING;
            self.backfill(past_events, JournalGap { from, until: next, cause: GapCause::AddedPast, parties: added })
                .await?;
        }
        followed.parties = streamed_parties;
        self.journal
            .set_followed_ledger(followed.clone(), incarnation.clone())
            .await
            .map_err(classify_journal_error)?;
        Ok(ResumedStream { events, next_batch, incarnation })
    }

    /// Returns the point up to which the journal's history matches the ledger's. Fails if the ledger may be missing an
    /// event of the journal.
    async fn verify_journal_end(
        &self,
        followed: &mut FollowedLedger,
        previous_incarnation: Option<&ClusterIncarnation>,
        incarnation: &ClusterIncarnation,
        newest: &Head,
    ) -> Result<HistoryPoint, StreamInterruption> {
        let is_same_incarnation =
            previous_incarnation.and_then(|previous_incarnation| previous_incarnation.is_same(incarnation));
        let last_journal_event = self.journal.last_event().await.map_err(classify_journal_error)?;
        let end = JournalEnd { head: followed.head, last_event: last_journal_event, is_same_incarnation };
        let mut continuity = continuity::check_continuity(&self.client, &end, newest).await?;
        if is_injected(InjectedBug::RestoreUnnoticed)
            && matches!(continuity, LedgerContinuity::Diverged | LedgerContinuity::Unverifiable)
        {
            continuity = LedgerContinuity::ContainsLastJournalEvent;
        }
        let batch = end
            .head
            .map(|head| head.batch)
            .or(end.last_event.as_ref().map(|last_journal_event| last_journal_event.batch))
            .unwrap_or_default();
        let is_continuity_assumed =
            self.is_continuity_assumed.load(Ordering::Relaxed) && !self.is_continuity_verified();
        followed.head = match (continuity, &end.last_event) {
            (LedgerContinuity::ContainsJournalHead, _) => end.head,
            (LedgerContinuity::ContainsJournalTransactions, last_journal_event) => end.head.map(|head| Head {
                batch: last_journal_event.as_ref().map_or(0, |last_journal_event| last_journal_event.batch),
                ..head
            }),
            (LedgerContinuity::ContainsLastJournalEvent, _) => None,
            (LedgerContinuity::Unverifiable | LedgerContinuity::Diverged, None) if !self.is_continuity_verified() => {
                self.journal.reset().await.map_err(classify_journal_error)?;
                *followed = FollowedLedger::default();
                return Ok(HistoryPoint::BEGINNING);
            }
            (LedgerContinuity::Unverifiable, Some(_)) if is_continuity_assumed => None,
            (LedgerContinuity::Unverifiable, _) => {
                return Err(StreamInterruption::Fatal(DeskFault::LedgerUnverifiable { batch }));
            }
            (LedgerContinuity::Diverged, _) => {
                return Err(StreamInterruption::Fatal(DeskFault::LedgerHistoryMismatch { batch }));
            }
        };
        let point = followed.head.as_ref().map(HistoryPoint::after_head);
        let point = point.or(end.last_event.as_ref().map(HistoryPoint::after_event)).unwrap_or(HistoryPoint::BEGINNING);
        // Do not treat a missing incarnation as a change if the histories match, because older desk versions did not
        // record it.
        let is_first_start = previous_incarnation.is_none()
            && matches!(
                continuity,
                LedgerContinuity::ContainsJournalHead | LedgerContinuity::ContainsJournalTransactions
            );
        // Do not treat a reconnection to the same history as a change of incarnation. A newly formed cluster may have
        // had no incarnation id or node keys to compare.
        let is_uninterrupted = self.is_continuity_verified() && continuity == LedgerContinuity::ContainsJournalHead;
        if is_same_incarnation != Some(true) && !is_first_start && !is_uninterrupted {
            self.journal.end_incarnation(point.next_event_position_min()).await.map_err(classify_journal_error)?;
        }
        Ok(point)
    }

    /// Opens the event stream of `parties` at batch `from`. If that batch was pruned, the stream starts at the oldest
    /// retained batch instead, and the returned point marks that start.
    async fn open_retained_events(
        &self,
        from: u64,
        parties: &BTreeSet<Party>,
    ) -> Result<(EventBatches, HistoryPoint), Problem> {
        // Watch the placeholder party if there are no parties, because an empty list would select all parties.
        let watched_parties: Vec<Party> =
            parties.iter().copied().chain(parties.is_empty().then_some(self.placeholder_party)).collect();
        let mut retained_from = HistoryPoint::BEGINNING;
        loop {
            let start_batch = from.max(retained_from.batch);
            match self.client.watch_declared_and_inferred_events(start_batch, &watched_parties).await {
                Err(pruned) if pruned.earliest_batch > Some(start_batch) => {
                    retained_from = retained_history_start(&self.client).await?
                }
                events => return Ok((events?, retained_from)),
            }
        }
    }

    /// Computes the ranges of history that the journal will be missing if it resumes at `next`, given that the ledger
    /// retains history only from `retained_from`.
    async fn compute_gaps(
        &self,
        followed: &FollowedLedger,
        parties: &BTreeSet<Party>,
        next: &HistoryPoint,
        retained_from: &HistoryPoint,
        is_first_start: bool,
    ) -> Result<Vec<JournalGap>, StreamInterruption> {
        let gap = |cause, from: &HistoryPoint, until: &HistoryPoint, parties| JournalGap {
            from: *from,
            until: *until,
            cause,
            parties,
        };
        let (beginning, pruned_end) =
            (&HistoryPoint::BEGINNING, if retained_from.sequence < next.sequence { retained_from } else { next });
        let (old, added): (BTreeSet<Party>, BTreeSet<Party>) =
            parties.iter().partition(|party| followed.parties.contains(party));
        let keyless =
            |parties: &BTreeSet<Party>| parties.iter().filter(|it| !self.names.is_own_party(it)).copied().collect();
        let cause = if next == beginning { GapCause::NewJournal } else { GapCause::Pause };
        let mut gaps = vec![gap(cause, next, retained_from, parties.clone())];
        gaps.push(match self.is_continuity_verified() {
            // For parties added while the desk is running, record missing history unless the desk has just generated
            // their keys.
            true => {
                let with_history = added.iter().filter(|it| self.names.may_have_earlier_history(it));
                gap(GapCause::AddedParty, beginning, next, with_history.copied().collect())
            }
            false if old.is_empty() => gap(GapCause::NewJournal, beginning, pruned_end, added),
            false => gap(GapCause::AddedParty, beginning, pruned_end, added),
        });
        if is_first_start && self.journal.legacy_cursor_end_position().await.map_err(classify_journal_error)?.is_some()
        {
            gaps.push(gap(GapCause::NotRecorded, beginning, next, keyless(&old)));
            gaps.push(gap(GapCause::NotRecorded, beginning, pruned_end, &old - &keyless(&old)));
        }
        gaps.retain(|gap| gap.from.sequence < gap.until.sequence && !gap.parties.is_empty());
        Ok(gaps)
    }

    /// Backfills a party's events from the period in which the desk had no read credential for the party.
    async fn backfill_unreadable_period(
        &self,
        party: Party,
        from: HistoryPoint,
        until: HistoryPoint,
    ) -> Result<(), StreamInterruption> {
        if from.sequence >= until.sequence || from.batch >= until.batch {
            return Ok(());
        }
        let backfill_gap = JournalGap { from, until, cause: GapCause::AddedPast, parties: [party].into() };
        let (events, retained_from) = self.open_retained_events(from.batch, &backfill_gap.parties).await?;
        if retained_from.sequence > from.sequence {
            let pruned_gap = JournalGap { cause: GapCause::Pause, ..backfill_gap.clone() };
            self.journal.add_gap(pruned_gap).await.map_err(classify_journal_error)?;
            return reconcile_open_proposals(&self.client, &self.journal, &backfill_gap.parties, &until, until.batch)
                .await;
        }
        self.backfill(events, backfill_gap).await
    }

    /// Backfills past events into the journal, up to the end of `gap`. If there are any such events, also records
    /// `gap`, because the journal's readers may already have moved past their positions.
    async fn backfill(&self, events: EventBatches, gap: JournalGap) -> Result<(), StreamInterruption> {
        let (until, mut gap) = (gap.until.batch, Some(gap));
        tracing::info!(until, "reading the history of newly added parties");
        let mut events = events.ready_chunks(COMMIT_BATCHES_MAX);
        loop {
            let stream_item = events.next().await.ok_or_else(stream_ended_error)?;
            let mut batches = stream_item.into_iter().collect::<Result<Vec<_>, _>>()?;
            let is_last = batches.last().is_some_and(|last| last.head.batch + 1 >= until);
            batches.retain(|batch| batch.head.batch < until && !batch.events.is_empty());
            if let Some(gap) = gap.take_if(|_| !batches.is_empty()) {
                self.journal.add_gap(gap).await.map_err(classify_journal_error)?;
            }
            self.journal.backfill(batches).await.map_err(classify_journal_error)?;
            if is_last {
                return Ok(());
            }
        }
    }
}
