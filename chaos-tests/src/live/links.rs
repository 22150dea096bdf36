//! Injects network faults between processes, using a TCP proxy in front of each process.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use node::network::TrafficClass;
use relay::{SiteLinks, Topology};
use seams::saturating;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::name_servers::NameServers;
use super::network::{LinkEnd, LiveNetwork, ProcessAddresses};
use crate::impairments::{Flow, FlowDirection, FlowProperties, Impairments};
use crate::rng::SeededRng;

/// The maximum number of bytes that a proxy reads from a connection at a time.
const CHUNK_BYTES: usize = 64 * 1024;
const SLOW_CHUNK_BYTES: usize = 4 * 1024;
/// The maximum number of data chunks that a proxy buffers in one direction of a connection.
const CHUNKS_IN_FLIGHT_MAX: usize = 1_024;
/// The delay that a proxy adds to simulate the retransmission of a lost packet.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(200);
/// Time between two attempts to connect to a process that is cut off.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);

/// The delay, jitter and packet loss that apply to all links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct LinkConditions {
    /// Minimum delay in milliseconds.
    pub(super) delay_ms: u64,
    /// The maximum random extra delay, in milliseconds. It is drawn for each chunk of data, so messages on different
    /// connections can be reordered.
    pub(super) jitter_ms: u64,
    /// The simulated packet loss rate, in thousandths. Lost data is not dropped, but arrives after a retransmission
    /// delay.
    pub(super) loss_per_mille: u32,
}

/// The action that a simulated firewall takes on a blocked connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FirewallAction {
    /// The connections stay open, but carry nothing.
    Drop,
    /// The connections are closed at once.
    Reject,
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct LinksState {
    /// The directions in which the proxies forward nothing.
    cut_by_proxy: BTreeSet<(LinkEnd, LinkEnd)>,
    /// The directions in which the kernel drops packets.
    cut_by_kernel: BTreeSet<(LinkEnd, LinkEnd)>,
    /// The firewall rules, keyed by the connection's (opener, acceptor).
    firewall_rules: BTreeMap<(LinkEnd, LinkEnd), FirewallAction>,
    /// The processes whose network cable is unplugged or whose address was removed.
    disconnected_processes: BTreeSet<LinkEnd>,
    conditions: LinkConditions,
    /// The generated impairments, which identify each node by its [`slot_number`].
    impairments: Impairments,
    /// The number of injected connection resets so far. Incrementing it makes the proxies close all open connections.
    reset_count: u64,
}

impl LinksState {
    /// Returns the impairments of the data that `from` sends on the connection. The proxy cannot distinguish a node's
    /// traffic classes.
    fn flow_properties(&self, connection: (LinkEnd, LinkEnd), from: LinkEnd) -> FlowProperties {
        let (LinkEnd::Node(opener), LinkEnd::Node(acceptor)) = connection else { return FlowProperties::default() };
        let direction = if from == connection.0 { FlowDirection::Requests } else { FlowDirection::Responses };
        self.impairments.flow_properties(Flow {
            opener: slot_number(opener),
            acceptor: slot_number(acceptor),
            class: TrafficClass::Control,
            direction,
        })
    }
}

/// Returns the one-based number that identifies a node slot in reports.
pub(super) fn slot_number(slot: usize) -> u64 {
    saturating::to_u64(slot + 1)
}

/// The state of all links. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Links {
    state: Arc<watch::Sender<LinksState>>,
    network: Arc<LiveNetwork>,
    name_servers: Option<NameServers>,
    sites: Arc<SiteLinks>,
    rng: SeededRng,
}

impl Links {
    pub(super) fn new(
        network: LiveNetwork,
        name_servers: Option<NameServers>,
        topology: Topology,
        rng: &SeededRng,
    ) -> Self {
        let state = Arc::new(watch::Sender::new(LinksState::default()));
        Self {
            state,
            network: Arc::new(network),
            name_servers,
            sites: Arc::new(SiteLinks::new(topology)),
            rng: rng.fork(),
        }
    }

    pub(super) fn topology(&self) -> &Topology {
        self.sites.topology()
    }

    fn site_of(&self, end: LinkEnd) -> usize {
        match end {
            LinkEnd::Node(slot) | LinkEnd::Validator(slot) => self.topology().site_for_process(slot),
            LinkEnd::Clients | LinkEnd::Prover => 0,
        }
    }

    /// Returns the underlying network (loopback or namespaces) that the proxies use.
    pub(super) fn network(&self) -> &LiveNetwork {
        &self.network
    }

