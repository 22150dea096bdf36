//! Account statements: a party's balances at any point in time, and every movement in a period.
//!
//! ```text
//! the ledger's updates ─► recorder ─► movements, named by the journal's events ─► store ─► statement, as of a signed head
//! ```
//! Invariants:
//! 1. Opening balances plus movements equal closing balances, for both free and locked funds. The balances are stored
//!    separately from the movements, and a statement that does not add up is refused.
//! 2. At its head, a statement's closing balances equal the holdings on the ledger.
//! 3. History that the ledger pruned before it was recorded is a gap, whose net change is one movement. No statement
//!    starts or ends inside a gap.
//! 4. A statement's cost depends on its movements and the party's assets, not on the length of the history.
//!
//! A point in time is a log time, and precedes all batches that have that log time.
//!
//! This module deliberately knows nothing about time zones, and takes no part in executing instructions.

mod movement;
mod store;
mod recorder;

use std::sync::Arc;
use std::time::Duration;

use client::{Client, Consistency};
use injected_bugs::{InjectedBug, is_injected};
use ledger::{LogTime, Party, SignedHead};
use proto::{Problem, ProblemKind};
use tokio::time::{sleep, timeout};

use super::calendar::Calendar;
use crate::history::follower::LedgerFollower;
use crate::history::holdings::Holdings;
use crate::history::journal::Journal;
use crate::history::names::NameRegistry;
use crate::model::record::format_rfc3339;
use crate::model::visibility::Visibility;

pub use ledger::books::{AssetBalance, AssetBalances, MinorUnits};
pub use movement::{Movement, MovementKind, Posting};
use recorder::{MovementRecorder, RecordingStart};
pub use store::MovementGap;
pub(crate) use store::MovementStore;
use store::{HistoryBoundary, MovementTables};

/// The maximum number of balance movements in one statement, which is built in memory. A statement may exceed the limit
/// to keep the movements of one millisecond together.
const MOVEMENTS_MAX: usize = 100_000;
/// How long a statement request waits for the latest balance movements to be recorded.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How many times a statement request polls for a ledger head that a majority of voters has signed. Nodes sign each
/// other's heads five times a second.
const SIGNED_HEAD_POLLS_MAX: u32 = 10;
const SIGNED_HEAD_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A request for a statement. If `from` equals `to`, the statement has only the balances at that time.
#[derive(Debug, Clone)]
pub struct StatementRequest {
    /// The party that the statement is for. The desk must be recording this party's movements.
    pub party: Party,
    /// The inclusive start of the period. `None` means the beginning of the ledger.
    pub from: Option<LogTime>,
    /// The exclusive end of the period. `None`, or a future time, means now.
    pub to: Option<LogTime>,
    /// The approximate number of movements after which the statement is split into parts. If `None`, an overlong
    /// statement is refused.
    pub limit: Option<usize>,
    /// Whether to shorten a period that begins or ends in a gap (history pruned before the desk recorded it), instead
    /// of refusing the request.
    pub skip_gaps: bool,
}

impl StatementRequest {
    /// Requests all movements of a party in a period.
    pub const fn for_period(party: Party, from: Option<LogTime>, to: Option<LogTime>) -> Self {
        Self { party, from, to, limit: None, skip_gaps: false }
    }

    /// Requests a party's balances at `time`, or now if `time` is `None`.
    pub fn balances_at(party: Party, time: Option<LogTime>) -> Self {
        Self::for_period(party, Some(time.unwrap_or(LogTime::from_unix_millis(u64::MAX))), time)
    }
}

