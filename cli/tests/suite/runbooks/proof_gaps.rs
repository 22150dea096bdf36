//! Tests the proof gaps runbook, with batches that are pruned before any prover has proved them.

use serde_json::json;

use super::runner::{RunbookRunner, stderr_text};
use super::single::{has_pruned, has_warning};

const PAGE: &str = include_str!("../../../../docs/runbooks/proof-gaps.md");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proof_gap_blocks_attestation_until_acknowledged_and_stays_listed() {
    let mut runner = RunbookRunner::new(PAGE);
    let _node = runner.start_pruning_ledger().await;
    runner.exec_ok('a', "admin prune-unarchived deny").await;
    runner.exec_ok('a', "admin prune-unattested allow").await;
    let last = runner.commit_expiring_transaction('a').await;
    let node_key = runner.status('a').await["members"][0]["key"].as_str().unwrap().to_owned();
    let replay = format!("verify ledger --cluster venue --node-key {node_key}");
    runner.commit_until('a', |status| status["earliest_batch"].as_u64() > Some(last)).await;
    // The second run makes the repository the archive.
    for _ in 0..2 {
        runner.exec_ok('a', "backups run archive --once --keep-log forever").await;
    }
    runner.exec_ok('a', "admin prune-unattested deny").await;
    let end = runner.status('a').await["earliest_evidence_batch"].as_u64().unwrap() - 1;
    assert!(end >= last);

    // Create a proof gap: start the prover from a checkpoint after the pruned batches, without access to the archive.
    runner.exec_ok('a', &format!("{replay} --archive archive --to {end} --save-replay start.copy")).await;
    let _prover = runner.spawn_fresh_prover('a', &format!(" --replay-copy {}", runner.path_string("start.copy")));
    runner.wait_for_batch('a', "/proofs/provers/0/last_batch", end + 1).await;
    let (status, gap) = (runner.status('a').await, json!([{ "first_batch": 1, "last_batch": end }]));
    assert!(status["proofs"]["gaps"] == gap && status["proofs"]["attested_batch"] == 0, "{status}");
    assert!(has_warning(&status, "proof_gap"), "{status}");
    let shown = runner.run_ok("seriatim admin status --endpoint a:7400").await;
    assert!(shown.contains(&format!("UNPROVED: batches 1-{end} (open gap")), "{shown}");
    runner.exec_ok('a', "trust init --trust trust.toml").await;
    let audit = "verify ledger --trust trust.toml --archive archive";
    assert!(stderr_text(&runner.try_exec('a', audit).await).contains(&format!("{end} batches are not attested")));

    let too_long = runner.try_exec('a', &format!("admin acknowledge-gap 1-{}", end + 1)).await;
    assert!(stderr_text(&too_long).contains("cannot acknowledge"), "{}", stderr_text(&too_long));
    runner.replacements.push(("38-41", format!("1-{end}")));
    runner.run_ok("seriatim admin acknowledge-gap 38-41 --endpoint a:7400").await;
    runner.wait_for_batch('a', "/proofs/attested_batch", runner.commit_expiring_transaction('a').await).await;
    assert_eq!(runner.exec_json('a', audit).await["acknowledged_gaps"], gap);

    runner.exec_ok('a', "admin prune-unarchived allow").await;
    let status = runner.commit_until('a', |status| has_pruned(status, end + 1)).await;
    assert!(status["proofs"]["acknowledged_gaps"] == gap && !has_warning(&status, "proof_gap"), "{status}");
    runner.assert_all_ran();
}
