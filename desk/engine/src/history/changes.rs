//! Serves the SDK's change events and balances, with its cursors. They come from the nodes, and not from the journal.
//!
//! Invariant: a page has the changes of every party that the desk had at the page's cursor.

mod view;

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use client::Client;
use client::internal::{PARTIES_MAX, ledger_over};
use client::settle::{self, Cursor, ErrorKind, Event, Events, Ledger};
use ledger::Party;
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use serde::Serialize;
use tokio::time::{Instant, timeout_at};
use utoipa::ToSchema;

use crate::history::follower::LedgerFollower;
use crate::history::names::NameRegistry;
use crate::history::reader::position_unavailable_error;
use crate::model::visibility::Visibility;

pub use view::ChangeView;
use view::PartyBalanceView;

/// The number of streams that stay open between requests, which saves a subscription for each page.
const IDLE_STREAMS_MAX: usize = 32;
/// How long a request reads a backlog before it responds with the progress made so far.
const BACKLOG_TIME_MAX: Duration = Duration::from_secs(10);

/// The parties and the range of a request for changes.
#[derive(Debug)]
pub struct ChangesRequest {
    /// The party to follow, or `None` for all of the desk's parties that the caller may see.
    pub party: Option<Party>,
    /// The cursor to resume after, or `None` for the first batch.
    pub after: Option<Cursor>,
    /// The cursor at which to end.
    pub until: Option<Cursor>,
    /// The maximum number of changes.
    pub limit: usize,
    /// How long to wait if there is no change.
    pub wait: Duration,
}

/// A page of changes, in log order.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Changes)]
pub struct ChangePage {
    changes: Vec<ChangeView>,
    /// The `after` value for the next page. It also advances when the page is empty, so always store it. Null until the
    /// ledger has a batch.
    cursor: Option<String>,
    /// Whether the page reaches `until`, or else the end that the log had when the request arrived.
    is_end: bool,
}

/// The balances of parties at one position in the log.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = BalancesAtCursor)]
pub struct BalanceSheet {
    /// The position of the balances. The changes after it lead to all later balances.
    cursor: String,
    balances: Vec<PartyBalanceView>,
}

/// Reads changes and balances through the SDK.
#[derive(Debug)]
pub struct ChangeReader {
    client: Client,
    names: Arc<NameRegistry>,
    /// A party without events, which stands in for an empty set of parties.
    placeholder_party: Party,
    ledger: OnceLock<Ledger>,
    idle_streams: Mutex<VecDeque<ChangeStream>>,
}

#[derive(Debug)]
struct ChangeStream {
    parties: BTreeSet<Party>,
    until: Option<Cursor>,
    events: Events,
}

impl ChangeReader {
    pub(crate) fn new(client: &Client, names: &Arc<NameRegistry>, follower: &LedgerFollower) -> Self {
        Self {
            client: client.clone(),
            names: Arc::clone(names),
            placeholder_party: follower.placeholder_party(),
            ledger: OnceLock::new(),
            idle_streams: Mutex::default(),
        }
    }

    /// Returns the next changes. The caller must be permitted to see the request's party.
    ///
    /// # Errors
    /// Error 308 if the ledger has pruned the next batch or was restored since the cursor. Also fails if the desk
    /// cannot read one of the parties, or no node responds.
    pub async fn read_page(&self, visibility: &Visibility, request: ChangesRequest) -> Result<ChangePage, Problem> {
        let ChangesRequest { party, after, until, limit, wait } = request;
        let end = match &until {
            Some(until) => until.clone(),
            None => self.ledger().cursor().await.map_err(to_problem)?,
        };
        if let Some(after) = after.as_ref().filter(|after| **after != end && end.is_reached_at(Some(after))) {
            // No stream would check this cursor before the response, although it may belong to a lost history.
            self.ledger().resume(after).await.map_err(to_problem)?;
        }
        let mut stream = self.open_stream(self.select_parties(visibility, party)?, after.clone(), until)?;
        let mut events = stream.read(&end, limit, wait).await?;
        // A party that has signed up meanwhile, perhaps at another desk, may have changes before the page's cursor.
        if party.is_none() && !visibility.is_scoped() && !self.names.rescan_keys_if_changed().await {
            return Ok(ChangePage { changes: Vec::new(), cursor: after.map(|it| it.to_string()), is_end: false });
        }
        let parties = self.select_parties(visibility, party)?;
        if let Some(reached) = stream.events.cursor().filter(|_| parties != stream.parties) {
            stream = self.open_stream(parties, after, Some(reached.clone()))?;
            events = stream.read(&reached, limit, Duration::ZERO).await?;
        }
        let (book, cursor) = (self.names.address_book(), stream.events.cursor());
        let mut idle_streams = self.idle_streams.lock();
        idle_streams.truncate(IDLE_STREAMS_MAX - 1);
        idle_streams.push_front(stream);
        drop(idle_streams);
        Ok(ChangePage {
            changes: events.iter().filter_map(|event| ChangeView::new(event, |party| book.party_text(party))).collect(),
            is_end: end.is_reached_at(cursor.as_ref()),
            cursor: cursor.map(|it| it.to_string()),
        })
    }

