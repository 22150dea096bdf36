//! Reads events and pages of settlements after a cursor. A reader receives each event exactly once, or an error that
//! explains why not and how to resume.
//!
//! ```text
//! cursor ─► validation ─► journal events up to the next gap ─► an error or a gap notice ─► more events …
//! ```

use std::sync::Arc;

use injected_bugs::{InjectedBug, is_injected};
use ledger::LogTime;
use proto::{Problem, ProblemKind};
use serde::Serialize;
use tokio::sync::watch;
use utoipa::ToSchema;

use crate::history::assets::AssetCache;
use crate::history::follower::LedgerFollower;
use crate::history::journal::{AmountFilter, GapCause, Journal, JournalGap, JournalSearch, SettlementFilter};
use crate::history::names::NameRegistry;
use crate::model::position::{JournalCursor, cursor_hash_for_event};
use crate::model::record::{SettlementRecord, SettlementStatus, format_rfc3339};
use crate::model::visibility::Visibility;

/// The number of events per read from the journal.
const EVENTS_PER_READ: usize = 256;
/// The resource kind in [`Problem::resource`] for a refused cursor. The resource name gives the reason.
const CURSOR_ERROR_RESOURCE_KIND: &str = "position";

/// A request to read events or settlements from the desk's journal.
#[derive(Debug, Clone, Default)]
pub struct ReadRequest {
    /// The conditions that the settlements must match.
    pub filter: SettlementFilter,
    /// The cursor to read after. If `None`, an event stream starts now, and a listing starts at its first page.
    pub after_cursor: Option<JournalCursor>,
    /// Whether to report gaps (ranges of ledger history missing from the journal) and continue past them, instead of
    /// failing.
    pub skip_gaps: bool,
}

/// A page of settlements, each in its state after its last event.
#[derive(Debug, Default)]
pub struct ReadPage {
    /// The matching settlements.
    pub records: Vec<SettlementRecord>,
    /// The cursor at which the next page begins, or `None` on the last page.
    pub next_cursor: Option<JournalCursor>,
    /// The ranges of ledger history for which the journal is incomplete, so that this page or later pages may be
    /// missing settlements.
    pub gaps: Vec<GapView>,
    /// A warning, if the result may be stale or incomplete.
    pub warning: Option<String>,
}

/// One item of an event stream.
#[derive(Debug)]
pub enum EventStreamItem {
    /// The next events, at least one. [`JournalCursor::from_record`] gives the cursor of each.
    Events(Vec<SettlementRecord>),
    /// A notice that the journal may be missing events at this point in the stream.
    Gap(GapView),
}

/// A range of ledger history for which this desk may be missing events.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = Gap)]
pub struct GapView {
    /// Why the desk may be missing events in this range of history.
    pub cause: GapCause,
    /// The first batch for which the desk may be missing events.
    pub from_batch: u64,
    /// The first batch after the range for which the desk may be missing events.
    pub until_batch: u64,
    /// The earliest possible time of a missing event. Absent if the gap starts at the beginning of the ledger.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
    /// The latest possible time of a missing event.
    pub until: String,
    /// The parties whose events may be missing.
    pub parties: Vec<String>,
    /// The cursor from which to resume reading after the missing events.
    pub end: String,
}

/// Serves event streams and pages of settlements from the desk's journal.
#[derive(Debug, Clone)]
pub struct JournalReader {
    journal: Arc<Journal>,
    names: Arc<NameRegistry>,
    assets: Arc<AssetCache>,
    follower: Arc<LedgerFollower>,
    is_desk_started: watch::Receiver<bool>,
}

/// A reader's position in the event stream. Each cursor reads the journal at its own pace, so a slow reader needs no
/// buffer.
#[derive(Debug)]
pub struct JournalEventStream {
    reader: JournalReader,
    start_cursor: JournalCursor,
    search: JournalSearch,
    skip_gaps: bool,
    /// The journal gaps (ranges of missing events) that were already reported to the reader, or that do not affect the
    /// reader.
    reported_gaps: Vec<JournalGap>,
}

impl JournalReader {
    pub(crate) fn new(
        journal: &Arc<Journal>,
        names: &Arc<NameRegistry>,
        assets: &Arc<AssetCache>,
        follower: &Arc<LedgerFollower>,
        started: watch::Receiver<bool>,
    ) -> Self {
        let (names, assets) = (Arc::clone(names), Arc::clone(assets));
        Self { journal: Arc::clone(journal), names, assets, follower: Arc::clone(follower), is_desk_started: started }
    }

