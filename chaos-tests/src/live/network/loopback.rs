//! All processes on this machine's loopback. This needs no privilege, but the kernel cannot separate them.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Mutex;

use super::{LinkEnd, ProcessAddresses};
use crate::dice::lock;

/// The process at each place.
#[derive(Debug, Default)]
pub(in crate::live) struct Loopback {
    pids: Mutex<BTreeMap<u32, LinkEnd>>,
}

/// Finds two free ports.
pub(super) fn site() -> io::Result<ProcessAddresses> {
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    // hold both until both are known, so that they differ
    let (grpc, http) = (TcpListener::bind(any)?, TcpListener::bind(any)?);
    Ok(ProcessAddresses { grpc: grpc.local_addr()?, http: http.local_addr()?, proxy_address: any })
}

impl Loopback {
    pub(super) fn register_process(&self, pid: u32, place: LinkEnd) {
        let mut pids = lock(&self.pids);
        pids.retain(|_, other| *other != place);
        pids.insert(pid, place);
    }

    /// The place of a connection's other end: the kernel knows the socket and the process that holds it.
    pub(super) fn owner(&self, peer: SocketAddr, here: SocketAddr) -> LinkEnd {
        let pids = lock(&self.pids).clone();
        relay::connection_owner(peer, here, pids).unwrap_or(LinkEnd::Clients)
    }
}
