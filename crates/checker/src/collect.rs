//! Builds evidence chunks from a node's batch records.
//!
//! This module validates nothing. Outcomes are the node's claims, and the resulting states are derived from those
//! claims. Only the state before a batch comes from the caller's own replay.

use std::ops::Range;

use ledger::batch::BatchRecord;
use ledger::bundle::BundleFault;
use ledger::digest::UnspentDigest;
use ledger::entry::ConfigurationChange;
use ledger::rejection::Rejection;
use ledger::transaction::ReceivedTransaction;
use ledger::view::LiveOutput;
use ledger::{
    AtomicGroupId, Contract, Head, Intent, Limits, LogTime, Movements, Origin, OutcomeRecord, OutputId, Position,
    RecordedOutcome, Sequence, TransactionId, merkle,
};

use crate::commands;
use crate::evidence::{Chunk, Entry, Fate, Touched};
use crate::frontier::{Frontier, Standing};
use crate::hashing::{IdMap, NameHashing};
use crate::policies::PolicyCollector;
use crate::precomputed::Precomputed;
use crate::replay::Replay;
use crate::state::ReplayState;

pub use crate::collected::Collected;

/// A node's claims about one transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionClaims {
    /// The transaction's outcome.
    pub record: OutcomeRecord,
    /// The transaction, decoded from the bytes in the log.
    pub received: ReceivedTransaction,
    /// The number of transactions that the gateway had applied when it responded to the client, if known.
    pub responded: Option<Sequence>,
    /// The log position at which each consumed output was created. The list follows the transaction's inputs or, for a
    /// command, the outputs that the ledger selected.
    pub created_at: Vec<Sequence>,
    /// The outputs that a command consumed. Empty for other transactions, which list their inputs explicitly.
    pub chosen: Vec<(Origin, Contract)>,
}

/// A node's claims about one batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchClaims {
    /// The head after the batch.
    pub head: Head,
    /// The claims about each of the batch's transactions, in log order.
    pub lines: Vec<TransactionClaims>,
    /// All members of each atomic group that was submitted in the batch.
    pub groups: Vec<Vec<TransactionId>>,
    /// The configuration change, if the batch is a configuration change rather than a bundle.
    pub change: Option<ConfigurationChange>,
}

/// Why a node's record of a batch cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TestimonyFault {
    /// The bundle is not valid.
    #[error(transparent)]
    Bundle(#[from] BundleFault),
    /// The outcome at this log position refers to a bundle member that is missing or is a different transaction.
    #[error("the outcome at place {0} has no transaction in the bundle")]
    Member(Sequence),
    /// The consumed outputs that the record lists do not match the inputs of its committed transactions.
    #[error("it tells of other consumed outputs than its transactions have")]
    Consumed,
}

impl BatchClaims {
    /// Extracts the claims from a node's batch record. Batch records contain no response times, so `responded` is
    /// `None`.
    ///
    /// # Errors
    /// The parts of the record are inconsistent with each other.
    pub fn of_record(record: &BatchRecord) -> Result<Self, TestimonyFault> {
        let BatchRecord { head, records, change, .. } = record;
        let bundle = if records.is_empty() { None } else { Some(record.unpacked(&Limits::V1)?) };
        let decode = |member: usize| {
            let (bytes, layout) = bundle.as_ref()?;
            let range = layout.members().get(member)?.clone();
            ReceivedTransaction::decode(bytes.get(range)?).ok()
        };
        let mut lines = Vec::with_capacity(records.len());
        let (mut commands, mut creators) = (record.chosen(), record.creators().iter());
        for (position, record_of_line) in records.iter().enumerate() {
            let member = record.members().get(position).and_then(|member| usize::try_from(*member).ok());
            let received = member.and_then(decode).filter(|received| received.id() == record_of_line.transaction);
            let received = received.ok_or(TestimonyFault::Member(record_of_line.sequence))?;
            let record = record_of_line.clone();
            let (created_at, chosen) = consumed(&record, &received, &mut creators, &mut commands)?;
            lines.push(TransactionClaims { record, received, responded: None, created_at, chosen });
        }
        if creators.next().is_some() || commands.next().is_some() {
            return Err(TestimonyFault::Consumed);
        }
        // A submission with a member that cannot be decoded was never sequenced, so it is skipped.
        let submissions = bundle.iter().flat_map(|(_, layout)| layout.submissions());
        let groups = submissions.filter(|submission| submission.members.len() > 1).filter_map(|submission| {
            submission.members.clone().map(|member| Some(decode(member)?.id())).collect::<Option<Vec<_>>>()
        });
        let groups = groups.collect();
        Ok(Self { head: *head, lines, groups, change: change.clone() })
    }
}

