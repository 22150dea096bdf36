//! Tests the checks: each finds its own kind of error in a history that was correct before.

mod recorded_run;

mod order;
mod partial;
mod linearizability;
mod agreement;
mod export;
mod sdk;
