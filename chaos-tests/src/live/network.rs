//! The network between the processes of a run: a namespace for each, or loopback if namespaces are not available.
//!
//! In both modes, a process is reached at the address on which its proxy listens. With namespaces, the process's
//! outgoing connections also come from that address, so each process sees every other process at a single address. The
//! kernel can drop packets sent to that address without TCP receiving an error.

mod loopback;
mod namespaces;

use std::ffi::OsString;
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use clap::ValueEnum;
use loopback::Loopback;
pub(super) use namespaces::NAME_SERVERS;
use namespaces::Namespaces;

use super::cli_name;

/// An endpoint of a network link: a node, a validator, the prover or the clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LinkEnd {
    /// All clients, which are treated as a single network endpoint.
    Clients,
    /// The node in the given slot.
    Node(usize),
    /// The validator with the given index.
    Validator(usize),
    /// The prover process.
    Prover,
}

impl fmt::Display for LinkEnd {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clients => out.write_str("clients"),
            Self::Node(slot) => write!(out, "n{}", slot + 1),
            Self::Validator(slot) => write!(out, "v{}", slot + 1),
            Self::Prover => out.write_str("prover"),
        }
    }
}

/// The kind of network that connects the test cluster's processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum NetworkChoice {
    /// Namespaces if they can be created, otherwise loopback.
    Auto,
    /// Namespaces; fails if they cannot be created.
    Namespaces,
    /// All processes share the loopback interface, so only the proxies can cut links.
    Loopback,
}

/// The addresses of a process.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProcessAddresses {
    /// The address on which the process serves gRPC.
    pub(super) grpc_address: SocketAddr,
    pub(super) http_address: SocketAddr,
    /// The address on which the process's proxy listens. Port 0 means any free port.
    pub(super) proxy_address: SocketAddr,
}

/// The network of one run.
#[derive(Debug)]
pub(super) enum LiveNetwork {
    Loopback(Loopback),
    Namespaces(Namespaces),
}

impl LiveNetwork {
    /// Creates the chosen network. If that is loopback, also returns the reason why namespaces are not used.
    pub(super) fn create(choice: NetworkChoice) -> io::Result<(Self, Option<String>)> {
        let loopback = || Self::Loopback(Loopback::default());
        match choice {
            NetworkChoice::Loopback => Ok((loopback(), Some("--network loopback".to_owned()))),
            NetworkChoice::Namespaces => Ok((Self::Namespaces(Namespaces::new()?), None)),
            NetworkChoice::Auto => Ok(match Namespaces::new() {
                Ok(namespaces) => (Self::Namespaces(namespaces), None),
                Err(error) => (loopback(), Some(error.to_string())),
            }),
        }
    }

    /// The network's name in reports.
    pub(super) fn name(&self) -> String {
        match self {
            Self::Loopback(_) => cli_name(&NetworkChoice::Loopback),
            Self::Namespaces(_) => cli_name(&NetworkChoice::Namespaces),
        }
    }

    /// Moves this thread, and all threads that it starts later, into the network namespace in which the proxies listen.
    /// Does nothing on loopback.
    pub(super) fn enter(&self) -> io::Result<()> {
        match self {
            Self::Loopback(_) => Ok(()),
            Self::Namespaces(namespaces) => namespaces.enter(),
        }
    }

    /// Creates the addresses for a process.
    pub(super) fn allocate_addresses(&self, link_end: LinkEnd) -> io::Result<ProcessAddresses> {
        match self {
            Self::Loopback(_) => loopback::allocate_addresses(),
            Self::Namespaces(namespaces) => namespaces.allocate_addresses(link_end),
        }
    }

    /// Returns the command that starts `executable` in the network of `link_end`. No wrapper process remains, so the
    /// child's pid is that of the executable.
    pub(super) fn command(&self, link_end: LinkEnd, executable: &Path) -> Vec<OsString> {
        match self {
            Self::Loopback(_) => vec![executable.into()],
            Self::Namespaces(namespaces) => namespaces.command(link_end, executable),
        }
    }

    /// Records the id of the process that runs at `link_end`.
    pub(super) fn register_process(&self, pid: u32, link_end: LinkEnd) {
        match self {
            Self::Loopback(loopback) => loopback.register_process(pid, link_end),
            Self::Namespaces(_) => {}
        }
    }

    /// Identifies the process that opened a connection to a proxy.
    pub(super) fn identify_peer(&self, peer: SocketAddr, local_address: SocketAddr) -> LinkEnd {
        match self {
            Self::Loopback(loopback) => loopback.identify_peer(peer, local_address),
            Self::Namespaces(namespaces) => namespaces.identify_peer(peer.ip()),
        }
    }

    /// Returns the source address for connections that a proxy forwards on behalf of `link_end`, or `None` if any
    /// address will do.
    pub(super) fn source_address(&self, link_end: LinkEnd) -> Option<IpAddr> {
        match self {
            Self::Loopback(_) => None,
            Self::Namespaces(_) => Some(namespaces::proxy_address(link_end).into()),
        }
    }

    /// Returns whether the kernel can drop packets between two processes.
    pub(super) const fn can_cut_links(&self) -> bool {
        matches!(self, Self::Namespaces(_))
    }

    /// Makes the kernel drop all packets from `from` to `to`. Returns `false` if that is not supported.
    pub(super) fn cut(&self, from: LinkEnd, to: LinkEnd) -> io::Result<bool> {
        match self {
            Self::Loopback(_) => Ok(false),
            Self::Namespaces(namespaces) => namespaces.cut(from, to),
        }
    }

    /// Simulates unplugging a process's network cable.
    pub(super) fn unplug(&self, link_end: LinkEnd) -> io::Result<()> {
        match self {
            Self::Loopback(_) => Err(io::ErrorKind::Unsupported.into()),
            Self::Namespaces(namespaces) => namespaces.unplug(link_end),
        }
    }

    /// Removes a process's network address.
    pub(super) fn remove_address(&self, link_end: LinkEnd) -> io::Result<()> {
        match self {
            Self::Loopback(_) => Err(io::ErrorKind::Unsupported.into()),
            Self::Namespaces(namespaces) => namespaces.remove_address(link_end),
        }
    }

    /// Undoes all cuts, pulled cables and removed addresses.
    pub(super) fn heal(&self) -> io::Result<()> {
        match self {
            Self::Loopback(_) => Ok(()),
            Self::Namespaces(namespaces) => namespaces.heal(),
        }
    }
}