/// Returns the log positions at which a committed transaction's inputs were created and, for a command, the inputs
/// themselves.
#[expect(clippy::type_complexity, reason = "two fields of `TransactionClaims`")]
fn consumed<'a>(
    record: &OutcomeRecord,
    received: &ReceivedTransaction,
    creators: &mut impl Iterator<Item = &'a Sequence>,
    commands: &mut impl Iterator<Item = LiveOutput>,
) -> Result<(Vec<Sequence>, Vec<(Origin, Contract)>), TestimonyFault> {
    let RecordedOutcome::Committed { chosen } = &record.outcome else { return Ok(Default::default()) };
    match &received.transaction().body.intent {
        Intent::Movements(movements) => {
            let places: Vec<Sequence> = creators.take(movements.inputs.len()).copied().collect();
            if places.len() == movements.inputs.len() {
                Ok((places, Vec::new()))
            } else {
                Err(TestimonyFault::Consumed)
            }
        }
        Intent::Command(_) => {
            let outputs: Vec<LiveOutput> = commands.take(chosen.len()).collect();
            if outputs.len() != chosen.len() {
                return Err(TestimonyFault::Consumed);
            }
            if chosen.iter().zip(&outputs).any(|(id, output)| output.id != *id) {
                return Err(TestimonyFault::Consumed);
            }
            let places = outputs.iter().map(|output| output.place.sequence).collect();
            Ok((places, outputs.into_iter().map(|output| (output.origin, output.contract)).collect()))
        }
    }
}

/// The maximum number of transactions in a chunk. Larger chunks need more solver time per transaction (measured with
/// contention), and smaller chunks repeat the frontiers more often. A larger batch is split into chunks of about equal
/// size.
pub const CHUNK_TRANSACTIONS_MAX: usize = 200;

/// Builds the evidence chunks of a batch, which must be the next batch that `replay` expects.
#[must_use]
pub fn chunks(testimony: &BatchClaims, replay: &Replay) -> Vec<Chunk> {
    chunks_of(testimony, replay, CHUNK_TRANSACTIONS_MAX)
}

/// Builds the evidence chunks of a batch like [`chunks`], with `transactions_max` as the chunk size limit.
#[must_use]
pub fn chunks_of(testimony: &BatchClaims, replay: &Replay, transactions_max: usize) -> Vec<Chunk> {
    let collected = collected_of(testimony.clone(), &[], replay, transactions_max);
    collected.into_iter().map(|collected| collected.chunk).collect()
}

/// Builds the evidence chunks of a batch like [`chunks`], in the form that [`Replay::accept_collected`] takes.
#[must_use]
pub fn collected(testimony: BatchClaims, replay: &Replay) -> Vec<Collected> {
    collected_of(testimony, &[], replay, CHUNK_TRANSACTIONS_MAX)
}

