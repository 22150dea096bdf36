//! The laboratory's commands as users type them.

use testing::skipped;

mod program;
mod bench;
mod chaos;
mod check;
mod drivers;
mod help;
