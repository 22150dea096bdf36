//! Provers of a restored ledger: where they continue, and what they report if they cannot.

use std::fs;
use std::path::{Path, PathBuf};

use client::{Client, Consistency};
use ledger::Head;
use node::backup::{Backup, Successor, restore};
use node::roles::RunningNode;
use proto::wire;
use seams::Address;
use test_cluster::clients::connect;

use super::provers::{addresses, attested, configure, options, start, start_with, work};
use super::support::{TestCluster, commit_something, eventually, in_time};
use super::{config, free_addresses, no_progress, parts, write};

/// Restores a backup as a new node. Returns the node, a client of it, and its address.
async fn restored(backup_dir: &Path, data_dir: &Path) -> (RunningNode, Client, String) {
    let address = free_addresses(1)[0];
    let successor = Successor {
        node: 4,
        address: Address::new(address.to_string()),
        data_dir: data_dir.to_path_buf(),
        hold: false,
    };
    restore(&Backup::open(backup_dir).unwrap(), &successor, &no_progress).unwrap();
    let node = in_time(RunningNode::start(config(4, data_dir, address))).await.unwrap();
    let client = connect([address]);
    (node, client, address.to_string())
}

/// Waits until everything is proved and attested. Returns the last batch.
async fn prove(nodes: &[String], files: &Path, client: &Client) -> u64 {
    let prover = start(nodes, 7, files);
    let newest = attested(client).await;
    let figures = prover.metrics();
    assert!(figures.refuted == 0 && figures.faulty_nodes.is_empty(), "{figures:?}");
    in_time(prover.stop()).await;
    newest
}

/// Waits until a prover is stuck, then stops it and returns the reason.
async fn stuck(prover: prover::attester::Attester) -> String {
    let why = eventually(|| async { prover.metrics().stuck }).await;
    in_time(prover.stop()).await;
    why
}

async fn attested_batch(client: &Client) -> u64 {
    client.proof_status(Consistency::Linearizable).await.unwrap().attested_batch
}

/// The first and last batch of each attestation, in the order of the log.
async fn chain(client: &Client) -> Vec<(u64, u64)> {
    let chain = client.attestations(1).await.unwrap();
    let statements = chain.iter().map(|numbered| &numbered.attestation.findings.statement);
    statements.map(|statement| (statement.first_batch, statement.last_batch)).collect()
}

fn has_no_gap(chain: &[(u64, u64)]) -> bool {
    chain.iter().zip(&chain[1..]).all(|(one, next)| next.0 == one.1 + 1)
}