/// Builds the evidence chunks of a batch. `precomputed` is either empty or has one item per transaction.
pub(crate) fn collected_of(
    testimony: BatchClaims,
    precomputed: &[Precomputed],
    replay: &Replay,
    transactions_max: usize,
) -> Vec<Collected> {
    let ranges = ranges(&testimony.lines, transactions_max);
    let last = ranges.len().saturating_sub(1);
    let BatchClaims { head, lines, groups, change } = testimony;
    let mut collector = Collector {
        head,
        groups,
        change,
        state: replay.state(),
        identity: replay.identity(),
        fates: IdMap::default(),
        frontier: *replay.frontier(),
        log: replay.log().clone(),
    };
    let mut policies = replay.policies().map(PolicyCollector::new);
    let mut lines = lines.into_iter();
    let chunk = |(position, range): (usize, Range<usize>)| {
        let (count, precomputed) = (range.len(), precomputed.get(range));
        let mut chunk =
            collector.chunk(lines.by_ref().take(count).collect(), precomputed.unwrap_or_default(), position == last);
        if let Some(policies) = &mut policies {
            policies.add_evidence(&mut chunk);
        }
        let keeps_rules = precomputed.is_some_and(|all| all.iter().all(|it| it.keeps_rules));
        Collected { chunk, log_after: collector.log.clone(), is_signed: false, keeps_rules }
    };
    ranges.into_iter().enumerate().map(chunk).collect()
}

/// Splits a batch's transactions into one index range per chunk. An atomic group is never split, even if its chunk then
/// exceeds the maximum.
fn ranges(lines: &[TransactionClaims], transactions_max: usize) -> Vec<Range<usize>> {
    let chunks = lines.len().div_ceil(transactions_max.max(1)).max(1);
    let target = lines.len().div_ceil(chunks).max(1);
    let mut ranges: Vec<Range<usize>> = Vec::with_capacity(chunks);
    let mut start = 0_usize;
    for end in 1..lines.len() {
        let group = |place: usize| lines.get(place).and_then(|line| line.received.transaction().body.atomic);
        let splits_group = group(end).is_some() && group(end) == group(end.saturating_sub(1));
        if end.saturating_sub(start) >= target && !splits_group {
            ranges.push(start..end);
            start = end;
        }
    }
    ranges.push(start..lines.len());
    ranges
}

struct Collector<'a> {
    head: Head,
    groups: Vec<Vec<TransactionId>>,
    change: Option<ConfigurationChange>,
    state: &'a ReplayState,
    identity: (ledger::ClusterId, u16),
    /// The states of outputs that follow from the outcomes in earlier chunks.
    fates: IdMap<OutputId, Fate>,
    frontier: Frontier,
    log: merkle::MerkleFrontier,
}

/// A transaction's indexes into the chunk's list of touched outputs. `declared` holds the `input_count` inputs,
/// followed by the reference inputs.
#[derive(Default)]
struct CollectedSlots {
    named: Vec<usize>,
    inputs: usize,
    created: Vec<usize>,
}

/// The list of outputs that a chunk touches, while the chunk is being built.
struct TouchedOutputs {
    touched: Vec<Touched>,
    by_id: IdMap<OutputId, usize>,
}

