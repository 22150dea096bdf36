//! Conformance drivers: adapters that let one test suite exercise the SDK of every language. README.md specifies their
//! protocol.
//!
//! ```text
//! JSON request ─► Driver ─► client::settle                            (in this process, also in the simulator)
//! JSON request ─► DriverProcess ─► a driver in any language ─► its SDK
//! ```
//! A conformance driver only translates requests into SDK calls. It adds no retries or checks, so that it cannot hide a
//! bug in the SDK.

mod protocol;
mod signer;
mod policies;
mod driver;
mod stdio;
mod process;

pub use driver::Driver;
pub use process::{DriverProcess, NoResponse};
pub use protocol::{Failure, Response};
pub use rustix::process::Signal;
pub use stdio::serve_stdio;
