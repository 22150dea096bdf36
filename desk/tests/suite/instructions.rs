//! Tests of each kind of instruction that is executed without being queued, and of the errors for invalid instructions.

use std::time::Duration;

use client::testkit::LocalLedger;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::fixture::{
    TestDesk, accept, options, pay, propose, response_json, run_process, strings_at, with_desk, with_fields,
};

#[test]
fn a_swap_settles_only_if_both_sides_give_the_same_terms() {
    with_desk(async |desk, _, _| {
        let proposed = desk.settle(propose("T-1")).await;
        assert_eq!((&proposed["status"], &proposed["kind"]), (&json!("open"), &json!("swap")));
        assert_eq!(strings_at(&desk.get("parties/alice/balances").await, "/locked"), ["100.50 USD"]);
        let other = desk.post("settlements", with_fields(&accept("T-1"), json!({ "receive": "100.51 USD" }))).await;
        assert_eq!(other["code"], 420);
        assert!(other["detail"].as_str().unwrap().contains("alice pays 100.50 USD to bob"), "{other}");
        let settled = desk.settle(with_fields(&accept("B-9"), json!({ "counterparty_reference": "T-1" }))).await;
        assert_eq!((&settled["status"], &settled["reference"]), (&json!("settled"), &json!("B-9")));
        assert_eq!(strings_at(&settled["references"], "/reference"), ["T-1", "B-9"]);
        assert_eq!(desk.free_balances("alice").await, ["5 BOND", "899.50 USD"]);
        assert_eq!(desk.free_balances("bob").await, ["100.50 USD", "45 BOND"]);
        assert_eq!(desk.error_code(accept("T-1")).await, 213);
        assert_eq!(desk.settle(propose("T-1")).await["transaction"], settled["transaction"]);
    });
}

#[test]
fn a_proposal_is_withdrawn_rejected_or_returned_after_its_expiry() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    run_process(async {
        let desk = TestDesk::open_funded(&ledger, directory.path()).await;
        let withdraw = json!({ "action": "withdraw", "party": "alice", "reference": "W" });
        let reject = json!({ "action": "reject", "party": "bob", "counterparty": "alice", "reference": "R" });
        for (reference, cancel, status) in [("W", &withdraw, "withdrawn"), ("R", &reject, "rejected")] {
            desk.settle(propose(reference)).await;
            let ended = desk.settle(cancel.clone()).await;
            assert_eq!((&ended["status"], &desk.settle(cancel.clone()).await), (&json!(status), &ended));
            assert_eq!(desk.settle(propose(reference)).await["status"], status);
            assert_eq!(desk.error_code(accept(reference)).await, 422);
        }
        assert_eq!(desk.error_code(with_fields(&withdraw, json!({ "reference": "USD" }))).await, 420);
        desk.settle(with_fields(&propose("E"), json!({ "expires_in": "10s" }))).await;
    });
    ledger.clock().advance(Duration::from_secs(11));
    run_process(async {
        let desk = TestDesk::open(&ledger, directory.path(), "first").await;
        while desk.get("settlements/E").await["status"] != "expired" {
            tokio::task::yield_now().await;
        }
        assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);
    });
}

#[test]
fn an_invalid_instruction_is_refused_with_its_field_and_moves_nothing() {
    with_desk(async |desk, ledger, _| {
        let size = ledger.size();
        for (changes, field, cause) in [
            (json!({ "deliver": "1,50 USD" }), "deliver", "commas"),
            (json!({ "deliver": "0.001 USD" }), "deliver", "2 decimals"),
            (json!({ "deliver": "-1 USD" }), "deliver", "above zero"),
            (json!({ "deliver": "1.5 GOLD@bob" }), "deliver", "not described"),
            (json!({ "deliver": "1 EUR" }), "deliver", "EUR@ISSUER"),
            (json!({ "deliver": "100" }), "deliver", "a space"),
            (json!({ "deliver": 100 }), "deliver", "string"),
            (json!({ "counterparty": "bbo" }), "counterparty", "unknown name"),
            (json!({ "counterparty": "alice" }), "counterparty", "must differ"),
            (json!({ "reference": null }), "reference", "missing"),
            (json!({ "reference": "x".repeat(141) }), "reference", "140"),
            (json!({ "receive": "1 BOND" }), "receive", "not valid here"),
            (json!({ "amount": "1 USD" }), "amount", "unknown field"),
            (json!({ "action": "issue", "deliver": "1 BOND" }), "deliver", "only bob"),
        ] {
            let problem = desk.post("settlements", with_fields(&pay("P", "1 USD"), changes)).await;
            assert_eq!(problem["violations"][0]["field"], field, "{problem}");
            assert!(problem["detail"].as_str().unwrap().contains(cause), "{problem}");
        }
        let insufficient = desk.post("settlements", pay("P", "1000.01 USD")).await;
        assert_eq!(insufficient["detail"], "the party must deliver 1000.01 USD, but has 1000.00 USD available");
        assert_eq!(ledger.size(), size);
        assert_eq!(desk.settle(pay("P", "USD 1_000")).await["legs"][0]["minor_units"], "100000");
    });
}

