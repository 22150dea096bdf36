//! Evaluates conditions on concrete ids, times and owners. Proof patterns omit those values, so they take the results
//! as hypotheses.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use checker::commands::{self, SelectablePosition};
use checker::{Chunk, Entry, Touched, rules};
use ledger::controls::RestrictionNotice;
use ledger::{
    AssetType, AtomicGroupId, Command, Contract, Input, Intent, Limits, LogTime, Movements, OutputId, RecordedOutcome,
    Rejection, TransactionId, Unlock,
};

use crate::index::{BatchIndex, IndexedTransaction, ObjectIdentity, is_command};
use crate::pattern::{AccessRole, ExpiryViolation, GroupCompleteness};

pub(crate) fn outcome_name(entry: &Entry) -> &'static str {
    match &entry.outcome {
        RecordedOutcome::Committed { .. } => "committed",
        RecordedOutcome::Rejected(reason) => RestrictionNotice::name_of(reason),
    }
}

/// Returns the earlier, conflicting transaction that this entry's rejection cites, if any.
pub(crate) const fn conflicting_transaction(entry: &Entry) -> Option<TransactionId> {
    match entry.outcome {
        RecordedOutcome::Rejected(
            Rejection::InputSpent { winner, .. }
            | Rejection::ReferenceSpent { winner, .. }
            | Rejection::TermsSettled { winner, .. }
            | Rejection::NoteRepeated { winner, .. },
        ) => Some(winner),
        RecordedOutcome::Rejected(_) | RecordedOutcome::Committed { .. } => None,
    }
}

/// Returns the index of the object access (an input, reference input, terms, note or flag) that a transaction's
/// rejection cites.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other rejections cite no object")]
pub(super) fn failed_access_index(index: &BatchIndex<'_>, transaction_index: usize) -> Option<usize> {
    let entry = index.transactions[transaction_index].entry;
    let RecordedOutcome::Rejected(reason) = &entry.outcome else { return None };
    let with_key = |key| {
        let is_key = |(object, _): (usize, AccessRole)| matches!(index.objects[object].identity, ObjectIdentity::TermsOrNote(it) if it == key);
        index.accesses(transaction_index).position(is_key)
    };
    match *reason {
        Rejection::NotYetExpired { input, .. }
        | Rejection::AllocationExpired { input, .. }
        | Rejection::InputUnknown { input, .. }
        | Rejection::InputSpent { input, .. } => Some(input.into()),
        Rejection::ReferenceUnknown { reference, .. } | Rejection::ReferenceSpent { reference, .. } => {
            Some(transaction_movements(entry)?.inputs.len() + usize::from(reference))
        }
        Rejection::MissingSigner { .. } => index.transactions[transaction_index].cited_flag_access,
        Rejection::TermsSettled { terms, .. } => with_key(terms),
        Rejection::NoteRepeated { note, .. } => {
            with_key(entry.received.transaction().body.notes.get(usize::from(note))?.id().index_key())
        }
        _ => None,
    }
}

/// Whether the ids, times and indexes in a recorded outcome match the transaction that it belongs to.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other rejections are stateless and never appear in the log")]
pub(super) fn outcome_matches_transaction(index: &BatchIndex<'_>, number: usize) -> bool {
    let IndexedTransaction { chunk, entry, .. } = index.transactions[number];
    let body = &entry.received.transaction().body;
    let observed_accesses =
        index.accesses(number).take_while(|(_, role)| matches!(role, AccessRole::Input | AccessRole::ReferenceInput));
    if entry.observations.len() != observed_accesses.count() {
        return false;
    }
    let reason = match (&entry.outcome, &body.intent) {
        (RecordedOutcome::Committed { chosen }, Intent::Movements(_)) => return chosen.is_empty(),
        (RecordedOutcome::Committed { chosen }, Intent::Command(command)) => {
            return matches_input_selection(command, index.outputs(number, AccessRole::Input), chosen);
        }
        (RecordedOutcome::Rejected(reason), _) => reason,
    };
    let output_at = |role, position: u16| index.outputs(number, role).nth(position.into());
    match *reason {
        Rejection::Expired { log_time } => log_time == chunk.log_time,
        Rejection::HeadUnknown { size } => body.seen_head.is_some_and(|seen| seen.size == size),
        Rejection::NotYetExpired { input, expires_at } | Rejection::AllocationExpired { input, expires_at } => {
            let contract = output_at(AccessRole::Input, input).map(|output| output.contract);
            matches!(contract, Some(Contract::Allocation(allocation)) if allocation.expires_at == expires_at)
        }
        Rejection::InputUnknown { input, output } | Rejection::InputSpent { input, output, .. } => {
            output_at(AccessRole::Input, input).is_some_and(|output_at| output_at.id == output)
        }
        Rejection::ReferenceUnknown { reference, output } | Rejection::ReferenceSpent { reference, output, .. } => {
            output_at(AccessRole::ReferenceInput, reference).is_some_and(|output_at| output_at.id == output)
        }
        Rejection::GroupMemberRejected { .. } | Rejection::GroupMemberSequenced { .. } => body.atomic.is_some(),
        Rejection::InsufficientFunds { .. } | Rejection::TooFragmented { .. } => is_command(entry),
        Rejection::TermsSettled { terms, .. } => rules::open_terms(&entry.received).contains_key(&terms),
        Rejection::NoteRepeated { note, .. } => usize::from(note) < body.notes.len(),
        Rejection::MissingSigner { .. } => index.transactions[number].cited_flag_access.is_some(),
        _ => false,
    }
}

