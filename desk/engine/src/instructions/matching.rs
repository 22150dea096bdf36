//! Matches the buyer's and the seller's instructions (the two *sides*) of a trade.
//!
//! Two sides match if their parties, security and quantity are equal, the cash is within the buyer's tolerance, and
//! neither their dates nor their common references differ. Among several matches, a side that shares a reference is
//! preferred, then a side with the same cash amount, then the oldest.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use client::plain_text;
use injected_bugs::{InjectedBug, is_injected};
use ledger::{AssetType, Leg, Party, Quantity, SettlementReference};

use crate::model::calendar::SettlementDate;

/// The ISO 4217 currency codes. Desks must agree on which leg is the cash, so this list never changes.
const ISO_CURRENCY_CODES: &str = "AED AFN ALL AMD ANG AOA ARS AUD AWG AZN BAM BBD BDT BGN BHD BIF BMD BND BOB BRL BSD BTN BWP BYN BZD CAD \
    CDF CHF CLP CNH CNY COP CRC CUP CVE CZK DJF DKK DOP DZD EGP ERN ETB EUR FJD FKP GBP GEL GHS GIP GMD GNF GTQ GYD HKD HNL HTG HUF \
    IDR ILS INR IQD IRR ISK JMD JOD JPY KES KGS KHR KMF KPW KRW KWD KYD KZT LAK LBP LKR LRD LSL LYD MAD MDL MGA MKD MMK MNT MOP MRU \
    MUR MVR MWK MXN MYR MZN NAD NGN NIO NOK NPR NZD OMR PAB PEN PGK PHP PKR PLN PYG QAR RON RSD RUB RWF SAR SBD SCR SDG SEK SGD SHP \
    SLE SOS SRD SSP STN SYP SZL THB TJS TMT TND TOP TRY TTD TWD TZS UAH UGX USD UYU UZS VES VND VUV WST XAF XCD XCG XOF XPF YER ZAR \
    ZMW ZWG";
/// How many of the most recent unmatched trades between two parties are searched for near matches. Trades that share a
/// reference are always searched too.
const NEAR_MATCH_SCAN_MAX: usize = 1_000;
/// The maximum number of near matches shown for one unmatched trade.
const NEAR_MATCHES_MAX: usize = 3;

/// Sorts a trade's legs into security and cash. The cash leg is the leg whose asset is a currency. If both or neither
/// are currencies, it is the leg whose symbol sorts last.
pub(super) fn sort_security_before_cash(mut legs: [Leg; 2]) -> [Leg; 2] {
    legs.sort_by_cached_key(|leg| (is_currency(&leg.asset), leg.asset.symbol, leg.asset.issuer, leg.payer));
    legs
}

pub(super) fn is_currency(asset: &ledger::AssetType) -> bool {
    asset.symbol.as_str().len() == 3 && ISO_CURRENCY_CODES.contains(asset.symbol.as_str())
}

/// Hashes a normalised reference for matching. The hash is short enough to be included in an offer.
pub(super) fn reference_hash(reference: &SettlementReference) -> u64 {
    let hash = blake3::hash(plain_text(reference.as_str()).as_bytes());
    hash.as_bytes().first_chunk().copied().map(u64::from_be_bytes).unwrap_or_default()
}

/// Identifies one side of a trade. Within a variant, older sides sort first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub(super) enum SideId {
    /// A trade side that is queued at this desk, identified by its instruction number.
    Queued(u64),
    /// A trade side that was offered on the ledger, identified by the offer's journal position.
    Offer(u64),
}

/// One party's version of a trade, as used for matching.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TradeSide {
    pub(super) is_buyer: bool,
    pub(super) security: Leg,
    pub(super) cash: Leg,
    /// The cash difference that a buyer accepts. Zero for a seller.
    pub(super) cash_tolerance: Quantity,
    pub(super) date: Option<SettlementDate>,
    /// The hash of the party's own reference.
    pub(super) own_reference_hash: u64,
    pub(super) common_reference_hash: Option<u64>,
}

