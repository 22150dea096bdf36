//! Tests of ledger restores and of gaps in the desk's journal. A reader must receive each event exactly once or get an
//! error, a closed proposal must not be shown as open, and proofs must survive pruning.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use borsh::BorshDeserialize;
use client::strategy::Outbox;
use client::testkit::LocalLedger;
use client::{Consistency, Key, SignedTransaction, TransactionProof, Watch};
use desk::{Desk, DeskFault, DeskOptions};
use futures::StreamExt;
use ledger::{AssetType, Quantity};
use serde_json::{Value, json};

use crate::fixture::{
    TestDesk, accept, options, pay, propose, response_json, run_process, strings_at, with_desk, with_fields,
};
use crate::idempotency::crash_while_paying;
use crate::reads::{list_references, read_events};

pub(crate) fn ledger_with_incarnation(incarnation: Option<u8>) -> LocalLedger {
    let ledger = LocalLedger::new("desk");
    incarnation.into_iter().for_each(|byte| ledger.set_incarnation([byte; 16]));
    ledger
}

/// Simulates a restore by replaying the first `batches` of a ledger into a new ledger with the given incarnation.
pub(crate) async fn restore_ledger(from: &LocalLedger, batches: u64, incarnation: Option<u8>) -> LocalLedger {
    let (old, new) = (from.client(), ledger_with_incarnation(incarnation));
    let mut updates = old.updates(&Watch { from_batch: 1, parties: Vec::new(), with_records: true }).await.unwrap();
    for _ in 0..batches {
        for record in updates.next().await.unwrap().unwrap().records {
            let status = old.transaction(&record.transaction, Consistency::Local, true).await.unwrap();
            assert!(new.client().submit(&SignedTransaction::decode(status.body.unwrap()).unwrap()).await.is_definite());
        }
    }
    new.clock().advance(Duration::from_secs(1));
    new
}

/// Commits the given number of transactions for an unrelated party, then prunes the ledger's history up to its latest
/// batch.
pub(crate) async fn prune(ledger: &LocalLedger, transactions: usize) {
    prune_after_catch_up(ledger, transactions, &[]).await;
}

/// Commits unrelated transactions, waits until `desks` have caught up with the ledger, and then prunes the ledger's
/// history.
async fn prune_after_catch_up(ledger: &LocalLedger, transactions: usize, desks: &[&TestDesk]) {
    let (client, key) = (ledger.client(), Key::from_seed([9; 32]));
    for _ in 0..transactions {
        let mut issue = client.begin().await.unwrap();
        issue.issue(AssetType { issuer: key.party(), symbol: "X".parse().unwrap() }, key.party(), Quantity::new(1));
        assert!(client.submit(&issue.prepare().unwrap().sign(&key).unwrap().finish().unwrap()).await.is_committed());
    }
    for desk in desks {
        // Look up an unknown reference, which makes the desk wait until its journal has caught up with the ledger.
        assert_eq!(desk.get("settlements/none").await["code"], 306);
    }
    ledger.prune_history();
}

fn settlement_cursor(settlement: &Value) -> String {
    settlement["position"].as_str().unwrap().to_owned()
}

async fn event_stream_after(desk: &TestDesk, position: &str) -> Response {
    desk.send("GET", "events", &[("last-event-id", position)], ()).await
}

/// Reads `count` events from a newly opened stream, after its initial empty event, and returns their references.
async fn read_event_references(mut stream: Response, count: usize) -> Vec<String> {
    assert_eq!(stream.status(), 200);
    strings_at(
        &read_events(&mut stream, count + 1).await.into_iter().skip(1).map(|(_, data)| data).collect(),
        "/reference",
    )
}

/// Checks that the event stream and the settlement list both refuse a cursor, and returns the reason.
async fn cursor_refusal(desk: &TestDesk, position: &str) -> Value {
    let stream_error = response_json(event_stream_after(desk, position).await).await;
    assert_eq!((&stream_error["status"], &stream_error["code"]), (&json!(410), &json!(308)), "{stream_error}");
    assert_eq!(desk.get(&format!("settlements?after={position}")).await, stream_error);
    stream_error["resource"]["name"].clone()
}

