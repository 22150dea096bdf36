//! Executes one chunk's transactions serially, and compares the results with the outcomes and output states that the
//! ledger reported.

use std::collections::BTreeMap;
use std::ops::Range;

use ledger::digest::UnspentDigest;
use ledger::rejection::Rejection;
use ledger::{
    AtomicGroupId, Command, Contract, Intent, Limits, Movements, Origin, OutputId, RecordedOutcome, TermsId,
    TransactionId, Unlock,
};

use crate::commands::{self, SelectablePosition};
use crate::controls::{self, GrantCounts};
use crate::counts::to_u16;
use crate::evidence::{Chunk, Entry, Fate, Touched, TouchedOutputIndex};
use crate::notes;
use crate::rules;
use crate::state::{HistoryCoverage, PositionChanges, PositionUndoRecord, ReplayState, selectable_position};
use crate::verdict::{Counterexample, Finding, Invariant};

/// Returns whether the transaction is a command, whose inputs the ledger selects.
pub(super) fn is_command(entry: &Entry) -> bool {
    matches!(entry.received.transaction().body.intent, Intent::Command(_))
}

/// Returns whether the transaction creates `output`, or uses it as an input or a reference input. A command's inputs
/// are the outputs that the ledger selected.
pub(super) fn touches_output(entry: &Entry, output: &Touched) -> bool {
    if output.origin.transaction == entry.id() {
        return true;
    }
    match &entry.received.transaction().body.intent {
        Intent::Movements(movements) => {
            movements.inputs.iter().any(|input| input.origin == output.origin)
                || movements.references.iter().any(|reference| reference.origin == output.origin)
        }
        Intent::Command(_) => match &entry.outcome {
            RecordedOutcome::Committed { chosen } => chosen.contains(&output.id),
            RecordedOutcome::Rejected(_) => false,
        },
    }
}

/// The indexes of one transaction's inputs, reference inputs and outputs in the chunk's list of touched outputs. Empty
/// for a command that the ledger reports as rejected.
#[derive(Debug, Clone, Default)]
struct TransactionOutputIndexes {
    touched_output_indexes: Vec<usize>,
    input_count: usize,
    /// The number of outputs that the transaction reads: its inputs plus its reference inputs.
    input_and_reference_count: usize,
}

impl TransactionOutputIndexes {
    fn inputs(&self) -> &[usize] {
        self.touched_output_indexes.get(..self.input_count).unwrap_or_default()
    }

    fn reference_inputs(&self) -> &[usize] {
        self.touched_output_indexes.get(self.input_count..self.input_and_reference_count).unwrap_or_default()
    }

    fn inputs_and_references(&self) -> &[usize] {
        self.touched_output_indexes.get(..self.input_and_reference_count).unwrap_or_default()
    }

    fn outputs(&self) -> &[usize] {
        self.touched_output_indexes.get(self.input_and_reference_count..).unwrap_or_default()
    }
}

/// The tentative outcome of one member of an atomic group.
enum MemberOutcome {
    Committed { selected_inputs: Vec<OutputId> },
    Rejected(Rejection),
}

/// The changes needed to roll back the tentative effects of an atomic group.
#[derive(Default)]
struct UndoLog {
    previous_output_states: Vec<(usize, Fate)>,
    position_changes: Vec<PositionUndoRecord>,
    settled_terms: Vec<TermsId>,
}

/// Executes a chunk's transactions serially, and tracks the current state of each touched output.
pub(super) struct ChunkExecutor<'a> {
    chunk: &'a Chunk,
    state: &'a ReplayState,
    output_lookup: TouchedOutputIndex<'a>,
    output_indexes_by_id: BTreeMap<OutputId, usize>,
    output_states: Vec<Fate>,
    has_commands: bool,
    position_changes: PositionChanges,
    /// Terms that have settled in the chunk so far, with the transactions that settled them.
    settling_transactions_by_terms: BTreeMap<TermsId, TransactionId>,
    /// The current counts of the chunk's flags.
    grant_counts: GrantCounts,
    /// The index list and undo log of the previous transaction, which are reused to avoid allocations.
    reusable_buffers: (Vec<usize>, UndoLog),
}

