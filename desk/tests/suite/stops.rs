//! Tests of holds, cancellations and approvals across desks with the same keys. The test harness's settlement-day
//! simulation also covers cloned desks, restores and races.

use serde_json::{Value, json};

use crate::files::{line_reports, submit_file};
use crate::fixture::{TestDesk, pay, propose, strings_at, swap, with_desk, with_fields};
use crate::queued::payment_from_bob;

fn held_payment(reference: &str) -> Value {
    with_fields(&pay(reference, "10 USD"), json!({ "hold": true }))
}

async fn with_token_for_alice(desk: &TestDesk, name: &str) -> TestDesk {
    desk.with_new_token(json!({ "name": name, "rights": ["see", "settle"], "parties": ["alice"] })).await
}

#[test]
fn holds_and_cancellations_bind_a_second_desk_and_do_not_appear_as_settlements() {
    with_desk(async |desk, ledger, directory| {
        let before = (
            desk.get("settlements").await,
            desk.get("parties/alice/statement").await,
            desk.free_balances("alice").await,
        );
        desk.queue(json!([
            held_payment("HELD"),
            held_payment("CANCELLED"),
            with_fields(&swap("SWAP"), json!({ "hold": true }))
        ]))
        .await;
        assert_eq!(desk.change_instruction("CANCELLED/cancel").await["reason"], "admin has cancelled it");
        submit_file(&desk, "", &[], "reference,payer,payee,amount,currency,status\nROW,alice,bob,10,USD,cancelled\n")
            .await;

        let other = TestDesk::open(ledger, directory, "second").await;
        for instruction in [
            pay("HELD", "10 USD"),
            pay("CANCELLED", "11 USD"),
            pay("ROW", "10 USD"),
            propose("SWAP"),
            payment_from_bob("SWAP", "1 BOND"),
        ] {
            assert_eq!(other.post("settlements?dry_run=true", instruction.clone()).await["code"], 419);
            assert_eq!(other.error_code(instruction).await, 419);
        }
        assert_eq!(other.queue(pay("HELD", "10 USD")).await["reason"], "admin submitted it on hold");
        assert_eq!(other.queue(pay("CANCELLED", "10 USD")).await["state"], "cancelled");
        assert_eq!(
            other.get("settlements").await["settlements"].as_array().unwrap(),
            before.0["settlements"].as_array().unwrap()
        );
        assert_eq!(other.get("parties/alice/statement").await["movements"], before.1["movements"]);
        assert_eq!(other.free_balances("alice").await, before.2);

        other.change_instruction("HELD/release").await;
        assert_eq!(desk.wait_for_state("HELD", "settled").await["exception"], Value::Null);
    });
}

#[test]
fn a_hold_or_cancellation_made_offline_is_local_and_settlement_by_another_desk_is_flagged() {
    with_desk(async |desk, ledger, directory| {
        desk.queue(json!([pay("P-1", "2000 USD"), pay("P-2", "2000 USD"), pay("P-3", "2000 USD")])).await;
        let other = TestDesk::open(ledger, directory, "second").await;
        desk.node.stop();
        for stopped in
            futures::future::join_all(["P-1/cancel", "P-2/hold", "P-3/cancel"].map(|it| desk.change_instruction(it)))
                .await
        {
            assert_eq!(stopped["local_only"], true);
            assert!(stopped["reason"].as_str().unwrap().contains("Other desks cannot see"), "{stopped}");
        }
        other.fund("MORE", "6000 USD").await;
        other.settle(json!([pay("P-1", "2000 USD"), pay("P-2", "2000 USD")])).await;
        desk.node.start();
        desk.wait_for_state("P-2", "settled").await;
        while desk.change_instruction("P-3/cancel").await["local_only"] == true {}
        assert_eq!(other.error_code(pay("P-3", "2000 USD")).await, 419);

        let found = &desk.get("instructions?exception=true").await["instructions"];
        assert_eq!(strings_at(found, "/reference"), ["P-2", "P-1"]);
        for (view, expected_text) in [(&found[0], "although it was on hold"), (&found[1], "although it was cancelled")]
        {
            assert!(
                ["reason", "history", "exception"].iter().all(|field| view[field].to_string().contains(expected_text)),
                "{view}"
            );
        }
    });
}

#[test]
fn a_release_covers_only_the_terms_that_were_released() {
    with_desk(async |desk, ledger, directory| {
        desk.queue(with_fields(&held_payment("P-1"), json!({ "deliver": "2000 USD" }))).await;
        let other = TestDesk::open(ledger, directory, "second").await;
        other.queue(pay("P-1", "500 USD")).await;
        assert_eq!(desk.change_instruction("P-1/release").await["local_only"], Value::Null);
        assert_eq!(other.change_instruction("P-1/release").await["code"], 419);
        assert_eq!(other.free_balances("alice").await, ["1000.00 USD"]);
    });
}

