//! Tests that a desk's controls apply to every leg of holds, captures, transfers and redemptions. The conformance
//! scenarios test their results.

use serde_json::{Value, json};

use crate::fixture::{TestDesk, pay, strings_at, with_desk, with_fields};
use crate::results::fetch_ui_body;

fn hold(reference: &str, amount: &str) -> Value {
    with_fields(&pay(reference, amount), json!({ "action": "hold" }))
}

fn legs(legs: &[[&str; 3]]) -> Value {
    legs.iter()
        .map(|[payer, receiver, amount]| json!({ "payer": payer, "receiver": receiver, "amount": amount }))
        .collect()
}

fn capture(reference: &str, amount: &str, further_legs: &[[&str; 3]]) -> Value {
    json!({
        "action": "capture", "reference": reference, "party": "bob", "counterparty": "alice", "receive": amount,
        "legs": legs(further_legs),
    })
}

fn transfer(reference: &str, payments: &[[&str; 3]]) -> Value {
    json!({ "action": "transfer", "reference": reference, "party": "bob", "legs": legs(payments) })
}

fn redeem(reference: &str, amount: &str) -> Value {
    json!({ "action": "redeem", "reference": reference, "party": "alice", "deliver": amount })
}

/// Asserts that the instructions fail with `code`, both as a dry run and for real.
async fn assert_refused(desk: &TestDesk, code: u16, instructions: &[Value]) {
    for instruction in instructions {
        for path in ["settlements?dry_run=true", "settlements"] {
            let response = desk.post(path, instruction.clone()).await;
            assert_eq!(response["code"], code, "{path} {instruction}: {response}");
        }
    }
}

/// Instructions that deliver 100.01 USD for Alice in total, although no single leg does.
fn large_deliveries() -> [Value; 4] {
    let split = [["bob", "alice", "1 BOND"], ["alice", "bob", "50 USD"], ["alice", "bob", "50.01 USD"]];
    [hold("L", "100.01 USD"), redeem("L", "100.01 USD"), transfer("L", &split), capture("H", "1 USD", &split)]
}

#[test]
fn a_token_must_cover_every_payer_and_its_total() {
    with_desk(async |desk, _, _| {
        desk.settle(hold("H", "10 USD")).await;
        let bobs = desk.with_new_token(json!({ "name": "b", "rights": ["settle"], "parties": ["bob"] })).await;
        let from_alice = [["bob", "alice", "1 BOND"], ["alice", "bob", "1 USD"]];
        let for_alice =
            [transfer("X", &from_alice), capture("H", "1 USD", &from_alice), hold("J", "1 USD"), redeem("R", "1 USD")];
        assert_refused(&bobs, 320, &for_alice).await;
        assert_eq!(bobs.post("parties/alice/merge", json!({ "asset": "USD" })).await["code"], 320);

        let limits = json!({ "name": "l", "rights": ["settle"], "limits": ["100.00 USD", "1 BOND"] });
        let limited = desk.with_new_token(limits).await;
        assert_refused(&limited, 320, &large_deliveries()).await;
        assert_eq!(desk.free_balances("alice").await, ["990.00 USD"]);
        limited.settle(transfer("X", &from_alice)).await;
        bobs.settle(capture("H", "4 USD", &[])).await;
        assert_eq!(desk.free_balances("alice").await, ["1 BOND", "995.00 USD"]);
    });
}

#[test]
fn approval_thresholds_apply_to_every_payer() {
    with_desk(async |desk, ledger, _| {
        desk.settle(hold("H", "10 USD")).await;
        desk.post_ok("settings", json!({ "approval_above": ["100.00 USD"] })).await;
        assert_refused(&desk, 320, &large_deliveries()).await;

        ledger.clock().advance(std::time::Duration::from_secs(86_400));
        desk.post_ok("settings", json!({ "daily_approval_above": ["150.00 USD"] })).await;
        let exchange = |reference, amount| transfer(reference, &[["bob", "alice", "1 BOND"], ["alice", "bob", amount]]);
        for _repeat in 0..2 {
            desk.settle(exchange("X-1", "100 USD")).await;
        }
        assert_refused(&desk, 320, &[exchange("X-2", "50.01 USD"), hold("J", "50.01 USD")]).await;
        desk.settle(exchange("X-2", "50 USD")).await;
    });
}

