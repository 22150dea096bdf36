//! A naive reference model of the ledger, against which the ledger, the checkers and whole clusters are tested. It uses
//! plain maps and executes transactions serially. It shares only definitions with the ledger: transactions,
//! identifiers, rejections, and the retention boundaries of history and references.

use std::collections::BTreeMap;

use ledger::entry::ConfigurationChange;
use ledger::governance::SignedChange;
use ledger::history::KeptHistory;
use ledger::merkle::empty_root;
use ledger::protocol::Protocol;
use ledger::reference_retention::ReferenceMemory;
use ledger::setting::Setting;
use ledger::transaction::SeenHead;
use ledger::{
    AssetType, Body, Command, Contract, Hash, Head, Input, Intent, Leg, Limits, LogTime, Movements, Origin,
    OutcomeRecord, OutputId, Party, Position, Quantity, RecordedOutcome, Rejection, Sequence, TermsAction, TermsId,
    Transaction, TransactionId, Unlock,
};

use crate::support::TestSubmission;

/// An unspent output in the model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelOutput {
    pub origin: Origin,
    pub contract: Contract,
    pub created_at: Sequence,
}

/// The effects of an applied transaction.
#[derive(Debug, Default)]
pub struct StateChange {
    pub consumed_outputs: Vec<(OutputId, ModelOutput)>,
    pub created_outputs: Vec<(OutputId, Contract)>,
    settled_terms: Vec<TermsId>,
}

/// The effects that a transaction has if it commits.
#[derive(Debug, Default)]
struct PlannedChange {
    selected_inputs: Vec<OutputId>,
    consumed_outputs: Vec<OutputId>,
    created_outputs: Vec<Contract>,
    settled_terms: Vec<TermsId>,
}

/// The pruning boundaries: the points in the log from which heads, spent outputs and references are still retained.
#[derive(Debug, Clone, Copy, Default)]
pub struct RetentionBounds {
    /// The oldest batch whose head is retained, and is therefore accepted as a transaction's `seen_head`.
    pub first_retained_batch: u64,
    /// The log position from which outputs are retained after they are spent. A spent output created before this
    /// position is reported as unknown.
    pub outputs_retained_from: Sequence,
    /// The log position from which references and settled terms are retained, so that reusing them is rejected.
    pub references_retained_from: Sequence,
}

/// A naive, serial reference implementation of the ledger.
#[derive(Debug, Clone, Default)]
pub struct Model {
    pub unspent_outputs: BTreeMap<OutputId, ModelOutput>,
    pub spender_by_output: BTreeMap<OutputId, TransactionId>,
    pub records: BTreeMap<TransactionId, OutcomeRecord>,
    transaction_by_settled_terms: BTreeMap<TermsId, TransactionId>,
    /// The quantities of all positive positions, by owner and asset. Commands select their inputs from these positions.
    spendable_positions: BTreeMap<(Party, AssetType), BTreeMap<OutputId, i128>>,
    /// Maps the log size at the end of each batch to the Merkle root and the number of the latest batch with that log
    /// size.
    roots_by_log_size: BTreeMap<Sequence, (Hash, u64)>,
    /// The history retention period in milliseconds. `None` retains all history.
    history_retention_ms: Option<u64>,
    retained_history: KeptHistory,
    /// The retention state of references. `None` before the first batch of protocol 7.
    reference_retention: Option<ReferenceMemory>,
    protocol: Protocol,
    /// The first log position of the current batch.
    batch_start: Sequence,
    latest_expiry_in_batch: LogTime,
    /// The number of transactions in the log that the model has not seen.
    skipped_transaction_count: u64,
    /// Pruning boundaries that override the model's own. Set this when the model sees only part of the log, and so
    /// cannot compute them.
    pub assumed_retention: Option<RetentionBounds>,
}

impl Model {
    pub fn new(protocol: Protocol) -> Self {
        Self {
            roots_by_log_size: BTreeMap::from([(Sequence::default(), (empty_root(), u64::MAX))]),
            protocol,
            ..Self::default()
        }
    }

