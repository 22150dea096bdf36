//! The client's connection layer: calls to nodes with deadlines, retries and failover, and signing according to a
//! party's signing policy.

pub(crate) mod api;
pub(crate) mod route;
pub(crate) mod grpc;
pub(crate) mod retry;
pub(crate) mod endpoint_table;
pub(crate) mod lookups;
pub(crate) mod signer;
pub(crate) mod policy;
pub(crate) mod client;
pub(crate) mod rebuild;
pub(crate) mod access;
pub(crate) mod submitter;
pub mod party_file;
pub mod holdings;
pub mod continuity;
pub mod archive;
