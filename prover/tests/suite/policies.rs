//! Signing policies: the replay and the solver each accept what the real ledger does, and refute what it refuses.

mod harness;
mod random;
mod rules;
mod starts;