    /// Creates a model that continues the log after `head`, with an empty UTXO set. It can apply only transactions that
    /// do not depend on the log before `head`.
    pub fn starting_after(head: &Head, protocol: Protocol, keep_history_ms: Option<u64>) -> Self {
        let mut model = Self { history_retention_ms: keep_history_ms, batch_start: head.size, ..Self::new(protocol) };
        model.roots_by_log_size.entry(head.size).or_insert((head.log_root, head.batch));
        model.skip_to(head.size);
        model
    }

    /// Advances the next log position to `next`, to skip transactions that the model does not apply. The position never
    /// decreases.
    pub fn skip_to(&mut self, next: Sequence) {
        self.skipped_transaction_count += next.get().saturating_sub(self.next_position().get());
    }

    /// Sequences and applies submissions, each paired with whether it passed validation. Returns every member's log
    /// position and outcome.
    pub fn apply_batch(
        &mut self,
        time: LogTime,
        submissions: &[(TestSubmission, bool)],
    ) -> Vec<Option<(Sequence, RecordedOutcome)>> {
        let mut outcomes = Vec::new();
        for (submission, passed) in submissions {
            if *passed {
                self.submit(time, submission);
            }
            for member in &submission.members {
                let record = self.records.get(&member.id()).filter(|_| *passed);
                outcomes.push(record.map(|record| (record.sequence, record.outcome.clone())));
            }
        }
        outcomes
    }

    /// Applies a single transaction or a whole atomic group, and returns the outcomes and the state changes. If a
    /// member is rejected, the changes of the preceding members are rolled back, but still returned.
    pub fn execute(
        &mut self,
        members: &[&Transaction],
        time: LogTime,
        limits: &Limits,
    ) -> (Vec<RecordedOutcome>, Vec<StateChange>) {
        let (mut outcomes, mut applied) = (Vec::new(), Vec::new());
        for (member, transaction) in (0_u16..).zip(members) {
            match self.plan_change(&transaction.body, time, limits) {
                Ok(change) => {
                    outcomes.push(RecordedOutcome::Committed { chosen: change.selected_inputs.clone() });
                    applied.push(self.apply(transaction.id(), self.next_position().plus(member.into()), change));
                }
                Err(reason) => {
                    applied.iter().rev().for_each(|change| self.undo(change));
                    let others = Rejection::GroupMemberRejected { member, code: reason.code() };
                    outcomes = vec![RecordedOutcome::Rejected(others); members.len()];
                    outcomes[usize::from(member)] = RecordedOutcome::Rejected(reason);
                    break;
                }
            }
        }
        (outcomes, applied)
    }

    /// Records a transaction's outcome at the next log position, and returns the record.
    pub fn record_outcome(
        &mut self,
        transaction: TransactionId,
        valid_until: LogTime,
        stamp: Sequence,
        log_time: LogTime,
        outcome: RecordedOutcome,
    ) -> OutcomeRecord {
        let record = OutcomeRecord { sequence: self.next_position(), transaction, stamp, log_time, outcome };
        self.latest_expiry_in_batch = self.latest_expiry_in_batch.max(valid_until);
        self.records.insert(record.transaction, record.clone());
        record
    }

    /// Ends a batch: advances the start of the retained history, and activates any configuration change. The caller
    /// provides the head, because the model has no Merkle tree.
    pub fn end_batch(&mut self, head: &Head, change: Option<&ConfigurationChange>) {
        if self.protocol >= Protocol::REFERENCES {
            self.reference_retention.get_or_insert_with(|| ReferenceMemory::of(&self.retained_history, head.batch - 1));
        }
        let signed = change.and_then(SignedChange::of).map(|signed| signed.change.after);
        let batch = (head.batch, self.batch_start, head.log_time);
        self.retained_history.advance_under(
            self.protocol,
            batch,
            self.latest_expiry_in_batch,
            self.history_retention_ms,
        );
        if let Some(references) = &mut self.reference_retention {
            references.advance(batch, &self.retained_history);
            let setting = signed.as_ref().map(|after| Setting::KeepReferences(after.keep_references_ms));
            if let Some(Setting::KeepReferences(keep_ms)) = setting.or_else(|| change.and_then(Setting::of)) {
                *references = references.keeping(keep_ms).unwrap_or_else(|| references.clone());
            }
        }
        (self.batch_start, self.latest_expiry_in_batch) = (head.size, LogTime::ZERO);
        if head.size > Sequence::default() {
            self.roots_by_log_size.insert(head.size, (head.log_root, head.batch));
        }
        if let Some(after) = signed {
            (self.history_retention_ms, self.protocol) = (after.keep_history_ms, after.protocol);
        }
        match change {
            Some(ConfigurationChange::KeepHistory(keep_ms)) => self.history_retention_ms = *keep_ms,
            Some(ConfigurationChange::RaiseProtocol(raised)) => self.protocol = *raised,
            _ => {}
        }
    }

