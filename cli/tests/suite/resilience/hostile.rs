//! Tests that a node under attack from hostile clients still serves an honest client and stays within its memory limit.
//!
//! The test asserts only counts and memory use. It prints the honest client's latency before and during the attack, but
//! makes no assertion on it, because other processes may load the machine. The attackers' threads run at a low
//! priority, because real attackers would use their own machines.

use std::time::{Duration, Instant};

use bytes::Bytes;
use client::Client;
use proto::wire;
use proto::wire::ledger_client::LedgerClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::transport::Channel;

use super::clients::{build_signed_issuance, commit, key, with_timeout};
use super::process::NodeProcess;

/// The number of transactions that the honest client commits in each measurement.
const HONEST_TRANSACTION_COUNT: i128 = 300;
/// The lowest thread priority of the operating system.
const LOWEST_PRIORITY: i32 = 19;
/// Number of connections that send nothing, or only half of a request.
const HALF_OPEN_CONNECTION_COUNT: usize = 2_000;
/// The limit of the node's memory during the attack, in bytes: 256 MiB of incomplete messages, 64 MiB of queued
/// transactions, RocksDB's buffers, and the allocator's overhead.
const RESIDENT_BYTES_MAX: u64 = 1_536 * 1024 * 1024;

/// The median latency of the honest client's transactions.
async fn median_latency(client: &Client) -> Duration {
    let mut latencies = Vec::new();
    for quantity in 1..=HONEST_TRANSACTION_COUNT {
        let transaction = build_signed_issuance(client, &key(1), key(2).party(), quantity).await;
        let begin = Instant::now();
        commit(client, &transaction).await;
        latencies.push(begin.elapsed());
    }
    latencies.sort();
    latencies[latencies.len() / 2]
}

async fn connect_grpc(node: &str) -> LedgerClient<Channel> {
    LedgerClient::connect(format!("http://{node}")).await.unwrap()
}

/// Opens a connection, sends these bytes, and then stays silent.
async fn hold_half_open(address: String, sent: Vec<u8>) {
    let Ok(mut stream) = TcpStream::connect(address).await else { return };
    if stream.write_all(&sent).await.is_ok() {
        std::future::pending::<()>().await;
    }
}

/// Repeats the same requests over one stream, with or without reading the responses.
async fn flood(node: String, requests: Vec<wire::SubmitRequest>, reads_responses: bool) {
    loop {
        let endless = tokio_stream::iter(requests.clone().into_iter().cycle());
        let Ok(responses) = connect_grpc(&node).await.submit_batches(endless).await else { continue };
        let mut responses = responses.into_inner();
        if !reads_responses {
            tokio::time::sleep(Duration::from_secs(600)).await;
        }
        while let Some(Ok(_)) = responses.next().await {}
    }
}

/// Sends messages above the size limit, one after another.
async fn send_oversized(node: String) {
    let transactions = vec![Bytes::from(vec![0; 12 * 1024 * 1024])];
    let mut stub = connect_grpc(&node).await;
    loop {
        let submission = wire::Submission { tag: 1, transactions: transactions.clone() };
        let request = wire::SubmitRequest { submissions: vec![submission], timeout_ms: 0 };
        assert!(stub.submit(request).await.is_err());
    }
}

/// Subscribes to all updates and reads none.
async fn subscribe_without_reading(node: String) {
    let request = wire::WatchUpdatesRequest { from_batch: 1, with_records: true, ..Default::default() };
    let updates = connect_grpc(&node).await.watch_updates(request).await;
    std::future::pending::<()>().await;
    drop(updates);
}

fn build_submit_request<'a>(members: impl IntoIterator<Item = &'a Bytes>) -> wire::SubmitRequest {
    let submission = |bytes: &Bytes| wire::Submission { tag: 1, transactions: vec![bytes.clone()] };
    wire::SubmitRequest { submissions: members.into_iter().map(submission).collect(), timeout_ms: 0 }
}

/// Builds two lists of requests: the first with valid transactions, and the second with copies whose signatures are
/// corrupt.
async fn valid_and_invalid_requests(client: &Client) -> [Vec<wire::SubmitRequest>; 2] {
    let mut valid = Vec::new();
    for quantity in 1..=2_000 {
        valid.push(build_signed_issuance(client, &key(9), key(10).party(), quantity).await.bytes().clone());
    }
    let falsified = |bytes: &Bytes| {
        let mut bytes = bytes.to_vec();
        bytes.last_mut().into_iter().for_each(|byte| *byte ^= 1);
        Bytes::from(bytes)
    };
    let invalid: Vec<Bytes> = valid.iter().map(falsified).collect();
    [valid, invalid].map(|all| all.chunks(100).map(build_submit_request).collect())
}

/// The tasks that simulate hostile clients, and their low-priority runtime. Dropping this value cancels the tasks.
struct Attackers {
    runtime: Option<Runtime>,
    tasks: JoinSet<()>,
}

impl Attackers {
    fn new() -> Self {
        let lower_priority = || rustix::process::setpriority_process(None, LOWEST_PRIORITY).map(drop).unwrap();
        let runtime =
            Builder::new_multi_thread().worker_threads(2).enable_all().on_thread_start(lower_priority).build();
        Self { runtime: Some(runtime.unwrap()), tasks: JoinSet::new() }
    }

    fn spawn(&mut self, attacker: impl Future<Output = ()> + Send + 'static) {
        let runtime = self.runtime.as_ref().unwrap().handle();
        self.tasks.spawn_on(attacker, runtime);
    }
}