/// A party's opening and closing balances for a period, and all movements in between.
#[derive(Debug, Clone)]
pub struct Statement {
    /// The party that the statement is for.
    pub party: Party,
    /// The time of the opening balances.
    pub from: LogTime,
    /// The time of the closing balances.
    pub to: LogTime,
    /// The end of the whole requested period. It is later than `to` if the statement was split and more parts follow.
    pub period_end: LogTime,
    /// The signed head as of which the statement is valid. It covers everything acknowledged before the request.
    pub head: SignedHead,
    /// The party's balances at `from`.
    pub opening_balances: AssetBalances,
    /// The period's postings, in log order.
    pub postings: Vec<Posting>,
    /// The party's balances at `to`.
    pub closing_balances: AssetBalances,
    /// The parts of the requested period that the ledger pruned before the desk had recorded their movements.
    pub gaps: Vec<MovementGap>,
    /// Whether the statement was cut short by its limit. The next part starts at `to`.
    pub has_more: bool,
}

impl Statement {
    /// Whether log time has passed the end of the statement, so that no later batch can add a movement.
    pub fn is_final(&self) -> bool {
        self.head.head.log_time >= self.to
    }

    /// Returns all balance movements in log order, each with the posting that contains it.
    pub fn movements(&self) -> impl Iterator<Item = (&Posting, &Movement)> {
        self.postings.iter().flat_map(|posting| posting.movements.iter().map(move |movement| (posting, movement)))
    }

    fn is_balanced(&self) -> bool {
        let mut balances = self.opening_balances.clone();
        self.movements()
            .for_each(|(_, movement)| ledger::books::add_to_balance(&mut balances, movement.asset, movement.change));
        balances == self.closing_balances
    }

    /// Converts a log time to a position in the ledger's history, no later than the statement's ledger head.
    fn boundary_at(&self, time: LogTime) -> HistoryBoundary {
        HistoryBoundary::from_time(time).min(HistoryBoundary(self.head.head.log_time, self.head.head.size))
    }

    /// Shortens the period so that neither end is inside a gap in the recorded history. Without `skip_gaps`, refuses
    /// such a period instead.
    fn trim_period_to_avoid_gaps(&mut self, skip_gaps: bool) -> Result<(), Problem> {
        let Some(blocking_gap) = self.gaps.iter().find(|gap| gap.covers(self.from) || gap.covers(self.to)) else {
            return Ok(());
        };
        let (mut from, mut to) = (self.from, self.to);
        for gap in &self.gaps {
            from = if gap.covers(from) { gap.until.time.plus_millis(1) } else { from };
        }
        for gap in self.gaps.iter().rev() {
            to = if gap.covers(to) { gap.from.time } else { to };
        }
        if skip_gaps && from <= to {
            (self.from, self.to, self.period_end) = (from, to, to);
            return Ok(());
        }
        let earlier = (blocking_gap.from.time > LogTime::ZERO)
            .then(|| format!("up to {}, or ", format_rfc3339(blocking_gap.from.time)));
        let reason = format!(
            "the balances at that time are not known: the ledger pruned batches {} to {} before this desk had read \
             them. Specify times {}from {} onwards, or query a desk that has them",
            blocking_gap.from.batch,
            blocking_gap.until.batch - 1,
            earlier.unwrap_or_default(),
            format_rfc3339(blocking_gap.until.time.plus_millis(1)),
        );
        Err(Problem {
            resource: Some(("moment".to_owned(), "gap".to_owned())),
            earliest_batch: Some(blocking_gap.until.batch),
            ..Problem::new(ProblemKind::PositionUnavailable, reason)
        })
    }

