//! Runs a runbook's commands as printed, with all of the runbook's hosts mapped to the local machine.
//!
//! The `start` methods return when the process is ready. The `spawn` methods return at once. They are for processes that cannot be
//! ready yet, such as a node that still has to join or has no quorum, and for processes that are expected to fail.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use client::{Access, Client};
use seams::process::{ChildProcess, Signal};
use serde_json::Value;
use tempfile::TempDir;
use test_cluster::addresses::free_addresses;
use test_cluster::clients::patient;
use test_cluster::cluster::LONG_ELECTION_TIMEOUT;

use super::clients::{eventually, in_time};
pub(crate) use crate::probes::http_get;
use crate::probes::wait_until_ready;

pub(crate) const LEDGER: &str = "venue";
pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_seriatim");
/// The letters that name the hosts: `a` to `f` for nodes, and `v` for a validator.
const HOST_LETTERS: &str = "abcdefv";

/// The local addresses and data directory that stand in for one of a runbook's hosts.
#[derive(Debug, Clone)]
pub(crate) struct Host {
    pub(crate) grpc: String,
    pub(crate) http: String,
    pub(crate) data: PathBuf,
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

/// A process that is killed when dropped.
pub(crate) struct RunningProcess {
    child: ChildProcess,
    /// The HTTP address of the process's health probes, if it serves any.
    http: Option<String>,
}

impl RunningProcess {
    /// Waits until the process is ready. Fails if it exits first.
    pub(crate) async fn ready(mut self) -> Self {
        let waiting = tokio::task::spawn_blocking(move || {
            wait_until_ready(&mut self.child, self.http.as_ref().unwrap()).expect("the process keeps running");
            self
        });
        waiting.await.unwrap()
    }

    /// Pauses the process with its connections open, until it is resumed or killed.
    pub(crate) fn pause(&self) {
        self.child.signal(Signal::STOP);
    }

    pub(crate) fn resume(&self) {
        self.child.signal(Signal::CONT);
    }

    /// Waits until the process exits by itself, and returns its exit code.
    pub(crate) async fn ended(mut self) -> Option<i32> {
        in_time(self.child.exited()).await.code()
    }