impl Drop for Attackers {
    fn drop(&mut self) {
        self.runtime.take().unwrap().shutdown_background();
    }
}

/// Starts all attacks that never commit a transaction.
fn start_attacks(node: &NodeProcess, invalid: &[wire::SubmitRequest]) -> Attackers {
    let mut attackers = Attackers::new();
    let (grpc, http) = (|| node.grpc_address.clone(), || node.http_address.clone());
    let half_openings: [(String, &[u8]); 4] = [
        (grpc(), b""),
        (grpc(), b"PRI * HTTP/2.0\r\n"),
        (http(), b""),
        (http(), b"POST /v1/submissions HTTP/1.1\r\nContent-Le"),
    ];
    for (address, sent) in half_openings.iter().cycle().take(HALF_OPEN_CONNECTION_COUNT) {
        attackers.spawn(hold_half_open(address.clone(), sent.to_vec()));
    }
    let large = vec![build_submit_request(&vec![Bytes::from(vec![0; 255 * 1024]); 30])];
    for reads_responses in [true, false, false] {
        attackers.spawn(flood(grpc(), invalid.to_vec(), reads_responses));
        attackers.spawn(flood(grpc(), large.clone(), reads_responses));
    }
    attackers.spawn(send_oversized(grpc()));
    // Announce a request body that is within the size limit, and send only half of it.
    let head = b"POST /v1/submissions HTTP/1.1\r\nHost: a\r\nContent-Length: 8000000\r\n\r\n";
    for _ in 0..150 {
        attackers.spawn(hold_half_open(http(), [&head[..], &[b' '; 4_000_000]].concat()));
    }
    for _ in 0..100 {
        attackers.spawn(subscribe_without_reading(grpc()));
    }
    attackers
}

/// The honest client's median latency and the node's peak memory use during one phase of the test.
#[derive(Debug)]
struct ClientMeasurements {
    latency: Duration,
    /// The node's highest memory use during the measurement, in bytes.
    peak_resident_bytes: u64,
}

async fn measure(node: &NodeProcess, client: &Client) -> ClientMeasurements {
    let mut peak_resident_bytes = 0;
    let watching = async {
        loop {
            peak_resident_bytes = node.resident_bytes().max(peak_resident_bytes);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let latency = tokio::select! {
        // This branch cannot wait for ever, because a transaction that hangs fails the test.
        latency = median_latency(client) => latency,
        () = watching => unreachable!("it never ends"),
    };
    ClientMeasurements { latency, peak_resident_bytes }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn hostile_clients_neither_stop_an_honest_one_nor_fill_the_memory() {
    service::connections::raise_open_file_limit();
    let directory = tempfile::tempdir().unwrap();
    let mut node = NodeProcess::start(&directory.path().join("data"), 1).unwrap();
    let client = node.client();
    let [valid, invalid] = valid_and_invalid_requests(&client).await;
    let baseline = measure(&node, &client).await;
    let mut attackers = start_attacks(&node, &invalid);
    let attacked = measure(&node, &client).await;
    for reads_responses in [true, false, false] {
        attackers.spawn(flood(node.grpc_address.clone(), valid.clone(), reads_responses));
    }
    let flooded = measure(&node, &client).await;
    drop(attackers);
    let afterwards = measure(&node, &client).await;
    for (phase, measured) in [
        ("alone", &baseline),
        ("attacked", &attacked),
        ("attacked, in a flood of right transactions", &flooded),
        ("afterwards", &afterwards),
    ] {
        let ratio = measured.latency.div_duration_f64(baseline.latency);
        let mebibytes = measured.peak_resident_bytes / 1024 / 1024;
        eprintln!("{phase}: median latency {:?}, {ratio:.1} times as long as alone; {mebibytes} MiB", measured.latency);
        assert!(measured.peak_resident_bytes < RESIDENT_BYTES_MAX, "{phase}");
    }
    assert!(node.process.try_wait().is_none());
    node.stop();
}

/// Requests the node's health over this connection, and returns the first line of the response.
async fn fetch_health_status_line(connection: &mut TcpStream) -> String {
    connection.write_all(b"GET /health/live HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    let mut response = [0; 4_096];
    let read = with_timeout(connection.read(&mut response)).await.unwrap();
    String::from_utf8_lossy(&response[..read]).lines().next().unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_without_a_complete_request_are_closed() {
    let directory = tempfile::tempdir().unwrap();
    let node = NodeProcess::start(&directory.path().join("data"), 1).unwrap();
    let closures = [
        (&node.grpc_address, &b""[..]),
        (&node.grpc_address, b"PRI * HTTP/2.0\r\n"),
        (&node.http_address, b""),
        (&node.http_address, b"GET /v1/status HT"),
        (&node.http_address, b"POST /v1/submissions HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\n{"),
    ]
    .map(|(address, sent)| async move {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(sent).await.unwrap();
        // A connection reset is also acceptable, as long as the node closes the connection.
        let mut response = Vec::new();
        drop(stream.read_to_end(&mut response).await);
    });
    // A connection that has completed a request must stay open, because load balancers reuse connections after long
    // idle periods.
    let mut persistent = TcpStream::connect(&node.http_address).await.unwrap();
    assert_eq!(fetch_health_status_line(&mut persistent).await, "HTTP/1.1 200 OK");
    with_timeout(futures::future::join_all(closures)).await;
    assert_eq!(fetch_health_status_line(&mut persistent).await, "HTTP/1.1 200 OK");
    commit(&node.client(), &build_signed_issuance(&node.client(), &key(1), key(2).party(), 1).await).await;
    node.stop();
}