    /// Opens a stream of the events after the request's cursor.
    ///
    /// # Errors
    /// Fails with `PositionUnavailable` (error 308) if the cursor is not from this journal's history, or the journal is
    /// missing the events immediately after it. Also fails if the desk is starting or behind the ledger.
    pub async fn open_event_stream(&self, request: ReadRequest) -> Result<JournalEventStream, Problem> {
        let ReadRequest { filter, after_cursor: after, skip_gaps } = request;
        let start = match after {
            Some(position) => self.check_cursor(&filter.visibility, position).await.map(|()| position)?,
            None => self.check_cursor(&filter.visibility, JournalCursor::Start).await.and(self.end_cursor().await)?,
        };
        let (after, limit) = (start.journal_position(), EVENTS_PER_READ);
        let search = JournalSearch {
            filter,
            after_event_position: after,
            newest_first: false,
            include_superseded_events: true,
            limit,
        };
        let gaps = self.visible_gaps(&search.filter.visibility);
        if let Some(gap) = gaps.iter().find(|gap| is_gap_ahead(gap, after) && is_data_loss(gap) && !skip_gaps) {
            let first_page = self.journal.search(JournalSearch { limit: 1, ..search.clone() }).await?;
            if first_page
                .last_scanned_position
                .is_none_or(|first_page| first_page >= gap.from.next_event_position_min())
            {
                return Err(self.gap_error(gap).await?);
            }
        }
        let reported_gaps = gaps.into_iter().filter(|gap| is_gap_backfilled_for_reader(gap, Some(start))).collect();
        Ok(JournalEventStream { reader: self.clone(), start_cursor: start, search, skip_gaps, reported_gaps })
    }

    /// Returns a page of at most `limit` settlements, ordered by each settlement's last event.
    ///
    /// # Errors
    /// Fails with `PositionUnavailable` (error 308) if the cursor is not from this journal's history, or precedes a
    /// range of missing events that was not reported to the reader. Also fails if the desk is starting or behind the
    /// ledger.
    pub async fn read_page(&self, request: ReadRequest, newest_first: bool, limit: usize) -> Result<ReadPage, Problem> {
        let ReadRequest { filter, after_cursor: position, skip_gaps } = request;
        self.check_cursor(&filter.visibility, position.unwrap_or(JournalCursor::Start)).await?;
        let (after, warning) =
            (position.and_then(JournalCursor::journal_position), self.follower.staleness_warning().await);
        let warning = warning.or_else(|| self.missing_credentials_warning(&filter.visibility));
        let search = JournalSearch {
            filter: filter.clone(),
            after_event_position: after,
            newest_first,
            include_superseded_events: false,
            limit,
        };
        let page = self.journal.search(search).await?;
        let is_in_remaining_range = |gap: &JournalGap| match newest_first {
            true => after.is_none_or(|after| gap.from.next_event_position_min() < after),
            false => is_gap_ahead(gap, after),
        };
        let mut gaps = Vec::new();
        let (all, first) = (self.visible_gaps(&filter.visibility), position.filter(|_| !newest_first));
        for gap in all.iter().filter(|gap| {
            is_in_remaining_range(gap) && may_hide_results(gap, &filter) && !is_gap_backfilled_for_reader(gap, first)
        }) {
            let is_acknowledged = skip_gaps || matches!(position, None | Some(JournalCursor::AfterPage(..)));
            if is_data_loss(gap) && !is_acknowledged && !newest_first {
                return Err(self.gap_error(gap).await?);
            }
            gaps.push(self.gap_view(&filter.visibility, gap).await?);
        }
        let end = match page.last_scanned_position.filter(|_| page.has_more) {
            Some(end) => self.journal.event_at(end).await?,
            None => None,
        };
        let next = end.map(|end| match all.iter().any(is_in_remaining_range) {
            true => JournalCursor::AfterPage(end.journal_position, cursor_hash_for_event(&end)),
            false => JournalCursor::from_record(&end),
        });
        let records = match &filter.amount {
            Some(amount) => self.filter_by_amount(page.records, amount).await?,
            None => page.records,
        };
        Ok(ReadPage { records, next_cursor: next, gaps, warning })
    }

