//! The `seriatim-lab` binary, which `seriatim` starts to run test harness commands.

use std::process::ExitCode;

use tikv_jemallocator::Jemalloc;

/// Uses jemalloc as the global allocator, to match the `seriatim` binary.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

fn main() -> ExitCode {
    seriatim_lab::main()
}
