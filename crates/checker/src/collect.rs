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
use crate::controls::{self, GrantCounts};
use crate::evidence::{Chunk, Entry, Fate, Touched};
use crate::frontier::{Frontier, Standing};
use crate::hashing::{IdMap, NameHashing};
use crate::policies::PolicyEvidenceBuilder;
use crate::precomputed::PrecomputedResults;
use crate::replay::Replay;
use crate::state::ReplayState;

pub use crate::collected::Collected;

/// The unverified data that a node reports about one transaction, such as its outcome and the outputs that it consumed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionClaims {
    /// The transaction's outcome.
    pub record: OutcomeRecord,
    /// The transaction, decoded from the bytes in the log.
    pub transaction: ReceivedTransaction,
    /// The logical time of the response to the client, if known: the number of transactions that the gateway had
    /// applied by then.
    pub response_stamp: Option<Sequence>,
    /// The log position at which each consumed output was created, in the order of the transaction's inputs. For a
    /// command, the inputs are the outputs that the ledger selected.
    pub input_creation_log_positions: Vec<Sequence>,
    /// The outputs that a command consumed. Empty for other transactions, which list their inputs explicitly.
    pub ledger_selected_inputs: Vec<(Origin, Contract)>,
}

/// The unverified data that a node reports about one batch: its head, transactions and outcomes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchClaims {
    /// The head after the batch.
    pub head: Head,
    /// The data that the node reports for each of the batch's transactions, in log order.
    pub transactions: Vec<TransactionClaims>,
    /// All members of each atomic group that was submitted in the batch.
    pub atomic_groups: Vec<Vec<TransactionId>>,
    /// The configuration change, if the batch is a configuration change rather than a bundle.
    pub configuration_change: Option<ConfigurationChange>,
}

/// Why a node's record of a batch cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TestimonyFault {
    /// The bundle is not valid.
    #[error(transparent)]
    Bundle(#[from] BundleFault),
    /// The outcome at this log position refers to a transaction that is not at the stated index in the batch's bundle.
    #[error("the outcome at place {0} has no transaction in the bundle")]
    Member(Sequence),
    /// The consumed outputs that the record lists do not match the inputs of its committed transactions.
    #[error("it tells of other consumed outputs than its transactions have")]
    Consumed,
}

impl BatchClaims {
    /// Decodes the transactions and reported outcomes in a node's batch record. Each transaction's `response_stamp` is
    /// `None`, because batch records do not say when clients received their responses.
    ///
    /// # Errors
    /// The parts of the record are inconsistent with each other.
    pub fn from_record(record: &BatchRecord) -> Result<Self, TestimonyFault> {
        let BatchRecord { head, records, change, .. } = record;
        let bundle = if records.is_empty() { None } else { Some(record.unpacked(&Limits::V1)?) };
        let decode = |member: usize| {
            let (bytes, layout) = bundle.as_ref()?;
            let range = layout.members().get(member)?.clone();
            ReceivedTransaction::decode(bytes.get(range)?).ok()
        };
        let mut transactions = Vec::with_capacity(records.len());
        let (mut commands, mut creators) = (record.chosen(), record.creators().iter());
        for (position, outcome_record) in records.iter().enumerate() {
            let member = record.members().get(position).and_then(|member| usize::try_from(*member).ok());
            let decoded_transaction = member
                .and_then(decode)
                .filter(|decoded_transaction| decoded_transaction.id() == outcome_record.transaction);
            let decoded_transaction = decoded_transaction.ok_or(TestimonyFault::Member(outcome_record.sequence))?;
            let record = outcome_record.clone();
            let (created_at, chosen) =
                take_creation_positions_and_inputs(&record, &decoded_transaction, &mut creators, &mut commands)?;
            transactions.push(TransactionClaims {
                record,
                transaction: decoded_transaction,
                response_stamp: None,
                input_creation_log_positions: created_at,
                ledger_selected_inputs: chosen,
            });
        }
        if creators.next().is_some() || commands.next().is_some() {
            return Err(TestimonyFault::Consumed);
        }
        // Skip any submission that contains an undecodable transaction, because such a submission was never sequenced.
        let submissions = bundle.iter().flat_map(|(_, layout)| layout.submissions());
        let groups = submissions.filter(|submission| submission.members.len() > 1).filter_map(|submission| {
            submission.members.clone().map(|member| Some(decode(member)?.id())).collect::<Option<Vec<_>>>()
        });
        let groups = groups.collect();
        Ok(Self { head: *head, transactions, atomic_groups: groups, configuration_change: change.clone() })
    }
}

