//! Facts about ids, times and owners. Patterns contain none of these values, so they take the facts as hypotheses.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use checker::commands::{self, Held};
use checker::{Chunk, Entry, Fate, rules};
use ledger::{
    AssetType, AtomicGroupId, Command, Contract, Input, Intent, Limits, LogTime, Movements, OutputId, RecordedOutcome,
    Rejection, TransactionId, Unlock,
};

use crate::index::{NamedOutputs, is_command};
use crate::pattern::{Completeness, Expiry};

/// The input or reference that a rejection cites.
#[derive(Clone, Copy)]
pub(super) struct Citation {
    /// Its index. References are numbered after the inputs.
    pub(super) position: usize,
    /// The state that the rejection claims for it.
    pub(super) state: Option<Fate>,
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other rejections cite no output")]
pub(super) fn citation(entry: &Entry, names: &NamedOutputs) -> Option<Citation> {
    let RecordedOutcome::Rejected(reason) = &entry.outcome else { return None };
    let inputs = names.inputs.len();
    let (offset, index, state) = match *reason {
        Rejection::NotYetExpired { input, .. } | Rejection::AllocationExpired { input, .. } => (0, input, None),
        Rejection::InputUnknown { input, .. } => (0, input, Some(Fate::Absent)),
        Rejection::InputSpent { input, winner, .. } => (0, input, Some(Fate::Spent { by: winner })),
        Rejection::ReferenceUnknown { reference, .. } => (inputs, reference, Some(Fate::Absent)),
        Rejection::ReferenceSpent { reference, winner, .. } => (inputs, reference, Some(Fate::Spent { by: winner })),
        _ => return None,
    };
    Some(Citation { position: offset + usize::from(index), state })
}

/// Whether the ids, times and indexes in an outcome are those of its transaction.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other rejections are stateless and never appear in the log")]
pub(super) fn details_match(chunk: &Chunk, entry: &Entry, names: &NamedOutputs) -> bool {
    if entry.observations.len() != names.inputs.len() + names.references.len() {
        return false;
    }
    let reason = match &entry.outcome {
        RecordedOutcome::Committed { chosen } => return chosen.is_empty() || is_command(entry),
        RecordedOutcome::Rejected(reason) => reason,
    };
    let body = &entry.received.transaction().body;
    let named = |list: &[usize], index: u16| list.get(usize::from(index)).map(|output| &chunk.touched[*output]);
    match *reason {
        Rejection::Expired { log_time } => log_time == chunk.log_time,
        Rejection::HeadUnknown { size } => body.seen_head.is_some_and(|seen| seen.size == size),
        Rejection::NotYetExpired { input, expires_at } | Rejection::AllocationExpired { input, expires_at } => {
            let contract = named(&names.inputs, input).map(|output| output.contract);
            matches!(contract, Some(Contract::Allocation(locked)) if locked.expires_at == expires_at)
        }
        Rejection::InputUnknown { input, output } | Rejection::InputSpent { input, output, .. } => {
            named(&names.inputs, input).is_some_and(|named| named.id == output)
        }
        Rejection::ReferenceUnknown { reference, output } | Rejection::ReferenceSpent { reference, output, .. } => {
            named(&names.references, reference).is_some_and(|named| named.id == output)
        }
        Rejection::GroupMemberRejected { .. } | Rejection::GroupMemberSequenced { .. } => body.atomic.is_some(),
        Rejection::InsufficientFunds { .. } | Rejection::TooFragmented { .. } => is_command(entry),
        Rejection::TermsSettled { terms, .. } => rules::open_terms(&body.intent).contains_key(&terms),
        Rejection::NoteRepeated { note, .. } => usize::from(note) < body.notes.len(),
        _ => false,
    }
}

pub(super) fn is_admissible(chunk: &Chunk, entry: &Entry) -> bool {
    let (cluster, group, log_time) = (chunk.cluster, chunk.group, chunk.log_time);
    let context = rules::RuleContext { cluster, group, limits: &Limits::V1, log_time };
    rules::judge_admission(&entry.received, &context).is_ok()
}

pub(super) fn completeness(chunk: &Chunk, group: AtomicGroupId, members: &[Entry]) -> Completeness {
    let present: Vec<TransactionId> = members.iter().map(Entry::id).collect();
    if AtomicGroupId::of(&present) == group {
        return Completeness::Complete;
    }
    let Some(all) = chunk.barred.iter().find(|all| AtomicGroupId::of(all) == group) else {
        return Completeness::Broken;
    };
    let in_order = all.iter().filter(|member| present.contains(member)).eq(&present);
    let first_missing = all.iter().position(|member| !present.contains(member)).filter(|_| in_order);
    first_missing.and_then(|index| u16::try_from(index).ok()).map_or(Completeness::Broken, Completeness::Barred)
}

/// Whether a committed command would select other outputs even if its payers had only the claimed ones.
pub(super) fn has_wrong_selection(chunk: &Chunk, entry: &Entry, names: &NamedOutputs) -> bool {
    match (&entry.received.transaction().body.intent, &entry.outcome) {
        (Intent::Command(command), RecordedOutcome::Committed { chosen }) => !covers(chunk, command, names, chosen),
        _ => false,
    }
}

fn covers(chunk: &Chunk, command: &Command, names: &NamedOutputs, chosen: &[OutputId]) -> bool {
    let held = |output: &usize| {
        let touched = chunk.touched.get(*output)?;
        match touched.contract {
            Contract::Position(position) if position.quantity.is_positive() => {
                Some((touched.id, Held { id: touched.id, origin: touched.origin, position }))
            }
            Contract::Position(_) | Contract::Grant(_) | Contract::Allocation(_) => None,
        }
    };
    let held: BTreeMap<OutputId, Held> = names.inputs.iter().filter_map(held).collect();
    let next = |owner: &(ledger::Party, AssetType), after: Option<OutputId>| {
        let mut later = held.range((after.map_or(Unbounded, Excluded), Unbounded)).map(|(_, held)| held);
        later.find(|held| (held.position.owner, held.position.asset) == *owner).copied()
    };
    commands::choose(command, &Limits::V1, next)
        .is_ok_and(|would| would.iter().map(|held| held.id).eq(chosen.iter().copied()))
}

/// Whether the output is a negative position, and the transaction references a grant for it.
pub(super) fn is_granted(chunk: &Chunk, output: usize, names: &NamedOutputs) -> bool {
    let Contract::Position(held) = &chunk.touched[output].contract else { return false };
    let grants = |reference: &usize| rules::grants(&chunk.touched[*reference].contract, &held.owner, &held.asset);
    held.quantity.is_negative() && names.references.iter().any(grants)
}

pub(super) fn expiry(input: &Input, log_time: LogTime) -> Expiry {
    match (&input.contract, input.unlock) {
        (Contract::Allocation(locked), Unlock::Expire) if log_time < locked.expires_at => Expiry::TooEarly,
        (Contract::Allocation(locked), Unlock::Settle) if log_time >= locked.expires_at => Expiry::TooLate,
        _ => Expiry::Fits,
    }
}

pub(super) fn movements(entry: &Entry) -> Option<&Movements> {
    match &entry.received.transaction().body.intent {
        Intent::Movements(movements) => Some(movements),
        Intent::Command(_) => None,
    }
}
