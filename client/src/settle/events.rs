//! A party's settlements in log order, without gaps or duplicates across failovers and restarts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::{Mutex, PoisonError};

use flaws::{Flaw, is_planted};
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use ledger::transaction::ReceivedTransaction;
use ledger::{Body, Contract, EventKind, Intent, Sequence, SettlementEvent, TransactionId};
use proto::convert::{BatchEvents, Consistency};
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use tokio::time::sleep;

use super::settlement::inherit;
use super::{Account, Cursor, Error, LOOKUPS_MAX, Settlement};
use crate::Client;

/// The most batches that are buffered, and that share the lookups for their events.
const BATCHES_MAX: usize = 64;

/// A stream of a party's events. It reads ahead by a bounded amount, and reconnects by itself.
pub struct Events {
    account: Account,
    /// Owns the read in progress, so that cancelling [`Self::next`] loses nothing. The mutex only makes the type `Sync`.
    pages: Mutex<BoxStream<'static, Result<Page, Error>>>,
    buffered: Page,
    cursor: Option<Cursor>,
}

/// Consecutive positions, each with its settlement unless it only reports progress.
type Page = VecDeque<(Cursor, Option<Settlement>)>;

/// A change in the state of a settlement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    settlement: Settlement,
    cursor: Cursor,
}

impl Account {
    /// Streams the settlements that involve this party, after a cursor or from the start of the log. To process each event
    /// exactly once, store its cursor in the same database transaction as its effects.
    ///
    /// Redemptions, and payments that other tools make without a reference, change balances but have no event.
    ///
    /// An event ends your proposal if it has the proposal's reference, or is `Settled` with its [terms](Settlement::terms).
    /// Confirm any other event for those terms with [`Self::lookup`]: the proposal's transaction may have been pruned, or the
    /// counterparty may only have unlocked funds of its own. After pruning, only the proposer sees a withdrawal or expiry.
    ///
    /// ```
    /// # client::example!(ledger, alice, bob, usd => {
    /// let mut events = bob.events(Some(ledger.cursor().await?));
    /// let paid = alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// assert_eq!(events.next().await?.unwrap().settlement(), &paid);
    /// # });
    /// ```
    #[must_use]
    pub fn events(&self, after: Option<Cursor>) -> Events {
        let reader = Reader { account: self.clone(), cursor: after.clone(), batches: None };
        let pages = stream::unfold(reader, |mut reader| {
            // in its own task, a read neither times out nor blocks others while the caller is not polling
            let (read, page) = async move { Some((reader.next_page().await, reader)) }.remote_handle();
            drop(seams::tasks::spawn(read));
            page
        });
        Events { account: self.clone(), pages: Mutex::new(pages.boxed()), buffered: Page::new(), cursor: after }
    }
}

impl Events {
    /// Waits for the next event. Returns `None` only after [`super::Ledger::close`]. Cancelling the call loses no event.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// let mut events = alice.events(None);
    /// while let Some(event) = events.next().await? {
    ///     println!("{}", event.settlement());
    /// #   ledger.close().await;
    /// }
    /// # });
    /// ```
    ///
    /// # Errors
    /// [`super::ErrorKind::Pruned`] or [`super::ErrorKind::Restored`] if the stream cannot continue without a gap.
    /// [`super::ErrorKind::Unavailable`] if no node responds within the timeout: call again to continue.
    #[compiled_once]
    pub async fn next(&mut self) -> Result<Option<Event>, Error> {
        let mut is_closed = self.account.ledger().0.is_closed.subscribe();
        while !*is_closed.borrow_and_update() {
            while let Some((cursor, settlement)) = self.buffered.pop_front() {
                self.cursor = Some(cursor.clone());
                if let Some(settlement) = settlement {
                    return Ok(Some(Event { settlement, cursor }));
                }
            }
            let pages = self.pages.get_mut().unwrap_or_else(PoisonError::into_inner);
            // cancelling either branch loses nothing
            tokio::select! {
                biased;
                _closed = is_closed.changed() => {}
                Some(page) = pages.next() => self.buffered = page?,
            }
        }
        Ok(None)
    }

    /// The position after all events returned so far. It also advances while [`Self::next`] waits. If the party has few events,
    /// store it periodically, so that the stored position is not pruned.
    ///
    /// ```
    /// # client::example!(alice => {
    /// let mut events = alice.events(None);
    /// let event = events.next().await?.unwrap();
    /// assert_eq!(events.cursor().as_ref(), Some(event.cursor()));
    /// # });
    /// ```
    #[must_use]
    pub fn cursor(&self) -> Option<Cursor> {
        self.cursor.clone()
    }
}

impl Event {
    /// The settlement in the state that it reached with this event.
    ///
    /// ```
    /// # client::example!(alice => {
    /// let event = alice.events(None).next().await?.unwrap();
    /// assert_eq!(event.settlement().state(), State::Settled);
    /// # });
    /// ```
    #[must_use]
    pub const fn settlement(&self) -> &Settlement {
        &self.settlement
    }

    /// The position from which this party's stream continues with the next event.
    ///
    /// ```
    /// # client::example!(alice => {
    /// let event = alice.events(None).next().await?.unwrap();
    /// let later = alice.events(Some(event.cursor().clone()));
    /// # });
    /// ```
    #[must_use]
    pub const fn cursor(&self) -> &Cursor {
        &self.cursor
    }
}

impl fmt::Debug for Events {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Events").field("account", &self.account).finish_non_exhaustive()
    }
}

type Batches = BoxStream<'static, Vec<Result<BatchEvents, Problem>>>;

