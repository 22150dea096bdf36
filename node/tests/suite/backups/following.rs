//! Tests that provers resume at the right batch after the ledger is restored from a backup, or report why they cannot.

use std::fs;
use std::path::{Path, PathBuf};

use client::{Client, Consistency};
use ledger::Head;
use node::backup::{Backup, RestoreTarget, restore};
use node::roles::RunningNode;
use proto::wire;
use seams::Address;
use test_cluster::clients::connect;

use super::provers::{
    commit_transactions, node_addresses, options, register_provers, start, start_with, wait_until_attested,
};
use super::support::{TestCluster, commit_sample_transaction, eventually, with_timeout};
use super::{config, fetch_backup_parts, ignore_progress, reserve_free_addresses, write_backup};

/// Restores a backup as a new node. Returns the node, a client of it, and its address.
async fn start_restored_node(backup_dir: &Path, data_dir: &Path) -> (RunningNode, Client, String) {
    let address = reserve_free_addresses(1)[0];
    let successor = RestoreTarget {
        node: 4,
        address: Address::new(address.to_string()),
        data_dir: data_dir.to_path_buf(),
        force_restore_hold: false,
    };
    restore(&Backup::open(backup_dir).unwrap(), &successor, &ignore_progress).unwrap();
    let node = with_timeout(RunningNode::start(config(4, data_dir, address))).await.unwrap();
    let client = connect([address]);
    (node, client, address.to_string())
}

/// Runs a prover until every batch is attested, then stops it. Returns the number of the last batch.
async fn run_prover_until_attested(nodes: &[String], files: &Path, client: &Client) -> u64 {
    let prover = start(nodes, 7, files);
    let newest = wait_until_attested(client).await;
    let metrics = prover.metrics();
    assert!(metrics.refuted_batch_count == 0 && metrics.faults_by_node_address.is_empty(), "{metrics:?}");
    with_timeout(prover.stop()).await;
    newest
}

/// Waits until a prover is stuck, then stops it and returns the reason.
async fn wait_until_stuck(prover: prover::attester::Attester) -> String {
    let reason = eventually(|| async { prover.metrics().stuck_reason }).await;
    with_timeout(prover.stop()).await;
    reason
}

async fn attested_batch(client: &Client) -> u64 {
    client.proof_status(Consistency::Linearizable).await.unwrap().attested_batch
}

/// The first and last batch of each attestation, in the order of the log.
async fn attested_ranges(client: &Client) -> Vec<(u64, u64)> {
    let chain = client.attestations(1).await.unwrap();
    let statements = chain.iter().map(|numbered| &numbered.attestation.findings.statement);
    statements.map(|statement| (statement.first_batch, statement.last_batch)).collect()
}

fn has_no_gap(chain: &[(u64, u64)]) -> bool {
    chain.iter().zip(&chain[1..]).all(|(one, next)| next.0 == one.1 + 1)
}

