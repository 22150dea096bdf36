//! Checks the build's system dependencies. This crate's build script reports every dependency that is missing.
//!
//! Cargo gives priority to the build steps with the most dependents. Every product crate's build script therefore
//! depends on this crate, so that the check runs in the first minute rather than after hundreds of libraries.

/// The directory of libz3, if it is not on the linker's default search path.
pub const Z3_DIRECTORY: Option<&str> = option_env!("SERIATIM_Z3_DIRECTORY");

/// Tells Cargo to rerun the calling build script only when `build.rs` changes. Build scripts call this function to make
/// their crate depend on the prerequisite check.
pub fn depend_on_prerequisite_check() {
    println!("cargo:rerun-if-changed=build.rs");
}