impl<'a> ChunkExecutor<'a> {
    pub(super) fn new(chunk: &'a Chunk, state: &'a ReplayState) -> Result<Self, Finding> {
        let index = TouchedOutputIndex::new(&chunk.touched).map_err(|position| {
            let counterexample = Counterexample::new(Invariant::Completeness, "an output is listed twice");
            Finding::from(match chunk.touched.get(position) {
                Some(output) => counterexample.about(output.id),
                None => counterexample,
            })
        })?;
        let has_commands = chunk.entries.iter().any(is_command);
        let ids = chunk.touched.iter().enumerate().map(|(position, output)| (output.id, position));
        Ok(Self {
            chunk,
            state,
            output_lookup: index,
            output_indexes_by_id: if has_commands { ids.collect() } else { BTreeMap::new() },
            output_states: chunk.touched.iter().map(|output| output.before).collect(),
            has_commands,
            position_changes: PositionChanges::default(),
            settling_transactions_by_terms: BTreeMap::new(),
            grant_counts: chunk.grant_counts.clone(),
            reusable_buffers: (Vec::new(), UndoLog::default()),
        })
    }

    /// Executes the chunk. Returns the resulting UTXO set digest and the terms that settled.
    pub(super) fn run(mut self) -> Result<(UnspentDigest, BTreeMap<TermsId, TransactionId>), Finding> {
        for unit in self.chunk.units() {
            self.check_transaction_or_group(unit)?;
        }
        Ok((self.check_final_state()?, self.settling_transactions_by_terms))
    }

