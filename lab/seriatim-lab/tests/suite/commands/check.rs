//! Tests that `chaos check` passes healthy clusters, identifies the transactions lost in a rollback or fork, and never
//! passes a cluster that it could not fully check.

use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use client::{Client, Consistency};
use proto::wire;
use serde_json::Value;
use tempfile::TempDir;
use test_cluster::cluster::{TEST_CLUSTER_NAME, TestCluster, commit_sample_transaction, eventually};
use test_cluster::provers;
use tls::Role;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStderr, Command};

use super::binary::binary_path;
use super::verdicts::assert_passes_unless_too_slow;

/// A running `chaos check`. Its workloads continue until it is interrupted.
struct RunningCheck {
    child: Child,
    stderr_lines: Lines<BufReader<ChildStderr>>,
    stderr_text: String,
    directory: TempDir,
}

impl RunningCheck {
    fn spawn(name: &str, endpoints: &[String], options: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new(binary_path());
        command.args(["chaos", "check", "--cluster", name, "--endpoints", &endpoints.join(","), "--duration", "15m"]);
        command.args(["--clients", "3", "--out", "."]).args(options).current_dir(&directory);
        let mut child = command.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        Self { child, stderr_lines: lines, stderr_text: String::new(), directory }
    }

    async fn start(cluster: &TestCluster, options: &[&str]) -> Self {
        let mut check = Self::spawn(TEST_CLUSTER_NAME, &provers::node_addresses(cluster), options);
        check.await_message("inject faults now").await;
        check
    }

    async fn await_message(&mut self, text: &str) {
        while !self.stderr_text.contains(text) {
            assert!(self.read_line().await, "{}", self.stderr_text);
        }
    }

    async fn read_line(&mut self) -> bool {
        let line = self.stderr_lines.next_line().await.unwrap();
        self.stderr_text.extend(line.iter().flat_map(|line| [line, "\n"]));
        line.is_some()
    }

    async fn interrupt(&self) {
        let pid = self.child.id().unwrap().to_string();
        assert!(Command::new("kill").args(["-INT", &pid]).status().await.unwrap().success());
    }

    async fn stop_and_assert_exit_code(&mut self, code: i32) {
        self.interrupt().await;
        self.assert_exit_code(code).await;
    }

    async fn stop_and_assert_passes(&mut self) {
        self.interrupt().await;
        let status = self.wait().await;
        assert!(self.directory.path().join("report.json").exists(), "{}", self.stderr_text);
        assert_passes_unless_too_slow(status, &self.report(), &self.stderr_text);
        assert_ne!(self.verdict("coverage")["checked"], 0);
    }

    async fn assert_exit_code(&mut self, code: i32) {
        assert_eq!(self.wait().await.code(), Some(code), "{}", self.stderr_text);
    }

    async fn wait(&mut self) -> ExitStatus {
        while self.read_line().await {}
        self.child.wait().await.unwrap()
    }

    fn read_file(&self, name: &str) -> String {
        std::fs::read_to_string(self.directory.path().join(name)).unwrap()
    }

    fn report(&self) -> Value {
        serde_json::from_str(&self.read_file("report.json")).unwrap()
    }

    fn verdict(&self, label: &str) -> Value {
        self.report()["verdicts"].as_array().unwrap().iter().find(|it| it["label"] == label).expect(label).clone()
    }

    /// Returns whether `ledger` contains the transaction identified by the first violation of the property `label`.
    async fn is_reported_transaction_in_ledger(&self, label: &str, ledger: &Client) -> bool {
        let verdict = self.verdict(label);
        let id: ledger::TransactionId =
            verdict["told"][0].as_str().unwrap().split(' ').find_map(|word| word.parse().ok()).unwrap();
        assert!(
            self.read_file("history.jsonl").contains(&id.to_string())
                && self.read_file("report.html").contains(&id.to_string())
        );
        ledger.transaction(&id, Consistency::Linearizable, false).await.unwrap().sequenced.is_some()
    }
}

