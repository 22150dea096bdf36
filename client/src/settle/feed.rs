//! A change feed, which reads the balance changes of a set of parties between two cursors, without gaps or duplicates
//! across failovers.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use injected_bugs::{InjectedBug, is_injected};
use ledger::{Head, Party};
use proto::convert::BatchChanges;
use proto::{Problem, ProblemKind};
use tokio::time::{sleep, timeout};

use super::{Cursor, Error, ErrorKind, Ledger};
use crate::Client;

/// The maximum number of batches that the feed returns at once. Their assets and proposals are looked up together.
const BATCHES_PER_READ_MAX: usize = 64;

type BatchChangesStream = BoxStream<'static, Vec<Result<BatchChanges, Problem>>>;

pub(super) struct ChangeFeed {
    pub(super) ledger: Ledger,
    /// The client that subscribes, which determines the read credentials.
    client: Client,
    /// The parties to follow. If empty, the feed follows all parties that `client` may read.
    parties: Vec<Party>,
    pub(super) timeout: Duration,
    pub(super) end_cursor: Option<Cursor>,
    /// The cursor after the last batch that the feed returned.
    pub(super) cursor: Option<Cursor>,
    /// The open subscription, which continues at `cursor`. `None` if the feed must subscribe before the next read.
    subscription: Option<BatchChangesStream>,
}

impl ChangeFeed {
    pub(super) fn new(ledger: &Ledger, parties: Vec<Party>, timeout: Duration, after: Option<Cursor>) -> Self {
        // Fix the read credentials now, so that the feed fails if one expires instead of omitting its party.
        let client = ledger.client();
        let client =
            if parties.is_empty() { client.reading_as(client.parties_with_credentials()) } else { client.clone() };
        Self { ledger: ledger.clone(), client, parties, timeout, end_cursor: None, cursor: after, subscription: None }
    }

    /// Returns the changes in the next batches, or `None` once the feed has reached its end cursor.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<BatchChanges>>, Error> {
        let Some(until) = self.end_cursor.clone() else { return self.receive_batches().await.map(Some) };
        let (ledger, limit) = (&self.ledger, self.timeout);
        let is_complete =
            self.cursor.as_ref().map_or(until.batch() == 0, |cursor| cursor.sort_key() >= until.sort_key());
        if self.subscription.is_none() {
            // Check that the cursors belong to the ledger's current history, because cursors of different histories
            // cannot be compared.
            ledger.retry_read(limit, || ledger.check_cursor(&until)).await?;
            if let (Some(cursor), true) = (&self.cursor, is_complete) {
                ledger.retry_read(limit, || ledger.check_cursor(cursor)).await?;
                if cursor.sort_key() > until.sort_key() {
                    return Err(Error::invalid_argument(
                        "the stream's end precedes its start: check the order of the cursors",
                    ));
                }
            }
        }
        if is_complete {
            return Ok(None);
        }
        let timed_out = |_elapsed| {
            let message =
                format!("no node has sent the remaining events within {limit:.1?}: check the cluster, and call again");
            Error::from_problem_kind(ErrorKind::Unavailable, ProblemKind::Timeout, message)
        };
        timeout(limit, self.receive_batches()).await.map_err(timed_out)?.map(Some)
    }

    /// Resets the feed to an earlier cursor, and drops its subscription.
    pub(super) fn rewind(&mut self, cursor: Option<Cursor>) {
        (self.cursor, self.subscription) = (cursor, None);
    }

    /// Returns the cursor after the batch of `head`, capped at the feed's end cursor.
    pub(super) fn cursor_after(&self, head: &Head) -> Cursor {
        let end = self.ledger.cursor_at(head);
        self.end_cursor.clone().filter(|until| until.sort_key() < end.sort_key()).unwrap_or(end)
    }

    async fn receive_batches(&mut self) -> Result<Vec<BatchChanges>, Error> {
        loop {
            let (ledger, client, parties, after) = (&self.ledger, &self.client, &self.parties, self.cursor.as_ref());
            let mut stream = match self.subscription.take() {
                Some(stream) => stream,
                None => ledger.retry_read(self.timeout, || subscribe(ledger, client, parties, after)).await?,
            };
            let mut batches = Vec::new();
            let received_batches = stream.next().await.unwrap_or_default();
            let failure = received_batches
                .into_iter()
                .try_for_each(|batch| batch.map(|batch| batches.push(self.trim_to_range(batch))))
                .err();
            if let Some(last) = batches.last() {
                (self.cursor, self.subscription) =
                    (Some(self.cursor_after(&last.head)), failure.is_none().then_some(stream));
                return Ok(batches);
            }
            if let Some(error) = failure.map(Error::from).filter(|error| !error.is_transient()) {
                return Err(error);
            }
            sleep(ledger.client().jittered_backoff(2)).await;
        }
    }

    /// Removes the batch's events that are at or before the feed's current cursor, or after its end cursor.
    fn trim_to_range(&self, batch: BatchChanges) -> BatchChanges {
        trim_to_range(batch, self.cursor.as_ref(), self.end_cursor.as_ref())
    }
}

/// Removes the events that are at or before `after`, or after `until`. Also removes the markers of holds.
pub(super) fn trim_to_range(mut batch: BatchChanges, after: Option<&Cursor>, until: Option<&Cursor>) -> BatchChanges {
    batch.events.retain_mut(|it| {
        it.hide_hold_marker();
        it.parties.retain(|party| {
            let includes = |cursor: &Cursor| cursor.includes(batch.head.batch, &it.event, party);
            !after.is_some_and(includes) && until.is_none_or(includes)
        });
        it.changes.retain(|change| it.parties.contains(&change.party));
        !it.parties.is_empty()
    });
    batch
}

async fn subscribe(
    ledger: &Ledger,
    client: &Client,
    parties: &[Party],
    after: Option<&Cursor>,
) -> Result<BatchChangesStream, Error> {
    let from_batch = match after {
        Some(cursor) => {
            let skips = is_injected(InjectedBug::CursorSkipsRestOfBatch) && cursor.0.last_event_position.is_some();
            ledger.check_cursor(cursor).await? + u64::from(skips)
        }
        None => 1,
    };
    Ok(client.watch_holding_changes(from_batch, parties).await?.ready_chunks(BATCHES_PER_READ_MAX).boxed())
}
