//! A TCP load balancer that behaves like a Kubernetes Service: new connections go to the ready nodes round-robin, and
//! established connections stay with their node, even when it is no longer ready.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use seams::sync::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout of the readiness probe in the Helm chart.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A node behind the load balancer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Backend {
    /// The address to which connections are forwarded.
    pub(super) traffic_address: SocketAddr,
    /// The address of the readiness probe.
    pub(super) http_address: SocketAddr,
}

/// A running load balancer. Dropping it stops it.
#[derive(Debug)]
pub(super) struct LoadBalancer {
    pub(super) address: SocketAddr,
    state: Arc<Mutex<BalancerState>>,
    _tasks: JoinSet<()>,
}

#[derive(Debug, Default)]
struct BalancerState {
    ready_backends: BTreeSet<SocketAddr>,
    connections: JoinSet<io::Result<()>>,
}

impl LoadBalancer {
    pub(super) async fn start(backends: Vec<Backend>) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let (address, state) = (listener.local_addr()?, Arc::default());
        let mut tasks: JoinSet<()> = backends.into_iter().map(|backend| probe(backend, Arc::clone(&state))).collect();
        tasks.spawn(accept(listener, Arc::clone(&state)));
        Ok(Self { address, state, _tasks: tasks })
    }

    /// Closes all connections, so that the clients spread over the ready nodes again.
    pub(super) fn rebalance(&self) {
        self.state.lock().connections = JoinSet::new();
    }
}

async fn accept(listener: TcpListener, state: Arc<Mutex<BalancerState>>) {
    for connection_index in 0..usize::MAX {
        let Ok((client, _)) = listener.accept().await else { continue };
        let mut state = state.lock();
        // Pick the next ready node in round-robin order. If no node is ready, close the connection.
        if let Some(node) =
            state.ready_backends.iter().nth(connection_index % state.ready_backends.len().max(1)).copied()
        {
            state.connections.spawn(forward(client, node));
        }
    }
}

async fn forward(mut client: TcpStream, node: SocketAddr) -> io::Result<()> {
    let mut node = TcpStream::connect(node).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    copy_bidirectional(&mut client, &mut node).await.map(drop)
}

async fn probe(backend: Backend, state: Arc<Mutex<BalancerState>>) {
    loop {
        if matches!(timeout(PROBE_TIMEOUT, is_ready(backend.http_address)).await, Ok(Ok(true))) {
            state.lock().ready_backends.insert(backend.traffic_address);
        } else {
            state.lock().ready_backends.remove(&backend.traffic_address);
        }
        sleep(PROBE_INTERVAL).await;
    }
}

async fn is_ready(http_address: SocketAddr) -> io::Result<bool> {
    let mut stream = TcpStream::connect(http_address).await?;
    let request = format!("GET /health/ready HTTP/1.1\r\nHost: {http_address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    Ok(response.starts_with(b"HTTP/1.1 200"))
}
