//! A build script that makes Cargo check for the required system tools early in the build. See the `prerequisites`
//! crate.

fn main() {
    prerequisites::depend_on_prerequisite_check();
}
