//! Reads tables of trades from CSV files and workbook sheets.

mod rows;
mod words;
mod columns;
mod unmapped_columns;
mod layout;
mod kinds;
mod cells;
mod status;
mod instant;
mod amounts;
mod units;
mod meaning;
mod survey;
mod totals;
mod titles;
mod duplicate_rows;
mod figures;
mod facts;
mod later_dates;
mod bonds;
mod ambiguity;
mod audit;
mod examine;
mod results;
mod plain;

pub use columns::ColumnMeaning;
pub(crate) use examine::{normalised_headings, review_csv, review_workbook};
pub(crate) use layout::TableLayout;
pub use plain::read_plain_table;
pub(crate) use results::escape_formulas;
pub(crate) use rows::TableReader;
pub(crate) use status::is_blocking_remark;
pub(crate) use words::normalised_key;
