//! Tests backups and restores that are interrupted or run out of disk space.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use client::{Client, Consistency};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::time::sleep;

use super::clients::{asset, commit, commit_sample_transaction, eventually, key, with_timeout};
use super::disks::SmallDisk;
use super::process::NodeProcess;

/// The lowest backup rate, in bytes per second. At this rate, backing up a ledger from [`fill_ledger`] takes long
/// enough for the test to interrupt it.
const BACKUP_RATE_MIN: &str = "65536";
/// The backup rate for the shutdown test, in bytes per second (four seconds per 1 MiB chunk). A stopping node still
/// sends up to three chunks at this rate.
const SHUTDOWN_TEST_BACKUP_RATE: &str = "262144";
/// The name of the file that marks a data directory as incompletely restored.
const UNFINISHED_RESTORE_FILE: &str = "RESTORE.unfinished";
const INTERRUPTED_BACKUP_ADVICE: &str = "remove it and take the backup again";

/// Commits a few megabytes of outputs, so that a backup at the minimum rate takes about a minute.
async fn fill_ledger(client: &Client) {
    for _ in 0..40 {
        let mut builder = client.begin().await.unwrap();
        for _ in 0..500 {
            builder.issue(asset(&key(1)), key(2).party(), ledger::Quantity::new(1));
        }
        let transaction = builder.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
        commit(client, &transaction).await;
    }
}

fn spawn_seriatim(arguments: &[&str]) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seriatim"));
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

async fn wait_for_exit(process: Child) -> Output {
    with_timeout(tokio::task::spawn_blocking(move || process.wait_with_output().unwrap())).await.unwrap()
}

async fn run_seriatim(arguments: &[&str]) -> Output {
    wait_for_exit(spawn_seriatim(arguments)).await
}

fn stderr_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Runs a command that must fail, and returns the fault's name and message from its `--json` output.
async fn run_failing(arguments: &[&str]) -> (String, String) {
    let refused = run_seriatim(&[arguments, &["--json"]].concat()).await;
    assert_eq!(refused.status.code(), Some(1), "{arguments:?}: {}", stderr_text(&refused));
    let printed: Value = serde_json::from_slice(&refused.stdout).unwrap();
    let field = |name: &str| printed[name].as_str().unwrap().to_owned();
    (field("fault"), field("message"))
}

fn send_signal(process: &Child, signal: Signal) {
    let pid = Pid::from_raw(process.id().cast_signed()).unwrap();
    kill_process(pid, signal).unwrap();
}

/// Starts a slow backup, and waits until it has written the first files.
async fn start_backup(node: &NodeProcess, backup_dir: &Path, rate: &str) -> Child {
    let arguments = ["admin", "backup", backup_dir.to_str().unwrap(), "--endpoint", &node.grpc_address];
    let backup_process = spawn_seriatim(&[&arguments[..], &["--bytes-per-second", rate]].concat());
    let files = backup_dir.join("files");
    eventually(|| async { fs::read_dir(&files).is_ok_and(|mut files| files.next().is_some()).then_some(()) }).await;
    backup_process
}

async fn take_backup(node: &NodeProcess, backup_dir: &Path) {
    // Retry, because the node may still be busy sending a backup that was just interrupted.
    eventually(|| async {
        let output =
            run_seriatim(&["admin", "backup", backup_dir.to_str().unwrap(), "--endpoint", &node.grpc_address]).await;
        let overloaded = stderr_text(&output).contains("is already sending a backup");
        assert!(output.status.success() || overloaded, "{}", stderr_text(&output));
        if overloaded {
            fs::remove_dir_all(backup_dir).unwrap();
        }
        output.status.success().then_some(())
    })
    .await;
}

/// The arguments that restore a backup of ledger `test` as node 4.
fn restore_arguments<'a>(backup_dir: &'a Path, data_dir: &'a Path) -> [&'a str; 10] {
    let (backup_dir, data_dir) = (backup_dir.to_str().unwrap(), data_dir.to_str().unwrap());
    ["restore", backup_dir, "--cluster", "test", "--id", "4", "--advertise", "127.0.0.1:1", "--data-dir", data_dir]
}

