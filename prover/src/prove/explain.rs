//! Turns a violation that the solver found into a counterexample that identifies transactions and outputs.

use checker::{Counterexample, Fate, Invariant};
use ledger::Sequence;

use crate::abstraction::{ObligationSubject, ProofObligation, conflicting_transaction, outcome_name};
use crate::formula::ViolationLabel;
use crate::index::BatchIndex;
use crate::pattern::AccessRole;

/// The maximum number of conflicting transactions that a counterexample lists after the offending transaction.
const CONFLICTING_TRANSACTIONS_MAX: usize = 8;

/// Builds a counterexample that lists the offending transaction, followed by the transactions that conflict with it.
pub(super) fn build_counterexample(
    index: &BatchIndex<'_>,
    instance: &ProofObligation,
    label: ViolationLabel,
) -> Counterexample {
    let ViolationLabel { invariant, element_index: part, cause } = label;
    let object = if let ObligationSubject::ObjectHistory(object) = instance.subject { Some(object) } else { None };
    let output = object.and_then(|object| index.output(object));
    let mut counterexample = Counterexample { output: output.map(|it| it.id), ..Counterexample::new(invariant, cause) };
    // Find the offending transaction. A wrong state at a chunk boundary is attributed to the last transaction before
    // it.
    let parts = instance.transaction_index_per_element(index);
    let Some(&offender) = parts[..=part.unwrap_or(0)].iter().flatten().next_back() else { return counterexample };
    let entry = index.transactions[offender].entry;
    let (sequence, outcome) = (entry.sequence, outcome_name(entry));
    counterexample.words = match &instance.subject {
        ObligationSubject::Policy { party, .. } => {
            format!("transaction {sequence} does not satisfy the signing policy of {party}: {cause}")
        }
        ObligationSubject::Transaction | ObligationSubject::AtomicGroup | ObligationSubject::ObjectHistory(_) => {
            format!("no serial execution matches the claims about transaction {sequence} ({outcome}): {cause}")
        }
    };
    let input = index
        .accesses(offender)
        .position(|(batch_transaction, role)| Some(batch_transaction) == object && role == AccessRole::Input);
    counterexample.input = input.and_then(|input| u16::try_from(input).ok());

    let conflicting_indexes =
        conflicting_transactions(index, instance, invariant, offender).into_iter().take(CONFLICTING_TRANSACTIONS_MAX);
    let in_batch = [offender].into_iter().chain(conflicting_indexes).map(|it| index.transactions[it].entry);
    counterexample =
        in_batch.fold(counterexample, |counterexample, it| counterexample.naming(it.id(), Some(it.sequence)));
    let before_batch = output.map(|it| if let Fate::Spent { by } = it.before { by } else { it.origin.transaction });
    conflicting_transaction(entry).into_iter().chain(before_batch).fold(counterexample, |counterexample, id| {
        let batch_transaction = index.transactions.iter().find(|it| it.entry.id() == id);
        counterexample.naming(id, batch_transaction.map(|it| it.entry.sequence))
    })
}

/// Returns the batch's transactions that contradict the claimed result of transaction `offender`.
fn conflicting_transactions(
    index: &BatchIndex<'_>,
    instance: &ProofObligation,
    invariant: Invariant,
    offender: usize,
) -> Vec<usize> {
    let (entry, unit) = (|it: &usize| index.transactions[*it].entry, index.transactions[offender].submission_index);
    let offending_entry = entry(&offender);
    match &instance.subject {
        ObligationSubject::ObjectHistory(object) => {
            let is_visible =
                |it: &usize| entry(it).outcome.is_committed() || index.transactions[*it].submission_index == unit;
            index
                .accessing_transactions(*object)
                .filter(|(_, role)| role.writes())
                .map(|(it, _)| it)
                .filter(is_visible)
                .collect()
        }
        ObligationSubject::AtomicGroup => {
            let mut members: Vec<usize> = index.submission_ranges[unit].clone().collect();
            // Keep only the first of any consecutive group members that have the same outcome.
            members.dedup_by_key(|it| &entry(it).outcome);
            members
        }
        ObligationSubject::Policy { party, .. } => {
            let changes = |it: &usize| entry(it).received.policy_change().is_some_and(|it| it.change.party == *party);
            (0..offender).rfind(changes).into_iter().collect()
        }
        ObligationSubject::Transaction if invariant == Invariant::RealTime => {
            let last_within =
                |seen: Sequence| (offender..index.transactions.len()).rfind(|it| entry(it).sequence < seen);
            let head = offending_entry.received.transaction().body.seen_head.and_then(|head| last_within(head.size));
            let overtaking_transaction = offending_entry
                .responded
                .and_then(|responded| (0..offender).rfind(|it| entry(it).invoked >= responded));
            [head, last_within(offending_entry.invoked), overtaking_transaction].into_iter().flatten().collect()
        }
        ObligationSubject::Transaction => Vec::new(),
    }
}
