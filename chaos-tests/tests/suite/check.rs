//! Tests the history checkers. Each checker must detect errors that are injected into an otherwise correct history.

mod recorded_run;

mod order;
mod partial;
mod linearizability;
mod agreement;
mod export;
mod sdk;
