//! Runs a runbook's commands as printed, with all of the runbook's hosts mapped to the local machine.
//!
//! The `start` methods return once the process is ready. The `spawn` methods return immediately. Use `spawn` for a
//! process that is expected to fail or cannot become ready yet, such as a node that has not joined or has no quorum.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use client::{Access, Client};
use serde_json::Value;
use tempfile::TempDir;
use test_cluster::addresses::reserve_free_addresses;
use test_cluster::clients::long_deadline_client;
use test_cluster::cluster::LONG_ELECTION_TIMEOUT;

use super::clients::{eventually, with_timeout};
pub(crate) use crate::fixtures::http::http_get;
use crate::fixtures::process::TestProcess;

pub(crate) const LEDGER_NAME: &str = "venue";
pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_seriatim");
/// The letters that name the hosts: `a` to `f` for nodes, and `v` for a validator.
const HOST_LETTERS: &str = "abcdefv";

/// The local addresses and data directory that stand in for one of a runbook's hosts.
#[derive(Debug, Clone)]
pub(crate) struct Host {
    pub(crate) grpc_address: String,
    pub(crate) http_address: String,
    pub(crate) data_dir: PathBuf,
}

impl Drop for RunbookRunner {
    /// Shows the end of every process's log if the test has failed.
    fn drop(&mut self) {
        let logs = fs::read_dir(self.directory.path()).into_iter().flatten().flatten().map(|entry| entry.path());
        for log in logs.filter(|path| std::thread::panicking() && path.extension().is_some_and(|it| it == "log")) {
            eprintln!("{}:\n{}", log.display(), seams::process::last_lines(&log, 25).join("\n"));
        }
    }
}

