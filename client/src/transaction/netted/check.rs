//! The checks that a party runs before signing a netted transaction. They use only the transaction and the party's own
//! trades, and are independent of how the trades were chosen and the transaction was built.

use std::collections::BTreeSet;

use injected_bugs::{InjectedBug, is_injected};
use ledger::{Body, Contract, Intent, Movements, Note, Party, ReferenceTarget, Terms, TermsAction, TermsEntry};

use super::{NettedTrade, netting_placeholder_grant};
use crate::transaction::swap::{SwapFault, check_net_change, require};

/// Checks that a netted transaction is safe for `party` to sign. The transaction must settle exactly those `trades`
/// that involve the party, with the party's references. It must change each of the party's balances by the net sum of
/// the party's legs, and must use the party's signature for nothing else.
///
/// # Errors
/// Returns the first mismatch between the transaction and the trades.
pub fn check_netting(body: &Body, party: &Party, trades: &[NettedTrade]) -> Result<(), SwapFault> {
    // Destructure without `..`, so that a new field must be considered here. `seen_head` needs no check, because a
    // wrong head only causes a rejection.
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
        Contract::Grant(grant) => *grant == netting_placeholder_grant(grant.owner),
        Contract::Allocation(_) => false,
    };
    require(inputs.iter().all(|input| is_allowed(&input.contract)), "an input is not a position")?;
    require(outputs.iter().all(is_allowed), "an output is not a position")?;

    let own_trades: Vec<&NettedTrade> = trades.iter().filter(|trade| trade.terms.names(party)).collect();
    let settled_terms = terms.iter().map(|entry| &entry.terms).filter(|terms| terms.names(party));
    require(
        settled_terms.eq(own_trades.iter().map(|trade| &trade.terms)),
        "the transaction settles other trades of this party",
    )?;
    check_references(notes, terms, party, &own_trades)?;
    if is_injected(InjectedBug::NettingUnchecked) {
        return Ok(());
    }
    let legs = own_trades.iter().flat_map(|trade| &trade.terms.legs).copied().collect();
    check_net_change(movements, &Terms { legs, nonce: 0 }, party)?;
    // require one position per asset: otherwise the correct total could arrive as thousands of tiny positions, or as a
    // huge position and a debt
    let mut assets = BTreeSet::new();
    let mut created_positions = outputs.iter().filter(|output| output.holder() == *party).filter_map(Contract::value);
    require(
        created_positions.all(|(asset, _)| assets.insert(asset)),
        "this party receives an asset in several positions",
    )
}

fn check_references(
    notes: &[Note],
    terms: &[TermsEntry],
    party: &Party,
    own_trades: &[&NettedTrade],
) -> Result<(), SwapFault> {
    let mut actual = Vec::new();
    for note in notes {
        let Note::Reference { party: owner, reference, target: ReferenceTarget::Terms(entry) } = note else {
            return Err(SwapFault::NotAsAgreed("a note is not a reference for terms"));
        };
        if owner == party {
            actual.push((terms.get(usize::from(*entry)).map(|entry| &entry.terms), reference));
        }
    }
    let expected = own_trades.iter().flat_map(|trade| {
        let references = trade.references.iter().filter(|(owner, _)| owner == party);
        references.map(|(_, reference)| (Some(&trade.terms), reference))
    });
    require(expected.eq(actual), "this party's references differ from those that it specified")
}