    /// Cuts the given link directions in the kernel, if requested and supported, and otherwise in the proxies. A cut in
    /// the kernel stops TCP acknowledgements, whereas a cut in the proxies is invisible to TCP.
    pub(super) fn cut(&self, directions: &[(LinkEnd, LinkEnd)], by_kernel: bool) -> io::Result<()> {
        for (from, to) in directions {
            let by_kernel = by_kernel && self.network.cut(*from, *to)?;
            self.state.send_modify(|state| {
                let cuts = if by_kernel { &mut state.cut_by_kernel } else { &mut state.cut_by_proxy };
                cuts.insert((*from, *to));
            });
        }
        Ok(())
    }

    /// Blocks new and established connections from `from` to `to`. Connections opened in the other direction keep
    /// working.
    pub(super) fn block_connections(&self, from: LinkEnd, to: LinkEnd, action: FirewallAction) {
        self.state.send_modify(|state| {
            state.firewall_rules.insert((from, to), action);
        });
    }

    /// Disconnects a process from the network by calling `fault`, such as [`LiveNetwork::unplug`].
    pub(super) fn detach(&self, end: LinkEnd, fault: fn(&LiveNetwork, LinkEnd) -> io::Result<()>) -> io::Result<()> {
        self.state.send_modify(|state| {
            state.disconnected_processes.insert(end);
        });
        fault(&self.network, end)
    }

    /// Whether no fault affects this direction of a link.
    pub(super) fn is_healthy(&self, from: LinkEnd, to: LinkEnd) -> bool {
        let (state, link) = (self.state.borrow(), (from, to));
        let is_cut = state.cut_by_proxy.contains(&link)
            || state.cut_by_kernel.contains(&link)
            || state.firewall_rules.contains_key(&link);
        let is_detached = state.disconnected_processes.contains(&from) || state.disconnected_processes.contains(&to);
        !is_cut && !is_detached && state.conditions == LinkConditions::default()
    }

    /// The name servers, if the processes have host names.
    pub(super) const fn name_servers(&self) -> Option<&NameServers> {
        self.name_servers.as_ref()
    }

    pub(super) fn set_conditions(&self, conditions: LinkConditions) {
        self.state.send_modify(|state| state.conditions = conditions);
    }

    pub(super) fn impair(&self, impairments: Impairments) {
        self.state.send_modify(|state| state.impairments = impairments);
    }

    /// Restores all links, the name servers and normal conditions.
    pub(super) fn heal(&self) -> io::Result<()> {
        self.state.send_modify(|state| *state = LinksState { reset_count: state.reset_count, ..LinksState::default() });
        if let Some(servers) = &self.name_servers {
            servers.set_silent_count(0);
        }
        self.network.heal()
    }

    /// Breaks every open connection.
    pub(super) fn reset_connections(&self) {
        self.state.send_modify(|state| state.reset_count += 1);
    }

    /// Starts a proxy in front of a process, and returns the proxy's address. The proxy runs until the runtime shuts
    /// down.
    pub(super) async fn start_proxy(&self, link_end: LinkEnd, addresses: &ProcessAddresses) -> io::Result<SocketAddr> {
        let (listener, target) = (TcpListener::bind(addresses.proxy_address).await?, addresses.grpc_address);
        let address = listener.local_addr()?;
        let links = self.clone();
        drop(tokio::spawn(async move {
            loop {
                let Ok((inbound, peer)) = listener.accept().await else { continue };
                drop(tokio::spawn(links.clone().relay(inbound, peer, address, link_end, target)));
            }
        }));
        Ok(address)
    }

    async fn relay(
        self,
        inbound: TcpStream,
        peer: SocketAddr,
        local_address: SocketAddr,
        link_end: LinkEnd,
        target: SocketAddr,
    ) {
        let links = self.clone();
        let found = tokio::task::spawn_blocking(move || links.network.identify_peer(peer, local_address)).await;
        let from = found.unwrap_or(LinkEnd::Clients);
        // if no process is listening, close the connection as if it had been refused
        let Some(outbound) = self.connect(from, target).await else { return };
        if let Err(error) = inbound.set_nodelay(true).and(outbound.set_nodelay(true)) {
            tracing::debug!(%error, "cannot set TCP_NODELAY; small messages may be delayed");
        }
        let (inbound_reader, inbound_writer) = inbound.into_split();
        let (outbound_reader, outbound_writer) = outbound.into_split();
        let mut state = self.state.subscribe();
        let resets = state.borrow_and_update().reset_count;
        let connection = (from, link_end);
        let is_rejected = |state: &LinksState| state.firewall_rules.get(&connection) == Some(&FirewallAction::Reject);
        let requests = self.forward_stream(connection, from, link_end, inbound_reader, outbound_writer);
        let responses = self.forward_stream(connection, link_end, from, outbound_reader, inbound_writer);
        tokio::select! {
            () = async { tokio::join!(requests, responses); } => {}
            // Stop relaying on an injected reset or a firewall rejection. Dropping the socket halves resets both
            // connections.
            _ = state.wait_for(|state| state.reset_count != resets || is_rejected(state)) => {}
        }
    }

