//! Tests taking backups from running nodes, verifying and restoring them, and refusing corrupt backups.

mod following;
use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use client::{Consistency, Outcome};
use ledger::Head;
use node::backup::{Backup, BackupFault, BackupManifest, BackupWriter, RestoreTarget, restore};
use node::config::{NodeConfig, NodeSettings};
use node::roles::RunningNode;
use proto::wire::backup_part::Part;
use proto::{Problem, ProblemKind, wire};
use seams::Address;
use sequencer::{NodeId, RaftRole};
use serde_json::{Value, json};
use storage::{KvChanges, KvOptions, KvStore, RocksKv, Table, WriteOptions};

use support::{
    TEST_CLUSTER_NAME, TestCluster, build_signed_issuance, commit, commit_sample_transaction, eventually, key,
    wait_for_leader, with_timeout,
};
use test_cluster::addresses::reserve_free_addresses;
use test_cluster::clients::connect;
use test_cluster::{cluster as support, provers};

const TAKEN_AT: &str = "2026-11-23T10:00:00Z";

fn ignore_progress(_done: u64, _total: u64) {}

/// Requests a backup from `node` over gRPC, and returns all messages of the response stream.
pub(crate) async fn fetch_backup_parts(cluster: &TestCluster, node: NodeId) -> Vec<wire::BackupPart> {
    let mut admin = cluster.admin_stub(node).await;
    let mut stream = with_timeout(admin.backup(wire::BackupRequest::default())).await.unwrap().into_inner();
    let mut parts = Vec::new();
    while let Some(part) = with_timeout(stream.message()).await.unwrap() {
        parts.push(part);
    }
    parts
}

pub(crate) fn write_backup(directory: &Path, parts: Vec<wire::BackupPart>) -> Result<BackupManifest, BackupFault> {
    let mut writer = BackupWriter::create(directory)?;
    for part in parts {
        writer.write_part(part)?;
    }
    writer.finish(TAKEN_AT.to_owned())
}

fn restore_target(node: NodeId, data_dir: &Path) -> RestoreTarget {
    RestoreTarget {
        node,
        address: Address::new("127.0.0.1:1"),
        data_dir: data_dir.to_path_buf(),
        force_restore_hold: false,
    }
}

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_directory(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
        }
    }
}

fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut names| names.next().is_none())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_any_role_sends_a_backup_that_verifies() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client();
    commit_sample_transaction(&client).await;
    let early: Head = client.head(Consistency::Linearizable).await.unwrap().head;
    cluster.spawn_node(4).await;
    let leader = cluster.leader().await;
    let address = cluster.address(4);
    cluster.node(leader).replica().sequencer().add_learner(4, address).await.unwrap();
    cluster.wait_for_node_keys(4).await;
    commit_sample_transaction(&client).await;
    let known = client.head(Consistency::Linearizable).await.unwrap().head;
    let follower = cluster.follower().await;
    let directory = tempfile::tempdir().unwrap();
    for (node, role) in [(leader, "leader"), (follower, "follower"), (4, "learner")] {
        with_timeout(cluster.client_for_node(node).head(Consistency::AtLeast(known.size))).await.unwrap();
        let backup_dir = directory.path().join(role);
        let manifest = write_backup(&backup_dir, fetch_backup_parts(&cluster, node).await).unwrap();
        assert_eq!((manifest.origin().node, manifest.origin().role.as_str()), (node, role));
        assert_eq!(
            (manifest.cluster_name(), manifest.head()),
            (TEST_CLUSTER_NAME, &known),
            "nothing was committed since"
        );
        let backup = Backup::open(&backup_dir).unwrap();
        assert_eq!(backup.manifest(), &manifest);
        for trusted_head in [None, Some(&early), Some(&known)] {
            let contents = backup.verify(None, trusted_head, &ignore_progress).unwrap();
            assert_eq!(
                (contents.unspent_output_count, contents.used_node_ids.len(), contents.earliest_batch),
                (2, 4, 1)
            );
        }
        let names: Vec<_> = fs::read_dir(&backup_dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names.len(), 2, "a verification leaves nothing behind: {names:?}");
    }

    let backup = Backup::open(&directory.path().join("leader")).unwrap();
    commit_sample_transaction(&client).await;
    let newer = client.head(Consistency::Linearizable).await.unwrap().head;
    let forked = Head { log_root: newer.log_root, ..early };
    let other_digest = Head { unspent: newer.unspent, ..known };
    let other_ledger = Head { cluster: ledger::ClusterId::of_name("another"), ..early };
    for (trusted_head, name) in [
        (newer, "HeadNewer"),
        (forked, "HeadContradicted"),
        (other_digest, "HeadContradicted"),
        (other_ledger, "OtherLedger"),
    ] {
        let scratch = directory.path().join("scratch");
        let refused = backup.verify(Some(&scratch), Some(&trusted_head), &ignore_progress).unwrap_err();
        assert_eq!(refused.name(), name, "{refused}");
        assert!(is_empty(&scratch));
    }
    assert_eq!(backup.require_ledger("another").unwrap_err().name(), "OtherLedger");
}

