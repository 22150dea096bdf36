//! Tests of receipt and proof verification: verdicts, `--expect`, and tampered files.

use std::path::Path;

use serde_json::{Value, json};

use super::basics::{run, stderr_text, stdout_text};
use super::getting_started::Wallets;
use super::support::{TEST_CLUSTER_NAME, TestCluster, eventually};

/// Runs `seriatim verify`, and returns whether it succeeded and all of its output.
pub(super) async fn verify(kind: &str, file: &str, trust: &[&str], extra_flags: &str) -> (bool, String) {
    let output =
        run(&[&["verify", kind, file], trust, &extra_flags.split_whitespace().collect::<Vec<_>>()].concat()).await;
    (output.status.success(), stdout_text(&output) + &stderr_text(&output))
}

/// Creates wallets in which Alice has dollars and Bob has bonds. Also returns the `seriatim verify` flags for the
/// cluster name, the node keys and the address book.
pub(super) async fn funded_wallets(cluster: &TestCluster) -> (Wallets, [String; 3]) {
    let wallets = Wallets::for_endpoint(cluster.address(1));
    for (name, symbol, decimals, amount) in [("alice", "USD", "2", "5000.00"), ("bob", "BOND", "0", "50")] {
        let party = wallets.run_ok(name, &["keygen"]).await;
        wallets.run_ok(name, &["name", name, &party]).await;
        wallets.run_ok(name, &["describe", symbol, symbol, "--decimals", decimals]).await;
        wallets.run_ok(name, &["issue", symbol, amount]).await;
    }
    let keys: Vec<String> = cluster.node_keys().iter().map(ToString::to_string).collect();
    let book = format!("--address-book={}", wallets.key_path("address-book.toml"));
    (wallets, [format!("--cluster={TEST_CLUSTER_NAME}"), format!("--node-key={}", keys.join(",")), book])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_line_is_the_verdict_and_the_expectation_sets_the_exit_code() {
    let cluster = TestCluster::start(3).await;
    cluster.wait_for_node_keys(3).await;
    let (wallets, trust) = funded_wallets(&cluster).await;
    let (trust, file) = (trust.each_ref().map(String::as_str), wallets.key_path("file"));
    // Fetch the proof again until enough nodes have signed it, because a busy node may miss a request for its
    // signature.
    let proof = async |reference: &str, start: &str| {
        eventually(|| async {
            wallets.run_ok("bob", &["proof", reference, "--of", "alice", "-o", &file]).await;
            let (succeeded, printed) = verify("proof", &file, &trust, "").await;
            assert!(succeeded || printed.contains("trusted nodes signed"), "{printed}");
            (succeeded && !printed.contains("signed its description"))
                .then(|| assert!(printed.starts_with(start), "{printed}"))
        })
        .await;
    };
    let expect = async |expectation: &str| verify("proof", &file, &trust, &format!("--expect {expectation}")).await;
    let legs = "--leg bob alice 5 BOND@bob --leg alice bob 1000.50 USD@alice";
    for (reference, end, verdict) in
        [("T-1", "reject", "rejected: alice would have paid"), ("T-2", "accept", "settled: alice pays")]
    {
        let proposed = wallets
            .run_json("alice", &["propose", "bob", "1000.50", "USD", "5", "BOND@bob", "--reference", reference])
            .await;
        proof(reference, "only proposed: alice would pay bob 1000.50 USD").await;
        let (succeeded, printed) = expect(&format!("settled {legs}")).await;
        assert!(
            !succeeded
                && printed.contains("does not show whether the proposal settled")
                && printed.contains("NOT as expected"),
            "{printed}"
        );
        wallets.run_ok("bob", &[end, proposed["terms"]["id"].as_str().unwrap()]).await;
        proof(reference, &format!("{verdict} bob 1000.50 USD")).await;
        assert_eq!(expect(&format!("settled --reference {reference} --of alice {legs}")).await.0, end == "accept");
    }
    for (wrong, reason) in [
        (legs.replace("1000.50", "1000.51"), "the amount differs"),
        (legs.replace("1000.50", "100050"), "decimal point"),
        (legs.replace("1000.50", "1.000,50"), "commas"),
        (legs.replace("USD@alice", "USD@bob"), "a different issuer"),
        (legs.replace("alice bob", "alice carol"), "unknown name"),
        ("--leg alice bob 1000.50 USD@alice".to_owned(), "specify every leg"),
        (format!("{legs} --reference T-1"), "no settlement with the reference"),
    ] {
        let (succeeded, printed) = expect(&format!("settled {wrong}")).await;
        assert!(!succeeded && printed.contains(reason), "{wrong}: {printed}");
    }
    let (succeeded, printed) = expect(&format!("committed {legs}")).await;
    assert!(!succeeded && printed.contains("use --expect settled"), "{printed}");
    let (succeeded, printed) = expect(&format!("settled {} --minor-units --json", legs.replace('.', ""))).await;
    let view: Value = serde_json::from_str(&printed).unwrap();
    assert!(succeeded && view["as_expected"] == true && view["taken_on_trust"][0].is_string(), "{printed}");
    assert_eq!((&view["verdict"], &view["settlements"][0]["legs"][0]["decimals"]), (&json!("settled"), &json!(2)));
    assert_eq!(view["transactions"][1]["events"][0]["kind"], "settled");

    let paid = wallets.run_json("alice", &["transfer", "bob", "7.25", "USD"]).await;
    let (paid, expected) =
        (paid["transaction"].as_str().unwrap(), "--require 1 --expect settled --leg alice bob 7.25 USD@alice");
    wallets.run_ok("bob", &["receipt", paid, "--with-transaction", "-o", &file]).await;
    let (succeeded, printed) = verify("receipt", &file, &trust, expected).await;
    assert!(succeeded && printed.starts_with("settled: alice pays bob 7.25 USD"), "{printed}");
    wallets.run_ok("bob", &["receipt", paid, "-o", &file]).await;
    let (succeeded, printed) = verify("receipt", &file, &trust, expected).await;
    assert!(
        !succeeded && printed.starts_with("committed: ") && printed.contains("--with-transaction"),
        "{printed}"
    );
}

/// Returns the path of a fixture file written by release 84683be.
fn fixture_path(name: &str) -> String {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/verdicts").join(name).to_str().unwrap().to_owned()
}

fn fixture_json(name: &str) -> Value {
    serde_json::from_slice(&std::fs::read(fixture_path(name)).unwrap()).unwrap()
}

fn fixture_node_flag() -> String {
    format!("--node-key={}", std::fs::read_to_string(fixture_path("node-keys.txt")).unwrap().trim())
}

#[tokio::test]
async fn receipts_and_proofs_from_the_last_release_verify_with_the_expected_verdicts() {
    let (nodes, prover) = (
        fixture_node_flag(),
        format!("--prover-key {}", fixture_json("attestation.json")["prover"].as_str().unwrap()),
    );
    for (name, verdict) in [
        ("node-settled.receipt", "settled"),
        ("desk-settled.receipt", "settled"),
        ("desk-paid.receipt", "settled"),
        ("desk-proposed.receipt", "only proposed"),
        ("desk-rejected.receipt", "rejected"),
        ("desk-withdrawn.receipt", "withdrawn"),
        ("settled.proof", "settled"),
        ("proposed.proof", "only proposed"),
    ] {
        let (kind, extra_flags) = if name.ends_with("proof") { ("proof", prover.as_str()) } else { ("receipt", "") };
        let (succeeded, printed) = verify(kind, &fixture_path(name), &["--cluster=dev", &nodes], extra_flags).await;
        assert!(succeeded && printed.starts_with(&format!("{verdict}: ")), "{name}: {printed}");
        assert!(
            printed.contains(" minor units of USD@party1") && printed.contains("\ntaken on trust:\n"),
            "{name}: {printed}"
        );
        // With `--strict`, the desk receipts must fail, because the release that wrote these fixtures included no proof
        // of names or decimals.
        let (succeeded, printed) =
            verify(kind, &fixture_path(name), &["--strict", "--cluster=dev", &nodes], extra_flags).await;
        assert_eq!(
            (succeeded, printed.contains("could not be checked")),
            (!name.starts_with("desk"), name.starts_with("desk")),
            "{name}: {printed}"
        );
    }
    assert!(verify("attestation", &fixture_path("attestation.json"), &[], &prover).await.0);
}

#[tokio::test]
async fn a_file_whose_readable_part_was_changed_is_refused() {
    let (directory, nodes) = (tempfile::tempdir().unwrap(), fixture_node_flag());
    let path = directory.path().join("forged").to_str().unwrap().to_owned();
    let prover = format!("--prover-key={}", fixture_json("attestation.json")["prover"].as_str().unwrap());
    let corrupt_signature = |name: &str, member: &str| {
        let text = fixture_json(name)[member].as_str().unwrap().to_owned();
        let (start, end) = text.split_at(text.len() - 8);
        json!(format!("{start}{}{}", if end.starts_with('0') { '1' } else { '0' }, &end[1..]))
    };
    let (node, desk) = ("node-settled.receipt", "desk-settled.receipt");
    for (name, pointer, value, reason) in [
        (node, "/events/0/legs/0/quantity", json!("900000000"), "events[0].legs[0].quantity is \"900000000\""),
        (node, "/events/0/references/0/reference", json!("B-2\u{1b}[2J\u{202e}"), "B-2\\u001b[2J<U+202E>"),
        (node, "/events", json!([]), "a list of 0"),
        (node, "/record/outcome", json!("rejected"), "record.outcome"),
        (node, "/record", json!({ "amount": "9000000 USD" }), "\"record.amount\" cannot be checked"),
        (node, "/signed_head/head/size", json!(1), "signed_head.head.size"),
        (node, "/transaction_canonical", Value::Null, "does not include the transaction"),
        (
            node,
            "/transaction_canonical",
            corrupt_signature(node, "transaction_canonical"),
            "signatures of its signers",
        ),
        (desk, "/canonical", corrupt_signature(desk, "canonical"), "the signature of node"),
        (desk, "/settlement/legs/0/amount", json!("9000000.00 USD"), "100050 minor units"),
        (desk, "/settlement/reference", json!("T-9"), "\"T-9\" (settlement.reference) cannot be checked"),
        (desk, "/settlement/legs/0/payer", json!("mallory"), "settlement.legs[1].receiver"),
        ("desk-proposed.receipt", "/settlement/status", json!("settled"), "settlement.status"),
        ("attestation.json", "/last_batch", json!(9_000), "last_batch is 9000"),
    ] {
        let mut forged = fixture_json(name);
        *forged.pointer_mut(pointer).unwrap() = value;
        std::fs::write(&path, forged.to_string()).unwrap();
        let (succeeded, printed) = match name.ends_with("receipt") {
            true => verify("receipt", &path, &["--cluster=dev", &nodes], "").await,
            false => verify("attestation", &path, &[&prover], "").await,
        };
        assert!(!succeeded && printed.contains(reason), "{name}, {pointer}: {printed}");
    }
}

/// Checks that the SDK recognises every JSON field that nodes currently write.
#[tokio::test]
async fn the_verifier_accepts_the_json_that_nodes_write() {
    use client::verdict::{AttestationFile, FixedKeys, ProofVerdict, ReceiptFile, read_signed_head};

    let attestation =
        AttestationFile::read(&std::fs::read(fixture_path("attestation.json")).unwrap()).unwrap().attestation;
    let written = json::attestation_to_json(7, &attestation).to_string();
    assert_eq!(AttestationFile::read(written.as_bytes()).unwrap().number, Some(7));
    let mut head = fixture_json("node-settled.receipt")["signed_head"].take();
    assert!(read_signed_head(head.to_string().as_bytes()).is_ok());
    head["head"]["batch"] = json!(9_000);
    assert!(read_signed_head(head.to_string().as_bytes()).is_err());

    let ledger = client::testkit::LocalLedger::new("verdicts");
    let (client, key) = (ledger.client(), client::Key::from_seed([1; 32]));
    let (asset, to) = (super::support::asset(&key), client::Key::from_seed([2; 32]).party());
    let unfunded = ledger::Command::Transfer { asset, from: key.party(), to, quantity: ledger::Quantity::new(1) };
    let unfunded = client::Prepared::command(&client.context().await.unwrap(), unfunded).unwrap();
    let unfunded = unfunded.sign(&key).unwrap().finish().unwrap();
    assert!(!client.submit(&unfunded).await.is_committed());
    let mut receipt =
        json::receipt_with_transaction_to_json(&client.receipt(&unfunded.id()).await.unwrap(), Some(unfunded.bytes()));
    let verdict = |receipt: &Value| {
        let file = ReceiptFile::read(receipt.to_string().as_bytes()).unwrap();
        file.verify(&mut FixedKeys::new(ledger.trusted()), &client::AddressBook::default()).map(|it| it.verdict()).ok()
    };
    assert_eq!(verdict(&receipt), Some(ProofVerdict::Failed));
    // Check that the verifier still accepts the first release's wording of the rejection reason.
    receipt["record"]["reason"]["meaning"] = json!("A command found less than it needs in the payer's positions.");
    assert_eq!(verdict(&receipt), Some(ProofVerdict::Failed));
    receipt["record"]["reason"]["meaning"] = json!("It was paid all the same.");
    assert_eq!(verdict(&receipt), None);
}

#[tokio::test]
async fn a_proof_uses_the_first_asset_description_despite_pruning_and_a_later_description() {
    let ledger = client::testkit::LocalLedger::new("verdicts");
    let client = ledger.client();
    let bank = client::Account::open(&client, client::Key::from_seed([1; 32])).await.unwrap();
    let (usd, reference) = ("USD".parse().unwrap(), "I-1".parse::<ledger::SettlementReference>().unwrap());
    let issue =
        async |bank: &client::Account| bank.issue(usd, bank.party(), ledger::Quantity::new(1_000)).await.unwrap();
    assert!(bank.describe(usd, "first".parse().unwrap(), 2).await.unwrap().is_committed());
    assert!(issue(&bank).await.is_committed());
    ledger.prune_history();
    assert!(bank.describe(usd, "second".parse().unwrap(), 0).await.unwrap().is_committed());
    assert!(issue(&bank.with_reference(reference.clone())).await.is_committed());
    let file = client.reference_proof(&bank.party(), &reference).await.unwrap().unwrap();
    let verified = file.verify(&mut client::verdict::FixedKeys::new(ledger.trusted())).unwrap();
    assert_eq!(verified.decimals(verified.about()[0], &bank.asset(usd)), Ok(2));
}
