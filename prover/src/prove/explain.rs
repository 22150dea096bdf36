//! Turns a violation that the solver found into a counterexample that identifies transactions and outputs.

use checker::{Chunk, Counterexample, Fate};
use ledger::RecordedOutcome;

use crate::abstraction::{Instance, PolicySubject};
use crate::encode::Label;
use crate::index::ChunkIndex;
use crate::pattern::Pattern;

/// Lists the transaction with the wrong claim, followed by the others that use the output concerned.
pub(super) fn explain(chunk: &Chunk, instance: &Instance, label: Label) -> Counterexample {
    let (position, part) = match (&instance.subject, &instance.pattern) {
        (Some(subject), _) => return explain_policy(chunk, subject, label),
        (None, Pattern::Group(_)) => (instance.entries.start + label.part.unwrap_or(0), None),
        (None, _) => (instance.entries.start, label.part),
    };
    let entry = &chunk.entries[position];
    let outcome = match &entry.outcome {
        RecordedOutcome::Committed { .. } => "committed",
        RecordedOutcome::Rejected(reason) => reason.name(),
    };
    let message = format!("no serial execution matches the claims about transaction {} ({outcome})", entry.sequence);
    let mut counterexample = Counterexample::new(label.invariant, message).naming(entry.id(), Some(entry.sequence));
    let (Some(part), Ok(index)) = (part, ChunkIndex::of(chunk)) else { return counterexample };
    let Some(output) = index.names[position].all().nth(part) else { return counterexample };
    counterexample.input = u16::try_from(part).ok().filter(|_| part < index.names[position].inputs.len());
    for (other, names) in chunk.entries.iter().zip(&index.names) {
        if names.all().any(|named| named == output) {
            counterexample = counterexample.naming(other.id(), Some(other.sequence));
        }
    }
    if let Fate::Spent { by } = chunk.touched[output].before {
        counterexample = counterexample.naming(by, None);
    }
    counterexample.about(chunk.touched[output].id)
}

/// Lists the transaction that breaks a policy rule, followed by the party's latest earlier change in the chunk.
fn explain_policy(chunk: &Chunk, PolicySubject { party, entries }: &PolicySubject, label: Label) -> Counterexample {
    let position = entries[label.part.unwrap_or(0)];
    let (entry, cause) = (&chunk.entries[position], label.cause.unwrap_or_default());
    let message = format!("transaction {} does not satisfy the signing policy of {party}: {cause}", entry.sequence);
    let mut earlier = chunk.entries[..position].iter();
    let change = earlier.rfind(|other| other.received.policy_change().is_some_and(|it| it.change.party == *party));
    let involved = [entry].into_iter().chain(change);
    involved.fold(Counterexample::new(label.invariant, message), |found, it| found.naming(it.id(), Some(it.sequence)))
}