/// Returns a prover's checkpoint files, oldest first.
fn checkpoints(files: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(files).unwrap().map(|entry| entry.unwrap().path());
    let mut checkpoints: Vec<_> = paths.filter(|path| path.extension().is_some_and(|is| is == "copy")).collect();
    checkpoints.sort();
    checkpoints
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prover_continues_from_the_restored_ledger_and_refuses_lost_batches() {
    let directory = tempfile::tempdir().unwrap();
    let files = directory.path().join("prover");
    let mut cluster = TestCluster::start(1).await;
    let client = cluster.client();
    register_provers(&cluster, &[7], 0).await;
    commit_transactions(&client, 3).await;
    let before = run_prover_until_attested(&node_addresses(&cluster), &files, &client).await;
    commit_transactions(&client, 2).await;
    let backup_dir = directory.path().join("backup");
    let manifest = write_backup(&backup_dir, fetch_backup_parts(&cluster, 1).await).unwrap();
    commit_transactions(&client, 2).await;
    let lost = run_prover_until_attested(&node_addresses(&cluster), &files, &client).await;
    assert!(before < manifest.head().batch && manifest.head().batch < lost);
    cluster.stop_node(1).await;

    let (node, client, address) = start_restored_node(&backup_dir, &directory.path().join("data")).await;
    let saved = checkpoints(&files);
    assert_eq!(saved.len(), 2);
    // Hide the prover's `incarnation` file, which release 0.4.0 did not write. Without the file, the prover cannot
    // distinguish a restore from falsified history.
    let (marker, saved_marker) = (files.join("incarnation"), directory.path().join("incarnation"));
    fs::rename(&marker, &saved_marker).unwrap();
    // The prover must get stuck in two cases: while its newest checkpoint is ahead of the restored ledger, and after
    // the ledger has added batches that conflict with that checkpoint.
    for longer in [false, true] {
        while longer && client.position(Consistency::Linearizable).await.unwrap().batch <= lost {
            commit_sample_transaction(&client).await;
        }
        let reason = wait_until_stuck(start(std::slice::from_ref(&address), 7, &files)).await;
        let named = |checkpoint: &Path| reason.contains(checkpoint.to_str().unwrap());
        assert!(reason.contains("remove these files") && named(&saved[1]) && !named(&saved[0]), "{reason}");
        assert_eq!(attested_batch(&client).await, before, "the stuck prover attests nothing");
    }

    fs::rename(&saved_marker, &marker).unwrap();
    run_prover_until_attested(std::slice::from_ref(&address), &files, &client).await;
    assert!(files.join("discarded").join(saved[1].file_name().unwrap()).exists());
    commit_transactions(&client, 2).await;
    // Restart the prover with an empty directory, to show that it needs only its key to resume attesting.
    run_prover_until_attested(std::slice::from_ref(&address), &directory.path().join("nothing"), &client).await;
    let chain = attested_ranges(&client).await;
    assert_eq!(chain[0].0, 1);
    assert!(chain.iter().any(|(first, _)| *first == before + 1) && has_no_gap(&chain), "{chain:?}");
    with_timeout(node.stop()).await;
}

/// Enables pruning until the first batches are pruned, and returns the head of a pruned batch. Waits for `prover` at
/// each step, because the ledger does not prune unchecked batches.
async fn prune_first_batches(cluster: &TestCluster, prover: &prover::attester::Attester) -> Head {
    let state = cluster.node(1).replica().state();
    let wait_until_checked = || async {
        let newest = state.head().batch;
        eventually(|| async { (prover.metrics().last_checked_batch >= newest).then_some(()) }).await;
    };
    let set_retention = |keep_ms| async move {
        with_timeout(cluster.admin_stub(1).await.keep_history(wire::KeepHistoryRequest { keep_ms })).await.unwrap()
    };
    wait_until_checked().await;
    // Set the history retention period to its minimum of 10 seconds.
    set_retention(Some(10_000)).await;
    wait_until_checked().await;
    // Create a new client, which uses the shorter transaction validity period. A batch is pruned only after all its
    // transactions have expired.
    let client = cluster.client();
    commit_sample_transaction(&client).await;
    let early = client.head(Consistency::Linearizable).await.unwrap().head;
    eventually(|| async {
        wait_until_checked().await;
        commit_sample_transaction(&client).await;
        (state.earliest_batch() > early.batch + 1).then_some(())
    })
    .await;
    set_retention(None).await;
    early
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prover_needs_a_checkpoint_if_the_backup_is_missing_evidence() {
    let directory = tempfile::tempdir().unwrap();
    let files = directory.path().join("prover");
    let mut cluster = TestCluster::start(1).await;
    register_provers(&cluster, &[7, 8], 0).await;
    let prover = start(&node_addresses(&cluster), 7, &files);
    let early = prune_first_batches(&cluster, &prover).await;
    wait_until_attested(&cluster.client()).await;
    with_timeout(prover.stop()).await;
    let backup_dir = directory.path().join("backup");
    write_backup(&backup_dir, fetch_backup_parts(&cluster, 1).await).unwrap();
    cluster.stop_node(1).await;

    let backup = Backup::open(&backup_dir).unwrap();
    assert!(backup.verify(None, None, &ignore_progress).unwrap().earliest_batch > early.batch + 1);
    let refused = backup.verify(None, Some(&early), &ignore_progress).unwrap_err();
    assert_eq!(refused.name(), "HeadForgotten", "{refused}");

    let (node, client, address) = start_restored_node(&backup_dir, &directory.path().join("data")).await;
    commit_sample_transaction(&client).await;
    let nodes = std::slice::from_ref(&address);
    let reason = wait_until_stuck(start(nodes, 8, &directory.path().join("nothing"))).await;
    assert!(
        reason.contains("PositionUnavailable")
            && reason.contains("earliest retained batch")
            && reason.contains("--replay-copy"),
        "{reason}"
    );
    let mut with_checkpoint = options(8, &directory.path().join("copy"));
    with_checkpoint.initial_checkpoint = checkpoints(&files).pop();
    let prover = start_with(with_checkpoint, nodes);
    eventually(|| async { (prover.metrics().attestation_count > 0).then_some(()) }).await;
    assert_eq!(prover.metrics().refuted_batch_count, 0);
    with_timeout(prover.stop()).await;
    // The original prover resumes from its own checkpoints, because they are not ahead of the backup.
    run_prover_until_attested(nodes, &files, &client).await;
    with_timeout(node.stop()).await;
}
