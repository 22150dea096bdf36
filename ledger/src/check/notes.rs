//! Stateless validation of a transaction's notes.

use std::collections::BTreeSet;

use crate::contract::Contract;
use crate::identifier::Party;
use crate::note::{DECIMALS_MAX, NOTES_MAX, Note, ReferenceTarget};
use crate::rejection::Rejection;
use crate::transaction::{Body, Command, Intent, TermsAction};

use super::index_to_u16;

pub(super) fn check_notes(body: &Body) -> Result<(), Rejection> {
    let mut seen_ids = BTreeSet::new();
    for (position, note) in body.notes.iter().enumerate() {
        let is_valid = match note {
            Note::Reference { party, target, .. } => is_valid_reference_target(&body.intent, party, *target),
            Note::Description(description) => description.decimals <= DECIMALS_MAX,
        };
        let is_signed = body.signers.binary_search(&note.author()).is_ok();
        // Allow only one note on a transfer command, so that its single payment cannot be reported under several
        // references.
        let is_second_payment = position > 0 && matches!(body.intent, Intent::Command(Command::Transfer { .. }));
        if position >= NOTES_MAX || !is_valid || !is_signed || is_second_payment || !seen_ids.insert(note.id()) {
            return Err(Rejection::NoteInvalid { note: index_to_u16(position) });
        }
    }
    Ok(())
}

fn is_valid_reference_target(intent: &Intent, party: &Party, target: ReferenceTarget) -> bool {
    match (intent, target) {
        (Intent::Movements(movements), ReferenceTarget::Payment(output)) => {
            let paid = movements.outputs.get(usize::from(output));
            matches!(paid, Some(Contract::Position(position)) if position.quantity.is_positive())
        }
        (Intent::Movements(movements), ReferenceTarget::Terms(entry)) => {
            let entry = movements.terms.get(usize::from(entry));
            entry.is_some_and(|entry| entry.action != TermsAction::Reject && entry.terms.names(party))
        }
        (Intent::Command(Command::Transfer { from, .. }), _) => target == ReferenceTarget::Payment(0) && from == party,
        (Intent::Command(Command::Settle { terms }), _) => target == ReferenceTarget::Terms(0) && terms.names(party),
    }
}
