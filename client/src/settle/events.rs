//! Event streams, which deliver the settlements of accounts in log order, each with its effect on the account's
//! holdings.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt};
use ledger::books::{BalanceChangeEvent, EventSource, MinorUnits};
use ledger::{AssetType, Head, Party, TransactionId};
use proto::convert::{BatchChanges, Consistency};
use seams::compiled_once;
use seams::sync::Mutex;

use super::cursor::WHOLE_TRANSACTION;
use super::event_details::add_details;
use super::feed::ChangeFeed;
use super::settlement::assets_of;
use super::{Account, Amount, Asset, CONCURRENT_LOOKUPS_MAX, Cursor, Error, Kind, Ledger, Settlement};
use crate::write::fetch_body;

/// The maximum number of parties in one event stream, equal to the number of read credentials that a node accepts.
pub const PARTIES_MAX: usize = 16_384;

/// A stream of the events of one or more parties. It reads ahead by a bounded amount, and reconnects by itself.
pub struct Events {
    ledger: Ledger,
    /// The parties to follow. If empty, the stream follows all parties that the caller may read.
    parties: Vec<Party>,
    /// The accounts that the stream keeps open, so that their expired funds are released.
    accounts: Vec<Account>,
    timeout: Duration,
    has_end_cursor: bool,
    /// The stream of event pages. It owns the read in progress, so cancelling [`Self::next`] loses nothing. The mutex
    /// exists only to make the type `Sync`.
    pages: Mutex<BoxStream<'static, Result<EventPage, Error>>>,
    buffered_events: EventPage,
    cursor: Option<Cursor>,
}

/// A page of consecutive events, each with its cursor. An entry without an event only advances the stream's cursor.
pub(super) type EventPage = VecDeque<(Cursor, Option<Event>)>;

/// A change in the state of a settlement, as one account sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    party: Party,
    balance_changes: Vec<Amount>,
    settlement: Settlement,
    cursor: Cursor,
}

impl Account {
    /// Streams the settlements that involve this party, after a cursor or from the start of the log. To process each
    /// event exactly once, store its cursor in the same database transaction as its effects.
    ///
    /// Every change to the party's holdings has an event, even if another tool made the change without a reference.
    ///
    /// To detect that your proposal has closed, look for an event that has the proposal's reference, or that is
    /// `Settled` with the same [terms](Settlement::terms). Confirm any other event for those terms with
    /// [`Self::lookup`]: the proposal's transaction may have been pruned, or the counterparty may only have unlocked
    /// funds of its own. After pruning, only the proposer sees a withdrawal or expiry.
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
        Events {
            accounts: vec![self.clone()],
            ..Events::new(self.ledger(), vec![self.party()], self.timeout, after, None)
        }
    }
}

impl Ledger {
    /// Streams the events of up to 16,384 accounts of this connection, like [`Account::events`]. A settlement between
    /// two of the accounts has an event for each. Resume from a cursor only with the same accounts. For an added
    /// account, start from its [balances at the cursor](Account::balances_at).
    ///
    /// ```
    /// # client::example!(ledger, alice, bob => {
    /// let mut events = ledger.events([&alice, &bob], None)?;
    /// assert!(events.next().await?.is_some());
    /// # });
    /// ```
    ///
    /// # Errors
    /// If there are no accounts or too many, or one belongs to another connection.
    pub fn events<'a>(
        &self,
        accounts: impl IntoIterator<Item = &'a Account>,
        after: Option<Cursor>,
    ) -> Result<Events, Error> {
        let accounts: Vec<_> = accounts.into_iter().take(PARTIES_MAX + 1).cloned().collect();
        accounts.iter().try_for_each(|account| self.ensure_owns(account))?;
        let events = self.follow(accounts.iter().map(Account::party), after)?;
        Ok(Events { accounts, ..events })
    }

    /// Streams the events of up to 16,384 parties like [`Self::events`], but needs none of their keys. On a private
    /// ledger, the connection needs an auditor's certificate, or a
    /// [read credential](crate::Client::add_read_credential) for each party.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// let mut events = ledger.follow([alice.party()], None)?;
    /// assert_eq!(events.next().await?.unwrap().party(), alice.party());
    /// # });
    /// ```
    ///
    /// # Errors
    /// If there are no parties or too many.
    pub fn follow(&self, parties: impl IntoIterator<Item = Party>, after: Option<Cursor>) -> Result<Events, Error> {
        let parties: Vec<_> = parties.into_iter().take(PARTIES_MAX + 1).collect();
        if !(1..=PARTIES_MAX).contains(&parties.len()) {
            return Err(Error::invalid_argument(format_args!(
                "a stream needs 1 to {PARTIES_MAX} accounts or parties. To exceed that limit, open several streams, or \
                 use `follow_all`"
            )));
        }
        Ok(Events::new(self, parties, self.0.timeout, after, None))
    }

    /// Streams the events of every party, including parties that appear later. On a private ledger, this needs an
    /// auditor's certificate. Without one, the stream has only the parties whose accounts or read credentials the
    /// connection has now, and fails if one of them becomes unreadable.
    ///
    /// ```
    /// # client::example!(ledger => {
    /// let mut history = ledger.follow_all(None).until(ledger.cursor().await?);
    /// while let Some(event) = history.next().await? {
    ///     println!("{}: {:?}", event.party().address(), event.changes());
    /// }
    /// # });
    /// ```
    #[must_use]
    pub fn follow_all(&self, after: Option<Cursor>) -> Events {
        Events::new(self, Vec::new(), self.0.timeout, after, None)
    }
}

