//! Stateless validation, parallelised across CPU cores and across machines.
//!
//! Input: the bytes of a bundle. Output: a verdict for every transaction, with the reason of each rejection, and
//! certificates, which are validators' signatures over the verdicts. [`check`] computes verdicts, [`service`] is a
//! validator as a server, [`pool`] obtains the required number of agreeing certificates for a gateway, and
//! [`announce`] makes validators known to pools.
//!
//! Invariant: verdicts depend only on the bundle, not on the number of threads or machines. So two honest validators
//! never disagree, and a validator that contradicts a node's own check is wrong.
//!
//! Deliberately absent: storage, consensus, and the rules themselves (crate `ledger`).

pub mod check;
mod policy_work;
pub mod message;
pub mod service;
pub mod announce;
pub mod pool;

pub use announce::{AnnounceStatus, Announcer};
pub use check::{BundleVerdicts, ParallelCompute, validate_bundle};
pub use message::BundleFormat;
pub use policy_work::PolicyValidationCost;
pub use pool::{
    CertificateAvailability, CertifiedBundle, PoolCapacity, PoolFault, PoolMetrics, PoolOptions, ValidatorPool,
    ValidatorState, ValidatorStatus,
};
pub use service::{ServiceOptions, ValidatorService, ValidatorServiceMetrics};
