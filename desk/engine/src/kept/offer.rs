//! Offers: how the seller of a trade reaches a buyer at another desk.
//!
//! A proposal uses up its reference, even if it is withdrawn. So an offer has a derived one, which also tells the buyer's desk the
//! date and the link of the common reference: `S-1 (offer 2, 2027-03-31, #9f86d081884c7d65)`. Its terms are those of the seller's own
//! reference, and the ledger lets terms settle once.

use ledger::{Allocation, EventKind, Leg, LogTime, Origin, Party, Quantity, SettlementReference, Terms};
use proto::Problem;

use super::calendar::SettlementDate;
use super::entry::KeptEntry;
use super::matching::{Side, link_of, security_and_cash};
use crate::error::parsed;
use crate::record::SettlementRecord;

/// The longest reference of a trade, in bytes. The rest is for what an offer adds.
pub(super) const TRADE_REFERENCE_BYTES_MAX: usize = 88;
const MARK: &str = " (offer ";

/// What the reference of an offer says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OfferReference<'a> {
    /// The seller's own reference.
    pub(crate) own: &'a str,
    pub(super) number: u32,
    pub(super) date: Option<SettlementDate>,
    pub(super) common: Option<u64>,
}

impl<'a> OfferReference<'a> {
    /// The offers with one date and one common reference are numbered from 1 without a hole, so that the ledger can be asked for all.
    pub(super) fn before_first(entry: &'a KeptEntry) -> Self {
        let (date, common) = (entry.details.date, entry.details.common_reference.as_ref().map(link_of));
        Self { own: entry.reference.as_str(), number: 0, date, common }
    }

    /// Becomes the next offer, and returns its reference.
    pub(super) fn advance(&mut self) -> Result<SettlementReference, Problem> {
        self.number = self.number.wrapping_add(1);
        parsed("reference", &self.text())
    }

    pub(super) fn text(&self) -> String {
        let date = self.date.map(|date| format!(", {date}")).unwrap_or_default();
        let common = self.common.map(|link| format!(", #{link:016x}")).unwrap_or_default();
        format!("{}{MARK}{}{date}{common})", self.own, self.number)
    }

    pub(crate) fn read(text: &'a str) -> Option<Self> {
        let (own, rest) = text.strip_suffix(')')?.rsplit_once(MARK)?;
        let parts = || rest.split(", ");
        let common = parts().find_map(|part| u64::from_str_radix(part.strip_prefix('#')?, 16).ok());
        let date = parts().find_map(|part| part.parse().ok());
        Some(Self { own, number: parts().next()?.parse().ok()?, date, common }).filter(|read| read.text() == text)
    }

    /// The last offer that has proposed a settlement, with its seller.
    pub(crate) fn of(record: &'a SettlementRecord) -> Option<(Party, Self)> {
        record.references.iter().rev().find_map(|(party, reference, kind)| {
            let offer = Self::read(reference.as_str()).filter(|_| *kind == EventKind::Proposed)?;
            let nonce = Terms::referenced(Vec::new(), party, &offer.own.parse().ok()?).nonce;
            (nonce == record.nonce).then_some((*party, offer))
        })
    }

    /// The seller's own reference for a settlement that it has offered.
    pub(crate) fn own_of(record: &'a SettlementRecord) -> Option<(Party, SettlementReference)> {
        let (seller, offer) = Self::of(record)?;
        Some((seller, offer.own.parse().ok()?))
    }
}

/// An open proposal in which one side of a trade has locked its leg: the offer of a kept trade, or a plain proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Offer {
    pub(super) terms: Terms,
    pub(super) locked: (Origin, Allocation),
    /// The proposer's own reference.
    pub(super) reference: SettlementReference,
    pub(super) side: Side,
}

impl Offer {
    pub(super) fn of(record: &SettlementRecord, now: LogTime) -> Option<Self> {
        let [security, cash] = security_and_cash(record.legs.as_slice().try_into().ok()?);
        let locked_for = |leg: Leg| {
            let is_payers = |locked: &Allocation| {
                [locked.payer, locked.return_to] == [leg.payer; 2]
                    && record.legs.get(usize::from(locked.leg)) == Some(&leg)
                    && locked.expires_at > now
            };
            record.allocations.iter().rfind(|(_, locked)| is_payers(locked)).copied()
        };
        let locked = locked_for(security).or_else(|| locked_for(cash))?;
        let proposer = locked.1.payer;
        let (reference, date, common) = match OfferReference::of(record).filter(|(party, _)| *party == proposer) {
            Some((_, offer)) => (offer.own.parse().ok()?, offer.date, offer.common),
            None => (record.references.iter().find(|(party, ..)| *party == proposer)?.1.clone(), None, None),
        };
        let (own, is_buyer) = (link_of(&reference), proposer != security.payer);
        let side = Side { is_buyer, security, cash, tolerance: Quantity::ZERO, date, own, common };
        let terms = Terms { legs: record.legs.clone(), nonce: record.nonce };
        let is_trade = [cash.payer, cash.receiver] == [security.receiver, security.payer];
        is_trade.then_some(Self { terms, locked, reference, side })
    }

    /// What whoever accepts it pays.
    pub(super) const fn open_leg(&self) -> Leg {
        if self.side.is_buyer { self.side.security } else { self.side.cash }
    }
}

/// Whether a party has funds locked to the terms.
pub(super) fn is_locked_by(record: &SettlementRecord, party: &Party) -> bool {
    record.allocations.iter().any(|(_, locked)| locked.payer == *party)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_of_an_offer_reads_back_and_fits() {
        let (own, date) = ("x".repeat(TRADE_REFERENCE_BYTES_MAX), "2027-03-31".parse().ok());
        for (own, number, date, common) in
            [("S-1", 1, None, None), ("A (offer 1)", 2, date, None), (&own, u32::MAX, date, Some(u64::MAX))]
        {
            let offer = OfferReference { own, number, date, common };
            assert_eq!(OfferReference::read(&offer.text()), Some(offer));
            assert!(offer.text().parse::<SettlementReference>().is_ok());
        }
        assert_eq!(OfferReference::read("S-1 (offer 1, next week)"), None);
    }
}
