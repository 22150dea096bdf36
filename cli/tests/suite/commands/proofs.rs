//! Verifies a ledger without trusting any node, and inspects a proof, as users do.

use std::process::Output;

use super::basics::run;
use super::provers::{commit_transactions, node_addresses, register_provers, start, wait_until_attested};
use super::support::{TEST_CLUSTER_NAME, TestCluster, build_signed_issuance, commit, key};

fn combined_output(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_verify_a_ledger_and_an_attestation_and_show_a_batch() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let directory = tempfile::tempdir().unwrap();
    register_provers(&cluster, &[7], 0).await;
    let prover = start(&node_addresses(&cluster), 7, directory.path());
    let first = build_signed_issuance(&client, &key(1), key(2).party(), 5).await;
    let batch = commit(&client, &first).await.to_string();
    commit_transactions(&client, 2).await;
    wait_until_attested(&client).await;
    prover.stop().await;

    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    let (evidence, attestation, svg) = (path("evidence"), path("attestation"), path("graph.svg"));
    let endpoint = node_addresses(&cluster).remove(0);
    let node_keys: Vec<String> = cluster.node_keys().iter().map(ToString::to_string).collect();
    let (node_key, prover_key) = (node_keys.join(","), key(7).party().to_string());
    let ledger = ["verify", "ledger", "--cluster", TEST_CLUSTER_NAME, "--endpoint", &endpoint, "--node-key", &node_key];
    let prover_key = prover_key.as_str();
    let audit = [&ledger[..], &["--prover-key", prover_key, "--save-evidence", &evidence, "--json"]].concat();
    let audit = run(&audit).await;
    assert!(audit.status.success(), "{}", combined_output(&audit));
    let report: serde_json::Value = serde_json::from_slice(&audit.stdout).unwrap();
    assert_eq!((report["signed"].as_bool(), report["missing_batches"].as_u64()), (Some(true), Some(0)));
    assert_eq!(report["transactions"].as_u64(), Some(3));
    let unknown_prover = key(8).party().to_string();
    let unattested = run(&[&ledger[..], &["--prover-key", &unknown_prover]].concat()).await;
    assert!(
        !unattested.status.success() && combined_output(&unattested).contains("are not attested"),
        "{}",
        combined_output(&unattested)
    );

    let printed = client.attestations(1).await.unwrap().pop().unwrap().attestation;
    std::fs::write(&attestation, hex::encode(ledger::identifier::canonical_bytes(&printed))).unwrap();
    let verify = ["verify", "attestation", &attestation, "--prover-key", prover_key];
    let signed = run(&verify).await;
    assert!(
        signed.status.success() && combined_output(&signed).contains("not checked"),
        "{}",
        combined_output(&signed)
    );
    let replayed = run(&[&verify[..], &["--evidence", &evidence]].concat()).await;
    assert!(
        replayed.status.success() && combined_output(&replayed).contains("proved: replaying"),
        "{}",
        combined_output(&replayed)
    );
    let untrusted = run(&["verify", "attestation", &attestation, "--prover-key", &unknown_prover]).await;
    assert!(!untrusted.status.success(), "{}", combined_output(&untrusted));
    // With a checkpoint, only the later batches are fetched. Every prover serves a checkpoint.
    let (checkpoint, later_checkpoint) = (path("replay.copy"), path("later.copy"));
    let first_half = run(&[&ledger[..], &["--to", "3", "--save-replay", &checkpoint]].concat()).await;
    assert!(first_half.status.success(), "{}", combined_output(&first_half));
    let rest = [
        &ledger[..],
        &["--replay-copy", &checkpoint, "--prover-key", prover_key, "--save-replay", &later_checkpoint, "--json"],
    ];
    let rest = run(&rest.concat()).await;
    assert!(rest.status.success(), "{}", combined_output(&rest));
    let rest: serde_json::Value = serde_json::from_slice(&rest.stdout).unwrap();
    assert_eq!((rest["begins_behind"].as_u64(), rest["missing_batches"].as_u64()), (Some(3), Some(0)));
    assert_eq!(rest["batches"].as_u64().unwrap() + 3, report["batches"].as_u64().unwrap());
    let empty_range = run(&[&ledger[..], &["--replay-copy", &later_checkpoint]].concat()).await;
    assert!(
        !empty_range.status.success() && combined_output(&empty_range).contains("the replay begins with batch"),
        "{}",
        combined_output(&empty_range)
    );
    std::fs::write(&later_checkpoint, b"no copy").unwrap();
    let corrupt = run(&[&ledger[..], &["--replay-copy", &later_checkpoint]].concat()).await;
    assert!(
        !corrupt.status.success()
            && combined_output(&corrupt).contains("truncated, corrupt or not a prover checkpoint"),
        "{}",
        combined_output(&corrupt)
    );
    // evidence with one changed bit no longer matches its attestation
    let mut changed = std::fs::read(&evidence).unwrap();
    let last = changed.len() - 100;
    changed[last] ^= 1;
    std::fs::write(&evidence, changed).unwrap();
    let tampered = run(&[&verify[..], &["--evidence", &evidence]].concat()).await;
    assert!(!tampered.status.success(), "{}", combined_output(&tampered));

    let show = ["proof", "show", &batch, "--endpoint", &endpoint, "--svg", &svg, "--json"];
    let shown = run(&show).await;
    assert!(shown.status.success(), "{}", combined_output(&shown));
    let shown: serde_json::Value = serde_json::from_slice(&shown.stdout).unwrap();
    assert_eq!((shown["verdict"].as_str(), shown["transactions"].as_u64()), (Some("PROVED"), Some(1)));
    assert_eq!(shown["attestations"][0]["prover"].as_str(), Some(prover_key));
    assert!(std::fs::read_to_string(&svg).unwrap().contains("1 transactions without conflicts"));

    let exported = format!("{svg}.smt");
    let printed =
        combined_output(&run(&["proof", "show", &batch, "--endpoint", &endpoint, "--smt-lib", &exported]).await);
    assert!(printed.contains("Z3 proved") && printed.contains(shown["proved"][1].as_str().unwrap()), "{printed}");
    for name in [&format!("batch-{batch}"), "lemma-serial-step", shown["answers"][0]["pattern"].as_str().unwrap()] {
        assert!(std::fs::read_to_string(format!("{exported}/{name}.smt2")).unwrap().contains("\n(check-sat)\n"));
    }
}
