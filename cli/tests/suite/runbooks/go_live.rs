//! Tests `seriatim init`, `init --finish` and `doctor` with real processes. The processes use the files that
//! `init --platform package` generates, with only addresses and paths replaced. The deployment guides are tested in
//! `deploy/`.

use std::fs;
use std::process::Output;

use serde_json::Value;

use super::clients::eventually;
use super::runner::{RunbookRunner, run, stderr_text};
use crate::fixtures::process::TestProcess;

struct Deployment {
    runner: RunbookRunner,
    directory: String,
    endpoints: String,
}

impl Deployment {
    async fn new(options: &[&str]) -> Self {
        let runner = RunbookRunner::new("");
        let directory = runner.path("venue").display().to_string();
        let endpoints = ['a', 'b', 'c'].map(|host| runner.grpc_address(host)).join(",");
        let init = ["init", &directory, "--platform", "package", "--hosts", "a,b,c"];
        expect_success(run(&[&init, options].concat()).await);
        Self { runner, directory, endpoints }
    }

    /// Spawns a process that uses the files generated for `host`. `certificate` is the base name of its TLS certificate
    /// and key files.
    fn spawn(&self, name: &str, host: char, certificate: &str, arguments: &[&str]) -> TestProcess {
        let file = |name: &str| format!("{}/hosts/{host}/{name}", self.directory);
        let tls = [
            format!("--tls-ca={}", file("ca.crt")),
            format!("--tls-certificate={}", file(&format!("{certificate}.crt"))),
            format!("--tls-key={}", file(&format!("{certificate}.key"))),
        ];
        let arguments = arguments.iter().map(|it| it.replace("/etc/seriatim/", &file("")));
        self.runner.spawn(name, arguments.chain(tls).collect())
    }

    fn spawn_node(&self, host: char) -> TestProcess {
        let node_host = &self.runner.hosts[&host];
        let members: Vec<String> = (1..).zip(self.endpoints.split(',')).map(|(id, it)| format!("{id}={it}")).collect();
        let (members, data) = (members.join(","), node_host.data_dir.display().to_string());
        let arguments = [
            &["node", "--config", "/etc/seriatim/node.toml", "--data-dir", &data, "--members", &members][..],
            &[
                "--listen",
                &node_host.grpc_address,
                "--advertise",
                &node_host.grpc_address,
                "--http-listen",
                &node_host.http_address,
            ],
            &["--validators", &self.endpoints],
        ];
        self.spawn(&format!("node-{host}"), host, "node", &arguments.concat())
    }

    fn spawn_prover(&self, host: char) -> TestProcess {
        let name = format!("prover-{host}");
        let [data, archive] = [name.as_str(), "repository"].map(|it| self.runner.path(it).display().to_string());
        let key = format!("{}/hosts/a/backup.key", self.directory);
        // Use the HTTP ports of hosts `d` and `e`, which are free because no node runs there.
        let [listen_address, peer] =
            if host == 'a' { ['d', 'e'] } else { ['e', 'd'] }.map(|it| self.runner.hosts[&it].http_address.as_str());
        let storage = format!("{}/hosts/a/archive.env", self.directory);
        let arguments = [
            &["prover", "--config", "/etc/seriatim/prover.toml", "--key-file", "/etc/seriatim/prover-signing.key"][..],
            &["--data-dir", &data, "--nodes", &self.endpoints, "--http-listen", listen_address, "--peers", peer],
            &["--archive", &archive, "--archive-key-file", &key, "--archive-env", &storage],
        ];
        self.spawn(&name, host, "prover", &arguments.concat())
    }

    fn spawn_backups(&self) -> TestProcess {
        let repository = self.runner.path("repository").display().to_string();
        let arguments = [
            &["backups", "run", &repository, "--key-file", "/etc/seriatim/backup.key"][..],
            &["--endpoint", &self.endpoints, "--http-listen", "127.0.0.1:0", "--keep-log", "forever"],
        ];
        self.spawn("backups", 'a', "backups", &arguments.concat())
    }