    /// Returns the latest `valid_until` that the ledger accepts for a transaction sequenced at log time `time`.
    pub fn valid_until_max(&self, time: LogTime, limits: &Limits) -> LogTime {
        time.plus_millis(limits.validity_ms_max.min(self.history_retention_ms.unwrap_or(u64::MAX)))
    }

    /// Returns all outcome records, sorted by log position.
    pub fn ordered_records(&self) -> Vec<OutcomeRecord> {
        let mut records: Vec<_> = self.records.values().cloned().collect();
        records.sort_by_key(|record| record.sequence);
        records
    }

    /// The log position of the next transaction.
    pub fn next_position(&self) -> Sequence {
        Sequence::new(u64::try_from(self.records.len()).unwrap() + self.skipped_transaction_count)
    }

    fn retention_bounds(&self) -> RetentionBounds {
        let history = self.retained_history.beginning();
        self.assumed_retention.unwrap_or(RetentionBounds {
            first_retained_batch: history.batch,
            outputs_retained_from: history.sequence,
            references_retained_from: self
                .reference_retention
                .as_ref()
                .map_or(history, ReferenceMemory::beginning)
                .sequence,
        })
    }

    fn submit(&mut self, time: LogTime, submission: &TestSubmission) {
        let is_known = |member: &Transaction| self.records.contains_key(&member.id());
        let fresh: Vec<&Transaction> = submission.members.iter().filter(|member| !is_known(member)).collect();
        if fresh.iter().any(|member| member.body.valid_until > self.valid_until_max(time, &Limits::V1)) {
            return;
        }
        let outcomes = match submission.members.iter().position(is_known) {
            Some(member) => {
                let barred = Rejection::GroupMemberSequenced { member: u16::try_from(member).unwrap() };
                vec![RecordedOutcome::Rejected(barred); fresh.len()]
            }
            None => {
                let (outcomes, changes) = self.execute(&fresh, time, &Limits::V1);
                for (member, change) in fresh.iter().zip(changes) {
                    if let Intent::Movements(movements) = &member.body.intent {
                        assert_eq!(change.consumed_outputs.len(), movements.inputs.len(), "every input was unspent");
                    }
                }
                outcomes
            }
        };
        for (member, outcome) in fresh.into_iter().zip(outcomes) {
            self.record_outcome(member.id(), member.body.valid_until, submission.stamp, time, outcome);
        }
    }

    fn plan_change(&self, body: &Body, time: LogTime, limits: &Limits) -> Result<PlannedChange, Rejection> {
        if time >= body.valid_until {
            return Err(Rejection::Expired { log_time: time });
        }
        let retained_root = |seen: &SeenHead| {
            let (root, batch) = self.roots_by_log_size.get(&seen.size)?;
            (*batch >= self.retention_bounds().first_retained_batch).then_some(*root)
        };
        if let Some(seen) = body.seen_head.filter(|seen| retained_root(seen) != Some(seen.log_root)) {
            return Err(Rejection::HeadUnknown { size: seen.size });
        }
        let mut change = match &body.intent {
            Intent::Movements(movements) => self.plan_movements(movements, time),
            Intent::Command(command) => self.plan_command(command, limits),
        }?;
        change.settled_terms = self.terms_to_settle(&body.intent)?;
        let notes = (0_u16..).zip(&body.notes).map(|(index, note)| (note.id().index_key(), index));
        if let Some((_, note, winner)) =
            notes.clone().filter_map(|(key, index)| Some((key, index, self.find_settling_transaction(&key)?))).min()
        {
            return Err(Rejection::NoteRepeated { note, winner });
        }
        change.settled_terms.extend(notes.map(|(key, _)| key));
        if self.protocol >= Protocol::CONTROLS {
            crate::controls::check_restrictions(body, |grant| {
                self.unspent_outputs.values().any(|it| it.contract == grant)
            })?;
        }
        Ok(change)
    }

