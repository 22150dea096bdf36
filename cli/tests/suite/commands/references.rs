//! Tests that resubmit references after their batches are pruned, through a desk and a wallet that have never seen
//! those references.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use ledger::protocol::Protocol;
use serde_json::{Value, json};

use super::basics::{run, seriatim, stderr_text, stdout_text};
use super::support::{TestCluster, commit_sample_transaction, eventually};
use crate::fixtures::desk::DeskProcess;

const PRUNED_WARNING: &str = "the ledger has pruned references from before ";
const PAYMENTS_CSV: &str =
    "action,reference,party,counterparty,deliver\npay,P,alice,bob,10.00 USD\npay,N,alice,bob,1.00 USD\n";

/// Starts a desk that uses the keys and address book in the parent of its data directory.
async fn start_desk(cluster: &TestCluster, directory: PathBuf) -> DeskProcess {
    let (mut command, shared) = (seriatim(&["desk"]), directory.parent().unwrap());
    command.arg("--keys").arg(shared.join("keys")).arg("--address-book").arg(shared.join("book.toml"));
    let endpoint = cluster.address(1).as_str().to_owned();
    let start = move || DeskProcess::start_with_command(&mut command, &endpoint, &directory);
    tokio::task::spawn_blocking(start).await.unwrap()
}

impl DeskProcess {
    async fn get(&self, path: &str) -> Value {
        serde_json::from_str(&self.request(path, None).fetch_text().await).unwrap()
    }

    async fn post(&self, path: &str, body: &Value) -> Value {
        serde_json::from_str(&self.request(path, Some(body.to_string())).fetch_text().await).unwrap()
    }

    async fn settle(&self, instruction: &Value) -> Value {
        let reply = self.post("settlements", instruction).await;
        assert!(reply.get("code").is_none(), "{instruction}: {reply}");
        reply
    }
}

fn instruction(action: &str, reference: &str) -> Value {
    let (cash, bonds) = ("10.00 USD", "1.00 BOND");
    let mut fields = match action {
        "issue" => json!({ "party": "alice", "deliver": "1000.00 USD" }),
        "pay" => json!({ "party": "alice", "counterparty": "bob", "deliver": cash }),
        "propose" => json!({ "party": "alice", "counterparty": "bob", "deliver": cash, "receive": bonds }),
        "accept" => json!({ "party": "bob", "counterparty": "alice", "deliver": bonds, "receive": cash }),
        _ => json!({ "party": "alice" }),
    };
    (fields["action"], fields["reference"]) = (action.into(), reference.into());
    fields
}

async fn run_admin(cluster: &TestCluster, command: &[&str]) -> Output {
    run(&[&["admin", "--endpoint", cluster.address(1).as_str()], command].concat()).await
}

async fn run_wallet(cluster: &TestCluster, directory: &Path, command: &[&str]) -> Output {
    let [key, book] = ["keys/alice.key", "book.toml"].map(|file| directory.join(file).to_str().unwrap().to_owned());
    let endpoint = cluster.address(1);
    run(&[&["wallet", "--key", &key, "--address-book", &book, "--endpoint", endpoint.as_str()], command].concat()).await
}

/// Sets the ledger's history retention to 10 seconds, and starts a desk at which Alice has dollars and Bob has bonds.
async fn start_funded_desk(cluster: &TestCluster, directory: &Path, protocol: Protocol) -> DeskProcess {
    eventually(|| async { (cluster.node(1).replica().state().protocol() == protocol).then_some(()) }).await;
    assert!(run_admin(cluster, &["keep-history", "10s"]).await.status.success());
    let desk = start_desk(cluster, directory.join("first")).await;
    for (party, symbol) in [("alice", "USD"), ("bob", "BOND")] {
        desk.post("parties", &json!({ "name": party })).await;
        desk.post("assets", &json!({ "issuer": party, "symbol": symbol, "name": symbol, "decimals": 2 })).await;
    }
    desk.settle(&json!({ "action": "issue", "reference": "bonds", "party": "bob", "deliver": "50.00 BOND" })).await;
    desk.settle(&instruction("issue", "cash")).await;
    desk
}

