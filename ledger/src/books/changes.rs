//! Attributes every balance change in a batch to exactly one settlement event. Events are inferred for changes that
//! have no reference or terms.

use std::collections::{BTreeMap, BTreeSet};

use injected_bugs::{InjectedBug, is_injected};

use super::balance::{AssetBalance, MinorUnits};
use super::hold::{is_hold_marker_balance, is_hold_marker_receiver};
use super::movement::{PartyEffect, PartyMovement};
use crate::effects::index_to_u16;
use crate::view::LiveOutput;
use crate::{AssetType, Contract, EventKind, Leg, LogTime, OutcomeRecord, Party, Quantity, Sequence, SettlementEvent};

/// Whether a settlement event was declared by its transaction or derived from balance changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventSource {
    /// The transaction declares the event explicitly, through a reference or terms.
    DeclaredByTransaction,
    /// A payment or issue without a reference, inferred from the parties' net changes.
    InferredFromBalances,
    /// The event is a redemption, which reduces the asset's supply. Its leg lists the holder as both payer and
    /// receiver.
    Redemption,
    /// A change to one party's balance that cannot be attributed to a counterparty. The event has no legs.
    UnattributedChange,
}

/// A change to a party's free or locked balance of one asset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BalanceChange {
    /// The party whose balance changes.
    pub party: Party,
    /// The asset whose balance changes.
    pub asset: AssetType,
    /// The amount of the change, which is negative for a debit.
    pub units: MinorUnits,
    /// The time until which the funds are locked, or `None` for free funds.
    pub locked_until: Option<LogTime>,
}

/// A settlement event with the balance changes that it caused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BalanceChangeEvent {
    /// The settlement event. Within a transaction, derived events are numbered after the explicitly declared events.
    pub event: SettlementEvent,
    /// Whether the event was declared by its transaction or derived from balance changes.
    pub source: EventSource,
    /// The parties that the event involves, in ascending order.
    pub parties: Vec<Party>,
    /// The balance changes that the event caused.
    pub changes: Vec<BalanceChange>,
}

impl EventSource {
    /// All variants of [`EventSource`].
    pub const ALL: [Self; 4] =
        [Self::DeclaredByTransaction, Self::InferredFromBalances, Self::Redemption, Self::UnattributedChange];

    /// Returns the event source's name in the wire format, such as `"inferred"`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::DeclaredByTransaction => "stated",
            Self::InferredFromBalances => "inferred",
            Self::Redemption => "redemption",
            Self::UnattributedChange => "other",
        }
    }
}

impl BalanceChange {
    /// Returns this change as free and locked amounts at time `now`. Funds whose lock has expired count as free.
    #[must_use]
    pub fn balance_change_at(&self, now: LogTime) -> AssetBalance {
        if self.locked_until > Some(now) {
            AssetBalance::from_locked(self.units)
        } else {
            AssetBalance::from_free(self.units)
        }
    }

    fn from_movement(party: Party, movement: &PartyMovement) -> impl Iterator<Item = Self> {
        let parts = [(movement.change.free, None), (movement.change.locked, movement.expires_at)];
        let nonzero_parts = parts.into_iter().filter(|(units, _)| *units != MinorUnits::ZERO);
        nonzero_parts.map(move |(units, locked_until)| Self { party, asset: movement.asset, units, locked_until })
    }
}

impl BalanceChangeEvent {
    /// Adds parties that the event concerns, such as the counterparties of a withdrawal.
    pub fn add_parties(&mut self, parties: impl IntoIterator<Item = Party>) {
        self.parties.extend(parties);
        self.parties.sort_unstable();
        self.parties.dedup();
    }

    /// Returns a copy of the event with only the watched parties and their balance changes.
    #[must_use]
    pub fn filter_parties(&self, is_watched: impl Fn(&Party) -> bool) -> Self {
        let parties = self.parties.iter().copied().filter(&is_watched).collect();
        let changes = self.changes.iter().copied().filter(|change| is_watched(&change.party)).collect();
        Self { event: self.event.clone(), source: self.source, parties, changes }
    }

    /// Removes a hold's marker from the changes, and the marker's receiver from the parties unless it has other changes.
    pub fn hide_hold_marker(&mut self) {
        self.changes.retain(|change| !is_hold_marker_balance(&change.party, &change.asset));
        let has_change = |party: &Party| self.changes.iter().any(|change| change.party == *party);
        self.parties.retain(|party| !is_hold_marker_receiver(party) || has_change(party));
    }

    fn new(event: SettlementEvent, source: EventSource, changes: Vec<BalanceChange>) -> Self {
        let parties = event.parties().chain(changes.iter().map(|change| change.party)).collect();
        let mut new = Self { event, source, parties, changes };
        new.add_parties([]);
        new
    }
}

/// Returns all events of a batch with their balance changes, in log order. `created` lists the new outputs that the
/// batch left unspent, and `stated` lists the events that its transactions declare explicitly.
pub fn derive_change_events(
    records: &[OutcomeRecord],
    created: &[LiveOutput],
    consumed: impl IntoIterator<Item = (LiveOutput, Sequence)>,
    stated: &[SettlementEvent],
) -> Vec<BalanceChangeEvent> {
    let mut transactions: BTreeMap<_, _> =
        records.iter().map(|record| (record.sequence, TransactionEffect::default())).collect();
    let mut add = |sequence, output: &LiveOutput, is_created| {
        transactions.entry(sequence).and_modify(|effect| effect.add_output(&output.contract, is_created));
    };
    created.iter().for_each(|output| add(output.place.sequence, output, true));
    for (output, spender) in consumed {
        add(output.place.sequence, &output, true);
        add(spender, &output, false);
    }
    for event in stated {
        transactions.entry(event.sequence).and_modify(|effect| effect.declared_events.push(event));
    }
    let mut events = Vec::<BalanceChangeEvent>::with_capacity(stated.len());
    for event in records.iter().zip(transactions.into_values()).flat_map(|(record, effect)| effect.into_events(record))
    {
        match events.last_mut().filter(|payment| is_reference_for_redemption(payment, &event)) {
            Some(payment) => {
                payment.source = EventSource::Redemption;
                payment.changes.extend(event.changes);
            }
            None => events.push(event),
        }
    }
    events
}

