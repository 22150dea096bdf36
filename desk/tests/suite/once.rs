//! A reference settles once: whatever is sent again, to whichever desk, after whichever crash.

use std::path::Path;
use std::time::Duration;

use client::strategy::Outbox;
use client::testkit::{LocalLedger, Mishap};
use desk::{DeskFault, DeskOptions};
use serde_json::{Value, json};

use crate::office::{Office, accept, answer, at_a_desk, but, life, options, pay, propose, texts};

#[test]
fn a_reference_stands_for_one_instruction() {
    at_a_desk(async |office, _, _| {
        office.node.plan([Mishap::LoseAnswer, Mishap::LoseRequest]);
        let first = office.settle(pay("P", "10 USD")).await;
        assert_eq!(office.settle(pay("P", "10.00 USD@ALICE")).await, first);
        for other in [pay("P", "11 USD"), propose("P"), but(&pay("P", "10 USD"), json!({ "action": "issue" }))] {
            assert_eq!(office.refusal(other).await, 419);
        }
        assert_eq!(office.free("alice").await, ["990.00 USD"]);
    });
}

#[test]
fn desks_that_get_the_same_instructions_at_once_settle_each_once() {
    at_a_desk(async |one, ledger, folder| {
        let other = Office::open(ledger, folder, "second").await;
        // together they take all that Alice has, so the slower desk also runs short of funds
        let payments = (0..195).map(|number| pay(&format!("P-{number}"), "4.10 USD"));
        let all: Value = payments.chain([pay("rest", "100 USD"), propose("T"), accept("T")]).collect();
        let (first, second) = tokio::join!(one.post("settlements", all.clone()), other.post("settlements", all));
        assert_eq!(texts(&first, "/problem/detail").concat() + &texts(&second, "/problem/detail").concat(), "");
        assert_eq!(texts(&first, "/settlement/position")[..196], texts(&second, "/settlement/position")[..196]);
        assert_eq!(one.free("bob").await, ["1000.00 USD", "45 BOND"]);
    });
}

/// Lets a desk crash while a payment is in its outbox, and has not reached the ledger. Returns the transaction.
fn crash_while_paying(ledger: &LocalLedger, folder: &Path) -> client::SignedTransaction {
    life(async {
        let office = Office::funded(ledger, folder).await;
        office.node.plan([Mishap::Hang]);
        drop(tokio::spawn(async move { office.settle(pay("crash", "10 USD")).await }));
        let is_payment = |file: std::io::Result<std::fs::DirEntry>| {
            let path = file.unwrap().path();
            let content = std::fs::read(&path).unwrap_or_default();
            path.extension().is_some_and(|it| it == "transactions") && content.windows(5).any(|bytes| bytes == b"crash")
        };
        while !std::fs::read_dir(folder.join("first/outbox")).unwrap().any(is_payment) {
            tokio::task::yield_now().await;
        }
    });
    let kept = Outbox::open(folder.join("first/outbox")).unwrap().kept().unwrap();
    kept.into_iter().find(|kept| kept.bytes().windows(5).any(|bytes| bytes == b"crash")).unwrap()
}

#[test]
fn the_next_process_finishes_what_was_under_way() {
    let (ledger, folder) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let sent = crash_while_paying(&ledger, folder.path());
    life(async {
        let office = Office::open(&ledger, folder.path(), "first").await;
        assert_eq!(office.get("settlements/crash").await["transaction"], sent.id().to_string());
        assert_eq!(office.settle(pay("crash", "10 USD")).await["transaction"], sent.id().to_string());
        assert_eq!(office.free("alice").await, ["990.00 USD"]);
    });
}

#[test]
fn a_reference_whose_outcome_the_ledger_has_forgotten_is_never_sent_again() {
    let (ledger, folder) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let sent = crash_while_paying(&ledger, folder.path());
    ledger.clock().advance(Duration::from_secs(3_600));
    ledger.forget(&sent.id(), sent.valid_until());
    for _ in 0..2 {
        life(async {
            let office = Office::open(&ledger, folder.path(), "first").await;
            let problem = office.post("settlements", pay("crash", "10 USD")).await;
            assert_eq!((&problem["code"], &problem["effect"]), (&json!(304), &json!("unknown")));
            assert_eq!(office.free("alice").await, ["1000.00 USD"]);
        });
    }
}

#[test]
fn a_desk_stops_on_a_ledger_that_lacks_what_it_has_reported() {
    let folder = tempfile::tempdir().unwrap();
    life(async { Office::funded(&LocalLedger::new("desk"), folder.path()).await.settle(pay("P", "1 USD")).await });
    // of the same name: at first shorter than the journal, and then longer
    let other = LocalLedger::new("desk");
    for _ in 0..2 {
        life(async {
            let refused = Office::with(&other, options(folder.path(), "first")).await.err();
            assert!(matches!(refused, Some(DeskFault::OtherLedger { .. })), "{refused:?}");
            let elsewhere = tempfile::tempdir().unwrap();
            let office = Office::funded(&other, elsewhere.path()).await;
            office.settle(propose("T")).await;
            office.settle(accept("T")).await;
        });
    }
    life(async {
        let office =
            Office::with(&other, DeskOptions { new_journal: true, ..options(folder.path(), "first") }).await.unwrap();
        assert_eq!(office.get("settlements/P").await["code"], 306);
    });
}

#[test]
fn an_idempotency_key_repeats_its_first_answer_and_takes_no_other_payload() {
    at_a_desk(async |office, _, _| {
        let send = async |body: Value| {
            answer(office.send("POST", "settlements", &[("idempotency-key", "k")], body.to_string()).await).await
        };
        let first = send(pay("P", "2000 USD")).await;
        assert_eq!(first["code"], 400);
        office.settle(json!({ "action": "issue", "reference": "more", "party": "alice", "deliver": "5000 USD" })).await;
        assert_eq!(send(pay("P", "2000 USD")).await, first);
        assert_eq!(send(pay("Q", "1 USD")).await["code"], 327);
        assert_eq!(office.free("alice").await, ["6000.00 USD"]);
    });
}
