//! This build script makes Cargo check the build prerequisites early in the build. See the `prerequisites` crate.

fn main() {
    prerequisites::depend_on_prerequisite_check();
}
