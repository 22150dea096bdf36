//! A fixture that runs a single-node cluster as a child process.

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
    pub(crate) grpc_address: String,
    pub(crate) http_address: String,
}

impl NodeProcess {
    /// Starts node `id` of a single-node cluster with the data in `directory`, and waits until it is ready or exits.
    pub(crate) fn start(directory: &Path, id: u64) -> Result<Self, ProcessExit> {
        Self::start_for_ledger(directory, id, "test", "127.0.0.1:0")
    }

    /// Starts a single-node cluster with the given ledger name and listen address, and waits until the node is ready or
    /// exits.
    pub(crate) fn start_for_ledger(directory: &Path, id: u64, ledger: &str, listen: &str) -> Result<Self, ProcessExit> {
        let node = Self::spawn(directory, id, ledger, listen)?;
        Ok(Self { process: node.process.block_until_ready()?, ..node })
    }

    /// Spawns a node without waiting for it to become ready.
    pub(crate) fn spawn(directory: &Path, id: u64, ledger: &str, listen: &str) -> Result<Self, ProcessExit> {
        // Write the log outside the data directory, because tests may fill that directory's disk.
        let log = NamedTempFile::new().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_seriatim"));
        command
            .args(["node", "--attached", "--ready-json", "--initialize", "--cluster", ledger])
            .args(["--listen", listen, "--http-listen", "127.0.0.1:0"])
            .args(["--id", &id.to_string(), "--data-dir", directory.to_str().unwrap()]);
        let process = TestProcess::spawn_and_read_addresses(&mut command, Some(log.path()))?;
        let grpc_address = process.announcement["grpc"].as_str().unwrap().to_owned();
        Ok(Self { grpc_address, http_address: process.http_address().to_owned(), process, _log: log })
    }

    pub(crate) fn client(&self) -> Client {
        connect([&self.grpc_address])
    }

    /// Returns the node's resident memory in bytes. The source is `VmRSS` in proc(5), which is reported in KiB.
    pub(crate) fn resident_bytes(&self) -> u64 {
        self.process.procfs().status().unwrap().vmrss.unwrap() * 1_024
    }

    /// Stops the node gracefully.
    pub(crate) fn stop(self) {
        self.process.stop_attached();
    }
}
