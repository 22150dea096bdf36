//! Makes the check for build prerequisites run early in the build. See crate `prerequisites`.

fn main() {
    prerequisites::depend_on_prerequisite_check();
}
