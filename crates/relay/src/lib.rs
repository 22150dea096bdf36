//! Emulates latency and bandwidth between sites on one machine, without privileges.
//!
//! Each process advertises a TCP relay instead of its own port. The relay finds the process behind each connection, and
//! delays the bytes as the link between the two sites would. It does not emulate packet loss, congestion control or the
//! TCP handshake.

mod topology;
mod links;
mod owner;
mod server;

pub use links::SiteLinks;
pub use owner::find_connection_owner;
pub use server::Relay;
pub use topology::Topology;
