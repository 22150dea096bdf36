//! Trades that settle together in one transaction, in which each party puts in only what it pays net.
//!
//! Every trade is revealed as terms of its own, with its parties' references, so it is an event of its own. Among signers the
//! ledger checks only conservation: each party has to [check](check_netting) its own net change before it signs.
//! [`crate::strategy::settle_netted`] does both.
//!
//! A plain payment is an output of its full amount, which a receiver that pays the money on never has. So a netted payment is
//! written as terms, which [`as_netted_payment`] reads back.

mod check;

use ledger::{AssetType, EventKind, Grant, Leg, Party, Quantity, SettlementEvent, SettlementReference, Terms};

pub use check::check_netting;

/// The symbol of [`marker_of`].
const MARKER_SYMBOL: &str = "NETTING-MARKER";

/// One of the trades that settle together.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NettedTrade {
    /// Its terms on the ledger.
    pub terms: Terms,
    /// The references that it uses up. Events show them in this order.
    pub references: Vec<(Party, SettlementReference)>,
}

impl NettedTrade {
    /// A trade with two or more legs.
    #[must_use]
    pub const fn swap(terms: Terms, references: Vec<(Party, SettlementReference)>) -> Self {
        Self { terms, references }
    }

    /// A payment under its payer's reference. Further references may be added after that one.
    #[must_use]
    pub fn payment(leg: Leg, reference: SettlementReference) -> Self {
        Self { terms: payment_terms(leg, &reference), references: vec![(leg.payer, reference)] }
    }
}

/// The event as a payment with one leg, if it has settled a [`NettedTrade::payment`]. It keeps the id of its terms.
#[must_use]
pub fn as_netted_payment(event: &SettlementEvent) -> Option<SettlementEvent> {
    let (EventKind::Settled, [first, second], [(giver, reference), ..]) =
        (event.kind, event.legs.as_slice(), event.references.as_slice())
    else {
        return None;
    };
    let quantity = match second.payer == first.payer {
        true => first.quantity.checked_add(second.quantity),
        false => first.quantity.checked_sub(second.quantity),
    };
    let leg = Leg { quantity: quantity.filter(|sum| sum.is_positive() && *giver == first.payer)?, ..*first };
    let terms = payment_terms(leg, reference);
    (terms.legs == event.legs && terms.nonce == event.nonce).then(|| SettlementEvent {
        kind: EventKind::Paid,
        legs: vec![leg],
        ..event.clone()
    })
}

/// Terms need two legs: all but one minor unit, and that unit. A single unit is two, with one in return. The nonce is the
/// complement of that of [`Terms::referenced`], so that no other terms are taken for a payment.
fn payment_terms(leg: Leg, reference: &SettlementReference) -> Terms {
    let unit = Leg { quantity: Quantity::new(1), ..leg };
    let legs = match leg.quantity.minor_units() {
        1 => [Leg { quantity: Quantity::new(2), ..leg }, Leg { payer: leg.receiver, receiver: leg.payer, ..unit }],
        units => [Leg { quantity: Quantity::new(units.saturating_sub(1)), ..leg }, unit],
    };
    let terms = Terms::referenced(legs.to_vec(), &leg.payer, reference);
    Terms { nonce: !terms.nonce, ..terms }
}

/// The ledger rejects a transaction without inputs and outputs. Where all legs cancel out, a party creates this grant to itself,
/// for an asset that is never issued, or revokes it if it exists.
pub(crate) fn marker_of(party: Party) -> Grant {
    let symbol = MARKER_SYMBOL.parse().expect("the constant is a symbol");
    Grant { asset: AssetType { issuer: party, symbol }, owner: party }
}
