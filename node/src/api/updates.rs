//! Streams the changes in each batch to any number of subscribers.
//!
//! Each subscriber reads from the state at its own pace, so a slow subscriber uses no extra memory. The [`feed`] tells
//! each subscriber which batches to read.

mod decoded;
mod index;
mod feed;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use injected_bugs::{InjectedBug, is_injected};
use ledger::books::BalanceChangeEvent;
use ledger::{Head, OutcomeRecord, Party, SettlementEvent};
use proto::convert::{Consistency, Consumed, Proposal, Update};
use proto::privacy::CredentialRefusal;
use proto::{Problem, ProblemKind};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use self::decoded::DecodedBatch;
pub(super) use self::decoded::DecodedBatchCache;
pub(super) use self::feed::BatchFeedHandle;
use super::streams::{send_stream_item, stream_until_disconnected};
use super::visible::Visibility;
use super::{Api, ReaderIdentity};

/// The maximum number of updates buffered per subscriber. The limit is low because an update may be as large as a
/// bundle, and there may be thousands of subscribers.
const BUFFERED_UPDATES_MAX: usize = 1;

/// How often an event subscriber receives a progress report while old batches are searched, so that it can distinguish
/// a search from a stall.
const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// The kind of data that a subscriber receives for each batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UpdateContent {
    /// The subscriber receives changed outputs and proposals, and the settlement events that carry a reference.
    #[default]
    Outputs,
    /// The subscriber receives all settlement events, but no outputs or proposals.
    Events,
    /// The subscriber receives an event for every change of holdings, with its effects.
    BalanceChanges,
}

/// The part of a batch that one subscriber's filter selects.
#[derive(Debug)]
pub struct FilteredUpdate {
    /// The batch's head, and the outputs and proposals that the batch changed.
    pub update: Update,
    /// The settlement events that match the subscriber's filter.
    pub events: Vec<SettlementEvent>,
    /// The events for changes of holdings. Empty unless the subscriber requested [`UpdateContent::BalanceChanges`].
    pub balance_change_events: Vec<BalanceChangeEvent>,
}

/// Selects the batches, parties and content that a subscriber receives.
#[derive(Debug, Clone, Default)]
pub struct UpdateFilter {
    /// The number of the first batch to send, or 0 to start at the next new batch.
    pub from_batch: u64,
    /// The parties whose outputs and proposals are included. An empty set selects every party that the reader may see.
    pub parties: BTreeSet<Party>,
    /// The kind of data to send for each batch.
    pub content: UpdateContent,
    /// Whether to include refunds whose counterparties are unknown because their proposals were pruned.
    pub includes_unattributed_refunds: bool,
    /// Whether to include the outcome records.
    pub includes_outcome_records: bool,
    /// Whether to send the newest head as a progress report when the filter skips batches.
    pub includes_progress_reports: bool,
}

/// A filter that has been restricted to the data that its reader may see.
#[derive(Debug)]
struct AuthorisedFilter {
    filter: UpdateFilter,
    /// Whether to send a batch even if the filter selects nothing in it.
    sends_unmatched_batches: bool,
    /// Whether the filter is scoped to the reader's parties on a private ledger.
    is_party_scoped: bool,
    /// Whether the filter is permitted only while the ledger is not private.
    needs_public_ledger: bool,
}

impl AuthorisedFilter {
    fn new(reader: &ReaderIdentity, is_private: bool, mut filter: UpdateFilter) -> Result<Self, Problem> {
        let (visibility, sends_every_batch) = (reader.visibility(is_private)?, filter.parties.is_empty());
        filter.parties.iter().try_for_each(|party| visibility.require_party(party))?;
        let Visibility::Parties(reader_parties) = visibility else {
            let needs_open_ledger = !matches!(reader.visibility(true), Ok(Visibility::Everything));
            return Ok(Self {
                filter,
                sends_unmatched_batches: sends_every_batch,
                is_party_scoped: false,
                needs_public_ledger: needs_open_ledger,
            });
        };
        if sends_every_batch {
            filter.parties.clone_from(reader_parties);
        }
        filter.includes_unattributed_refunds = false;
        Ok(Self {
            filter,
            sends_unmatched_batches: sends_every_batch,
            is_party_scoped: true,
            needs_public_ledger: false,
        })
    }
}

