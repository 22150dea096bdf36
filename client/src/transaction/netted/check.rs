//! What a party checks before it signs a netted transaction. It knows only the transaction and the party's own trades: neither
//! how the trades were chosen, nor how the transaction was built.

use std::collections::BTreeSet;

use flaws::{Flaw, is_planted};
use ledger::{Body, Contract, Intent, Movements, Note, Party, ReferenceTarget, Terms, TermsAction, TermsEntry};

use super::{NettedTrade, marker_of};
use crate::transaction::swap::{SwapFault, check_net_change, require};

/// Checks that the transaction settles exactly those of `trades` that name the party, under its references, changes each of its
/// balances by the sum of its legs, and uses its signature for nothing else.
///
/// # Errors
/// With the first thing that differs.
pub fn check_netting(body: &Body, party: &Party, trades: &[NettedTrade]) -> Result<(), SwapFault> {
    // No `..`, so that a new field must be considered here. Any head is safe: a false one only causes a rejection.
    let Body { cluster: _, group: _, valid_until: _, nonce: _, seen_head: _, signers: _, notes, intent, atomic } = body;
    require(atomic.is_none(), "the transaction belongs to an atomic group")?;
    let Intent::Movements(movements) = intent else {
        return Err(SwapFault::NotAsAgreed("the transaction is a command"));
    };
    let Movements { inputs, references: _, outputs, supply, terms } = movements;
    require(supply.is_empty(), "the transaction issues or redeems")?;
    require(terms.iter().all(|entry| entry.action == TermsAction::Settle), "the transaction proposes or rejects")?;
    let is_allowed = |contract: &Contract| match contract {
        Contract::Position(_) => true,
        Contract::Grant(grant) => *grant == marker_of(grant.owner),
        Contract::Allocation(_) => false,
    };
    require(inputs.iter().all(|input| is_allowed(&input.contract)), "an input is not a position")?;
    require(outputs.iter().all(is_allowed), "an output is not a position")?;

    let own: Vec<&NettedTrade> = trades.iter().filter(|trade| trade.terms.names(party)).collect();
    let settled = terms.iter().map(|entry| &entry.terms).filter(|terms| terms.names(party));
    require(
        settled.eq(own.iter().map(|trade| &trade.terms)),
        "the transaction settles other trades of this party",
    )?;
    check_references(notes, terms, party, &own)?;
    if is_planted(Flaw::NettingUnchecked) {
        return Ok(());
    }
    let legs = own.iter().flat_map(|trade| &trade.terms.legs).copied().collect();
    check_net_change(movements, &Terms { legs, nonce: 0 }, party)?;
    // the right sum could also come as thousands of tiny positions, or as a huge one and a debt
    let mut assets = BTreeSet::new();
    let mut created = outputs.iter().filter(|output| output.holder() == *party).filter_map(Contract::value);
    require(created.all(|(asset, _)| assets.insert(asset)), "this party receives an asset in several positions")
}

fn check_references(
    notes: &[Note],
    terms: &[TermsEntry],
    party: &Party,
    own: &[&NettedTrade],
) -> Result<(), SwapFault> {
    let mut found = Vec::new();
    for note in notes {
        let Note::Reference { party: giver, reference, target: ReferenceTarget::Terms(entry) } = note else {
            return Err(SwapFault::NotAsAgreed("a note is not a reference for terms"));
        };
        if giver == party {
            found.push((terms.get(usize::from(*entry)).map(|entry| &entry.terms), reference));
        }
    }
    let given = own.iter().flat_map(|trade| {
        let references = trade.references.iter().filter(|(giver, _)| giver == party);
        references.map(|(_, reference)| (Some(&trade.terms), reference))
    });
    require(given.eq(found), "this party's references differ from those that it specified")
}
