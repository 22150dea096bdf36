//! The reference model for desk simulations: a list of every settlement event in one history of the ledger, which is
//! never pruned.

use std::collections::{BTreeMap, BTreeSet};

use desk_engine::SettlementStatus;
use ledger::{
    AssetType, Body, Contract, EventKind, Intent, Leg, Limits, Note, Party, SettlementEvent, SettlementReference,
    TermsId, TransactionId,
};
use state::BatchRecord;

use super::orders::{DecimalAmount, FirmOrder, MINOR_UNITS_PER_UNIT, Trader, asset, order_number};

/// The total amount of each asset, in minor units.
pub(super) type AssetTotals = BTreeMap<AssetType, i128>;

/// A ledger event that belongs to a firm's order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Booking {
    pub(super) order_number: u64,
    pub(super) batch: u64,
    /// The event's cursor, as desks report it in the `position` field.
    pub(super) position: u64,
    pub(super) transaction: TransactionId,
    pub(super) kind: EventKind,
    pub(super) terms: Option<TermsId>,
    pub(super) legs: Vec<Leg>,
    /// The parties whose settlement references appear in this event. A swap lists both parties, with the submitter
    /// first.
    pub(super) reference_owners: Vec<Party>,
}

impl Booking {
    pub(super) const fn status(&self) -> SettlementStatus {
        match self.kind {
            EventKind::Paid | EventKind::Issued | EventKind::Settled => SettlementStatus::Settled,
            EventKind::Proposed => SettlementStatus::Open,
            EventKind::Rejected => SettlementStatus::Rejected,
            EventKind::Withdrawn => SettlementStatus::Withdrawn,
            EventKind::Expired => SettlementStatus::Expired,
        }
    }

    pub(super) fn moves_money(&self) -> bool {
        self.status() == SettlementStatus::Settled
    }

    pub(super) fn involves(&self, trader: Trader) -> bool {
        self.legs.iter().any(|leg| [leg.payer, leg.receiver].contains(&trader.party()))
    }

    pub(super) fn uses_reference_of(&self, trader: Trader) -> bool {
        self.reference_owners.contains(&trader.party())
    }

    /// Whether `self` and `other` are events of the same payment or proposal.
    pub(super) fn is_same_settlement(&self, other: &Self) -> bool {
        self.terms == other.terms && (self.terms.is_some() || self.position == other.position)
    }
}

impl std::fmt::Display for Booking {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "order {} {} in batch {} at {}", self.order_number, self.kind.name(), self.batch, self.position)
    }
}

/// The reference model of one ledger history. After a restore, it starts with the events that the backup contained.
#[derive(Debug, Default)]
pub(super) struct BookingModel {
    /// The number of the last batch that was added.
    pub(super) last_batch: u64,
    pub(super) bookings: Vec<Booking>,
    described_assets: BTreeSet<AssetType>,
    /// For each asset, the factor that converts an amount without a decimal point to minor units. The asset's first
    /// issuance or grant fixes the factor.
    integer_scales: BTreeMap<AssetType, i128>,
    /// The references of all settled payments, issuances and swaps. If an event has several references, only the first
    /// is recorded.
    pub(super) settled_references: Vec<SettlementReference>,
    /// Descriptions of the ledger events that do not belong to any firm's order.
    pub(super) unexplained_events: Vec<String>,
}

impl BookingModel {
    pub(super) fn add_batch(&mut self, batch: &BatchRecord) {
        self.last_batch = batch.head.batch;
        for (record, transaction) in batch.records.iter().zip(batch.transactions(&Limits::V1).unwrap_or_default()) {
            if record.outcome.is_committed() {
                self.record_asset_use(&transaction.transaction().body);
            }
            record.events(&transaction).into_iter().for_each(|event| self.add_event(event));
        }
    }

    fn record_asset_use(&mut self, body: &Body) {
        if let Intent::Movements(movements) = &body.intent {
            let granted = movements.outputs.iter().filter_map(|output| match output {
                Contract::Grant(grant) => Some(grant.asset),
                Contract::Position(_) | Contract::Allocation(_) => None,
            });
            for asset in granted.chain(movements.supply.iter().map(|change| change.asset)) {
                self.integer_scales.insert(asset, self.integer_scale(&asset));
            }
        }
        for note in &body.notes {
            if let Note::Description(description) = note {
                self.described_assets.insert(description.asset);
            }
        }
    }

