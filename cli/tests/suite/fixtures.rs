//! The HTTP client and the process fixtures that the test modules share.

pub(crate) mod http;
pub(crate) mod process;
pub(crate) mod desk;
