//! The checker's independent implementation of the stateless validation of notes.

use std::collections::BTreeMap;

use ledger::note::{DECIMALS_MAX, NOTES_MAX, Note, ReferenceTarget};
use ledger::{AssetType, Body, Command, Contract, Intent, Movements, NoteId, Party, Quantity, Rejection, TermsAction};

use crate::counts::to_u16;

/// Maps each note id in a transaction to the note's index. If several notes share an id, the last index wins.
#[must_use]
pub fn note_indexes_by_id(body: &Body) -> BTreeMap<NoteId, u16> {
    body.notes.iter().enumerate().map(|(position, note)| (note.id(), to_u16(position))).collect()
}

pub(crate) fn validate(body: &Body) -> Result<(), Rejection> {
    let notes_max = if matches!(body.intent, Intent::Command(Command::Transfer { .. })) { 1 } else { NOTES_MAX };
    if body.notes.len() > notes_max || note_indexes_by_id(body).len() != body.notes.len() {
        return Err(Rejection::NoteInvalid { note: to_u16(body.notes.len().saturating_sub(1)) });
    }
    let is_valid = |note: &Note| match note {
        Note::Description(description) => {
            body.signers.contains(&description.asset.issuer) && description.decimals <= DECIMALS_MAX
        }
        Note::Reference { party, target, .. } => {
            body.signers.contains(party) && may_attach_reference(party, *target, &body.intent)
        }
    };
    body.notes
        .iter()
        .position(|note| !is_valid(note))
        .map_or(Ok(()), |note| Err(Rejection::NoteInvalid { note: to_u16(note) }))
}

fn may_attach_reference(party: &Party, target: ReferenceTarget, intent: &Intent) -> bool {
    let legs = match (target, intent) {
        (ReferenceTarget::Payment(0), Intent::Command(Command::Transfer { from, .. })) => return from == party,
        (ReferenceTarget::Payment(output), Intent::Movements(movements)) => {
            return payment_at_output(movements, output).is_some();
        }
        (ReferenceTarget::Terms(0), Intent::Command(Command::Settle { terms })) => &terms.legs,
        (ReferenceTarget::Terms(entry), Intent::Movements(movements)) => {
            match movements.terms.get(usize::from(entry)) {
                Some(entry) if matches!(entry.action, TermsAction::Propose | TermsAction::Settle) => &entry.terms.legs,
                Some(_) | None => return false,
            }
        }
        (ReferenceTarget::Payment(_) | ReferenceTarget::Terms(_), Intent::Command(_)) => return false,
    };
    legs.iter().any(|leg| [leg.payer, leg.receiver].contains(party))
}

/// Returns the receiver, asset and quantity of each payment output that a note labels with a reference.
pub(crate) fn payments_with_references(
    notes: &[Note],
    movements: &Movements,
) -> impl Iterator<Item = (Party, AssetType, Quantity)> {
    notes.iter().filter_map(|note| match note {
        Note::Reference { target: ReferenceTarget::Payment(output), .. } => payment_at_output(movements, *output),
        Note::Reference { .. } | Note::Description(_) => None,
    })
}

fn payment_at_output(movements: &Movements, output: u16) -> Option<(Party, AssetType, Quantity)> {
    match movements.outputs.get(usize::from(output))? {
        Contract::Position(position) if position.quantity > Quantity::ZERO => {
            Some((position.owner, position.asset, position.quantity))
        }
        Contract::Position(_) | Contract::Grant(_) | Contract::Allocation(_) => None,
    }
}