    /// Stops the process with SIGTERM, as a service manager would. The process must exit successfully.
    pub(crate) async fn stop(mut self) {
        self.child.signal(Signal::TERM);
        let status = in_time(self.child.exited()).await;
        assert!(status.success(), "{status}");
    }
}

/// Runs a runbook's commands on local stand-ins for its hosts, and records which commands ran.
pub(crate) struct RunbookRunner {
    page: &'static str,
    directory: TempDir,
    pub(crate) hosts: BTreeMap<char, Host>,
    /// The environment variables of every process.
    pub(crate) environment: Vec<(&'static str, String)>,
    /// Additional texts to replace in the runbook's commands, each with its replacement.
    pub(crate) replacements: Vec<(&'static str, String)>,
    pub(crate) ran: BTreeSet<String>,
}

impl RunbookRunner {
    /// Creates a runner with long election timeouts, so that a busy machine does not cause elections.
    pub(crate) fn new(page: &'static str) -> Self {
        let (name, value) = LONG_ELECTION_TIMEOUT;
        let mut stage = Self::with_quick_elections(page);
        stage.environment.push((name, value.to_owned()));
        stage
    }

    /// Creates a runner with the default election timeout. The test must not assume that the leader stays the same.
    pub(crate) fn with_quick_elections(page: &'static str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let addresses: Vec<_> = free_addresses(2 * HOST_LETTERS.len()).iter().map(ToString::to_string).collect();
        let host = |(letter, pair): (char, &[String])| {
            let data = directory.path().join(letter.to_string());
            (letter, Host { grpc: pair[0].clone(), http: pair[1].clone(), data })
        };
        let hosts = HOST_LETTERS.chars().zip(addresses.chunks(2)).map(host).collect();
        Self { page, directory, hosts, environment: Vec::new(), replacements: Vec::new(), ran: BTreeSet::new() }
    }

    /// Limits the protocol version of all processes that are started from now on. `None` removes the limit.
    pub(crate) fn limit_protocol(&mut self, version: Option<&'static str>) {
        const VARIABLE: &str = "SERIATIM_PROTOCOL_NEWEST";
        self.environment.retain(|(name, _)| *name != VARIABLE);
        self.environment.extend(version.map(|version| (VARIABLE, version.to_owned())));
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(crate) fn grpc(&self, letter: char) -> &str {
        &self.hosts[&letter].grpc
    }

    pub(crate) fn client(&self, letters: &str) -> Client {
        // valid for long enough that a test can send transactions again at its end
        self.client_of(letters, Duration::from_secs(3_600))
    }

    /// A client whose transactions are valid for this long.
    pub(crate) fn client_of(&self, letters: &str, validity: Duration) -> Client {
        let endpoints = letters.chars().map(|letter| self.grpc(letter).to_owned());
        patient(&Access::plain(endpoints)).validity(validity).connect().unwrap()
    }

    /// Returns the arguments of a runbook command, with this test's addresses and directories substituted.
    pub(crate) fn arguments(&mut self, host: char, line: &str) -> Vec<String> {
        let line = self.line(host, line);
        line.strip_prefix("seriatim ").unwrap().split(' ').map(str::to_owned).collect()
    }

    /// Emulates a `curl` line of the runbook: waits for the content, and writes it to the file that the line names.
    pub(crate) async fn download(&mut self, line: &str) {
        let line = self.line('d', line).replace('\'', "");
        let (from, file) = line.strip_prefix("curl -fsS http://").unwrap().split_once(" >").unwrap();
        let (address, path) = from.split_once('/').unwrap();
        let body = eventually(|| async { http_get(address, &format!("/{path}")) }).await;
        fs::write(file, body).unwrap();
    }

    fn line(&mut self, host: char, line: &str) -> String {
        assert!(self.page.lines().any(|there| there == line), "the page has no line: {line}");
        self.ran.insert(line.to_owned());
        let here = |name: &str| self.path(name).display().to_string();
        let (own, validator) = (&self.hosts[&host], &self.hosts[&'v']);
        let mut text = line.to_owned();
        for (there, this) in &self.replacements {
            text = text.replace(there, this);
        }
        for (there, this) in [
            (" /backups/", format!(" {}", here("backups/"))),
            ("/var/lib/seriatim", own.data.display().to_string()),
            ("validator.key", here("validator.key")),
            ("new.key", here("new.key")),
            ("head.json", here("head.json")),
            (" >replay.copy", format!(" >{}", here("replay.copy"))),
            ("--replay-copy replay.copy", format!("--replay-copy {}", here("replay.copy"))),
            ("0.0.0.0:7400", own.grpc.clone()),
            ("0.0.0.0:7480", own.http.clone()),
            ("127.0.0.1:7480", own.http.clone()),
            ("0.0.0.0:7500", validator.grpc.clone()),
            ("0.0.0.0:7580", validator.http.clone()),
            ("d:7500", validator.grpc.clone()),
        ] {
            text = text.replace(there, &this);
        }
        for (letter, host) in &self.hosts {
            text = text.replace(&format!("{letter}:7400"), &host.grpc);
            text = text.replace(&format!("http://{letter}:7480"), &format!("http://{}", host.http));
        }
        text
    }

    /// Runs a runbook command on a host, and waits for it to exit.
    pub(crate) async fn run_on(&mut self, host: char, line: &str) -> Output {
        let mut command = {
            let arguments = self.arguments(host, line);
            self.command(arguments)
        };
        in_time(tokio::task::spawn_blocking(move || command.output().unwrap())).await.unwrap()
    }

    /// Runs a command that must succeed and does not depend on the machine. Returns its output.
    pub(crate) async fn run_ok(&mut self, line: &str) -> String {
        // Among the commands that exit by themselves, only a restore depends on its host, which is d.
        self.run_ok_on('d', line).await
    }

    pub(crate) async fn run_ok_on(&mut self, host: char, line: &str) -> String {
        let output = self.run_on(host, line).await;
        assert!(output.status.success(), "{line}: {}", errors(&output));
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
            let output = seriatim(arguments.clone()).await;
            let printed = String::from_utf8(output.stdout.clone()).unwrap();
            if output.status.success() && is_expected(&printed) {
                return Some(printed);
            }
            // This output is shown if the test fails.
            if last.replace(Some(output.clone())).as_ref() != Some(&output) {
                println!("repeating {line}:\n{printed}{}", errors(&output));
            }
            None
        })
        .await
    }

    /// Starts a runbook command that runs until it is stopped.
    pub(crate) async fn start(&mut self, host: char, line: &str) -> RunningProcess {
        self.spawn_line(host, line).ready().await
    }

    pub(crate) fn spawn_line(&mut self, host: char, line: &str) -> RunningProcess {
        let arguments = self.arguments(host, line);
        self.spawn(&host.to_string(), arguments)
    }

    /// Starts a process that is not in the runbook. `name` is the name of its log file.
    pub(crate) async fn start_process(&self, name: &str, arguments: Vec<String>) -> RunningProcess {
        self.spawn(name, arguments).ready().await
    }

    pub(crate) fn spawn(&self, name: &str, arguments: Vec<String>) -> RunningProcess {
        let flag = arguments.iter().skip_while(|argument| *argument != "--http-listen").nth(1);
        let variable = self.environment.iter().find(|(name, _)| *name == "SERIATIM_HTTP_LISTEN");
        let http = flag.or(variable.map(|(_, value)| value)).cloned();
        let child = ChildProcess::logged(&mut self.command(arguments), &self.path(&format!("{name}.log"))).unwrap();
        RunningProcess { child, http }
    }

    pub(crate) fn command(&self, arguments: Vec<String>) -> Command {
        let mut command = Command::new(BINARY);
        command.args(arguments).envs(self.environment.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Starts the first three nodes, on the machines a, b and c.
    pub(crate) async fn start_cluster(&self, more: &[&str]) -> [RunningProcess; 3] {
        let [a, b, c] = [1, 2, 3].map(|number| self.spawn_first(number, more));
        [a.ready().await, b.ready().await, c.ready().await]
    }

    /// Starts one of the first three nodes again.
    pub(crate) async fn start_first(&self, number: usize) -> RunningProcess {
        self.spawn_first(number, &[]).ready().await
    }

    pub(crate) fn spawn_first(&self, number: usize, more: &[&str]) -> RunningProcess {
        let letter = HOST_LETTERS.chars().nth(number - 1).unwrap();
        let arguments = [&["node", "--initialize"], more].concat();
        self.spawn_node(letter, number, &arguments)
    }

    /// Spawns a node with the first three nodes as its `--members`.
    pub(crate) fn spawn_node(&self, letter: char, number: usize, arguments: &[&str]) -> RunningProcess {
        let first: Vec<&Host> = "abc".chars().map(|letter| &self.hosts[&letter]).collect();
        let members: Vec<String> = (1..).zip(&first).map(|(node, host)| format!("{node}={}", host.grpc)).collect();
        let host = &self.hosts[&letter];
        let (number, data, members) = (number.to_string(), host.data.display().to_string(), members.join(","));
        let own = [
            &["--cluster", LEDGER, "--id", &number, "--data-dir", &data, "--advertise", &host.grpc][..],
            &["--listen", &host.grpc, "--http-listen", &host.http, "--members", &members],
        ];
        let arguments = [arguments, &own.concat()].concat();
        self.spawn(&format!("node-{number}"), arguments.into_iter().map(str::to_owned).collect())
    }

    /// Waits until a machine's node is ready. Returns its status.
    pub(crate) async fn ready(&self, letter: char) -> Value {
        eventually(|| async { http_get(&self.hosts[&letter].http, "/health/ready") }).await;
        self.status(letter).await
    }

    /// Fetches a node's status over HTTP, which works even if the node is still starting or is not a member.
    pub(crate) async fn own_status(&self, letter: char) -> Value {
        eventually(|| async { serde_json::from_slice(&http_get(&self.hosts[&letter].http, "/v1/status")?).ok() }).await
    }

    /// Waits until the nodes of these machines are ready. Returns the leader's machine.
    pub(crate) async fn wait_for_leader(&self, letters: &str) -> char {
        for letter in letters.chars() {
            self.ready(letter).await;
        }
        eventually(|| async {
            for letter in letters.chars() {
                if self.status(letter).await["role"] == "leader" {
                    return Some(letter);
                }
            }
            None
        })
        .await
    }

    /// A node's status, as the node itself reports it.
    pub(crate) async fn status(&self, letter: char) -> Value {
        let shown = run(&["admin", "status", "--json", "--endpoint", self.grpc(letter)]).await;
        assert!(shown.status.success(), "{}", errors(&shown));
        let shown: Value = serde_json::from_slice(&shown.stdout).unwrap();
        let nodes = shown["nodes"].as_array().unwrap();
        let mut members = nodes.iter().flat_map(|node| node["members"].as_array().into_iter().flatten());
        let own = members.find(|member| member["address"] == self.grpc(letter)).unwrap()["node"].clone();
        nodes.iter().find(|node| node["node"] == own).unwrap().clone()
    }

    /// Returns the node ids of the voters, as a node reports them.
    pub(crate) async fn voters(&self, letter: char) -> Vec<u64> {
        let status = self.status(letter).await;
        let members = status["members"].as_array().unwrap().iter();
        members.filter(|member| member["voter"] == true).map(|member| member["node"].as_u64().unwrap()).collect()
    }

    /// Waits until a node reports these voters. The node may learn of a change only after the command that made the
    /// change has exited.
    pub(crate) async fn wait_for_voters(&self, letter: char, expected: &[u64]) {
        eventually(|| async { (self.voters(letter).await == expected).then_some(()) }).await;
    }

    /// Asserts that every command in the runbook was run. A runbook's test calls this last.
    pub(crate) fn all_ran(&self) {
        let commands: BTreeSet<String> = commands_of(self.page).into_iter().map(str::to_owned).collect();
        assert_eq!(self.ran, commands, "every command of the page was run, and no other counts as one");
    }

    /// Asserts that every command in the given sections was run, for runbooks that several tests share.
    pub(crate) fn all_ran_in(&self, titles: &[&str]) {
        let sections = sections_of(self.page).filter(|(title, _)| titles.contains(title));
        let commands: BTreeSet<String> = sections.flat_map(|(_, text)| commands_of(text)).map(str::to_owned).collect();
        assert_eq!(self.ran, commands, "every command of {titles:?} was run, and no other counts as one");
    }
}

/// The title and the text of each `##` section of a page, and of the part before the first one.
pub(crate) fn sections_of(page: &str) -> impl Iterator<Item = (&str, &str)> {
    page.split("\n## ").map(|section| section.split_once('\n').unwrap_or((section, "")))
}

/// The commands of a page: the lines between ```` ```sh ```` and ```` ``` ````.
pub(crate) fn commands_of(page: &str) -> Vec<&str> {
    let mut inside = false;
    let mut commands = Vec::new();
    for line in page.lines() {
        if line.starts_with("```") {
            inside = line == "```sh";
        } else if inside {
            commands.push(line);
        }
    }
    commands
}

pub(crate) async fn seriatim(arguments: Vec<String>) -> Output {
    let mut command = Command::new(BINARY);
    command.args(arguments);
    in_time(tokio::task::spawn_blocking(move || command.output().unwrap())).await.unwrap()
}

pub(crate) async fn run(arguments: &[&str]) -> Output {
    seriatim(arguments.iter().map(|argument| (*argument).to_owned()).collect()).await
}

pub(crate) fn errors(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}
