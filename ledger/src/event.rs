//! Events: what a committed transaction did, in business terms.
//!
//! Events are derived from transactions, and nodes neither hash nor store them. A payment without a reference is not
//! declared in its transaction, so nodes infer it from the parties' net changes.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::contract::{Allocation, Contract};
use crate::controls::{Force, is_forced_payment};
use crate::effects::index_to_u16;
use crate::identifier::{Party, TermsId, TransactionId};
use crate::note::{Note, ReferenceTarget, SettlementReference};
use crate::outcome::OutcomeRecord;
use crate::quantity::Sequence;
use crate::terms::{Leg, Terms};
use crate::transaction::{Body, Command, Intent, Movements, Origin, ReceivedTransaction, TermsAction, Unlock};

/// The kind of a settlement event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub enum EventKind {
    /// A payment was made.
    Paid,
    /// An issuer created new supply and paid it to a party.
    Issued,
    /// Terms were proposed, and funds were locked in allocations for them.
    Proposed,
    /// The terms settled, so all of their legs were paid.
    Settled,
    /// A party rejected the terms, and their allocations were refunded.
    Rejected,
    /// A payer withdrew its allocation, and the locked funds were refunded.
    Withdrawn,
    /// An allocation was refunded after it had expired.
    Expired,
}

impl EventKind {
    /// All event kinds.
    pub const ALL: [Self; 7] =
        [Self::Paid, Self::Issued, Self::Proposed, Self::Settled, Self::Rejected, Self::Withdrawn, Self::Expired];

    /// Returns the kind's lowercase name, such as `"paid"`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Paid => "paid",
            Self::Issued => "issued",
            Self::Proposed => "proposed",
            Self::Settled => "settled",
            Self::Rejected => "rejected",
            Self::Withdrawn => "withdrawn",
            Self::Expired => "expired",
        }
    }
}

/// The effect of a committed transaction on one set of terms or one payment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SettlementEvent {
    /// The id of the transaction that caused the event.
    pub transaction: TransactionId,
    /// The transaction's log position.
    pub sequence: Sequence,
    /// The event's zero-based index within its transaction.
    pub number: u16,
    /// The kind of event.
    pub kind: EventKind,
    /// The id of the terms that the event concerns, or `None` for a payment.
    pub terms: Option<TermsId>,
    /// The payment, or the legs of the terms. Empty for a withdrawal or expiry, whose transaction does not include the
    /// terms.
    pub legs: Vec<Leg>,
    /// The nonce of the event's terms. It is meaningful only if the event has terms and `legs` is not empty.
    pub nonce: u64,
    /// The allocations that were locked or returned.
    pub allocations: Vec<(Origin, Allocation)>,
    /// The references that the transaction attached to the payment or terms, each with the party that owns it.
    pub references: Vec<(Party, SettlementReference)>,
}

impl SettlementEvent {
    /// Returns the events that a transaction produces if it commits at log position `sequence`. Events for its terms
    /// come first, then payments in note order, then refunds.
    #[must_use]
    pub fn of(transaction: TransactionId, sequence: Sequence, body: &Body) -> Vec<Self> {
        let blank = |kind| Self::without_details(transaction, sequence, kind);
        let terms_event = |kind, terms: &Terms| Self {
            terms: Some(terms.id()),
            legs: terms.legs.clone(),
            nonce: terms.nonce,
            ..blank(kind)
        };
        let mut events: Vec<Self> = match &body.intent {
            Intent::Movements(movements) => movements
                .terms
                .iter()
                .map(|entry| terms_event(event_kind_for_action(entry.action), &entry.terms))
                .collect(),
            Intent::Command(Command::Settle { terms }) => vec![terms_event(EventKind::Settled, terms)],
            Intent::Command(Command::Transfer { .. }) => Vec::new(),
        };
        for note in &body.notes {
            let Note::Reference { party, reference, target } = note else { continue };
            let reference = (*party, reference.clone());
            match *target {
                ReferenceTarget::Terms(entry) => {
                    events
                        .get_mut(usize::from(entry))
                        .into_iter()
                        .for_each(|event| event.references.push(reference.clone()));
                }
                ReferenceTarget::Payment(output) => {
                    events.extend(payment_kind_and_leg(body, *party, output).map(|(kind, leg)| Self {
                        legs: vec![leg],
                        references: vec![reference],
                        ..blank(kind)
                    }))
                }
            }
        }
        if let Intent::Movements(movements) = &body.intent {
            let to_index_entry = |(index, event): (usize, &Self)| Some(((event.terms?, event.kind), index));
            let mut event_indices: BTreeMap<_, _> = events.iter().enumerate().filter_map(to_index_entry).collect();
            for (kind, origin, locked) in locked_and_refunded_allocations(transaction, movements) {
                let index = *event_indices.entry((locked.terms, kind)).or_insert_with(|| {
                    let index = events.len();
                    events.push(Self { terms: Some(locked.terms), ..blank(kind) });
                    index
                });
                events.get_mut(index).into_iter().for_each(|event| event.allocations.push((origin, locked)));
            }
        }
        events.iter_mut().enumerate().for_each(|(number, event)| event.number = index_to_u16(number));
        events
    }

