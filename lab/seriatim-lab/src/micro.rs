//! Single-core microbenchmarks for each step of transaction processing: encoding, stateless validation, applying, the
//! Merkle log, the digest, and writing a replica's changes to its store. Also measures proving, in several modes.
//!
//! Criterion keeps the results in a directory and compares the next run with them.
//!
//! Clusters, the network and Raft are not measured here. The `bench` crate measures them end to end.

mod market;
mod pure;
mod stored;
mod prove;

use std::path::Path;
use std::time::Duration;

use criterion::Criterion;

pub use prove::{ProveCase, ProveOptions, block_graph, prove};

/// Number of samples per measurement.
const SAMPLES_PER_MEASUREMENT: usize = 30;

/// Runs the microbenchmarks whose names match the regular expression `filter`, or all of them if it is `None`. Each
/// takes about `duration`. The results are saved in `directory`.
///
/// # Panics
/// If the filter is not a regular expression, or a temporary directory cannot be created.
pub fn run(filter: Option<&str>, duration: Duration, directory: &Path) {
    let mut criterion = Criterion::default()
        .output_directory(directory)
        .without_plots()
        .sample_size(SAMPLES_PER_MEASUREMENT)
        .warm_up_time(duration / 4)
        .measurement_time(duration);
    if let Some(filter) = filter {
        criterion = criterion.with_filter(filter);
    }
    pure::measure(&mut criterion);
    stored::measure(&mut criterion);
}
