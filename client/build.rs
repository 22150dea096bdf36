//! Build script that waits for the `prerequisites` crate to check the build tools, so that a missing tool is reported
//! early.

fn main() {
    prerequisites::depend_on_prerequisite_check();
}