#[test]
fn an_asset_description_is_immutable_and_does_not_rescale_amounts_in_minor_units() {
    with_desk(async |desk, _, _| {
        let issue =
            |reference, amount| json!({ "action": "issue", "reference": reference, "party": "bob", "deliver": amount });
        assert_eq!(desk.settle(issue("1", "100 EUR@bob")).await["legs"][0]["minor_units"], "100");
        let euro = json!({ "issuer": "bob", "symbol": "EUR", "name": "euro", "decimals": 2 });
        assert_eq!(desk.post_ok("assets", euro.clone()).await, desk.post_ok("assets", euro.clone()).await);
        assert_eq!(desk.post("assets", with_fields(&euro, json!({ "decimals": 3 }))).await["code"], 421);
        assert_eq!(desk.error_code(issue("2", "100 EUR@bob")).await, 307);
        assert_eq!(desk.settle(issue("2", "100.0 EUR")).await["legs"][0]["minor_units"], "10000");
        // Another issuer's asset with the same symbol does not replace the address book entry.
        assert_eq!(
            desk.post_ok("assets", with_fields(&euro, json!({ "issuer": "alice" }))).await["written_as"],
            "EUR@alice"
        );
    });
}

#[test]
fn each_instruction_in_a_bulk_request_has_its_own_result() {
    with_desk(async |desk, _, _| {
        let many = json!([accept("T"), pay("A", "1 USD"), { "action": 7 }, propose("T"), pay("A", "1 USD"), pay("A", "2 USD")]);
        let results = desk.post("settlements", many.clone()).await;
        assert_eq!(strings_at(&results, "/problem/name"), ["", "", "BadRequest", "", "", "ReferenceTaken"]);
        assert_eq!(results[0]["settlement"]["status"], "settled");
        let lines: String = many.as_array().unwrap().iter().map(|line| format!("{line}\r\n\r\n")).collect();
        let lines = format!("\u{feff}{lines}{}", pay("B", "3 USD"));
        let response =
            desk.send("POST", "settlements", &[("content-type", "application/x-ndjson")], lines.clone()).await;
        let text = response.into_body().collect().await.unwrap().to_bytes();
        let results: Value =
            serde_json::Deserializer::from_slice(&text).into_iter::<Value>().map(Result::unwrap).collect();
        assert_eq!(strings_at(&results, "/problem/name"), ["", "", "BadRequest", "", "", "ReferenceTaken", ""]);
        assert_eq!(results[6]["index"], 12);
        assert_eq!(desk.free_balances("bob").await, ["104.50 USD", "45 BOND"]);
        let unannounced = response_json(desk.send("POST", "settlements", &[], lines).await).await;
        assert!(unannounced["detail"].as_str().unwrap().contains("x-ndjson"), "{unannounced}");
    });
}

#[test]
fn payments_use_the_strategy_configured_for_their_asset() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    run_process(async { TestDesk::open_funded(&ledger, directory.path()).await.settle(pay("first", "500 USD")).await });
    run_process(async {
        let mut options = options(directory.path(), "first");
        options.strategies.asset_overrides = vec![("BOND".to_owned(), "serial".parse().unwrap())];
        let desk = TestDesk::open_with_options(&ledger, options).await.unwrap();
        for (symbol, is_serial) in [("BOND", true), ("USD", false)] {
            let back = json!({ "party": "bob", "counterparty": "alice" });
            let payment =
                |number| with_fields(&pay(&format!("{symbol}-{number}"), &format!("1 {symbol}")), back.clone());
            let results = desk.post("settlements", (0..40).map(payment).collect()).await;
            let transactions = std::collections::BTreeSet::from_iter(strings_at(&results, "/settlement/transaction"));
            assert!(!transactions.contains(""), "{results}");
            assert_eq!(transactions.len() == 40, is_serial, "{symbol}: {}", transactions.len());
        }
    });
}

#[test]
fn an_asset_description_published_by_another_desk_applies_immediately() {
    with_desk(async |desk, ledger, directory| {
        let other = TestDesk::open(ledger, directory, "second").await;
        assert_eq!(other.get("assets/EUR@alice").await["decimals"], json!(null));
        desk.post_ok("assets", json!({ "issuer": "alice", "symbol": "EUR", "name": "euro", "decimals": 2 })).await;
        let issue = json!({ "action": "issue", "reference": "E", "party": "alice", "deliver": "7 EUR@alice" });
        assert_eq!(other.settle(issue).await["legs"][0]["minor_units"], "700");
    });
}
