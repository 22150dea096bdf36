//! Tests that use only the public crate, as applications do.

mod application;
mod library_faults;
mod tutorial;
