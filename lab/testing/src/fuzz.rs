//! Fuzz targets, which check properties that must hold for arbitrary input bytes. Both libFuzzer (`lab/fuzz`) and
//! property tests run them.

pub mod ledger;
pub mod checker;