/// Returns the log positions at which a committed transaction's inputs were created and, for a command, the inputs
/// themselves.
#[expect(clippy::type_complexity, reason = "two fields of `TransactionClaims`")]
fn take_creation_positions_and_inputs<'a>(
    record: &OutcomeRecord,
    received: &ReceivedTransaction,
    creators: &mut impl Iterator<Item = &'a Sequence>,
    commands: &mut impl Iterator<Item = LiveOutput>,
) -> Result<(Vec<Sequence>, Vec<(Origin, Contract)>), TestimonyFault> {
    let RecordedOutcome::Committed { chosen } = &record.outcome else { return Ok(Default::default()) };
    match &received.transaction().body.intent {
        Intent::Movements(movements) => {
            let positions: Vec<Sequence> = creators.take(movements.inputs.len()).copied().collect();
            if positions.len() == movements.inputs.len() {
                Ok((positions, Vec::new()))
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
            let positions = outputs.iter().map(|output| output.place.sequence).collect();
            Ok((positions, outputs.into_iter().map(|output| (output.origin, output.contract)).collect()))
        }
    }
}

/// The maximum number of transactions in a chunk. A larger batch is split into chunks of about equal size.
///
/// The value is a trade-off: on contended workloads, larger chunks need more solver time per transaction, while smaller
/// chunks add overhead for their frontiers.
pub const CHUNK_TRANSACTIONS_MAX: usize = 200;

/// Builds the evidence chunks of a batch, which must be the next batch that `replay` expects.
#[must_use]
pub fn chunks(batch_claims: &BatchClaims, replay: &Replay) -> Vec<Chunk> {
    build_chunks_with_limit(batch_claims, replay, CHUNK_TRANSACTIONS_MAX)
}

/// Builds the evidence chunks of a batch like [`chunks`], with `transactions_max` as the chunk size limit.
#[must_use]
pub fn build_chunks_with_limit(batch_claims: &BatchClaims, replay: &Replay, transactions_max: usize) -> Vec<Chunk> {
    let collected = collect_chunks_with_limit(batch_claims.clone(), &[], replay, transactions_max);
    collected.into_iter().map(|collected| collected.chunk).collect()
}

/// Builds the evidence chunks of a batch like [`chunks`], in the form that [`Replay::accept_collected`] takes.
#[must_use]
pub fn collect_chunks(batch_claims: BatchClaims, replay: &Replay) -> Vec<Collected> {
    collect_chunks_with_limit(batch_claims, &[], replay, CHUNK_TRANSACTIONS_MAX)
}

/// Builds the evidence chunks of a batch. `precomputed` is either empty or has one item per transaction.
pub(crate) fn collect_chunks_with_limit(
    batch_claims: BatchClaims,
    precomputed: &[PrecomputedResults],
    replay: &Replay,
    transactions_max: usize,
) -> Vec<Collected> {
    let ranges = chunk_ranges(&batch_claims.transactions, transactions_max);
    let last_chunk_index = ranges.len().saturating_sub(1);
    let BatchClaims { head, transactions, atomic_groups: groups, configuration_change: change } = batch_claims;
    let mut collector = ChunkBuilder {
        head,
        atomic_groups: groups,
        configuration_change: change,
        state: replay.state(),
        cluster_and_raft_group: replay.identity(),
        statuses_by_output: IdMap::default(),
        frontier: *replay.frontier(),
        merkle_log: replay.log().clone(),
    };
    let mut policies = replay.policies().map(PolicyEvidenceBuilder::new);
    let (mut transactions, mut counts_in_batch) = (transactions.into_iter(), GrantCounts::new());
    let chunk = |(position, range): (usize, Range<usize>)| {
        let (count, precomputed) = (range.len(), precomputed.get(range));
        let mut chunk = collector.build_chunk(
            transactions.by_ref().take(count).collect(),
            precomputed.unwrap_or_default(),
            position == last_chunk_index,
        );
        if let Some(policies) = &mut policies {
            policies.add_evidence(&mut chunk);
        }
        if let Some(known) = replay.state().grant_counts() {
            let count_of =
                |flag: &_| counts_in_batch.get(flag).or_else(|| known.get(flag)).copied().unwrap_or_default();
            chunk.grant_counts = controls::evidence_for(&chunk, count_of);
            counts_in_batch.extend(controls::counts_after(&chunk));
        }
        let passes_stateless_rules = precomputed.is_some_and(|all| all.iter().all(|it| it.passes_stateless_rules));
        Collected {
            chunk,
            merkle_log_after: collector.merkle_log.clone(),
            skip_signature_check: false,
            passes_stateless_rules,
        }
    };
    ranges.into_iter().enumerate().map(chunk).collect()
}

/// Splits a batch's transactions into one index range per chunk. An atomic group is never split, even if its chunk then
/// exceeds the maximum.
fn chunk_ranges(transactions: &[TransactionClaims], transactions_max: usize) -> Vec<Range<usize>> {
    let chunks = transactions.len().div_ceil(transactions_max.max(1)).max(1);
    let target = transactions.len().div_ceil(chunks).max(1);
    let mut ranges: Vec<Range<usize>> = Vec::with_capacity(chunks);
    let mut start = 0_usize;
    for end in 1..transactions.len() {
        let group =
            |index: usize| transactions.get(index).and_then(|claims| claims.transaction.transaction().body.atomic);
        let splits_group = group(end).is_some() && group(end) == group(end.saturating_sub(1));
        if end.saturating_sub(start) >= target && !splits_group {
            ranges.push(start..end);
            start = end;
        }
    }
    ranges.push(start..transactions.len());
    ranges
}

struct ChunkBuilder<'a> {
    head: Head,
    atomic_groups: Vec<Vec<TransactionId>>,
    configuration_change: Option<ConfigurationChange>,
    state: &'a ReplayState,
    cluster_and_raft_group: (ledger::ClusterId, u16),
    /// The status of each output that earlier chunks of this batch touched, according to the outcomes that the node
    /// reported.
    statuses_by_output: IdMap<OutputId, Fate>,
    frontier: Frontier,
    merkle_log: merkle::MerkleFrontier,
}

