//! Checks the RocksDB library that `scripts/setup` has cached, and replaces it with an optimised one in release builds.
//!
//! Cargo's configuration names one library for all profiles. This script is here because only a direct dependent of
//! `librocksdb-sys` is told that crate's version.

use std::env;
use std::io;
use std::path::Path;
use std::process::Command;

/// The directory of the unoptimised library, as `scripts/prepare.sh` names it: `rocksdb-VERSION-KEY-O0`.
const UNOPTIMISED: &str = "-O0";

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn check_cached(directory: &str) -> Result<(), String> {
    if !Path::new(directory).join("librocksdb.a").exists() {
        return Err(format!("{directory} has no RocksDB library. Run scripts/setup"));
    }
    let bindings = env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR").unwrap_or_default();
    match file_name(&bindings).strip_prefix("librocksdb-sys-") {
        Some(version) if !file_name(directory).starts_with(&format!("rocksdb-{version}-")) => {
            Err(format!("{directory} was not built for librocksdb-sys {version}. Run scripts/setup"))
        }
        _ => Ok(()),
    }
}

fn link_optimised(directory: &str) -> Result<(), String> {
    let library = Path::new(directory).join("librocksdb.a");
    let compile = || Command::new("../../scripts/rocksdb.sh").arg(directory).stdout(io::stderr()).status();
    if !library.exists() && !compile().is_ok_and(|status| status.success()) {
        return Err("the optimised RocksDB cannot be compiled. To see why, run: . scripts/prepare.sh && prepare".into());
    }
    // Another name, because the unoptimised library is on the search path too.
    let output = env::var("OUT_DIR").map_err(|error| format!("OUT_DIR: {error}"))?;
    std::fs::copy(&library, Path::new(&output).join("librocksdb_optimised.a"))
        .map_err(|error| format!("{} cannot be copied to {output}: {error}", library.display()))?;
    // The whole archive precedes `librocksdb-sys` and defines every symbol, so the linker takes nothing from the other one.
    println!("cargo:rustc-link-search=native={output}");
    println!("cargo:rustc-link-lib=static:-bundle,+whole-archive=rocksdb_optimised");
    Ok(())
}

fn main() {
    println!("cargo:rerun-if-env-changed=ROCKSDB_LIB_DIR");
    let directory = env::var("ROCKSDB_LIB_DIR").unwrap_or_default();
    let is_cached = file_name(&directory).starts_with("rocksdb-");
    let Some(optimised) = directory.strip_suffix(UNOPTIMISED).filter(|_| is_cached) else { return };
    let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let linked = check_cached(&directory).and_then(|()| if is_release { link_optimised(optimised) } else { Ok(()) });
    if let Err(advice) = linked {
        println!("cargo::error={advice}");
    }
}