impl Api {
    /// Streams the updates that match the filter, in order. The stream ends when an error occurs, a read credential
    /// expires or is revoked, or the receiver is dropped.
    ///
    /// # Errors
    /// Fails if the reader may not see a watched party, or the first batch is not available.
    pub async fn watch_updates(
        &self,
        reader: &ReaderIdentity,
        watch: UpdateFilter,
    ) -> Result<mpsc::Receiver<Result<FilteredUpdate, Problem>>, Problem> {
        let authorised_filter = AuthorisedFilter::new(reader, self.replica()?.state().is_private(), watch)?;
        self.check_start_batch(authorised_filter.filter.from_batch, self.replica()?.state().earliest_batch()).await?;
        let (sender, updates) = mpsc::channel(BUFFERED_UPDATES_MAX);
        let (api, expires_at, reader) = (self.clone(), reader.expires_at, reader.clone());
        self.spawn(stream_until_disconnected(sender, move |sender| async move {
            let mut next = authorised_filter.filter.from_batch;
            let sending = api.send_updates(reader, &authorised_filter, &mut next, &sender);
            let Some(expires_at) = expires_at else { return sending.await };
            let result = timeout_at(expires_at, sending).await;
            result.unwrap_or_else(|_expired| {
                Err(stream_ended_problem(next, "a read credential for this stream has expired"))
            })
        }));
        Ok(updates)
    }

    /// Checks that an update stream can start at `batch`, which must be either in the retained history or the next
    /// batch to commit. A value of 0 selects the next batch.
    ///
    /// # Errors
    /// Fails if `batch` is before `earliest`, or is beyond the next batch (the client was following another ledger).
    /// Also fails if the batch does not exist yet and this node has lost its quorum.
    pub(super) async fn check_start_batch(&self, batch: u64, earliest: u64) -> Result<(), Problem> {
        let replica = self.replica()?;
        if (1..earliest).contains(&batch) {
            return Err(Problem::position_unavailable(earliest));
        }
        self.refuse_stream_during_outage(batch, replica.state().head().batch)?;
        let is_beyond = || batch.saturating_sub(1) > replica.state().head().batch;
        if is_beyond() {
            // Catch up before refusing the batch number, because this node may lag behind the other nodes.
            self.await_freshness(Consistency::Linearizable).await?;
        }
        if !is_beyond() {
            return Ok(());
        }
        let newest = replica.state().head().batch;
        let message = format!(
            "the ledger ends with batch {newest}, before batch {batch}: it was restored from a backup, or is a \
             different ledger. Read the holdings again, and subscribe from their head"
        );
        let beyond = Problem::new(ProblemKind::PositionUnavailable, message);
        Err(Problem { earliest_batch: Some(earliest), ..beyond })
    }

    /// Sends updates until an error occurs. Cancellation safe, because `next` is always the first unsent batch.
    async fn send_updates(
        &self,
        mut reader: ReaderIdentity,
        permitted: &AuthorisedFilter,
        next: &mut u64,
        updates: &mpsc::Sender<Result<FilteredUpdate, Problem>>,
    ) -> Result<(), Problem> {
        let (watch, mut subscription) = (&permitted.filter, self.subscribe(permitted)?);
        if *next == 0 {
            *next = self.replica()?.watch_heads().borrow().batch + 1;
        }
        loop {
            let ((pending, newest), mut sent_at) = (subscription.take_pending_batches(), Instant::now());
            let (first, last) = pending.map_or((1, 0), RangeInclusive::into_inner);
            let mut batches = pin!(self.stream_decoded_batches(first.max(*next), last, newest.batch));
            while let Some(decoded) = batches.next().await {
                let decoded = decoded?;
                // Check access after reading the batch, so that the policies are at least as recent as the batch.
                self.check_access(&mut reader, permitted, decoded.is_private, *next).await?;
                if permitted.is_party_scoped && watch.includes_outcome_records {
                    decoded.audiences_by_transaction.get_or_try_init(|| self.compute_audiences(&decoded)).await?;
                }
                if watch.content == UpdateContent::BalanceChanges {
                    decoded
                        .balance_change_events
                        .get_or_try_init(|| self.compute_balance_change_events(&decoded))
                        .await?;
                }
                let is_due = watch.content != UpdateContent::Outputs && sent_at.elapsed() >= PROGRESS_REPORT_INTERVAL;
                let update =
                    filter_batch(permitted, &decoded).or_else(|| is_due.then(|| progress_update(decoded.update.head)));
                if let Some(update) = update {
                    send_stream_item(updates, update).await?;
                    sent_at = Instant::now();
                    *next = decoded.update.head.batch + 1;
                }
            }
            if *next <= newest.batch {
                let is_private = self.replica()?.state().is_private();
                self.check_access(&mut reader, permitted, is_private, *next).await?;
                if watch.includes_progress_reports {
                    send_stream_item(updates, progress_update(newest)).await?;
                }
                *next = newest.batch + 1;
            }
            subscription.wait_for_update(self).await?;
        }
    }

