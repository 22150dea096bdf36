//! Executes a set of conflicting submissions (one component of the conflict graph) serially in log order, to decide
//! their outcomes.

mod command;
mod holdings;

pub(super) use command::compute_outputs as command_outputs;

use std::collections::BTreeMap;

use injected_bugs::{InjectedBug, is_injected};

use crate::contract::Contract;
use crate::controls::Flag;
use crate::effects::index_to_u16;
use crate::id_map::IdMap;
use crate::identifier::{NoteId, OutputId, TermsId, TransactionId};
use crate::outcome::RecordedOutcome;
use crate::protocol::Protocol;
use crate::quantity::LogTime;
use crate::rejection::Rejection;
use crate::transaction::{Intent, Movements, Origin};
use crate::view::{LedgerView, LiveOutput, Place, ViewFault};

use super::prepare::PreparedTransaction;
use super::{BatchContext, SequencedBundle, SequencedSubmission, SequencedTransaction, new_unspent_output};

use holdings::SpendablePositions;

/// A terms id or note id ([`NoteId::index_key`]), which at most one transaction can commit. Both kinds of id are stored
/// in one index that is keyed by [`TermsId`].
type TermsOrNoteId = TermsId;

/// The outcome and the effects of one transaction.
pub(super) struct ResolvedTransaction {
    pub(super) outcome: RecordedOutcome,
    pub(super) consumed_outputs: Vec<LiveOutput>,
    pub(super) created_outputs: Vec<LiveOutput>,
    pub(super) committed_terms_and_notes: Vec<TermsOrNoteId>,
}

impl ResolvedTransaction {
    fn rejected(reason: Rejection) -> Self {
        Self {
            outcome: RecordedOutcome::Rejected(reason),
            consumed_outputs: Vec::new(),
            created_outputs: Vec::new(),
            committed_terms_and_notes: Vec::new(),
        }
    }
}

