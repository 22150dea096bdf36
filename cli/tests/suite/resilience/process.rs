//! A node process that forms a cluster of its own.

use std::fs;
use std::path::Path;
use std::process::{Command, ExitStatus};

use client::Client;
use seams::process::ChildProcess;
use serde_json::Value;
use tempfile::NamedTempFile;
use test_cluster::clients::connect;

use crate::probes::wait_until_ready;

/// A running node process, which is killed on drop.
pub(crate) struct NodeProcess {
    child: ChildProcess,
    log: NamedTempFile,
    pub(crate) grpc: String,
    pub(crate) http: String,
}

/// The exit status and log of a node process that has exited.
#[derive(Debug)]
pub(crate) struct NodeExit {
    pub(crate) status: ExitStatus,
    /// The node's complete log output.
    pub(crate) errors: String,
}

impl NodeProcess {
    /// Starts node `id` of a single-node cluster with the data in `directory`, and waits until it is ready or exits.
    pub(crate) fn start(directory: &Path, id: u64) -> Result<Self, NodeExit> {
        Self::start_for_ledger(directory, id, "test", "127.0.0.1:0")
    }

    /// Like [`Self::start`], but with the given ledger name and listen address.
    pub(crate) fn start_for_ledger(directory: &Path, id: u64, ledger: &str, listen: &str) -> Result<Self, NodeExit> {
        let mut node = Self::spawn(directory, id, ledger, listen)?;
        wait_until_ready(&mut node.child, &node.http).map_err(|status| NodeExit { status, errors: node.log() })?;
        Ok(node)
    }

    /// Spawns a node without waiting for it to become ready.
    pub(crate) fn spawn(directory: &Path, id: u64, ledger: &str, listen: &str) -> Result<Self, NodeExit> {
        // the log is elsewhere, because the data's disk may be full
        let log = NamedTempFile::new().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_seriatim"));
        command
            .args(["node", "--attached", "--ready-json", "--initialize", "--cluster", ledger])
            .args(["--listen", listen, "--http-listen", "127.0.0.1:0"])
            .args(["--id", &id.to_string(), "--data-dir", directory.to_str().unwrap()])
            .stderr(log.reopen().unwrap());
        let (child, line) = ChildProcess::announced(&mut command).unwrap();
        let Ok(ready) = serde_json::from_str::<Value>(&line) else {
            return Err(NodeExit { status: child.wait().unwrap(), errors: fs::read_to_string(log.path()).unwrap() });
        };
        let address = |name: &str| ready[name].as_str().unwrap().to_owned();
        Ok(Self { grpc: address("grpc"), http: address("http"), child, log })
    }

    pub(crate) fn client(&self) -> Client {
        connect([&self.grpc])
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.log.path()).unwrap()
    }

    /// The current resident memory in bytes (VmRSS of proc(5), in units of 1,024 bytes).
    pub(crate) fn resident_bytes(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1_024
    }

    /// The exit status and the log, if the process has exited.
    pub(crate) fn try_exit(&mut self) -> Option<NodeExit> {
        let status = self.child.exit_status()?;
        Some(NodeExit { status, errors: fs::read_to_string(self.log.path()).unwrap() })
    }

    /// Stops the node gracefully.
    pub(crate) fn stop(self) {
        let status = self.child.wait().unwrap();
        assert!(status.success(), "{status}: {}", fs::read_to_string(self.log.path()).unwrap());
    }
}
