//! Tests of how netting allocates funds between competing cycles of trades.

use serde_json::{Value, json};

use crate::fixture::{changed, pay, swap, with_desk};

/// Queues two cycles that compete for Alice's ten gilts. Returns whether the older cycle, worth 100,000 USD, settles.
fn older_circle_wins(later: &str, rates: &Value, unrelated: &[Value]) -> bool {
    let mut wins = false;
    with_desk(async |desk, _, _| {
        for name in ["carol", "dave"] {
            desk.post_ok("parties", json!({ "name": name })).await;
        }
        for (symbol, decimals) in [("EUR", 6), ("JPY", 0), ("GILT", 0)] {
            desk.post_ok(
                "assets",
                json!({ "issuer": "alice", "symbol": symbol, "name": symbol, "decimals": decimals }),
            )
            .await;
        }
        desk.post_ok("settings", json!({ "netting_rates": rates })).await;
        for (buyer, cash) in [("bob", "100000 USD"), ("carol", later)] {
            let sale = changed(&swap(buyer), json!({ "counterparty": buyer, "deliver": "10 GILT", "receive": cash }));
            desk.keep(json!([sale, changed(&pay(&format!("to {buyer}"), cash), json!({ "counterparty": buyer }))]))
                .await;
        }
        for instruction in unrelated {
            desk.keep(instruction.clone()).await;
        }
        desk.fund("GILTS", "10 GILT").await;
        wins = tokio::select! {
            _ = desk.until_state("bob", "settled") => true,
            _ = desk.until_state("carol", "settled") => false,
        };
    });
    wins
}

#[test]
fn netting_weighs_whole_units_by_their_rates() {
    assert!(older_circle_wins("50 EUR", &json!([]), &[]));
    assert!(!older_circle_wins("11000000 JPY", &json!([]), &[]));
    assert!(older_circle_wins("11000000 JPY", &json!([{ "asset": "JPY", "rate": "0.0067" }]), &[]));
}

#[test]
fn a_huge_unrelated_instruction_changes_no_choice() {
    let huge = [changed(&pay("HUGE", &format!("1{} USD", "0".repeat(27))), json!({ "counterparty": "dave" }))];
    assert!(older_circle_wins("60000 EUR", &json!([]), &huge));
    assert!(!older_circle_wins("150000 EUR", &json!([]), &huge));
}

#[test]
fn arriving_funds_go_to_a_circle_before_a_small_delivery_takes_them() {
    let small = [changed(&pay("SMALL", "1 GILT"), json!({ "counterparty": "dave", "priority": 4 }))];
    assert!(older_circle_wins("50 EUR", &json!([]), &small));
}
