//! Tests that a `SettlementExpectation` matches only the expected settlement, even in a misleading proof file.

use client::verdict::{ExpectedAmount, ProofFile, ProofVerdict, SettlementExpectation};
use ledger::{Quantity, Unlock};

use super::log::*;

fn major_units(text: &str) -> ExpectedAmount {
    ExpectedAmount::Whole(text.parse().unwrap())
}

fn expect_cash_leg(amount: ExpectedAmount) -> SettlementExpectation {
    SettlementExpectation::settled().leg(party(ALICE), party(BOB), amount, asset("USD", BANK))
}

fn expect_swap(amount: ExpectedAmount) -> SettlementExpectation {
    let bonds = SettlementExpectation::settled().leg(party(BOB), party(ALICE), major_units("5"), asset("BOND", BOB));
    bonds.leg(party(ALICE), party(BOB), amount, asset("USD", BANK))
}

/// Asserts that `file` fails `expectation` with a message that contains `expected_error`, or meets it if
/// `expected_error` is empty.
#[track_caller]
fn assert_expectation(file: &ProofFile, expectation: &SettlementExpectation, expected_error: &str) {
    match file.verify(&mut trusted_keys()).unwrap().expect(expectation) {
        Ok(_) => assert_eq!(expected_error, ""),
        Err(reason) => assert!(!expected_error.is_empty() && reason.to_string().contains(expected_error), "{reason}"),
    }
}

#[test]
fn a_settlement_matches_only_if_it_has_exactly_the_expected_legs() {
    let settled = proof_file(swap_id(), &[proposal(), closing_transaction(Unlock::Settle)]);
    assert_expectation(&settled, &expect_swap(major_units("1000.50")), "");
    assert_expectation(&settled, &expect_swap(major_units("1000.5")).reference("T\u{2013}1", Some(party(ALICE))), "");
    assert_expectation(&settled, &expect_swap(ExpectedAmount::Minor(Quantity::new(100_050))), "");
    assert_expectation(&settled, &expect_swap(major_units("1000.51")), "the amount differs");
    assert_expectation(&settled, &expect_swap(major_units("1000.501")), "nothing is rounded");
    assert_expectation(&settled, &expect_swap(major_units("100050")), "decimal point");
    assert_expectation(&settled, &expect_cash_leg(major_units("1000.50")), "has 2 legs, not 1");
    let twice = expect_cash_leg(major_units("1000.50")).leg(
        party(ALICE),
        party(BOB),
        major_units("1000.50"),
        asset("USD", BANK),
    );
    assert_expectation(&settled, &twice, "leg 2 was not found");
    let reversed =
        SettlementExpectation::settled().leg(party(BOB), party(ALICE), major_units("1000.50"), asset("USD", BANK));
    assert_expectation(&settled, &reversed, "a different asset");
    assert_expectation(&settled, &SettlementExpectation::settled().reference("T-1", Some(party(BOB))), "of that party");
    assert_expectation(
        &settled,
        &SettlementExpectation::settled().reference("t-1", None),
        "no settlement with the reference",
    );

    let counterfeit = proof_file(payment_id(ALICE, "P-1"), &[transfer(ALICE, "P-1", asset("USD", MALLORY), 100_050)]);
    assert_expectation(&counterfeit, &expect_cash_leg(major_units("1000.50")), "has a different issuer");
}

#[test]
fn open_and_refunded_proposals_do_not_count_as_settled() {
    for (bodies, state) in [
        (vec![proposal()], ProofVerdict::Proposed),
        (vec![proposal(), closing_transaction(Unlock::Reject)], ProofVerdict::Rejected),
        (vec![proposal(), closing_transaction(Unlock::Withdraw)], ProofVerdict::Withdrawn),
        (vec![proposal(), closing_transaction(Unlock::Expire)], ProofVerdict::Expired),
    ] {
        let file = proof_file(swap_id(), &bodies);
        assert_expectation(&file, &expect_swap(major_units("1000.50")), state.name());
        assert_expectation(&file, &expect_swap(major_units("1000.50")).state(state), "");
    }
    // Funds that were allocated twice are refunded after the settlement, which does not change the verdict.
    assert_expectation(
        &proof_file(swap_id(), &[proposal(), closing_transaction(Unlock::Settle), closing_transaction(Unlock::Expire)]),
        &SettlementExpectation::settled(),
        "",
    );
}

#[test]
fn a_payment_under_the_same_reference_does_not_settle_a_proposal() {
    let mut mixed = proof_file(swap_id(), &[proposal(), transfer(MALLORY, "T-1", asset("USD", BANK), 1)]);
    mixed.subject = None;
    assert_expectation(&mixed, &SettlementExpectation::settled(), "mixed");
    assert_expectation(&mixed, &SettlementExpectation::settled().reference("T-1", None), "mixed");
    assert_expectation(&mixed, &SettlementExpectation::settled().reference("T-1", Some(party(ALICE))), "proposed");
    assert_expectation(&mixed, &expect_cash_leg(ExpectedAmount::Minor(Quantity::new(100_050))), "none of its 2");
}

#[test]
fn the_author_of_a_file_cannot_rescale_an_amount() {
    let usd = asset("USD", BANK);
    // Build the proof of a payment of 10.00 USD, which the file's author then tries to present as 1000 USD.
    let mut paid = proof_file(payment_id(ALICE, "P-1"), &[transfer(ALICE, "P-1", usd, 1_000)]);
    assert_expectation(&paid, &expect_cash_leg(major_units("10.00")), "");
    for (descriptions, reason) in [
        (asset_descriptions(), "decimal point"),
        (Vec::new(), "has no signed description"),
        (vec![signed_asset_description(usd, 0, 0, &[BANK, ALICE, NODE_SEEDS[0]])], "1 of the trusted nodes"),
        (
            vec![signed_asset_description(asset("USD", MALLORY), 0, 0, &NODE_SEEDS)],
            "has no signed description",
        ),
        (vec![signed_asset_description(usd, 0, 3, &NODE_SEEDS)], "before its issuer"),
    ] {
        paid.descriptions = descriptions;
        assert_expectation(&paid, &expect_cash_leg(major_units("1000")), reason);
    }
}
