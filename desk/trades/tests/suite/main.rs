//! In-memory tests that read realistic trade files and write their responses.
#![expect(clippy::unwrap_used, reason = "tests")]

mod reading;

mod forms;
mod values;
mod columns;
mod ambiguity;
mod titles;
mod encodings;
mod workbooks;
mod formats;
mod iso;
mod schema;
mod responses;
mod statements;
mod memory;
mod wide;
