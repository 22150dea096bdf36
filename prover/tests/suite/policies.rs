//! Tests that the replay and the solver each enforce signing policies exactly as the real ledger does.

mod controls;
mod harness;
mod random;
mod rules;
mod starts;
