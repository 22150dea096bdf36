//! Statements: a party's balances at any moment, and every movement between two moments.
//!
//! ```text
//! the ledger's updates ─► recorder ─► movements, named by the journal's events ─► store ─► statement, as of a signed head
//! ```
//! Invariants:
//! 1. Opening plus movements is closing, in free and in locked funds. The balances are stored apart from the movements, and a
//!    statement that does not add up is refused.
//! 2. At its head, a statement's closing balances are what the ledger holds.
//! 3. What the ledger has pruned before it was recorded is a gap, whose sum is a movement. No statement begins or ends inside one.
//! 4. A statement's cost follows its movements and the party's assets, not the history.
//!
//! A moment is a log time, and comes before all batches that have this time.
//!
//! Deliberately absent: time zones, and any part in carrying out an instruction.

mod movement;
mod store;
mod recorder;

use std::sync::Arc;
use std::time::Duration;

use client::{Client, Consistency};
use flaws::{Flaw, is_planted};
use ledger::{LogTime, Party, SignedHead};
use proto::{Problem, ProblemKind};
use tokio::time::{sleep, timeout};

use super::calendar::Calendar;
use crate::history::follower::Follower;
use crate::history::holdings::Holdings;
use crate::history::journal::Journal;
use crate::history::names::Names;
use crate::model::record::time_text;
use crate::model::sight::Sight;

pub use ledger::books::{AssetBalance, AssetBalances, MinorUnits};
pub use movement::{Movement, MovementKind, Posting};
use recorder::{Recorder, RecordingStart};
pub use store::MovementGap;
pub(crate) use store::MovementStore;
use store::{Cut, MovementTables};

/// The most movements in one statement, give or take those of a millisecond. It is made in memory.
const MOVEMENTS_MAX: usize = 100_000;
/// How long a statement waits for the recorder.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Nodes sign each other's heads five times a second. A statement waits this often and this long for a majority's signatures.
const SIGNATURE_ATTEMPTS: u32 = 10;
const SIGNATURE_PAUSE: Duration = Duration::from_millis(100);

/// Which statement to make. With the same moment twice, it has only the balances of that moment.
#[derive(Debug, Clone)]
pub struct StatementRequest {
    /// A party that the desk follows.
    pub party: Party,
    /// Movements at this time or later. `None` is the ledger's beginning.
    pub from: Option<LogTime>,
    /// Movements before this time. `None`, or a time to come, is now.
    pub to: Option<LogTime>,
    /// With it, the statement ends after about so many movements, and says where to go on. Without it, one that is too long is refused.
    pub limit: Option<usize>,
    /// Whether a period that begins or ends in a gap is shortened, instead of being refused.
    pub skip_gaps: bool,
}

impl StatementRequest {
    /// All movements of a party between two moments.
    pub const fn between(party: Party, from: Option<LogTime>, to: Option<LogTime>) -> Self {
        Self { party, from, to, limit: None, skip_gaps: false }
    }

    /// A party's balances at a moment; with `None`, now.
    pub fn at(party: Party, moment: Option<LogTime>) -> Self {
        Self::between(party, Some(moment.unwrap_or(LogTime::from_unix_millis(u64::MAX))), moment)
    }
}

/// What a party held at two moments, and all that has moved between them.
#[derive(Debug, Clone)]
pub struct Statement {
    /// Whose it is.
    pub party: Party,
    /// The moment of the opening balances.
    pub from: LogTime,
    /// The moment of the closing balances.
    pub to: LogTime,
    /// The end of the whole period. It is after `to` if more parts follow.
    pub period_end: LogTime,
    /// The ledger that it holds for. It has everything that was acknowledged before the statement was asked for.
    pub head: SignedHead,
    /// What the party held at `from`.
    pub opening: AssetBalances,
    /// In the ledger's order.
    pub postings: Vec<Posting>,
    /// What the party held at `to`.
    pub closing: AssetBalances,
    /// The gaps in the period that was asked for.
    pub gaps: Vec<MovementGap>,
    /// Whether it has ended early for its limit. The next part begins at `to`.
    pub has_more: bool,
}

impl Statement {
    /// Whether the ledger's time has passed its end, so that no later batch can add a movement to it.
    pub fn is_final(&self) -> bool {
        self.head.head.log_time >= self.to
    }

    /// All movements in their order, each with its posting.
    pub fn movements(&self) -> impl Iterator<Item = (&Posting, &Movement)> {
        self.postings.iter().flat_map(|posting| posting.movements.iter().map(move |movement| (posting, movement)))
    }

    fn adds_up(&self) -> bool {
        let mut balances = self.opening.clone();
        self.movements()
            .for_each(|(_, movement)| ledger::books::add_to(&mut balances, movement.asset, movement.change));
        balances == self.closing
    }