    /// Returns the terms that this intent settles. Fails if the retained history shows that any settled or proposed
    /// terms have already settled.
    fn terms_to_settle(&self, intent: &Intent) -> Result<Vec<TermsId>, Rejection> {
        let (settled, proposed): (Vec<TermsId>, Vec<TermsId>) = match intent {
            Intent::Command(Command::Transfer { .. }) => return Ok(Vec::new()),
            Intent::Command(Command::Settle { terms }) => (vec![terms.id()], Vec::new()),
            Intent::Movements(movements) => {
                let with = |action| movements.terms.iter().filter(move |entry| entry.action == action);
                let names = |action| with(action).map(|entry| entry.terms.id()).collect();
                (names(TermsAction::Settle), names(TermsAction::Propose))
            }
        };
        if self.protocol < Protocol::TERMS_SETTLE_ONCE {
            return Ok(Vec::new());
        }
        match settled
            .iter()
            .chain(&proposed)
            .filter_map(|terms| Some((*terms, self.find_settling_transaction(terms)?)))
            .min()
        {
            Some((terms, winner)) => Err(Rejection::TermsSettled { terms, winner }),
            None => Ok(settled),
        }
    }

    /// Returns the transaction that settled the terms or committed the note identified by `key`, unless that record has
    /// been pruned.
    fn find_settling_transaction(&self, key: &TermsId) -> Option<TransactionId> {
        let winner = self.transaction_by_settled_terms.get(key)?;
        // Fall back to the next log position, because an earlier member of the current atomic group has no outcome
        // record yet.
        let sequence = self.records.get(winner).map_or(self.next_position(), |record| record.sequence);
        (sequence >= self.retention_bounds().references_retained_from).then_some(*winner)
    }

    fn plan_movements(&self, movements: &Movements, time: LogTime) -> Result<PlannedChange, Rejection> {
        let expiry = |unlock: Unlock| {
            let inputs = (0_u16..).zip(&movements.inputs).filter(move |(_, input)| input.unlock == unlock);
            inputs.filter_map(|(index, input)| Some((index, expires_at(input)?)))
        };
        if let Some((input, expires_at)) = expiry(Unlock::Expire).find(|(_, expires_at)| time < *expires_at) {
            return Err(Rejection::NotYetExpired { input, expires_at });
        }
        if let Some((input, expires_at)) = expiry(Unlock::Settle).find(|(_, expires_at)| time >= *expires_at) {
            return Err(Rejection::AllocationExpired { input, expires_at });
        }
        for (input, named) in (0_u16..).zip(&movements.inputs) {
            let output = named.output_id();
            match (self.unspent_outputs.contains_key(&output), self.find_spender(&output, &named.origin)) {
                (true, _) => {}
                (false, Some(winner)) => return Err(Rejection::InputSpent { input, output, winner }),
                (false, None) => return Err(Rejection::InputUnknown { input, output }),
            }
        }
        for (reference, named) in (0_u16..).zip(&movements.references) {
            let output = named.output_id();
            match (self.unspent_outputs.contains_key(&output), self.find_spender(&output, &named.origin)) {
                (true, _) => {}
                (false, Some(winner)) => return Err(Rejection::ReferenceSpent { reference, output, winner }),
                (false, None) => return Err(Rejection::ReferenceUnknown { reference, output }),
            }
        }
        Ok(PlannedChange {
            selected_inputs: Vec::new(),
            consumed_outputs: movements.inputs.iter().map(Input::output_id).collect(),
            created_outputs: movements.outputs.clone(),
            settled_terms: Vec::new(),
        })
    }