/// Waits until all existing batches are pruned from the history, then flushes the state so that they can be removed
/// from disk.
async fn prune(cluster: &TestCluster) {
    let (client, state) = (cluster.client(), cluster.node(1).replica().state());
    let batch = state.head().batch;
    eventually(|| async {
        commit_sample_transaction(&client).await;
        (state.earliest_batch() > batch).then_some(())
    })
    .await;
    state.flush().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_desk_with_an_empty_journal_recognises_references_of_pruned_batches_and_moves_no_funds() {
    let (cluster, directory) = (TestCluster::start(1).await, tempfile::tempdir().unwrap());
    let first = start_funded_desk(&cluster, directory.path(), Protocol::NEWEST).await;
    let sent = [("issue", "cash"), ("pay", "P"), ("propose", "T"), ("accept", "T"), ("propose", "W"), ("propose", "O")];
    for (action, reference) in sent.into_iter().chain([("withdraw", "W")]) {
        first.settle(&instruction(action, reference)).await;
    }
    prune(&cluster).await;
    let second = start_desk(&cluster, directory.path().join("second")).await;
    let balances = async || [second.get("parties/alice/balances").await, second.get("parties/bob/balances").await];
    let before = balances().await;
    let facts = |reply: Value| ["status", "legs", "terms", "transaction", "warnings"].map(|it| reply[it].clone());
    for (action, reference) in sent {
        let (instruction, path) = (instruction(action, reference), format!("settlements/{reference}"));
        let expected = first.settle(&instruction).await;
        assert_eq!(second.post("settlements?dry_run=true", &instruction).await["repeats"], true, "{instruction}");
        assert_eq!(facts(second.settle(&instruction).await), facts(expected.clone()), "{instruction}");
        assert_eq!(facts(second.get(&path).await), facts(expected), "{instruction}");
        assert_eq!(second.post("prepare", &instruction).await["code"], 419, "{instruction}");
    }
    assert_eq!(second.get("settlements/P").await, first.get("settlements/P").await);
    assert_eq!(second.get("settlements/W").await["status"], "withdrawn");
    assert_eq!(second.post("settlements", &instruction("pay", "T")).await["code"], 419);
    let absent = second.get("settlements/N").await;
    assert!(absent["code"] == 306 && !absent.to_string().contains("pruned"), "{absent}");

    let trades = "reference,side,counterparty,quantity,security,amount,currency\nT,buy,bob,1.00,BOND,10.00,USD\n";
    let repeated = PAYMENTS_CSV.rsplit_once("pay,N").unwrap().0;
    for file in [repeated, trades] {
        let dry_run = second.request("files?party=alice&dry_run=true", Some(file.to_owned())).fetch_text().await;
        assert!(dry_run.contains("already settled"), "{dry_run}");
        let reply = second.request("files?party=alice", Some(file.to_owned())).fetch_text().await;
        assert!(reply.contains(",settled,") && !reply.contains("pruned"), "{reply}");
    }
    let again = run_wallet(&cluster, directory.path(), &["transfer", "bob", "10.00", "USD", "--reference", "P"]).await;
    assert!(stderr_text(&again).contains("NoteRepeated"), "{}", stderr_text(&again));
    fs::write(directory.path().join("again.csv"), repeated).unwrap();
    let settled =
        run_wallet(&cluster, directory.path(), &["settle", directory.path().join("again.csv").to_str().unwrap()]).await;
    assert!(settled.status.success(), "{}{}", stdout_text(&settled), stderr_text(&settled));
    assert_eq!(balances().await, before);

    let status = stdout_text(&run_admin(&cluster, &["status"]).await);
    assert!(status.contains("references: retained for ever\n"), "{status}");
    for (period, reason) in [("9s", "is shorter than the history retention period"), ("1h", "--allow-repeats")] {
        assert!(stderr_text(&run_admin(&cluster, &["keep-references", period]).await).contains(reason), "{period}");
    }
    assert!(run_admin(&cluster, &["keep-references", "1h", "--allow-repeats", "--json"]).await.status.success());
    let status: Value = serde_json::from_str(&stdout_text(&run_admin(&cluster, &["status", "--json"]).await)).unwrap();
    assert_eq!(status["nodes"][0]["keep_references_ms"], 3_600_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_clients_without_a_local_record_warn_about_pruned_references() {
    let cluster = TestCluster::start_with_protocol(1, Protocol::REGISTRY).await;
    let directory = tempfile::tempdir().unwrap();
    let first = start_funded_desk(&cluster, directory.path(), Protocol::REGISTRY).await;
    first.settle(&instruction("pay", "P")).await;
    prune(&cluster).await;
    let second = start_desk(&cluster, directory.path().join("second")).await;
    for (desk, reference, warns) in [(&first, "F", false), (&second, "S", true)] {
        let (payment, path) = (instruction("pay", reference), format!("settlements/{reference}"));
        let file =
            PAYMENTS_CSV.replace("pay,P", &format!("pay,{reference}1")).replace("pay,N", &format!("pay,{reference}2"));
        let replies = [
            (desk.get(&path).await["detail"].to_string(), 1),
            (desk.post("settlements?dry_run=true", &payment).await["warnings"].to_string(), 1),
            (desk.post("prepare", &payment).await["warnings"].to_string(), 1),
            (desk.settle(&payment).await["warnings"].to_string(), 1),
            (desk.get(&path).await["warnings"].to_string(), 1),
            (desk.request("files?dry_run=true", Some(file.clone())).fetch_text().await, 2),
            (desk.request("files", Some(file)).fetch_text().await, 2),
        ];
        for (reply, count) in replies {
            assert_eq!(reply.matches(PRUNED_WARNING).count(), if warns { count } else { 0 }, "{reply}");
        }
    }
    let paid =
        run_wallet(&cluster, directory.path(), &["--json", "transfer", "bob", "1.00", "USD", "--reference", "Q"]).await;
    assert!(
        stdout_text(&paid).contains(PRUNED_WARNING) && stderr_text(&paid).contains(PRUNED_WARNING),
        "{}",
        stderr_text(&paid)
    );
    let absent = run_wallet(&cluster, directory.path(), &["find", "P"]).await;
    assert!(stderr_text(&absent).contains(PRUNED_WARNING), "{}", stderr_text(&absent));
    assert!(stdout_text(&run_admin(&cluster, &["status"]).await).contains("PRUNED before batch"));
    assert!(stderr_text(&run_admin(&cluster, &["keep-references", "everything"]).await).contains("raise-protocol"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_desk_with_an_empty_journal_recognises_pruned_iso_messages_by_their_references() {
    let (cluster, directory) = (TestCluster::start(1).await, tempfile::tempdir().unwrap());
    let first = start_funded_desk(&cluster, directory.path(), Protocol::NEWEST).await;
    // Build an ISO 20022 file with both sides of a trade, a free-of-payment delivery, and a sell instruction that has
    // no matching buy.
    let sample = include_str!("../../../../desk/trades/samples/sese.023.xml");
    let seller = &sample[sample.find("<Document").unwrap()..sample.find("</Document>").unwrap() + "</Document>".len()];
    let sold = |instruction: &str, trade: &str| seller.replace("BOB-1", instruction).replace("S-5001", trade);
    let file = sample.replace("FREE</Pmt>", "FREE</Pmt><CmonId>S-5002</CmonId>") + &sold("BOB-3", "S-5003");
    let counts = async |desk: &DeskProcess, file: String| {
        let reply = desk.request("files", Some(file)).fetch_text().await;
        ["<SctiesSttlmTxConf>", ">CMIS<", ">REFE<"].map(|part| reply.matches(part).count())
    };
    assert_eq!(counts(&first, file.clone()).await, [3, 1, 0]);
    prune(&cluster).await;
    let second = start_desk(&cluster, directory.path().join("second")).await;
    let before = second.get("parties/bob/balances").await;
    assert_eq!(counts(&second, file.replace("S-500", "S-600")).await, [1, 0, 3]);
    assert_eq!(counts(&second, file.clone()).await, [3, 1, 0]);
    assert_eq!(second.get("parties/bob/balances").await, before);
    // New instructions for the same trades are not mistaken for the original instructions.
    assert_eq!(counts(&second, sold("BOB-4", "S-5001") + &sold("BOB-5", "S-5003")).await, [0, 2, 0]);
    for reference in ["BOB-4", "BOB-5"] {
        assert_eq!(second.get(&format!("settlements/{reference}")).await["status"], "open");
    }
}
