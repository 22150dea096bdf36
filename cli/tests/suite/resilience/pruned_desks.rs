//! Tests desks against a node that prunes its history after ten seconds.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use client::Client;
use serde_json::{Value, json};

use super::process::NodeProcess;
use crate::fixtures::desk::DeskProcess;

pub(super) async fn call_desk(desk: &DeskProcess, path: &str, body: Option<Value>) -> Value {
    serde_json::from_str(&desk.request(path, body.map(|body| body.to_string())).fetch_text().await).unwrap()
}

pub(super) async fn post(desk: &DeskProcess, path: &str, body: Value) -> Value {
    let response = call_desk(desk, path, Some(body)).await;
    assert!(response.get("code").is_none(), "{response}");
    response
}

fn run_seriatim(arguments: &[&str], paths: &[&Path]) -> Value {
    let output = Command::new(env!("CARGO_BIN_EXE_seriatim")).args(arguments).args(paths).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

/// Commits unrelated transactions until the settlement's batch is pruned.
async fn commit_until_pruned(client: &Client, settlement: &Value) {
    let (batch, key) = (settlement["batch"].as_u64().unwrap(), client::Key::from_seed([9; 32]));
    let unrelated_account = client::Account::open(client, key).await.unwrap();
    while !client.events(batch, &[]).await.is_err_and(|problem| problem.earliest_batch > Some(batch)) {
        assert!(
            unrelated_account
                .issue("X".parse().unwrap(), unrelated_account.party(), ledger::Quantity::new(1))
                .await
                .unwrap()
                .is_committed()
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn desk_proposals_proofs_and_backups_survive_history_pruning() {
    let directory = tempfile::tempdir().unwrap();
    let [ours, theirs, backup] = ["ours", "theirs", "backup"].map(|name| directory.path().join(name));
    let node = NodeProcess::start(&directory.path().join("node"), 1).unwrap();
    run_seriatim(&["admin", "keep-history", "10s", "--endpoint", &node.grpc_address], &[]);
    let (alice, bob) = (DeskProcess::start(&node.grpc_address, &ours), DeskProcess::start(&node.grpc_address, &theirs));
    for (home_desk, other, name) in [(&alice, &bob, "alice"), (&bob, &alice, "bob")] {
        let party = post(home_desk, "parties", json!({ "name": name })).await;
        post(other, "parties", json!({ "name": name, "address": party["address"] })).await;
        let issue = json!({ "action": "issue", "reference": "funds", "party": name, "deliver": format!("9 X@{name}") });
        post(home_desk, "settlements", issue).await;
    }
    let swap = |action: &str, reference: &str, [party, other]: [&str; 2]| {
        let (deliver, receive) = (format!("1 X@{party}"), format!("1 X@{other}"));
        json!({ "action": action, "reference": reference, "party": party, "counterparty": other, "deliver": deliver, "receive": receive })
    };
    for reference in ["early", "withdrawn", "late"] {
        post(&alice, "settlements", swap("propose", reference, ["alice", "bob"])).await;
    }
    let backup_report = run_seriatim(&["desk", "backup", "--json", "--data-dir"], &[&ours, &backup]);
    assert_eq!(backup_report["keys"], 1, "{backup_report}");
    let early = post(&bob, "settlements", swap("accept", "early", ["bob", "alice"])).await;
    commit_until_pruned(&node.client(), &early).await;

    let receipt = call_desk(&bob, "settlements/early/receipt", None).await;
    assert!(receipt["canonical"].is_string(), "{receipt}");
    // Withdraw a pruned proposal, whose parties the node can no longer look up.
    post(&alice, "settlements", json!({ "action": "withdraw", "reference": "withdrawn", "party": "alice" })).await;
    assert_eq!(call_desk(&bob, "settlements/withdrawn?party=alice", None).await["status"], "withdrawn");

    drop((alice, bob));
    let alice = DeskProcess::start(&node.grpc_address, &backup);
    let found = call_desk(&alice, "settlements/early", None).await;
    assert_eq!([&found["status"], &found["position"]], [&early["status"], &early["position"]], "{found}");
    for file in ["journal.sqlite", "journal.sqlite-wal", "journal.sqlite-shm"] {
        std::fs::remove_file(theirs.join(file)).unwrap();
    }
    let bob = DeskProcess::start(&node.grpc_address, &theirs);
    let open = call_desk(&bob, "settlements?status=open", None).await;
    assert_eq!(open["settlements"][0]["reference"], "late", "{open}");
    assert_eq!(open["settlements"], call_desk(&alice, "settlements?status=open", None).await["settlements"]);
    let late = post(&bob, "settlements", swap("accept", "late", ["bob", "alice"])).await;
    assert_eq!(late["status"], "settled");

    // Prune the proposals and delete the desk's journal. The desk must then get their final states from the ledger,
    // which retains them.
    commit_until_pruned(&node.client(), &late).await;
    drop(bob);
    for file in ["journal.sqlite", "journal.sqlite-wal", "journal.sqlite-shm"] {
        std::fs::remove_file(theirs.join(file)).unwrap();
    }
    let bob = DeskProcess::start(&node.grpc_address, &theirs);
    assert_eq!(
        call_desk(&bob, "settlements", Some(swap("accept", "withdrawn", ["bob", "alice"]))).await["code"],
        422
    );
    let reject = json!({ "action": "reject", "reference": "late", "party": "bob", "counterparty": "alice" });
    assert_eq!(call_desk(&bob, "settlements", Some(reject)).await["code"], 213);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_restore_and_pruning_a_desk_resumes_only_if_its_last_event_survived() {
    let directory = tempfile::tempdir().unwrap();
    let [early, late, backup, restored] =
        ["early", "late", "backup", "restored"].map(|name| directory.path().join(name));
    let node = NodeProcess::start(&directory.path().join("node"), 1).unwrap();
    run_seriatim(&["admin", "keep-history", "10s", "--endpoint", &node.grpc_address], &[]);
    let issue =
        |reference| json!({ "action": "issue", "reference": reference, "party": "alice", "deliver": "1 X@alice" });
    let desk = DeskProcess::start(&node.grpc_address, &late);
    post(&desk, "parties", json!({ "name": "alice" })).await;
    let retained = post(&desk, "settlements", issue("kept")).await;
    run_seriatim(&["desk", "backup", "--data-dir"], &[&late, &early]);
    run_seriatim(&["admin", "backup", "--endpoint", &node.grpc_address], &[&backup]);
    let undone = post(&desk, "settlements", issue("undone")).await;
    drop(desk);
    node.stop();

    run_seriatim(
        &["restore", "--cluster", "test", "--id", "2", "--advertise", "127.0.0.1:1", "--data-dir"],
        &[&restored, &backup],
    );
    let node = NodeProcess::start(&restored, 2).unwrap();
    commit_until_pruned(&node.client(), &json!({ "batch": undone["batch"].as_u64().unwrap() + 5 })).await;
    let mut start = Command::new(env!("CARGO_BIN_EXE_seriatim"));
    start.args(["desk", "--http-listen", "127.0.0.1:0", "--endpoints", &node.grpc_address, "--data-dir"]).arg(&late);
    // The desk must refuse to start even with `--same-ledger`. The reference of its last event is missing, and an
    // unrestored ledger would have retained it.
    start.arg("--same-ledger");
    let refused = String::from_utf8(start.output().unwrap().stderr).unwrap();
    assert!(refused.contains("does not contain batch"), "{refused}");

    let desk = DeskProcess::start(&node.grpc_address, &early);
    assert_eq!(call_desk(&desk, "settlements/kept", None).await["position"], retained["position"]);
    assert_eq!(call_desk(&desk, "settlements/undone", None).await["code"], 306);
}
