//! A TCP proxy that a test can redirect, to simulate a load balancer or a second address of a node.

use std::net::SocketAddr;
use std::sync::Arc;

use seams::sync::Mutex;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};

/// A redirectable TCP proxy. Dropping it closes its port and its connections.
pub struct TcpProxy {
    address: SocketAddr,
    state: Arc<Mutex<ProxyState>>,
    accept_task: JoinHandle<()>,
}

struct ProxyState {
    target: SocketAddr,
    connections: Vec<AbortHandle>,
}

impl TcpProxy {
    /// Starts a proxy to `target` on a reserved port.
    pub async fn start(target: SocketAddr) -> Self {
        Self::listen(crate::addresses::reserve_free_addresses(1)[0], target).await
    }

    pub async fn listen(address: SocketAddr, target: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(Mutex::new(ProxyState { target, connections: Vec::new() }));
        let shared = Arc::clone(&state);
        let accept_task = tokio::spawn(async move {
            let mut tasks = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                let mut state = shared.lock();
                let connection = tasks.spawn(forward(client, state.target));
                state.connections.push(connection);
            }
        });
        Self { address, state, accept_task }
    }

    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Changes the target of new connections only.
    pub fn redirect(&self, target: SocketAddr) {
        self.state.lock().target = target;
    }

    /// Closes the established connections.
    pub fn disconnect(&self) {
        self.state.lock().connections.iter().for_each(AbortHandle::abort);
    }

    /// Returns the number of connections that the proxy has accepted, including closed ones.
    pub fn accepted_count(&self) -> usize {
        self.state.lock().connections.len()
    }

    /// The connections that are still open, numbered from 0 in the order of their arrival.
    pub fn open_connections(&self) -> Vec<usize> {
        let connections = &self.state.lock().connections;
        (0..connections.len()).filter(|number| !connections[*number].is_finished()).collect()
    }
}

impl Drop for TcpProxy {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

async fn forward(mut client: TcpStream, target: SocketAddr) -> std::io::Result<(u64, u64)> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    copy_bidirectional(&mut client, &mut server).await
}
