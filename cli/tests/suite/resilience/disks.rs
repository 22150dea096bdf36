//! Tests of disks that are full, are corrupt, or belong to another node.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use client::{Client, Consistency, Outcome, ProblemKind, SignedTransaction};
use ledger::Head;
use proto::wire::GetStatusRequest;
use proto::wire::admin_client::AdminClient;
use tempfile::TempDir;

use super::clients::{build_signed_issuance, commit_sample_transaction, eventually, key, with_timeout};
use super::process::NodeProcess;
use crate::fixtures::http::http_get;
use crate::fixtures::process::ProcessExit;

/// The exit code of `seriatim node` after a fatal error.
const EXIT_FATAL: i32 = 70;

/// Commits `count` transactions, and returns them.
async fn commit_many(client: &Client, count: i128) -> Vec<SignedTransaction> {
    let mut committed = Vec::new();
    for quantity in 1..=count {
        let transaction = build_signed_issuance(client, &key(1), key(2).party(), quantity).await;
        super::clients::commit(client, &transaction).await;
        committed.push(transaction);
    }
    committed
}

/// A small file system in memory, which is unmounted when dropped.
pub(crate) struct SmallDisk(TempDir);

impl SmallDisk {
    pub(crate) fn mount() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=256m", "tmpfs"])
            .arg(directory.path())
            .output()
            .is_ok_and(|output| output.status.success());
        assert!(mounted, "this test needs the right to mount a file system");
        Self(directory)
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    /// Fills the disk except for `free_bytes`, and returns the file that takes the space. Call it again to take any
    /// space that has since been freed.
    pub(crate) fn fill(&self, free_bytes: u64) -> PathBuf {
        let filler = self.path().join("filler");
        let mut file = File::options().append(true).create(true).open(&filler).unwrap();
        let block = vec![0; 64 * 1024];
        let available = || service::health::DiskSpace::read(self.path()).unwrap().available_bytes;
        // Never take the bytes that shall stay free, because a node that writes meanwhile would exit.
        while available() > free_bytes && file.write_all(&block).is_ok() {}
        let length = file.metadata().unwrap().len();
        file.set_len(length.saturating_sub(free_bytes.saturating_sub(available()))).unwrap();
        filler
    }