    pub(crate) const fn without_details(transaction: TransactionId, sequence: Sequence, kind: EventKind) -> Self {
        Self {
            transaction,
            sequence,
            number: 0,
            kind,
            terms: None,
            legs: Vec::new(),
            nonce: 0,
            allocations: Vec::new(),
            references: Vec::new(),
        }
    }

    /// Returns the payers and receivers of the event's legs, the payers of its allocations and the issuer that forced
    /// it, possibly with duplicates.
    pub fn parties(&self) -> impl Iterator<Item = Party> {
        let leg_parties = self.legs.iter().flat_map(|leg| [leg.payer, leg.receiver]);
        let issuer = self.legs.first().filter(|_| self.is_forced()).map(|leg| leg.asset.issuer);
        leg_parties.chain(self.allocations.iter().map(|(_, locked)| locked.payer)).chain(issuer)
    }

    /// Whether the event is a payment that the asset's issuer and its controller made from a holder's funds.
    #[doc(hidden)]
    #[must_use]
    pub fn is_forced(&self) -> bool {
        (self.kind, self.terms) == (EventKind::Paid, None)
            && is_forced_payment(&self.legs, self.references.iter().map(|(owner, _)| owner))
    }

    /// Whether `party` attached `reference` to this event.
    #[must_use]
    pub fn has_reference(&self, party: &Party, reference: &SettlementReference) -> bool {
        self.references.iter().any(|(author, given)| author == party && given == reference)
    }
}

impl OutcomeRecord {
    /// Returns the settlement events of this record's transaction. The list is empty if the transaction was rejected,
    /// or if `transaction` does not match the record.
    #[must_use]
    pub fn events(&self, transaction: &ReceivedTransaction) -> Vec<SettlementEvent> {
        if !self.outcome.is_committed() || transaction.id() != self.transaction {
            return Vec::new();
        }
        SettlementEvent::of(self.transaction, self.sequence, &transaction.transaction().body)
    }
}

const fn event_kind_for_action(action: TermsAction) -> EventKind {
    match action {
        TermsAction::Propose => EventKind::Proposed,
        TermsAction::Settle => EventKind::Settled,
        TermsAction::Reject => EventKind::Rejected,
    }
}

/// Returns the event kind and leg of a payment to which `payer` attached a reference. In a forced transfer, the
/// holder pays instead.
fn payment_kind_and_leg(body: &Body, payer: Party, output: u16) -> Option<(EventKind, Leg)> {
    if let Some(Force::Transfer(leg)) = Force::of(body) {
        return Some((EventKind::Paid, leg));
    }
    match &body.intent {
        Intent::Movements(movements) => {
            let Contract::Position(position) = movements.outputs.get(usize::from(output))? else { return None };
            let mut issuances = movements.supply.iter().filter(|change| change.quantity.is_positive());
            let is_issued = position.asset.issuer == payer && issuances.any(|change| change.asset == position.asset);
            let kind = if is_issued { EventKind::Issued } else { EventKind::Paid };
            Some((kind, Leg { payer, receiver: position.owner, asset: position.asset, quantity: position.quantity }))
        }
        Intent::Command(Command::Transfer { asset, to, quantity, .. }) => {
            Some((EventKind::Paid, Leg { payer, receiver: *to, asset: *asset, quantity: *quantity }))
        }
        Intent::Command(Command::Settle { .. }) => None,
    }
}

/// The allocations that a transaction locks or returns.
fn locked_and_refunded_allocations(
    transaction: TransactionId,
    movements: &Movements,
) -> impl Iterator<Item = (EventKind, Origin, Allocation)> {
    let locked = movements.outputs.iter().enumerate().filter_map(move |(position, output)| {
        let Contract::Allocation(locked) = output else { return None };
        Some((EventKind::Proposed, Origin { transaction, index: index_to_u16(position) }, *locked))
    });
    let refunded_allocations = movements.inputs.iter().filter_map(|input| {
        let Contract::Allocation(locked) = input.contract else { return None };
        let kind = match input.unlock {
            Unlock::Reject => EventKind::Rejected,
            Unlock::Withdraw => EventKind::Withdrawn,
            Unlock::Expire => EventKind::Expired,
            Unlock::Owner | Unlock::Settle => return None,
        };
        Some((kind, input.origin, locked))
    });
    locked.chain(refunded_allocations)
}