    fn add_event(&mut self, event: SettlementEvent) {
        if is_desk_marker(&event) {
            return;
        }
        let first = event.references.first().filter(|_| event.kind != EventKind::Proposed);
        self.settled_references.extend(first.map(|(_, reference)| reference.clone()));
        let proposal = self.bookings.iter().find(|earlier| event.terms.is_some() && earlier.terms == event.terms);
        let referenced_order = event.references.first().and_then(|(_, reference)| order_number(reference.as_str()));
        let Some(order) = referenced_order.or(proposal.map(|proposal| proposal.order_number)) else {
            return self.unexplained_events.push(format!("{event:?}"));
        };
        let legs = proposal.map_or(event.legs, |proposal| proposal.legs.clone());
        self.bookings.push(Booking {
            order_number: order,
            batch: self.last_batch,
            position: (event.sequence.get() << 16) | u64::from(event.number),
            transaction: event.transaction,
            kind: event.kind,
            terms: event.terms,
            legs,
            reference_owners: event.references.iter().map(|(party, _)| *party).collect(),
        });
    }

    fn integer_scale(&self, asset: &AssetType) -> i128 {
        let current_scale = if self.described_assets.contains(asset) { MINOR_UNITS_PER_UNIT } else { 1 };
        self.integer_scales.get(asset).copied().unwrap_or(current_scale)
    }

    /// Converts an amount from a firm's notation to minor units, using the asset's decimals in this ledger history.
    pub(super) fn minor_units(&self, amount: DecimalAmount) -> i128 {
        amount.minor_units(self.integer_scale(&asset(amount.symbol)))
    }

    /// Whether `legs` have exactly the parties, assets and amounts that `order` specifies.
    pub(super) fn legs_match_order(&self, legs: &[Leg], order: &FirmOrder) -> bool {
        let expected_leg = |payer: Trader, receiver: Trader, amount: DecimalAmount| {
            (payer.party(), receiver.party(), asset(amount.symbol), self.minor_units(amount))
        };
        let mut expected_legs = BTreeSet::from([expected_leg(order.party, order.counterparty, order.deliver_amount)]);
        expected_legs
            .extend(order.receive_amount.map(|receive| expected_leg(order.counterparty, order.party, receive)));
        let booked = legs.iter().map(|leg| (leg.payer, leg.receiver, leg.asset, leg.quantity.minor_units()));
        legs.len() == expected_legs.len() && booked.collect::<BTreeSet<_>>() == expected_legs
    }

    /// Returns the ledger events of the order numbered `order`, up to and including `batch`.
    pub(super) fn order_bookings(&self, order: u64, batch: u64) -> impl Iterator<Item = &Booking> {
        self.bookings.iter().filter(move |booking| booking.order_number == order && booking.batch <= batch)
    }

    /// Returns the latest event of each of an order's settlements, as of `batch`. A trade has two settlements if both
    /// sides propose.
    pub(super) fn latest_order_bookings(&self, order: u64, batch: u64) -> Vec<&Booking> {
        let mut last: Vec<&Booking> = Vec::new();
        for booking in self.order_bookings(order, batch) {
            last.retain(|earlier| earlier.moves_money() || !earlier.is_same_settlement(booking));
            last.push(booking);
        }
        last
    }

    /// Returns the latest event of every settlement, as of `batch`.
    pub(super) fn settlements(&self, batch: u64) -> Vec<&Booking> {
        let orders: BTreeSet<u64> = self.bookings.iter().map(|booking| booking.order_number).collect();
        orders.into_iter().flat_map(|order| self.latest_order_bookings(order, batch)).collect()
    }

    /// Returns a party's balances, including locked funds, after the event at `position`.
    pub(super) fn holdings(&self, trader: Trader, position: u64) -> AssetTotals {
        let mut sums = AssetTotals::new();
        let moved = self.bookings.iter().filter(|booking| booking.position <= position && booking.moves_money());
        for leg in moved.flat_map(|booking| &booking.legs) {
            let sign = i128::from(leg.receiver == trader.party()) - i128::from(leg.payer == trader.party());
            *sums.entry(leg.asset).or_default() += sign * leg.quantity.minor_units();
        }
        sums
    }
}

/// Whether an event is a marker, which desks write to the ledger to coordinate with each other.
pub(super) fn is_desk_marker(event: &SettlementEvent) -> bool {
    event.legs.first().is_some_and(|leg| leg.asset.symbol.as_str() == "seriatim.marker")
}
