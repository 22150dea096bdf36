//! Updates: the changes of every batch, for any number of watchers.
//!
//! Each watcher reads from the state at its own pace, so a slow one costs no memory. The newest batches are decoded once for all
//! watchers.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flaws::{Flaw, is_planted};
use futures::{Stream, StreamExt, stream};
use ledger::books::{ChangeEvent, changes_of};
use ledger::view::LiveOutput;
use ledger::{Contract, OutcomeRecord, OutputId, Party, SettlementEvent};
use proto::convert::{Consistency, Consumed, Proposal, Update};
use proto::privacy::PassRefusal;
use proto::{Problem, ProblemKind};
use seams::offload;
use state::{BatchRecord, BatchUpdate, StateFault};
use tokio::sync::{OnceCell, mpsc};
use tokio::time::{Instant, timeout_at};

use super::streams::{send, until_disconnected};
use super::visible::{Sight, audience};
use super::{Api, Reader, faults};

/// Number of decoded batches that are kept: a second or two under load.
const RECENT_BATCHES: u16 = 128;
/// Approximate memory for the decoded batches, in bytes. The oldest are dropped first.
const RECENT_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Updates buffered for one watcher: each may be as large as a bundle, and there may be thousands of watchers.
const UPDATES_WAITING_MAX: usize = 1;
/// Old batches read ahead for one watcher. Each may be as large as a bundle, but reading one at a time would wait for threads
/// instead of the disk.
const READ_AHEAD: usize = 4;
/// The changes of a bundle up to this size are derived faster than another thread starts.
const INLINE_BYTES_MAX: usize = 2_048;

/// A watcher of events learns this often how far a search through old batches has come. So it can tell a search from a stall.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// The part of each batch that a watcher wants.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UpdateContent {
    /// Outputs and proposals, and the events that have a reference.
    #[default]
    Outputs,
    /// All events, and nothing else.
    Events,
    /// Events for all changes of holdings, with their effects.
    Changes,
}

/// A batch as one watcher sees it.
#[derive(Debug)]
pub struct FilteredUpdate {
    /// The head, and what changed among the outputs.
    pub update: Update,
    /// The events.
    pub events: Vec<SettlementEvent>,
    /// The events of [`UpdateContent::Changes`].
    pub changes: Vec<ChangeEvent>,
}

/// The updates that a watcher wants.
#[derive(Debug, Clone, Default)]
pub struct UpdateFilter {
    /// The first batch, from 1; 0 means the next one.
    pub from_batch: u64,
    /// The parties whose outputs and proposals to include; empty means all that the reader may see.
    pub parties: BTreeSet<Party>,
    /// What to send of each batch.
    pub content: UpdateContent,
    /// Whether to include the refunds whose proposals are pruned, whoever may be their counterparties.
    pub with_unattributed: bool,
    /// Whether to include the outcome records.
    pub with_records: bool,
    /// Whether to report the newest head when batches are left out.
    pub with_progress: bool,
}

/// A filter that selects nothing but what its reader may see.
#[derive(Debug)]
struct PermittedFilter {
    filter: UpdateFilter,
    /// Whether batches in which nothing is selected are sent too.
    has_every_batch: bool,
    /// Whether it is within the parties of a reader on a private ledger.
    is_confined: bool,
    /// Whether it is permitted only as long as the ledger is open.
    needs_open_ledger: bool,
}

impl PermittedFilter {
    fn new(reader: &Reader, is_private: bool, mut filter: UpdateFilter) -> Result<Self, Problem> {
        let (sight, has_every_batch) = (reader.sight(is_private)?, filter.parties.is_empty());
        filter.parties.iter().try_for_each(|party| sight.expect(party))?;
        let Sight::Parties(own) = sight else {
            let needs_open_ledger = !matches!(reader.sight(true), Ok(Sight::Everything));
            return Ok(Self { filter, has_every_batch, is_confined: false, needs_open_ledger });
        };
        if has_every_batch {
            filter.parties.clone_from(own);
        }
        filter.with_unattributed = false;
        Ok(Self { filter, has_every_batch, is_confined: true, needs_open_ledger: false })
    }
}

/// A decoded batch.
#[derive(Debug)]
struct DecodedBatch {
    update: BatchUpdate,
    record: Arc<BatchRecord>,
    /// Whether the ledger was private by the time at which it was decoded.
    is_private: bool,
    /// For each outcome record. Only watchers of records need them.
    audiences: OnceCell<Vec<BTreeSet<Party>>>,
    /// Derived when the first watcher needs them.
    changes: OnceCell<Vec<ChangeEvent>>,
}