pub(crate) fn options_with_new_journal(directory: &Path) -> DeskOptions {
    DeskOptions { should_rebuild_journal: true, ..options(directory, "first") }
}

#[test]
fn a_cursor_survives_a_restore_only_if_its_event_does() {
    for incarnations in [[Some(1), Some(2)], [None, None]] {
        let (old, directory) = (ledger_with_incarnation(incarnations[0]), tempfile::tempdir().unwrap());
        let (surviving, undone, new) = run_process(async {
            let desk = TestDesk::open_funded(&old, directory.path()).await;
            let surviving = desk.settle(pay("kept", "1 USD")).await;
            let undone = desk.settle(pay("undone", "1 USD")).await;
            let new = restore_ledger(&old, surviving["batch"].as_u64().unwrap(), incarnations[1]).await;
            (settlement_cursor(&surviving), settlement_cursor(&undone), new)
        });
        run_process(async {
            let desk = TestDesk::open_with_options(&new, options_with_new_journal(directory.path())).await.unwrap();
            assert_eq!(cursor_refusal(&desk, &undone).await, "other-history", "it is beyond the ledger's end");
            for reference in ["undone", "A", "B"] {
                desk.settle(pay(reference, "1 USD")).await;
            }
            assert_eq!(cursor_refusal(&desk, &undone).await, "other-history");
            assert_eq!(
                read_event_references(event_stream_after(&desk, &surviving).await, 3).await,
                ["undone", "A", "B"]
            );
            // Truncate the cursor to the format of earlier releases.
            assert_eq!(cursor_refusal(&desk, &surviving[..surviving.len() - 21]).await, "unchecked");
        });
    }
}

#[test]
fn a_desk_resumes_on_a_pruned_ledger_unless_the_ledger_was_restored() {
    let (old, directory) = (ledger_with_incarnation(Some(1)), tempfile::tempdir().unwrap());
    let new = run_process(async {
        let desk = TestDesk::open_funded(&old, directory.path()).await;
        let batch = desk.settle(pay("kept", "1 USD")).await["batch"].as_u64().unwrap();
        desk.settle(pay("undone", "1 USD")).await;
        restore_ledger(&old, batch, Some(2)).await
    });
    run_process(async {
        prune(&new, 30).await;
        let refused = TestDesk::open_with_options(&new, options(directory.path(), "first")).await.err();
        assert!(matches!(refused, Some(DeskFault::LedgerUnverifiable { .. })), "{refused:?}");
    });
    run_process(async {
        prune(&old, 30).await;
        assert_eq!(
            TestDesk::open(&old, directory.path(), "first").await.get("settlements/undone").await["status"],
            "settled"
        );
    });
    run_process(async {
        old.set_incarnation([3; 16]);
        prune(&old, 3).await;
        let desk = Desk::open(old.client(), options(directory.path(), "first")).unwrap();
        desk.assume_same_ledger();
        tokio::select! {
            fault = Arc::clone(&desk).run() => panic!("{fault}"),
            () = desk.wait_until_started() => {}
        }
    });
}

#[test]
fn the_outbox_is_not_resubmitted_to_another_incarnation() {
    for is_journal_new in [false, true] {
        let (ledger, directory) = (ledger_with_incarnation(Some(1)), tempfile::tempdir().unwrap());
        crash_while_paying(&ledger, directory.path());
        ledger.set_incarnation([2; 16]);
        run_process(async {
            let options = DeskOptions { should_rebuild_journal: is_journal_new, ..options(directory.path(), "first") };
            let desk = TestDesk::open_with_options(&ledger, options).await.unwrap();
            assert_eq!(desk.get("settlements/crash").await["code"], 306);
            assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);
        });
        assert_eq!(Outbox::open(directory.path().join("first/outbox")).unwrap().kept().unwrap().len(), 0);
    }
}