/// Waits until the log has grown by at least the given number of transactions. Only a log that stops growing counts as
/// a hang, because the total time depends on the machine's load.
async fn await_log_growth(client: &Client, transactions: u64) {
    let size = || async { client.position(Consistency::Linearizable).await.ok().map(|head| head.size.get()) };
    let mut reached = eventually(size).await;
    let target = reached + transactions;
    while reached < target {
        reached = eventually(|| async { size().await.filter(|now| *now > reached) }).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Stops all three nodes, changes each data directory, and starts them again.
async fn restart_all(cluster: &mut TestCluster, change: impl Fn(&Path, PathBuf)) {
    for node in 1..=3 {
        cluster.stop_node(node).await;
    }
    for node in 1..=3 {
        let data = cluster.config(node).data_dir;
        change(&data, data.with_extension("copy"));
        cluster.spawn_node(node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_passes_every_check_and_its_outage_is_reported() {
    let (mut cluster, directory) = (TestCluster::start(3).await, tempfile::tempdir().unwrap());
    provers::register_provers(&cluster, &[9], 1).await;
    let _prover = provers::start(&provers::node_addresses(&cluster), 9, directory.path());
    let mut check = RunningCheck::start(&cluster, &[]).await;
    await_log_growth(&cluster.client(), 200).await;
    let leader = cluster.leader().await;
    cluster.stop_node(leader).await;
    // Wait for a progress line, so that the check has polled the nodes' status many times.
    assert!(check.read_line().await);
    await_log_growth(&cluster.client(), 1_000).await;
    cluster.start_node(leader).await;
    check.stop_and_assert_passes().await;
    let report = check.report();
    let [calls, seconds] = [&report["totals"]["operations"], &report["seconds"]].map(|it| it.as_f64().unwrap());
    assert!(calls < 300.0 * (seconds + 2.0), "{calls} calls in {seconds} s exceed the default rate");
    assert_eq!(report["setting"]["skipped"].as_array().unwrap().len(), 1, "{}", report["setting"]);
    for label in (1..=11).map(|number| format!("invariant {number}")).chain(["reads", "registers"].map(String::from)) {
        assert_ne!(check.verdict(&label)["checked"], 0, "{label}");
    }
    assert!(report["leader_changes"].as_array().unwrap().iter().any(|change| change["from"] == leader));
    assert!(check.read_file("report.html").contains(&format!("{} did not respond", cluster.address(leader))));
    assert_eq!(check.read_file("history.edn").lines().count(), check.read_file("history.jsonl").lines().count());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn two_concurrent_checks_pass_while_the_ledger_prunes_its_history() {
    let (cluster, directory) = (TestCluster::start(3).await, tempfile::tempdir().unwrap());
    provers::register_provers(&cluster, &[9], 1).await;
    let _prover = provers::start(&provers::node_addresses(&cluster), 9, directory.path());
    let (client, mut admin) = (cluster.client(), cluster.admin_stub(cluster.leader().await).await);
    admin.keep_history(wire::KeepHistoryRequest { keep_ms: Some(20_000) }).await.unwrap();
    admin.keep_references(wire::KeepReferencesRequest { keep_ms: Some(20_000), allow_repeats: true }).await.unwrap();
    let mut first = RunningCheck::start(&cluster, &["--workloads", "bank,settlements,groups,commands"]).await;
    await_log_growth(&client, 1_000).await;
    let early = commit_sample_transaction(&client).await;
    eventually(|| async { client.attestations_of(early).await.err()?.earliest_batch }).await;
    let mut second = RunningCheck::start(&cluster, &[]).await;
    await_log_growth(&client, 1_000).await;
    for check in [&mut second, &mut first] {
        check.stop_and_assert_exit_code(0).await;
        assert!(check.read_file("report.html").contains("replays only the transactions of this run"));
        assert!(check.verdict("outcomes")["checked"] != 0 && check.verdict("invariant 11")["checked"] != 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn checking_a_private_ledger_requires_its_name_and_an_auditor_certificate() {
    let cluster = TestCluster::start_with_tls(1).await;
    cluster.node(1).api().make_private(true).await.unwrap();
    let client = cluster.access(Some(Role::Auditor)).client().connect().unwrap();
    commit_sample_transaction(&client).await;
    let files = cluster.issue_certificate(Role::Auditor, "auditor").files;
    let key_pair = files.own.unwrap();
    let [ca, certificate, key] =
        [&files.authority, &key_pair.certificate, &key_pair.key].map(|file| file.to_str().unwrap());
    let options = ["--tls-ca", ca, "--tls-certificate", certificate, "--tls-key", key];
    for (name, options, advice) in [
        ("other", &options[..], "Correct --endpoints or --cluster"),
        (TEST_CLUSTER_NAME, &options[..2], "cert issue auditor"),
    ] {
        let mut refused = RunningCheck::spawn(name, &provers::node_addresses(&cluster), options);
        refused.assert_exit_code(1).await;
        assert!(refused.stderr_text.contains(advice), "{}", refused.stderr_text);
    }
    assert_eq!(client.position(Consistency::Linearizable).await.unwrap().size.get(), 1);
    let mut check = RunningCheck::start(&cluster, &options).await;
    await_log_growth(&client, 500).await;
    check.stop_and_assert_exit_code(0).await;
    assert!(check.report()["tracks"][0]["points"].as_array().unwrap().iter().any(|point| point["state"] == "leader"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_reports_the_lost_transactions_after_every_disk_is_rolled_back() {
    let mut cluster = TestCluster::start(3).await;
    let mut check = RunningCheck::start(&cluster, &[]).await;
    restart_all(&mut cluster, |data, copy| {
        assert!(std::process::Command::new("cp").arg("-a").arg(data).arg(copy).status().unwrap().success());
    })
    .await;
    await_log_growth(&cluster.client(), 1_000).await;
    restart_all(&mut cluster, |data, copy| {
        std::fs::rename(data, data.with_extension("lost")).unwrap();
        std::fs::rename(copy, data).unwrap();
    })
    .await;
    await_log_growth(&cluster.client(), 100).await;
    check.stop_and_assert_exit_code(3).await;
    assert_eq!(check.report()["result"], "violated");
    assert!(check.verdict("invariant 6")["violations"].as_u64().unwrap() > 100);
    assert!(!check.is_reported_transaction_in_ledger("invariant 6", &cluster.client()).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_reports_a_transaction_on_which_two_diverged_clusters_disagree() {
    let clusters = [TestCluster::start(1).await, TestCluster::start(1).await];
    let mut check =
        RunningCheck::spawn(TEST_CLUSTER_NAME, &clusters.each_ref().map(provers::node_addresses).concat(), &[]);
    check.assert_exit_code(3).await;
    assert!(check.is_reported_transaction_in_ledger("invariant 5", &clusters[0].client()).await);
    assert!(!check.is_reported_transaction_in_ledger("invariant 5", &clusters[1].client()).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_or_a_prover_that_stays_down_leaves_the_result_undecided() {
    let mut cluster = TestCluster::start(3).await;
    provers::register_provers(&cluster, &[9], 1).await;
    let mut check = RunningCheck::start(&cluster, &["--wait", "5s", "--workloads", "bank"]).await;
    cluster.stop_node(3).await;
    await_log_growth(&cluster.client(), 100).await;
    check.stop_and_assert_exit_code(1).await;
    assert_eq!(check.report()["result"], "undecided");
    assert!(check.verdict("invariant 5")["told"][0].as_str().unwrap().contains(&cluster.address(3).to_string()));
    assert_eq!(check.verdict("invariant 11")["undecided"], 1);
    assert_ne!(check.verdict("outcomes")["checked"], 0, "the other nodes are still checked");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_cluster_that_is_down_for_most_of_the_run_leaves_the_result_undecided() {
    let mut cluster = TestCluster::start(1).await;
    let started_at = Instant::now();
    let mut check = RunningCheck::start(&cluster, &["--workloads", "bank"]).await;
    cluster.stop_node(1).await;
    // Sleep for four times the elapsed time, so that the node is down for most of the run on a machine of any speed.
    tokio::time::sleep(started_at.elapsed() * 4).await;
    check.interrupt().await;
    check.await_message("the workloads have ended").await;
    cluster.start_node(1).await;
    check.assert_exit_code(1).await;
    assert_eq!(check.report()["result"], "undecided");
    assert_eq!(check.verdict("coverage")["undecided"], 1);
}