    /// Fills the disk while the node is paused. A running node could measure the half-filled disk and start a snapshot
    /// to free space, and would exit when the filler takes the room for that snapshot.
    fn fill_at_once(&self, node: &NodeProcess) -> PathBuf {
        node.process.pause();
        let filler = self.fill(0);
        node.process.resume();
        filler
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        assert!(Command::new("umount").arg("--lazy").arg(self.path()).status().unwrap().success());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; needs root"]
async fn a_node_whose_disk_another_program_fills_refuses_writes_restarts_and_loses_nothing() {
    let disk = SmallDisk::mount();
    let data = disk.path().join("data");
    let mut node = NodeProcess::start(&data, 1).unwrap();
    let acknowledged = commit_many(&node.client(), 20).await;
    let filler = disk.fill_at_once(&node);
    for _ in 0..2 {
        let client = Client::builder().endpoint(&node.grpc_address).deadline(Duration::from_secs(2)).connect().unwrap();
        eventually(|| async {
            let outcome = client.submit(&build_signed_issuance(&node.client(), &key(1), key(2).party(), 1).await).await;
            matches!(outcome, Outcome::Refused { problem } if problem.message.contains("disks are nearly full"))
                .then_some(())
        })
        .await;
        for transaction in &acknowledged {
            let status = node.client().transaction(&transaction.id(), Consistency::Linearizable, false).await.unwrap();
            assert!(status.sequenced.is_some(), "an acknowledged transaction is lost");
        }
        drop(node);
        // Also take the space that the node has released.
        disk.fill(0);
        node = NodeProcess::start(&data, 1).unwrap();
    }
    fs::remove_file(filler).unwrap();
    commit_sample_transaction(&node.client()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; needs root"]
async fn a_snapshot_that_would_not_fit_is_refused_until_there_is_room() {
    let disk = SmallDisk::mount();
    // Leave more than the reserve, but too little for the ballast, which would make room for a snapshot.
    disk.fill(60 << 20);
    let node = NodeProcess::start(&disk.path().join("data"), 1).unwrap();
    commit_sample_transaction(&node.client()).await;
    let filler = disk.fill_at_once(&node);
    eventually(|| async {
        http_get(&node.http_address, "/health/conditions")
            .filter(|conditions| String::from_utf8_lossy(conditions).contains("disk_reserve"))
    })
    .await;
    let admin = AdminClient::connect(format!("http://{}", node.grpc_address)).await.unwrap();
    let refusal = admin.clone().snapshot(GetStatusRequest {}).await.unwrap_err();
    assert!(refusal.message().contains("no room for a snapshot"), "{refusal}");

    fs::remove_file(filler).unwrap();
    commit_sample_transaction(&node.client()).await;
    admin.clone().snapshot(GetStatusRequest {}).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_of_another_node_or_in_use_is_refused_with_advice() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let node = NodeProcess::start(&data, 1).unwrap();
    commit_sample_transaction(&node.client()).await;
    let in_use = NodeProcess::start(&data, 1).err().unwrap();
    assert_eq!(in_use.status.code(), Some(1));
    assert!(in_use.log.contains("is in use by process"), "{}", in_use.log);
    commit_sample_transaction(&node.client()).await;
    node.stop();
    let other = NodeProcess::start(&data, 2).err().unwrap();
    assert_eq!(other.status.code(), Some(1));
    assert!(other.log.contains("belongs to node \"test node 1\""), "{}", other.log);
    let node = NodeProcess::start(&data, 1).unwrap();
    commit_sample_transaction(&node.client()).await;
    node.stop();
}

/// All files below a directory.
fn list_files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let (directories, mut found): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
    found.extend(directories.iter().flat_map(|directory| list_files(directory)));
    found.sort();
    found
}

fn copy_directory(from: &Path, to: &Path) {
    for file in list_files(from) {
        let target = to.join(file.strip_prefix(from).unwrap());
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::copy(file, target).unwrap();
    }
}

/// How a node reacts to corrupt data.
#[derive(Debug, PartialEq, Eq)]
enum CorruptionReaction {
    /// The node serves everything that it had acknowledged.
    ServesIntactData,
    /// The node fails to start, exits, or refuses requests, and always reports the reason.
    ReportsError,
}

async fn reaction_to_corruption(data: &Path, head: &Head, committed: &[SignedTransaction]) -> CorruptionReaction {
    let mut node = match NodeProcess::start(data, 1) {
        Ok(node) => node,
        Err(ProcessExit { status, log: errors }) => {
            assert!(matches!(status.code(), Some(1 | EXIT_FATAL)), "{status}: {errors}");
            let advised = ["data directory", "needs a new node", "Start the version", "Restore the original key file"];
            assert!(advised.iter().any(|advice| errors.contains(advice)), "{errors}");
            return CorruptionReaction::ReportsError;
        }
    };
    let client = Client::builder().endpoint(&node.grpc_address).deadline(Duration::from_secs(5)).connect().unwrap();
    let mut refused = false;
    match with_timeout(client.head(Consistency::Linearizable)).await {
        Ok(found) => {
            let served = (found.head.size, found.head.unspent, found.head.log_root);
            assert_eq!(served, (head.size, head.unspent, head.log_root), "another ledger is served");
        }
        Err(_) => refused = true,
    }
    for transaction in committed {
        match with_timeout(client.transaction(&transaction.id(), Consistency::Local, true)).await {
            Ok(status) => {
                assert!(status.sequenced.is_some(), "an acknowledged transaction is lost");
                assert_eq!(status.body.as_ref(), Some(transaction.bytes()), "another transaction is served");
            }
            Err(problem) => {
                refused = true;
                let reported = [ProblemKind::StorageFailed, ProblemKind::Unreachable, ProblemKind::OutcomeUnknown];
                assert!(reported.contains(&problem.kind), "{problem}");
                break;
            }
        }
    }
    if let Some(ProcessExit { status, log: errors }) = node.process.try_wait() {
        assert_eq!(status.code(), Some(EXIT_FATAL), "{errors}");
        refused = true;
    }
    if refused { CorruptionReaction::ReportsError } else { CorruptionReaction::ServesIntactData }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_byte_anywhere_on_disk_is_never_served() {
    assert_corruption_is_never_served(|length| vec![length / 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_flipped_byte_at_the_start_middle_or_end_of_any_file_is_never_served() {
    assert_corruption_is_never_served(|length| vec![1, length / 2, length.saturating_sub(20)]).await;
}

/// Corrupts one byte at a time in each of a node's files, and asserts that the node never serves corrupt data.
/// `offsets` maps a file's length to the offsets to corrupt.
async fn assert_corruption_is_never_served(offsets: fn(u64) -> Vec<u64>) {
    let directory = tempfile::tempdir().unwrap();
    let original = directory.path().join("original");
    let node = NodeProcess::start(&original, 1).unwrap();
    let client = node.client();
    let committed = commit_many(&client, 60).await;
    let head = with_timeout(client.head(Consistency::Linearizable)).await.unwrap().head;
    node.stop();
    let mut findings = Vec::new();
    for file in list_files(&original) {
        let name = file.strip_prefix(&original).unwrap();
        let length = fs::metadata(&file).unwrap().len();
        for offset in offsets(length) {
            if offset >= length {
                continue;
            }
            let data = directory.path().join(format!("copy-{}", findings.len()));
            copy_directory(&original, &data);
            let mut content = fs::read(&file).unwrap();
            content[usize::try_from(offset).unwrap()] ^= 0x10;
            fs::write(data.join(name), content).unwrap();
            let finding = reaction_to_corruption(&data, &head, &committed).await;
            fs::remove_dir_all(&data).unwrap();
            eprintln!("{} at {offset} of {length}: {finding:?}", name.display());
            findings.push(finding);
        }
    }
    assert!(
        findings.contains(&CorruptionReaction::ReportsError)
            && findings.contains(&CorruptionReaction::ServesIntactData)
    );
}
