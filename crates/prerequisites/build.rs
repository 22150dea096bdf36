//! Checks that the build's system dependencies are installed, and locates libz3.

use std::env;
use std::path::Path;
use std::process::Command;

const LIBRARY_PATH_VARIABLE: &str = "Z3_LIBRARY_PATH_OVERRIDE";
/// The oldest libz3 version that the bindings accept. Must match the version in `scripts/prepare.sh`.
const Z3_VERSION_MIN: &str = "4.13.3";

/// Runs a command and returns its trimmed standard output, or `None` if the command fails.
fn command_output(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns the library directory of the Python package `z3-solver`, if it is installed.
fn python_z3_directory() -> Option<String> {
    let directory =
        "import importlib.util as i, os; print(os.path.join(os.path.dirname(i.find_spec('z3').origin), 'lib'))";
    command_output("python3", &["-c", directory]).filter(|directory| Path::new(directory).join("libz3.so").exists())
}

/// Returns whether the linker can find libz3 without the help of pkg-config.
fn can_link_z3() -> bool {
    command_output("cc", &["-shared", "-o", "/dev/null", "-Wl,--no-as-needed", "-lz3"]).is_some()
}

/// Returns the directory of libz3, or `None` if the linker finds the library by default. The error contains
/// installation advice.
fn z3_directory() -> Result<Option<String>, String> {
    if let Some(configured) = read_and_watch_env_var(LIBRARY_PATH_VARIABLE) {
        return Ok(Some(configured));
    }
    if command_output("pkg-config", &["--atleast-version", Z3_VERSION_MIN, "z3"]).is_some() {
        return Ok(None);
    }
    let found = match (python_z3_directory(), command_output("pkg-config", &["--modversion", "z3"])) {
        (Some(directory), _) => return Ok(Some(directory)),
        (None, Some(older)) => format!("the system has {older}"),
        (None, None) if can_link_z3() => return Ok(None),
        (None, None) => "there is none".to_owned(),
    };
    Err(format!(
        "libz3 {Z3_VERSION_MIN} or newer is needed, and {found}. Install libz3-dev where the system has that version \
         (Debian 13, Ubuntu 25.04), or run: pip install z3-solver. If it is elsewhere, set {LIBRARY_PATH_VARIABLE} to its directory"
    ))
}

fn read_and_watch_env_var(name: &str) -> Option<String> {
    println!("cargo:rerun-if-env-changed={name}");
    env::var(name).ok()
}

fn is_installed(program: &str) -> bool {
    command_output(program, &["--version"]).is_some()
}

/// Returns whether libclang may be installed. The result is `false` only if libclang is certainly missing, because
/// bindgen searches many locations and this function checks only those used on Debian.
fn may_have_libclang() -> bool {
    let is_libclang = |line: &str| line.contains("libclang") && !line.contains("libclang-cpp");
    read_and_watch_env_var("LIBCLANG_PATH").is_some()
        || is_installed("llvm-config")
        || !Path::new("/etc/debian_version").exists()
        || command_output("/sbin/ldconfig", &["-p"]).is_none_or(|libraries| libraries.lines().any(is_libclang))
}

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let report_missing = |dependency, package| {
        println!("cargo::error={dependency} is missing. On Debian or Ubuntu: apt-get install {package}")
    };
    let has_cxx_variable = env::vars_os().any(|(name, _)| name.to_string_lossy().split('_').any(|word| word == "CXX"));
    if cfg!(feature = "rocksdb")
        && read_and_watch_env_var("ROCKSDB_LIB_DIR").is_none()
        && !has_cxx_variable
        && !is_installed("c++")
    {
        report_missing("a C++ compiler (or CXX, to name one)", "g++");
    }
    if cfg!(feature = "rocksdb") && !may_have_libclang() {
        report_missing("libclang (or set LIBCLANG_PATH to its directory)", "clang libclang-dev");
    }
    if cfg!(feature = "jemalloc") && read_and_watch_env_var("JEMALLOC_OVERRIDE").is_none() && !is_installed("make") {
        report_missing("make", "make");
    }
    match if cfg!(feature = "z3") { z3_directory() } else { Ok(None) } {
        Ok(Some(directory)) => println!("cargo:rustc-env=SERIATIM_Z3_DIRECTORY={directory}"),
        Ok(None) => {}
        Err(advice) => println!("cargo::error={advice}"),
    }
}
