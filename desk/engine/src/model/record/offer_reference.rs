//! The reference under which an offer is proposed on the ledger, derived from the seller's own reference.
//!
//! A proposal consumes its reference, even if it is withdrawn. An offer therefore uses a derived reference, which also
//! gives the buyer's desk the date and the hash of the common reference:
//! `S-1 (offer 2, 2027-03-31, #9f86d081884c7d65)`. The offer's terms are derived from the seller's own reference, and
//! the ledger settles the same terms only once.

use ledger::{EventKind, Party, SettlementReference, Terms};
use proto::Problem;

use super::SettlementRecord;
use crate::base::error::parse_field;
use crate::model::calendar::SettlementDate;

/// The maximum length of a trade's reference. The rest of the ledger's limit is reserved for an offer's suffix.
pub(crate) const TRADE_REFERENCE_BYTES_MAX: usize = 88;
const OFFER_SEPARATOR: &str = " (offer ";

/// The parsed parts of an offer's reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OfferReference<'a> {
    /// The seller's own reference.
    pub(crate) seller_reference: &'a str,
    pub(crate) offer_number: u32,
    pub(crate) date: Option<SettlementDate>,
    pub(crate) common_reference_hash: Option<u64>,
}

impl<'a> OfferReference<'a> {
    /// Increments the offer number, and returns the new reference.
    pub(crate) fn next_reference(&mut self) -> Result<SettlementReference, Problem> {
        self.offer_number = self.offer_number.wrapping_add(1);
        parse_field("reference", &self.text())
    }

    pub(crate) fn text(&self) -> String {
        let date = self.date.map(|date| format!(", {date}")).unwrap_or_default();
        let common_reference_hash =
            self.common_reference_hash.map(|hash| format!(", #{hash:016x}")).unwrap_or_default();
        format!("{}{OFFER_SEPARATOR}{}{date}{common_reference_hash})", self.seller_reference, self.offer_number)
    }

    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let (seller_reference, rest) = text.strip_suffix(')')?.rsplit_once(OFFER_SEPARATOR)?;
        let parts = || rest.split(", ");
        let common_reference_hash = parts().find_map(|part| u64::from_str_radix(part.strip_prefix('#')?, 16).ok());
        let date = parts().find_map(|part| part.parse().ok());
        Some(Self { seller_reference, offer_number: parts().next()?.parse().ok()?, date, common_reference_hash })
            .filter(|read| read.text() == text)
    }

    /// Returns the seller and the reference of the last offer that proposed this settlement.
    pub(crate) fn from_record(record: &'a SettlementRecord) -> Option<(Party, Self)> {
        record.references.iter().rev().find_map(|(party, reference, kind)| {
            let offer = Self::parse(reference.as_str()).filter(|_| *kind == EventKind::Proposed)?;
            let nonce = Terms::referenced(Vec::new(), party, &offer.seller_reference.parse().ok()?).nonce;
            (nonce == record.nonce).then_some((*party, offer))
        })
    }

    /// Returns the seller and its original reference, if the settlement was proposed by an offer.
    pub(crate) fn seller_reference_of(record: &'a SettlementRecord) -> Option<(Party, SettlementReference)> {
        let (seller, offer) = Self::from_record(record)?;
        Some((seller, offer.seller_reference.parse().ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offer_reference_round_trips_and_fits_the_length_limit() {
        let (seller_reference, date) = ("x".repeat(TRADE_REFERENCE_BYTES_MAX), "2027-03-31".parse().ok());
        for (seller_reference, number, date, common_reference_hash) in [
            ("S-1", 1, None, None),
            ("A (offer 1)", 2, date, None),
            (&seller_reference, u32::MAX, date, Some(u64::MAX)),
        ] {
            let offer = OfferReference { seller_reference, offer_number: number, date, common_reference_hash };
            assert_eq!(OfferReference::parse(&offer.text()), Some(offer));
            assert!(offer.text().parse::<SettlementReference>().is_ok());
        }
        assert_eq!(OfferReference::parse("S-1 (offer 1, next week)"), None);
    }
}
