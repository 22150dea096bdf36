//! A fixture that starts `seriatim` processes of any role in a shared temporary directory.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

use serde_json::Value;
use tempfile::TempDir;
use test_cluster::addresses::reserve_free_addresses;
use test_cluster::cluster::LONG_ELECTION_TIMEOUT;

use super::clients::eventually;
use crate::fixtures::http::{Request, Response, http_get};
use crate::fixtures::process::TestProcess;

pub(super) struct TestDeployment(TempDir);

/// A process that serves HTTP, which is killed on drop.
pub(super) struct Server {
    pub(super) process: TestProcess,
}

impl TestDeployment {
    pub(super) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Builds a command that runs the shell script `setup` and then executes `seriatim` in the same process.
    pub(super) fn command(&self, setup: &str, arguments: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("{setup}\nexec \"$0\" {arguments}"), env!("CARGO_BIN_EXE_seriatim")]);
        command.current_dir(&self.0).envs([LONG_ELECTION_TIMEOUT]);
        command
    }

    pub(super) fn run(&self, arguments: &str) -> Output {
        self.command("", arguments).output().unwrap()
    }

    pub(super) fn spawn(&self, arguments: &str) -> Server {
        self.spawn_with_setup("", arguments)
    }

    pub(super) fn spawn_with_setup(&self, setup: &str, arguments: &str) -> Server {
        let http = reserve_free_addresses(1)[0].to_string();
        let log = self.path(&format!("{http}.log"));
        let mut command = self.command(setup, &format!("{arguments} --http-listen {http}"));
        Server { process: TestProcess::spawn(&mut command, &log, Some(http)) }
    }

    /// Starts a cluster, and returns its ready nodes and their gRPC addresses. The shell script `setup` runs before
    /// each node, with the node id in `$id`.
    pub(super) fn cluster<const N: usize>(&self, setup: &str) -> ([Server; N], Vec<String>) {
        let addresses: Vec<String> = reserve_free_addresses(N).iter().map(ToString::to_string).collect();
        let members =
            (1..).zip(&addresses).map(|(id, address)| format!("{id}={address}")).collect::<Vec<_>>().join(",");
        let nodes = std::array::from_fn(|index| {
            let node = format!("node --initialize --id $id --members {members} --listen {}", addresses[index]);
            self.spawn_with_setup(&format!("id={}\n{setup}", index + 1), &node)
        });
        (nodes.map(Server::block_until_ready), addresses)
    }

    /// Reads the administrator token of the desk that uses the default data directory.
    pub(super) fn desk_admin_token(&self) -> String {
        fs::read_to_string(self.path("data/desk/admin.token")).unwrap().trim().to_owned()
    }
}

impl Server {
    pub(super) fn block_until_ready(self) -> Self {
        Self { process: self.process.block_until_ready().unwrap() }
    }

    /// Sends a GET request, and returns the response's body if the status is 200.
    pub(super) fn get(&self, path: &str) -> Option<String> {
        http_get(self.process.http_address(), path).map(|body| String::from_utf8(body).unwrap())
    }

    /// Sends a request such as `GET /v1/events`.
    pub(super) fn send(&self, request: &str, token: &str, body: &str) -> Response {
        Request::new(self.process.http_address(), request).bearer_auth(token).body(body).send_blocking().unwrap()
    }

    pub(super) fn has_health_condition(&self, name: &str) -> bool {
        self.get("/health/conditions").is_some_and(|body| {
            let report: Value = serde_json::from_str(&body).unwrap();
            report["conditions"].as_array().unwrap().iter().any(|condition| condition["name"] == name)
        })
    }

    /// Waits until a health condition fails the readiness probe and appears in the metrics and the log. Asserts that
    /// the liveness and startup probes still pass.
    pub(super) async fn wait_until_not_ready(&self, condition: &str) {
        let sample = format!("seriatim_health_condition{{condition=\"{condition}\",effect=\"not_ready\"}} 1");
        eventually(|| async {
            let is_reported = self.has_health_condition(condition) && self.get("/metrics")?.contains(&sample);
            (is_reported && self.process.log().contains(condition) && self.get("/health/ready").is_none()).then_some(())
        })
        .await;
        assert!(self.get("/health/live").is_some() && self.get("/health/startup").is_some());
    }

    /// Waits until the process has started, and stops it gracefully.
    pub(super) async fn stop(self) {
        eventually(|| async { self.get("/health/startup") }).await;
        self.process.stop().await;
    }
}