/// Whether `payment` exists only to attach a reference to the redemption `next`. A redemption cannot carry a reference,
/// so the issuer first pays itself with the reference and then redeems that amount in the next transaction.
fn is_reference_for_redemption(payment: &BalanceChangeEvent, next: &BalanceChangeEvent) -> bool {
    (payment.source, payment.event.kind, next.source)
        == (EventSource::DeclaredByTransaction, EventKind::Paid, EventSource::Redemption)
        && payment.event.sequence.plus(1) == next.event.sequence
        && payment.event.legs == next.event.legs
}

#[derive(Default)]
struct TransactionEffect<'a> {
    /// For each party, the effect on its outputs and the events that involve it.
    effects_by_party: BTreeMap<Party, (PartyEffect, Vec<&'a SettlementEvent>)>,
    declared_events: Vec<&'a SettlementEvent>,
    /// The assets for which payments must not be inferred from balance changes. An asset is excluded if one of its
    /// allocations is refundable to someone other than the payer. That looks like a payment, but the allocation may
    /// settle instead of being refunded.
    assets_excluded_from_inference: BTreeSet<AssetType>,
}

impl TransactionEffect<'_> {
    fn add_output(&mut self, contract: &Contract, is_created: bool) {
        self.effects_by_party.entry(contract.holder()).or_default().0.add_output(contract, is_created);
        if matches!(contract, Contract::Allocation(locked) if locked.payer != locked.return_to) {
            self.assets_excluded_from_inference.insert(contract.asset());
        }
    }

    fn into_events(mut self, record: &OutcomeRecord) -> Vec<BalanceChangeEvent> {
        let mut events = Vec::with_capacity(self.declared_events.len());
        for stated in self.declared_events {
            let event = BalanceChangeEvent::new(stated.clone(), EventSource::DeclaredByTransaction, Vec::new());
            event.parties.iter().for_each(|party| self.effects_by_party.entry(*party).or_default().1.push(stated));
            events.push(event);
        }
        let mut unexplained_changes = BTreeMap::<AssetType, Vec<BalanceChange>>::new();
        for (party, (effect, party_items)) in self.effects_by_party {
            let contents: Vec<_> =
                party_items.iter().map(|event| (event.kind, event.terms, event.legs.as_slice())).collect();
            for movement in effect.into_movements(&party, &contents, true) {
                let event = movement
                    .event_and_leg_index
                    .and_then(|(index, _)| events.get_mut(usize::from(party_items.get(index)?.number)));
                event
                    .map_or_else(|| unexplained_changes.entry(movement.asset).or_default(), |event| &mut event.changes)
                    .extend(BalanceChange::from_movement(party, &movement));
            }
        }
        for (asset, changes) in
            unexplained_changes.into_iter().filter(|_| !is_injected(InjectedBug::ChangeWithoutEvent))
        {
            let unattributed_events = || {
                let by_party = changes.chunk_by(|one, next| one.party == next.party);
                by_party
                    .map(|party_items| (EventSource::UnattributedChange, EventKind::Paid, None, party_items.to_vec()))
                    .collect()
            };
            for (source, kind, leg, changes) in infer_events(&changes)
                .filter(|_| !self.assets_excluded_from_inference.contains(&asset))
                .unwrap_or_else(unattributed_events)
            {
                let blank = SettlementEvent::without_details(record.transaction, record.sequence, kind);
                let event = SettlementEvent { number: index_to_u16(events.len()), legs: Vec::from_iter(leg), ..blank };
                events.push(BalanceChangeEvent::new(event, source, changes));
            }
        }
        events
    }
}

type DerivedEvent = (EventSource, EventKind, Option<Leg>, Vec<BalanceChange>);

/// Interprets the net changes of one asset as issues, as redemptions, or as payments by a single party. Assets are
/// conserved, so the net total equals the change in supply.
fn infer_events(changes: &[BalanceChange]) -> Option<Vec<DerivedEvent>> {
    let (gains, losses): (Vec<BalanceChange>, Vec<BalanceChange>) =
        changes.iter().partition(|it| it.units > MinorUnits::ZERO);
    let derive = |source, kind, payer, change: &BalanceChange, changes| {
        let quantity = Quantity::new(change.units.to_i128()?.checked_abs()?);
        Some((source, kind, Some(Leg { payer, receiver: change.party, asset: change.asset, quantity }), changes))
    };
    match losses.as_slice() {
        [] => gains
            .iter()
            .map(|it| derive(EventSource::InferredFromBalances, EventKind::Issued, it.asset.issuer, it, vec![*it]))
            .collect(),
        _ if gains.is_empty() => {
            losses.iter().map(|it| derive(EventSource::Redemption, EventKind::Paid, it.party, it, vec![*it])).collect()
        }
        [loss] if gains.iter().fold(loss.units, |sum, it| sum + it.units) == MinorUnits::ZERO => {
            let debit_and_credit = |gain: &BalanceChange| vec![BalanceChange { units: -gain.units, ..*loss }, *gain];
            gains
                .iter()
                .map(|it| {
                    derive(EventSource::InferredFromBalances, EventKind::Paid, loss.party, it, debit_and_credit(it))
                })
                .collect()
        }
        _ => None,
    }
}
