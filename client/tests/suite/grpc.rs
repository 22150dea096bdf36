//! Tests of the client over real gRPC connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::support::{ClientFixture, describe_outcome, key, quantity};
use client::testkit::{LocalLedger, LocalNode, serve_grpc};
use client::{Client, LedgerApi, Outcome, ProblemKind, Submitter, SubmitterOptions};
use proto::wire;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

async fn serve(node: Arc<LocalNode>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(serve_grpc(node, listener));
    address
}

/// An address where nothing listens.
async fn unused_address() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap()
}

async fn fixture() -> ClientFixture {
    let ledger = LocalLedger::new("grpc");
    let address = serve(ledger.node()).await;
    let builder =
        ledger.client_builder().endpoint(unused_address().await.to_string()).endpoint(format!("http://{address}"));
    let client = builder.deadline(Duration::from_secs(20)).connect().unwrap();
    ClientFixture::with_ledger(ledger, client).await
}

#[tokio::test]
async fn alice_and_bob_trade_over_grpc_though_one_endpoint_is_dead() {
    let fixture = fixture().await;
    fixture.fund(&fixture.alice, "USD", 1_000).await;
    fixture.fund(&fixture.bob, "EUR", 500).await;
    let (outcome, proposal) =
        fixture.alice.propose(&fixture.swap_terms(300, 200), fixture.one_minute_from_now()).await.unwrap();
    fixture.wait_until_visible(&fixture.bob, &outcome).await;
    let proposal = proposal.unwrap();
    assert_eq!(fixture.bob.wallet().proposals(), std::slice::from_ref(&proposal));
    let outcome = fixture.bob.settle(&proposal).await.unwrap();
    fixture.wait_until_visible(&fixture.alice, &outcome).await;
    assert_eq!(fixture.free_balance(&fixture.alice, "EUR"), 200);
}