pub(super) fn passes_stateless_validation(chunk: &Chunk, entry: &Entry) -> bool {
    let (cluster, group, log_time) = (chunk.cluster, chunk.group, chunk.log_time);
    let context = rules::RuleContext { cluster, raft_group: group, limits: &Limits::V1, log_time };
    rules::validate_except_balance_rules(&entry.received, &context).is_ok()
}

pub(super) fn group_completeness(chunk: &Chunk, group: AtomicGroupId, members: &[&Entry]) -> GroupCompleteness {
    let present: Vec<TransactionId> = members.iter().map(|member| member.id()).collect();
    if AtomicGroupId::of(&present) == group {
        return GroupCompleteness::Complete;
    }
    let Some(all) = chunk.barred.iter().find(|all| AtomicGroupId::of(all) == group) else {
        return GroupCompleteness::Malformed;
    };
    let in_order = all.iter().filter(|member| present.contains(member)).eq(&present);
    let first_missing = all.iter().position(|member| !present.contains(member)).filter(|_| in_order);
    first_missing
        .and_then(|index| u16::try_from(index).ok())
        .map_or(GroupCompleteness::Malformed, GroupCompleteness::PartlySequenced)
}

/// Whether the command's input selection yields exactly `chosen` when only `inputs` are available.
fn matches_input_selection<'a>(
    command: &Command,
    inputs: impl Iterator<Item = &'a Touched>,
    chosen: &[OutputId],
) -> bool {
    let selectable = |touched: &Touched| match touched.contract {
        Contract::Position(position) if position.quantity.is_positive() => {
            Some((touched.id, SelectablePosition { id: touched.id, origin: touched.origin, position }))
        }
        Contract::Position(_) | Contract::Grant(_) | Contract::Allocation(_) => None,
    };
    let selectable: BTreeMap<OutputId, SelectablePosition> = inputs.filter_map(selectable).collect();
    let next = |owner: &(ledger::Party, AssetType), after: Option<OutputId>| {
        let mut remaining_positions =
            selectable.range((after.map_or(Unbounded, Excluded), Unbounded)).map(|(_, selectable)| selectable);
        remaining_positions.find(|selectable| (selectable.position.owner, selectable.position.asset) == *owner).copied()
    };
    commands::select_inputs(command, &Limits::V1, next)
        .is_ok_and(|selected| selected.iter().map(|selectable| selectable.id).eq(chosen.iter().copied()))
}

/// Whether the output is a negative position, and the transaction references a grant for it.
pub(super) fn is_covered_by_grant(entry: &Entry, output: &Contract) -> bool {
    let Contract::Position(held) = output else { return false };
    let grants = |reference: &ledger::Reference| rules::is_grant_for(&reference.contract, &held.owner, &held.asset);
    held.quantity.is_negative()
        && transaction_movements(entry).is_some_and(|movements| movements.references.iter().any(grants))
}

pub(super) fn expiry_violation(input: &Input, log_time: LogTime) -> Option<ExpiryViolation> {
    match (&input.contract, input.unlock) {
        (Contract::Allocation(allocation), Unlock::Expire) if log_time < allocation.expires_at => {
            Some(ExpiryViolation::TooEarly)
        }
        (Contract::Allocation(allocation), Unlock::Settle) if log_time >= allocation.expires_at => {
            Some(ExpiryViolation::TooLate)
        }
        _ => None,
    }
}

pub(super) fn transaction_movements(entry: &Entry) -> Option<&Movements> {
    match &entry.received.transaction().body.intent {
        Intent::Movements(movements) => Some(movements),
        Intent::Command(_) => None,
    }
}
