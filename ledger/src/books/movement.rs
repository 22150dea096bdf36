//! Attributes a transaction's effect on one party's outputs to the transaction's events.

use std::collections::BTreeMap;

use super::balance::{AssetBalance, AssetBalances, MinorUnits, add_to_balance};
use super::hold::{payment_leg_of_hold, without_hold_marker_leg};
use crate::{Allocation, AssetType, Contract, EventKind, Leg, LogTime, Party, TermsId};

/// An event's kind, terms and legs.
pub type EventContent<'a> = (EventKind, Option<TermsId>, &'a [Leg]);

/// Why a balance has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MovementCause {
    /// A payment with a reference, or a captured hold.
    Payment,
    /// An issuance of new supply that has a reference.
    Issue,
    /// A leg of settled terms.
    Swap,
    /// Funds were locked in an allocation for proposed terms.
    Lock,
    /// Locked funds were returned.
    Unlock,
    /// The part of the transaction's effect that no event accounts for.
    Unexplained,
}

/// One change of a party's balance.
#[derive(Debug, Clone, Copy)]
pub struct PartyMovement {
    /// The reason for the balance change.
    pub cause: MovementCause,
    /// The asset that moved.
    pub asset: AssetType,
    /// The signed amounts that are added to the balance.
    pub change: AssetBalance,
    /// The expiry of the allocation, if locked funds change.
    pub expires_at: Option<LogTime>,
    /// The event index and leg index to which the movement is attributed, if any.
    pub event_and_leg_index: Option<(usize, usize)>,
}

/// The net effect of one transaction on one party's outputs.
#[derive(Debug, Default)]
pub struct PartyEffect {
    balance_changes: AssetBalances,
    created_allocations: Vec<Allocation>,
    consumed_allocations: Vec<Allocation>,
}

impl PartyEffect {
    /// Adds an output that was created or consumed.
    pub fn add_output(&mut self, contract: &Contract, is_created: bool) {
        let value = match contract {
            Contract::Position(position) => AssetBalance::from_free(position.quantity.into()),
            Contract::Allocation(allocation) => {
                if is_created { &mut self.created_allocations } else { &mut self.consumed_allocations }
                    .push(*allocation);
                AssetBalance::from_locked(allocation.quantity.into())
            }
            Contract::Grant(_) => return,
        };
        add_to_balance(&mut self.balance_changes, contract.asset(), if is_created { value } else { -value });
    }

    /// Splits the party's net balance change into individual movements, each with a cause. `events` lists the known
    /// events that involve `party`.
    #[must_use]
    pub fn into_movements(
        mut self,
        party: &Party,
        events: &[EventContent<'_>],
        has_all_events: bool,
    ) -> Vec<PartyMovement> {
        let by_terms: BTreeMap<_, _> =
            events.iter().enumerate().filter_map(|(index, (_, terms, _))| Some(((*terms)?, index))).collect();
        let allocation_movement = |cause, funds: &Allocation| {
            let units = MinorUnits::from(funds.quantity);
            let lock = AssetBalance { free: -units, locked: units };
            let change = if cause == MovementCause::Lock { lock } else { -lock };
            let leg = by_terms.get(&funds.terms).map(|event| (*event, funds.leg.into()));
            PartyMovement {
                cause,
                asset: funds.asset,
                change,
                expires_at: Some(funds.expires_at),
                event_and_leg_index: leg,
            }
        };
        let mut movements: Vec<_> =
            self.created_allocations.iter().map(|funds| allocation_movement(MovementCause::Lock, funds)).collect();
        for (index, event) in events.iter().enumerate() {
            self.add_leg_movements(index, *event, party, &mut movements);
        }
        // Report a consumed allocation that funded no leg as a refund only if its event is known or `events` is
        // complete. Otherwise the allocation may have settled in an event that is missing.
        let refunded_allocations =
            self.consumed_allocations.iter().filter(|funds| has_all_events || by_terms.contains_key(&funds.terms));
        movements.extend(refunded_allocations.map(|funds| allocation_movement(MovementCause::Unlock, funds)));
        movements
            .iter()
            .for_each(|movement| add_to_balance(&mut self.balance_changes, movement.asset, -movement.change));
        let to_unexplained_movement = |(asset, change)| PartyMovement {
            cause: MovementCause::Unexplained,
            asset,
            change,
            expires_at: None,
            event_and_leg_index: None,
        };
        movements.extend(self.balance_changes.into_iter().map(to_unexplained_movement));
        movements
    }

    /// Appends a balance movement for each leg of the event that `party` paid or received. If an allocation funded the
    /// leg, removes it from `consumed_allocations`.
    fn add_leg_movements(
        &mut self,
        index: usize,
        (kind, terms, legs): EventContent<'_>,
        party: &Party,
        movements: &mut Vec<PartyMovement>,
    ) {
        let cause = match kind {
            EventKind::Paid => MovementCause::Payment,
            EventKind::Issued => MovementCause::Issue,
            EventKind::Settled if payment_leg_of_hold(legs).is_some() => MovementCause::Payment,
            EventKind::Settled => MovementCause::Swap,
            EventKind::Proposed | EventKind::Rejected | EventKind::Withdrawn | EventKind::Expired => return,
        };
        for (leg_index, leg) in legs.iter().enumerate() {
            let units = MinorUnits::from(leg.quantity);
            let leg_movement = |change, expires_at| PartyMovement {
                cause,
                asset: leg.asset,
                change,
                expires_at,
                event_and_leg_index: Some((index, leg_index)),
            };
            let is_issued = cause == MovementCause::Issue || leg_index >= without_hold_marker_leg(legs).len();
            if leg.payer == *party && !is_issued {
                let funds_leg = |funds: &Allocation| Some(funds.terms) == terms && usize::from(funds.leg) == leg_index;
                movements.push(
                    match self
                        .consumed_allocations
                        .iter()
                        .position(funds_leg)
                        .map(|at| self.consumed_allocations.remove(at))
                    {
                        Some(funds) => leg_movement(AssetBalance::from_locked(-units), Some(funds.expires_at)),
                        None => leg_movement(AssetBalance::from_free(-units), None),
                    },
                );
            }
            if leg.receiver == *party {
                movements.push(leg_movement(AssetBalance::from_free(units), None));
            }
        }
    }
}
