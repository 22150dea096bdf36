//! Makes the check of the build prerequisites run early in the build. See the `prerequisites` crate.

fn main() {
    prerequisites::wait();
}
