//! A node: everything that one member of the cluster runs, with its servers.
//!
//! [`replica`] assembles the parts from their dependencies and knows neither gRPC nor HTTP, so the simulator runs the same code.
//! The servers, the configuration and the command line are built around it.
//!
//! Deliberately absent: the rules of the ledger (crate `ledger`) and the consensus protocol (crate `sequencer`).

pub mod transaction_metrics;
pub mod state_machine;
mod message_prefix;
pub mod handshake;
pub mod peers;
pub mod round_trips;
pub mod connectivity;
pub mod clocks;
pub mod gateway;
pub mod heads;
mod state_transfer;
pub mod integrity;
pub mod restore_guard;
mod leadership;
mod peer_request;
pub mod replica;
mod access;
pub mod network;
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

pub use state_transfer::GOVERNED_QUERY;