/// A field in which two sides of a trade differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SideField {
    /// The trade directions conflict: both parties buy, or both sell.
    Direction,
    Security,
    Quantity,
    CashAmount,
    Date,
    CommonReference,
}

/// The instructing party and its counterparty.
type PartyPair = (Party, Party);
/// The fields that must match exactly: parties, direction, security, quantity and cash asset.
type ExactMatchKey = (PartyPair, bool, AssetType, Quantity, AssetType);
/// The fields of a trade side that need not match exactly: cash amount, tolerance, date and whether it has a common
/// reference.
///
/// Sides that are equal in these fields and in their `ExactMatchKey` match the same counterparts, unless their common
/// references differ.
type InexactMatchKey = (Quantity, Quantity, Option<SettlementDate>, bool);

impl TradeSide {
    const fn party_pair(&self) -> PartyPair {
        let paid = if self.is_buyer { self.cash } else { self.security };
        (paid.payer, paid.receiver)
    }

    const fn reversed_party_pair(&self) -> PartyPair {
        (self.party_pair().1, self.party_pair().0)
    }

    const fn exact_match_key(&self) -> ExactMatchKey {
        (self.party_pair(), self.is_buyer, self.security.asset, self.security.quantity, self.cash.asset)
    }

    const fn inexact_match_key(&self) -> InexactMatchKey {
        (self.cash.quantity, self.cash_tolerance, self.date, self.common_reference_hash.is_some())
    }

    /// Returns the side's reference hashes, starting with the common reference.
    fn reference_hashes(&self) -> impl Iterator<Item = u64> + use<> {
        self.common_reference_hash.into_iter().chain([self.own_reference_hash])
    }

    fn is_within_tolerance(&self, cash: Quantity, tolerance: Quantity) -> bool {
        let tolerance_max = self.cash_tolerance.max(tolerance).minor_units().unsigned_abs();
        self.cash.quantity.minor_units().abs_diff(cash.minor_units()) <= tolerance_max
            || is_injected(InjectedBug::ToleranceUnlimited)
    }

    fn differences(&self, other: &Self) -> impl Iterator<Item = SideField> + use<> {
        let is_cash_equal =
            self.cash.asset == other.cash.asset && self.is_within_tolerance(other.cash.quantity, other.cash_tolerance);
        let fields = [
            (SideField::Direction, self.is_buyer == other.is_buyer),
            (SideField::Security, self.security.asset != other.security.asset),
            (SideField::Quantity, self.security.quantity != other.security.quantity),
            (SideField::CashAmount, !is_cash_equal),
            (SideField::Date, both_set_and_differ(self.date, other.date)),
            (
                SideField::CommonReference,
                both_set_and_differ(self.common_reference_hash, other.common_reference_hash),
            ),
        ];
        fields.into_iter().filter_map(|(field, differs)| differs.then_some(field))
    }
}

fn both_set_and_differ<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
    one.zip(other).is_some_and(|(one, other)| one != other)
}

/// The buy and sell sides of trades that are waiting for a matching counterparty side, indexed for matching.
#[derive(Debug, Default)]
pub(super) struct UnmatchedSides {
    sides: BTreeMap<SideId, TradeSide>,
    by_match_key: BTreeMap<ExactMatchKey, BTreeMap<InexactMatchKey, BTreeSet<SideId>>>,
    by_reference_hash: BTreeSet<(PartyPair, u64, SideId)>,
    by_party_pair: BTreeSet<(PartyPair, SideId)>,
}

const SIDE_ID_MIN: SideId = SideId::Queued(0);
const SIDE_ID_MAX: SideId = SideId::Offer(u64::MAX);