/// Edits the manifest of a backup.
fn edit_manifest(backup: &Path, change: impl FnOnce(&mut Value)) {
    let path = backup.join("manifest.json");
    let mut manifest: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    change(&mut manifest);
    fs::write(&path, manifest.to_string()).unwrap();
}

/// Applies `change` to the head in a backup's manifest. The manifest remains well-formed, but no longer matches the
/// backed-up state.
fn falsify_head(backup: &Path, change: impl FnOnce(Head) -> Head) {
    let path = backup.join("manifest.json");
    let manifest = BackupManifest::read(&fs::read(&path).unwrap()).unwrap();
    let (origin, snapshot) = (manifest.origin().clone(), manifest.snapshot_manifest().clone());
    let falsified =
        BackupManifest::new(TEST_CLUSTER_NAME.to_owned(), origin, change(*manifest.head()), snapshot).unwrap();
    fs::write(&path, falsified.to_json().to_string()).unwrap();
}

/// Returns the path of the backup's largest file, which contains table data.
fn largest_file(backup: &Path) -> PathBuf {
    let files = fs::read_dir(backup.join("files")).unwrap().map(|entry| entry.unwrap().path());
    files.max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap()
}

type BackupCorruption = fn(&Path);

const CORRUPTIONS: &[(&str, BackupCorruption)] = &[
    ("Incomplete", |backup| fs::remove_file(backup.join("manifest.json")).unwrap()),
    ("ManifestDamaged", |backup| {
        let path = backup.join("manifest.json");
        let content = fs::read(&path).unwrap();
        fs::write(&path, &content[..content.len() / 2]).unwrap();
    }),
    ("FormatUnknown", |backup| {
        edit_manifest(backup, |manifest| manifest["format"] = "seriatim-backup 1".into())
    }),
    ("ManifestDamaged", |backup| edit_manifest(backup, |manifest| manifest["bytes"] = 999.into())),
    ("ManifestDamaged", |backup| edit_manifest(backup, |manifest| manifest["head"]["size"] = 999.into())),
    ("ManifestDamaged", |backup| {
        edit_manifest(backup, |manifest| manifest["position"]["index"] = 999.into())
    }),
    ("ManifestDamaged", |backup| {
        edit_manifest(backup, |manifest| manifest["more"] = json!("than there is"))
    }),
    ("ManifestDamaged", |backup| edit_manifest(backup, |manifest| manifest["cluster"] = "another".into())),
    ("ManifestDamaged", |backup| {
        edit_manifest(backup, |manifest| manifest["files"][0]["name"] = "../files".into())
    }),
    ("ManifestDamaged", |backup| {
        edit_manifest(backup, |manifest| manifest["files"][0]["blake3"] = "00".into())
    }),
    ("FileMissing", |backup| fs::remove_file(largest_file(backup)).unwrap()),
    ("FileLength", |backup| {
        let file = fs::OpenOptions::new().write(true).open(largest_file(backup)).unwrap();
        file.set_len(file.metadata().unwrap().len() - 1).unwrap();
    }),
    ("FileDamaged", |backup| {
        let mut content = fs::read(largest_file(backup)).unwrap();
        let middle = content.len() / 2;
        content[middle] ^= 1;
        fs::write(largest_file(backup), content).unwrap();
    }),
    ("FileUnknown", |backup| fs::write(backup.join("files/000000.sst"), b"of another backup").unwrap()),
    ("StateDiffers", |backup| falsify_head(backup, |head| Head { batch: head.batch + 1, ..head })),
    ("StateDiffers", |backup| falsify_head(backup, |head| Head { unspent: Default::default(), ..head })),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_backup_is_refused_with_a_named_error_and_leaves_no_data_directory() {
    let cluster = TestCluster::start(1).await;
    commit_sample_transaction(&cluster.client()).await;
    let directory = tempfile::tempdir().unwrap();
    let intact = directory.path().join("sound");
    write_backup(&intact, fetch_backup_parts(&cluster, 1).await).unwrap();
    for (number, (name, corrupt)) in CORRUPTIONS.iter().enumerate() {
        let corrupted = directory.path().join(number.to_string());
        copy_directory(&intact, &corrupted);
        corrupt(&corrupted);
        let scratch = directory.path().join("scratch");
        let verified =
            Backup::open(&corrupted).and_then(|backup| backup.verify(Some(&scratch), None, &ignore_progress));
        assert_eq!(verified.as_ref().map_err(BackupFault::name), Err(*name), "{number}: {verified:?}");
        let data_dir = directory.path().join(format!("data-{number}"));
        let restored = Backup::open(&corrupted)
            .and_then(|backup| restore(&backup, &restore_target(4, &data_dir), &ignore_progress));
        assert_eq!(restored.as_ref().map_err(BackupFault::name), Err(*name), "{number}: {restored:?}");
        assert!(!data_dir.exists() || is_empty(&data_dir), "{number}");
    }
    let backup = Backup::open(&intact).unwrap();
    restore(&backup, &restore_target(4, &directory.path().join("data")), &ignore_progress).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_used_directory_or_node_id_is_refused() {
    let cluster = TestCluster::start(1).await;
    commit_sample_transaction(&cluster.client()).await;
    let directory = tempfile::tempdir().unwrap();
    let backup_dir = directory.path().join("deep/down/backup");
    let sent = fetch_backup_parts(&cluster, 1).await;
    write_backup(&backup_dir, sent.clone()).unwrap();
    assert_eq!(write_backup(&backup_dir, sent.clone()).unwrap_err().name(), "NotEmpty");
    let backup = Backup::open(&backup_dir).unwrap();

    let data_dir = directory.path().join("data");
    let used = restore(&backup, &restore_target(1, &data_dir), &ignore_progress).unwrap_err();
    assert_eq!(used.name(), "NumberUsed", "{used}");
    assert!(is_empty(&data_dir));
    fs::create_dir(data_dir.join("lost+found")).unwrap();
    restore(&backup, &restore_target(4, &data_dir), &ignore_progress).unwrap();
    let again = restore(&backup, &restore_target(5, &data_dir), &ignore_progress).unwrap_err();
    assert_eq!(again.name(), "NotEmpty", "{again}");

    // Simulate an interrupted restore by creating the marker file that it would leave behind.
    let unfinished = directory.path().join("unfinished");
    fs::create_dir(&unfinished).unwrap();
    fs::write(unfinished.join("RESTORE.unfinished"), b"").unwrap();
    let refused =
        with_timeout(RunningNode::start(config(4, &unfinished, "127.0.0.1:0".parse().unwrap()))).await.unwrap_err();
    assert!(refused.to_string().contains("is incomplete"), "{refused}");
    let again = restore(&backup, &restore_target(4, &unfinished), &ignore_progress).unwrap_err();
    assert_eq!(again.name(), "RestoreUnfinished");
    assert!(again.to_string().contains("empty the directory and restore the backup again"), "{again}");
}

/// Changes the content of a backup and recomputes all lengths and hashes, so that only the state is wrong.
fn forge_backup(intact: &Path, forged: &Path, change: impl FnOnce(&RocksKv)) {
    let manifest = BackupManifest::read(&fs::read(intact.join("manifest.json")).unwrap()).unwrap();
    let store = tempfile::tempdir().unwrap();
    let kv = RocksKv::open(store.path(), b"forger", KvOptions::default()).unwrap();
    let mut sink = kv.begin_restore(manifest.snapshot_manifest().clone()).unwrap();
    for file in manifest.snapshot_manifest().files() {
        sink.write(file.name(), 0, &fs::read(intact.join("files").join(file.name())).unwrap()).unwrap();
    }
    sink.finish().unwrap();
    change(&kv);
    kv.sync().unwrap();
    let copy = kv.checkpoint(manifest.snapshot_manifest().label().clone(), Box::new(|| ())).unwrap();
    fs::create_dir_all(forged.join("files")).unwrap();
    for file in copy.manifest().files() {
        let length = usize::try_from(file.length()).unwrap();
        fs::write(forged.join("files").join(file.name()), copy.read(file.name(), 0, length).unwrap()).unwrap();
    }
    let (origin, head) = (manifest.origin().clone(), *manifest.head());
    let forged_manifest =
        BackupManifest::new(TEST_CLUSTER_NAME.to_owned(), origin, head, copy.manifest().clone()).unwrap();
    fs::write(forged.join("manifest.json"), forged_manifest.to_json().to_string()).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_with_a_forged_state_is_refused_despite_correct_file_hashes() {
    let cluster = TestCluster::start(1).await;
    commit_sample_transaction(&cluster.client()).await;
    commit_sample_transaction(&cluster.client()).await;
    let directory = tempfile::tempdir().unwrap();
    let intact = directory.path().join("sound");
    write_backup(&intact, fetch_backup_parts(&cluster, 1).await).unwrap();
    let unspent_rows = |kv: &RocksKv| kv.scan(Table::Unspent, b"", b"", 2).unwrap();
    let untouched = directory.path().join("untouched");
    forge_backup(&intact, &untouched, |kv| assert_eq!(unspent_rows(kv).len(), 2));
    Backup::open(&untouched).unwrap().verify(None, None, &ignore_progress).unwrap();

    let mut forged = Vec::new();
    let mut forgery = |name: &str, change: &dyn Fn(&RocksKv, &mut dyn KvChanges)| {
        let backup_dir = directory.path().join(name);
        forge_backup(&intact, &backup_dir, |kv| {
            kv.write(WriteOptions::default(), &|changes| change(kv, changes)).unwrap()
        });
        forged.push(backup_dir);
    };
    forgery("an output is missing", &|kv, changes| changes.delete(Table::Unspent, &unspent_rows(kv)[0].0));
    forgery("an output is there twice", &|kv, changes| {
        let (key, value) = unspent_rows(kv)[0].clone();
        let mut other = key.to_vec();
        other[0] ^= 1;
        changes.put(Table::Unspent, &other, &value);
    });
    forgery("the ledger is said to be empty", &|kv, changes| {
        for (key, _) in kv.scan(Table::Meta, b"", b"", 100).unwrap() {
            changes.delete(Table::Meta, &key);
        }
    });
    for (number, backup_dir) in forged.iter().enumerate() {
        let backup = Backup::open(backup_dir).unwrap();
        let refused = backup.verify(None, None, &ignore_progress).unwrap_err();
        assert_eq!(refused.name(), "StateUnusable", "{}: {refused}", backup_dir.display());
        let data_dir = directory.path().join(format!("data-{number}"));
        assert_eq!(
            restore(&backup, &restore_target(4, &data_dir), &ignore_progress).unwrap_err().name(),
            "StateUnusable"
        );
        assert!(is_empty(&data_dir));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_write_and_a_locked_scratch_directory_are_reported() {
    let cluster = TestCluster::start(1).await;
    commit_sample_transaction(&cluster.client()).await;
    let directory = tempfile::tempdir().unwrap();
    let sent = fetch_backup_parts(&cluster, 1).await;
    // Make two backups fail: the first while writing a data file, and the second while writing the manifest.
    let (files, manifest) = (directory.path().join("files-first"), directory.path().join("manifest-last"));
    let mut writer = BackupWriter::create(&files).unwrap();
    writer.write_part(sent[0].clone()).unwrap();
    let Some(Part::Begin(begin)) = &sent[0].part else { panic!("{:?}", sent[0]) };
    let first = storage::Manifest::decode(&begin.manifest).unwrap().files()[0].name().to_owned();
    fs::create_dir(files.join("files").join(first)).unwrap();
    let refused = sent[1..].iter().find_map(|part| writer.write_part(part.clone()).err()).unwrap();
    let mut writer = BackupWriter::create(&manifest).unwrap();
    for part in sent.clone() {
        writer.write_part(part).unwrap();
    }
    fs::create_dir(manifest.join("manifest.json.partial")).unwrap();
    for (backup_dir, refused) in [(&files, refused), (&manifest, writer.finish(TAKEN_AT.to_owned()).unwrap_err())] {
        assert_eq!(refused.name(), "NotWritten", "{refused}");
        assert!(
            refused.to_string().contains("does not hold a complete backup (it has no manifest.json): remove it"),
            "{refused}"
        );
        assert_eq!(Backup::open(backup_dir).unwrap_err().name(), "Incomplete");
    }

    let backup_dir = directory.path().join("sound");
    write_backup(&backup_dir, sent).unwrap();
    let backup = Backup::open(&backup_dir).unwrap();
    let held = fs::File::open(&backup_dir).unwrap();
    held.lock().unwrap();
    assert_eq!(backup.verify(None, None, &ignore_progress).unwrap_err().name(), "ScratchInUse");
    backup.verify(Some(&directory.path().join("scratch")), None, &ignore_progress).unwrap();
    drop(held);
    backup.verify(None, None, &ignore_progress).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_truncated_or_garbled_transfer_leaves_an_incomplete_backup() {
    let cluster = TestCluster::start(1).await;
    commit_sample_transaction(&cluster.client()).await;
    let directory = tempfile::tempdir().unwrap();
    let sent = fetch_backup_parts(&cluster, 1).await;
    let mut garbled = BTreeMap::from([("cut short", sent[..sent.len() - 1].to_vec()), ("empty", Vec::new())]);
    garbled.insert("without its beginning", sent[1..].to_vec());
    garbled.insert("begun twice", [&sent[..1], &sent[..]].concat());
    garbled.insert("in another order", [&sent[..1], &sent[2..], &sent[1..2]].concat());
    garbled.insert("longer", [&sent[..], &sent[sent.len() - 1..]].concat());
    let mut flipped = sent.clone();
    let piece = flipped.iter_mut().find_map(|part| match &mut part.part {
        Some(Part::Piece(piece)) if !piece.bytes.is_empty() => Some(piece),
        Some(_) | None => None,
    });
    let piece = piece.unwrap();
    let mut bytes = piece.bytes.to_vec();
    bytes[0] ^= 1;
    piece.bytes = bytes.into();
    garbled.insert("with another byte", flipped);
    for (number, (case, parts)) in garbled.into_iter().enumerate() {
        let backup_dir = directory.path().join(number.to_string());
        let fault = write_backup(&backup_dir, parts).unwrap_err();
        assert_eq!(fault.name(), "BrokenOff", "{case}: {fault}");
        assert!(fault.to_string().contains("remove it and take the backup again"), "{fault}");
        assert_eq!(Backup::open(&backup_dir).unwrap_err().name(), "Incomplete", "{case}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_sends_one_backup_at_a_time_and_none_before_it_is_a_member() {
    let mut cluster = TestCluster::start(1).await;
    commit_sample_transaction(&cluster.client()).await;
    let kind = |status: tonic::Status| Problem::from(status).kind;
    let mut admin = cluster.admin_stub(1).await;
    let held = admin.backup(wire::BackupRequest::default()).await.unwrap();
    let refused = admin.backup(wire::BackupRequest::default()).await.unwrap_err();
    assert_eq!(kind(refused), ProblemKind::Overloaded);
    drop(held);
    eventually(|| async { cluster.admin_stub(1).await.backup(wire::BackupRequest::default()).await.ok() }).await;
    cluster.spawn_node(2).await;
    let non_member = cluster.admin_stub(2).await.backup(wire::BackupRequest::default()).await.unwrap_err();
    assert_eq!(kind(non_member), ProblemKind::NotInitialized);
}

fn config(id: NodeId, data_dir: &Path, listen: SocketAddr) -> NodeConfig {
    let settings = NodeSettings {
        id: Some(id),
        cluster: Some(TEST_CLUSTER_NAME.to_owned()),
        data_dir: Some(data_dir.to_path_buf()),
        listen: Some(listen),
        http_listen: Some("127.0.0.1:0".parse().unwrap()),
        ..NodeSettings::default()
    };
    settings.try_into().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_node_serves_the_ledger_as_a_single_node_cluster_across_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let mut outcomes = Vec::new();
    for quantity in 1..=20 {
        let transaction = build_signed_issuance(&client, &key(1), key(2).party(), quantity).await;
        outcomes.push((transaction.clone(), with_timeout(client.submit(&transaction)).await));
    }
    let known = client.head(Consistency::Linearizable).await.unwrap().head;
    let follower = cluster.follower().await;
    with_timeout(cluster.client_for_node(follower).head(Consistency::AtLeast(known.size))).await.unwrap();
    let backup_dir = directory.path().join("backup");
    let manifest = write_backup(&backup_dir, fetch_backup_parts(&cluster, follower).await).unwrap();
    // Commit a transaction after the backup. The restored ledger must not contain it.
    let late = build_signed_issuance(&client, &key(1), key(2).party(), 1_000).await;
    commit(&client, &late).await;
    for node in 1..=3 {
        cluster.stop_node(node).await;
    }
    drop(cluster);

    let (data_dir, address) = (directory.path().join("data"), reserve_free_addresses(1)[0]);
    let successor = RestoreTarget {
        node: 4,
        address: Address::new(address.to_string()),
        data_dir: data_dir.clone(),
        force_restore_hold: false,
    };
    let restored = restore(&Backup::open(&backup_dir).unwrap(), &successor, &ignore_progress).unwrap();
    assert_eq!(restored.last_raft_index, manifest.applied_position().last_entry.index + 1);
    let client = connect([address]);
    for restart in 0..3 {
        let node = with_timeout(RunningNode::start(config(4, &data_dir, address))).await.unwrap();
        crate::support::wait_until_ready(&node).await;
        assert_eq!(with_timeout(wait_for_leader(&node)).await, 4);
        let status = node.replica().sequencer().status();
        assert!(status.term > manifest.applied_position().last_entry.term + 1);
        assert_eq!(status.members.voters.keys().copied().collect::<Vec<_>>(), [4]);
        eventually(|| async { (node.replica().sequencer().status().role == RaftRole::Leader).then_some(()) }).await;
        for (transaction, outcome) in &outcomes {
            let again = with_timeout(client.submit(transaction)).await;
            let (Outcome::Committed { record, batch }, Outcome::Committed { record: before, batch: batch_before }) =
                (&again, outcome)
            else {
                panic!("{again:?} after {outcome:?}")
            };
            assert_eq!((record, batch), (before, batch_before), "sent again, it has its first outcome");
        }
        if restart == 0 {
            let status = client.transaction(&late.id(), Consistency::Linearizable, false).await.unwrap();
            assert_eq!(status.sequenced, None, "what came after the backup is not there");
        }
        commit_sample_transaction(&client).await;
        let head = client.head(Consistency::Linearizable).await.unwrap().head;
        let proof = client.consistency(known.size, head.size).await.unwrap();
        assert_eq!(proof.old_root, known.log_root);
        let page = client.holdings(&key(2).party(), None, 100, Consistency::Linearizable).await.unwrap();
        assert_eq!(page.outputs.len(), 20 + restart + 1);
        with_timeout(node.stop()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_backup_of_this_cluster_is_recorded_and_any_node_shows_it() {
    let cluster = TestCluster::start(3).await;
    let mut admin = cluster.admin_stub(2).await;
    let incarnation = admin.get_status(wire::GetStatusRequest {}).await.unwrap().into_inner().incarnation;
    let valid_report = wire::BackupReport { incarnation, complete_until_ms: 1_000, ..Default::default() };
    admin.report_backup(valid_report).await.unwrap();
    let other = wire::BackupReport { incarnation: vec![7; 16].into(), complete_until_ms: 2_000, ..Default::default() };
    let refused = admin.report_backup(other).await.unwrap_err();
    assert_eq!(Problem::from(refused).kind, ProblemKind::BadRequest);

    let collected = cluster.admin_stub(3).await.get_cluster_status(wire::GetStatusRequest {}).await.unwrap();
    let statuses = collected.into_inner().members.into_iter().map(|member| member.status.unwrap());
    let reported: Vec<_> = statuses.map(|it| (it.node, it.backup.map(|report| report.complete_until_ms))).collect();
    assert_eq!(reported, [(1, None), (2, Some(1_000)), (3, None)]);
}
