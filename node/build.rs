//! Makes the check for build prerequisites run early. See the `prerequisites` crate.

fn main() {
    prerequisites::wait();
}
