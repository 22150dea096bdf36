//! Tests of single-transaction swaps, in which two wallets exchange files.

use std::fs;

use serde_json::{Value, json};

use super::basics::{stderr_text, stdout_text};
use super::getting_started::Wallets;
use super::support::{TestCluster, eventually};
use super::verdicts::{funded_wallets, verify};

/// Runs a wallet command, and returns whether it succeeded and all of its output. An argument that begins with `/`
/// names a file in the key directory.
async fn run(wallets: &Wallets, name: &str, command: &str) -> (bool, String) {
    let word = |word: &str| word.strip_prefix('/').map_or_else(|| word.to_owned(), |file| wallets.key_path(file));
    let words: Vec<String> = command.split_whitespace().map(word).collect();
    let output = wallets.run_command(name, &words.iter().map(String::as_str).collect::<Vec<_>>()).await;
    (output.status.success(), stdout_text(&output) + &stderr_text(&output))
}

async fn assert_steps(wallets: &Wallets, steps: &[(&str, &str, bool, &str)]) {
    for (name, command, succeeds, expected_text) in steps {
        let (has_succeeded, printed) = run(wallets, name, command).await;
        assert!(has_succeeded == *succeeds && printed.contains(expected_text), "{name}: {command}: {printed}");
    }
}

async fn free_balances(wallets: &Wallets, name: &str) -> Vec<Value> {
    let balance = wallets.run_json(name, &["balance"]).await;
    let mut rows = balance.as_array().unwrap().clone();
    rows.sort_by_key(|row| row["name"].to_string());
    rows.iter().map(|row| row["free"].clone()).collect()
}