    /// Keeps only the records that match the amount exactly, given each asset's decimals.
    async fn filter_by_amount(
        &self,
        mut found: Vec<SettlementRecord>,
        amount: &AmountFilter,
    ) -> Result<Vec<SettlementRecord>, Problem> {
        let legs = found.iter().flat_map(|record| &record.legs);
        let assets = legs.filter(|leg| amount.may_match(leg)).map(|leg| leg.asset).collect();
        let decimals = self.assets.decimals(assets).await?;
        found.retain(|record| {
            record
                .legs
                .iter()
                .any(|leg| amount.may_match(leg) && amount.matches_exactly(leg, decimals.for_asset(&leg.asset)))
        });
        Ok(found)
    }

    /// Finds the settlement whose event is at `position`, and returns its most recent events, oldest first. The result
    /// is never empty.
    ///
    /// # Errors
    /// Fails if the journal has no such event, or cannot be read.
    pub async fn settlement_history(
        &self,
        visibility: &Visibility,
        position: JournalCursor,
    ) -> Result<Vec<SettlementRecord>, Problem> {
        let events = match position {
            JournalCursor::LegacyPosition(journal_position) => {
                self.journal.settlement_history_at(journal_position).await?
            }
            JournalCursor::AfterEvent(journal_position, _)
                if self.is_known_cursor(position, journal_position).await? =>
            {
                self.journal.settlement_history_at(journal_position).await?
            }
            JournalCursor::Start
            | JournalCursor::AfterEvent(..)
            | JournalCursor::AfterPage(..)
            | JournalCursor::BetweenEvents(..) => Vec::new(),
        };
        let absent = || Problem::not_found("settlement at the position", position.to_string());
        Some(events).filter(|events| events.iter().any(|event| visibility.can_see(event))).ok_or_else(absent)
    }

    /// Returns the journal gaps (ranges of missing events) that affect the caller's parties. The gaps of other parties
    /// are omitted, because the journal still contains every event that involves the caller.
    fn visible_gaps(&self, visibility: &Visibility) -> Vec<JournalGap> {
        let concerns =
            |gap: &&JournalGap| !visibility.is_scoped() || gap.parties.iter().any(|it| visibility.includes_party(it));
        self.journal.gaps().iter().filter(concerns).cloned().collect()
    }

    /// Returns the cursor at the end of the journal, after every event and every range of missing events.
    async fn end_cursor(&self) -> Result<JournalCursor, Problem> {
        let last_event = self.journal.last_event().await?;
        let gaps = self.journal.gaps();
        let later_gaps = gaps
            .iter()
            .filter(|gap| is_gap_ahead(gap, last_event.as_ref().map(|last_event| last_event.journal_position)));
        match later_gaps.max_by_key(|gap| gap.until.sequence) {
            Some(gap) => self.gap_end_cursor(gap).await,
            None => Ok(last_event.as_ref().map_or(JournalCursor::Start, JournalCursor::from_record)),
        }
    }

    /// Refuses a cursor that is not known to belong to the journal's history.
    async fn check_cursor(&self, visibility: &Visibility, position: JournalCursor) -> Result<(), Problem> {
        if !*self.is_desk_started.borrow() {
            return Err(Problem::new(ProblemKind::Starting, "the desk is catching up with the ledger"));
        }
        // Accept the start cursor without checks, and also the legacy cursor 0, which means the beginning too.
        let Some(journal_position) =
            position.journal_position().filter(|_| position != JournalCursor::LegacyPosition(0))
        else {
            return Ok(());
        };
        if self.is_known_cursor(position, journal_position).await? {
            return Ok(());
        }
        // Catch up with the ledger and check again, because the cursor may come from another desk that is further
        // ahead.
        self.follower.wait_until_caught_up().await?;
        if self.is_known_cursor(position, journal_position).await? {
            return Ok(());
        }
        let gaps = self.visible_gaps(visibility);
        let mut unfilled_gaps = gaps.iter().filter(|gap| gap.cause != GapCause::AddedPast);
        if let Some(gap) = unfilled_gaps.find(|gap| {
            (gap.from.next_event_position_min()..gap.until.next_event_position_min()).contains(&journal_position)
        }) {
            let message = format!(
                "this cursor cannot be verified, because the desk may be missing events until batch {}: {}. Query a \
                 desk that has them. Alternatively, reconcile up to {}, allowing for a possible restore, and \
                 resume after {} with skip_gaps=true",
                gap.until.batch,
                gap.cause.description(),
                format_rfc3339(gap.until.time),
                self.cursor_at(journal_position).await?
            );
            return Err(Problem {
                earliest_batch: Some(gap.until.batch),
                ..position_unavailable_error("gap", message)
            });
        }
        let Some(event) = self
            .journal
            .event_at(journal_position)
            .await?
            .filter(|event| matches!(position, JournalCursor::LegacyPosition(_)) && visibility.can_see(event))
        else {
            let message = "this desk does not recognise the cursor. Either the ledger has been restored from a backup or \
                recreated, or the cursor is from a desk with different keys. The last events that you read may \
                have been rolled back. Resume after your newest cursor that this desk accepts, or after `start`, \
                and reconcile your records";
            return Err(position_unavailable_error("other-history", message.to_owned()));
        };
        let message = format!(
            "this cursor is from an earlier version and does not identify its history. At this desk it points to \
             transaction {} at {}. If that is the last transaction that you read, resume after {}; otherwise \
             resume after `start`",
            event.transaction,
            format_rfc3339(event.time),
            JournalCursor::from_record(&event)
        );
        Err(position_unavailable_error("unchecked", message))
    }

