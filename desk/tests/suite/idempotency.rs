//! Tests that a reference settles at most once across resubmissions, desks and crashes.

use std::path::Path;
use std::time::Duration;

use client::strategy::Outbox;
use client::testkit::{LocalLedger, Mishap};
use desk::{DeskFault, DeskOptions};
use serde_json::{Value, json};

use crate::fixture::{
    TestDesk, accept, options, pay, propose, response_json, run_process, strings_at, with_desk, with_fields,
};

#[test]
fn a_reference_cannot_be_reused_for_a_different_instruction() {
    with_desk(async |desk, _, _| {
        desk.node.plan([Mishap::LoseAnswer, Mishap::LoseRequest]);
        let first = desk.settle(pay("P", "10 USD")).await;
        assert_eq!(desk.settle(pay("P", "10.00 USD@ALICE")).await, first);
        for other in [pay("P", "11 USD"), propose("P"), with_fields(&pay("P", "10 USD"), json!({ "action": "issue" }))]
        {
            assert_eq!(desk.error_code(other).await, 419);
        }
        assert_eq!(desk.free_balances("alice").await, ["990.00 USD"]);
    });
}

#[test]
fn instructions_sent_to_two_desks_concurrently_settle_only_once() {
    with_desk(async |one, ledger, directory| {
        let other = TestDesk::open(ledger, directory, "second").await;
        // The instructions spend all of Alice's funds, so the slower desk also sees insufficient funds.
        let payments = (0..195).map(|number| pay(&format!("P-{number}"), "4.10 USD"));
        let all: Value = payments.chain([pay("rest", "100 USD"), propose("T"), accept("T")]).collect();
        let (first, second) = tokio::join!(one.post("settlements", all.clone()), other.post("settlements", all));
        assert_eq!(
            strings_at(&first, "/problem/detail").concat() + &strings_at(&second, "/problem/detail").concat(),
            ""
        );
        assert_eq!(
            strings_at(&first, "/settlement/position")[..196],
            strings_at(&second, "/settlement/position")[..196]
        );
        assert_eq!(one.free_balances("bob").await, ["1000.00 USD", "45 BOND"]);
    });
}

/// Crashes a desk while a payment is in its outbox but has not yet reached the ledger. Returns the payment's
/// transaction.
pub(crate) fn crash_while_paying(ledger: &LocalLedger, directory: &Path) -> client::SignedTransaction {
    crash_during_instruction(ledger, directory, pay("crash", "10 USD"))
}

/// Crashes a desk while an instruction is in its outbox, and returns the transaction. The instruction's reference must
/// be `crash`.
pub(crate) fn crash_during_instruction(
    ledger: &LocalLedger,
    directory: &Path,
    instruction: Value,
) -> client::SignedTransaction {
    run_process(async {
        let desk = TestDesk::open_funded(ledger, directory).await;
        desk.node.plan([Mishap::Hang]);
        drop(tokio::spawn(async move { desk.settle(instruction).await }));
        let is_payment = |file: std::io::Result<std::fs::DirEntry>| {
            let path = file.unwrap().path();
            let content = std::fs::read(&path).unwrap_or_default();
            path.extension().is_some_and(|it| it == "transactions") && content.windows(5).any(|bytes| bytes == b"crash")
        };
        while !std::fs::read_dir(directory.join("first/outbox")).unwrap().any(is_payment) {
            tokio::task::yield_now().await;
        }
    });
    let stored = Outbox::open(directory.join("first/outbox")).unwrap().kept().unwrap();
    stored.into_iter().find(|stored| stored.bytes().windows(5).any(|bytes| bytes == b"crash")).unwrap()
}

#[test]
fn a_restarted_desk_finishes_the_payment_in_its_outbox() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let sent = crash_while_paying(&ledger, directory.path());
    run_process(async {
        let desk = TestDesk::open(&ledger, directory.path(), "first").await;
        assert_eq!(desk.get("settlements/crash").await["transaction"], sent.id().to_string());
        assert_eq!(desk.settle(pay("crash", "10 USD")).await["transaction"], sent.id().to_string());
        assert_eq!(desk.free_balances("alice").await, ["990.00 USD"]);
    });
}