#[test]
fn a_hold_from_a_file_applies_to_other_desks_or_is_reported_as_local_only() {
    with_desk(async |desk, ledger, directory| {
        let other = TestDesk::open(ledger, directory, "second").await;
        let file = |status| format!("reference,payer,payee,amount,currency,status\nP-1,alice,bob,10,USD,{status}\n");
        assert_eq!(line_reports(&desk, "", &file("hold")).await[0]["local_only"], true);
        assert!(submit_file(&desk, "", &[], &file("hold")).await.contains("local_only"));
        assert_eq!(line_reports(&desk, "keep=true", &file("hold")).await[0]["local_only"], Value::Null);
        assert_eq!(other.error_code(pay("P-1", "10 USD")).await, 419);

        // Repeating a hold adds no history, and does not let a file release a manual hold.
        let history = desk.change_instruction("P-1/hold").await["history"].clone();
        desk.change_instruction("P-1/hold").await;
        for status in ["hold", "new"] {
            let report = &line_reports(&desk, "keep=true", &file(status)).await[0];
            assert_eq!((&report["status"], &report["instruction"]["history"]), (&json!("on hold"), &history));
        }
    });
}

#[test]
fn a_resubmission_on_hold_adds_its_own_hold_unless_the_instruction_is_released() {
    with_desk(async |desk, _, _| {
        let (firm, payment) = (
            with_token_for_alice(&desk, "firm").await,
            with_fields(&held_payment("P-1"), json!({ "deliver": "2000 USD" })),
        );
        firm.queue(payment.clone()).await;
        desk.queue(payment.clone()).await;
        assert_eq!(firm.change_instruction("P-1/release").await["state"], "on_hold");
        desk.change_instruction("P-1/release").await;
        assert_eq!(desk.queue(payment).await["hold"], false);
    });
}

#[test]
fn holds_by_different_owners_are_released_separately() {
    with_desk(async |desk, ledger, directory| {
        let (first, second) = (with_token_for_alice(&desk, "first").await, with_token_for_alice(&desk, "second").await);
        first.queue(held_payment("P-1")).await;
        desk.change_instruction("P-1/hold").await;
        assert_eq!(second.change_instruction("P-1/release").await["reason"], "admin has put it on hold");
        assert_eq!(second.change_instruction("P-1/release").await["status"], 403);
        first.change_instruction("P-1/hold").await;
        assert_eq!(desk.change_instruction("P-1/release").await["reason"], "first has put it on hold");
        assert_eq!(desk.change_instruction("P-1/release").await["state"], "settled");

        let row = |status| format!("reference,payer,payee,amount,currency,status\nP-2,alice,bob,10,USD,{status}\n");
        submit_file(&desk, "keep=true", &[], &row("hold")).await;
        submit_file(&first, "keep=true", &[], &row("new")).await;
        assert_eq!(desk.get("instructions/P-2").await["state"], "on_hold");
        let other = TestDesk::open(ledger, directory, "second").await;
        for state in ["on_hold", "settled"] {
            submit_file(&other, "keep=true", &[], &row("new")).await;
            assert_eq!(other.get("instructions/P-2").await["state"], state);
        }
    });
}

#[test]
fn an_approval_without_a_version_covers_only_what_the_approver_has_read() {
    with_desk(async |desk, _, _| {
        desk.post_ok("settings", json!({ "approval_above": ["5.00 USD"] })).await;
        let approver = with_token_for_alice(&desk, "approver").await;
        submit_file(
            &desk,
            "keep=true",
            &[],
            "reference,payer,payee,amount,currency\nP-1,alice,bob,10,USD\nP-2,alice,bob,10,USD\n",
        )
        .await;
        let file = format!("files/{}", desk.get("files").await["files"][0]["id"].as_str().unwrap());
        desk.post_ok("instructions/P-2/amend", json!({ "priority": 1 })).await;
        assert_eq!(approver.change_instruction("P-2/approve").await["state"], "settled");
        for amount in ["20 USD", "30 USD"] {
            approver.get("instructions").await;
            desk.post_ok("instructions/P-1/amend", json!({ "deliver": amount })).await;
            assert_eq!(approver.change_instruction("P-1/approve").await["status"], 400);
            assert_eq!(approver.post(&format!("{file}/approve"), json!(null)).await["status"], 400);
        }
        approver.get(&file).await;
        assert_eq!(approver.post(&format!("{file}/approve"), json!(null)).await["approved"], 1);
    });
}

#[test]
fn the_daily_threshold_counts_settled_proposed_and_queued_deliveries_for_one_day() {
    with_desk(async |desk, ledger, _| {
        let day = std::time::Duration::from_secs(86_400);
        ledger.clock().advance(day);
        desk.post_ok("settings", json!({ "daily_approval_above": ["200.00 USD"] })).await;
        desk.settle(propose("T-1")).await;
        desk.queue(held_payment("P-1")).await;
        assert_eq!(desk.error_code(pay("P-2", "89.51 USD")).await, proto::ProblemKind::Forbidden.code());
        for _repeat in 0..2 {
            desk.settle(pay("P-2", "89.50 USD")).await;
        }
        assert_eq!(desk.queue(pay("P-3", "0.01 USD")).await["state"], "awaiting_approval");
        desk.change_instruction("P-1/cancel").await;
        assert_eq!(desk.queue(pay("P-4", "9.99 USD")).await["state"], "settled");
        ledger.clock().advance(day);
        desk.settle(pay("P-5", "199.99 USD")).await;
    });
}
