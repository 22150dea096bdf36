//! A node process that forms a cluster of its own.

use std::path::Path;
use std::process::Command;

use client::Client;
use tempfile::NamedTempFile;
use test_cluster::clients::connect;

use crate::fixtures::process::{ProcessExit, TestProcess};

/// A running node process, which is killed on drop.
pub(crate) struct NodeProcess {
    pub(crate) process: TestProcess,
    _log: NamedTempFile,
    pub(crate) grpc: String,
    pub(crate) http: String,
}

impl NodeProcess {
    /// Starts node `id` of a single-node cluster with the data in `directory`, and waits until it is ready or exits.
    pub(crate) fn start(directory: &Path, id: u64) -> Result<Self, ProcessExit> {
        Self::start_for_ledger(directory, id, "test", "127.0.0.1:0")
    }

    /// Like [`Self::start`], but with the given ledger name and listen address.
    pub(crate) fn start_for_ledger(directory: &Path, id: u64, ledger: &str, listen: &str) -> Result<Self, ProcessExit> {
        let node = Self::spawn(directory, id, ledger, listen)?;
        Ok(Self { process: node.process.ready_blocking()?, ..node })
    }

    /// Spawns a node without waiting for it to become ready.
    pub(crate) fn spawn(directory: &Path, id: u64, ledger: &str, listen: &str) -> Result<Self, ProcessExit> {
        // the log is elsewhere, because the data's disk may be full
        let log = NamedTempFile::new().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_seriatim"));
        command
            .args(["node", "--attached", "--ready-json", "--initialize", "--cluster", ledger])
            .args(["--listen", listen, "--http-listen", "127.0.0.1:0"])
            .args(["--id", &id.to_string(), "--data-dir", directory.to_str().unwrap()]);
        let process = TestProcess::announced(&mut command, Some(log.path()))?;
        let grpc = process.announcement["grpc"].as_str().unwrap().to_owned();
        Ok(Self { grpc, http: process.http().to_owned(), process, _log: log })
    }

    pub(crate) fn client(&self) -> Client {
        connect([&self.grpc])
    }

    /// The current resident memory in bytes (VmRSS of proc(5), in units of 1,024 bytes).
    pub(crate) fn resident_bytes(&self) -> u64 {
        self.process.procfs().status().unwrap().vmrss.unwrap() * 1_024
    }

    /// Stops the node gracefully.
    pub(crate) fn stop(self) {
        self.process.stop_attached();
    }
}