impl Collector<'_> {
    fn chunk(&mut self, lines: Vec<TransactionClaims>, precomputed: &[Precomputed], ends_batch: bool) -> Chunk {
        let head = self.head;
        let (before, log) = (self.frontier, self.log.clone());
        let log_time = lines.first().map_or(head.log_time, |line| line.record.log_time);
        let mut listing =
            TouchedOutputs::with_capacity(lines.iter().map(count_outputs).fold(0_usize, usize::saturating_add));
        let mut known = self.state.look_up_all(lines.iter().flat_map(named)).into_iter();
        let barred = self.barred(&lines);
        let mut created = precomputed.iter().map(|it| it.created.as_slice());
        let entry = |line| self.entry(line, created.next().unwrap_or_default(), &mut listing, &mut known);
        let entries: Vec<Entry> = lines.into_iter().map(entry).collect();
        self.advance(&entries, &listing, log_time, ends_batch.then_some(head));
        Chunk {
            cluster: self.identity.0,
            group: self.identity.1,
            batch: head.batch,
            log_time,
            before,
            log,
            barred,
            entries,
            touched: listing.touched,
            change: self.change.clone(),
            after: self.frontier,
            policies: None,
            head: ends_batch.then_some(head),
        }
    }

    fn entry(
        &self,
        line: TransactionClaims,
        created_ids: &[OutputId],
        listing: &mut TouchedOutputs,
        known: &mut impl Iterator<Item = (OutputId, Fate)>,
    ) -> Entry {
        let CollectedSlots { named, inputs, created } = self.slots(&line, created_ids, listing, known);
        let observations = observations(&line, inputs, named.len());
        let TransactionClaims { record, received, responded, .. } = line;
        if record.outcome.is_committed() {
            let by = record.transaction;
            named.iter().take(inputs).for_each(|slot| listing.set(*slot, Fate::Spent { by }));
            created.iter().for_each(|slot| listing.set(*slot, Fate::Live { created_at: record.sequence }));
        }
        let seen_head = received.transaction().body.seen_head;
        Entry {
            sequence: record.sequence,
            outcome: record.outcome,
            observations,
            observed_root: seen_head.and_then(|seen| self.state.root_at(seen.size).ok().flatten()),
            invoked: record.stamp,
            responded,
            received,
        }
    }

    /// Adds the outputs that a transaction consumes, references and creates to the list. For a command, the inputs are
    /// those that the node claims to have selected. `prior_states` yields the state of each explicitly declared input
    /// and reference, in order.
    fn slots(
        &self,
        line: &TransactionClaims,
        created_ids: &[OutputId],
        listing: &mut TouchedOutputs,
        known: &mut impl Iterator<Item = (OutputId, Fate)>,
    ) -> CollectedSlots {
        let id = line.record.transaction;
        let mut slots = CollectedSlots::default();
        match (&line.received.transaction().body.intent, &line.record.outcome) {
            (Intent::Movements(Movements { inputs, outputs, .. }), _) => {
                slots.inputs = inputs.len();
                slots.named = named(line)
                    .zip(known)
                    .map(|((origin, contract), known)| listing.add(self, known, origin, contract))
                    .collect();
                let created = commands::originated(id, outputs);
                slots.created =
                    created.map(|(origin, contract)| listing.create(self, created_ids, &origin, contract)).collect();
            }
            (Intent::Command(command), RecordedOutcome::Committed { chosen }) => {
                let reported = line.chosen.iter().zip(chosen);
                let consumed = reported.filter(|((origin, contract), id)| origin.output_id(contract) == **id);
                let mut positions = Vec::with_capacity(line.chosen.len());
                for ((origin, contract), _) in consumed {
                    slots.named.push(listing.add(self, self.state.look_up(origin, contract), origin, contract));
                    positions.extend(position(contract));
                }
                slots.inputs = slots.named.len();
                let outputs = commands::creates(command, &positions).unwrap_or_default();
                let created = commands::originated(id, &outputs);
                slots.created =
                    created.map(|(origin, contract)| listing.create(self, &[], &origin, contract)).collect();
            }
            (Intent::Command(_), RecordedOutcome::Rejected(_)) => {}
        }
        slots
    }

    fn advance(&mut self, entries: &[Entry], listing: &TouchedOutputs, log_time: LogTime, head: Option<Head>) {
        entries.iter().for_each(|entry| self.log.append(entry.leaf(log_time)));
        let invoked = entries.iter().map(|entry| entry.invoked).max();
        let real_time = invoked.map_or(self.frontier.real_time, |invoked| invoked.max(self.frontier.real_time));
        self.frontier = match head {
            // At the end of a batch, the frontier is taken from the head that the node claims.
            Some(head) => Frontier {
                batch: head.batch,
                standing: Standing::BetweenBatches,
                next: head.size,
                log_root: head.log_root,
                unspent: head.unspent,
                real_time,
                log_time: head.log_time,
                epoch: head.epoch,
            },
            None => Frontier {
                standing: Standing::InsideBatch,
                next: Sequence::new(self.log.size()),
                log_root: self.log.root(),
                unspent: self.carry_over(listing),
                real_time,
                log_time,
                ..self.frontier
            },
        };
    }

    /// Records this chunk's effects for the batch's next chunk. Returns the UTXO set digest after the chunk.
    fn carry_over(&mut self, listing: &TouchedOutputs) -> UnspentDigest {
        let mut unspent = self.frontier.unspent;
        for output in &listing.touched {
            self.fates.insert(output.id, output.after);
            match (output.before.is_live(), output.after.is_live()) {
                (true, false) => unspent.remove(&output.id),
                (false, true) => unspent.insert(&output.id),
                (true, true) | (false, false) => {}
            }
        }
        unspent
    }

    /// Returns the full member list of each atomic group that is only partly sequenced among these transactions.
    fn barred(&self, lines: &[TransactionClaims]) -> Vec<Vec<TransactionId>> {
        if self.groups.is_empty() {
            return Vec::new();
        }
        let placed = |group: AtomicGroupId| {
            lines.iter().filter(|line| line.received.transaction().body.atomic == Some(group)).count()
        };
        let partly = |members: &&Vec<TransactionId>| {
            let placed = placed(AtomicGroupId::of(members));
            placed > 0 && placed < members.len()
        };
        self.groups.iter().filter(partly).cloned().collect()
    }
}

