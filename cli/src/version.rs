//! The version string that `--version` prints.

use std::sync::LazyLock;

use ledger::protocol::Protocol;

/// The release, the commit, the newest protocol, and whether this is the quick build.
#[must_use]
pub fn version() -> &'static str {
    static VERSION: LazyLock<String> = LazyLock::new(|| {
        let (release, commit) = (env!("CARGO_PKG_VERSION"), env!("SERIATIM_COMMIT"));
        let build = if bench::IS_QUICK_BUILD { ", quick build" } else { "" };
        format!("{release} (commit {commit}, protocol {}{build})", Protocol::NEWEST)
    });
    &VERSION
}