    fn entry(&self, index: usize) -> &'a Entry {
        self.chunk.entries.get(index).expect("units are ranges of the entries")
    }

    fn check_transaction_or_group(&mut self, unit: Range<usize>) -> Result<(), Finding> {
        self.ensure_outcomes_checkable(&unit)?;
        let sequenced_member = self.previously_sequenced_member(&unit)?;
        if unit.len() == 1 && sequenced_member.is_none() {
            return self.check_single_transaction(self.entry(unit.start));
        }
        let slots: Vec<TransactionOutputIndexes> = unit
            .clone()
            .map(|index| self.find_output_indexes(self.entry(index), Vec::new()))
            .collect::<Result<_, _>>()?;
        let mut mismatch = Vec::with_capacity(slots.len());
        let mut members: Vec<MemberOutcome> = Vec::with_capacity(slots.len());
        let mut undo = UndoLog::default();
        for (index, slots) in unit.clone().zip(&slots) {
            let entry = self.entry(index);
            mismatch.push(self.first_observation_mismatch(entry, slots));
            let has_failed = matches!(members.last(), Some(MemberOutcome::Rejected(_)));
            if has_failed || sequenced_member.is_some() {
                continue;
            }
            match self.execute(entry, slots, &mut undo) {
                Ok(chosen) => members.push(MemberOutcome::Committed { selected_inputs: chosen }),
                Err(reason) => {
                    self.roll_back(std::mem::take(&mut undo));
                    members.push(MemberOutcome::Rejected(reason));
                }
            }
        }
        let outcomes = atomic_group_outcomes(members, slots.len(), sequenced_member);
        for (index, outcome) in unit.clone().zip(&outcomes) {
            self.check_outcome(self.entry(index), outcome)?;
        }
        for (index, (slots, mismatch)) in unit.zip(slots.iter().zip(mismatch)) {
            self.check_observations(self.entry(index), slots, mismatch)?;
        }
        Ok(())
    }

    /// Checks a transaction that executes on its own. A rejected transaction has no effects, so no rollback is needed.
    fn check_single_transaction(&mut self, entry: &Entry) -> Result<(), Finding> {
        let (list, mut undo) = std::mem::take(&mut self.reusable_buffers);
        let slots = self.find_output_indexes(entry, list)?;
        let mismatch = self.first_observation_mismatch(entry, &slots);
        let outcome = match self.execute(entry, &slots, &mut undo) {
            Ok(chosen) => RecordedOutcome::Committed { chosen },
            Err(reason) => RecordedOutcome::Rejected(reason),
        };
        self.check_outcome(entry, &outcome)?;
        self.check_observations(entry, &slots, mismatch)?;
        undo.previous_output_states.clear();
        undo.position_changes.clear();
        undo.settled_terms.clear();
        self.reusable_buffers = (slots.touched_output_indexes, undo);
        Ok(())
    }

    /// Returns an inconclusive result if the outcomes in `unit` cannot be checked. That happens when a replay without
    /// history encounters a rejected atomic group with a command, because the chunk does not list the inputs that the
    /// command would have selected.
    fn ensure_outcomes_checkable(&self, unit: &Range<usize>) -> Result<(), Finding> {
        let is_rejected_command = |entry: &Entry| is_command(entry) && !entry.outcome.is_committed();
        let mut members = unit.clone().map(|index| self.entry(index));
        if self.state.history_coverage() == HistoryCoverage::AssumedFromEvidence
            && unit.len() > 1
            && members.any(is_rejected_command)
        {
            let message = "a group with commands failed: what they found needs the state before".to_owned();
            return Err(Finding::Inconclusive(message));
        }
        Ok(())
    }

    /// Checks that each member of an atomic group either is in the entry range `unit` or was sequenced earlier. Returns
    /// the group index of the first member that was sequenced earlier, or `None` if all members are present.
    fn previously_sequenced_member(&self, unit: &Range<usize>) -> Result<Option<u16>, Finding> {
        let first_entry = self.entry(unit.start);
        let Some(group) = first_entry.received.transaction().body.atomic else { return Ok(None) };
        let in_chunk: Vec<TransactionId> = unit.clone().map(|index| self.entry(index).id()).collect();
        let violation =
            |message: String| {
                let counterexample = Counterexample::new(Invariant::Group, message);
                let group_entries = unit.clone().map(|index| self.entry(index));
                Finding::from(group_entries.fold(counterexample, |counterexample, entry| {
                    counterexample.naming(entry.id(), Some(entry.sequence))
                }))
            };
        if AtomicGroupId::of(&in_chunk) == group {
            return if in_chunk.len() <= Limits::V1.group_members_max {
                Ok(None)
            } else {
                Err(violation(format!("a group of {} members", in_chunk.len())))
            };
        }
        let Some(all) = self.chunk.barred.iter().find(|all| AtomicGroupId::of(all) == group) else {
            return Err(violation(format!("only {} members of group {group} are here", in_chunk.len())));
        };
        let missing: Vec<&TransactionId> = all.iter().filter(|member| !in_chunk.contains(member)).collect();
        let rest = all.iter().filter(|member| in_chunk.contains(member));
        if !rest.eq(&in_chunk) {
            return Err(violation(format!("the members of group {group} are not in its order")));
        }
        for member in missing {
            let earlier_entries = self.chunk.entries.get(..unit.start).unwrap_or_default();
            let was_sequenced = self.state.log_position_of(member).is_some()
                || earlier_entries.iter().any(|entry| entry.id() == *member);
            match self.state.history_coverage() {
                HistoryCoverage::Complete if !was_sequenced => {
                    return Err(violation(format!("member {member} of group {group} is missing and has no place")));
                }
                HistoryCoverage::SinceSnapshot if !was_sequenced => {
                    let message = format!("whether {member} had a place before the snapshot is not known");
                    return Err(Finding::Inconclusive(message));
                }
                HistoryCoverage::Complete | HistoryCoverage::SinceSnapshot | HistoryCoverage::AssumedFromEvidence => {}
            }
        }
        Ok(all.iter().position(|member| !in_chunk.contains(member)).map(to_u16))
    }

    fn find_output_indexes(
        &self,
        entry: &Entry,
        mut index_buffer: Vec<usize>,
    ) -> Result<TransactionOutputIndexes, Finding> {
        let missing = |origin: &Origin| {
            let message = format!("output {} of {} is named and not listed", origin.index, origin.transaction);
            let counterexample = Counterexample::new(Invariant::Completeness, message);
            Finding::from(counterexample.naming(entry.id(), Some(entry.sequence)))
        };
        let find = |origin: &Origin, contract: &Contract| {
            self.output_lookup.find(origin, contract).ok_or_else(|| missing(origin))
        };
        match &entry.received.transaction().body.intent {
            Intent::Movements(movements) => {
                let Movements { inputs, references, outputs, .. } = movements;
                let read_count = inputs.len().saturating_add(references.len());
                index_buffer.clear();
                index_buffer.reserve(read_count.saturating_add(outputs.len()));
                for input in inputs {
                    index_buffer.push(find(&input.origin, &input.contract)?);
                }
                for reference in references {
                    index_buffer.push(find(&reference.origin, &reference.contract)?);
                }
                for (origin, contract) in commands::outputs_with_origins(entry.id(), outputs) {
                    index_buffer.push(find(&origin, contract)?);
                }
                Ok(TransactionOutputIndexes {
                    touched_output_indexes: index_buffer,
                    input_count: inputs.len(),
                    input_and_reference_count: read_count,
                })
            }
            Intent::Command(command) => self.find_command_output_indexes(entry, command, find),
        }
    }

    fn find_command_output_indexes(
        &self,
        entry: &Entry,
        command: &Command,
        find: impl Fn(&Origin, &Contract) -> Result<usize, Finding>,
    ) -> Result<TransactionOutputIndexes, Finding> {
        let RecordedOutcome::Committed { chosen } = &entry.outcome else {
            return Ok(TransactionOutputIndexes::default());
        };
        let violation = |message: &str| {
            let counterexample = Counterexample::new(Invariant::Completeness, message);
            Finding::from(counterexample.naming(entry.id(), Some(entry.sequence)))
        };
        let index_of_output = |id: &OutputId| self.output_indexes_by_id.get(id).copied();
        let inputs: Vec<usize> = chosen
            .iter()
            .map(|id| index_of_output(id).ok_or_else(|| violation("a chosen output is not listed").clone()))
            .collect::<Result<_, _>>()?;
        let positions = inputs.iter().filter_map(|slot| self.chunk.touched.get(*slot)).filter_map(selectable_position);
        let positions: Vec<_> = positions.map(|held| held.position).collect();
        let new_outputs = commands::created_outputs(command, &positions);
        let new_outputs = new_outputs.ok_or_else(|| {
            let message = "what the command is said to have consumed does not cover it";
            let counterexample = Counterexample::new(Invariant::Conservation, message);
            Finding::from(counterexample.naming(entry.id(), Some(entry.sequence)))
        })?;
        let outputs =
            commands::outputs_with_origins(entry.id(), &new_outputs).map(|(origin, contract)| find(&origin, contract));
        let (consumed, mut all) = (inputs.len(), inputs);
        for output in outputs {
            all.push(output?);
        }
        Ok(TransactionOutputIndexes {
            touched_output_indexes: all,
            input_count: consumed,
            input_and_reference_count: consumed,
        })
    }

    fn output_state(&self, slot: usize) -> Fate {
        *self.output_states.get(slot).expect("slots are indexes into the touched outputs")
    }

    /// Finds the transaction's first input or reference input whose reported state differs from the replayed state.
    /// Returns its index and the replayed state.
    fn first_observation_mismatch(&self, entry: &Entry, slots: &TransactionOutputIndexes) -> Option<(usize, Fate)> {
        let claims = slots.inputs_and_references().iter().zip(&entry.observations).enumerate();
        let differs = |(position, (slot, claim)): (usize, (&usize, &Option<Fate>))| {
            let replayed_state = self.output_state(*slot);
            claim.is_some_and(|claim| claim != replayed_state).then_some((position, replayed_state))
        };
        claims.into_iter().find_map(differs)
    }

    /// Executes one transaction. Either all of its effects are applied, or none.
    fn execute(
        &mut self,
        entry: &Entry,
        slots: &TransactionOutputIndexes,
        undo: &mut UndoLog,
    ) -> Result<Vec<OutputId>, Rejection> {
        if !(entry.received.transaction().body.notes.is_empty() || self.state.allows_notes()) {
            return Err(Rejection::Malformed {});
        }
        self.check_validity_and_seen_head(entry)?;
        match &entry.received.transaction().body.intent {
            Intent::Movements(movements) => {
                self.check_expiries(movements)?;
                self.check_inputs(slots)?;
                self.check_and_record_terms(entry, undo)?;
                self.apply_transaction(entry, slots, undo);
                Ok(Vec::new())
            }
            Intent::Command(command) => self.execute_command(entry, command, slots, undo),
        }
    }

    fn check_validity_and_seen_head(&self, entry: &Entry) -> Result<(), Rejection> {
        let (log_time, body) = (self.chunk.log_time, &entry.received.transaction().body);
        if body.valid_until <= log_time {
            return Err(Rejection::Expired { log_time });
        }
        match body.seen_head {
            Some(seen) if entry.observed_root != Some(seen.log_root) => Err(Rejection::HeadUnknown { size: seen.size }),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks the expiry times of consumed allocations. A refund that is too early takes precedence over a settlement
    /// that is too late.
    fn check_expiries(&self, movements: &Movements) -> Result<(), Rejection> {
        let log_time = self.chunk.log_time;
        let mut too_late = None;
        for (position, input) in movements.inputs.iter().enumerate() {
            let Contract::Allocation(allocation) = &input.contract else { continue };
            let (input, expires_at) = (to_u16(position), allocation.expires_at);
            match movements.inputs.get(position).map(|input| input.unlock) {
                Some(Unlock::Expire) if expires_at > log_time => {
                    return Err(Rejection::NotYetExpired { input, expires_at });
                }
                Some(Unlock::Settle) if expires_at <= log_time && too_late.is_none() => {
                    too_late = Some(Rejection::AllocationExpired { input, expires_at });
                }
                Some(_) | None => {}
            }
        }
        too_late.map_or(Ok(()), Err)
    }

    fn check_inputs(&self, slots: &TransactionOutputIndexes) -> Result<(), Rejection> {
        for (position, slot) in slots.inputs().iter().enumerate() {
            let (input, output) = (to_u16(position), self.output_id(*slot));
            match self.output_state(*slot) {
                Fate::Live { .. } => {}
                Fate::Absent => return Err(Rejection::InputUnknown { input, output }),
                Fate::Spent { by: winner } => return Err(Rejection::InputSpent { input, output, winner }),
            }
        }
        for (position, slot) in slots.reference_inputs().iter().enumerate() {
            let (reference, output) = (to_u16(position), self.output_id(*slot));
            match self.output_state(*slot) {
                Fate::Live { .. } => {}
                Fate::Absent => return Err(Rejection::ReferenceUnknown { reference, output }),
                Fate::Spent { by: winner } => return Err(Rejection::ReferenceSpent { reference, output, winner }),
            }
        }
        Ok(())
    }

    /// Returns the ledger's reported `TermsSettled` or `NoteRepeated` rejection if this replay has no history, and
    /// `None` otherwise. Without history, the replay cannot check for earlier use, so it assumes that the rejection is
    /// correct.
    fn unverifiable_duplicate_rejection(&self, entry: &Entry) -> Option<Rejection> {
        let RecordedOutcome::Rejected(reason) = &entry.outcome else { return None };
        let body = &entry.received.transaction().body;
        let refers_to_this_transaction = if let Rejection::TermsSettled { terms, .. } = reason {
            rules::open_terms(&entry.received).contains_key(terms)
        } else {
            matches!(reason, Rejection::NoteRepeated { note, .. } if usize::from(*note) < body.notes.len())
        };
        (self.state.history_coverage() == HistoryCoverage::AssumedFromEvidence && refers_to_this_transaction)
            .then(|| reason.clone())
    }

    /// Rejects the transaction if any of its terms have already settled, any of its notes were already committed, or an
    /// issuer restricts it. Otherwise records its settled terms and notes, so that they cannot be reused.
    fn check_and_record_terms(&mut self, entry: &Entry, undo: &mut UndoLog) -> Result<(), Rejection> {
        if let Some(reason) = self.unverifiable_duplicate_rejection(entry) {
            return Err(reason);
        }
        if !self.state.forbids_repeat_settlement() {
            return self.check_flags(entry);
        }
        let open = rules::open_terms(&entry.received);
        let winner = |key: &TermsId| {
            self.settling_transactions_by_terms.get(key).copied().or_else(|| self.state.settling_transaction(key))
        };
        for terms in open.keys() {
            if let Some(winner) = winner(terms) {
                return Err(Rejection::TermsSettled { terms: *terms, winner });
            }
        }
        let notes = notes::note_indexes_by_id(&entry.received.transaction().body);
        for (id, note) in &notes {
            if let Some(winner) = winner(&id.index_key()) {
                return Err(Rejection::NoteRepeated { note: *note, winner });
            }
        }
        self.check_flags(entry)?;
        let newly_settled_terms = open.into_iter().filter_map(|(terms, settles)| settles.then_some(terms));
        for terms in newly_settled_terms.chain(notes.keys().map(ledger::NoteId::index_key)) {
            self.settling_transactions_by_terms.insert(terms, entry.id());
            undo.settled_terms.push(terms);
        }
        Ok(())
    }

    fn check_flags(&self, entry: &Entry) -> Result<(), Rejection> {
        // Evidence without flags predates protocol 13, or has no transaction that reads one.
        if self.chunk.grant_counts.is_empty() {
            return Ok(());
        }
        let has_grant = |flag| self.grant_counts.get(flag).is_some_and(|count| *count > 0);
        let checks = controls::flag_checks(&entry.received.transaction().body);
        checks.iter().find(|it| has_grant(&it.flag) != it.needs_grant).map_or(Ok(()), |it| Err(it.rejection.clone()))
    }

    fn execute_command(
        &mut self,
        entry: &Entry,
        command: &Command,
        slots: &TransactionOutputIndexes,
        undo: &mut UndoLog,
    ) -> Result<Vec<OutputId>, Rejection> {
        if let (HistoryCoverage::AssumedFromEvidence, RecordedOutcome::Rejected(reason)) =
            (self.state.history_coverage(), &entry.outcome)
            && matches!(reason, Rejection::InsufficientFunds { .. } | Rejection::TooFragmented { .. })
        {
            // Accept the reported rejection without checking it. A replay without history knows only the outputs that
            // the chunk lists, so it cannot determine the payer's funds.
            return Err(reason.clone());
        }
        if let Some(reason) = self.unverifiable_duplicate_rejection(entry) {
            return Err(reason);
        }
        if let (HistoryCoverage::AssumedFromEvidence, RecordedOutcome::Rejected(Rejection::MissingSigner { .. })) =
            (self.state.history_coverage(), &entry.outcome)
        {
            // The chunk does not list the funds of a restricted command.
            self.check_flags(entry)?;
        }
        let base = self.state.position_index();
        let chosen = commands::select_inputs(command, &Limits::V1, |owner, after| {
            self.position_changes.next_position(base, owner, after)
        })?;
        self.check_and_record_terms(entry, undo)?;
        let ids: Vec<OutputId> = chosen.iter().map(|held| held.id).collect();
        let matches_reported_inputs = matches!(&entry.outcome, RecordedOutcome::Committed { chosen } if *chosen == ids);
        if matches_reported_inputs {
            self.apply_transaction(entry, slots, undo);
        } else {
            self.apply_command_tentatively(entry, command, &chosen, undo);
        }
        Ok(ids)
    }

    /// Tentatively applies a command whose inputs and outputs may be missing from the chunk's evidence. This happens
    /// when a later transaction causes the command's atomic group to be rejected. The transactions in between must
    /// still see the command's effects.
    fn apply_command_tentatively(
        &mut self,
        entry: &Entry,
        command: &Command,
        chosen: &[SelectablePosition],
        undo: &mut UndoLog,
    ) {
        for held in chosen {
            match self.output_indexes_by_id.get(&held.id).copied() {
                Some(slot) => self.set_output_state(slot, Fate::Spent { by: entry.id() }, undo),
                None => undo.position_changes.push(self.position_changes.set(*held, false)),
            }
        }
        let consumed_positions: Vec<_> = chosen.iter().map(|held| held.position).collect();
        let created = commands::created_outputs(command, &consumed_positions).unwrap_or_default();
        for (origin, contract) in commands::outputs_with_origins(entry.id(), &created) {
            match self.output_lookup.find(&origin, contract) {
                Some(slot) => self.set_output_state(slot, Fate::Live { created_at: entry.sequence }, undo),
                None => {
                    let created =
                        crate::state::selectable_position_from_contract(origin.output_id(contract), origin, contract);
                    undo.position_changes.extend(created.map(|held| self.position_changes.set(held, true)));
                }
            }
        }
    }

    fn apply_transaction(&mut self, entry: &Entry, slots: &TransactionOutputIndexes, undo: &mut UndoLog) {
        for slot in slots.inputs() {
            self.set_output_state(*slot, Fate::Spent { by: entry.id() }, undo);
        }
        for slot in slots.outputs() {
            self.set_output_state(*slot, Fate::Live { created_at: entry.sequence }, undo);
        }
    }

    fn set_output_state(&mut self, slot: usize, fate: Fate, undo: &mut UndoLog) {
        undo.previous_output_states.extend(self.replace_output_state(slot, fate).map(|previous| (slot, previous)));
        if let Some(held) = self.chunk.touched.get(slot).filter(|_| self.has_commands).and_then(selectable_position) {
            undo.position_changes.push(self.position_changes.set(held, fate.is_live()));
        }
    }

    fn replace_output_state(&mut self, slot: usize, fate: Fate) -> Option<Fate> {
        let previous = std::mem::replace(self.output_states.get_mut(slot)?, fate);
        let contract = &self.chunk.touched.get(slot)?.contract;
        controls::count_grant(&mut self.grant_counts, contract, previous.is_live(), fate.is_live());
        Some(previous)
    }

    fn roll_back(&mut self, undo: UndoLog) {
        for (slot, fate) in undo.previous_output_states.into_iter().rev() {
            self.replace_output_state(slot, fate);
        }
        undo.position_changes.into_iter().rev().for_each(|before| self.position_changes.undo(before));
        undo.settled_terms.iter().for_each(|terms| {
            self.settling_transactions_by_terms.remove(terms);
        });
    }

    fn output_id(&self, slot: usize) -> OutputId {
        self.chunk.touched.get(slot).expect("slots are indexes into the touched outputs").id
    }

    fn check_outcome(&self, entry: &Entry, outcome: &RecordedOutcome) -> Result<(), Finding> {
        if entry.outcome == *outcome {
            return Ok(());
        }
        let invariant = match (&entry.outcome, outcome) {
            (RecordedOutcome::Rejected(claimed), RecordedOutcome::Rejected(actual))
                if is_group_rejection(claimed) != is_group_rejection(actual)
                    || is_already_sequenced_rejection(claimed) != is_already_sequenced_rejection(actual) =>
            {
                Invariant::Group
            }
            _ => Invariant::Outcome,
        };
        let message = format!(
            "claimed {}; executed one after another it is {}",
            describe_outcome(&entry.outcome),
            describe_outcome(outcome)
        );
        let mut counterexample = Counterexample::new(invariant, message).naming(entry.id(), Some(entry.sequence));
        for (winner, input, output) in [outcome, &entry.outcome].into_iter().flat_map(rejection_details) {
            if let Some(winner) = winner {
                counterexample = counterexample.naming(winner, self.log_position_of(&winner));
            }
            counterexample.input = counterexample.input.or(input);
            counterexample.output = counterexample.output.or(output);
        }
        // Add the transaction that created (or would have created) the disputed output to the counterexample.
        let creator = counterexample.output.and_then(|id| self.chunk.touched.iter().find(|output| output.id == id));
        if let Some(creator) = creator.map(|output| output.origin.transaction) {
            counterexample = counterexample.naming(creator, self.log_position_of(&creator));
        }
        let disputed_output = self.chunk.touched.iter().find(|output| Some(output.id) == counterexample.output);
        Err(match disputed_output {
            Some(output) => super::with_involved_transactions(counterexample, self.chunk, output).into(),
            None => counterexample.into(),
        })
    }

    fn log_position_of(&self, transaction: &TransactionId) -> Option<ledger::Sequence> {
        let in_chunk = self.chunk.entries.iter().find(|entry| entry.id() == *transaction);
        in_chunk.map(|entry| entry.sequence).or_else(|| self.state.log_position_of(transaction))
    }

    fn check_observations(
        &self,
        entry: &Entry,
        slots: &TransactionOutputIndexes,
        mismatch: Option<(usize, Fate)>,
    ) -> Result<(), Finding> {
        let violation = |message: String| {
            Counterexample::new(Invariant::Observation, message).naming(entry.id(), Some(entry.sequence))
        };
        let (reported, named) = (entry.observations.len(), slots.inputs_and_references());
        if reported != named.len() {
            return Err(violation(format!("{reported} observations of {} named outputs", named.len())).into());
        }
        let Some((position, seen)) = mismatch else { return Ok(()) };
        let reported_state = entry.observations.get(position).copied().flatten();
        let message = format!("said to have seen {reported_state:?} where {seen:?} was");
        let counterexample = violation(message).at_input(to_u16(position));
        Err(match named.get(position) {
            Some(slot) => counterexample.about(self.output_id(*slot)).into(),
            None => counterexample.into(),
        })
    }

    fn check_final_state(&self) -> Result<UnspentDigest, Finding> {
        let mut unspent = self.chunk.before.unspent;
        for (output, fate) in self.chunk.touched.iter().zip(&self.output_states) {
            if output.after != *fate {
                let message = format!("after the chunk the output is claimed {:?}, and is {fate:?}", output.after);
                let counterexample = Counterexample::new(Invariant::PostState, message).about(output.id);
                return Err(super::with_involved_transactions(counterexample, self.chunk, output).into());
            }
            match (output.before.is_live(), fate.is_live()) {
                (true, false) => unspent.remove(&output.id),
                (false, true) => unspent.insert(&output.id),
                (true, true) | (false, false) => {}
            }
        }
        Ok(unspent)
    }
}

/// Returns the outcomes of an atomic group's members, which are either all committed or all rejected.
fn atomic_group_outcomes(
    members: Vec<MemberOutcome>,
    count: usize,
    sequenced_member: Option<u16>,
) -> Vec<RecordedOutcome> {
    if let Some(member) = sequenced_member {
        return vec![RecordedOutcome::Rejected(Rejection::GroupMemberSequenced { member }); count];
    }
    let failed_member = members.len().saturating_sub(1);
    match members.last() {
        Some(MemberOutcome::Rejected(reason)) => {
            let group_rejection = Rejection::GroupMemberRejected { member: to_u16(failed_member), code: reason.code() };
            let outcome = |index: usize| if index == failed_member { reason.clone() } else { group_rejection.clone() };
            (0..count).map(|index| RecordedOutcome::Rejected(outcome(index))).collect()
        }
        Some(MemberOutcome::Committed { .. }) | None => members
            .into_iter()
            .filter_map(|member| match member {
                MemberOutcome::Committed { selected_inputs: chosen } => Some(RecordedOutcome::Committed { chosen }),
                MemberOutcome::Rejected(_) => None,
            })
            .collect(),
    }
}

const fn is_group_rejection(reason: &Rejection) -> bool {
    matches!(reason, Rejection::GroupMemberRejected { .. } | Rejection::GroupMemberSequenced { .. })
}

const fn is_already_sequenced_rejection(reason: &Rejection) -> bool {
    matches!(reason, Rejection::GroupMemberSequenced { .. })
}

fn describe_outcome(outcome: &RecordedOutcome) -> String {
    match outcome {
        RecordedOutcome::Committed { chosen } if chosen.is_empty() => "committed".to_owned(),
        RecordedOutcome::Committed { chosen } => format!("committed with {} chosen positions", chosen.len()),
        RecordedOutcome::Rejected(reason) => format!("rejected ({reason})"),
    }
}

/// Returns the conflicting transaction, the input index and the output that a rejection refers to.
fn rejection_details(outcome: &RecordedOutcome) -> Option<(Option<TransactionId>, Option<u16>, Option<OutputId>)> {
    match outcome {
        RecordedOutcome::Rejected(Rejection::InputSpent { input, output, winner }) => {
            Some((Some(*winner), Some(*input), Some(*output)))
        }
        RecordedOutcome::Rejected(Rejection::InputUnknown { input, output }) => {
            Some((None, Some(*input), Some(*output)))
        }
        RecordedOutcome::Rejected(Rejection::ReferenceSpent { output, winner, .. }) => {
            Some((Some(*winner), None, Some(*output)))
        }
        RecordedOutcome::Rejected(Rejection::ReferenceUnknown { output, .. }) => Some((None, None, Some(*output))),
        RecordedOutcome::Rejected(
            Rejection::NotYetExpired { input, .. } | Rejection::AllocationExpired { input, .. },
        ) => Some((None, Some(*input), None)),
        RecordedOutcome::Rejected(Rejection::TermsSettled { winner, .. } | Rejection::NoteRepeated { winner, .. }) => {
            Some((Some(*winner), None, None))
        }
        RecordedOutcome::Rejected(_) | RecordedOutcome::Committed { .. } => None,
    }
}
