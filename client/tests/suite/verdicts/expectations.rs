//! Tests that a `SettlementExpectation` matches only the expected settlement, even in a misleading proof file.

use client::verdict::{ExpectedAmount, ProofFile, ProofVerdict, SettlementExpectation};
use ledger::{Quantity, Unlock};

use super::log::*;

fn whole(text: &str) -> ExpectedAmount {
    ExpectedAmount::Whole(text.parse().unwrap())
}

fn price(amount: ExpectedAmount) -> SettlementExpectation {
    SettlementExpectation::settled().leg(party(ALICE), party(BOB), amount, asset("USD", BANK))
}

fn swapped(amount: ExpectedAmount) -> SettlementExpectation {
    let bonds = SettlementExpectation::settled().leg(party(BOB), party(ALICE), whole("5"), asset("BOND", BOB));
    bonds.leg(party(ALICE), party(BOB), amount, asset("USD", BANK))
}

/// Asserts that `file` fails `expectation` with a message that contains `expected_error`, or meets it if
/// `expected_error` is empty.
#[track_caller]
fn check(file: &ProofFile, expectation: &SettlementExpectation, unmet: &str) {
    match file.verify(&mut keys()).unwrap().expect(expectation) {
        Ok(_) => assert_eq!(unmet, ""),
        Err(why) => assert!(!unmet.is_empty() && why.to_string().contains(unmet), "{why}"),
    }
}

#[test]
fn the_legs_are_exactly_those_that_were_expected() {
    let settled = file(swap_id(), &[proposal(), ending(Unlock::Settle)]);
    check(&settled, &swapped(whole("1000.50")), "");
    check(&settled, &swapped(whole("1000.5")).reference("T\u{2013}1", Some(party(ALICE))), "");
    check(&settled, &swapped(ExpectedAmount::Minor(Quantity::new(100_050))), "");
    check(&settled, &swapped(whole("1000.51")), "the amount differs");
    check(&settled, &swapped(whole("1000.501")), "nothing is rounded");
    check(&settled, &swapped(whole("100050")), "decimal point");
    check(&settled, &price(whole("1000.50")), "has 2 legs, not 1");
    let twice = price(whole("1000.50")).leg(party(ALICE), party(BOB), whole("1000.50"), asset("USD", BANK));
    check(&settled, &twice, "leg 2 was not found");
    let reversed = SettlementExpectation::settled().leg(party(BOB), party(ALICE), whole("1000.50"), asset("USD", BANK));
    check(&settled, &reversed, "a different asset");
    check(&settled, &SettlementExpectation::settled().reference("T-1", Some(party(BOB))), "of that party");
    check(
        &settled,
        &SettlementExpectation::settled().reference("t-1", None),
        "no settlement with the reference",
    );

    let counterfeit = file(payment_id(ALICE, "P-1"), &[transfer(ALICE, "P-1", asset("USD", MALLORY), 100_050)]);
    check(&counterfeit, &price(whole("1000.50")), "has a different issuer");
}

#[test]
fn only_a_settlement_is_settled() {
    for (bodies, state) in [
        (vec![proposal()], ProofVerdict::Proposed),
        (vec![proposal(), ending(Unlock::Reject)], ProofVerdict::Rejected),
        (vec![proposal(), ending(Unlock::Withdraw)], ProofVerdict::Withdrawn),
        (vec![proposal(), ending(Unlock::Expire)], ProofVerdict::Expired),
    ] {
        let file = file(swap_id(), &bodies);
        check(&file, &swapped(whole("1000.50")), state.name());
        check(&file, &swapped(whole("1000.50")).state(state), "");
    }
    // Funds that were allocated twice are refunded after the settlement, which does not change the verdict.
    check(
        &file(swap_id(), &[proposal(), ending(Unlock::Settle), ending(Unlock::Expire)]),
        &SettlementExpectation::settled(),
        "",
    );
}

#[test]
fn a_payment_under_the_same_reference_does_not_settle_a_proposal() {
    let mut mixed = file(swap_id(), &[proposal(), transfer(MALLORY, "T-1", asset("USD", BANK), 1)]);
    mixed.subject = None;
    check(&mixed, &SettlementExpectation::settled(), "mixed");
    check(&mixed, &SettlementExpectation::settled().reference("T-1", None), "mixed");
    check(&mixed, &SettlementExpectation::settled().reference("T-1", Some(party(ALICE))), "proposed");
    check(&mixed, &price(ExpectedAmount::Minor(Quantity::new(100_050))), "none of its 2");
}

#[test]
fn the_author_of_a_file_cannot_rescale_an_amount() {
    let usd = asset("USD", BANK);
    // A payment of 10.00 USD, which the file's author tries to present as 1000 USD.
    let mut paid = file(payment_id(ALICE, "P-1"), &[transfer(ALICE, "P-1", usd, 1_000)]);
    check(&paid, &price(whole("10.00")), "");
    for (descriptions, why) in [
        (descriptions(), "decimal point"),
        (Vec::new(), "has no signed description"),
        (vec![description(usd, 0, 0, &[BANK, ALICE, NODES[0]])], "1 of the trusted nodes"),
        (vec![description(asset("USD", MALLORY), 0, 0, &NODES)], "has no signed description"),
        (vec![description(usd, 0, 3, &NODES)], "before its issuer"),
    ] {
        paid.descriptions = descriptions;
        check(&paid, &price(whole("1000")), why);
    }
}
