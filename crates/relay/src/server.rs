//! The TCP relays in front of the processes of one cluster.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{SiteLinks, Topology, find_connection_owner};

const READ_BUFFER_BYTES: usize = 64 * 1024;
/// The maximum number of chunks in flight in one direction of a connection. Their total size exceeds every HTTP/2
/// window that the cluster uses.
const IN_FLIGHT_BUFFERS_MAX: usize = 4_096;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A set of TCP relays that delay traffic between emulated sites. Dropping the value closes the listening ports.
#[derive(Debug)]
pub struct Relay {
    state: Arc<RelayState>,
    listeners: JoinSet<()>,
}

#[derive(Debug)]
struct RelayState {
    links: SiteLinks,
    sites_by_pid: Mutex<BTreeMap<u32, usize>>,
}

impl Relay {
    /// Creates a relay that does not yet listen on any port.
    #[must_use]
    pub fn new(topology: Topology) -> Self {
        let relay_state = RelayState { links: SiteLinks::new(topology), sites_by_pid: Mutex::default() };
        Self { state: Arc::new(relay_state), listeners: JoinSet::new() }
    }

    /// Records that the process `pid` runs the node or validator number `process_index`, which determines its emulated
    /// site. Unregistered processes belong to the first site.
    pub fn assign_process_to_site(&self, pid: u32, process_index: usize) {
        let site = self.state.links.topology().site_for_process(process_index);
        self.state.sites_by_pid.lock().unwrap_or_else(PoisonError::into_inner).insert(pid, site);
    }

    /// Starts relaying connections from `listen` to `target`, and returns the bound address. `target_process_index`
    /// identifies the target node or validator, and determines its emulated site.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub fn start_forwarding(
        &mut self,
        listen: SocketAddr,
        target: SocketAddr,
        target_process_index: usize,
    ) -> io::Result<SocketAddr> {
        let listener = std::net::TcpListener::bind(listen)?;
        listener.set_nonblocking(true)?;
        let (address, listener) = (listener.local_addr()?, TcpListener::from_std(listener)?);
        let (shared, site) =
            (Arc::clone(&self.state), self.state.links.topology().site_for_process(target_process_index));
        self.listeners.spawn(async move {
            loop {
                match listener.accept().await {
                    // Errors can be ignored, because both peers see the connection close.
                    Ok((client, _)) => drop(tokio::spawn(relay_connection(Arc::clone(&shared), client, target, site))),
                    Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                }
            }
        });
        Ok(address)
    }
}

async fn relay_connection(
    shared: Arc<RelayState>,
    mut client: TcpStream,
    target: SocketAddr,
    to: usize,
) -> io::Result<()> {
    let (peer, local, mut server) = (client.peer_addr()?, client.local_addr()?, TcpStream::connect(target).await?);
    let sites = shared.sites_by_pid.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let from = spawn_blocking(move || find_connection_owner(peer, local, sites)).await?.unwrap_or(0);
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    let ((client_in, client_out), (server_in, server_out), links) = (client.split(), server.split(), &shared.links);
    tokio::try_join!(
        forward_with_delay(links, (from, to), client_in, server_out),
        forward_with_delay(links, (to, from), server_in, client_out)
    )
    .map(drop)
}

/// Forwards one direction of a connection, with the link's delay, until the input is closed and all data has been
/// delivered.
async fn forward_with_delay(
    links: &SiteLinks,
    (from, to): (usize, usize),
    mut input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let (in_flight, mut arriving) = mpsc::channel::<(Instant, Vec<u8>)>(IN_FLIGHT_BUFFERS_MAX);
    let read_loop = async move {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        while let Ok(count @ 1..) = input.read(&mut buffer).await {
            let arrival = links.schedule_arrival_with_backpressure(from, to, count).await;
            in_flight.send((arrival, buffer[..count].to_vec())).await.map_err(io::Error::other)?;
        }
        Ok(())
    };
    let write_loop = async {
        while let Some((arrival, chunk)) = arriving.recv().await {
            // Skip the timer if the data is already due, because a timer rounds even a past instant up to the next
            // millisecond.
            if arrival > Instant::now() {
                sleep_until(arrival).await;
            }
            output.write_all(&chunk).await?;
        }
        output.shutdown().await
    };
    tokio::try_join!(read_loop, write_loop).map(drop)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    /// Returns the virtual time, in milliseconds, that two concurrent connections take to transfer `bytes` each.
    async fn transfer_ms(bandwidth: Option<&str>, bytes: usize) -> u128 {
        let (links, started_at) = (SiteLinks::new(Topology::parse("70ms", bandwidth).unwrap()), Instant::now());
        let (sent, mut first, mut second) = (b"0123456789".repeat(bytes / 10), Vec::new(), Vec::new());
        tokio::try_join!(
            forward_with_delay(&links, (0, 1), &sent[..], &mut first),
            forward_with_delay(&links, (0, 1), &sent[..], &mut second)
        )
        .unwrap();
        assert!(first == sent && second == sent);
        started_at.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn latency_does_not_limit_throughput() {
        assert_eq!(transfer_ms(None, 40_000_000).await, 35);
    }

    #[tokio::test(start_paused = true)]
    async fn connections_share_the_bandwidth_of_their_link() {
        assert_eq!(transfer_ms(Some("1MB/s"), 1_000_000).await, 2_035);
    }

    #[test]
    fn the_owner_of_a_connection_is_found() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let processes = [(u32::MAX, "other"), (std::process::id(), "own")];
        assert_eq!(
            find_connection_owner(client.local_addr().unwrap(), client.peer_addr().unwrap(), processes),
            Some("own")
        );
    }
}