const OFFER_COMMAND: &str = "offer bob 1000.50 USD 5 BOND@bob -o /offer";
const COUNTERSIGN_COMMAND: &str = "countersign /offer -o /accepted --expect alice 5 BOND 1000.50 USD@alice";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_based_swap_settles_once_and_both_parties_can_prove_it() {
    let cluster = TestCluster::start(1).await;
    cluster.wait_for_node_keys(1).await;
    let (wallets, trust) = funded_wallets(&cluster).await;
    let (offer, countersign) =
        (format!("{OFFER_COMMAND} --reference A-1"), format!("{COUNTERSIGN_COMMAND} --reference B-1"));
    assert_steps(
        &wallets,
        &[
            ("alice", &offer, true, "pays 1000.50 USD@alice to bob and receives 5 BOND@bob"),
            ("alice", &offer, true, "offered"),
        ],
    )
    .await;
    // Rewrite the offer as an email client on Windows would save it.
    let quoted: String =
        fs::read_to_string(wallets.key_path("offer")).unwrap().lines().map(|line| format!("> {line}\r\n")).collect();
    fs::write(
        wallets.key_path("offer"),
        format!("\u{feff}Hi,\r\n{quoted}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>(),
    )
    .unwrap();
    let steps = [
        (
            "bob",
            "countersign /offer -o /accepted",
            false,
            "pays 5 BOND@bob to alice and receives 1000.50 USD@alice",
        ),
        ("bob", &countersign.replace("1000.50", "1000.51"), false, "441"),
        ("bob", &format!("{countersign} --expires-within 1min --json"), false, "\"code\":443"),
        ("bob", &countersign.replace("/accepted", "/bob"), false, "choose another file"),
        ("alice", "countersign /offer -o /accepted", false, "not addressed to this party"),
        ("alice", "submit /offer", false, "`countersign` first"),
        ("bob", &countersign, true, "wallet outcome"),
        ("bob", &countersign, true, "countersigned"),
        (
            "bob",
            "countersign /offer -o /second --expect alice 5 BOND 1000.50 USD@alice",
            true,
            "countersigned",
        ),
        ("nobody", "outcome /accepted", false, "open"),
        ("bob", "submit /accepted", false, "only the party that made the offer"),
        ("alice", "submit /accepted --expect bob 1000.50 USD 6 BOND@bob", false, "441"),
        ("alice", "submit /accepted --json", true, "\"batch\""),
        ("alice", "submit /accepted", true, "earlier"),
        ("alice", "submit /second --json", true, "\"earlier\":true"),
        ("nobody", "outcome /accepted", true, "committed"),
        ("bob", &countersign, true, "earlier"),
        ("alice", &offer, false, "use another file and reference (213 TermsSettled)\n"),
        ("alice", "offer bob 1.00 USD 5 BOND@bob -o /other --reference A-1", false, "419"),
        ("bob", "history", true, "B-1"),
    ];
    assert_steps(&wallets, &steps).await;
    assert_eq!(free_balances(&wallets, "alice").await, [json!("5"), json!("399950")]);
    assert_eq!(free_balances(&wallets, "bob").await, [json!("45"), json!("100050")]);

    let (trust, file) = (trust.each_ref().map(String::as_str), wallets.key_path("file"));
    let legs = "--require 1 --expect settled --leg bob alice 5 BOND@bob --leg alice bob 1000.50 USD@alice";
    for (name, reference) in [("alice", "A-1"), ("bob", "B-1")] {
        let found = wallets.run_json(name, &["find", reference]).await;
        assert_eq!((&found["status"], &found["event"]["kind"]), (&json!("settled"), &json!("settled")), "{found}");
        let transaction = found["event"]["transaction"].as_str().unwrap();
        for (kind, command) in
            [("proof", vec!["proof", reference]), ("receipt", vec!["receipt", transaction, "--with-transaction"])]
        {
            wallets.run_ok(name, &[command.as_slice(), &["-o", &file]].concat()).await;
            let (succeeded, printed) = verify(kind, &file, &trust, &format!("{legs} --reference {reference}")).await;
            assert!(succeeded && printed.starts_with("settled: alice pays bob 1000.50 USD"), "{kind}: {printed}");
            assert!(!verify(kind, &file, &trust, &legs.replace("1000.50", "1000.51")).await.0);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_swap_that_fails_or_expires_can_be_offered_again() {
    let cluster = TestCluster::start(1).await;
    let (wallets, _) = funded_wallets(&cluster).await;
    let steps = [
        ("alice", "offer alice 1.00 USD 5 BOND@bob -o /offer", false, "this party itself"),
        ("alice", "offer bob 9000.00 USD 5 BOND@bob -o /offer", false, "400"),
        ("alice", &format!("{OFFER_COMMAND} --expires-in 30days"), false, "at most"),
        ("alice", OFFER_COMMAND, true, "offered"),
        ("alice", &OFFER_COMMAND.replace("1000.50", "1.00"), false, "choose another file"),
        ("bob", COUNTERSIGN_COMMAND, true, "countersigned"),
        ("alice", "transfer bob 1.00 USD", true, "committed"),
        ("alice", "submit /accepted", false, "run `offer` again"),
        ("bob", "outcome /accepted --json", false, "\"outcome\":\"rejected\""),
        ("alice", &format!("{OFFER_COMMAND} --expires-in 6s"), true, "offered"),
        ("bob", &COUNTERSIGN_COMMAND.replace("/accepted", "/short"), true, "countersigned"),
    ];
    assert_steps(&wallets, &steps).await;
    // The ledger is idle, so log time advances only because of Bob's queries.
    eventually(|| async { run(&wallets, "bob", "outcome /short").await.1.contains("200 Expired").then_some(()) }).await;
    let steps = [
        ("bob", COUNTERSIGN_COMMAND, false, "442"),
        ("alice", "submit /short", false, "never will"),
        ("alice", OFFER_COMMAND, true, "offered"),
        ("bob", COUNTERSIGN_COMMAND, true, "countersigned"),
        ("alice", "submit /accepted", true, "committed"),
        ("bob", "outcome /short", true, "earlier"),
        ("alice", OFFER_COMMAND, false, "settled already"),
    ];
    assert_steps(&wallets, &steps).await;
    assert_eq!(free_balances(&wallets, "bob").await, [json!("45"), json!("100150")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_swap_keeps_both_references() {
    let cluster = TestCluster::start(1).await;
    let (wallets, _) = funded_wallets(&cluster).await;
    let steps = [
        ("alice", &*format!("{OFFER_COMMAND} --reference A-1"), true, "offered"),
        ("bob", &format!("{COUNTERSIGN_COMMAND} --reference B-1"), true, "countersigned"),
        ("alice", "transfer bob 1.00 USD", true, "committed"),
        ("alice", "submit /accepted", false, "run `offer` again"),
        ("bob", COUNTERSIGN_COMMAND, false, "never will"),
        ("alice", &format!("{OFFER_COMMAND} --reference A-2"), false, "under another reference"),
        ("alice", OFFER_COMMAND, true, "A-1"),
    ];
    assert_steps(&wallets, &steps).await;
    // Embed the offer in an email encoded as Latin-1.
    fs::write(
        wallets.key_path("offer"),
        [b"Gr\xfc\xdfe\n".as_slice(), &fs::read(wallets.key_path("offer")).unwrap()].concat(),
    )
    .unwrap();
    let steps = [
        ("bob", &*format!("{COUNTERSIGN_COMMAND} --reference B-2"), false, "under another reference"),
        ("bob", COUNTERSIGN_COMMAND, true, "countersigned"),
        ("alice", "submit /accepted", true, "committed"),
        ("alice", "transfer bob 1.00 USD --reference A-1", false, "419"),
        ("bob", "transfer alice 1 BOND --reference B-1", false, "419"),
    ];
    assert_steps(&wallets, &steps).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_whose_reference_was_used_for_something_else_meanwhile_is_a_conflict() {
    let cluster = TestCluster::start(1).await;
    let (wallets, _) = funded_wallets(&cluster).await;
    let steps = [
        ("alice", "transfer bob 1.00 USD --reference Q --prepare /first", true, ""),
        ("alice", "transfer bob 2.00 USD --reference Q --prepare /second", true, ""),
        ("alice", "request sign /first --yes", true, ""),
        ("alice", "request sign /second --yes", true, ""),
        ("alice", "transfer bob 2.00 USD --reference Q", true, "committed"),
        ("alice", "request submit /first", false, "419"),
        ("alice", "request submit /second", false, "214 NoteRepeated"),
        ("alice", &*format!("{OFFER_COMMAND} --reference A-1"), true, "offered"),
        ("bob", &format!("{COUNTERSIGN_COMMAND} --reference B-1"), true, "countersigned"),
        ("bob", "issue BOND 1 --reference B-1", true, "committed"),
        ("alice", "submit /accepted", false, "bob has already used its reference"),
    ];
    assert_steps(&wallets, &steps).await;
}
