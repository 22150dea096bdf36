//! Tests of file rows that hold, postpone or cancel a trade, and of files with contradictory rows.

use serde_json::json;

use crate::files::{blotter_csv, line_reports, line_results, single_party_desk, with_two_desks};
use crate::fixture::{TestDesk, with_desk};

/// Builds a file in which Alice buys one bond per trade, with the given status and settlement date.
fn purchases_csv(references: impl IntoIterator<Item = usize>, status: &str, date: &str) -> String {
    let row = |number| format!("T-{number},buy,bob,1,BOND,10.00,USD,{status},{date}\n");
    let rows: String = references.into_iter().map(row).collect();
    format!("ref,side,counterparty,qty,symbol,price,ccy,status,settlement date\n{rows}")
}

fn confirmed_purchase_csv(number: usize) -> String {
    purchases_csv([number], "confirmed", "2025-11-17")
}

#[test]
fn holding_or_postponing_a_trade_withdraws_its_proposal_until_it_is_resubmitted() {
    with_two_desks(async |alice, bob, _| {
        for (number, stop) in
            [(1, purchases_csv([1], "on hold", "2025-11-17")), (2, purchases_csv([2], "confirmed", "2999-01-01"))]
        {
            let (path, before) = (format!("settlements/T-{number}"), alice.free_balances("alice").await);
            for _ in 0..2 {
                assert_eq!(line_results(&alice, "", &confirmed_purchase_csv(number)).await, ["open"]);
                assert!(line_reports(&alice, "dry_run", &stop).await[0].to_string().contains("would be withdrawn"));
                assert_eq!(alice.get(&path).await["status"], "open");
                assert_eq!(line_results(&alice, "", &stop).await, ["not due"]);
                assert_eq!(line_results(&alice, "", &stop).await, ["not due"]);
                assert_eq!(
                    (&alice.get(&path).await["status"], &alice.free_balances("alice").await),
                    (&json!("withdrawn"), &before)
                );
            }
            assert_eq!(line_results(&alice, "", &confirmed_purchase_csv(number)).await, ["open"]);
            // The released proposal has its original terms, which the counterparty computes from its own records.
            let accept = json!({
                "action": "accept", "reference": format!("T-{number}"), "party": "bob", "counterparty": "alice",
                "deliver": "1 BOND", "receive": "10.00 USD",
            });
            bob.settle(accept).await;
            assert_eq!(line_results(&alice, "", &confirmed_purchase_csv(number)).await, ["settled"]);
            assert_eq!(line_results(&alice, "", &stop).await, ["settled"]);
        }
        assert_eq!(alice.free_balances("alice").await, ["2 BOND", "980.00 USD"]);
    });
}

#[test]
fn a_released_trade_accepts_a_counterparty_proposal_made_during_the_hold() {
    with_two_desks(async |alice, bob, _| {
        assert_eq!(line_results(&alice, "", &confirmed_purchase_csv(1)).await, ["open"]);
        assert_eq!(line_results(&alice, "", &purchases_csv([1], "on hold", "")).await, ["not due"]);
        assert_eq!(line_results(&bob, "", &blotter_csv("sell", "alice", [1])).await, ["open"]);
        for file in [confirmed_purchase_csv(1), confirmed_purchase_csv(1), purchases_csv([1], "on hold", "")] {
            assert_eq!(line_results(&alice, "", &file).await, ["settled"]);
        }
        assert_eq!(alice.free_balances("alice").await, ["1 BOND", "990.00 USD"]);
    });
}

#[test]
fn a_hold_that_races_with_an_acceptance_reports_which_won() {
    with_two_desks(async |alice, bob, _| {
        assert_eq!(line_results(&alice, "", &purchases_csv(0..40, "", "")).await, ["open"; 40]);
        let (held, sold) = (purchases_csv(0..40, "on hold", ""), blotter_csv("sell", "alice", (0..40).rev()));
        let (alice_results, bob_results) = tokio::join!(line_results(&alice, "", &held), line_results(&bob, "", &sold));
        for pair in alice_results.iter().zip(bob_results.iter().rev()) {
            assert!(matches!((&**pair.0, &**pair.1), ("settled", "settled") | ("not due", "open")), "{pair:?}");
        }
        assert_eq!(line_results(&alice, "", &purchases_csv(0..40, "", "")).await, ["settled"; 40]);
        assert_eq!(alice.free_balances("alice").await, ["40 BOND", "600.00 USD"]);
    });
}

#[test]
fn any_desk_can_hold_a_trade_but_only_that_desk_can_release_it() {
    with_desk(async |both, ledger, directory| {
        let alice = single_party_desk(ledger, directory, "alice").await;
        assert_eq!(line_results(&alice, "", &confirmed_purchase_csv(1)).await, ["open"]);
        assert_eq!(line_results(&both, "party=alice", &purchases_csv([1], "on hold", "")).await, ["not due"]);
        assert_eq!(alice.free_balances("alice").await, ["1000.00 USD"]);
        let refused = &line_reports(&alice, "", &confirmed_purchase_csv(1)).await[0]["problem"];
        assert!(refused["code"] == 422 && refused["detail"].to_string().contains("hold it here first"), "{refused}");
        assert_eq!(line_results(&alice, "", &purchases_csv([1], "on hold", "")).await, ["not due"]);
        assert_eq!(line_results(&alice, "", &confirmed_purchase_csv(1)).await, ["open"]);
        // A manual withdrawal is not a hold, so resubmitting the line does not release it.
        alice.settle(json!({ "action": "withdraw", "party": "alice", "reference": "T-1" })).await;
        assert_eq!(line_results(&alice, "", &confirmed_purchase_csv(1)).await, ["422"]);
    });
}