fn is_empty(directory: &Path) -> bool {
    fs::read_dir(directory).map_or(true, |mut names| names.next().is_none())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_backup_is_reported_as_incomplete() {
    let directory = tempfile::tempdir().unwrap();
    let node = NodeProcess::start(&directory.path().join("node"), 1).unwrap();
    fill_ledger(&node.client()).await;
    let data_dir = directory.path().join("restored");
    for (stop_signal, is_handled) in [(Signal::INT, true), (Signal::TERM, true), (Signal::KILL, false)] {
        let backup_dir = directory.path().join(format!("{stop_signal:?}"));
        let backup_process = start_backup(&node, &backup_dir, BACKUP_RATE_MIN).await;
        send_signal(&backup_process, stop_signal);
        let stopped = wait_for_exit(backup_process).await;
        assert!(!stopped.status.success() && stopped.stdout.is_empty(), "{stop_signal:?}: {stopped:?}");
        if is_handled {
            let printed = stderr_text(&stopped);
            assert_eq!(stopped.status.code(), Some(1), "{printed}");
            assert!(printed.contains("interrupted") && printed.contains(INTERRUPTED_BACKUP_ADVICE), "{printed}");
        }
        assert!(!is_empty(&backup_dir.join("files")) && !backup_dir.join("manifest.json").exists());
        let (name, printed) = run_failing(&["verify", "backup", backup_dir.to_str().unwrap()]).await;
        assert_eq!(name, "Incomplete");
        assert!(printed.contains("remove the directory and take the backup again"), "{printed}");
        assert_eq!(run_failing(&restore_arguments(&backup_dir, &data_dir)).await.0, "Incomplete");
        assert!(is_empty(&data_dir));
        let again = ["admin", "backup", backup_dir.to_str().unwrap(), "--endpoint", &node.grpc_address];
        assert_eq!(run_failing(&again).await.0, "NotEmpty");
        fs::remove_dir_all(&backup_dir).unwrap();
        // Take the backup again, as the error message advises, and check that it is valid.
        take_backup(&node, &backup_dir).await;
        let verified = run_seriatim(&["verify", "backup", backup_dir.to_str().unwrap()]).await;
        assert!(verified.status.success(), "{}", stderr_text(&verified));
    }
    commit_sample_transaction(&node.client()).await;
    node.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_gracefully_while_it_sends_a_backup() {
    let directory = tempfile::tempdir().unwrap();
    let node = NodeProcess::start(&directory.path().join("node"), 1).unwrap();
    fill_ledger(&node.client()).await;
    let backup_dir = directory.path().join("backup");
    let backup_process = start_backup(&node, &backup_dir, SHUTDOWN_TEST_BACKUP_RATE).await;
    with_timeout(tokio::task::spawn_blocking(move || node.stop())).await.unwrap();
    let printed = stderr_text(&wait_for_exit(backup_process).await);
    assert!(
        printed.contains("was interrupted after") && printed.contains(INTERRUPTED_BACKUP_ADVICE),
        "{printed}"
    );
    assert_eq!(run_failing(&["verify", "backup", backup_dir.to_str().unwrap()]).await.0, "Incomplete");
}

/// Starts a restore, and kills it after `delay`. Returns the data directory if the restore was left unfinished.
async fn start_and_kill_restore(backup_dir: &Path, data_dir: PathBuf, delay: Duration) -> Option<PathBuf> {
    let restore_process = spawn_seriatim(&restore_arguments(backup_dir, &data_dir));
    eventually(|| async { data_dir.exists().then_some(()) }).await;
    sleep(delay).await;
    send_signal(&restore_process, Signal::KILL);
    let completed = wait_for_exit(restore_process).await.status.success();
    let unfinished = data_dir.join(UNFINISHED_RESTORE_FILE).exists();
    assert!(!(completed && unfinished));
    unfinished.then_some(data_dir)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_node_starts_from_a_killed_restore() {
    let directory = tempfile::tempdir().unwrap();
    let node = NodeProcess::start(&directory.path().join("node"), 1).unwrap();
    let client = node.client();
    fill_ledger(&client).await;
    let original_head = client.head(Consistency::Linearizable).await.unwrap().head;
    let backup_dir = directory.path().join("backup");
    take_backup(&node, &backup_dir).await;
    node.stop();

    let mut unfinished = Vec::new();
    for attempt in 0.. {
        let data_dir = directory.path().join(format!("killed-{attempt}"));
        // Cycle through delays of 0 to 70 ms, to kill the restore at different stages.
        let delay = Duration::from_millis(attempt % 8 * 10);
        unfinished.extend(start_and_kill_restore(&backup_dir, data_dir, delay).await);
        if attempt >= 16 && unfinished.len() >= 4 {
            break;
        }
        assert!(attempt < 200, "no restore was caught in the middle");
    }
    for data_dir in &unfinished {
        let refused = NodeProcess::start(data_dir, 4).err().unwrap();
        assert_eq!(refused.status.code(), Some(1), "{}", refused.log);
        for printed in [refused.log, run_failing(&restore_arguments(&backup_dir, data_dir)).await.1] {
            assert!(printed.contains("is incomplete") && printed.contains("empty the directory"), "{printed}");
        }
        assert_eq!(run_failing(&restore_arguments(&backup_dir, data_dir)).await.0, "RestoreUnfinished");
    }
    // Empty the directory and restore again, as the error message advises, and check that the node then starts.
    let data_dir = unfinished.pop().unwrap();
    fs::remove_dir_all(&data_dir).unwrap();
    let restored = run_seriatim(&restore_arguments(&backup_dir, &data_dir)).await;
    assert!(restored.status.success(), "{}", stderr_text(&restored));
    let node = NodeProcess::start(&data_dir, 4).unwrap();
    commit_sample_transaction(&node.client()).await;
    let proof = node.client().consistency(original_head.size, original_head.size).await.unwrap();
    assert_eq!(proof.new_root, original_head.log_root);
    node.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_backup_or_restore_on_a_full_disk_leaves_nothing_usable() {
    let disk = SmallDisk::mount();
    let directory = tempfile::tempdir().unwrap();
    let node = NodeProcess::start(&directory.path().join("node"), 1).unwrap();
    fill_ledger(&node.client()).await;
    let backup_dir = disk.path().join("backup");
    let filler = disk.fill(512 * 1024);
    let (name, printed) =
        run_failing(&["admin", "backup", backup_dir.to_str().unwrap(), "--endpoint", &node.grpc_address]).await;
    assert_eq!(name, "NotWritten");
    assert!(
        printed.contains("No space left") && printed.contains("does not hold a complete backup"),
        "{printed}"
    );
    assert_eq!(run_failing(&["verify", "backup", backup_dir.to_str().unwrap()]).await.0, "Incomplete");
    commit_sample_transaction(&node.client()).await;
    fs::remove_dir_all(&backup_dir).unwrap();
    fs::remove_file(filler).unwrap();
    take_backup(&node, &backup_dir).await;

    let filler = disk.fill(512 * 1024);
    let data_dir = disk.path().join("restored");
    let verify = ["verify", "backup", backup_dir.to_str().unwrap()];
    for arguments in [&verify[..], &restore_arguments(&backup_dir, &data_dir)] {
        let printed = run_failing(arguments).await.1.to_lowercase();
        assert!(printed.contains("no space left"), "{printed}");
    }
    assert!(is_empty(&data_dir));
    assert_eq!(fs::read_dir(&backup_dir).unwrap().count(), 2, "a verification leaves nothing behind");
    fs::remove_file(filler).unwrap();
    for arguments in [&verify[..], &restore_arguments(&backup_dir, &data_dir)] {
        let output = run_seriatim(arguments).await;
        assert!(output.status.success(), "{}", stderr_text(&output));
    }
    commit_sample_transaction(&node.client()).await;
    node.stop();
}
