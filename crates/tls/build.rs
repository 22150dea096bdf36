//! Makes the check for build prerequisites run early in the build. See the `prerequisites` crate.

fn main() {
    prerequisites::depend_on_prerequisite_check();
}
