//! A single-node ledger that prunes history after ten seconds, for the archive and proof gaps runbooks.

use std::fs;
use std::process::Output;
use std::time::Duration;

use serde_json::Value;

use super::clients::{build_signed_issuance, eventually, key, with_timeout};
use super::runner::{RunbookRunner, stderr_text};
use crate::fixtures::process::TestProcess;

fn split_arguments(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

impl RunbookRunner {
    /// The path of a file in this test's directory.
    pub(super) fn path_string(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    /// Runs a command that is not in the runbook, in this test's directory and against one host's node.
    pub(super) async fn try_exec(&self, host_letter: char, line: &str) -> Output {
        let mut command = tokio::process::Command::from(self.command(split_arguments(line)));
        command.current_dir(self.path("")).env("SERIATIM_ENDPOINTS", self.grpc_address(host_letter));
        with_timeout(command.kill_on_drop(true).output()).await.unwrap()
    }

    /// Runs a command that is not in the runbook, asserts that it succeeds, and returns its standard output.
    pub(super) async fn exec_ok(&self, host_letter: char, line: &str) -> String {
        let output = self.try_exec(host_letter, line).await;
        assert!(output.status.success(), "{line}: {}", stderr_text(&output));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    pub(super) async fn exec_json(&self, host_letter: char, line: &str) -> Value {
        serde_json::from_str(&self.exec_ok(host_letter, &format!("{line} --json")).await).unwrap()
    }

    /// Starts the only node of a ledger.
    pub(super) async fn start_single_node(&self, host_letter: char, options: &str) -> TestProcess {
        let host = &self.hosts[&host_letter];
        let (data, grpc, http) = (host.data_dir.display(), &host.grpc_address, &host.http_address);
        let line = format!("node --cluster venue {options} --data-dir {data} --listen {grpc} --http-listen {http}");
        self.start_process(&format!("node-{host_letter}"), split_arguments(&line)).await
    }

    /// Starts a single-node ledger on host `a` that retains ten seconds of history, and registers `prover.key` as a
    /// prover.
    pub(super) async fn start_pruning_ledger(&self) -> TestProcess {
        let node = self.start_single_node('a', "--id 1 --initialize").await;
        self.exec_ok('a', &format!("admin add-prover {}", self.exec_ok('a', "key prover.key").await)).await;
        self.exec_ok('a', "admin keep-history 10s").await;
        node
    }

    /// Spawns a prover with `prover.key` and an empty data directory. `options` holds extra flags, and must begin with
    /// a space unless it is empty.
    pub(super) fn spawn_fresh_prover(&self, host_letter: char, options: &str) -> TestProcess {
        let (directory, key, node, http) = (
            self.path_string("proving"),
            self.path_string("prover.key"),
            self.grpc_address(host_letter),
            &self.hosts[&'f'].http_address,
        );
        drop(fs::remove_dir_all(&directory));
        let line = format!(
            "prover --cluster venue --nodes {node} --data-dir {directory} --key-file {key} --http-listen {http}{options}"
        );
        self.spawn("prover", split_arguments(&line))
    }

    /// Commits a transaction that expires soon, so that it can be pruned. Returns its batch.
    pub(super) async fn commit_expiring_transaction(&self, host_letter: char) -> u64 {
        let client = self.client_with_validity(&host_letter.to_string(), Duration::from_secs(8));
        let commit = || async {
            let outcome = client.submit(&build_signed_issuance(&client, &key(1), key(2).party(), 1).await).await;
            outcome.is_committed().then_some(())
        };
        eventually(commit).await;
        with_timeout(client.position(client::Consistency::Linearizable)).await.unwrap().batch
    }

    /// Commits transactions until the node's status meets a condition, and returns that status.
    pub(super) async fn commit_until(&self, host_letter: char, condition: impl Fn(&Value) -> bool) -> Value {
        eventually(|| async {
            self.commit_expiring_transaction(host_letter).await;
            // Pause between commits. Pruning depends on log time, so committing more batches would not speed it up.
            tokio::time::sleep(Duration::from_millis(200)).await;
            Some(self.status(host_letter).await).filter(&condition)
        })
        .await
    }

    /// Waits until a batch number in the node's status is at least `batch`. `pointer` is the JSON pointer of that
    /// status field.
    pub(super) async fn wait_for_batch(&self, host_letter: char, pointer: &str, batch: u64) {
        eventually(|| async { self.status(host_letter).await.pointer(pointer)?.as_u64().filter(|it| *it >= batch) })
            .await;
    }
}

/// Whether a node's status has this health condition.
pub(super) fn has_warning(status: &Value, condition: &str) -> bool {
    status["warnings"].to_string().contains(condition)
}

/// Whether a node's status shows that this batch is pruned.
pub(super) fn has_pruned(status: &Value, batch: u64) -> bool {
    status["earliest_evidence_batch"].as_u64() > Some(batch)
}