/// Executes one set of conflicting submissions in log order. Each transaction's result is paired with its index among
/// the bundle's sequenced transactions.
pub(super) fn resolve_conflict_component(
    view: &dyn LedgerView,
    context: &BatchContext<'_>,
    members: &[Option<PreparedTransaction<'_>>],
    sequenced: &SequencedBundle,
    submissions: &[usize],
) -> Result<Vec<(usize, ResolvedTransaction)>, ViewFault> {
    let holdings = sequenced.has_commands.then(SpendablePositions::default);
    let prepared = |submission: &usize| {
        let transaction_range = sequenced
            .submissions
            .get(*submission)
            .map(|submission| submission.transaction_range.clone())
            .unwrap_or_default();
        let transactions = sequenced.transactions.get(transaction_range).unwrap_or_default();
        transactions.iter().filter_map(|sequenced| members.get(sequenced.index_in_bundle)?.as_ref())
    };
    let changed_output_count =
        submissions.iter().flat_map(prepared).map(|prepared| prepared.effects.changed_count()).sum();
    let (changes, claimed_keys) = (sequenced.id_hasher.new_map(changed_output_count), sequenced.id_hasher.new_map(0));
    let remaining_transactions = submissions.iter().flat_map(prepared).count();
    let mut resolver = OutcomeResolver {
        view,
        context,
        output_changes: changes,
        transactions_by_terms_or_note: claimed_keys,
        spendable_positions: holdings,
        grant_count_changes: BTreeMap::new(),
        remaining_transaction_count: remaining_transactions,
    };
    let mut resolved = Vec::with_capacity(submissions.len());
    for submission in submissions {
        let Some(SequencedSubmission { transaction_range, first_duplicate_index: first_duplicate }) =
            sequenced.submissions.get(*submission)
        else {
            continue;
        };
        let submission: Vec<(usize, &SequencedTransaction, &PreparedTransaction<'_>)> = transaction_range
            .clone()
            .filter_map(|index| {
                let sequenced = sequenced.transactions.get(index)?;
                Some((index, sequenced, members.get(sequenced.index_in_bundle)?.as_ref()?))
            })
            .collect();
        match first_duplicate {
            Some(member) => resolved.extend(reject_group_with_duplicate(&submission, *member)),
            None => {
                let outcomes = resolver.resolve_submission(&submission)?;
                let committed_count = outcomes.iter().filter(|(_, resolved)| resolved.outcome.is_committed()).count();
                assert!(
                    committed_count == 0
                        || committed_count == submission.len()
                        || is_injected(InjectedBug::GroupPartlyApplied),
                    "a group commits as a whole or not at all"
                );
                resolved.extend(outcomes);
            }
        }
    }
    Ok(resolved)
}

/// The new state of an output that was created, consumed or restored earlier in this batch.
#[derive(Clone, Copy)]
enum OutputChange {
    Unspent(Place),
    SpentBy(TransactionId),
}

struct OutcomeResolver<'a> {
    view: &'a dyn LedgerView,
    context: &'a BatchContext<'a>,
    output_changes: IdMap<OutputId, OutputChange>,
    /// Maps the id of each set of terms that has settled so far, and of each committed note, to its transaction.
    transactions_by_terms_or_note: IdMap<TermsOrNoteId, TransactionId>,
    /// The positions that commands can spend. `None` if the batch has no commands, because only commands search for
    /// positions.
    spendable_positions: Option<SpendablePositions>,
    /// For each flag, the grants that this batch has created so far, less those that it has revoked.
    grant_count_changes: BTreeMap<Flag, i128>,
    /// An upper bound on the number of transactions that remain to be executed.
    remaining_transaction_count: usize,
}

/// The reason why a transaction did not commit: it was rejected, or the state could not be read.
enum ResolveError {
    Rejected(Rejection),
    Fault(ViewFault),
}

impl From<Rejection> for ResolveError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

impl From<ViewFault> for ResolveError {
    fn from(fault: ViewFault) -> Self {
        Self::Fault(fault)
    }
}

impl OutcomeResolver<'_> {
    /// Executes a submission atomically. If one of its transactions is rejected, the effects of the earlier
    /// transactions are undone.
    fn resolve_submission(
        &mut self,
        submission: &[(usize, &SequencedTransaction, &PreparedTransaction<'_>)],
    ) -> Result<Vec<(usize, ResolvedTransaction)>, ViewFault> {
        let mut resolved = Vec::with_capacity(submission.len());
        for (member, (index, sequenced, prepared)) in submission.iter().enumerate() {
            match self.resolve_transaction(sequenced, prepared) {
                Ok(outcome) => resolved.push((*index, outcome)),
                Err(ResolveError::Fault(fault)) => return Err(fault),
                Err(ResolveError::Rejected(reason)) if is_injected(InjectedBug::GroupPartlyApplied) => {
                    resolved.extend(reject_submission(submission, member, reason).into_iter().skip(member));
                    return Ok(resolved);
                }
                Err(ResolveError::Rejected(reason)) => {
                    for (_, committed) in resolved.iter().rev() {
                        self.discard_created_outputs(&committed.created_outputs);
                        self.restore_consumed_outputs(&committed.consumed_outputs);
                        self.count_grants(&committed.consumed_outputs, &committed.created_outputs);
                        for key in &committed.committed_terms_and_notes {
                            self.transactions_by_terms_or_note.remove(key);
                        }
                    }
                    return Ok(reject_submission(submission, member, reason));
                }
            }
        }
        Ok(resolved)
    }

    fn resolve_transaction(
        &mut self,
        sequenced: &SequencedTransaction,
        prepared: &PreparedTransaction<'_>,
    ) -> Result<ResolvedTransaction, ResolveError> {
        self.check_expiry_and_seen_head(prepared)?;
        let transaction = prepared.id();
        let to_unspent = |created_outputs: &[(OutputId, Contract)]| -> Vec<LiveOutput> {
            let indexed_outputs = created_outputs.iter().enumerate();
            indexed_outputs
                .map(|(position, (id, contract))| new_unspent_output(sequenced, &transaction, position, *id, *contract))
                .collect()
        };
        let (chosen, consumed_outputs, created_outputs) = match &prepared.body().intent {
            Intent::Movements(movements) => {
                let consumed_outputs = self.consume_inputs(movements, prepared)?;
                (Vec::new(), consumed_outputs, to_unspent(&prepared.effects.created))
            }
            Intent::Command(command) => {
                let inputs_max = self.context.limits.command_inputs_max;
                let holdings = self.spendable_positions.get_or_insert_default();
                let consumed_outputs = command::select_inputs(self.view, holdings, command, inputs_max)?;
                check_terms_are_unsettled(&self.transactions_by_terms_or_note, prepared)?;
                check_notes_are_new(&self.transactions_by_terms_or_note, prepared)?;
                let created_outputs = command::compute_outputs(&transaction, command, &consumed_outputs)?;
                self.check_flags(prepared)?;
                for output in &consumed_outputs {
                    self.consume(output, transaction);
                }
                (
                    consumed_outputs.iter().map(|output| output.id).collect(),
                    consumed_outputs,
                    to_unspent(&created_outputs),
                )
            }
        };
        let settle_once = self.context.protocol >= Protocol::TERMS_SETTLE_ONCE;
        let mut claimed_keys = if settle_once { prepared.effects.settled.clone() } else { Vec::new() };
        claimed_keys.extend(prepared.effects.noted.iter().map(NoteId::index_key));
        self.remaining_transaction_count = self.remaining_transaction_count.saturating_sub(1);
        // Record the new outputs, settled terms and notes only if a later transaction could read or undo them. This
        // saves work in the common case of a transaction without conflicts.
        if self.remaining_transaction_count > 0 {
            created_outputs.iter().for_each(|output| self.mark_unspent(output));
            self.count_grants(&created_outputs, &consumed_outputs);
            self.transactions_by_terms_or_note.extend(claimed_keys.iter().map(|key| (*key, transaction)));
        }
        Ok(ResolvedTransaction {
            outcome: RecordedOutcome::Committed { chosen },
            consumed_outputs,
            created_outputs,
            committed_terms_and_notes: claimed_keys,
        })
    }

    fn check_expiry_and_seen_head(&self, prepared: &PreparedTransaction<'_>) -> Result<(), Rejection> {
        let mut log_time = self.context.log_time;
        if is_injected(InjectedBug::ExpiryByLocalClock) {
            log_time = LogTime::from_unix_millis(injected_bugs::local_clock(log_time.unix_millis()));
        }
        let valid_until = prepared.body().valid_until;
        if log_time >= valid_until {
            return Err(Rejection::Expired { log_time });
        }
        if !prepared.is_seen_head_in_history {
            let size = prepared.body().seen_head.map(|seen| seen.size).unwrap_or_default();
            return Err(Rejection::HeadUnknown { size });
        }
        if let Some((input, expires_at)) = prepared.effects.expirations.iter().find(|(_, time)| log_time < *time) {
            return Err(Rejection::NotYetExpired { input: *input, expires_at: *expires_at });
        }
        if let Some((input, expires_at)) = prepared.effects.settlements.iter().find(|(_, time)| log_time >= *time) {
            return Err(Rejection::AllocationExpired { input: *input, expires_at: *expires_at });
        }
        Ok(())
    }

    /// Consumes the inputs in order, so that an output that is listed twice fails as a double spend. Then checks the
    /// reference inputs, terms, notes and flags, and restores the inputs if any step fails.
    fn consume_inputs(
        &mut self,
        movements: &Movements,
        prepared: &PreparedTransaction<'_>,
    ) -> Result<Vec<LiveOutput>, ResolveError> {
        let mut consumed_outputs = Vec::with_capacity(prepared.effects.consumed.len());
        let check_result = self
            .try_consume_inputs(movements, prepared, &mut consumed_outputs)
            .and_then(|()| self.check_reference_inputs(prepared))
            .and_then(|()| Ok(check_terms_are_unsettled(&self.transactions_by_terms_or_note, prepared)?))
            .and_then(|()| Ok(check_notes_are_new(&self.transactions_by_terms_or_note, prepared)?))
            .and_then(|()| self.check_flags(prepared));
        match check_result {
            Ok(()) => Ok(consumed_outputs),
            Err(error) => {
                self.restore_consumed_outputs(&consumed_outputs);
                Err(error)
            }
        }
    }

    /// Detects double spends, where the first spender in the log wins. Consumes the inputs in order, and stops at the
    /// first input that is not in the unspent set:
    ///
    /// * [`Rejection::InputSpent`], with the winner, if the output was consumed in an earlier batch, earlier in this
    ///   batch, by an earlier member of this group, or by an earlier input of this transaction.
    /// * [`Rejection::InputUnknown`] if no output with this origin and content exists at this log position: it is
    ///   forged, its creator was rejected or comes later, or it was consumed and its creator has been pruned.
    ///
    /// Adds each consumed input to `consumed`, so that the caller can restore them after a failure.
    fn try_consume_inputs(
        &mut self,
        movements: &Movements,
        prepared: &PreparedTransaction<'_>,
        consumed: &mut Vec<LiveOutput>,
    ) -> Result<(), ResolveError> {
        let lengths = (prepared.effects.consumed.len(), prepared.unspent_input_locations.len());
        assert_eq!(lengths, (movements.inputs.len(), movements.inputs.len()), "every input was looked up");
        let lookup = prepared.effects.consumed.iter().zip(&prepared.unspent_input_locations);
        for (position, (input, (lookup, before))) in movements.inputs.iter().zip(lookup).enumerate() {
            let index = index_to_u16(position);
            let (output, origin) = *lookup;
            match self.output_state(lookup, *before)? {
                OutputState::Unspent(location) => {
                    let output = LiveOutput { id: output, origin, place: location, contract: input.contract };
                    // For fault testing, an injected bug can leave allocations unspent here. The bug exists only with
                    // the `injected-bugs` feature.
                    let stays_unspent = is_injected(InjectedBug::AllocationNotConsumed)
                        && matches!(input.contract, Contract::Allocation(_));
                    if !stays_unspent {
                        self.consume(&output, prepared.id());
                        consumed.push(output);
                    }
                }
                OutputState::Unknown => return Err(Rejection::InputUnknown { input: index, output }.into()),
                OutputState::SpentBy(winner) => {
                    return Err(Rejection::InputSpent { input: index, output, winner }.into());
                }
            }
        }
        Ok(())
    }

    fn check_reference_inputs(&self, prepared: &PreparedTransaction<'_>) -> Result<(), ResolveError> {
        assert_eq!(
            prepared.effects.referenced.len(),
            prepared.unspent_reference_input_locations.len(),
            "every reference was looked up"
        );
        let lookup = prepared.effects.referenced.iter().zip(&prepared.unspent_reference_input_locations);
        for (position, (lookup, before)) in lookup.enumerate() {
            let reference = index_to_u16(position);
            let (output, _) = *lookup;
            match self.output_state(lookup, *before)? {
                OutputState::Unspent(_) => {}
                OutputState::Unknown => return Err(Rejection::ReferenceUnknown { reference, output }.into()),
                OutputState::SpentBy(winner) => {
                    return Err(Rejection::ReferenceSpent { reference, output, winner }.into());
                }
            }
        }
        Ok(())
    }

    /// Enforces issuer controls. This is the last check, so that the repeat of an earlier payment is still recognised.
    fn check_flags(&self, prepared: &PreparedTransaction<'_>) -> Result<(), ResolveError> {
        for check in prepared.flag_checks {
            let change = self.grant_count_changes.get(&check.flag).copied().unwrap_or_default();
            if (self.view.grant_count(&check.flag)?.saturating_add(change) > 0) != check.must_be_set {
                return Err(check.rejection().into());
            }
        }
        Ok(())
    }

    fn count_grants(&mut self, added: &[LiveOutput], removed: &[LiveOutput]) {
        for (outputs, step) in [(added, 1), (removed, -1)] {
            for flag in outputs.iter().filter_map(|output| Flag::of(&output.contract)) {
                let change = self.grant_count_changes.entry(flag).or_default();
                *change = change.saturating_add(step);
            }
        }
    }

    fn output_state(&self, (id, origin): &(OutputId, Origin), before: Option<Place>) -> Result<OutputState, ViewFault> {
        let changes =
            self.output_changes.get(id).filter(|_| before.is_none() || !is_injected(InjectedBug::StaleInputs));
        match (changes, before) {
            (Some(OutputChange::Unspent(location)), _) => Ok(OutputState::Unspent(*location)),
            (Some(OutputChange::SpentBy(winner)), _) => Ok(OutputState::SpentBy(*winner)),
            (None, Some(location)) => Ok(OutputState::Unspent(location)),
            (None, None) => match self.view.spender(id, origin)? {
                Some(winner) => Ok(OutputState::SpentBy(winner)),
                None => Ok(OutputState::Unknown),
            },
        }
    }

    fn consume(&mut self, output: &LiveOutput, spender: TransactionId) {
        let before = self.output_changes.insert(output.id, OutputChange::SpentBy(spender));
        assert!(
            !matches!(before, Some(OutputChange::SpentBy(_))) || is_injected(InjectedBug::StaleInputs),
            "an output is consumed once"
        );
        if let Some(holdings) = &mut self.spendable_positions {
            holdings.remove(output);
        }
    }

    fn mark_unspent(&mut self, output: &LiveOutput) {
        self.output_changes.insert(output.id, OutputChange::Unspent(output.place));
        if let Some(holdings) = &mut self.spendable_positions {
            holdings.add(*output);
        }
    }

    /// Marks consumed outputs as unspent again, whether they were created before or during this batch.
    fn restore_consumed_outputs(&mut self, consumed: &[LiveOutput]) {
        for output in consumed {
            self.mark_unspent(output);
        }
    }

    /// Undoes the creation of outputs.
    fn discard_created_outputs(&mut self, created: &[LiveOutput]) {
        for output in created {
            let before = self.output_changes.remove(&output.id);
            assert!(
                matches!(before, Some(OutputChange::Unspent(_))),
                "the spenders of an output are undone before its creator"
            );
            if let Some(holdings) = &mut self.spendable_positions {
                holdings.remove(output);
            }
        }
    }
}

/// Rejects a transaction that proposes or settles terms that have already settled, in this batch or an earlier one.
fn check_terms_are_unsettled(
    claimed_keys: &IdMap<TermsOrNoteId, TransactionId>,
    prepared: &PreparedTransaction<'_>,
) -> Result<(), Rejection> {
    let in_batch = |terms: &TermsId| Some((*terms, *claimed_keys.get(terms)?));
    let terms_ids = prepared.effects.proposed.iter().chain(&prepared.effects.settled);
    match terms_ids.filter_map(in_batch).chain(prepared.earlier_settlement).min() {
        Some((terms, winner)) if !is_injected(InjectedBug::TermsSettleAgain) => {
            Err(Rejection::TermsSettled { terms, winner })
        }
        Some(_) | None => Ok(()),
    }
}

/// Rejects a transaction with a note that has already been committed, in this batch or an earlier one.
fn check_notes_are_new(
    claimed_keys: &IdMap<TermsOrNoteId, TransactionId>,
    prepared: &PreparedTransaction<'_>,
) -> Result<(), Rejection> {
    let keys = || prepared.effects.noted.iter().map(NoteId::index_key);
    let in_batch = keys().filter_map(|key| Some((key, *claimed_keys.get(&key)?)));
    let before = prepared.already_committed_note.filter(|_| !is_injected(InjectedBug::ReferenceUsedAgain));
    let Some((repeated, winner)) = in_batch.chain(before).min() else { return Ok(()) };
    let note = keys().position(|key| key == repeated).unwrap_or_default();
    Err(Rejection::NoteRepeated { note: index_to_u16(note), winner })
}

/// Whether an output is unspent, spent or unknown when a transaction tries to use it.
enum OutputState {
    Unspent(Place),
    SpentBy(TransactionId),
    Unknown,
}

fn reject_submission(
    submission: &[(usize, &SequencedTransaction, &PreparedTransaction<'_>)],
    failed_member: usize,
    reason: Rejection,
) -> Vec<(usize, ResolvedTransaction)> {
    let code = reason.code();
    let group_rejection = Rejection::GroupMemberRejected { member: index_to_u16(failed_member), code };
    let to_rejection = |(member, (index, ..)): (usize, &(usize, &SequencedTransaction, &PreparedTransaction<'_>))| {
        (
            *index,
            ResolvedTransaction::rejected(if member == failed_member {
                reason.clone()
            } else {
                group_rejection.clone()
            }),
        )
    };
    submission.iter().enumerate().map(to_rejection).collect()
}

fn reject_group_with_duplicate(
    submission: &[(usize, &SequencedTransaction, &PreparedTransaction<'_>)],
    duplicate_member: usize,
) -> Vec<(usize, ResolvedTransaction)> {
    let reason = Rejection::GroupMemberSequenced { member: index_to_u16(duplicate_member) };
    submission.iter().map(|(index, ..)| (*index, ResolvedTransaction::rejected(reason.clone()))).collect()
}
