//! The load generator. It runs settlements between many parties, audits the final state that each node reports, and
//! writes the results in one report format. Users benchmark their own clusters with it, and `seriatim demo` uses it to
//! show a cluster under load.
//!
//! All requests go through the client SDK to a cluster that is already running.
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

/// Whether this is the lightly optimised build with debug assertions that `./demo` and `./test` use.
pub const IS_DEBUG_BUILD: bool = cfg!(debug_assertions);
/// The warning that is shown with measurements from a lightly optimised build, which is slower than a release build.
pub const DEBUG_BUILD_WARNING: &str =
    "This is the quick build, which is slower than a release build. For benchmarks, use `scripts/build-optimised`.";