impl DecodedBatch {
    /// Approximate size in memory, in bytes.
    fn bytes(&self) -> usize {
        const EVENT_BYTES: usize = 640;
        let Self { update, record, .. } = self;
        let proposed: usize = update.proposals.iter().map(|(_, allocations)| allocations.len()).sum();
        let outputs = update.created.len() + update.consumed.len() + proposed;
        record.bundle.len()
            + record.chosen_bytes_about()
            + outputs * size_of::<LiveOutput>()
            + (update.events.len() + 2 * self.changes.get().map_or(0, Vec::len)) * EVENT_BYTES
    }

    fn derive_changes(&self) -> Vec<ChangeEvent> {
        let Self { update, record, .. } = self;
        let mut events = changes_of(&record.records, &update.created, update.consumed.iter().copied(), &update.events);
        for refund in events.iter_mut().filter(|it| it.event.legs.is_empty()) {
            let ids = refund
                .event
                .allocations
                .iter()
                .map(|(origin, locked)| origin.output_id(&Contract::Allocation(*locked)));
            let counterparties: Vec<_> = ids.filter_map(|id| update.revealed.get(&id)).flatten().copied().collect();
            refund.add_parties(counterparties);
        }
        events
    }
}

type Cell = Arc<OnceCell<Arc<DecodedBatch>>>;

/// The newest batches that any watcher has read.
#[derive(Debug, Default)]
pub(super) struct RecentUpdates {
    batches: Mutex<BTreeMap<u64, Cell>>,
}

impl RecentUpdates {
    fn cell(&self, number: u64) -> Cell {
        Arc::clone(self.batches().entry(number).or_default())
    }

    /// Drops the oldest batches while there are too many or they take too much memory.
    fn evict_oldest(&self) {
        let mut batches = self.batches();
        let size = |cell: &Cell| cell.get().map_or(0, |batch| batch.bytes());
        let mut bytes: usize = batches.values().map(size).sum();
        while batches.len() > usize::from(RECENT_BATCHES) || (bytes > RECENT_BYTES_MAX && batches.len() > 1) {
            let Some((_, oldest)) = batches.pop_first() else { return };
            bytes = bytes.saturating_sub(size(&oldest));
        }
    }