#[test]
fn a_new_gap_ends_an_event_stream_with_a_cursor_to_resume_from() {
    with_desk(async |desk, ledger, directory| {
        let other = TestDesk::open(ledger, directory, "second").await;
        let before = settlement_cursor(&desk.settle(pay("before", "1 USD")).await);
        let mut stream = event_stream_after(&desk, &before).await;
        desk.node.stop();
        let lost = settlement_cursor(&other.settle(pay("lost", "1 USD")).await);
        prune_after_catch_up(ledger, 2, &[&other]).await;
        let later = settlement_cursor(&other.settle(pay("later", "1 USD")).await);
        desk.node.start();
        let problem = read_events(&mut stream, 2).await.remove(1).1;
        assert_eq!((&problem["code"], &problem["resource"]["name"]), (&json!(308), &json!("gap")), "{problem}");
        assert_eq!(settlement_cursor(&desk.get("settlements/later").await), later);
        for position in [&before, &lost] {
            assert_eq!(cursor_refusal(&desk, position).await, "gap");
        }

        let page = desk.get("settlements").await;
        assert_eq!(strings_at(&page["gaps"], "/cause"), ["pause"]);
        let end = page["gaps"][0]["end"].as_str().unwrap();
        assert!(problem["detail"].as_str().unwrap().contains(end));
        assert_eq!(read_event_references(event_stream_after(&desk, end).await, 1).await, ["later"]);
        assert_eq!(list_references(&desk, "").await, ["USD", "BOND", "before", "later"]);
        let from_start = desk.send("GET", "events?after=start", &[], ()).await;
        assert_eq!(read_event_references(from_start, 4).await, ["USD", "BOND", "before", ""]);
        let skipping = desk.send("GET", &format!("events?after={before}&skip_gaps=true"), &[], ()).await;
        assert_eq!(read_event_references(skipping, 2).await, ["", "later"]);
        // The other desk has no gap, so it returns every event.
        assert_eq!(read_event_references(event_stream_after(&other, &before).await, 2).await, ["lost", "later"]);
        assert_eq!(other.get("settlements").await.get("gaps"), None);
    });
}

#[test]
fn a_new_journal_on_a_pruned_ledger_refuses_old_cursors_and_shares_new_ones() {
    with_desk(async |first, ledger, directory| {
        let old = settlement_cursor(&first.settle(pay("old", "1 USD")).await);
        prune_after_catch_up(ledger, 2, &[&first]).await;
        let desk = TestDesk::open(ledger, directory, "second").await;
        for position in ["start", "0", &old] {
            assert_eq!(cursor_refusal(&desk, position).await, "gap");
        }
        let (now, _) = read_events(&mut desk.send("GET", "events", &[], ()).await, 1).await.remove(0);
        let new = settlement_cursor(&first.settle(pay("new", "1 USD")).await);
        for desk in [&desk, &first] {
            assert_eq!(read_events(&mut event_stream_after(desk, &now).await, 2).await[1].0, new);
        }
    });
}

#[test]
fn a_cursor_is_refused_by_a_desk_with_other_keys_and_awaited_by_a_lagging_desk() {
    with_desk(async |desk, ledger, directory| {
        let (behind, elsewhere) = (TestDesk::open(ledger, directory, "second").await, tempfile::tempdir().unwrap());
        let unrelated_desk = TestDesk::open_funded(ledger, elsewhere.path()).await;
        behind.node.stop();
        let paid = settlement_cursor(&desk.settle(pay("P", "1 USD")).await);
        desk.settle(pay("Q", "1 USD")).await;
        assert_eq!(cursor_refusal(&unrelated_desk, &paid).await, "other-history");
        behind.node.start();
        assert_eq!(read_event_references(event_stream_after(&behind, &paid).await, 1).await, ["Q"]);
    });
}