#[tokio::test]
async fn a_pipeline_carries_thousands_of_transactions_over_one_connection() {
    let fixture = fixture().await;
    let mut transactions = Vec::new();
    for _ in 0..2_000 {
        let mut transaction = fixture.client.begin().await.unwrap();
        transaction.issue(fixture.asset("USD"), fixture.bob.party(), quantity(1));
        transactions.push(transaction.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap());
    }
    let submitter = Submitter::start(&fixture.client, SubmitterOptions::default());
    let outcomes = submitter.submit_many(transactions).await;
    assert!(outcomes.iter().all(Outcome::is_committed));
    assert_eq!(fixture.ledger.size(), 2_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn callers_that_become_ready_together_share_one_message() {
    const CALLER_COUNT: usize = 16;
    const ITERATION_COUNT: usize = 20;
    let ledger = LocalLedger::new("grpc");
    let node = ledger.node();
    let address = serve(Arc::clone(&node)).await;
    let client = ledger.client_builder().endpoint(address.to_string()).connect().unwrap();
    let submitter = Submitter::start(&client, SubmitterOptions::default());
    let asset = ledger::AssetType { issuer: key(1).party(), symbol: "USD".parse().unwrap() };
    for _ in 0..ITERATION_COUNT {
        let mut callers = Vec::new();
        for _ in 0..CALLER_COUNT {
            let mut transaction = client.begin().await.unwrap();
            transaction.issue(asset, asset.issuer, quantity(1));
            let signed = transaction.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
            let submitter = submitter.clone();
            callers.push(async move { submitter.submit(signed).await });
        }
        // Spawn the callers from the worker thread, so that they become ready together, as they would after a shared
        // response.
        let round = tokio::spawn(async { futures::future::join_all(callers.into_iter().map(tokio::spawn)).await });
        assert!(round.await.unwrap().into_iter().all(|outcome| outcome.unwrap().is_committed()));
    }
    // Allow up to three messages per iteration, because Tokio may resume the yielding sender before all callers have
    // submitted.
    let messages = node.pipeline_message_count();
    assert!(messages <= 3 * ITERATION_COUNT, "{messages} messages in {ITERATION_COUNT} rounds");
}

#[tokio::test]
async fn errors_arrive_with_their_code_and_details() {
    let fixture = fixture().await;
    let problem = fixture.client.receipt(&ledger::TransactionId::from_bytes([1; 32])).await.unwrap_err();
    assert_eq!(problem.kind, ProblemKind::NotFound);
    assert_eq!(problem.resource.unwrap().0, "transaction");
    fixture.ledger.prune_before(10);
    let watch = client::Watch { from_batch: 3, ..client::Watch::default() };
    let Err(problem) = fixture.client.updates(&watch).await else { panic!("batch 3 was pruned") };
    assert_eq!((problem.kind, problem.earliest_batch), (ProblemKind::PositionUnavailable, Some(10)));

    // If the connection breaks after the request was sent, a write may have taken effect, but a read cannot have.
    let read = node_that_disconnects().await.get_head(wire::GetHeadRequest::default()).await;
    assert_eq!(read.unwrap_err().kind, ProblemKind::Unreachable);
    let write = node_that_disconnects().await.submit_change(wire::SubmitChangeRequest::default()).await;
    assert_eq!(write.unwrap_err().kind, ProblemKind::OutcomeUnknown);
}

/// Returns a node that closes its connection as soon as it has received a request's first DATA frame.
async fn node_that_disconnects() -> Arc<dyn LedgerApi> {
    const DATA_FRAME_TYPE: u8 = 0;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = client::node_at(&listener.local_addr().unwrap().to_string(), None).unwrap();
    tokio::spawn(async move {
        let mut connection = listener.accept().await.unwrap().0;
        connection.read_exact(&mut [0; 24]).await.unwrap();
        // Send an empty SETTINGS frame, which completes the HTTP/2 handshake.
        connection.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
        while forward_frame(&mut connection, &mut tokio::io::sink()).await.unwrap() != DATA_FRAME_TYPE {}
    });
    node
}

/// Forwards one HTTP/2 frame (RFC 9113, section 4.1), and returns its type.
async fn forward_frame(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> std::io::Result<u8> {
    let mut header = [0; 9];
    from.read_exact(&mut header).await?;
    to.write_all(&header).await?;
    let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
    tokio::io::copy(&mut from.take(length.into()), to).await?;
    Ok(header[3])
}

#[tokio::test]
async fn a_submission_to_an_unreachable_node_is_refused() {
    let fixture = fixture().await;
    let unconnected =
        Client::builder().endpoint(unused_address().await.to_string()).deadline(Duration::from_millis(600));
    let unconnected = unconnected.connect().unwrap();
    let mut transaction = fixture.client.begin().await.unwrap();
    transaction.issue(fixture.asset("USD"), fixture.bob.party(), quantity(1));
    let signed = transaction.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
    let outcome = unconnected.submit(&signed).await;
    assert!(
        matches!(&outcome, Outcome::Refused { problem } if problem.kind == ProblemKind::Unreachable),
        "{}",
        describe_outcome(&outcome)
    );
}

/// Forwards one connection to `server`, and counts the client's PING frames.
async fn count_pings(listener: TcpListener, server: SocketAddr, pings: watch::Sender<usize>) -> std::io::Result<()> {
    const PING_FRAME_TYPE: u8 = 6;
    let (mut from_client, mut to_client) = listener.accept().await?.0.into_split();
    let (mut from_server, mut to_server) = TcpStream::connect(server).await?.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
    // Forward the HTTP/2 connection preface.
    tokio::io::copy(&mut (&mut from_client).take(24), &mut to_server).await?;
    loop {
        let frame_type = forward_frame(&mut from_client, &mut to_server).await?;
        pings.send_modify(|count| *count += usize::from(frame_type == PING_FRAME_TYPE));
    }
}

#[tokio::test]
async fn only_a_connection_with_open_calls_is_pinged() {
    let ledger = LocalLedger::new("grpc");
    let connect = async || {
        let (listener, (counter, pings)) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), watch::channel(0));
        let builder = ledger.client_builder().endpoint(listener.local_addr().unwrap().to_string());
        tokio::spawn(count_pings(listener, serve(ledger.node()).await, counter));
        let client = builder.ping_interval(Duration::from_millis(50)).connect().unwrap();
        client.cluster().await.unwrap();
        (client, pings)
    };
    let ((_idle, idle_pings), (watching, mut pings)) = (connect().await, connect().await);
    let before = *idle_pings.borrow();
    let _updates = watching.updates(&client::Watch::default()).await.unwrap();
    pings.wait_for(|count| *count >= 10).await.unwrap();
    // allow one ping that was already due when the idle client's last call ended
    assert!(*idle_pings.borrow() <= before + 1);
}