    /// Runs a `seriatim` command with a single node as its endpoint, as an operator would through a forwarded port.
    async fn run_command(&self, command: &str, options: &[&str]) -> Output {
        run(&[&[command, &self.directory, "--endpoint", self.runner.grpc_address('a'), "--json"], options].concat())
            .await
    }

    /// Runs `seriatim doctor`, and returns the names of the failed checks, or `None` if the cluster could not be
    /// checked.
    async fn failing_checks(&self, options: &[&str]) -> Option<String> {
        let output = self.run_command("doctor", options).await;
        let report = parse_stdout_json(&output);
        let checks = report["checks"].as_array()?.iter().filter(|check| check["verdict"] == "failed");
        let names: Vec<&str> = checks.map(|check| check["check"].as_str().unwrap()).collect();
        assert_eq!(output.status.success(), names.is_empty(), "{report:#}");
        Some(names.join(" "))
    }

    async fn wait_for_failing_checks(&self, expected: &str) {
        eventually(|| async { self.failing_checks(&[]).await.filter(|found| found == expected) }).await;
    }

    async fn sign_appointment(&self, governor: &str) {
        let (file, key) = (format!("{}/appoint.txt", self.directory), self.runner.path(governor));
        expect_success(run(&["admin", "sign", &file, "--key-file", key.to_str().unwrap(), "--yes"]).await);
    }

    async fn missing_signature_count(&self) -> Value {
        let output = self.run_command("init", &["--finish"]).await;
        assert_eq!(output.status.code(), Some(1), "{}", stderr_text(&output));
        parse_stdout_json(&output)["signatures_missing"].clone()
    }

    /// Sets the deployment's governors to the three named key files, and creates the files if necessary.
    async fn choose_governors(&self, names: [&str; 3]) {
        let mut keys = Vec::new();
        for name in names {
            keys.push(expect_success(run(&["key", self.runner.path(name).to_str().unwrap()]).await));
        }
        expect_success(run(&["init", &self.directory, "--governors", &keys.join(",")]).await);
    }
}

fn expect_success(output: Output) -> String {
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{printed}{}", stderr_text(&output));
    printed
}