    async fn is_known_cursor(&self, position: JournalCursor, journal_position: u64) -> Result<bool, Problem> {
        Ok(match position {
            JournalCursor::Start => true,
            _ if is_injected(InjectedBug::ForeignCursorAccepted) => true,
            JournalCursor::AfterEvent(_, tag) | JournalCursor::AfterPage(_, tag) => {
                self.journal.event_at(journal_position).await?.is_some_and(|event| cursor_hash_for_event(&event) == tag)
            }
            JournalCursor::BetweenEvents(_, tag) => {
                journal_position < self.follower.unread_event_position_min()
                    && self.journal.shares_history_with_incarnation(tag, journal_position).await?
            }
            JournalCursor::LegacyPosition(_) => {
                self.journal.legacy_cursor_end_position().await?.is_some_and(|until| journal_position < until)
                    && self.journal.event_at(journal_position).await?.is_some()
            }
        })
    }

    /// Returns a warning if settlements may be missing because the desk has no read credential for some parties.
    pub fn missing_credentials_warning(&self, visibility: &Visibility) -> Option<String> {
        let (book, unreadable) = (self.names.address_book(), self.names.unreadable_parties());
        let names: Vec<String> =
            unreadable.iter().filter(|it| visibility.includes_party(it)).map(|it| book.party_text(it)).collect();
        (!names.is_empty()).then(|| {
            format!(
                "settlements may be missing: the ledger is private, and the desk has no valid read credential for {}",
                names.join(", ")
            )
        })
    }

    async fn gap_end_cursor(&self, gap: &JournalGap) -> Result<JournalCursor, Problem> {
        self.cursor_at(gap.until.next_event_position_min().saturating_sub(1)).await
    }

    async fn cursor_at(&self, journal_position: u64) -> Result<JournalCursor, Problem> {
        Ok(JournalCursor::BetweenEvents(
            journal_position,
            self.journal.incarnation().await?.map(|incarnation| incarnation.short_hash()).unwrap_or_default(),
        ))
    }

    async fn gap_view(&self, visibility: &Visibility, gap: &JournalGap) -> Result<GapView, Problem> {
        let (end, book) = (self.gap_end_cursor(gap).await?, self.names.address_book());
        Ok(GapView {
            cause: gap.cause,
            from_batch: gap.from.batch,
            until_batch: gap.until.batch,
            since: Some(gap.from.time).filter(|time| *time != LogTime::ZERO).map(format_rfc3339),
            until: format_rfc3339(gap.until.time),
            parties: gap
                .parties
                .iter()
                .filter(|party| visibility.includes_party(party))
                .map(|party| book.party_text(party))
                .collect(),
            end: end.to_string(),
        })
    }

    async fn gap_error(&self, gap: &JournalGap) -> Result<Problem, Problem> {
        let GapView { from_batch, until_batch, until, end, .. } = self.gap_view(&Visibility::ALL, gap).await?;
        let message = format!(
            "this desk may be missing events from batch {from_batch} until batch {until_batch} ({until}): {}. Query \
             a desk that has them. Alternatively, reconcile that period and resume after {end}, or with \
             skip_gaps=true",
            gap.cause.description()
        );
        Ok(Problem { earliest_batch: Some(until_batch), ..position_unavailable_error("gap", message) })
    }
}

