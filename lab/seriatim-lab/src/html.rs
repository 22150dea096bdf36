//! Renders benchmark reports as HTML pages, in the same style as the `bench` crate.

mod prove;
mod scale;
mod strategies;

pub use prove::{
    COLUMNS as PROVE_COLUMNS, cells as prove_cells, memory_growth as prove_memory_growth, render_prove_report,
};
pub use scale::{COLUMNS as SCALE_COLUMNS, cells as scale_cells, render_scale_report};
pub use strategies::{STRATEGY_COLUMNS, render_strategies_report, row_cells};
