//! The version string that `--version` prints.

use std::sync::LazyLock;

use ledger::protocol::Protocol;

/// Returns the version string: the release number, Git commit and newest protocol version. Debug builds are labelled
/// "quick build".
#[must_use]
pub fn version() -> &'static str {
    static VERSION: LazyLock<String> = LazyLock::new(|| {
        let (release, commit) = (env!("CARGO_PKG_VERSION"), env!("SERIATIM_COMMIT"));
        let build = if bench::IS_DEBUG_BUILD { ", quick build" } else { "" };
        format!("{release} (commit {commit}, protocol {}{build})", Protocol::NEWEST)
    });
    &VERSION
}
