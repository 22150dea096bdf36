//! Waits for the check of the build prerequisites, so that a missing tool is reported early. See the `prerequisites`
//! crate.

fn main() {
    prerequisites::wait();
}
