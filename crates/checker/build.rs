//! Makes the check of the system's build prerequisites run early in the build; see the `prerequisites` crate.

fn main() {
    prerequisites::wait();
}
