//! Tests that every client-side error has a code that the error catalogue explains.

use std::fmt::Display;

use client::strategy::Unsettled;
use client::{AccountFault, BuildFault, SignatureFault};
use ledger::{AssetType, OutputId, Party, Quantity, TermsId};
use proto::problem::find_catalogue_entry;

#[test]
fn every_refusal_shows_the_code_and_name_from_the_catalogue() {
    let (party, terms) = (Party::from_bytes([1; 32]), TermsId::from_bytes([2; 32]));
    let asset = AssetType { issuer: party, symbol: "CASH".parse().unwrap() };
    let assert_matches_catalogue = |code: u16, fault: &dyn Display| {
        let entry = find_catalogue_entry(code).unwrap();
        assert!(fault.to_string().starts_with(&format!("{} {}: ", entry.code, entry.name)), "{fault}");
    };
    for fault in [
        BuildFault::Short { party, asset, missing: Quantity::new(1) },
        BuildFault::Overflow(asset),
        BuildFault::WrongKind { output: OutputId::from_bytes([3; 32]), expected: "a position" },
        BuildFault::NoSuchLeg { terms, leg: 1 },
        BuildFault::GroupSize { members: 0, members_max: 1 },
        BuildFault::MemberTwice { member: 1 },
        BuildFault::GroupedTwice { member: 1 },
    ] {
        assert_matches_catalogue(fault.code(), &fault);
        assert_matches_catalogue(AccountFault::from(fault.clone()).code(), &fault);
    }
    for fault in [SignatureFault::NotASigner(party), SignatureFault::False(party), SignatureFault::Missing(vec![party])]
    {
        assert_matches_catalogue(fault.code(), &fault);
    }
    for fault in [AccountFault::Claimed, AccountFault::NothingToFund, AccountFault::Unfunded { leg: 0, payer: party }] {
        assert_matches_catalogue(fault.code(), &fault);
    }
    for fault in [
        Unsettled::NothingToFund,
        Unsettled::Unfunded { leg: 0, payer: party },
        Unsettled::Unsupported("do this"),
        Unsettled::TooManyOpen,
    ] {
        assert_matches_catalogue(fault.code(), &fault);
    }
}
