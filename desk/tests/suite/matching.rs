//! Tests of trade matching, in which two firms submit their sides under their own references, to the same desk or to
//! separate desks.

use std::path::Path;
use std::sync::Arc;

use client::testkit::LocalLedger;
use desk::{DeskOptions, KeyDirectory};
use desk_engine::{DeskLocations, back_up};
use serde_json::{Value, json};

use crate::fixture::{TestDesk, options, run_process, strings_at, with_desk, with_fields};

pub(crate) fn buy(reference: &str, changes: Value) -> Value {
    let trade = json!({
        "action": "trade", "reference": reference, "party": "alice", "counterparty": "bob",
        "deliver": "100.00 USD", "receive": "5 BOND",
    });
    with_fields(&trade, changes)
}

pub(crate) fn sell(reference: &str, changes: Value) -> Value {
    let side = json!({ "party": "bob", "counterparty": "alice", "deliver": "5 BOND", "receive": "100.00 USD" });
    with_fields(&buy(reference, side), changes)
}

/// Opens the named desk with a key directory and an address book that belong only to `party`.
async fn single_party_desk(ledger: &LocalLedger, directory: &Path, party: &str, name: &str) -> TestDesk {
    let keys = Arc::new(KeyDirectory(directory.join(party).join("keys")));
    let options = DeskOptions {
        key_service: keys,
        address_book: directory.join(party).join("book.toml"),
        ..options(directory, name)
    };
    TestDesk::open_with_options(ledger, options).await.unwrap()
}

/// Opens one desk for Alice and one for Bob, and funds both parties. Each desk has only its own party's key.
pub(crate) async fn open_two_desks(ledger: &LocalLedger, directory: &Path) -> [TestDesk; 2] {
    let mut desks = Vec::new();
    for name in ["alice", "bob"] {
        desks.push(single_party_desk(ledger, directory, name, name).await);
    }
    for (own, name, symbol, decimals, amount) in [(0, "alice", "USD", 2, "1000 USD"), (1, "bob", "BOND", 0, "50 BOND")]
    {
        let address = desks[own].post_ok("parties", json!({ "name": name })).await["address"].clone();
        desks[own]
            .post_ok("assets", json!({ "issuer": name, "symbol": symbol, "name": symbol, "decimals": decimals }))
            .await;
        desks[own].settle(json!({ "action": "issue", "reference": symbol, "party": name, "deliver": amount })).await;
        desks[1 - own].post_ok("parties", json!({ "name": name, "address": address })).await;
        desks[1 - own].post_ok("assets", json!({ "issuer": name, "symbol": symbol })).await;
    }
    desks.try_into().ok().unwrap()
}

/// Runs a test twice: first with the buyer and seller at the same desk, then at separate desks.
fn with_shared_and_separate_desks(test: impl AsyncFn(&TestDesk, &TestDesk)) {
    with_desk(async |desk, _, _| test(&desk, &desk).await);
    with_two_desks(test);
}

pub(crate) fn with_two_desks(test: impl AsyncFnOnce(&TestDesk, &TestDesk)) {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    run_process(async {
        let [buyer, seller] = open_two_desks(&ledger, directory.path()).await;
        test(&buyer, &seller).await;
    });
}

#[test]
fn trades_match_by_common_reference_first_and_then_in_arrival_order() {
    with_shared_and_separate_desks(async |buyer, seller| {
        for (reference, common) in [("S-1", json!(null)), ("S-2", json!(null)), ("S-3", json!("X-9"))] {
            assert_eq!(
                seller.queue(sell(reference, json!({ "common_reference": common }))).await["state"],
                "unmatched"
            );
        }
        for (reference, common, seller_reference) in
            [("B-1", json!("X-9"), "S-3"), ("B-2", json!(null), "S-1"), ("B-3", json!(null), "S-2")]
        {
            buyer.queue(buy(reference, json!({ "common_reference": common }))).await;
            assert_eq!(buyer.wait_for_state(reference, "settled").await["counterparty_reference"], seller_reference);
            assert_eq!(seller.wait_for_state(seller_reference, "settled").await["counterparty_reference"], reference);
            assert_eq!(
                seller.get(&format!("settlements/{seller_reference}?party=bob")).await["reference"],
                seller_reference
            );
        }
        assert_eq!(buyer.queue(buy("B-4", json!({}))).await["state"], "unmatched");
        assert_eq!(buyer.free_balances("alice").await, ["15 BOND", "700.00 USD"]);
        let again = json!({ "action": "pay", "reference": "S-1", "party": "bob", "counterparty": "alice", "deliver": "1 BOND" });
        assert_eq!(seller.error_code(again).await, 419);
    });
}

