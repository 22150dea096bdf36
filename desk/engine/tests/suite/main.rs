//! Tests of the engine's disk and network access. The engine's behaviour is tested through the API, in the `desk`
//! crate.
#![expect(clippy::unwrap_used, reason = "tests")]

mod journal_file;
mod seams_only;
mod round_trips;
