//! Tests docs/runbooks/corruption.md by flipping bits in the files of real nodes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use serde_json::Value;

use super::clients::{commit_sample_transaction, eventually};
use super::load::{BackgroundLoad, assert_outcomes_unchanged, assert_same_ledger};
use super::runner::{RunbookRunner, http_get, run, stderr_text};

const PAGE: &str = include_str!("../../../../docs/runbooks/corruption.md");
const SCRUB_COMMAND: &str = "seriatim admin scrub --endpoint a:7400";
const STATUS_COMMAND: &str = "seriatim admin status --endpoint a:7400";

/// Takes a backup from one node, which also makes it write its tables to files.
async fn back_up(runner: &RunbookRunner, letter: char, name: &str) -> Result<(), String> {
    let output =
        run(&["admin", "backup", runner.path(name).to_str().unwrap(), "--endpoint", runner.grpc_address(letter)]).await;
    if output.status.success() { Ok(()) } else { Err(stderr_text(&output)) }
}

fn tables_directory(runner: &RunbookRunner, letter: char) -> PathBuf {
    let ledger = runner.hosts[&letter].data_dir.join("ledger");
    ledger.join(fs::read_to_string(ledger.join("CURRENT_LEDGER")).unwrap().trim())
}

/// Flips a bit in each SST file of the owner index. The node does not read this index when it applies log entries.
fn corrupt_owner_index(runner: &RunbookRunner, letter: char) {
    let files = fs::read_dir(tables_directory(runner, letter)).unwrap().map(|entry| entry.unwrap().path());
    let files = files
        .filter(|path| path.extension().is_some_and(|it| it == "sst"))
        .map(|path| (fs::read(&path).unwrap(), path));
    let owners: Vec<_> = files.filter(|(content, _)| content.windows(10).any(|it| it == b"nameowners")).collect();
    assert!(!owners.is_empty());
    for (content, path) in owners {
        File::options().write(true).open(path).unwrap().write_all_at(&[content[20] ^ 1], 20).unwrap();
    }
}

/// Waits until a node's status satisfies `is_expected`, and asserts that its startup and liveness probes pass
/// throughout.
async fn wait_for_status(runner: &RunbookRunner, letter: char, is_expected: impl Fn(&Value) -> bool) {
    eventually(|| async {
        for probe in ["/health/live", "/health/startup"] {
            assert!(http_get(&runner.hosts[&letter].http_address, probe).is_some(), "{probe} fails");
        }
        is_expected(&runner.http_status(letter).await).then_some(())
    })
    .await;
}

