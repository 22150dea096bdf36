//! Tests of the verdicts on receipt and proof files, and of tamper detection in those files.

mod log;
mod policies;
mod vectors;
mod expectations;
mod python;