#[test]
fn a_reference_whose_outcome_was_pruned_is_never_resubmitted() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let sent = crash_while_paying(&ledger, directory.path());
    ledger.clock().advance(Duration::from_secs(3_600));
    ledger.forget(&sent.id(), sent.valid_until());
    for _ in 0..2 {
        run_process(async {
            let desk = TestDesk::open(&ledger, directory.path(), "first").await;
            let problem = desk.post("settlements", pay("crash", "10 USD")).await;
            assert_eq!((&problem["code"], &problem["effect"]), (&json!(304), &json!("unknown")));
            assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);
        });
    }
}

#[test]
fn a_desk_stops_on_a_ledger_that_is_missing_its_reported_settlements() {
    let directory = tempfile::tempdir().unwrap();
    run_process(async {
        TestDesk::open_funded(&LocalLedger::new("desk"), directory.path()).await.settle(pay("P", "1 USD")).await
    });
    // Use a different ledger with the same name. Its history is shorter than the desk's journal in the first iteration,
    // and longer in the second.
    let other = LocalLedger::new("desk");
    for _ in 0..2 {
        run_process(async {
            let refused = TestDesk::open_with_options(&other, options(directory.path(), "first")).await.err();
            assert!(matches!(refused, Some(DeskFault::LedgerHistoryMismatch { .. })), "{refused:?}");
            let elsewhere = tempfile::tempdir().unwrap();
            let desk = TestDesk::open_funded(&other, elsewhere.path()).await;
            desk.settle(propose("T")).await;
            desk.settle(accept("T")).await;
        });
    }
    run_process(async {
        let desk = TestDesk::open_with_options(
            &other,
            DeskOptions { should_rebuild_journal: true, ..options(directory.path(), "first") },
        )
        .await
        .unwrap();
        assert_eq!(desk.get("settlements/P").await["code"], 306);
    });
}

#[test]
fn an_idempotency_key_replays_its_first_response_and_refuses_other_payloads() {
    with_desk(async |desk, _, _| {
        let send = async |body: Value| {
            response_json(desk.send("POST", "settlements", &[("idempotency-key", "k")], body.to_string()).await).await
        };
        let first = send(pay("P", "2000 USD")).await;
        assert_eq!(first["code"], 400);
        desk.settle(json!({ "action": "issue", "reference": "more", "party": "alice", "deliver": "5000 USD" })).await;
        assert_eq!(send(pay("P", "2000 USD")).await, first);
        assert_eq!(send(pay("Q", "1 USD")).await["code"], 327);
        assert_eq!(desk.free_balances("alice").await, ["6000.00 USD"]);

        let keyed = async |desk: &TestDesk, path: &str| {
            let response = desk.send("POST", path, &[("idempotency-key", "l")], pay("R", "1 USD").to_string()).await;
            (
                response.status().as_u16(),
                response.headers().get("idempotent-replayed").is_some_and(|it| it == "true"),
            )
        };
        let other = desk.post_ok("tokens", json!({ "name": "other", "rights": ["settle"] })).await;
        assert_eq!(keyed(&desk, "settlements?dryrun").await, (400, false));
        assert_eq!(keyed(&desk, "settlements").await, (200, false));
        assert_eq!(keyed(&desk, "settlements").await, (200, true));
        assert_eq!(keyed(&desk, "settlements?dry_run=false").await, (422, false));
        assert_eq!(keyed(&desk.with_token(&other["secret"]), "settlements").await, (200, false));
    });
}

#[test]
fn a_disconnected_desk_does_not_confirm_resubmissions_and_adds_a_warning_to_reads() {
    with_desk(async |desk, _, _| {
        let body = pay("P", "1 USD").to_string();
        let keyed = async || {
            response_json(desk.send("POST", "settlements", &[("idempotency-key", "k")], body.clone()).await).await
        };
        assert_eq!(keyed().await["status"], "settled");
        assert_eq!(desk.get("settlements/P").await.get("warnings"), None);
        desk.node.stop();
        for repeat in <[_; 2]>::from(tokio::join!(keyed(), desk.post("settlements", pay("P", "1 USD")))) {
            assert_eq!(repeat["effect"], "unknown", "{repeat}");
        }
        for read in [desk.get("settlements/P").await, desk.get("settlements").await] {
            assert!(read["warnings"][0].as_str().unwrap().contains("is not responding"), "{read}");
        }
        desk.node.start();
        assert_eq!(keyed().await["status"], "settled");
    });
}