    /// Where a moment is in the history up to its head.
    fn cut(&self, moment: LogTime) -> Cut {
        Cut::at(moment).min(Cut(self.head.head.log_time, self.head.head.size))
    }

    /// Moves both ends out of gaps, or refuses them.
    fn leave_gaps(&mut self, skip_gaps: bool) -> Result<(), Problem> {
        let Some(hit) = self.gaps.iter().find(|gap| gap.hides(self.from) || gap.hides(self.to)) else { return Ok(()) };
        let (mut from, mut to) = (self.from, self.to);
        for gap in &self.gaps {
            from = if gap.hides(from) { gap.until.time.plus_millis(1) } else { from };
        }
        for gap in self.gaps.iter().rev() {
            to = if gap.hides(to) { gap.from.time } else { to };
        }
        if skip_gaps && from <= to {
            (self.from, self.to, self.period_end) = (from, to, to);
            return Ok(());
        }
        let earlier = (hit.from.time > LogTime::ZERO).then(|| format!("up to {}, or ", time_text(hit.from.time)));
        let why = format!(
            "the balances at that time are not known: the ledger pruned batches {} to {} before this desk had read \
             them. Specify times {}from {} onwards, or query a desk that has them",
            hit.from.batch,
            hit.until.batch - 1,
            earlier.unwrap_or_default(),
            time_text(hit.until.time.plus_millis(1)),
        );
        Err(Problem {
            resource: Some(("moment".to_owned(), "gap".to_owned())),
            earliest_batch: Some(hit.until.batch),
            ..Problem::new(ProblemKind::PositionUnavailable, why)
        })
    }

    /// Reads the balances and the movements. A part ends between two milliseconds, so that the next can be asked for by its moment.
    fn fill(&mut self, tables: &MovementTables<'_>, limit: usize) -> rusqlite::Result<()> {
        let (mut postings, mut count, mut end) = (Vec::<Posting>::new(), 0, None);
        tables.postings(&self.party, (self.cut(self.from), self.cut(self.to)), |posting| {
            let is_later = postings.last().is_some_and(|last| last.time < posting.time);
            if count >= limit && is_later && !self.gaps.iter().any(|gap| gap.hides(posting.time)) {
                end = Some(posting.time);
                return false;
            }
            count += posting.movements.len();
            postings.push(posting);
            true
        })?;
        (self.to, self.has_more) = (end.unwrap_or(self.to), end.is_some());
        self.gaps.retain(|gap| end.is_none_or(|end| gap.from.time < end));
        let (from, to) = (self.cut(self.from), self.cut(self.to));
        for gap in self.gaps.iter().filter(|gap| from < Cut::of(&gap.until) && Cut::of(&gap.until) <= to) {
            let sums = gap.change.iter().flatten();
            let movements: Vec<Movement> =
                sums.map(|(asset, change)| Movement::without_event(MovementKind::Gap, *asset, *change)).collect();
            if !movements.is_empty() {
                let (time, sequence, batch) = (gap.until.time, gap.until.sequence, gap.until.batch);
                let place = postings.partition_point(|posting| posting.sequence < sequence);
                postings.insert(place, Posting { time, sequence, batch, transaction: None, movements });
            }
        }
        (self.opening, self.closing) = (tables.balances(&self.party, from)?, tables.balances(&self.party, to)?);
        self.postings = postings;
        Ok(())
    }
}

/// Records the movements of the desk's parties, and makes statements of them.
#[derive(Debug)]
pub struct Statements {
    client: Client,
    journal: Arc<Journal>,
    names: Arc<Names>,
    follower: Arc<Follower>,
    calendar: Arc<Calendar>,
    recorder: Recorder,
}