    /// Loads the balances and the movements. A statement that exceeds `limit` is cut at a millisecond boundary, so that
    /// the remainder can be requested by its start time.
    fn load(&mut self, tables: &MovementTables<'_>, limit: usize) -> rusqlite::Result<()> {
        let (mut postings, mut count, mut end) = (Vec::<Posting>::new(), 0, None);
        tables.visit_postings(&self.party, (self.boundary_at(self.from), self.boundary_at(self.to)), |posting| {
            let is_later = postings.last().is_some_and(|last| last.time < posting.time);
            if count >= limit && is_later && !self.gaps.iter().any(|gap| gap.covers(posting.time)) {
                end = Some(posting.time);
                return false;
            }
            count += posting.movements.len();
            postings.push(posting);
            true
        })?;
        (self.to, self.has_more) = (end.unwrap_or(self.to), end.is_some());
        self.gaps.retain(|gap| end.is_none_or(|end| gap.from.time < end));
        let (from, to) = (self.boundary_at(self.from), self.boundary_at(self.to));
        for gap in self.gaps.iter().filter(|gap| {
            from < HistoryBoundary::from_point(&gap.until) && HistoryBoundary::from_point(&gap.until) <= to
        }) {
            let sums = gap.net_change.iter().flatten();
            let movements: Vec<Movement> =
                sums.map(|(asset, change)| Movement::without_event(MovementKind::Gap, *asset, *change)).collect();
            if !movements.is_empty() {
                let (time, sequence, batch) = (gap.until.time, gap.until.sequence, gap.until.batch);
                let index = postings.partition_point(|posting| posting.sequence < sequence);
                postings.insert(index, Posting { time, sequence, batch, transaction: None, movements });
            }
        }
        (self.opening_balances, self.closing_balances) =
            (tables.balances(&self.party, from)?, tables.balances(&self.party, to)?);
        self.postings = postings;
        Ok(())
    }
}

/// Records the movements of the desk's parties, and generates statements from them.
#[derive(Debug)]
pub struct StatementService {
    client: Client,
    journal: Arc<Journal>,
    names: Arc<NameRegistry>,
    follower: Arc<LedgerFollower>,
    calendar: Arc<Calendar>,
    recorder: MovementRecorder,
}

impl StatementService {
    pub(crate) fn new(
        client: &Client,
        journal: &Arc<Journal>,
        names: &Arc<NameRegistry>,
        follower: &Arc<LedgerFollower>,
        holdings: &Arc<Holdings>,
        calendar: &Arc<Calendar>,
        store: MovementStore,
    ) -> Self {
        Self {
            client: client.clone(),
            journal: Arc::clone(journal),
            names: Arc::clone(names),
            follower: Arc::clone(follower),
            calendar: Arc::clone(calendar),
            recorder: MovementRecorder::new(client, journal, names, follower, holdings, store),
        }
    }

    /// Generates a statement.
    ///
    /// # Errors
    /// Fails if the caller may not see the party, the desk does not follow the party, the period is too long, no node
    /// responds, or the desk is behind the ledger. Fails with error 308 if the period starts or ends in a gap.
    pub async fn generate(&self, visibility: &Visibility, request: StatementRequest) -> Result<Statement, Problem> {
        let StatementRequest { party, from, to, limit, skip_gaps } = request;
        self.check_party_readable(visibility, &party)?;
        if from.zip(to).is_some_and(|(from, to)| to < from) {
            return Err(Problem::bad_request("to", "is before `from`"));
        }
        if let Some(to) = to.filter(|to| *to > self.calendar.ledger_time()) {
            // Advance log time so that a past period becomes final. If that fails, the statement is marked as not
            // final.
            drop(self.calendar.calibrate().await);
            drop(self.calendar.advance_log_time_to(to).await);
        }
        drop(self.calendar.refresh_today().await);
        let head = self.signed_head().await?;
        self.wait_until_recorded(head.head.batch, &party).await?;
        let now = self.calendar.corrected_local_time().max(head.head.log_time.plus_millis(1));
        let to = to.map_or(now, |to| to.min(now));
        let from = from.unwrap_or(LogTime::ZERO).min(to);
        let (opening, postings, closing, gaps) = Default::default();
        let mut statement = Statement {
            party,
            from,
            to,
            period_end: to,
            head,
            opening_balances: opening,
            postings,
            closing_balances: closing,
            gaps,
            has_more: false,
        };
        let read = self.recorder.store.run(move |tables| {
            let batch = statement.head.head.batch;
            if !tables.knows_balances_after_batch(&party, batch)? {
                let reason =
                    "the ledger was pruned or restored while the statement was being generated: retry the request";
                return Ok(Err(Problem::new(ProblemKind::StaleRead, reason)));
            }
            statement.gaps = tables.gaps(&party)?;
            statement.gaps.retain(|gap| gap.from.batch <= batch && gap.from.time < to && from <= gap.until.time);
            if let Err(refusal) = statement.trim_period_to_avoid_gaps(skip_gaps) {
                return Ok(Err(refusal));
            }
            statement.load(tables, limit.unwrap_or(MOVEMENTS_MAX).min(MOVEMENTS_MAX)).map(|()| Ok(statement))
        });
        let mut statement = read.await??;
        self.journal.check_continuity_verified()?;
        if statement.has_more && limit.is_none() {
            let reason = format!(
                "the statement would have more than {MOVEMENTS_MAX} movements: end it at {}, and begin the next \
                 statement there",
                format_rfc3339(statement.to)
            );
            return Err(Problem::bad_request("to", reason));
        }
        if !statement.is_balanced() {
            let reason =
                "the movements do not add up to the balances, so movements.sqlite is corrupt: restore it from a backup";
            return Err(Problem::new(ProblemKind::Internal, reason));
        }
        if is_injected(InjectedBug::StatementOmitsMovements) {
            statement
                .postings
                .iter_mut()
                .for_each(|posting| posting.movements.retain(|moved| moved.event_position.is_some()));
        }
        Ok(statement)
    }

