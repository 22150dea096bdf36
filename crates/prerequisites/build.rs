//! Checks that the build's system dependencies are installed, and locates libz3.

use std::env;
use std::path::Path;
use std::process::Command;

const LIBRARY_PATH_VARIABLE: &str = "Z3_LIBRARY_PATH_OVERRIDE";
/// The oldest libz3 version that the bindings accept. Must match the version in `scripts/prepare.sh`.
const Z3_VERSION_MIN: &str = "4.13.3";

/// The output of a program, or `None` if it fails.
fn printed_by(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns the library directory of the Python package `z3-solver`, if it is installed.
fn of_python() -> Option<String> {
    let folder =
        "import importlib.util as i, os; print(os.path.join(os.path.dirname(i.find_spec('z3').origin), 'lib'))";
    printed_by("python3", &["-c", folder]).filter(|folder| Path::new(folder).join("libz3.so").exists())
}

/// Returns whether the linker can find libz3 without the help of pkg-config.
fn is_linked() -> bool {
    printed_by("cc", &["-shared", "-o", "/dev/null", "-Wl,--no-as-needed", "-lz3"]).is_some()
}

/// Returns the directory of libz3, or `None` if the linker finds the library by default. The error contains
/// installation advice.
fn z3_folder() -> Result<Option<String>, String> {
    if let Some(named) = setting(LIBRARY_PATH_VARIABLE) {
        return Ok(Some(named));
    }
    if printed_by("pkg-config", &["--atleast-version", Z3_VERSION_MIN, "z3"]).is_some() {
        return Ok(None);
    }
    let found = match (of_python(), printed_by("pkg-config", &["--modversion", "z3"])) {
        (Some(folder), _) => return Ok(Some(folder)),
        (None, Some(older)) => format!("the system has {older}"),
        (None, None) if is_linked() => return Ok(None),
        (None, None) => "there is none".to_owned(),
    };
    Err(format!(
        "libz3 {Z3_VERSION_MIN} or newer is needed, and {found}. Install libz3-dev where the system has that version \
         (Debian 13, Ubuntu 25.04), or run: pip install z3-solver. If it is elsewhere, set {LIBRARY_PATH_VARIABLE} to its directory"
    ))
}

fn setting(name: &str) -> Option<String> {
    println!("cargo:rerun-if-env-changed={name}");
    env::var(name).ok()
}

fn runs(program: &str) -> bool {
    printed_by(program, &["--version"]).is_some()
}

/// Returns `false` only if libclang is certainly missing. bindgen searches many locations, and this function knows only
/// Debian's.
fn may_have_libclang() -> bool {
    let is_libclang = |line: &str| line.contains("libclang") && !line.contains("libclang-cpp");
    setting("LIBCLANG_PATH").is_some()
        || runs("llvm-config")
        || !Path::new("/etc/debian_version").exists()
        || printed_by("/sbin/ldconfig", &["-p"]).is_none_or(|libraries| libraries.lines().any(is_libclang))
}

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let missing =
        |what, package| println!("cargo::error={what} is missing. On Debian or Ubuntu: apt-get install {package}");
    let names_compiler = env::vars_os().any(|(name, _)| name.to_string_lossy().split('_').any(|word| word == "CXX"));
    if cfg!(feature = "rocksdb") && setting("ROCKSDB_LIB_DIR").is_none() && !names_compiler && !runs("c++") {
        missing("a C++ compiler (or CXX, to name one)", "g++");
    }
    if cfg!(feature = "rocksdb") && !may_have_libclang() {
        missing("libclang (or set LIBCLANG_PATH to its directory)", "clang libclang-dev");
    }
    if cfg!(feature = "jemalloc") && setting("JEMALLOC_OVERRIDE").is_none() && !runs("make") {
        missing("make", "make");
    }
    match if cfg!(feature = "z3") { z3_folder() } else { Ok(None) } {
        Ok(Some(folder)) => println!("cargo:rustc-env=SERIATIM_Z3_FOLDER={folder}"),
        Ok(None) => {}
        Err(advice) => println!("cargo::error={advice}"),
    }
}
