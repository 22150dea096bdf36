//! Makes the check for build prerequisites run early. See the `prerequisites` crate.

fn main() {
    prerequisites::depend_on_prerequisite_check();
}