    /// Waits until the movements of all batches in the journal are recorded. Used when the desk is about to stop.
    pub async fn wait_until_all_recorded(&self) {
        self.recorder.wait_until_recorded(self.follower.last_written_batch(), None).await;
    }

    /// Captures the ledger head and the parties from which the recording of movements starts. Call this before the desk
    /// accepts instructions.
    pub(crate) async fn capture_recording_start(&self) -> RecordingStart {
        self.recorder.capture_recording_start().await
    }

    pub(crate) async fn run_recorder(&self, start: RecordingStart) -> ! {
        self.recorder.run(start).await
    }

    fn check_party_readable(&self, visibility: &Visibility, party: &Party) -> Result<(), Problem> {
        if !visibility.includes_party(party) {
            return Err(Problem::new(ProblemKind::Forbidden, "the caller sees only its own parties"));
        }
        if !self.names.is_followed(party) {
            let reason = format!(
                "the desk does not record movements for {}. It records them only for its own parties, and for \
                 parties added through POST /v1/parties with \"follow\": true",
                self.names.address_book().party_text(party)
            );
            return Err(Problem::new(ProblemKind::NotFound, reason));
        }
        self.names.check_readable(party)
    }

    /// Returns a head that covers everything acknowledged before the call. Waits briefly for a majority's signatures,
    /// because the newest head is signed only by the node that reports it.
    async fn signed_head(&self) -> Result<SignedHead, Problem> {
        let newest = self.client.head(Consistency::Linearizable).await?;
        let voters = self.client.cluster().await?.members.iter().filter(|member| member.voter).count();
        let has_majority = |signed: &SignedHead| signed.signatures.len() > voters / 2;
        for _ in (0..SIGNED_HEAD_POLLS_MAX).filter(|_| !has_majority(&newest) && newest.head.batch > 0) {
            sleep(SIGNED_HEAD_POLL_INTERVAL).await;
            let signed = self.client.head(Consistency::Local).await?;
            if signed.head.batch >= newest.head.batch && has_majority(&signed) {
                return Ok(signed);
            }
        }
        Ok(newest)
    }

    async fn wait_until_recorded(&self, batch: u64, party: &Party) -> Result<(), Problem> {
        self.journal.check_continuity_verified()?;
        timeout(CATCH_UP_TIMEOUT, self.recorder.wait_until_recorded(batch, Some(party))).await.map_err(|_elapsed| {
            let cause =
                self.recorder.status.borrow().last_error.as_ref().map(|problem| format!(" ({})", problem.message));
            let reason =
                format!("the desk is still reading the party's movements{}: retry later", cause.unwrap_or_default());
            Problem::new(ProblemKind::StaleRead, reason)
        })
    }
}