    /// Returns the balances of one party, or of all that the caller may see, at a cursor or at the end of the log.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::read_page`].
    pub async fn balances(
        &self,
        visibility: &Visibility,
        party: Option<Party>,
        at: Option<Cursor>,
    ) -> Result<BalanceSheet, Problem> {
        let cursor = match at {
            Some(cursor) => cursor,
            None => self.ledger().cursor().await.map_err(to_problem)?,
        };
        if party.is_none() && !visibility.is_scoped() && !self.names.rescan_keys_if_changed().await {
            return Err(Problem::overloaded(Duration::from_secs(1)));
        }
        let parties = &self.select_parties(visibility, party)? - &self.names.spare_parties();
        let balances = self.ledger().balances_at(parties, &cursor).await.map_err(to_problem)?;
        let book = self.names.address_book();
        let views = balances.iter().flat_map(|(party, balances)| {
            balances.iter().map(|balance| PartyBalanceView::new(book.party_text(party), balance))
        });
        Ok(BalanceSheet { cursor: cursor.to_string(), balances: views.collect() })
    }

    fn ledger(&self) -> &Ledger {
        self.ledger.get_or_init(|| ledger_over(self.client.clone()))
    }

    fn select_parties(&self, visibility: &Visibility, party: Option<Party>) -> Result<BTreeSet<Party>, Problem> {
        let parties = match (party, visibility.scope()) {
            (Some(party), _) => BTreeSet::from([party]),
            (None, Some(scope)) => scope.clone(),
            (None, None) => self.names.watch_followed_parties().borrow().clone(),
        };
        parties.iter().try_for_each(|party| self.names.check_readable(party)).map(|()| parties)
    }

    fn open_stream(
        &self,
        parties: BTreeSet<Party>,
        after: Option<Cursor>,
        until: Option<Cursor>,
    ) -> Result<ChangeStream, Problem> {
        let mut idle_streams = self.idle_streams.lock();
        let continues = |it: &ChangeStream| it.events.cursor() == after && it.until == until && it.parties == parties;
        if let Some(stream) = idle_streams.iter().position(continues).and_then(|index| idle_streams.remove(index)) {
            return Ok(stream);
        }
        drop(idle_streams);
        let events = match parties.len() {
            0 => self.ledger().follow([self.placeholder_party], after).map_err(to_problem)?,
            1..=PARTIES_MAX => self.ledger().follow(parties.iter().copied(), after).map_err(to_problem)?,
            _ => self.ledger().follow_all(after),
        };
        Ok(ChangeStream { parties, events: until.clone().into_iter().fold(events, Events::until), until })
    }
}

impl ChangeStream {
    /// Reads up to `limit` events. Once the stream has reached `end`, waits for a first event until `wait` has passed.
    async fn read(&mut self, end: &Cursor, limit: usize, wait: Duration) -> Result<Vec<Event>, Problem> {
        let (mut events, started_at, start) = (Vec::new(), Instant::now(), self.events.cursor());
        while events.len() < limit {
            let is_at_end = self.until.is_none() && end.is_reached_at(self.events.cursor().as_ref());
            let has_progressed = self.events.cursor() != start;
            let next = self.events.next_events(limit - events.len());
            let page = match (is_at_end, has_progressed) {
                (true, _) if !events.is_empty() => break,
                (true, _) => timeout_at(started_at + wait, next).await,
                (false, true) => timeout_at(started_at + BACKLOG_TIME_MAX, next).await,
                (false, false) => Ok(next.await),
            };
            match page {
                Ok(Ok(Some(page))) => events.extend(page.into_iter().filter(|it| self.parties.contains(&it.party()))),
                Ok(Err(error)) if events.is_empty() => return Err(to_problem(error)),
                Ok(Ok(None) | Err(_)) | Err(_) => break,
            }
        }
        Ok(events)
    }
}

fn to_problem(error: settle::Error) -> Problem {
    let message = error.to_string();
    let cause = message.split_once(": ").map_or(message.as_str(), |(_code, cause)| cause);
    match (error.kind(), ProblemKind::from_code(error.code().into())) {
        (ErrorKind::Pruned, _) => position_unavailable_error("gap", cause.to_owned()),
        (ErrorKind::Restored, _) => position_unavailable_error("other-history", cause.to_owned()),
        (_, Some(kind)) => Problem::new(kind, cause),
        (_, None) => Problem::new(ProblemKind::Unreachable, message.clone()),
    }
}