struct Reader {
    account: Account,
    /// The end of the last page.
    cursor: Option<Cursor>,
    /// Present only if it continues at the cursor.
    batches: Option<Batches>,
}

impl Reader {
    async fn next_page(&mut self) -> Result<Page, Error> {
        let (account, cursor) = (&self.account, self.cursor.as_ref());
        loop {
            let mut stream = match self.batches.take() {
                Some(stream) => stream,
                None => account.ledger().retry(account.timeout, || subscribe(account, cursor)).await?,
            };
            let mut batches = Vec::new();
            let received = stream.next().await.unwrap_or_default();
            let failure = received.into_iter().try_for_each(|batch| batch.map(|batch| batches.push(batch))).err();
            if !batches.is_empty() {
                let page =
                    account.ledger().retry(account.timeout, || page_of(account, cursor, batches.clone())).await?;
                self.cursor = page.back().map(|(cursor, _)| cursor.clone());
                self.batches = failure.is_none().then_some(stream);
                return Ok(page);
            }
            if let Some(error) = failure.map(Error::from).filter(|error| !error.is_transient()) {
                return Err(error);
            }
            sleep(account.client().jittered_pause(2)).await;
        }
    }
}

async fn subscribe(account: &Account, after: Option<&Cursor>) -> Result<Batches, Error> {
    let from_batch = match after {
        Some(cursor) => {
            let skips = is_planted(Flaw::CursorSkipsRestOfBatch) && cursor.0.within.is_some();
            account.ledger().check_cursor(cursor).await? + u64::from(skips)
        }
        None => 1,
    };
    Ok(account.client().events(from_batch, &[account.party()]).await?.ready_chunks(BATCHES_MAX).boxed())
}

async fn page_of(account: &Account, after: Option<&Cursor>, mut batches: Vec<BatchEvents>) -> Result<Page, Error> {
    let last_read = after.and_then(|cursor| cursor.0.within);
    for batch in &mut batches {
        batch.events.retain(|event| Some((event.sequence, event.number)) > last_read);
    }
    add_proposals(account.client(), &mut batches).await?;
    let ids =
        batches.iter().flat_map(|batch| &batch.events).flat_map(|event| &event.legs).map(|leg| leg.asset).collect();
    let assets = account.ledger().find_assets(ids).await?;
    let mut page = Page::new();
    for BatchEvents { head, mut events } in batches {
        let (end, last) = (account.ledger().cursor_at(&head), events.pop());
        for event in events {
            let mut cursor = end.clone();
            cursor.0.within = Some((event.sequence, event.number));
            page.push_back((cursor, Some(Settlement::of_event(&event, head.batch, &assets))));
        }
        page.push_back((end, last.map(|event| Settlement::of_event(&event, head.batch, &assets))));
    }
    Ok(page)
}

/// The transaction that ends a proposal does not repeat the proposer's reference, so this fetches it from the proposal.
async fn add_proposals(client: &Client, batches: &mut [BatchEvents]) -> Result<(), Problem> {
    let size = batches.last().map(|batch| batch.head.size).unwrap_or_default();
    let is_incomplete = |event: &SettlementEvent| {
        let has_reference = |party| event.references.iter().any(|(owner, _)| *owner == party);
        event.terms.is_some() && event.kind != EventKind::Proposed && !event.parties().all(has_reference)
    };
    let ends: Vec<_> =
        batches.iter_mut().flat_map(|batch| &mut batch.events).filter(|event| is_incomplete(event)).collect();
    let mut origins: BTreeMap<_, BTreeSet<TransactionId>> =
        ends.iter().map(|end| ((end.transaction, end.terms), BTreeSet::new())).collect();
    let ids = ends.iter().map(|end| end.transaction).collect();
    for (id, body) in bodies(client, ids, size).await? {
        let Intent::Movements(movements) = body.intent else { continue };
        for input in movements.inputs {
            if let Contract::Allocation(locked) = input.contract
                && let Some(origins) = origins.get_mut(&(id, Some(locked.terms)))
            {
                origins.insert(input.origin.transaction);
            }
        }
    }
    let (mut proposals, ids) = (BTreeMap::new(), origins.values().flatten().copied().collect());
    for (id, body) in bodies(client, ids, size).await? {
        let events = SettlementEvent::of(id, size, &body).into_iter().filter(|event| event.kind == EventKind::Proposed);
        proposals.extend(events.map(|event| ((id, event.terms), event)));
    }
    for end in ends {
        for origin in origins.get(&(end.transaction, end.terms)).into_iter().flatten() {
            if let Some(proposed) = proposals.get(&(*origin, end.terms)).filter(|proposed| !proposed.legs.is_empty()) {
                inherit(end, proposed);
            }
        }
    }
    Ok(())
}

/// Those of the transactions that are not pruned.
async fn bodies(
    client: &Client,
    ids: BTreeSet<TransactionId>,
    size: Sequence,
) -> Result<Vec<(TransactionId, Body)>, Problem> {
    let fetch = |id| async move {
        let Some(bytes) = client.transaction(&id, Consistency::AtLeast(size), true).await?.body else {
            return Ok(None);
        };
        let received = ReceivedTransaction::decode(&bytes)
            .map_err(|fault| Problem::new(ProblemKind::DoubtfulAnswer, fault.to_string()))?;
        Ok::<_, Problem>(Some((id, received.into_transaction().body)))
    };
    let found: Vec<_> = stream::iter(ids).map(fetch).buffered(LOOKUPS_MAX).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}
