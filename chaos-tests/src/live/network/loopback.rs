//! Runs all processes on the loopback interface. This needs no privileges, but the kernel cannot partition the
//! processes.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use seams::sync::Mutex;

use super::{LinkEnd, ProcessAddresses};

/// A network in which all processes share the loopback interface, and a connection's source is identified by its
/// process id.
#[derive(Debug, Default)]
pub(in crate::live) struct Loopback {
    link_end_by_pid: Mutex<BTreeMap<u32, LinkEnd>>,
}

/// Finds two free ports.
pub(super) fn allocate_addresses() -> io::Result<ProcessAddresses> {
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    // keep both listeners open until both ports are known, so that the ports differ
    let (grpc, http) = (TcpListener::bind(any)?, TcpListener::bind(any)?);
    Ok(ProcessAddresses { grpc_address: grpc.local_addr()?, http_address: http.local_addr()?, proxy_address: any })
}

impl Loopback {
    pub(super) fn register_process(&self, pid: u32, link_end: LinkEnd) {
        let mut pids = self.link_end_by_pid.lock();
        pids.retain(|_, other| *other != link_end);
        pids.insert(pid, link_end);
    }

    /// Identifies the process that opened a connection, by asking the kernel which process owns the socket.
    pub(super) fn identify_peer(&self, peer: SocketAddr, local_address: SocketAddr) -> LinkEnd {
        let pids = self.link_end_by_pid.lock().clone();
        relay::find_connection_owner(peer, local_address, pids).unwrap_or(LinkEnd::Clients)
    }
}