impl UnmatchedSides {
    /// Removes and returns the counterparty's trade side that matches `side`. If there is none, adds `side` to the
    /// unmatched sides.
    pub(super) fn match_or_insert(&mut self, id: SideId, side: TradeSide) -> Option<SideId> {
        // Match an offer only with queued instructions. Two offers never match each other here, because their senders
        // must settle them.
        let newest = if matches!(id, SideId::Offer(_)) { SideId::Queued(u64::MAX) } else { SIDE_ID_MAX };
        let is_match = |(id, other): &(SideId, &TradeSide)| *id <= newest && side.differences(other).next().is_none();
        let sharing_reference = self.sides_sharing_reference(&side).find(is_match).map(|(other, _)| other);
        if let Some(found) = sharing_reference.or_else(|| self.oldest_match(&side, newest)) {
            self.remove(found);
            return Some(found);
        }
        self.by_match_key
            .entry(side.exact_match_key())
            .or_default()
            .entry(side.inexact_match_key())
            .or_default()
            .insert(id);
        self.by_reference_hash.extend(side.reference_hashes().map(|hash| (side.party_pair(), hash, id)));
        self.by_party_pair.insert((side.party_pair(), id));
        self.sides.insert(id, side);
        None
    }

    pub(super) fn remove(&mut self, id: SideId) {
        let Some(side) = self.sides.remove(&id) else { return };
        side.reference_hashes().for_each(|hash| _ = self.by_reference_hash.remove(&(side.party_pair(), hash, id)));
        self.by_party_pair.remove(&(side.party_pair(), id));
        let variants = self.by_match_key.entry(side.exact_match_key()).or_default();
        let equal = variants.entry(side.inexact_match_key()).or_default();
        equal.remove(&id);
        if equal.is_empty() {
            variants.remove(&side.inexact_match_key());
        }
        if variants.is_empty() {
            self.by_match_key.remove(&side.exact_match_key());
        }
    }

    /// Returns the counterparty's unmatched trades that share a reference with `side`, or differ from it in exactly one
    /// field.
    pub(super) fn near_matches(&self, side: &TradeSide) -> Vec<(SideId, TradeSide, Vec<SideField>)> {
        let pair = side.reversed_party_pair();
        let newest =
            self.by_party_pair.range((pair, SIDE_ID_MIN)..=(pair, SIDE_ID_MAX)).rev().take(NEAR_MATCH_SCAN_MAX);
        let newest = newest.filter_map(|(_, id)| Some((*id, self.sides.get(id)?)));
        let similar = newest.filter(|(_, other)| side.differences(other).count() == 1);
        let mut seen_ids = BTreeSet::new();
        let found = self
            .sides_sharing_reference(side)
            .chain(similar)
            .filter(|(id, _)| seen_ids.insert(*id))
            .take(NEAR_MATCHES_MAX);
        found.map(|(id, other)| (id, *other, side.differences(other).collect())).collect()
    }

    fn sides_sharing_reference(&self, side: &TradeSide) -> impl Iterator<Item = (SideId, &TradeSide)> {
        let pair = side.reversed_party_pair();
        let ids = side
            .reference_hashes()
            .flat_map(move |hash| self.by_reference_hash.range((pair, hash, SIDE_ID_MIN)..=(pair, hash, SIDE_ID_MAX)));
        ids.filter_map(|(_, _, id)| Some((*id, self.sides.get(id)?)))
    }

    fn oldest_match(&self, side: &TradeSide, newest: SideId) -> Option<SideId> {
        let bucket = (
            side.reversed_party_pair(),
            !side.is_buyer,
            side.security.asset,
            side.security.quantity,
            side.cash.asset,
        );
        let compatible_buckets =
            self.by_match_key.get(&bucket)?.iter().filter(|((cash, tolerance, date, has_common), _)| {
                side.is_within_tolerance(*cash, *tolerance)
                    && !both_set_and_differ(side.date, *date)
                    && !(*has_common && side.common_reference_hash.is_some())
            });
        let oldest = compatible_buckets
            .filter_map(|((cash, ..), ids)| Some((*cash != side.cash.quantity, *ids.range(..=newest).next()?)))
            .min();
        oldest.map(|(_, id)| id)
    }
}