#[test]
fn a_near_match_is_shown_and_settles_within_the_buyers_tolerance() {
    with_shared_and_separate_desks(async |buyer, seller| {
        seller.queue(sell("S-1", json!({ "receive": "100.25 USD", "settlement_date": "2024-01-02" }))).await;
        let near = buyer.queue(buy("B-1", json!({ "tolerance": "0.24 USD" }))).await;
        let cash = json!([{ "field": "cash", "ours": "100.00 USD", "theirs": "100.25 USD" }]);
        assert_eq!(near["near_matches"], json!([{ "reference": "S-1", "differences": cash }]));
        let amendment = json!({ "tolerance": "", "settlement_date": "2024-01-03" });
        buyer.post_ok("settings", json!({ "tolerances": [{ "party": "alice", "amount": "0.25 USD" }] })).await;
        let near = buyer.post_ok("instructions/B-1/amend", amendment).await;
        assert_eq!(strings_at(&near["near_matches"][0]["differences"], "/theirs"), ["2024-01-02"]);
        buyer.post_ok("instructions/B-1/amend", json!({ "settlement_date": "" })).await;
        assert_eq!(buyer.wait_for_state("B-1", "settled").await["settlement"]["delivered"], "100.25 USD");
    });
}

#[test]
fn a_held_or_cancelled_sale_delivers_nothing() {
    with_shared_and_separate_desks(async |buyer, seller| {
        seller.queue(sell("S-1", json!({}))).await;
        assert_eq!(seller.change_instruction("S-1/hold").await["state"], "on_hold");
        assert_eq!(seller.free_balances("bob").await, ["50 BOND"]);
        buyer.queue(buy("B-1", json!({}))).await;
        seller.post_ok("instructions/S-1/amend", json!({ "deliver": "6 BOND" })).await;
        seller.change_instruction("S-1/release").await;
        assert_eq!(seller.change_instruction("S-1/cancel").await["state"], "cancelled");
        assert_eq!(seller.free_balances("bob").await, ["50 BOND"]);
        buyer.wait_for_state("B-1", "unmatched").await;

        seller.queue(sell("S-2", json!({ "hold": true }))).await;
        seller.change_instruction("S-2/release").await;
        assert_eq!(buyer.wait_for_state("B-1", "settled").await["counterparty_reference"], "S-2");
        assert_eq!(seller.change_instruction("S-2/cancel").await["code"], 423);
    });
}

#[test]
fn a_renewed_offer_has_a_new_reference_and_a_rejected_offer_is_held() {
    with_two_desks(async |buyer, seller| {
        seller.queue(sell("S-1", json!({}))).await;
        seller.change_instruction("S-1/hold").await;
        seller.change_instruction("S-1/release").await;
        let rejection =
            json!({ "action": "reject", "party": "alice", "counterparty": "bob", "reference": "S-1 (offer 2)" });
        buyer.settle(rejection).await;
        assert_eq!(seller.wait_for_state("S-1", "on_hold").await["reason"], "its offer was rejected");
        buyer.queue(buy("B-1", json!({}))).await;
        seller.change_instruction("S-1/release").await;
        seller.wait_for_state("S-1", "settled").await;
        let references = strings_at(&seller.get("settlements/S-1").await["references"], "/reference");
        assert_eq!(references, ["S-1 (offer 1)", "S-1 (offer 2)", "S-1 (offer 3)", "B-1"]);
    });
}