/// Runs a runbook's commands on local stand-ins for its hosts, and records which commands ran.
pub(crate) struct RunbookRunner {
    runbook: &'static str,
    directory: TempDir,
    pub(crate) hosts: BTreeMap<char, Host>,
    /// The environment variables of every process.
    pub(crate) environment: Vec<(&'static str, String)>,
    /// Additional substitutions to apply to the runbook's commands, as pairs of original text and replacement.
    pub(crate) replacements: Vec<(&'static str, String)>,
    pub(crate) executed_commands: BTreeSet<String>,
}

impl RunbookRunner {
    /// Creates a runner with long election timeouts, so that a busy machine does not cause elections.
    pub(crate) fn new(runbook: &'static str) -> Self {
        let (name, value) = LONG_ELECTION_TIMEOUT;
        let mut runner = Self::with_quick_elections(runbook);
        runner.environment.push((name, value.to_owned()));
        runner
    }

    /// Creates a runner with the default election timeout. The test must not assume that the leader stays the same.
    pub(crate) fn with_quick_elections(runbook: &'static str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let addresses: Vec<_> =
            reserve_free_addresses(2 * HOST_LETTERS.len()).iter().map(ToString::to_string).collect();
        let host = |(host_letter, pair): (char, &[String])| {
            let data_dir = directory.path().join(host_letter.to_string());
            (host_letter, Host { grpc_address: pair[0].clone(), http_address: pair[1].clone(), data_dir })
        };
        let hosts = HOST_LETTERS.chars().zip(addresses.chunks(2)).map(host).collect();
        Self {
            runbook,
            directory,
            hosts,
            environment: Vec::new(),
            replacements: Vec::new(),
            executed_commands: BTreeSet::new(),
        }
    }

    /// Limits the protocol version of all processes that are started from now on. `None` removes the limit.
    pub(crate) fn limit_protocol(&mut self, version: Option<&'static str>) {
        const PROTOCOL_LIMIT_VARIABLE: &str = "SERIATIM_PROTOCOL_NEWEST";
        self.environment.retain(|(name, _)| *name != PROTOCOL_LIMIT_VARIABLE);
        self.environment.extend(version.map(|version| (PROTOCOL_LIMIT_VARIABLE, version.to_owned())));
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn grpc_address(&self, host_letter: char) -> &str {
        &self.hosts[&host_letter].grpc_address
    }

    pub(crate) fn client(&self, host_letters: &str) -> Client {
        // Use a validity period of one hour, so that a test can still resubmit its transactions at the end.
        self.client_with_validity(host_letters, Duration::from_secs(3_600))
    }

    /// Connects a client to the given hosts. The client's transactions expire after `validity`.
    pub(crate) fn client_with_validity(&self, host_letters: &str, validity: Duration) -> Client {
        let endpoints = host_letters.chars().map(|host_letter| self.grpc_address(host_letter).to_owned());
        long_deadline_client(&Access::plain(endpoints)).validity(validity).connect().unwrap()
    }

    /// Returns the arguments of a runbook command, with this test's addresses and directories substituted.
    pub(crate) fn arguments(&mut self, host: char, line: &str) -> Vec<String> {
        let line = self.localise_command(host, line);
        line.strip_prefix("seriatim ").unwrap().split(' ').map(str::to_owned).collect()
    }

    /// Emulates a runbook's `curl` command: polls the URL until it succeeds, and writes the body to the command's
    /// output file.
    pub(crate) async fn download(&mut self, line: &str) {
        let line = self.localise_command('d', line).replace('\'', "");
        let (from, file) = line.strip_prefix("curl -fsS http://").unwrap().split_once(" >").unwrap();
        let (address, path) = from.split_once('/').unwrap();
        let body = eventually(|| async { http_get(address, &format!("/{path}")) }).await;
        fs::write(file, body).unwrap();
    }

    fn localise_command(&mut self, host: char, line: &str) -> String {
        assert!(self.runbook.lines().any(|original| original == line), "the page has no line: {line}");
        self.executed_commands.insert(line.to_owned());
        let local_path = |name: &str| self.path(name).display().to_string();
        let (current_host, validator) = (&self.hosts[&host], &self.hosts[&'v']);
        let mut text = line.to_owned();
        for (original, replacement) in &self.replacements {
            text = text.replace(original, replacement);
        }
        for (original, replacement) in [
            (" /backups/", format!(" {}", local_path("backups/"))),
            ("/var/lib/seriatim", current_host.data_dir.display().to_string()),
            ("validator.key", local_path("validator.key")),
            ("new.key", local_path("new.key")),
            ("head.json", local_path("head.json")),
            (" >replay.copy", format!(" >{}", local_path("replay.copy"))),
            ("--replay-copy replay.copy", format!("--replay-copy {}", local_path("replay.copy"))),
            ("0.0.0.0:7400", current_host.grpc_address.clone()),
            ("0.0.0.0:7480", current_host.http_address.clone()),
            ("127.0.0.1:7480", current_host.http_address.clone()),
            ("0.0.0.0:7500", validator.grpc_address.clone()),
            ("0.0.0.0:7580", validator.http_address.clone()),
            ("d:7500", validator.grpc_address.clone()),
        ] {
            text = text.replace(original, &replacement);
        }
        for (host_letter, host) in &self.hosts {
            text = text.replace(&format!("{host_letter}:7400"), &host.grpc_address);
            text = text.replace(&format!("http://{host_letter}:7480"), &format!("http://{}", host.http_address));
        }
        text
    }

    /// Runs a runbook command on a host, and waits for it to exit.
    pub(crate) async fn run_on(&mut self, host: char, line: &str) -> Output {
        let mut command = {
            let arguments = self.arguments(host, line);
            self.command(arguments)
        };
        with_timeout(tokio::task::spawn_blocking(move || command.output().unwrap())).await.unwrap()
    }

    /// Runs a runbook command on the default host, asserts that it succeeds, and returns its standard output.
    pub(crate) async fn run_ok(&mut self, line: &str) -> String {
        // Default to host `d`. The host matters only for `seriatim backup restore`, which the runbooks run there.
        self.run_ok_on('d', line).await
    }

    pub(crate) async fn run_ok_on(&mut self, host: char, line: &str) -> String {
        let output = self.run_on(host, line).await;
        assert!(output.status.success(), "{line}: {}", stderr_text(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Repeats a command until it succeeds, as the runbook instructs.
    pub(crate) async fn retry(&mut self, line: &str) -> String {
        self.retry_until(line, |_| true).await
    }

    /// Repeats a command until it succeeds with the expected output.
    pub(crate) async fn retry_until(&mut self, line: &str, is_expected: impl Fn(&str) -> bool) -> String {
        let (arguments, last) = (self.arguments('d', line), RefCell::new(None));
        eventually(|| async {
            let output = run_seriatim(arguments.clone()).await;
            let printed = String::from_utf8(output.stdout.clone()).unwrap();
            if output.status.success() && is_expected(&printed) {
                return Some(printed);
            }
            // Print the command's output whenever it changes, to help diagnose a test failure.
            if last.replace(Some(output.clone())).as_ref() != Some(&output) {
                println!("repeating {line}:\n{printed}{}", stderr_text(&output));
            }
            None
        })
        .await
    }

    /// Starts a runbook command that runs until it is stopped.
    pub(crate) async fn start(&mut self, host: char, line: &str) -> TestProcess {
        self.spawn_runbook_command(host, line).wait_until_ready().await
    }

    pub(crate) fn spawn_runbook_command(&mut self, host: char, line: &str) -> TestProcess {
        let arguments = self.arguments(host, line);
        self.spawn(&host.to_string(), arguments)
    }

    /// Starts a process that is not in the runbook. `name` is the name of its log file.
    pub(crate) async fn start_process(&self, name: &str, arguments: Vec<String>) -> TestProcess {
        self.spawn(name, arguments).wait_until_ready().await
    }

    pub(crate) fn spawn(&self, name: &str, arguments: Vec<String>) -> TestProcess {
        let flag = arguments.iter().skip_while(|argument| *argument != "--http-listen").nth(1);
        let variable = self.environment.iter().find(|(name, _)| *name == "SERIATIM_HTTP_LISTEN");
        let http = flag.or(variable.map(|(_, value)| value)).cloned();
        TestProcess::spawn(&mut self.command(arguments), &self.path(&format!("{name}.log")), http)
    }

    pub(crate) fn command(&self, arguments: Vec<String>) -> Command {
        let mut command = Command::new(BINARY);
        command.args(arguments).envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Starts the three initial nodes on hosts `a`, `b` and `c`, and waits until they are ready.
    pub(crate) async fn start_cluster(&self, extra_flags: &[&str]) -> [TestProcess; 3] {
        let [a, b, c] = [1, 2, 3].map(|node_id| self.spawn_initial_node(node_id, extra_flags));
        [a.wait_until_ready().await, b.wait_until_ready().await, c.wait_until_ready().await]
    }

    /// Restarts one of the three initial nodes, and waits until it is ready.
    pub(crate) async fn start_initial_node(&self, node_id: usize) -> TestProcess {
        self.spawn_initial_node(node_id, &[]).wait_until_ready().await
    }

    pub(crate) fn spawn_initial_node(&self, node_id: usize, extra_flags: &[&str]) -> TestProcess {
        let host_letter = HOST_LETTERS.chars().nth(node_id - 1).unwrap();
        let arguments = [&["node", "--initialize"], extra_flags].concat();
        self.spawn_node(host_letter, node_id, &arguments)
    }

    /// Spawns a node with the first three nodes as its `--members`.
    pub(crate) fn spawn_node(&self, host_letter: char, node_id: usize, arguments: &[&str]) -> TestProcess {
        let first: Vec<&Host> = "abc".chars().map(|host_letter| &self.hosts[&host_letter]).collect();
        let members: Vec<String> =
            (1..).zip(&first).map(|(node, host)| format!("{node}={}", host.grpc_address)).collect();
        let host = &self.hosts[&host_letter];
        let (node_id, data, members) = (node_id.to_string(), host.data_dir.display().to_string(), members.join(","));
        let node_flags = [
            &["--cluster", LEDGER_NAME, "--id", &node_id, "--data-dir", &data, "--advertise", &host.grpc_address][..],
            &["--listen", &host.grpc_address, "--http-listen", &host.http_address, "--members", &members],
        ];
        let arguments = [arguments, &node_flags.concat()].concat();
        self.spawn(&format!("node-{node_id}"), arguments.into_iter().map(str::to_owned).collect())
    }

    /// Waits until the node on a host is ready, and returns its status.
    pub(crate) async fn wait_until_ready(&self, host_letter: char) -> Value {
        eventually(|| async { http_get(&self.hosts[&host_letter].http_address, "/health/ready") }).await;
        self.status(host_letter).await
    }

    /// Fetches a node's status over HTTP, which works even if the node is still starting or is not a member.
    pub(crate) async fn http_status(&self, host_letter: char) -> Value {
        eventually(|| async {
            serde_json::from_slice(&http_get(&self.hosts[&host_letter].http_address, "/v1/status")?).ok()
        })
        .await
    }

    /// Waits until the nodes on the given hosts are ready and have a leader. Returns the leader's host.
    pub(crate) async fn wait_for_leader(&self, host_letters: &str) -> char {
        for host_letter in host_letters.chars() {
            self.wait_until_ready(host_letter).await;
        }
        eventually(|| async {
            for host_letter in host_letters.chars() {
                if self.status(host_letter).await["role"] == "leader" {
                    return Some(host_letter);
                }
            }
            None
        })
        .await
    }

    /// A node's status, as the node itself reports it.
    pub(crate) async fn status(&self, host_letter: char) -> Value {
        let shown = run(&["admin", "status", "--json", "--endpoint", self.grpc_address(host_letter)]).await;
        assert!(shown.status.success(), "{}", stderr_text(&shown));
        let shown: Value = serde_json::from_slice(&shown.stdout).unwrap();
        let nodes = shown["nodes"].as_array().unwrap();
        let mut members = nodes.iter().flat_map(|node| node["members"].as_array().into_iter().flatten());
        let node_id =
            members.find(|member| member["address"] == self.grpc_address(host_letter)).unwrap()["node"].clone();
        nodes.iter().find(|node| node["node"] == node_id).unwrap().clone()
    }

    /// Returns the node ids of the voters, as a node reports them.
    pub(crate) async fn voters(&self, host_letter: char) -> Vec<u64> {
        let status = self.status(host_letter).await;
        let members = status["members"].as_array().unwrap().iter();
        members.filter(|member| member["voter"] == true).map(|member| member["node"].as_u64().unwrap()).collect()
    }

    /// Waits until a node reports these voters. The node may learn of a change only after the command that made the
    /// change has exited.
    pub(crate) async fn wait_for_voters(&self, host_letter: char, expected: &[u64]) {
        eventually(|| async { (self.voters(host_letter).await == expected).then_some(()) }).await;
    }

    /// Asserts that every command in the runbook was run. A runbook's test calls this last.
    pub(crate) fn assert_all_ran(&self) {
        let commands: BTreeSet<String> = commands_of(self.runbook).into_iter().map(str::to_owned).collect();
        assert_eq!(self.executed_commands, commands, "every command of the page was run, and no other counts as one");
    }

    /// Asserts that every command in the given sections was run, for runbooks that several tests share.
    pub(crate) fn assert_all_ran_in(&self, titles: &[&str]) {
        let sections = sections_of(self.runbook).filter(|(title, _)| titles.contains(title));
        let commands: BTreeSet<String> = sections.flat_map(|(_, text)| commands_of(text)).map(str::to_owned).collect();
        assert_eq!(self.executed_commands, commands, "every command of {titles:?} was run, and no other counts as one");
    }
}

/// Splits a runbook at its `##` headings, and yields the title and text of each section, starting with the
/// introduction.
pub(crate) fn sections_of(runbook: &str) -> impl Iterator<Item = (&str, &str)> {
    runbook.split("\n## ").map(|section| section.split_once('\n').unwrap_or((section, "")))
}

/// Returns a runbook's commands, which are the lines of its `sh` code blocks.
pub(crate) fn commands_of(runbook: &str) -> Vec<&str> {
    let mut inside = false;
    let mut commands = Vec::new();
    for line in runbook.lines() {
        if line.starts_with("```") {
            inside = line == "```sh";
        } else if inside {
            commands.push(line);
        }
    }
    commands
}

pub(crate) async fn run_seriatim(arguments: Vec<String>) -> Output {
    let mut command = Command::new(BINARY);
    command.args(arguments);
    with_timeout(tokio::task::spawn_blocking(move || command.output().unwrap())).await.unwrap()
}

pub(crate) async fn run(arguments: &[&str]) -> Output {
    run_seriatim(arguments.iter().map(|argument| (*argument).to_owned()).collect()).await
}

pub(crate) fn stderr_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}
