//! The `seriatim-lab` binary, which `seriatim` starts to run test harness commands.

use std::process::ExitCode;

use tikv_jemallocator::Jemalloc;

/// The same allocator as that of `seriatim`.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

fn main() -> ExitCode {
    seriatim_lab::main()
}