#[test]
fn an_offers_reference_cannot_be_reused_at_another_desk_or_after_a_restore() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let directory = directory.path();
    run_process(async {
        let [buyer, seller] = open_two_desks(&ledger, directory).await;
        seller.queue(sell("S-1", json!({}))).await;
        back_up(&directory.join("bob"), DeskLocations::default(), &directory.join("copy"), &|_, _| {}).unwrap();
        seller.post_ok("instructions/S-1/amend", json!({ "deliver": "6 BOND" })).await;

        let second = single_party_desk(&ledger, directory, "bob", "second").await;
        assert_eq!(second.post("instructions", sell("S-1", json!({}))).await["code"], 419);
        buyer.settle(buy("other", json!({ "action": "propose", "receive": "9 BOND" }))).await;
        let acceptance = json!({ "action": "accept", "deliver": "9 BOND", "counterparty_reference": "other" });
        assert_eq!(second.error_code(sell("S-1", acceptance)).await, 419);
    });
    run_process(async {
        let restored = single_party_desk(&ledger, directory, "bob", "copy").await;
        assert_eq!(restored.change_instruction("S-1/cancel").await["state"], "cancelled");
        assert_eq!(restored.free_balances("bob").await, ["50 BOND"]);
        assert_eq!(restored.error_code(sell("S-1", json!({ "action": "pay", "receive": null }))).await, 419);
    });
}

#[test]
fn a_restored_desk_reports_a_trade_that_settled_on_amended_terms() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let directory = directory.path();
    run_process(async {
        let [buyer, seller] = open_two_desks(&ledger, directory).await;
        seller.queue(sell("S-1", json!({}))).await;
        back_up(&directory.join("bob"), DeskLocations::default(), &directory.join("copy"), &|_, _| {}).unwrap();
        seller.post_ok("instructions/S-1/amend", json!({ "deliver": "6 BOND" })).await;
        buyer.queue(buy("B-1", json!({ "receive": "6 BOND" }))).await;
        seller.wait_for_state("S-1", "settled").await;
    });
    run_process(async {
        let restored = single_party_desk(&ledger, directory, "bob", "copy").await;
        let held = restored.get("instructions/S-1").await;
        assert!(held["reason"].as_str().unwrap().contains("its reference was used"), "{held}");
        let cancelled = restored.change_instruction("S-1/cancel").await;
        assert!(cancelled["reason"].as_str().unwrap().contains("under its reference is settled"), "{cancelled}");
    });
}

#[test]
fn a_row_cancels_an_offer_queued_at_another_desk() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    run_process(async {
        let [_buyer, seller] = open_two_desks(&ledger, directory.path()).await;
        seller.queue(sell("S-1", json!({}))).await;
        let second = single_party_desk(&ledger, directory.path(), "bob", "second").await;
        let file = "reference,side,counterparty,quantity,security,amount,currency,status\nS-1,sell,alice,5,BOND,100.00,USD,cancelled\n";
        let report = &crate::files::line_reports(&second, "party=bob", file).await[0];
        assert_eq!((&report["settlement"]["status"], report.get("problem")), (&json!("withdrawn"), None), "{report}");
        assert_eq!(second.free_balances("bob").await, ["50 BOND"]);
    });
}

#[test]
fn a_queued_sale_settles_against_an_immediate_proposal() {
    with_shared_and_separate_desks(async |buyer, seller| {
        seller.queue(sell("S-1", json!({}))).await;
        buyer.settle(buy("B-1", json!({ "action": "propose" }))).await;
        assert_eq!(seller.wait_for_state("S-1", "settled").await["counterparty_reference"], "B-1");
        buyer.settle(buy("B-2", json!({ "action": "propose" }))).await;
        seller.queue(sell("S-2", json!({}))).await;
        seller.wait_for_state("S-2", "settled").await;
        assert_eq!(seller.free_balances("bob").await, ["200.00 USD", "40 BOND"]);
    });
}
