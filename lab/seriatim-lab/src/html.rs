//! Renders benchmark reports as HTML pages, in the same style as the `bench` crate.

mod prove;
mod strategies;

pub use prove::{
    COLUMNS as PROVE_COLUMNS, cells as prove_cells, memory_growth as prove_memory_growth, render_prove_report,
};
pub use strategies::{STRATEGY_COLUMNS, render_strategies_report, row_cells};