#[test]
fn a_new_desk_can_list_and_close_open_proposals_whose_history_was_pruned() {
    let (ledger, directory) = (ledger_with_incarnation(Some(1)), tempfile::tempdir().unwrap());
    let positions = run_process(async {
        let desk = TestDesk::open_funded(&ledger, directory.path()).await;
        for reference in ["accepted", "rejected", "withdrawn"] {
            desk.settle(propose(reference)).await;
        }
        desk.settle(with_fields(&propose("expired"), json!({ "expires_in": "10m" }))).await;
        strings_at(&desk.get("settlements?status=open").await["settlements"], "/position")
    });
    run_process(async {
        prune(&ledger, 2).await;
        let desk = TestDesk::open(&ledger, directory.path(), "second").await;
        let open = desk.get("settlements?status=open").await;
        assert_eq!((strings_at(&open["settlements"], "/position"), open.get("gaps")), (positions, None));
        assert_eq!(open["settlements"][0]["from_state"], true);
        assert_eq!(desk.settle(propose("accepted")).await["status"], "open");
        assert_eq!(desk.free_balances("alice").await, ["598.00 USD"], "nothing is locked twice");
        assert_eq!(strings_at(&desk.settle(accept("accepted")).await["references"], "/party"), ["alice", "bob"]);
        let reject = json!({ "action": "reject", "reference": "rejected", "party": "bob", "counterparty": "alice" });
        assert_eq!(desk.settle(reject).await["status"], "rejected");
        let withdraw = json!({ "action": "withdraw", "reference": "withdrawn", "party": "alice" });
        assert_eq!(desk.settle(withdraw).await["status"], "withdrawn");

        let mut stream = desk.send("GET", "events", &[], ()).await;
        ledger.clock().advance(Duration::from_secs(700));
        assert_eq!(read_events(&mut stream, 2).await[1].1["status"], "expired");
        assert_eq!(desk.get("settlements/expired").await["status"], "expired");
    });
}

#[test]
fn a_proposal_that_ended_during_a_gap_is_not_shown_as_open() {
    let (ledger, directory) = (ledger_with_incarnation(Some(1)), tempfile::tempdir().unwrap());
    run_process(async {
        let desk = TestDesk::open_funded(&ledger, directory.path()).await;
        for reference in ["in the gap", "after it", "still open"] {
            desk.settle(propose(reference)).await;
        }
    });
    run_process(async {
        let other = TestDesk::open(&ledger, directory.path(), "second").await;
        other.settle(accept("in the gap")).await;
        other.settle(propose("new")).await;
        other.settle(propose("never seen")).await;
        prune_after_catch_up(&ledger, 2, &[&other]).await;
        other.settle(accept("after it")).await;
        other.settle(json!({ "action": "withdraw", "reference": "never seen", "party": "alice" })).await;
    });
    run_process(async {
        let desk = TestDesk::open(&ledger, directory.path(), "first").await;
        for (reference, status) in [("in%20the%20gap", "unknown"), ("after%20it", "settled"), ("new", "open")] {
            assert_eq!(desk.get(&format!("settlements/{reference}")).await["status"], status, "{reference}");
        }
        assert_eq!(list_references(&desk, "status=open").await, ["still open", "new"]);
        assert_eq!(strings_at(&desk.get("settlements").await["gaps"], "/cause"), ["pause", "unknown-proposal"]);
        let withdraw = json!({ "action": "withdraw", "reference": "in the gap", "party": "alice" });
        assert_eq!(desk.post("settlements", withdraw).await["effect"], "unknown");
    });
}

#[test]
fn following_an_existing_party_imports_its_open_proposals_and_reports_a_gap() {
    with_desk(async |theirs, ledger, directory| {
        theirs.settle(propose("T")).await;
        let elsewhere = tempfile::tempdir().unwrap();
        let desk = TestDesk::open(ledger, elsewhere.path(), "first").await;
        desk.post_ok("parties", json!({ "name": "carol" })).await;
        let mut stream = desk.send("GET", "events", &[], ()).await;
        let bob = Key::load(&directory.join("keys/bob.key")).unwrap().party().address();
        desk.post_ok("parties", json!({ "name": "bob", "address": bob, "follow": true })).await;
        let gap = read_events(&mut stream, 2).await.remove(1).1;
        assert_eq!((&gap["cause"], &gap["parties"]), (&json!("added-party"), &json!(["bob"])), "{gap}");
        theirs.settle(pay("P", "1 USD")).await;
        assert_eq!(desk.get("settlements/P?party=bob").await["code"], 306, "it is alice's reference");
        assert_eq!(list_references(&desk, "").await, ["T", "P"]);
    });
}

