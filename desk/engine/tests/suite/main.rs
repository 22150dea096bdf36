//! The engine behind its seams. What it does is tested through the API, in the crate `desk`.
#![expect(clippy::unwrap_used, reason = "tests")]

mod journal_file;
mod seams_only;
mod round_trips;