/// Returns a prover's checkpoint files, oldest first.
fn copies(files: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(files).unwrap().map(|entry| entry.unwrap().path());
    let mut copies: Vec<_> = paths.filter(|path| path.extension().is_some_and(|is| is == "copy")).collect();
    copies.sort();
    copies
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prover_continues_from_the_restored_ledger_and_refuses_lost_batches() {
    let directory = tempfile::tempdir().unwrap();
    let files = directory.path().join("prover");
    let mut cluster = TestCluster::start(1).await;
    let client = cluster.client();
    configure(&cluster, &[7], 0).await;
    work(&client, 3).await;
    let before = prove(&addresses(&cluster), &files, &client).await;
    work(&client, 2).await;
    let backup_dir = directory.path().join("backup");
    let manifest = write(&backup_dir, parts(&cluster, 1).await).unwrap();
    work(&client, 2).await;
    let lost = prove(&addresses(&cluster), &files, &client).await;
    assert!(before < manifest.head().batch && manifest.head().batch < lost);
    cluster.stop_node(1).await;

    let (node, client, address) = restored(&backup_dir, &directory.path().join("data")).await;
    let kept = copies(&files);
    assert_eq!(kept.len(), 2);
    // Without a record of the old incarnation, as after release 0.4.0, a restore looks like falsified history.
    let (marker, saved_marker) = (files.join("incarnation"), directory.path().join("incarnation"));
    fs::rename(&marker, &saved_marker).unwrap();
    // the newer checkpoint is first ahead of the restored ledger, and then conflicts with its new batches
    for longer in [false, true] {
        while longer && client.position(Consistency::Linearizable).await.unwrap().batch <= lost {
            commit_something(&client).await;
        }
        let why = stuck(start(std::slice::from_ref(&address), 7, &files)).await;
        let named = |copy: &Path| why.contains(copy.to_str().unwrap());
        assert!(why.contains("remove these files") && named(&kept[1]) && !named(&kept[0]), "{why}");
        assert_eq!(attested_batch(&client).await, before, "the stuck prover attests nothing");
    }

    fs::rename(&saved_marker, &marker).unwrap();
    prove(std::slice::from_ref(&address), &files, &client).await;
    assert!(files.join("discarded").join(kept[1].file_name().unwrap()).exists());
    work(&client, 2).await;
    // a prover needs only its key to continue
    prove(std::slice::from_ref(&address), &directory.path().join("nothing"), &client).await;
    let chain = chain(&client).await;
    assert_eq!(chain[0].0, 1);
    assert!(chain.iter().any(|(first, _)| *first == before + 1) && has_no_gap(&chain), "{chain:?}");
    in_time(node.stop()).await;
}

/// Lets the ledger prune its first batches, then stops the pruning. Returns a head that has been pruned. Waits for the
/// prover, because unchecked batches are not pruned.
async fn prune_first_batches(cluster: &TestCluster, prover: &prover::attester::Attester) -> Head {
    let state = cluster.node(1).replica().state();
    let judged = || async {
        let newest = state.head().batch;
        eventually(|| async { (prover.metrics().judged_batch >= newest).then_some(()) }).await;
    };
    let keep = |keep_ms| async move {
        in_time(cluster.admin_stub(1).await.keep_history(wire::KeepHistoryRequest { keep_ms })).await.unwrap()
    };
    judged().await;
    // the minimum history retention period
    keep(Some(10_000)).await;
    judged().await;
    // A new client knows the shorter validity of transactions. History stays until all its transactions have expired.
    let client = cluster.client();
    commit_something(&client).await;
    let early = client.head(Consistency::Linearizable).await.unwrap().head;
    eventually(|| async {
        judged().await;
        commit_something(&client).await;
        (state.earliest_batch() > early.batch + 1).then_some(())
    })
    .await;
    keep(None).await;
    early
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prover_asks_for_a_replay_copy_if_the_backup_lacks_evidence() {
    let directory = tempfile::tempdir().unwrap();
    let files = directory.path().join("prover");
    let mut cluster = TestCluster::start(1).await;
    configure(&cluster, &[7, 8], 0).await;
    let prover = start(&addresses(&cluster), 7, &files);
    let early = prune_first_batches(&cluster, &prover).await;
    attested(&cluster.client()).await;
    in_time(prover.stop()).await;
    let backup_dir = directory.path().join("backup");
    write(&backup_dir, parts(&cluster, 1).await).unwrap();
    cluster.stop_node(1).await;

    let backup = Backup::open(&backup_dir).unwrap();
    assert!(backup.verify(None, None, &no_progress).unwrap().earliest_batch > early.batch + 1);
    let refused = backup.verify(None, Some(&early), &no_progress).unwrap_err();
    assert_eq!(refused.name(), "HeadForgotten", "{refused}");

    let (node, client, address) = restored(&backup_dir, &directory.path().join("data")).await;
    commit_something(&client).await;
    let nodes = std::slice::from_ref(&address);
    let why = stuck(start(nodes, 8, &directory.path().join("nothing"))).await;
    assert!(
        why.contains("PositionUnavailable") && why.contains("earliest retained batch") && why.contains("--replay-copy"),
        "{why}"
    );
    let mut with_copy = options(8, &directory.path().join("copy"));
    with_copy.copy = copies(&files).pop();
    let prover = start_with(with_copy, nodes);
    eventually(|| async { (prover.metrics().attestations > 0).then_some(()) }).await;
    assert_eq!(prover.metrics().refuted, 0);
    in_time(prover.stop()).await;
    // a prover whose files are not ahead of the backup needs no help
    prove(nodes, &files, &client).await;
    in_time(node.stop()).await;
}