impl Statements {
    pub(crate) fn new(
        client: &Client,
        journal: &Arc<Journal>,
        names: &Arc<Names>,
        follower: &Arc<Follower>,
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
            recorder: Recorder::new(client, journal, names, follower, holdings, store),
        }
    }

    /// Makes a statement.
    ///
    /// # Errors
    /// If the caller does not see the party, or the desk does not follow it. If the period is too long, or with 308 if it begins or
    /// ends in a gap. If no node answers, or the desk is behind.
    pub async fn statement(&self, sight: &Sight, request: StatementRequest) -> Result<Statement, Problem> {
        let StatementRequest { party, from, to, limit, skip_gaps } = request;
        self.expect_followed(sight, &party)?;
        if from.zip(to).is_some_and(|(from, to)| to < from) {
            return Err(Problem::bad_request("to", "is before `from`"));
        }
        if let Some(to) = to.filter(|to| *to > self.calendar.ledger_time()) {
            // a period that is over becomes final. If that fails, the statement says that it is not
            drop(self.calendar.calibrate().await);
            drop(self.calendar.advance_to(to).await);
        }
        drop(self.calendar.refresh().await);
        let head = self.signed_head().await?;
        self.until_recorded(head.head.batch, &party).await?;
        let now = self.calendar.timestamp().max(head.head.log_time.plus_millis(1));
        let to = to.map_or(now, |to| to.min(now));
        let from = from.unwrap_or(LogTime::ZERO).min(to);
        let (opening, postings, closing, gaps) = Default::default();
        let mut statement =
            Statement { party, from, to, period_end: to, head, opening, postings, closing, gaps, has_more: false };
        let read = self.recorder.store.run(move |tables| {
            let batch = statement.head.head.batch;
            if !tables.knows(&party, batch)? {
                let why =
                    "the ledger was pruned or restored while the statement was being generated: retry the request";
                return Ok(Err(Problem::new(ProblemKind::StaleRead, why)));
            }
            statement.gaps = tables.gaps(&party)?;
            statement.gaps.retain(|gap| gap.from.batch <= batch && gap.from.time < to && from <= gap.until.time);
            if let Err(refusal) = statement.leave_gaps(skip_gaps) {
                return Ok(Err(refusal));
            }
            statement.fill(tables, limit.unwrap_or(MOVEMENTS_MAX).min(MOVEMENTS_MAX)).map(|()| Ok(statement))
        });
        let mut statement = read.await??;
        self.journal.expect_verified()?;
        if statement.has_more && limit.is_none() {
            let why = format!(
                "the statement would have more than {MOVEMENTS_MAX} movements: end it at {}, and begin the next \
                 statement there",
                time_text(statement.to)
            );
            return Err(Problem::bad_request("to", why));
        }
        if !statement.adds_up() {
            let why =
                "the movements do not add up to the balances, so movements.sqlite is corrupt: restore it from a backup";
            return Err(Problem::new(ProblemKind::Internal, why));
        }
        if is_planted(Flaw::StatementLacksMovements) {
            statement.postings.iter_mut().for_each(|posting| posting.movements.retain(|moved| moved.event.is_some()));
        }
        Ok(statement)
    }

    /// Records all that the journal has read, without a rest: for a desk that is about to stop.
    pub async fn record_all(&self) {
        self.recorder.until_recorded(self.follower.reached(), None).await;
    }

    /// Call it before the desk takes instructions.
    pub(crate) async fn start(&self) -> RecordingStart {
        self.recorder.start().await
    }

    pub(crate) async fn record_for_ever(&self, start: RecordingStart) -> ! {
        self.recorder.record_for_ever(start).await
    }

    fn expect_followed(&self, sight: &Sight, party: &Party) -> Result<(), Problem> {
        if !sight.includes(party) {
            return Err(Problem::new(ProblemKind::Forbidden, "the caller sees only its own parties"));
        }
        if !self.names.is_followed(party) {
            let why = format!(
                "the desk does not record movements for {}. It records them only for its own parties, and for \
                 parties added through POST /v1/parties with \"follow\": true",
                self.names.book().party_text(party)
            );
            return Err(Problem::new(ProblemKind::NotFound, why));
        }
        self.names.expect_readable(party)
    }

    /// A head with all that was acknowledged before the call. Only its own node has signed the very newest one.
    async fn signed_head(&self) -> Result<SignedHead, Problem> {
        let newest = self.client.head(Consistency::Linearizable).await?;
        let voters = self.client.cluster().await?.members.iter().filter(|member| member.voter).count();
        let has_majority = |signed: &SignedHead| signed.signatures.len() > voters / 2;
        for _ in (0..SIGNATURE_ATTEMPTS).filter(|_| !has_majority(&newest) && newest.head.batch > 0) {
            sleep(SIGNATURE_PAUSE).await;
            let signed = self.client.head(Consistency::Local).await?;
            if signed.head.batch >= newest.head.batch && has_majority(&signed) {
                return Ok(signed);
            }
        }
        Ok(newest)
    }

    async fn until_recorded(&self, batch: u64, party: &Party) -> Result<(), Problem> {
        self.journal.expect_verified()?;
        timeout(CATCH_UP_TIMEOUT, self.recorder.until_recorded(batch, Some(party))).await.map_err(|_elapsed| {
            let cause =
                self.recorder.recorded.borrow().problem.as_ref().map(|problem| format!(" ({})", problem.message));
            let why =
                format!("the desk is still reading the party's movements{}: retry later", cause.unwrap_or_default());
            Problem::new(ProblemKind::StaleRead, why)
        })
    }
}
