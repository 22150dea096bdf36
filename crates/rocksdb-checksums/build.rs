//! Checks that the RocksDB library cached by `scripts/setup` matches the version of the Rust bindings.
//!
//! The check is in this crate because Cargo exposes the version of `librocksdb-sys` only to its direct dependents.

use std::env;
use std::path::Path;

/// The path fragment that identifies a cached RocksDB library. `scripts/prepare.sh` names the directory
/// `seriatim/rocksdb-VERSION-KEY`.
const CACHE_PATH_FRAGMENT: &str = "/seriatim/rocksdb-";
/// The directory suffix of the unoptimised RocksDB build that release 0.4.0 used.
const UNOPTIMISED_SUFFIX: &str = "-O0";

fn check_cached_library(directory: &str) -> Result<(), String> {
    let Some((_, cached_version)) = directory.rsplit_once(CACHE_PATH_FRAGMENT) else { return Ok(()) };
    if !Path::new(directory).join("librocksdb.a").exists() || directory.ends_with(UNOPTIMISED_SUFFIX) {
        return Err(format!("{directory} has no optimised RocksDB library. Run scripts/setup"));
    }
    let bindings = env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR").unwrap_or_default();
    match bindings.rsplit_once("/librocksdb-sys-") {
        Some((_, version)) if !cached_version.starts_with(&format!("{version}-")) => {
            Err(format!("{directory} was not built for librocksdb-sys {version}. Run scripts/setup"))
        }
        _ => Ok(()),
    }
}

fn main() {
    println!("cargo:rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if let Err(advice) = check_cached_library(&env::var("ROCKSDB_LIB_DIR").unwrap_or_default()) {
        println!("cargo::error={advice}");
    }
}
