//! End-to-end tests of the test harness's commands.

use testing::skipped;

mod binary;
mod bench;
mod chaos;
mod check;
mod drivers;
mod help;
mod verdicts;