#[test]
fn an_added_key_with_events_before_a_cursor_is_reported_as_a_gap() {
    let (ledger, theirs, ours) =
        (ledger_with_incarnation(Some(1)), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let copy_key = |name: &str| {
        std::fs::create_dir_all(ours.path().join("keys")).unwrap();
        std::fs::copy(theirs.path().join("keys").join(name), ours.path().join("keys").join(name)).unwrap();
    };
    let last = run_process(async {
        settlement_cursor(&TestDesk::open_funded(&ledger, theirs.path()).await.get("settlements/BOND").await)
    });
    copy_key("bob.key");
    run_process(async { drop(TestDesk::open(&ledger, ours.path(), "first").await) });
    copy_key("alice.key");
    run_process(async {
        let desk = TestDesk::open(&ledger, ours.path(), "first").await;
        let gap = read_events(&mut event_stream_after(&desk, &last).await, 2).await.remove(1).1;
        assert_eq!((&gap["cause"], &gap["parties"]), (&json!("added-past"), &json!(["alice"])), "{gap}");
        assert_eq!(desk.get(&format!("settlements?after={last}")).await["gaps"], json!([gap]));
        // A reader that starts from the beginning receives every event.
        assert_eq!(read_event_references(event_stream_after(&desk, "start").await, 2).await, ["USD", "BOND"]);
        let next = desk.get("settlements?limit=1").await["next"].as_str().unwrap().to_owned();
        assert_eq!(desk.get(&format!("settlements?after={next}")).await.get("gaps"), None);
    });
}

#[test]
fn a_stored_receipt_survives_pruning_and_a_missing_receipt_is_reported() {
    let (ledger, directory) = (ledger_with_incarnation(Some(1)), tempfile::tempdir().unwrap());
    let verified = |receipt: Value| {
        let bytes = |field: &str| hex::decode(receipt[field].as_str().unwrap_or_else(|| panic!("{receipt}"))).unwrap();
        let receipt = BorshDeserialize::try_from_slice(&bytes("canonical")).unwrap();
        let proof = TransactionProof { transaction: bytes("transaction_canonical"), receipt, attestations: Vec::new() };
        json!(proof.verify(&ledger.trusted(), &[]).unwrap().transaction.id().to_string())
    };
    run_process(async {
        let desk = TestDesk::open_funded(&ledger, directory.path()).await;
        let paid = desk.settle(pay("P", "1 USD")).await;
        desk.settle(propose("T")).await;
        desk.desk.archive_proofs_before_shutdown().await;
        prune(&ledger, 2).await;
        assert_eq!(verified(desk.get("settlements/P/receipt").await), paid["transaction"]);
    });
    run_process(async {
        let desk = TestDesk::open(&ledger, directory.path(), "second").await;
        let missed = desk.get("settlements/T/receipt").await;
        assert!(
            missed["code"] == 308 && missed["detail"].as_str().unwrap().contains("pruned it before this desk"),
            "{missed}"
        );
        let settled = desk.settle(accept("T")).await;
        assert_eq!(verified(desk.get("settlements/T/receipt").await), settled["transaction"]);
        let cookie = crate::web_ui::session_cookie(&desk, &desk.token).await;
        let path = format!("/settlements/{}/proof", settlement_cursor(&settled));
        let file = response_json(crate::web_ui::request_ui(&desk, &path, &[("cookie", &cookie)], None).await).await;
        let bytes = hex::decode(file["canonical"].as_str().unwrap()).unwrap();
        let proof = client::SettlementProof::try_from_slice(&bytes).unwrap();
        let proved = proof.transactions().iter().map(|proof| proof.receipt.record.transaction.to_string());
        assert_eq!(proved.collect::<Value>(), json!([settled["transaction"]]));
    });
}