    /// Connects to `target` with the source address of `from`, or returns `None` if no process is listening. Retries
    /// while packets are dropped, so that the connecting process sees no error.
    async fn connect(&self, from: LinkEnd, target: SocketAddr) -> Option<TcpStream> {
        loop {
            let attempt = async {
                let socket = TcpSocket::new_v4()?;
                if let Some(source) = self.network.source_address(from) {
                    socket.bind(SocketAddr::new(source, 0))?;
                }
                socket.connect(target).await
            };
            match attempt.await {
                Ok(stream) => return Some(stream),
                Err(error) if matches!(error.kind(), ErrorKind::HostUnreachable | ErrorKind::TimedOut) => {
                    sleep(RECONNECT_INTERVAL).await;
                }
                Err(error) => {
                    tracing::debug!(%error, %target, "the proxy could not forward a connection");
                    return None;
                }
            }
        }
    }

    /// Forwards one direction of a connection, up to and including the end of the stream. `connection` is the pair
    /// (opener, acceptor).
    async fn forward_stream(
        &self,
        connection: (LinkEnd, LinkEnd),
        from: LinkEnd,
        to: LinkEnd,
        input: OwnedReadHalf,
        mut output: OwnedWriteHalf,
    ) {
        let (in_flight, mut arriving) = mpsc::channel::<(Instant, Bytes)>(CHUNKS_IN_FLIGHT_MAX);
        let reading = self.read_chunks(connection, from, to, input, in_flight);
        let mut state = self.state.subscribe();
        let is_open = |state: &LinksState| {
            !state.cut_by_proxy.contains(&(from, to)) && !state.firewall_rules.contains_key(&connection)
        };
        let arriving = async {
            while let Some((arrival, chunk)) = arriving.recv().await {
                sleep_until(arrival).await;
                // Stall the connection while the chunk exceeds the size limit, to simulate a packet that exceeds the
                // path MTU.
                let passes = |state: &LinksState| {
                    is_open(state) && state.flow_properties(connection, from).can_deliver(chunk.len())
                };
                let is_intact = state.wait_for(passes).await.is_ok();
                if !is_intact || output.write_all(&chunk).await.is_err() {
                    return;
                }
            }
            if state.wait_for(is_open).await.is_ok() {
                // Ignore a shutdown error, because the peer may already have closed the connection.
                drop(output.shutdown().await);
            }
        };
        tokio::select! {
            () = arriving => {}
            () = async { reading.await; std::future::pending::<()>().await } => {}
        }
    }

    /// Reads chunks from `input`, and queues each with its simulated arrival time.
    async fn read_chunks(
        &self,
        connection: (LinkEnd, LinkEnd),
        from: LinkEnd,
        to: LinkEnd,
        mut input: OwnedReadHalf,
        in_flight: mpsc::Sender<(Instant, Bytes)>,
    ) {
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut last_arrival = Instant::now();
        let properties = || self.state.borrow().flow_properties(connection, from);
        // Read smaller chunks on a bandwidth-limited link, so that data arrives gradually.
        let chunk_bytes = || match properties() {
            FlowProperties { bytes_per_second: Some(_), message_bytes_max: None, .. } => SLOW_CHUNK_BYTES,
            _ => CHUNK_BYTES,
        };
        while let Ok(count @ 1..) = input.read(&mut buffer[..chunk_bytes()]).await {
            if properties().bytes_per_second.is_some() {
                sleep(properties().transmission_time(count)).await;
            }
            let LinkConditions { delay_ms, jitter_ms, loss_per_mille } = self.state.borrow().conditions;
            let retransmission = if self.rng.chance(loss_per_mille) { RETRANSMISSION_DELAY } else { Duration::ZERO };
            let delay = Duration::from_millis(delay_ms + self.rng.between(0..=jitter_ms))
                + retransmission
                + properties().draw_delay(&self.rng);
            last_arrival = last_arrival.max(
                self.sites.schedule_arrival_with_backpressure(self.site_of(from), self.site_of(to), count).await
                    + delay,
            );
            let chunk = Bytes::copy_from_slice(buffer.get(..count).unwrap_or_default());
            if in_flight.send((last_arrival, chunk)).await.is_err() {
                return;
            }
        }
    }
}
