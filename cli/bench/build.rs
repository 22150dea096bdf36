//! Brings the check of the system forward: see crate `prerequisites`.

fn main() {
    prerequisites::wait();
}
