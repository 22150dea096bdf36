//! Tests that listings look up their assets concurrently.

use std::sync::Arc;
use std::time::Duration;

use client::testkit::{LocalLedger, LocalNode};
use client::{BatchStream, EventStream, Key, LedgerApi, Problem, UpdateStream};
use desk_engine::{MemoryDisk, SettlementRecord};
use futures::FutureExt;
use futures::future::BoxFuture;
use ledger::{AssetType, EventKind, Leg, LogTime, Quantity, TransactionId};
use proto::wire;
use tokio::time::{Instant, sleep};

use crate::seams_only::run_with_client;

/// The simulated network latency. With the clock paused, only round trips advance it, so elapsed time counts the
/// sequential round trips.
const ROUND_TRIP: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct DelayedNode(Arc<LocalNode>);

macro_rules! delayed {
    ($($name:ident($request:ident) -> $response:ty;)+) => {$(
        fn $name(&self, request: wire::$request) -> BoxFuture<'static, Result<$response, Problem>> {
            let response = self.0.$name(request);
            sleep(ROUND_TRIP).then(|()| response).boxed()
        }
    )+};
}

impl LedgerApi for DelayedNode {
    delayed! {
        submit(SubmitRequest) -> wire::SubmitResponse;
        get_transaction(GetTransactionRequest) -> wire::TransactionStatus;
        get_receipt(GetReceiptRequest) -> wire::GetReceiptResponse;
        get_head(GetHeadRequest) -> wire::GetHeadResponse;
        get_consistency(GetConsistencyRequest) -> wire::GetConsistencyResponse;
        get_cluster(GetClusterRequest) -> wire::ClusterInfo;
        get_asset_status(GetAssetRequest) -> wire::AssetStatus;
        get_balances(GetBalancesRequest) -> wire::Balances;
        find_position(FindPositionRequest) -> wire::LogPosition;
        get_references(GetReferencesRequest) -> wire::ReferenceStatuses;
        watch_changes(WatchEventsRequest) -> client::ChangeStream;
        list_holdings(ListHoldingsRequest) -> wire::ListHoldingsResponse;
        list_proposals(ListProposalsRequest) -> wire::ListProposalsResponse;
        watch_updates(WatchUpdatesRequest) -> UpdateStream;
        watch_events(WatchEventsRequest) -> EventStream;
    }

    fn submit_batches(&self) -> BoxFuture<'static, Result<BatchStream, Problem>> {
        self.0.submit_batches()
    }
}

fn issue_of_new_asset(number: u64) -> SettlementRecord {
    let [issuer, receiver] = [9, 1].map(|seed| Key::from_seed([seed; 32]).party());
    let asset = AssetType { issuer, symbol: format!("A{number}").parse().unwrap() };
    SettlementRecord {
        position: 0,
        event: EventKind::Issued,
        transaction: TransactionId::from_bytes([1; 32]),
        batch: 1,
        time: LogTime::ZERO,
        terms: None,
        legs: vec![Leg { payer: issuer, receiver, asset, quantity: Quantity::new(1) }],
        nonce: 0,
        allocations: Vec::new(),
        references: Vec::new(),
    }
}

#[test]
fn a_listing_of_unsolicited_assets_takes_a_few_round_trips() {
    let ledger = LocalLedger::new("desk");
    let client = || ledger.client_builder().node(Arc::new(DelayedNode(ledger.node()))).connect().unwrap();
    run_with_client(client, &MemoryDisk::default(), async |engine| {
        let (records, started) = (Vec::from_iter((0..300).map(issue_of_new_asset)), Instant::now());
        assert_eq!(engine.presenter().views(&records, None).await.unwrap().len(), 300);
        let round_trips = started.elapsed().as_millis() / ROUND_TRIP.as_millis();
        assert!(round_trips <= 3, "{round_trips}");
    });
}