    /// Computes a command's effects. The command spends its payers' positions in ascending id order, and pays any
    /// excess back as change outputs.
    fn plan_command(&self, command: &Command, limits: &Limits) -> Result<PlannedChange, Rejection> {
        let legs = match command {
            Command::Transfer { asset, from, to, quantity } => {
                vec![Leg { payer: *from, receiver: *to, asset: *asset, quantity: *quantity }]
            }
            Command::Settle { terms } => terms.legs.clone(),
        };
        let mut owed: BTreeMap<(Party, AssetType), i128> = BTreeMap::new();
        for leg in &legs {
            *owed.entry((leg.payer, leg.asset)).or_default() += leg.quantity.minor_units();
        }
        let mut change = PlannedChange::default();
        let position = |owner, asset, quantity| Contract::Position(Position { asset, owner, quantity });
        change.created_outputs.extend(legs.iter().map(|leg| position(leg.receiver, leg.asset, leg.quantity)));
        for ((party, asset), owed) in owed {
            // Subtract each selected position from the amount owed, because summing the positions could overflow an
            // `i128`.
            let mut missing = owed;
            for (id, quantity) in self.spendable_positions.get(&(party, asset)).into_iter().flatten() {
                if missing <= 0 {
                    break;
                }
                if change.selected_inputs.len() >= limits.command_inputs_max {
                    return Err(Rejection::TooFragmented { party, asset });
                }
                missing -= quantity;
                change.selected_inputs.push(*id);
            }
            if missing > 0 {
                return Err(Rejection::InsufficientFunds { party, asset, available: Quantity::new(owed - missing) });
            }
            if missing < 0 {
                change.created_outputs.push(position(party, asset, Quantity::new(-missing)));
            }
        }
        change.consumed_outputs.clone_from(&change.selected_inputs);
        Ok(change)
    }

    /// Returns the transaction that consumed an output. It is known only if the output was created within the retained
    /// history or consumed in the current batch. Any other spent output counts as unknown.
    fn find_spender(&self, output: &OutputId, origin: &Origin) -> Option<TransactionId> {
        let winner = *self.spender_by_output.get(output)?;
        let position = |id: &TransactionId| self.records.get(id).map(|record| record.sequence);
        let in_this_batch = position(&winner).is_none_or(|position| position >= self.batch_start);
        let is_retained = position(&origin.transaction) >= Some(self.retention_bounds().outputs_retained_from);
        (in_this_batch || is_retained).then_some(winner)
    }

    fn apply(&mut self, id: TransactionId, created_at: Sequence, change: PlannedChange) -> StateChange {
        let mut applied = StateChange { settled_terms: change.settled_terms, ..StateChange::default() };
        self.transaction_by_settled_terms.extend(applied.settled_terms.iter().map(|terms| (*terms, id)));
        for output in change.consumed_outputs {
            self.spender_by_output.insert(output, id);
            applied.consumed_outputs.extend(self.remove_unspent(&output).map(|taken| (output, taken)));
        }
        for (index, contract) in (0_u16..).zip(change.created_outputs) {
            let origin = Origin { transaction: id, index };
            let output = origin.output_id(&contract);
            self.insert_unspent(output, ModelOutput { origin, contract, created_at });
            applied.created_outputs.push((output, contract));
        }
        applied
    }

    fn undo(&mut self, change: &StateChange) {
        for (output, _) in &change.created_outputs {
            self.remove_unspent(output);
        }
        for (id, output) in &change.consumed_outputs {
            self.spender_by_output.remove(id);
            self.insert_unspent(*id, output.clone());
        }
        for terms in &change.settled_terms {
            self.transaction_by_settled_terms.remove(terms);
        }
    }

    fn insert_unspent(&mut self, id: OutputId, output: ModelOutput) {
        if let Some((holding, quantity)) = as_spendable(&output.contract) {
            self.spendable_positions.entry(holding).or_default().insert(id, quantity);
        }
        self.unspent_outputs.insert(id, output);
    }

    fn remove_unspent(&mut self, id: &OutputId) -> Option<ModelOutput> {
        let output = self.unspent_outputs.remove(id)?;
        if let Some((holding, _)) = as_spendable(&output.contract) {
            self.spendable_positions.entry(holding).or_default().remove(id);
        }
        Some(output)
    }
}

/// Returns the owner, asset and quantity of `contract` if it is a positive position, which a command can select as an
/// input.
fn as_spendable(contract: &Contract) -> Option<((Party, AssetType), i128)> {
    match contract {
        Contract::Position(held) if held.quantity.is_positive() => {
            Some(((held.owner, held.asset), held.quantity.minor_units()))
        }
        Contract::Position(_) | Contract::Grant(_) | Contract::Allocation(_) => None,
    }
}

fn expires_at(input: &Input) -> Option<LogTime> {
    match &input.contract {
        Contract::Allocation(locked) => Some(locked.expires_at),
        Contract::Position(_) | Contract::Grant(_) => None,
    }
}
