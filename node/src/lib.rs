//! A node: everything that one member of the cluster runs, with its servers.
//!
//! [`replica`] assembles the node's components and depends on neither gRPC nor HTTP, so the simulator runs the same
//! code. The servers, the configuration and the command line are built around the replica.
//!
//! Deliberately absent: the rules of the ledger (crate `ledger`) and the consensus protocol (crate `sequencer`).

pub mod transaction_metrics;
pub mod state_machine;
mod message_prefix;
pub mod handshake;
pub mod peers;
pub mod round_trips;
pub mod clocks;
pub mod disk_reserve;
pub mod gateway;
pub mod heads;
pub mod restore_guard;
mod stop_reason;
mod replica_options;
pub mod connectivity;
mod state_transfer;
mod leadership;
pub mod integrity;
mod peer_request;
mod access;
pub mod network;
pub mod replica;
pub mod api;
pub mod message_limits;
pub mod grpc;
pub mod metrics;
pub mod http;
pub mod limits;
pub mod config;
mod data_dir;
pub mod roles;
pub mod backup;

pub use state_transfer::GOVERNANCE_QUERY_MESSAGE;
