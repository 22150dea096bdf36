//! End-to-end tests of the test harness's commands.

use testing::skipped;

mod program;
mod bench;
mod chaos;
mod check;
mod drivers;
mod help;
