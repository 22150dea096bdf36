//! Tests the internal gRPC transport that nodes and validators use, over loopback connections.

use std::net::SocketAddr;
use std::sync::{Arc, Barrier, mpsc};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use node::grpc;
use node::network::{GrpcTransport, InternalServer};
use seams::{Address, BoxFuture, CallError, Duplex, Method, Service, Transport};
use service::connections::LimitedListener;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A test service that echoes requests, refuses `Validate`, and never responds to `Forward`.
struct Echo;

impl Service for Echo {
    fn handle(&self, method: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>> {
        async move {
            if method == Method::Validate {
                return Err(refusal());
            }
            if method == Method::Forward {
                std::future::pending::<()>().await;
            }
            Ok(body)
        }
        .boxed()
    }

    fn accept(&self, _method: Method, duplex: Duplex) {
        let Duplex { outgoing, mut incoming } = duplex;
        tokio::spawn(async move {
            while let Some(Ok(body)) = incoming.recv().await {
                if outgoing.send(body).await.is_err() {
                    return;
                }
            }
        });
    }
}

fn refusal() -> CallError {
    CallError::Refused { code: 1, message: "busy".to_owned(), retry_after: Some(Duration::from_millis(7)) }
}

async fn start_echo_server(at: SocketAddr) -> (Address, JoinHandle<()>) {
    let listener = TcpListener::bind(at).await.unwrap();
    let address = Address::new(listener.local_addr().unwrap().to_string());
    let server = Server::builder().add_service(InternalServer::grpc_service(Arc::new(Echo)));
    let task = tokio::spawn(async move { server.serve_with_incoming(TcpIncoming::from(listener)).await.unwrap() });
    (address, task)
}

fn any_port() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_returns_a_response_a_refusal_or_a_timeout() {
    let (address, _server) = start_echo_server(any_port()).await;
    let transport = GrpcTransport::default();
    let body = Bytes::from(vec![7_u8; 20 * 1024 * 1024]);
    assert_eq!(transport.call(&address, Method::Status, body.clone(), TIMEOUT).await, Ok(body));
    assert_eq!(transport.call(&address, Method::Validate, Bytes::new(), TIMEOUT).await, Err(refusal()));
    let time_limit = Duration::from_millis(50);
    assert_eq!(transport.call(&address, Method::Forward, Bytes::new(), time_limit).await, Err(CallError::Timeout));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_port_or_an_invalid_name_is_unreachable() {
    let transport = GrpcTransport::default();
    // Bind a port and close it again, to get an address at which nothing listens.
    let address = TcpListener::bind(any_port()).await.unwrap().local_addr().unwrap().to_string();
    for address in [address, "does-not-exist.invalid:1".to_owned(), "no address".to_owned()] {
        let response = transport.call(&Address::new(address), Method::Status, Bytes::new(), TIMEOUT).await;
        assert!(matches!(response, Err(CallError::Unreachable(_))), "{response:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_transport_reconnects_to_a_restarted_peer() {
    let (address, server) = start_echo_server(any_port()).await;
    let transport = GrpcTransport::default();
    assert!(transport.call(&address, Method::Status, Bytes::new(), TIMEOUT).await.is_ok());
    server.abort();
    drop(server.await);
    let (address, _server) = start_echo_server(address.as_str().parse().unwrap()).await;
    // The first call may fail on the old connection. The next one gets a new connection.
    let first = transport.call(&address, Method::Status, Bytes::new(), TIMEOUT).await;
    if first.is_err() {
        assert!(transport.call(&address, Method::Status, Bytes::new(), TIMEOUT).await.is_ok());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_preserves_message_order_and_closes_in_both_directions() {
    let (address, _server) = start_echo_server(any_port()).await;
    let transport = GrpcTransport::default();
    let Duplex { outgoing, mut incoming } = transport.open(&address, Method::RaftAppend).await.unwrap();
    let sending = tokio::spawn(async move {
        for number in 0..1_000_u32 {
            outgoing.send(Bytes::copy_from_slice(&number.to_le_bytes())).await.unwrap();
        }
    });
    for number in 0..1_000_u32 {
        assert_eq!(incoming.recv().await.unwrap().unwrap(), number.to_le_bytes().as_slice());
    }
    sending.await.unwrap();
    assert!(incoming.recv().await.is_none());
}

/// A test service that echoes requests. A `Forward` call stalls the server's thread by waiting twice at the barrier:
/// first to announce the stall, and then to be released.
struct BlockingEcho(Arc<Barrier>);

impl Service for BlockingEcho {
    fn handle(&self, method: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>> {
        if method == Method::Forward {
            self.0.wait();
            self.0.wait();
        }
        Echo.handle(Method::Status, body)
    }

    fn accept(&self, method: Method, duplex: Duplex) {
        Echo.accept(method, duplex);
    }
}

/// Starts a [`BlockingEcho`] server on its own thread, with a node's gRPC settings. Returns its address and barrier.
fn serve_on_one_thread() -> (Address, Arc<Barrier>) {
    let stall = Arc::new(Barrier::new(2));
    let service = Arc::new(BlockingEcho(Arc::clone(&stall)));
    let (address_sender, address_receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let listener = TcpListener::bind(any_port()).await.unwrap();
            address_sender.send(Address::new(listener.local_addr().unwrap().to_string())).unwrap();
            let connections = LimitedListener::new(listener, 10, 1);
            let routes = grpc::validator_routes(service);
            grpc::serve(connections, routes, std::future::pending()).await.unwrap();
        });
    });
    (address_receiver.recv().unwrap(), stall)
}

/// Checks that a server does not treat many cancelled calls as an attack. A stalled follower accumulates heartbeats
/// that the leader cancelled, and closing the connection would fail the other calls on it.
#[tokio::test]
async fn a_stalled_server_keeps_a_connection_with_many_cancelled_calls() {
    let (address, stall) = serve_on_one_thread();
    let transport = GrpcTransport::default();
    let start_call = |method| {
        let (transport, address) = (transport.clone(), address.clone());
        tokio::spawn(async move { transport.call(&address, method, Bytes::new(), TIMEOUT).await })
    };
    let stalling_call = start_call(Method::Forward);
    tokio::task::spawn_blocking({
        let stall = Arc::clone(&stall);
        move || stall.wait()
    })
    .await
    .unwrap();

    // The connection is established and the server is stalled. Pausing the clock makes each call time out as soon as it
    // has been sent, and prevents a slow machine from reaching the keep-alive timeout.
    tokio::time::pause();
    for _ in 0..200 {
        let response = transport.call(&address, Method::Status, Bytes::new(), Duration::from_millis(1)).await;
        assert_eq!(response, Err(CallError::Timeout));
    }
    // The server reads this call after all the cancelled ones.
    let last_call = start_call(Method::Status);
    tokio::time::sleep(Duration::from_millis(1)).await;
    tokio::time::resume();

    stall.wait();
    assert_eq!(stalling_call.await.unwrap(), Ok(Bytes::new()));
    assert_eq!(last_call.await.unwrap(), Ok(Bytes::new()));
}

/// Receives the next non-empty message. Returns the number of empty messages (progress notices) that preceded it, and
/// the message.
async fn next_message(incoming: &mut tokio::sync::mpsc::Receiver<Result<Bytes, CallError>>) -> (usize, Bytes) {
    let mut notices = 0;
    loop {
        let message = incoming.recv().await.unwrap().unwrap();
        if !message.is_empty() {
            return (notices, message);
        }
        notices += 1;
    }
}

/// Starts a proxy that limits each connection to about 40 kB/s, and returns its address. Each direction stalls after
/// `bytes_max` bytes.
async fn start_throttled_proxy(to: Address, bytes_max: u64) -> Address {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

    let carry = move |input: OwnedReadHalf, mut output: OwnedWriteHalf| async move {
        let (mut input, mut buffer) = (input.take(bytes_max), [0; 2_048]);
        while let Ok(count @ 1..) = input.read(&mut buffer).await
            && output.write_all(&buffer[..count]).await.is_ok()
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        std::future::pending::<()>().await;
    };
    let listener = TcpListener::bind(any_port()).await.unwrap();
    let address = Address::new(listener.local_addr().unwrap().to_string());
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let (near, far) =
                (near.into_split(), tokio::net::TcpStream::connect(to.as_str()).await.unwrap().into_split());
            tokio::spawn(futures::future::join(carry(near.0, far.1), carry(far.0, near.1)));
        }
    });
    address
}

/// Checks that a slow transfer succeeds while it makes progress, even if the request and the response each take longer
/// than both the call timeout and the keep-alive timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_messages_time_out_only_if_the_transfer_stalls() {
    let ((server, _), body) = (serve_on_one_thread(), Bytes::from(vec![7; 220_000]));
    let call = async |bytes_max| {
        let address = start_throttled_proxy(server.clone(), bytes_max).await;
        GrpcTransport::default().call(&address, Method::RaftAppend, body.clone(), Duration::from_secs(4)).await
    };
    let stream = async {
        let address = start_throttled_proxy(server.clone(), u64::MAX).await;
        let mut stream = GrpcTransport::default().open(&address, Method::RaftAppend).await.unwrap();
        stream.outgoing.send(body.clone()).await.unwrap();
        next_message(&mut stream.incoming).await
    };
    let (moving, stuck, (notices, echoed)) = tokio::join!(call(u64::MAX), call(50_000), stream);
    assert_eq!([moving, stuck].map(|response| response.map(|it| it == body)), [Ok(true), Err(CallError::Timeout)]);
    assert!(notices > 0 && echoed == body, "{notices} notices");
}