fn parse_stdout_json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|fault| panic!("{fault}: {}", stderr_text(output)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_from_init_is_ready_only_with_signatures_backups_and_every_node() {
    let site = Deployment::new(&["--no-governors", "--backups", "/var/lib/seriatim/backups", "--private"]).await;
    site.choose_governors(["x", "y", "z"]).await;
    let early = site.run_command("init", &["--finish", "--timeout", "0s"]).await;
    assert!(!early.status.success() && stderr_text(&early).contains("check that the cluster is running"));
    assert_eq!(site.failing_checks(&[]).await, None);

    let [_a, _b, c] = ['a', 'b', 'c'].map(|host| site.spawn_node(host));
    site.wait_for_failing_checks("stolen-key backup attestation retention offline-key deployment").await;
    assert_eq!(site.missing_signature_count().await, 2);
    // `init --finish` must apply the first retention period, but not the second, which would shorten it.
    for period in ["30days", "1h"] {
        expect_success(run(&["init", &site.directory, "--keep-history", period]).await);
        assert_eq!(
            stderr_text(&site.run_command("init", &["--finish"]).await).contains("period differs"),
            period == "1h"
        );
    }
    let _provers = ['a', 'c'].map(|host| site.spawn_prover(host));
    site.wait_for_failing_checks("stolen-key backup archive offline-key prover-recovery deployment").await;
    expect_success(run(&["init", &site.directory, "--keep-history", "30days"]).await);

    // Sign the appointment, then choose different governors. `init --finish` must neither submit nor discard the
    // outdated signatures.
    site.sign_appointment("x").await;
    site.sign_appointment("y").await;
    site.choose_governors(["ann", "bob", "cat"]).await;
    let refused = site.run_command("init", &["--finish"]).await;
    assert!(
        stderr_text(&refused).contains("does not match the ledger or deployment.toml"),
        "{}",
        stderr_text(&refused)
    );
    fs::remove_file(format!("{}/appoint.txt", site.directory)).unwrap();
    assert_eq!(site.missing_signature_count().await, 2);
    site.sign_appointment("ann").await;
    assert_eq!(site.missing_signature_count().await, 1);
    site.sign_appointment("cat").await;

    let _backups = site.spawn_backups();
    site.wait_for_failing_checks("stolen-key").await;
    for _ in 0..2 {
        expect_success(site.run_command("init", &["--finish"]).await);
    }
    let operator = |file| format!("{}/secrets/tls/operator/{file}", site.directory);
    let (ca, certificate, key) = (operator("ca.crt"), operator("tls.crt"), operator("tls.key"));
    let tls = ["--tls-ca", &ca, "--tls-certificate", &certificate, "--tls-key", &key];
    let status = parse_stdout_json(
        &run(&[&["admin", "status", "--json", "--endpoint", &site.endpoints], &tls[..]].concat()).await,
    );
    assert_eq!(
        (&status["stolen_keys_needed"], &status["nodes"][0]["private"]),
        (&2.into(), &true.into()),
        "{status:#}"
    );

    // Rebuild the deployment from its `offline` directory, which still records the retention period that was never
    // applied. The ledger's period must be used instead.
    let rebuilt = site.runner.path("rebuilt");
    fs::create_dir(&rebuilt).unwrap();
    std::os::unix::fs::symlink(format!("{}/offline", site.directory), rebuilt.join("offline")).unwrap();
    let init = ["init", rebuilt.to_str().unwrap(), "--endpoint", site.runner.grpc_address('a')];
    let summary = expect_success(run(&[&init[..], &["--rebuild"]].concat()).await);
    assert!(summary.contains("nodes: 30days") && !summary.contains("does not list"), "{summary}");
    expect_success(run(&[&init[..], &["--finish"]].concat()).await);

    drop(c);
    site.wait_for_failing_checks("fault-tolerance health").await;
    let accepting = ["--accept", "fault-tolerance,health"];
    eventually(|| async { site.failing_checks(&accepting).await.filter(String::is_empty) }).await;

    site.choose_governors(["x", "y", "z"]).await;
    assert!(stderr_text(&site.run_command("init", &["--finish"]).await).contains("the ledger has other governors"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn declined_protections_are_reported_as_accepted() {
    let site = Deployment::new(&["--no-governors", "--no-backups", "--no-prover"]).await;
    let _nodes = ['a', 'b', 'c'].map(|host| site.spawn_node(host));
    let report: Value = serde_json::from_str(&expect_success(site.run_command("init", &["--finish"]).await)).unwrap();
    let accepted = report["checks"].as_array().unwrap().iter().filter(|check| check["verdict"] == "accepted");
    let accepted: Vec<_> =
        accepted.map(|check| (check["check"].as_str().unwrap(), check["findings"].as_array().unwrap().len())).collect();
    // The `stolen-key` check has only one finding, because `init` requires two validator certificates even without
    // governors.
    assert_eq!(
        accepted,
        [
            ("stolen-key", 1),
            ("backup", 1),
            ("attestation", 1),
            ("archive", 1),
            ("offline-key", 1),
            ("prover-recovery", 1)
        ]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_finish_raises_an_old_protocol_version_before_it_applies_settings() {
    let mut site = Deployment::new(&["--no-governors", "--no-backups", "--no-prover"]).await;
    site.runner.limit_protocol(Some("4"));
    let old = ['a', 'b', 'c'].map(|host| site.spawn_node(host));
    site.wait_for_failing_checks("retention").await;
    drop(old);
    site.runner.limit_protocol(None);
    let _nodes = ['a', 'b', 'c'].map(|host| site.spawn_node(host));
    site.wait_for_failing_checks("retention health").await;
    expect_success(site.run_command("init", &["--finish"]).await);
}