/// Returns the observations that the node's claims imply: the log positions that created the consumed outputs, and the
/// evidence of rejections.
fn observations(line: &TransactionClaims, inputs: usize, named: usize) -> Vec<Option<Fate>> {
    let observation = |position: usize| match &line.record.outcome {
        RecordedOutcome::Rejected(Rejection::InputSpent { input, winner, .. }) if usize::from(*input) == position => {
            Some(Fate::Spent { by: *winner })
        }
        RecordedOutcome::Rejected(Rejection::InputUnknown { input, .. }) if usize::from(*input) == position => {
            Some(Fate::Absent)
        }
        RecordedOutcome::Committed { .. } if position < inputs => {
            line.created_at.get(position).map(|created_at| Fate::Live { created_at: *created_at })
        }
        RecordedOutcome::Rejected(_) | RecordedOutcome::Committed { .. } => None,
    };
    (0..named).map(observation).collect()
}

impl TouchedOutputs {
    fn with_capacity(outputs: usize) -> Self {
        let by_id = IdMap::with_capacity_and_hasher(outputs, NameHashing::default());
        Self { touched: Vec::with_capacity(outputs), by_id }
    }

    /// Lists an output whose identifier and state before the batch are known.
    fn add(
        &mut self,
        collector: &Collector<'_>,
        (id, known): (OutputId, Fate),
        origin: &Origin,
        contract: &Contract,
    ) -> usize {
        let touched = &mut self.touched;
        *self.by_id.entry(id).or_insert_with(|| {
            let before = collector.fates.get(&id).copied().unwrap_or(known);
            touched.push(Touched { id, origin: *origin, contract: *contract, before, after: before });
            touched.len().saturating_sub(1)
        })
    }

    fn set(&mut self, slot: usize, fate: Fate) {
        if let Some(output) = self.touched.get_mut(slot) {
            output.after = fate;
        }
    }

    /// Lists an output that a transaction of this chunk creates. It did not exist before.
    fn create(&mut self, collector: &Collector<'_>, ids: &[OutputId], origin: &Origin, contract: &Contract) -> usize {
        let id = ids.get(usize::from(origin.index)).copied().unwrap_or_else(|| origin.output_id(contract));
        self.add(collector, (id, Fate::Absent), origin, contract)
    }
}

/// Returns the inputs and then the reference inputs that a transaction declares explicitly. A command has none.
fn named(line: &TransactionClaims) -> impl Iterator<Item = (&Origin, &Contract)> {
    let movements = match &line.received.transaction().body.intent {
        Intent::Movements(movements) => Some(movements),
        Intent::Command(_) => None,
    };
    movements.into_iter().flat_map(|Movements { inputs, references, .. }| {
        let inputs = inputs.iter().map(|input| (&input.origin, &input.contract));
        inputs.chain(references.iter().map(|reference| (&reference.origin, &reference.contract)))
    })
}

/// Returns the number of inputs, reference inputs and outputs that a transaction declares explicitly.
fn count_outputs(line: &TransactionClaims) -> usize {
    let created = match &line.received.transaction().body.intent {
        Intent::Movements(movements) => movements.outputs.len(),
        Intent::Command(_) => 0,
    };
    named(line).count().saturating_add(created)
}

fn position(contract: &Contract) -> Option<Position> {
    match contract {
        Contract::Position(position) => Some(*position),
        Contract::Grant(_) | Contract::Allocation(_) => None,
    }
}
