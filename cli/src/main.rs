//! The entry point of the `seriatim` binary.

use std::process::ExitCode;

use tikv_jemallocator::Jemalloc;

/// The global allocator, jemalloc, which RocksDB also uses.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

const _: () =
    assert!(!injected_bugs::IS_BUG_INJECTION_ENABLED, "bugs can be injected in this build: it is for tests only");

fn main() -> ExitCode {
    seriatim::main()
}
