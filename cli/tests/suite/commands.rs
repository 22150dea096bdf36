//! Tests of the command line against nodes that run in the test process.

use test_cluster::{cluster as support, provers};

mod amounts;
mod basics;
mod getting_started;
mod help;
mod hsm;
mod interrupts;
mod issuers;
mod languages;
mod released;
mod service;
mod settling_files;
mod readme;
mod references;
mod privacy;
mod proofs;
mod secured;
mod admission;
mod startup;
mod support_bundle;
mod swaps;
mod verdicts;
mod wallet_keys;
mod shell_safety;
mod watch;
