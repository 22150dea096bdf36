//! Integration tests that run several nodes in one process, with real disks and connections.
#![expect(clippy::unwrap_used, reason = "tests")]

use test_cluster::{addresses, cluster as support, provers};

mod network;
mod cluster;
mod failover;
mod updates;
mod observed_heads;
mod http;
mod bad_input;
mod any_bytes;
mod admin;
mod governors;
mod state_transfer;
mod pruning;
mod privacy;
mod policies;
mod proofs;
mod proving;
mod signatures;
mod substituted_keys;
mod joining;
mod moving;
mod advertised;
mod unknown_peers;
mod proposals;
mod upgrade;
mod relaying;
mod roles;
mod rates;
mod backups;
