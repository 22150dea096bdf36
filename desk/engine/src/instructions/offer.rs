//! Offers, which are on-ledger proposals that a seller makes to a buyer at another desk.

use ledger::{Allocation, Leg, LogTime, Origin, Party, Quantity, SettlementReference, Terms};

use super::matching::{TradeSide, reference_hash, sort_security_before_cash};
use crate::model::record::{OfferReference, SettlementRecord};

/// An open proposal in which one side of a trade has locked its leg: the offer of a queued trade, or a plain proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Offer {
    pub(super) terms: Terms,
    pub(super) allocation: (Origin, Allocation),
    /// The proposer's own reference.
    pub(super) reference: SettlementReference,
    pub(super) side: TradeSide,
}

impl Offer {
    pub(super) fn from_record(record: &SettlementRecord, now: LogTime) -> Option<Self> {
        let [security, cash] = sort_security_before_cash(record.legs.as_slice().try_into().ok()?);
        let locked_for = |leg: Leg| {
            let is_locked_by_payer = |locked_allocation: &Allocation| {
                [locked_allocation.payer, locked_allocation.return_to] == [leg.payer; 2]
                    && record.legs.get(usize::from(locked_allocation.leg)) == Some(&leg)
                    && locked_allocation.expires_at > now
            };
            record.allocations.iter().rfind(|(_, locked_allocation)| is_locked_by_payer(locked_allocation)).copied()
        };
        let locked_allocation = locked_for(security).or_else(|| locked_for(cash))?;
        let proposer = locked_allocation.1.payer;
        let (reference, date, common_reference_hash) =
            match OfferReference::from_record(record).filter(|(party, _)| *party == proposer) {
                Some((_, offer)) => (offer.seller_reference.parse().ok()?, offer.date, offer.common_reference_hash),
                None => (record.references.iter().find(|(party, ..)| *party == proposer)?.1.clone(), None, None),
            };
        let (own_reference_hash, is_buyer) = (reference_hash(&reference), proposer != security.payer);
        let side = TradeSide {
            is_buyer,
            security,
            cash,
            cash_tolerance: Quantity::ZERO,
            date,
            own_reference_hash,
            common_reference_hash,
        };
        let terms = Terms { legs: record.legs.clone(), nonce: record.nonce };
        let is_trade = [cash.payer, cash.receiver] == [security.receiver, security.payer];
        is_trade.then_some(Self { terms, allocation: locked_allocation, reference, side })
    }

    /// Returns the leg that the accepting party pays.
    pub(super) const fn acceptor_leg(&self) -> Leg {
        if self.side.is_buyer { self.side.security } else { self.side.cash }
    }
}

/// Whether `party` has funds in escrow for the settlement in `record`.
pub(super) fn has_funds_locked_by(record: &SettlementRecord, party: &Party) -> bool {
    record.allocations.iter().any(|(_, locked)| locked.payer == *party)
}