#[test]
fn a_stop_of_any_payer_blocks_the_reference() {
    with_desk(async |desk, ledger, directory| {
        desk.settle(hold("H", "10 USD")).await;
        desk.queue(with_fields(&pay("STOP", "1 USD"), json!({ "hold": true }))).await;
        let from_alice = [["bob", "alice", "1 BOND"], ["alice", "bob", "1 USD"]];
        let capture = with_fields(&capture("STOP", "1 USD", &from_alice), json!({ "counterparty_reference": "H" }));
        let stopped = [hold("STOP", "1 USD"), redeem("STOP", "1 USD"), transfer("STOP", &from_alice), capture];
        assert_refused(&TestDesk::open(ledger, directory, "second").await, 419, &stopped).await;
    });
}

#[test]
fn a_dry_run_follows_the_funds_of_every_leg_and_changes_nothing() {
    with_desk(async |desk, ledger, _| {
        let size = ledger.size();
        let instructions = json!([
            hold("H", "100 USD"),
            capture("H", "100.01 USD", &[]),
            capture("H", "60 USD", &[["bob", "alice", "61 USD"]]),
            capture("H", "60 USD", &[["bob", "alice", "1 USD"]]),
            transfer("X", &[["bob", "alice", "1 BOND"], ["alice", "bob", "941.01 USD"]]),
            redeem("R", "941 USD"),
        ]);
        let codes = |results: &Value| {
            Vec::from_iter(results.as_array().unwrap().iter().map(|it| it["problem"]["code"].as_u64()))
        };
        let expected = [None, Some(432), Some(400), None, Some(400), None];
        let previews = desk.post("settlements?dry_run=true", instructions.clone()).await;
        assert_eq!((codes(&previews), ledger.size()), (expected.to_vec(), size), "{previews}");
        for (instruction, code) in instructions.as_array().unwrap().iter().zip(expected) {
            assert_eq!(desk.error_code(instruction.clone()).await.as_u64(), code, "{instruction}");
        }
    });
}

#[test]
fn no_view_shows_a_marker_or_a_payment_to_oneself() {
    with_desk(async |desk, _, _| {
        for reference in ["PART", "ACCEPTED", "OPEN"] {
            desk.settle(hold(reference, "10 USD")).await;
        }
        let captured = desk.settle(capture("PART", "4 USD", &[])).await;
        assert_eq!(strings_at(&captured["net_legs"], "/amount"), ["4.00 USD"]);
        let terms = desk.get("settlements/ACCEPTED?party=alice").await["terms"].clone();
        desk.settle(json!({ "action": "accept", "reference": "ACCEPTED", "party": "bob", "terms": terms })).await;
        assert_eq!(desk.settle(redeem("R", "1 USD")).await["redemption"], true);

        let mut views = Vec::new();
        for path in
            "settlements changes balances assets parties/bob/balances parties/bob/statement parties/alice/statement"
                .split(' ')
        {
            views.push(desk.get(path).await.to_string());
        }
        for path in ["/blotter".to_owned(), format!("/settlements/{}", captured["position"].as_str().unwrap())] {
            views.push(fetch_ui_body(&desk, &path).await);
        }
        assert!(views.last().unwrap().contains("captured 4.00 USD"));
        for view in views {
            assert!(!view.contains("MARKER") && !view.contains("\"code\""), "{view}");
        }
        let movements = &desk.get("parties/alice/statement").await["movements"];
        let redemptions = movements.as_array().unwrap().iter().filter(|it| it["reference"] == "R");
        assert_eq!(strings_at(&redemptions.cloned().collect(), "/change/minor_units"), ["-100"], "{movements}");
    });
}