fn is_repaired(status: &Value) -> bool {
    status["integrity"]["repairs"] == 1 && status["health"] == "ready"
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_leader_hands_over_waits_for_a_quorum_and_repairs_itself() {
    let mut runner = RunbookRunner::new(PAGE);
    let [_one, _two, three] = runner.start_cluster(&["--scrub-interval", "off"]).await;
    let load = BackgroundLoad::start(runner.client("ab"));
    load.wait_for_progress().await;
    let transfer = ["admin", "transfer-leader", "2", "--endpoint", runner.grpc_address('b')];
    eventually(|| async { run(&transfer).await.status.success().then_some(()) }).await;
    back_up(&runner, 'b', "intact").await.unwrap();
    assert_eq!(runner.run_ok(SCRUB_COMMAND).await.matches("clean").count(), 3);

    three.stop().await;
    corrupt_owner_index(&runner, 'b');
    let scrubbed = runner.run_on('d', SCRUB_COMMAND).await;
    let shown = String::from_utf8(scrubbed.stdout).unwrap();
    assert_eq!(scrubbed.status.code(), Some(1));
    assert!(
        shown.contains("WARNING: node 2: a file is corrupt") && shown.contains("node 3 was not checked"),
        "{shown}"
    );
    let keeps_voting = |it: &Value| it["role"] == "follower" && it["warnings"].to_string().contains("It keeps voting");
    wait_for_status(&runner, 'b', |status| keeps_voting(status) && status["health"] == "ready").await;
    assert!(back_up(&runner, 'b', "corrupt").await.unwrap_err().contains("Use another node"));
    load.wait_for_progress().await;

    let _three = runner.spawn_initial_node(3, &[]);
    wait_for_status(&runner, 'b', is_repaired).await;
    assert_outcomes_unchanged(&runner.client("b"), &load.stop().await).await;
    assert_same_ledger(&runner, "abc").await;
    assert!(runner.hosts[&'b'].data_dir.join("ledger/quarantine/ledger-1").is_dir());
    runner.run_ok(SCRUB_COMMAND).await;
    assert!(runner.run_ok(STATUS_COMMAND).await.contains("WARNING: node 2: the node has recovered from corruption"));
    runner.run_ok("seriatim admin scrub --node 2 --clear-warning --endpoint a:7400").await;
    assert!(!runner.run_ok(STATUS_COMMAND).await.contains("corrupt"));
    runner.assert_all_ran();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_tables_keeps_running_until_a_repair_source_returns() {
    let runner = RunbookRunner::new("");
    let [one, two, three] = runner.start_cluster(&["--log-bytes-max", "8192"]).await;
    let client = runner.client("abc");
    while runner.http_status('b').await["purged_index"] == 0 {
        commit_sample_transaction(&client).await;
    }
    drop((one, two, three));
    fs::remove_dir_all(runner.hosts[&'b'].data_dir.join("ledger")).unwrap();
    let _two = runner.spawn_initial_node(2, &[]);
    assert_eq!(runner.http_status('b').await["health"], "repairing");
    wait_for_status(&runner, 'b', |status| status["warnings"].to_string().contains("restore a backup")).await;
    assert_eq!(http_get(&runner.hosts[&'b'].http_address, "/health/ready"), None);
    assert_eq!(runner.status('b').await["integrity"]["repairing"], true);
    let _others = [1, 3].map(|number| runner.spawn_initial_node(number, &[]));
    wait_for_status(&runner, 'b', is_repaired).await;
    runner.wait_for_leader("abc").await;
    commit_sample_transaction(&runner.client("b")).await;
    assert_same_ledger(&runner, "abc").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scrub_reports_faulty_startup_files_and_starts_no_repair() {
    let runner = RunbookRunner::new("");
    let _nodes = runner.start_cluster(&["--scrub-interval", "off"]).await;
    let scrub = ["admin", "scrub", "--node", "2", "--endpoint", runner.grpc_address('b')];
    let names = ["log/FORMAT", "log/IDENTITY", "ledger/FORMAT", "ledger/IDENTITY", "ledger/CURRENT_LEDGER", "node.key"];
    let files = names.map(|name| runner.hosts[&'b'].data_dir.join(name));
    let assert_all_reported = async || {
        let output = run(&scrub).await;
        let shown = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.code() == Some(1) && names.iter().all(|name| shown.contains(name)), "{shown}");
        commit_sample_transaction(&runner.client("b")).await;
    };
    for file in &files {
        fs::copy(file, file.with_extension("copy")).unwrap();
        let mut content = fs::read(file).unwrap();
        // Replace the first byte with a different digit, so that the key file holds a wrong but well-formed key.
        content[0] = if content[0] == b'0' { b'1' } else { b'0' };
        fs::write(file, content).unwrap();
    }
    assert_all_reported().await;
    files.iter().for_each(|file| fs::remove_file(file).unwrap());
    assert_all_reported().await;
    wait_for_status(&runner, 'b', |status| status["warnings"].to_string().contains("do not restart")).await;

    files.iter().for_each(|file| fs::rename(file.with_extension("copy"), file).unwrap());
    wait_for_status(&runner, 'b', |status| !status["warnings"].to_string().contains("do not restart")).await;
    assert!(run(&scrub).await.status.success());
    assert_eq!(runner.http_status('b').await["integrity"]["repairs"], 0);
}
