//! Runs `seriatim dev` as a child process, and sends HTTP requests to the cluster's processes.

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;
use test_cluster::addresses::reserve_free_addresses;

use crate::fixtures::http::get_with_status;
use crate::fixtures::process::{TestProcess, dev_command};

/// The time after which a hanging test fails.
const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A running development cluster. Dropping it kills the parent process, after which the cluster's processes exit by
/// themselves.
pub(crate) struct DevCluster {
    process: TestProcess,
    pub(crate) addresses_by_kind: Value,
    extra_processes: Vec<(TestProcess, TempDir)>,
}

impl DevCluster {
    pub(crate) fn start(arguments: &[&str], environment: &[(&str, &str)]) -> Self {
        let process =
            TestProcess::spawn_and_read_addresses(dev_command(arguments).envs(environment.iter().copied()), None)
                .unwrap();
        Self { addresses_by_kind: process.announcement.clone(), process, extra_processes: Vec::new() }
    }

    /// Starts a backup process and a desk. [`Self::addresses_of`] returns their addresses for `"backups"` and
    /// `"desks"`.
    pub(crate) fn with_backups_and_desk(mut self) -> Self {
        for (list, arguments) in [("backups", &["backups", "run", "repository"][..]), ("desks", &["desk"])] {
            let (directory, address) = (TempDir::new().unwrap(), reserve_free_addresses(1)[0].to_string());
            let mut command = Command::new(env!("CARGO_BIN_EXE_seriatim"));
            command.args(arguments).args([
                "--http-listen",
                &address,
                "--endpoint",
                &self.addresses_of("endpoints").join(","),
            ]);
            let log = directory.path().join("log");
            let process = TestProcess::spawn(command.current_dir(&directory), &log, Some(address.clone()));
            self.extra_processes.push((process.block_until_ready().unwrap(), directory));
            self.addresses_by_kind[list] = json!([address]);
        }
        self
    }

    /// The addresses of all processes of one kind.
    pub(crate) fn addresses_of(&self, name: &str) -> Vec<String> {
        let list = self.addresses_by_kind[name].as_array().unwrap();
        list.iter().map(|address| address.as_str().unwrap().to_owned()).collect()
    }

    /// Stops the cluster with Ctrl-C. `seriatim dev` verifies every attestation before it exits.
    pub(crate) fn stop(self) {
        assert!(self.process.interrupt());
    }
}

/// Sends a GET request that must return status 200.
pub(crate) fn get(address: &str, path: &str) -> Option<String> {
    let (status, body) = get_with_status(address, path).ok()?;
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
