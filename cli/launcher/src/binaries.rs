//! Locates the `seriatim` binary and the test harness binary, `seriatim-lab`.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};

/// The file name of the test harness binary.
pub const HARNESS_BINARY: &str = "seriatim-lab";
/// The file name of the main binary.
pub const SERIATIM_BINARY: &str = "seriatim";
/// The environment variable that names the `seriatim` binary under test. It defaults to the binary that started the
/// test harness.
pub const SERIATIM_BINARY_VARIABLE: &str = "SERIATIM_PROGRAM";

/// Finds a binary in the current executable's directory or on the `PATH`.
#[must_use]
pub fn find_binary(name: &str) -> Option<PathBuf> {
    let executable = env::current_exe().ok().and_then(|executable| executable.canonicalize().ok());
    let executable_directory = executable.as_deref().and_then(Path::parent).map(Path::to_owned);
    let on_path = env::var_os("PATH");
    let on_path = on_path.iter().flat_map(|directories: &OsString| env::split_paths(directories));
    executable_directory.into_iter().chain(on_path).map(|directory| directory.join(name)).find(|file| file.is_file())
}

/// Returns the path of the binary that runs the processes of a local cluster.
///
/// # Errors
/// If this process is the test harness and cannot find the `seriatim` binary.
pub fn seriatim_binary_path() -> io::Result<PathBuf> {
    let executable = env::current_exe()?;
    if executable.file_name() != Some(OsStr::new(HARNESS_BINARY)) {
        return Ok(executable);
    }
    let configured_path = env::var_os(SERIATIM_BINARY_VARIABLE).map(PathBuf::from);
    let missing = || {
        io::Error::other(format!(
            "{SERIATIM_BINARY} was not found in the same directory as {HARNESS_BINARY} or on the PATH"
        ))
    };
    configured_path.or_else(|| find_binary(SERIATIM_BINARY)).ok_or_else(missing)
}
