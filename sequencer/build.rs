//! Makes the check of the system's build prerequisites run early. See the `prerequisites` crate.

fn main() {
    prerequisites::depend_on_prerequisite_check();
}
