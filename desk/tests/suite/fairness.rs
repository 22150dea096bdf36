//! Tests of how netting allocates funds between competing cycles of trades.

use serde_json::{Value, json};

use crate::fixture::{pay, swap, with_desk, with_fields};

/// Queues two cycles that compete for Alice's ten gilts. Returns whether the older cycle, worth 100,000 USD, settles.
fn older_cycle_wins(later_cycle_amount: &str, rates: &Value, unrelated: &[Value]) -> bool {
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
        for (buyer, cash) in [("bob", "100000 USD"), ("carol", later_cycle_amount)] {
            let sale =
                with_fields(&swap(buyer), json!({ "counterparty": buyer, "deliver": "10 GILT", "receive": cash }));
            desk.queue(json!([
                sale,
                with_fields(&pay(&format!("to {buyer}"), cash), json!({ "counterparty": buyer }))
            ]))
            .await;
        }
        for instruction in unrelated {
            desk.queue(instruction.clone()).await;
        }
        desk.fund("GILTS", "10 GILT").await;
        wins = tokio::select! {
            _ = desk.wait_for_state("bob", "settled") => true,
            _ = desk.wait_for_state("carol", "settled") => false,
        };
    });
    wins
}

#[test]
fn netting_weighs_whole_units_by_their_rates() {
    assert!(older_cycle_wins("50 EUR", &json!([]), &[]));
    assert!(!older_cycle_wins("11000000 JPY", &json!([]), &[]));
    assert!(older_cycle_wins("11000000 JPY", &json!([{ "asset": "JPY", "rate": "0.0067" }]), &[]));
}

#[test]
fn a_huge_unrelated_instruction_does_not_change_which_cycle_settles() {
    let huge = [with_fields(&pay("HUGE", &format!("1{} USD", "0".repeat(27))), json!({ "counterparty": "dave" }))];
    assert!(older_cycle_wins("60000 EUR", &json!([]), &huge));
    assert!(!older_cycle_wins("150000 EUR", &json!([]), &huge));
}

#[test]
fn incoming_funds_go_to_a_cycle_before_a_small_delivery() {
    let small = [with_fields(&pay("SMALL", "1 GILT"), json!({ "counterparty": "dave", "priority": 4 }))];
    assert!(older_cycle_wins("50 EUR", &json!([]), &small));
}
