//! Chooses the ports of a local cluster's processes, and reserves them so that no other local cluster uses them.
//!
//! A TCP port is unbound from the time it is chosen until a child process listens on it, and again while that process
//! restarts. The launcher therefore binds the UDP port of the same number as a lock. The lock does not affect the
//! child, applies to all users of the network namespace, and is released by the kernel even if the launcher is killed.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;

use seams::{OsEntropy, next_u64};

use crate::fault::{LocalClusterFault, io_fault};
use crate::options::LocalClusterOptions;

/// The range from which random ports are chosen. It is below the ephemeral port range, so that no outgoing connection
/// takes the port of a stopped process.
const RANDOM_PORT_RANGE: Range<u16> = 18_000..32_000;
/// The maximum number of random ports to try when looking for a free port.
const PORT_TRIES_MAX: usize = 10_000;

/// The ports of one cluster. No other cluster chooses them until this value is dropped.
#[derive(Debug)]
pub(crate) struct ReservedPorts(BTreeMap<u16, UdpSocket>);

impl ReservedPorts {
    pub(crate) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Reserves all of these ports, or none of them. Returns whether it succeeded.
    pub(crate) fn try_reserve(&mut self, ports: &[u16]) -> bool {
        let missing = ports.iter().copied().filter(|port| !self.0.contains_key(port));
        let locks: std::io::Result<Vec<_>> = missing.map(|port| Ok((port, lock_port(port)?))).collect();
        locks.map(|locks| self.0.extend(locks)).is_ok()
    }

    /// Reserves a random free port.
    pub(crate) fn reserve_any(&mut self) -> Result<u16, LocalClusterFault> {
        for _ in 0..PORT_TRIES_MAX {
            let offset = next_u64(&OsEntropy) % u64::from(RANDOM_PORT_RANGE.end - RANDOM_PORT_RANGE.start);
            let port = RANDOM_PORT_RANGE.start + u16::try_from(offset).expect("within the range");
            match lock_port(port) {
                Ok(lock) => {
                    self.0.insert(port, lock);
                    return Ok(port);
                }
                Err(fault) if fault.kind() == ErrorKind::AddrInUse => {}
                Err(fault) => return Err(io_fault("looking for free ports")(fault)),
            }
        }
        Err(io_fault("looking for free ports")(ErrorKind::AddrInUse.into()))
    }
}

/// Returns the default ports, which match the Docker Compose files: 7401 and 7481 for the first node, 7501 and 7581 for
/// the first validator, and 7681 for the first prover.
pub(crate) fn default_ports(options: &LocalClusterOptions) -> Option<Vec<u16>> {
    let ports_for_role = |count: usize, first: &'static [u16]| {
        (0..count).flat_map(move |index| first.iter().map(move |port| (index, *port)))
    };
    let nodes = ports_for_role(options.node_count, &[7_401, 7_481]);
    let processes = nodes
        .chain(ports_for_role(options.validator_count, &[7_501, 7_581]))
        .chain(ports_for_role(options.prover_count, &[7_681]));
    processes.map(|(index, first)| u16::try_from(index).ok()?.checked_add(first)).collect()
}

/// Reserves a TCP port by binding the UDP port of the same number as a lock, then checks that the TCP port is free. The
/// lock comes first, because probing another cluster's TCP port could make that cluster's `bind` fail.
fn lock_port(port: u16) -> std::io::Result<UdpSocket> {
    let lock = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))?;
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    Ok(lock)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_reserved_port_is_available_to_its_process_but_not_to_another_cluster() {
        let (mut first, mut second) = (ReservedPorts::new(), ReservedPorts::new());
        let port = first.reserve_any().unwrap();
        assert!(!second.try_reserve(&[port]), "the port is reserved although nothing listens yet");
        let _process = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        drop(first);
        assert!(!second.try_reserve(&[port]), "a process still listens");
    }
}