impl Events {
    /// Sets the cursor at which the stream ends, inclusive. [`Self::next`] then returns `None` only after every event
    /// up to that cursor, and reports an outage or a closed connection as an error.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// let mut history = alice.events(None).until(ledger.cursor().await?);
    /// while let Some(event) = history.next().await? {
    ///     println!("{:?}", event.changes());
    /// }
    /// # });
    /// ```
    #[must_use]
    pub fn until(self, end: Cursor) -> Self {
        Self { accounts: self.accounts, ..Self::new(&self.ledger, self.parties, self.timeout, self.cursor, Some(end)) }
    }

    /// Waits for the next event. Returns `None` at the cursor set with [`Self::until`] or, if the stream has no end,
    /// after [`Ledger::close`]. Cancelling the call loses no event.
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
        while let Some(mut events) = self.next_events(1).await? {
            if let Some(event) = events.pop() {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Waits until the cursor advances, and returns up to `limit` events that it has passed. Otherwise like
    /// [`Self::next`].
    #[doc(hidden)]
    #[compiled_once]
    pub async fn next_events(&mut self, limit: usize) -> Result<Option<Vec<Event>>, Error> {
        let mut is_closed = self.ledger.0.is_closed.subscribe();
        while !*is_closed.borrow_and_update() {
            if !self.buffered_events.is_empty() {
                let mut events = Vec::new();
                while events.len() < limit
                    && let Some((cursor, event)) = self.buffered_events.pop_front()
                {
                    self.cursor = Some(cursor);
                    events.extend(event);
                }
                return Ok(Some(events));
            }
            let pages = self.pages.get_mut();
            // Both branches are cancel safe, because the page stream owns the read in progress.
            tokio::select! {
                biased;
                _closed = is_closed.changed() => {}
                page = pages.next() => match page {
                    Some(page) => self.buffered_events = page?,
                    None => return Ok(None),
                },
            }
        }
        if self.has_end_cursor { Err(Error::connection_closed()) } else { Ok(None) }
    }

    /// Returns the cursor after all events returned so far. The cursor also advances while [`Self::next`] waits. If the
    /// party has few events, store the cursor periodically, so that it does not fall behind the retained history.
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

    fn new(
        ledger: &Ledger,
        parties: Vec<Party>,
        timeout: Duration,
        after: Option<Cursor>,
        until: Option<Cursor>,
    ) -> Self {
        let mut feed = ChangeFeed::new(ledger, parties.clone(), timeout, after.clone());
        let has_end = until.is_some();
        feed.end_cursor = until;
        let pages = stream::unfold(feed, |mut feed| {
            // spawn the read, so that it neither times out nor blocks other reads while the caller is not polling
            let (read, page) = async move { Some((next_page(&mut feed).await.transpose()?, feed)) }.remote_handle();
            drop(seams::tasks::spawn(read));
            page
        });
        Self {
            ledger: ledger.clone(),
            parties,
            accounts: Vec::new(),
            timeout,
            has_end_cursor: has_end,
            pages: Mutex::new(pages.fuse().boxed()),
            buffered_events: EventPage::new(),
            cursor: after,
        }
    }
}

impl Event {
    /// Returns the party whose account the event concerns.
    ///
    /// ```
    /// # client::example!(alice => {
    /// assert_eq!(alice.events(None).next().await?.unwrap().party(), alice.party());
    /// # });
    /// ```
    #[must_use]
    pub const fn party(&self) -> Party {
        self.party
    }

    /// The change in the account's [total](super::Balance::total) of each affected asset. An amount is negative for a
    /// debit, and never zero. Locking and unlocking funds changes no total.
    ///
    /// ```
    /// # client::example!(ledger, alice, bob, usd => {
    /// let mut events = alice.events(Some(ledger.cursor().await?));
    /// alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// assert_eq!(events.next().await?.unwrap().changes()[0].to_string(), "-1.00 USD");
    /// # });
    /// ```
    #[must_use]
    pub fn changes(&self) -> &[Amount] {
        &self.balance_changes
    }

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

    /// Returns the cursor from which to resume the stream after this event.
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
        formatter.debug_struct("Events").field("parties", &self.parties.len()).finish_non_exhaustive()
    }
}

async fn next_page(feed: &mut ChangeFeed) -> Result<Option<EventPage>, Error> {
    let (ledger, previous_cursor) = (feed.ledger.clone(), feed.cursor.clone());
    let Some(batches) = feed.next().await? else { return Ok(None) };
    let consistency = Consistency::AtLeast(batches.last().map(|batch| batch.head.size).unwrap_or_default());
    let client = ledger.client();
    let fetch_bodies = |readers_by_id: BTreeMap<TransactionId, Party>| async move {
        let fetch = |(id, reader)| async move {
            fetch_body(&client.reading_as([reader]), id, consistency).await.map(|body| Some(id).zip(body))
        };
        let found = stream::iter(readers_by_id).map(fetch).buffered(CONCURRENT_LOOKUPS_MAX);
        Ok(found.try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
    };
    let describe = || async {
        let mut batches = batches.clone();
        add_details(&mut batches, fetch_bodies).await?;
        Ok((ledger.find_assets(assets_in(&batches)).await?, batches))
    };
    let (assets, batches) =
        ledger.retry_read(feed.timeout, describe).await.inspect_err(|_| feed.rewind(previous_cursor))?;
    Ok(Some(build_page(&batches, &assets, |head| feed.cursor_after(head))))
}

pub(super) fn assets_in(batches: &[BatchChanges]) -> BTreeSet<AssetType> {
    let events = batches.iter().flat_map(|batch| &batch.events);
    events.flat_map(|it| assets_of(&it.event.legs).chain(it.changes.iter().map(|change| change.asset))).collect()
}

/// Converts batches to one event for each party of each settlement. `assets` must cover [`assets_in`].
pub(super) fn build_page(
    batches: &[BatchChanges],
    assets: &BTreeMap<AssetType, Asset>,
    cursor_after: impl Fn(&Head) -> Cursor,
) -> EventPage {
    let mut page = EventPage::new();
    for batch in batches {
        let end = cursor_after(&batch.head);
        let mut events = events_in_batch(batch, &end, assets);
        let last_event = events.pop().map(|last_event| Event { cursor: end.clone(), ..last_event });
        page.extend(events.into_iter().map(|event| (event.cursor.clone(), Some(event))).chain([(end, last_event)]));
    }
    page
}

fn events_in_batch(batch: &BatchChanges, end: &Cursor, assets: &BTreeMap<AssetType, Asset>) -> Vec<Event> {
    let mut events = Vec::new();
    for BalanceChangeEvent { event, source, parties, changes } in &batch.events {
        let mut settlement = Settlement::from_event(event, &batch.head, assets);
        if *source == EventSource::Redemption {
            settlement.kind = Kind::Redemption;
        } else if event.number == WHOLE_TRANSACTION {
            settlement = settlement.into_capture();
        }
        for (party, settlement) in parties.iter().zip(std::iter::repeat_n(settlement, parties.len())) {
            let mut sums = BTreeMap::<_, MinorUnits>::new();
            changes
                .iter()
                .filter(|it| it.party == *party)
                .for_each(|it| *sums.entry(it.asset).or_default() += it.units);
            let changes = sums
                .into_iter()
                .filter(|(_, sum)| *sum != MinorUnits::ZERO)
                .map(|(id, sum)| assets[&id].amount_from_sum(sum))
                .collect();
            let cursor = end.after_event(event, (parties.last() != Some(party)).then_some(party));
            events.push(Event { party: *party, balance_changes: changes, settlement, cursor });
        }
    }
    events
}
