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

use super::name;

/// One end of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LinkEnd {
    /// All clients, which share one end.
    Clients,
    /// The node in the given slot.
    Node(usize),
    /// The validator with the given index.
    Validator(usize),
    /// The prover's side of a link.
    Prover,
}

impl fmt::Display for LinkEnd {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clients => out.write_str("clients"),
            Self::Node(position) => write!(out, "n{}", position + 1),
            Self::Validator(position) => write!(out, "v{}", position + 1),
            Self::Prover => out.write_str("prover"),
        }
    }
}

/// The network to use.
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
    pub(super) grpc: SocketAddr,
    pub(super) http: SocketAddr,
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
    pub(super) fn choose(choice: NetworkChoice) -> io::Result<(Self, Option<String>)> {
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
            Self::Loopback(_) => name(&NetworkChoice::Loopback),
            Self::Namespaces(_) => name(&NetworkChoice::Namespaces),
        }
    }

    /// Moves this thread, and all threads that it starts later, to the network that has all proxies.
    pub(super) fn enter(&self) -> io::Result<()> {
        match self {
            Self::Loopback(_) => Ok(()),
            Self::Namespaces(namespaces) => namespaces.enter(),
        }
    }

    /// Creates the addresses for a process.
    pub(super) fn site(&self, place: LinkEnd) -> io::Result<ProcessAddresses> {
        match self {
            Self::Loopback(_) => loopback::site(),
            Self::Namespaces(namespaces) => namespaces.site(place),
        }
    }

    /// Returns the command that starts `executable` in the network of `link_end`. No wrapper process remains, so the
    /// child's pid is that of the executable.
    pub(super) fn command(&self, place: LinkEnd, program: &Path) -> Vec<OsString> {
        match self {
            Self::Loopback(_) => vec![program.into()],
            Self::Namespaces(namespaces) => namespaces.command(place, program),
        }
    }

    /// Records the id of the process that runs at `link_end`.
    pub(super) fn register_process(&self, pid: u32, place: LinkEnd) {
        match self {
            Self::Loopback(loopback) => loopback.register_process(pid, place),
            Self::Namespaces(_) => {}
        }
    }

    /// Identifies the process that opened a connection to a proxy.
    pub(super) fn owner(&self, peer: SocketAddr, here: SocketAddr) -> LinkEnd {
        match self {
            Self::Loopback(loopback) => loopback.owner(peer, here),
            Self::Namespaces(namespaces) => namespaces.owner(peer.ip()),
        }
    }

    /// Returns the source address for connections that a proxy forwards on behalf of `link_end`, or `None` if any
    /// address will do.
    pub(super) fn source(&self, place: LinkEnd) -> Option<IpAddr> {
        match self {
            Self::Loopback(_) => None,
            Self::Namespaces(_) => Some(namespaces::proxy_address(place).into()),
        }
    }

    /// Returns whether the kernel can drop packets between two processes.
    pub(super) const fn can_cut(&self) -> bool {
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
    pub(super) fn unplug(&self, place: LinkEnd) -> io::Result<()> {
        match self {
            Self::Loopback(_) => Err(io::ErrorKind::Unsupported.into()),
            Self::Namespaces(namespaces) => namespaces.unplug(place),
        }
    }

    /// Removes a process's network address.
    pub(super) fn take_address(&self, place: LinkEnd) -> io::Result<()> {
        match self {
            Self::Loopback(_) => Err(io::ErrorKind::Unsupported.into()),
            Self::Namespaces(namespaces) => namespaces.take_address(place),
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