impl JournalEventStream {
    /// Returns the cursor at which the stream started. A reader that is disconnected before its first event resumes
    /// from there.
    pub const fn start_cursor(&self) -> JournalCursor {
        self.start_cursor
    }

    /// Waits for the next events. Cancel-safe.
    ///
    /// # Errors
    /// Fails with `PositionUnavailable` (error 308) at a range of missing events, unless the reader asked to skip such
    /// ranges. Also fails if the desk has stopped following this ledger, or the journal fails.
    pub async fn next(&mut self) -> Result<EventStreamItem, Problem> {
        let (journal, mut reached) = (&self.reader.journal, self.reader.follower.watch_last_written_batch());
        loop {
            let mut page = journal.search(self.search.clone()).await?;
            // Read the list of journal gaps (ranges of missing events) after the events. A gap is recorded before any
            // later event, so this order cannot overlook one.
            let gaps = self.reader.visible_gaps(&self.search.filter.visibility);
            let gap = gaps
                .iter()
                .find(|gap| is_gap_ahead(gap, self.search.after_event_position) && !self.reported_gaps.contains(gap));
            let reached_gap = gap
                .filter(|gap| !page.has_more || page.last_scanned_position >= Some(gap.from.next_event_position_min()));
            if let Some(gap) = reached_gap {
                page.records.retain(|record| record.journal_position < gap.from.next_event_position_min());
                page.last_scanned_position = page.records.last().map(|last| last.journal_position);
            }
            self.search.after_event_position = page.last_scanned_position.or(self.search.after_event_position);
            if !page.records.is_empty() {
                return Ok(EventStreamItem::Events(page.records));
            }
            match reached_gap {
                Some(gap) if is_data_loss(gap) && !self.skip_gaps => return Err(self.reader.gap_error(gap).await?),
                Some(gap) => {
                    let view = self.reader.gap_view(&self.search.filter.visibility, gap).await?;
                    self.reported_gaps.push(gap.clone());
                    return Ok(EventStreamItem::Gap(view));
                }
                None if page.has_more => {}
                None => drop(reached.changed().await),
            }
        }
    }
}

/// Whether any part of `gap` comes after the position `after`.
fn is_gap_ahead(gap: &JournalGap, after: Option<u64>) -> bool {
    after.is_none_or(|after| after.saturating_add(1) < gap.until.next_event_position_min())
        && !is_injected(InjectedBug::EventGapUnreported)
}

/// Whether `gap` represents lost data: events that the desk should have delivered, but that the ledger pruned before
/// the desk read them.
const fn is_data_loss(gap: &JournalGap) -> bool {
    matches!(gap.cause, GapCause::NewJournal | GapCause::Pause)
}

/// Whether the reader receives all events in `gap`. This is the case if the missing events have been backfilled, and
/// the reader started at the beginning of the journal.
fn is_gap_backfilled_for_reader(gap: &JournalGap, position: Option<JournalCursor>) -> bool {
    let from_first = matches!(
        position,
        None | Some(JournalCursor::Start | JournalCursor::LegacyPosition(0) | JournalCursor::AfterPage(..))
    );
    gap.cause == GapCause::AddedPast && from_first
}

/// Whether the events missing in `gap` could affect a listing with this filter. Open proposals are not lost, because
/// they are recovered from the ledger's state, but their references are.
fn may_hide_results(gap: &JournalGap, filter: &SettlementFilter) -> bool {
    let SettlementFilter {
        status,
        reference,
        reference_substring: reference_part,
        start_time: since,
        end_time: until,
        ..
    } = filter;
    let needs_references = reference.is_some() || reference_part.is_some();
    let is_complete = *status == Some(SettlementStatus::Open) && !needs_references && since.or(*until).is_none();
    !is_complete && since.is_none_or(|since| since <= gap.until.time) && until.is_none_or(|until| until > gap.from.time)
}

pub(super) fn position_unavailable_error(reason: &str, message: String) -> Problem {
    let resource = Some((CURSOR_ERROR_RESOURCE_KIND.to_owned(), reason.to_owned()));
    Problem { resource, ..Problem::new(ProblemKind::PositionUnavailable, message) }
}