    fn batches(&self) -> MutexGuard<'_, BTreeMap<u64, Cell>> {
        self.batches.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Api {
    /// Streams the updates that `watch` selects, in order, until an error occurs, a read credential expires or is revoked,
    /// or the receiver is dropped.
    ///
    /// # Errors
    /// If the reader may not see a watched party, or the first batch is not available.
    pub async fn watch(
        &self,
        reader: &Reader,
        watch: UpdateFilter,
    ) -> Result<mpsc::Receiver<Result<FilteredUpdate, Problem>>, Problem> {
        let permitted = PermittedFilter::new(reader, self.replica()?.state().is_private(), watch)?;
        self.expect_batch(permitted.filter.from_batch, self.replica()?.state().earliest_batch()).await?;
        let (sender, updates) = mpsc::channel(UPDATES_WAITING_MAX);
        let (api, until, reader) = (self.clone(), reader.until, reader.clone());
        self.spawn(until_disconnected(sender, move |sender| async move {
            let mut next = permitted.filter.from_batch;
            let sending = api.send_updates(reader, &permitted, &mut next, &sender);
            let Some(until) = until else { return sending.await };
            let ended = timeout_at(until, sending).await;
            ended.unwrap_or_else(|_expired| Err(stream_ended(next, "a read credential for this stream has expired")))
        }));
        Ok(updates)
    }

    /// Checks that a stream can start with this batch (0 means the next one): it is stored, or the next to come.
    ///
    /// # Errors
    /// If the batch is before `earliest`, or beyond the next one. In the latter case, the reader has followed another ledger. Also if
    /// the batch is still to come and this node has lost its quorum.
    pub(super) async fn expect_batch(&self, batch: u64, earliest: u64) -> Result<(), Problem> {
        let replica = self.replica()?;
        if (1..earliest).contains(&batch) {
            return Err(Problem::position_unavailable(earliest));
        }
        self.refuse_silent_stream(batch, replica.state().head().batch)?;
        let is_beyond = || batch.saturating_sub(1) > replica.state().head().batch;
        if is_beyond() {
            // this node may lag behind the others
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

    /// `next` is always the first batch that is still to be sent, so this can be cancelled.
    async fn send_updates(
        &self,
        mut reader: Reader,
        permitted: &PermittedFilter,
        next: &mut u64,
        updates: &mpsc::Sender<Result<FilteredUpdate, Problem>>,
    ) -> Result<(), Problem> {
        let (watch, mut heads) = (&permitted.filter, self.replica()?.watch_heads());
        let mut newest = *heads.borrow_and_update();
        if *next == 0 {
            *next = newest.batch + 1;
        }
        loop {
            let (mut left_out, mut sent_at) = (None, Instant::now());
            let mut batches = pin!(self.batches(*next, newest.batch));
            while let Some(decoded) = batches.next().await {
                let decoded = decoded?;
                if decoded.is_private && permitted.needs_open_ledger {
                    return Err(stream_ended(*next, "the ledger has become private"));
                }
                // The batch has been read, so the policies are at least as new.
                if !is_planted(Flaw::StreamOutlivesRotation)
                    && let Some(unusable) = self.check_policies(&mut reader).await?
                {
                    return Err(stream_ended(*next, &unusable.to_string()));
                }
                if permitted.is_confined && watch.with_records {
                    decoded.audiences.get_or_try_init(|| self.audiences(&decoded)).await?;
                }
                if watch.content == UpdateContent::Changes {
                    decoded.changes.get_or_try_init(|| self.changes(&decoded)).await?;
                }
                let is_due = watch.content != UpdateContent::Outputs && sent_at.elapsed() >= PROGRESS_INTERVAL;
                let update = select(permitted, &decoded).or_else(|| is_due.then(|| progress(&decoded)));
                left_out = update.is_none().then(|| progress(&decoded));
                if let Some(update) = update {
                    send(updates, update).await?;
                    sent_at = Instant::now();
                    *next = decoded.update.head.batch + 1;
                }
            }
            if let Some(progress) = left_out.filter(|_| watch.with_progress) {
                send(updates, progress).await?;
            }
            *next = (*next).max(newest.batch + 1);
            self.wait_for_more(&mut heads).await?;
            newest = *heads.borrow_and_update();
        }
    }

    async fn changes(&self, decoded: &Arc<DecodedBatch>) -> Result<Vec<ChangeEvent>, Problem> {
        if decoded.record.bundle.len() <= INLINE_BYTES_MAX {
            return Ok(decoded.derive_changes());
        }
        let decoded = Arc::clone(decoded);
        Ok(offload(self.replica()?.compute(), move || decoded.derive_changes()).await)
    }

    async fn audiences(&self, decoded: &Arc<DecodedBatch>) -> Result<Vec<BTreeSet<Party>>, Problem> {
        let (replica, decoded) = (self.replica()?, Arc::clone(decoded));
        let limits = *replica.state().limits();
        let found = offload(replica.compute(), move || {
            let (batch, mut counterparties) = (&decoded.record, decoded.update.counterparties());
            let audiences = batch.records.iter().zip(batch.transactions(&limits)?).map(|(record, received)| {
                let unnamed = counterparties.remove(&record.sequence).into_iter().flatten();
                audience(record, &received).chain(unnamed).collect()
            });
            Ok::<_, StateFault>(audiences.collect())
        });
        found.await.map_err(faults::state)
    }

    /// Batches in order. Old ones are read ahead. The newest, which watchers share, are decoded one at a time: a decoding that
    /// was started ahead would stall while its own watcher is slow, and block the others.
    fn batches(&self, first: u64, last: u64) -> impl Stream<Item = Result<Arc<DecodedBatch>, Problem>> {
        let recent = (last + 1).saturating_sub(u64::from(RECENT_BATCHES)).max(first);
        let old = stream::iter(first..recent).map(|number| self.decode(number)).buffered(READ_AHEAD);
        old.chain(stream::iter(recent..=last).then(|number| self.cached(number)))
    }

    async fn cached(&self, number: u64) -> Result<Arc<DecodedBatch>, Problem> {
        let cell = self.0.recent.cell(number);
        // only the task that decodes a batch evicts older ones
        let decode = || {
            self.0.recent.evict_oldest();
            self.decode(number)
        };
        cell.get_or_try_init(decode).await.cloned()
    }

    async fn decode(&self, number: u64) -> Result<Arc<DecodedBatch>, Problem> {
        let replica = self.replica()?;
        let state = Arc::clone(replica.state());
        let found = offload(replica.compute(), move || {
            let Some(update) = state.update(number)? else { return Ok(None) };
            Ok(state.batch(number)?.map(|record| (update, record, state.is_private())))
        });
        let (mut update, record, is_private) =
            found.await.map_err(faults::state)?.ok_or_else(|| Problem::position_unavailable(number + 1))?;
        let consumed: BTreeSet<OutputId> = update.consumed.iter().map(|(output, _)| output.id).collect();
        update.created.retain(|output| !consumed.contains(&output.id));
        Ok(Arc::new(DecodedBatch {
            update,
            record,
            is_private,
            audiences: OnceCell::new(),
            changes: OnceCell::new(),
        }))
    }
}

fn stream_ended(next: u64, why: &str) -> Problem {
    PassRefusal::StreamEnded(next)
        .problem(format!("{why}: resume the stream from batch {next} with valid read credentials"))
}

fn progress(decoded: &DecodedBatch) -> FilteredUpdate {
    let update = Update {
        head: decoded.update.head,
        created: Vec::new(),
        consumed: Vec::new(),
        records: Vec::new(),
        proposals: Vec::new(),
    };
    FilteredUpdate { update, events: Vec::new(), changes: Vec::new() }
}

/// The part of a batch that the watcher selected; `None` if nothing in it concerns the watcher.
fn select(permitted: &PermittedFilter, decoded: &DecodedBatch) -> Option<FilteredUpdate> {
    let (watch, update) = (&permitted.filter, &decoded.update);
    let everything = watch.parties.is_empty();
    let watched = |party: &Party| everything || watch.parties.contains(party);
    let revealed = |id: &OutputId| update.revealed.get(id).is_some_and(|parties| parties.iter().any(watched));
    let is_unattributed = |id: &OutputId| watch.with_unattributed && !update.revealed.contains_key(id);
    let may_name_watched = |id: OutputId| revealed(&id) || is_unattributed(&id);
    let names_watched = |event: &&SettlementEvent| {
        let mut allocations = event.allocations.iter();
        event.parties().any(|party| watched(&party))
            || (event.legs.is_empty()
                && allocations
                    .any(|(origin, locked)| may_name_watched(origin.output_id(&Contract::Allocation(*locked)))))
    };
    if watch.content == UpdateContent::Changes {
        let concerns = |it: &&ChangeEvent| {
            it.parties.iter().any(watched) || (it.event.legs.is_empty() && names_watched(&&it.event))
        };
        let changes: Vec<_> = decoded.changes.get()?.iter().filter(concerns).map(|it| it.only_for(watched)).collect();
        return (!changes.is_empty()).then(|| FilteredUpdate { changes, ..progress(decoded) });
    }
    let events = update.events.iter().filter(names_watched);
    if watch.content != UpdateContent::Outputs {
        let events: Vec<SettlementEvent> = events.cloned().collect();
        return (!events.is_empty()).then(|| FilteredUpdate { events, ..progress(decoded) });
    }
    let events = events.filter(|event| !event.references.is_empty()).cloned().collect();
    let created = update.created.iter().filter(|output| watched(&output.contract.holder())).copied().collect();
    let consumed = update.consumed.iter();
    let consumed = consumed.filter(|(output, _)| watched(&output.contract.holder()) || revealed(&output.id));
    let proposals = update
        .proposals
        .iter()
        .filter(|(entry, _)| entry.terms.legs.iter().any(|leg| watched(&leg.payer) || watched(&leg.receiver)));
    let proposal = |(entry, allocations): &(ledger::TermsEntry, Vec<ledger::view::LiveOutput>)| Proposal {
        terms: entry.terms.clone(),
        allocations: allocations.clone(),
    };
    let selected = Update {
        created,
        consumed: consumed.map(|(output, spender)| Consumed { output: *output, spender: *spender }).collect(),
        proposals: proposals.map(proposal).collect(),
        records: if watch.with_records { records(permitted, decoded) } else { Vec::new() },
        head: update.head,
    };
    let concerns = permitted.has_every_batch
        || !(selected.created.is_empty() && selected.consumed.is_empty() && selected.proposals.is_empty());
    concerns.then_some(FilteredUpdate { update: selected, events, changes: Vec::new() })
}

/// All records of a batch, or for a confined watcher those in whose audience a watched party is.
fn records(permitted: &PermittedFilter, decoded: &DecodedBatch) -> Vec<OutcomeRecord> {
    if !permitted.is_confined || is_planted(Flaw::OthersRecordsShown) {
        return decoded.record.records.clone();
    }
    let with_audiences = decoded.record.records.iter().zip(decoded.audiences.get().into_iter().flatten());
    let own = with_audiences.filter(|(_, audience)| !audience.is_disjoint(&permitted.filter.parties));
    own.map(|(record, _)| record.clone()).collect()
}
