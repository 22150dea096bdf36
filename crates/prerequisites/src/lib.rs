//! Checks the build's system dependencies. This crate's build script reports every dependency that is missing.
//!
//! Cargo first runs the build steps that the most other steps depend on. Every product crate therefore has a build
//! script that depends on this crate, so that the check runs in the first minute and not after hundreds of libraries.

/// The directory of libz3, if it is not on the linker's default search path.
pub const Z3_DIRECTORY: Option<&str> = option_env!("SERIATIM_Z3_FOLDER");

/// The whole body of a build script that exists only to depend on the prerequisite check.
pub fn wait() {
    println!("cargo:rerun-if-changed=build.rs");
}
