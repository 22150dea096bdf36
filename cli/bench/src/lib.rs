//! The load generator: settlements between many parties, an audit of the end state based on what every node itself reports,
//! and one report format for all of it. Users measure their own clusters with it, and `seriatim demo` shows a cluster at work.
//!
//! Everything goes through the client SDK, to a cluster that is already running.
//!
//! Deliberately absent: starting clusters (crate `seriatim`), comparisons and models (crate `seriatim-lab`), and any
//! knowledge of how a node works inside.

pub mod report;
pub mod meter;
pub mod processes;
pub mod sustained;
pub mod stages;
pub mod party;
pub mod signers;
pub mod schedule;
pub mod pool;
pub mod trade;
pub mod preload;
pub mod load;
pub mod html;
pub mod audit;
pub mod proofs;

/// Whether this is the build of `./demo` and `./test`: hardly optimised, and with debug assertions.
pub const IS_QUICK_BUILD: bool = cfg!(debug_assertions);
/// Stands beside every figure of the quick build.
pub const QUICK_BUILD_NOTE: &str =
    "This is the quick build, which is slower than a release build. For benchmarks, use `scripts/build-optimised`.";
