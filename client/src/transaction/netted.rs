//! Netting: trades that settle together in one transaction, to which each party contributes only its net payment.
//!
//! Each trade appears as separate terms with its parties' references, so it has its own event. Among the signers, the
//! ledger checks only that funds are conserved, so each party must [check](check_netting) its own net change before it
//! signs. [`crate::strategy::settle_netted`] builds the transaction and runs these checks.
//!
//! An ordinary payment creates an output for its full amount, which is impossible if the receiver spends the funds in
//! the same transaction. A netted payment is therefore encoded as terms, which [`as_netted_payment`] decodes.

mod check;

use ledger::{AssetType, EventKind, Grant, Leg, Party, Quantity, SettlementEvent, SettlementReference, Terms};

pub use check::check_netting;

/// The asset symbol of a dummy grant. A netted transaction whose legs all cancel out creates or revokes this grant,
/// because the ledger rejects empty transactions. See [`netting_placeholder_grant`].
const PLACEHOLDER_SYMBOL: &str = "NETTING-MARKER";

/// A trade or payment within a netted transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NettedTrade {
    /// The terms that represent the trade on the ledger.
    pub terms: Terms,
    /// The parties' references for the trade, in the order in which events list them.
    pub references: Vec<(Party, SettlementReference)>,
}

impl NettedTrade {
    /// Creates a netted trade from terms with two or more legs.
    #[must_use]
    pub const fn swap(terms: Terms, references: Vec<(Party, SettlementReference)>) -> Self {
        Self { terms, references }
    }

    /// Creates a netted payment with its payer's reference. Further references may be appended, but the payer's must
    /// come first.
    #[must_use]
    pub fn payment(leg: Leg, reference: SettlementReference) -> Self {
        Self { terms: payment_terms(leg, &reference), references: vec![(leg.payer, reference)] }
    }
}

/// Converts an event that settled a [`NettedTrade::payment`] to a payment event with one leg and the same terms id.
/// Returns `None` for any other event.
#[must_use]
pub fn as_netted_payment(event: &SettlementEvent) -> Option<SettlementEvent> {
    let (EventKind::Settled, [first, second], [(reference_owner, reference), ..]) =
        (event.kind, event.legs.as_slice(), event.references.as_slice())
    else {
        return None;
    };
    let quantity = match second.payer == first.payer {
        true => first.quantity.checked_add(second.quantity),
        false => first.quantity.checked_sub(second.quantity),
    };
    let leg = Leg { quantity: quantity.filter(|sum| sum.is_positive() && *reference_owner == first.payer)?, ..*first };
    let terms = payment_terms(leg, reference);
    (terms.legs == event.legs && terms.nonce == event.nonce).then(|| SettlementEvent {
        kind: EventKind::Paid,
        legs: vec![leg],
        ..event.clone()
    })
}

/// Encodes a payment as terms. Terms need two legs, so the amount is split into one minor unit and the remainder. A
/// payment of one unit is encoded as two units paid and one returned. The nonce is the bitwise complement of the nonce
/// from [`Terms::referenced`], so that no other terms are mistaken for a payment.
fn payment_terms(leg: Leg, reference: &SettlementReference) -> Terms {
    let unit = Leg { quantity: Quantity::new(1), ..leg };
    let legs = match leg.quantity.minor_units() {
        1 => [Leg { quantity: Quantity::new(2), ..leg }, Leg { payer: leg.receiver, receiver: leg.payer, ..unit }],
        units => [Leg { quantity: Quantity::new(units.saturating_sub(1)), ..leg }, unit],
    };
    let terms = Terms::referenced(legs.to_vec(), &leg.payer, reference);
    Terms { nonce: !terms.nonce, ..terms }
}

/// Returns a placeholder grant from `party` to itself, for an asset that is never issued. The ledger rejects a
/// transaction without inputs and outputs, so when all legs cancel out, a party creates this grant, or revokes it if it
/// exists.
pub(crate) fn netting_placeholder_grant(party: Party) -> Grant {
    let symbol = PLACEHOLDER_SYMBOL.parse().expect("the constant is a symbol");
    Grant { asset: AssetType { issuer: party, symbol }, owner: party }
}