/// The indexes, in the chunk's list of touched outputs, of the outputs that one transaction reads and creates. The
/// first `input_count` read outputs are inputs, and the rest are reference inputs.
#[derive(Default)]
struct TransactionOutputIndexes {
    input_and_reference_indexes: Vec<usize>,
    input_count: usize,
    created_indexes: Vec<usize>,
}

/// A builder for the list of outputs that a chunk consumes, references or creates.
struct TouchedOutputs {
    outputs: Vec<Touched>,
    indexes_by_id: IdMap<OutputId, usize>,
}

impl ChunkBuilder<'_> {
    fn build_chunk(
        &mut self,
        transactions: Vec<TransactionClaims>,
        precomputed: &[PrecomputedResults],
        ends_batch: bool,
    ) -> Chunk {
        let head = self.head;
        let (before, log) = (self.frontier, self.merkle_log.clone());
        let log_time = transactions.first().map_or(head.log_time, |claims| claims.record.log_time);
        let mut touched_outputs = TouchedOutputs::with_capacity(
            transactions.iter().map(count_touched_outputs).fold(0_usize, usize::saturating_add),
        );
        let mut prior_states = self.state.look_up_outputs(transactions.iter().flat_map(declared_inputs)).into_iter();
        let partial_groups = self.incomplete_atomic_groups(&transactions);
        let mut created_id_lists = precomputed.iter().map(|it| it.created_output_ids.as_slice());
        let entry = |claims| {
            self.build_entry(
                claims,
                created_id_lists.next().unwrap_or_default(),
                &mut touched_outputs,
                &mut prior_states,
            )
        };
        let entries: Vec<Entry> = transactions.into_iter().map(entry).collect();
        self.advance_frontier(&entries, &touched_outputs, log_time, ends_batch.then_some(head));
        Chunk {
            cluster: self.cluster_and_raft_group.0,
            group: self.cluster_and_raft_group.1,
            batch: head.batch,
            log_time,
            before,
            log,
            barred: partial_groups,
            entries,
            touched: touched_outputs.outputs,
            change: self.configuration_change.clone(),
            after: self.frontier,
            policies: None,
            grant_counts: GrantCounts::new(),
            head: ends_batch.then_some(head),
        }
    }

    fn build_entry(
        &self,
        claims: TransactionClaims,
        created_ids: &[OutputId],
        listing: &mut TouchedOutputs,
        prior_states: &mut impl Iterator<Item = (OutputId, Fate)>,
    ) -> Entry {
        let TransactionOutputIndexes {
            input_and_reference_indexes: declared,
            input_count: inputs,
            created_indexes: created,
        } = self.add_touched_outputs(&claims, created_ids, listing, prior_states);
        let observations = infer_input_states_from_outcome(&claims, inputs, declared.len());
        let TransactionClaims { record, transaction: received, response_stamp: responded, .. } = claims;
        if record.outcome.is_committed() {
            let spender = record.transaction;
            declared.iter().take(inputs).for_each(|slot| listing.set_final_state(*slot, Fate::Spent { by: spender }));
            created.iter().for_each(|slot| listing.set_final_state(*slot, Fate::Live { created_at: record.sequence }));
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

    /// Adds the outputs that a transaction consumes, references and creates to `listing`, and returns their indexes.
    /// For a command, the inputs are the outputs that the node reports as selected. `prior_states` yields the state of
    /// each explicitly declared input and reference, in order.
    fn add_touched_outputs(
        &self,
        claims: &TransactionClaims,
        created_ids: &[OutputId],
        listing: &mut TouchedOutputs,
        prior_states: &mut impl Iterator<Item = (OutputId, Fate)>,
    ) -> TransactionOutputIndexes {
        let id = claims.record.transaction;
        let mut slots = TransactionOutputIndexes::default();
        match (&claims.transaction.transaction().body.intent, &claims.record.outcome) {
            (Intent::Movements(Movements { inputs, outputs, .. }), _) => {
                slots.input_count = inputs.len();
                slots.input_and_reference_indexes = declared_inputs(claims)
                    .zip(prior_states)
                    .map(|((origin, contract), prior_states)| listing.add(self, prior_states, origin, contract))
                    .collect();
                let new_outputs = commands::outputs_with_origins(id, outputs);
                slots.created_indexes = new_outputs
                    .map(|(origin, contract)| listing.add_created_output(self, created_ids, &origin, contract))
                    .collect();
            }
            (Intent::Command(command), RecordedOutcome::Committed { chosen }) => {
                let reported_inputs = claims.ledger_selected_inputs.iter().zip(chosen);
                let consumed_inputs =
                    reported_inputs.filter(|((origin, contract), id)| origin.output_id(contract) == **id);
                let mut positions = Vec::with_capacity(claims.ledger_selected_inputs.len());
                for ((origin, contract), _) in consumed_inputs {
                    slots.input_and_reference_indexes.push(listing.add(
                        self,
                        self.state.look_up_output(origin, contract),
                        origin,
                        contract,
                    ));
                    positions.extend(as_position(contract));
                }
                slots.input_count = slots.input_and_reference_indexes.len();
                let outputs = commands::created_outputs(command, &positions).unwrap_or_default();
                let new_outputs = commands::outputs_with_origins(id, &outputs);
                slots.created_indexes = new_outputs
                    .map(|(origin, contract)| listing.add_created_output(self, &[], &origin, contract))
                    .collect();
            }
            (Intent::Command(_), RecordedOutcome::Rejected(_)) => {}
        }
        slots
    }

    fn advance_frontier(
        &mut self,
        entries: &[Entry],
        touched_outputs: &TouchedOutputs,
        log_time: LogTime,
        head: Option<Head>,
    ) {
        entries.iter().for_each(|entry| self.merkle_log.append(entry.leaf(log_time)));
        let highest_stamp = entries.iter().map(|entry| entry.invoked).max();
        let real_time =
            highest_stamp.map_or(self.frontier.real_time, |highest_stamp| highest_stamp.max(self.frontier.real_time));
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
                next: Sequence::new(self.merkle_log.size()),
                log_root: self.merkle_log.root(),
                unspent: self.record_chunk_effects(touched_outputs),
                real_time,
                log_time,
                ..self.frontier
            },
        };
    }

    /// Records this chunk's effects for the batch's next chunk. Returns the UTXO set digest after the chunk.
    fn record_chunk_effects(&mut self, touched_outputs: &TouchedOutputs) -> UnspentDigest {
        let mut unspent = self.frontier.unspent;
        for output in &touched_outputs.outputs {
            self.statuses_by_output.insert(output.id, output.after);
            match (output.before.is_live(), output.after.is_live()) {
                (true, false) => unspent.remove(&output.id),
                (false, true) => unspent.insert(&output.id),
                (true, true) | (false, false) => {}
            }
        }
        unspent
    }

    /// Finds the atomic groups of which only some members are among `transactions`, and returns each such group's full
    /// member list.
    fn incomplete_atomic_groups(&self, transactions: &[TransactionClaims]) -> Vec<Vec<TransactionId>> {
        if self.atomic_groups.is_empty() {
            return Vec::new();
        }
        let sequenced_count = |group: AtomicGroupId| {
            transactions.iter().filter(|claims| claims.transaction.transaction().body.atomic == Some(group)).count()
        };
        let is_partly_sequenced = |members: &&Vec<TransactionId>| {
            let sequenced_count = sequenced_count(AtomicGroupId::of(members));
            sequenced_count > 0 && sequenced_count < members.len()
        };
        self.atomic_groups.iter().filter(is_partly_sequenced).cloned().collect()
    }
}