#[test]
fn a_cancelled_trade_cannot_be_resubmitted() {
    with_two_desks(async |alice, bob, _| {
        assert_eq!(line_results(&alice, "", &confirmed_purchase_csv(1)).await, ["open"]);
        let cancelled = purchases_csv([1, 2], "cancelled", "");
        assert_eq!(line_results(&alice, "", &cancelled).await, ["not due", "307"]);
        assert_eq!(line_results(&bob, "", &blotter_csv("sell", "alice", [1, 2])).await, ["open"; 2]);
        assert_eq!(line_results(&alice, "", &purchases_csv([1, 2], "", "")).await, ["422"; 2]);
        assert_eq!(line_results(&alice, "", &cancelled).await, ["not due", "307"]);
        assert_eq!(line_results(&alice, "", &confirmed_purchase_csv(3)).await, ["open"]);
        assert_eq!(
            line_results(&alice, "", &purchases_csv([3], "cancelled", "").replace("10.00", "")).await,
            ["not due"]
        );
        assert_eq!(alice.free_balances("alice").await, ["1000.00 USD"]);
    });
}

async fn submit_payments(desk: &TestDesk, rows: &str) -> Vec<String> {
    line_results(desk, "party=alice", &format!("reference,payee,amount,status,settlement date\n{rows}")).await
}

#[test]
fn a_settled_payment_is_never_reported_as_not_due() {
    with_desk(async |desk, _, _| {
        assert_eq!(submit_payments(&desk, "P-1,bob,1.00 USD,,").await, ["settled"]);
        assert_eq!(submit_payments(&desk, "P-1,bob,1.00 USD,,2999-01-01").await, ["settled"]);
        assert_eq!(submit_payments(&desk, "P-1,bob,2.00 USD,on hold,").await, ["419"]);
        assert_eq!(submit_payments(&desk, "P-1,bob,1.00 USD,,\nP-1,bob,1.00 USD,cancelled,").await, ["settled", "419"]);
        assert_eq!(desk.free_balances("alice").await, ["999.00 USD"]);
    });
}

#[test]
fn contradictory_rows_are_detected_however_far_apart() {
    with_desk(async |desk, _, _| {
        let between: String = (0..5_000).map(|number| format!("L-{number},bob,1.00 USD,,2999-01-01\n")).collect();
        let first = "P-1,bob,1.00 USD,,\nP-2,bob,1.00 USD,,\nP-3,bob,1.00 USD,,\nP-4,bob,1.00 USD,,\n";
        let last = "P-1\u{200b},bob,2.00 USD,,\nP-2,nobody,1.00 USD,,\nP-3,bob,1.00 USD,,2999-01-01\n";
        let found = submit_payments(&desk, &format!("{first}{between}{last}")).await;
        assert_eq!(found[..4], ["419", "419", "not due", "settled"]);
        assert_eq!(desk.free_balances("alice").await, ["999.00 USD"]);
    });
}

#[test]
fn a_hold_leaves_the_same_reference_of_another_party_alone() {
    with_desk(async |desk, _, _| {
        let file = "reference,payer,payee,amount,status\nP-1,alice,bob,1.00 USD,on hold\nP-1,bob,alice,1 BOND,\n";
        assert_eq!(line_results(&desk, "", file).await, ["not due", "settled"]);
    });
}

#[test]
fn a_row_does_not_act_for_a_counterparty_that_has_held_the_trade() {
    with_desk(async |desk, _, _| {
        let sold = |status: &str| purchases_csv([1], status, "").replace("buy,bob", "sell,alice");
        assert_eq!(line_results(&desk, "party=bob", &sold("on hold")).await, ["not due"]);
        assert_eq!(line_results(&desk, "party=alice", &confirmed_purchase_csv(1)).await, ["not due"]);
        assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);
        assert_eq!(line_results(&desk, "party=bob", &sold("confirmed")).await, ["settled"]);
        assert_eq!(line_results(&desk, "party=alice", &confirmed_purchase_csv(1)).await, ["settled"]);
        assert_eq!(desk.free_balances("alice").await, ["1 BOND", "990.00 USD"]);
    });
}

#[test]
fn the_error_for_an_invalid_line_warns_that_its_proposal_stays_open() {
    with_two_desks(async |alice, _, _| {
        assert_eq!(line_results(&alice, "", &confirmed_purchase_csv(1)).await, ["open"]);
        for file in [purchases_csv([1], "amended", ""), purchases_csv([1], "", "TBD")] {
            let report = line_reports(&alice, "", &file).await[0].take();
            assert!(report["status"] == "failed" && report.to_string().contains("stays open"), "{report}");
        }
        // A row can put a trade on hold even if its settlement date is invalid.
        assert_eq!(line_results(&alice, "", &purchases_csv([1], "on hold", "TBD")).await, ["not due"]);
        assert_eq!(alice.get("settlements/T-1").await["status"], "withdrawn");
    });
}

#[test]
fn a_row_resubmitted_with_a_different_reference_column_is_refused() {
    with_desk(async |desk, _, _| {
        assert_eq!(line_results(&desk, "party=alice", "id,payee,amount,currency\n1,bob,5.00,USD\n").await, ["settled"]);
        let options = "party=alice&columns=invoice:reference,id:ignore";
        let file = "id,invoice,payee,amount,currency\n1,R-3,bob,5.00,USD\n2,R-4,bob,5.00,USD\n";
        assert_eq!(line_results(&desk, options, file).await, ["419", "settled"]);
        assert_eq!(desk.free_balances("alice").await, ["990.00 USD"]);
    });
}
