//! Runs `seriatim dev` as a child process, and sends HTTP requests to the cluster's processes.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use seams::process::{ChildProcess, Signal};
use serde_json::{Value, json};
use tempfile::TempDir;
use test_cluster::addresses::free_addresses;
use test_cluster::cluster::LONG_ELECTION_TIMEOUT;

use crate::probes::wait_until_ready;

/// The time after which a hanging test fails.
const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A running development cluster. Dropping it kills the parent process, after which the cluster's processes exit by
/// themselves.
pub(crate) struct DevCluster {
    child: ChildProcess,
    pub(crate) addresses: Value,
    extra_processes: Vec<(ChildProcess, TempDir)>,
}

impl DevCluster {
    pub(crate) fn start(arguments: &[&str], environment: &[(&str, &str)]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_seriatim"));
        command.args(["dev", "--json"]).args(arguments).envs([LONG_ELECTION_TIMEOUT]).envs(environment.iter().copied());
        let (child, line) = ChildProcess::announced(&mut command).unwrap();
        Self { child, addresses: serde_json::from_str(&line).unwrap(), extra_processes: Vec::new() }
    }

    /// Adds a process that takes backups, and a desk. The lists `backups` and `desks` have their addresses.
    pub(crate) fn with_backups_and_desk(mut self) -> Self {
        for (list, arguments) in [("backups", &["backups", "run", "repository"][..]), ("desks", &["desk"])] {
            let (directory, address) = (TempDir::new().unwrap(), free_addresses(1)[0].to_string());
            let mut command = Command::new(env!("CARGO_BIN_EXE_seriatim"));
            command.args(arguments).args([
                "--http-listen",
                &address,
                "--endpoint",
                &self.addresses_of("endpoints").join(","),
            ]);
            let mut child =
                ChildProcess::logged(command.current_dir(&directory), &directory.path().join("log")).unwrap();
            wait_until_ready(&mut child, &address).unwrap();
            self.extra_processes.push((child, directory));
            self.addresses[list] = json!([address]);
        }
        self
    }

    /// The addresses of all processes of one kind.
    pub(crate) fn addresses_of(&self, name: &str) -> Vec<String> {
        let list = self.addresses[name].as_array().unwrap();
        list.iter().map(|address| address.as_str().unwrap().to_owned()).collect()
    }

    /// Stops the cluster with Ctrl-C. `seriatim dev` verifies every attestation before it exits.
    pub(crate) fn stop(self) {
        self.child.signal(Signal::INT);
        assert!(self.child.wait().unwrap().success());
    }
}

/// Sends a GET request. Returns the status and the body, or `None` if nothing listens at the address yet.
pub(crate) fn get_with_status(address: &str, path: &str) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect(address).ok()?;
    // an HTTP/1.0 response is not chunked
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    Some((status, body.to_owned()))
}

/// Sends a GET request that must return status 200.
pub(crate) fn get(address: &str, path: &str) -> Option<String> {
    let (status, body) = get_with_status(address, path)?;
    assert_eq!(status, 200, "{path}: {body}");
    Some(body)
}

/// Polls until a condition holds.
pub(crate) fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT, "timed out waiting until {description}");
        std::thread::sleep(POLL_INTERVAL);
    }
}