/// Returns the state that a transaction observed for each input and reference input, as implied by its reported
/// outcome. A commit implies that the inputs were unspent, and a rejection may identify a spent or unknown input. All
/// other elements are `None`.
fn infer_input_states_from_outcome(
    claims: &TransactionClaims,
    inputs: usize,
    declared_count: usize,
) -> Vec<Option<Fate>> {
    let observation = |position: usize| match &claims.record.outcome {
        RecordedOutcome::Rejected(Rejection::InputSpent { input, winner, .. }) if usize::from(*input) == position => {
            Some(Fate::Spent { by: *winner })
        }
        RecordedOutcome::Rejected(Rejection::InputUnknown { input, .. }) if usize::from(*input) == position => {
            Some(Fate::Absent)
        }
        RecordedOutcome::Committed { .. } if position < inputs => {
            claims.input_creation_log_positions.get(position).map(|created_at| Fate::Live { created_at: *created_at })
        }
        RecordedOutcome::Rejected(_) | RecordedOutcome::Committed { .. } => None,
    };
    (0..declared_count).map(observation).collect()
}

impl TouchedOutputs {
    fn with_capacity(outputs: usize) -> Self {
        let by_id = IdMap::with_capacity_and_hasher(outputs, NameHashing::default());
        Self { outputs: Vec::with_capacity(outputs), indexes_by_id: by_id }
    }

