//! Tests that listings look up their assets concurrently.

use std::sync::Arc;
use std::time::Duration;

use client::testkit::{Interceptor, LocalLedger, LocalNode, NodeCall, ResponseFuture};
use client::{BatchStream, Key, LedgerApi};
use desk_engine::{MemoryDisk, SettlementRecord};
use futures::FutureExt;
use ledger::{AssetType, EventKind, Leg, LogTime, Quantity, TransactionId};
use tokio::time::{Instant, sleep};

use crate::seams_only::run_with_client;

/// The simulated network latency. With the clock paused, only round trips advance it, so elapsed time counts the
/// sequential round trips.
const ROUND_TRIP_TIME: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct DelayedNode(Arc<LocalNode>);

impl Interceptor for DelayedNode {
    fn intercept<T: Send + 'static>(&self, _method: &'static str, call: impl NodeCall<T>) -> ResponseFuture<T> {
        let response = call(&*self.0);
        sleep(ROUND_TRIP_TIME).then(|()| response).boxed()
    }

    fn supports(method: &str) -> bool {
        matches!(
            method,
            "get_asset_status"
                | "get_balances"
                | "find_position"
                | "get_references"
                | "watch_changes"
                | "list_proposals"
                | "watch_events"
        )
    }

    fn submit_batches(&self) -> ResponseFuture<BatchStream> {
        self.0.submit_batches()
    }
}

fn issue_of_new_asset(number: u64) -> SettlementRecord {
    let [issuer, receiver] = [9, 1].map(|seed| Key::from_seed([seed; 32]).party());
    let asset = AssetType { issuer, symbol: format!("A{number}").parse().unwrap() };
    SettlementRecord {
        journal_position: 0,
        event_kind: EventKind::Issued,
        transaction: TransactionId::from_bytes([1; 32]),
        batch: 1,
        time: LogTime::ZERO,
        terms_id: None,
        legs: vec![Leg { payer: issuer, receiver, asset, quantity: Quantity::new(1) }],
        nonce: 0,
        allocations: Vec::new(),
        references: Vec::new(),
    }
}

#[test]
fn a_listing_of_unsolicited_assets_takes_a_few_round_trips() {
    let ledger = LocalLedger::new("desk");
    let client = || ledger.client_builder().node(DelayedNode(ledger.node()).into_node()).connect().unwrap();
    run_with_client(client, &MemoryDisk::default(), async |engine| {
        let (records, started) = (Vec::from_iter((0..300).map(issue_of_new_asset)), Instant::now());
        assert_eq!(engine.presenter().views(&records, None).await.unwrap().len(), 300);
        let round_trips = started.elapsed().as_millis() / ROUND_TRIP_TIME.as_millis();
        assert!(round_trips <= 3, "{round_trips}");
    });
}