    /// Fails if a stream's reader has lost read access. The error tells the client to resume from batch `next`.
    async fn check_access(
        &self,
        reader: &mut ReaderIdentity,
        permitted: &AuthorisedFilter,
        is_private: bool,
        next: u64,
    ) -> Result<(), Problem> {
        if is_private && permitted.needs_public_ledger {
            return Err(stream_ended_problem(next, "the ledger has become private"));
        }
        if is_injected(InjectedBug::StreamOutlivesRotation) {
            return Ok(());
        }
        self.check_credentials_against_policies(reader)
            .await?
            .map_or(Ok(()), |unusable| Err(stream_ended_problem(next, &unusable.to_string())))
    }
}

fn stream_ended_problem(next: u64, reason: &str) -> Problem {
    CredentialRefusal::StreamClosedBeforeBatch(next)
        .into_problem(format!("{reason}: resume the stream from batch {next} with valid read credentials"))
}

fn progress_update(head: Head) -> FilteredUpdate {
    let update = Update { head, created: Vec::new(), consumed: Vec::new(), records: Vec::new(), proposals: Vec::new() };
    FilteredUpdate { update, events: Vec::new(), balance_change_events: Vec::new() }
}

/// Returns the part of a batch that matches the subscriber's filter, or `None` if nothing matches.
fn filter_batch(permitted: &AuthorisedFilter, decoded: &DecodedBatch) -> Option<FilteredUpdate> {
    let (watch, DecodedBatch { update, party_indexes: index, .. }) = (&permitted.filter, decoded);
    if watch.content == UpdateContent::BalanceChanges {
        let is_watched = |party: &Party| watch.parties.is_empty() || watch.parties.contains(party);
        let (changes, index) = decoded.balance_change_events.get()?;
        let changes: Vec<_> = index.matching_items(changes, watch).map(|it| it.filter_parties(is_watched)).collect();
        return (!changes.is_empty())
            .then(|| FilteredUpdate { balance_change_events: changes, ..progress_update(update.head) });
    }
    let events = index.events.matching_items(&update.events, watch);
    if watch.content != UpdateContent::Outputs {
        let events: Vec<SettlementEvent> = events.cloned().collect();
        return (!events.is_empty()).then(|| FilteredUpdate { events, ..progress_update(update.head) });
    }
    let events = events.filter(|event| !event.references.is_empty()).cloned().collect();
    let created = index.created_outputs.matching_items(&update.created, watch).copied().collect();
    let (consumed, proposals) = (
        index.consumed_outputs.matching_items(&update.consumed, watch),
        index.proposals.matching_items(&update.proposals, watch),
    );
    let proposal = |(entry, allocations): &(ledger::TermsEntry, Vec<ledger::view::LiveOutput>)| Proposal {
        terms: entry.terms.clone(),
        allocations: allocations.clone(),
    };
    let filtered_update = Update {
        created,
        consumed: consumed.map(|(output, spender)| Consumed { output: *output, spender: *spender }).collect(),
        proposals: proposals.map(proposal).collect(),
        records: if watch.includes_outcome_records { visible_records(permitted, decoded) } else { Vec::new() },
        head: update.head,
    };
    let is_relevant = permitted.sends_unmatched_batches
        || !(filtered_update.created.is_empty()
            && filtered_update.consumed.is_empty()
            && filtered_update.proposals.is_empty());
    is_relevant.then_some(FilteredUpdate { update: filtered_update, events, balance_change_events: Vec::new() })
}

/// Returns a batch's outcome records. A party-scoped subscriber gets only the records that one of its watched parties
/// may see.
fn visible_records(permitted: &AuthorisedFilter, decoded: &DecodedBatch) -> Vec<OutcomeRecord> {
    if !permitted.is_party_scoped || is_injected(InjectedBug::OtherPartiesRecordsDisclosed) {
        return decoded.record.records.clone();
    }
    let with_audiences =
        decoded.record.records.iter().zip(decoded.audiences_by_transaction.get().into_iter().flatten());
    let visible = with_audiences.filter(|(_, audience)| !audience.is_disjoint(&permitted.filter.parties));
    visible.map(|(record, _)| record.clone()).collect()
}