    /// Adds an output to the list unless it is already present, and returns its index. `prior_state` is the output's
    /// state before the batch.
    fn add(
        &mut self,
        collector: &ChunkBuilder<'_>,
        (id, prior_state): (OutputId, Fate),
        origin: &Origin,
        contract: &Contract,
    ) -> usize {
        let touched_outputs = &mut self.outputs;
        *self.indexes_by_id.entry(id).or_insert_with(|| {
            let before = collector.statuses_by_output.get(&id).copied().unwrap_or(prior_state);
            touched_outputs.push(Touched { id, origin: *origin, contract: *contract, before, after: before });
            touched_outputs.len().saturating_sub(1)
        })
    }

    fn set_final_state(&mut self, slot: usize, fate: Fate) {
        if let Some(output) = self.outputs.get_mut(slot) {
            output.after = fate;
        }
    }

    /// Adds a newly created output to the list, with "absent" as its state before the batch. Returns the output's
    /// index.
    fn add_created_output(
        &mut self,
        collector: &ChunkBuilder<'_>,
        ids: &[OutputId],
        origin: &Origin,
        contract: &Contract,
    ) -> usize {
        let id = ids.get(usize::from(origin.index)).copied().unwrap_or_else(|| origin.output_id(contract));
        self.add(collector, (id, Fate::Absent), origin, contract)
    }
}

/// Returns the inputs and then the reference inputs that a transaction declares explicitly. A command has none.
fn declared_inputs(claims: &TransactionClaims) -> impl Iterator<Item = (&Origin, &Contract)> {
    let movements = match &claims.transaction.transaction().body.intent {
        Intent::Movements(movements) => Some(movements),
        Intent::Command(_) => None,
    };
    movements.into_iter().flat_map(|Movements { inputs, references, .. }| {
        let inputs = inputs.iter().map(|input| (&input.origin, &input.contract));
        inputs.chain(references.iter().map(|reference| (&reference.origin, &reference.contract)))
    })
}

/// Returns the number of inputs, reference inputs and outputs that a transaction declares explicitly.
fn count_touched_outputs(claims: &TransactionClaims) -> usize {
    let created_count = match &claims.transaction.transaction().body.intent {
        Intent::Movements(movements) => movements.outputs.len(),
        Intent::Command(_) => 0,
    };
    declared_inputs(claims).count().saturating_add(created_count)
}

fn as_position(contract: &Contract) -> Option<Position> {
    match contract {
        Contract::Position(position) => Some(*position),
        Contract::Grant(_) | Contract::Allocation(_) => None,
    }
}
