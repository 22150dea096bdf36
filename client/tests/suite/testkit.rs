//! Tests that the in-memory ledger behaves like real nodes under pruning, restores and delays.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use client::settle::{ErrorKind, Ledger};
use client::testkit::{LocalLedger, LocalNode};
use client::{Client, Consistency, LedgerMismatch, ProblemKind, SignedTransaction};
use futures::StreamExt;
use ledger::{AssetType, LogTime};

use crate::support::{key, quantity};

async fn issuance(client: &Client, reference: &str) -> SignedTransaction {
    let asset = AssetType { issuer: key(1).party(), symbol: "USD".parse().unwrap() };
    let mut transaction = client.begin().await.unwrap();
    transaction.issue(asset, asset.issuer, quantity(1)).reference(asset.issuer, reference.parse().unwrap());
    transaction.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap()
}

async fn try_issue(client: &Client, reference: &str) -> bool {
    client.submit(&issuance(client, reference).await).await.is_committed()
}

#[tokio::test]
async fn references_outlast_their_batches_until_they_are_pruned_too() {
    let ledger = LocalLedger::new("testkit");
    let client = ledger.client();
    assert!(try_issue(&client, "A").await && try_issue(&client, "B").await);
    let (party, reference) = (key(1).party(), "A".parse().unwrap());
    let status = async || client.reference_status(&party, &reference, Consistency::Local).await.unwrap();
    let (before, mut lagging) = (status().await, client.events(1, &[]).await.unwrap());
    ledger.prune_batches();
    assert_eq!(lagging.next().await.unwrap().unwrap_err().kind, ProblemKind::PositionUnavailable);
    assert_eq!(status().await, before);
    assert!(!try_issue(&client, "A").await);
    ledger.prune_history();
    let after = status().await;
    assert!(after.found.is_none() && after.forgotten.is_some());
    assert!(try_issue(&client, "A").await);
}

#[tokio::test(start_paused = true)]
async fn a_restore_discards_later_transactions_and_refuses_earlier_clients() {
    let ledger = LocalLedger::new("testkit");
    ledger.set_incarnation([1; 16]);
    let old = ledger.client();
    assert!(try_issue(&old, "A").await);
    let backup = ledger.backup();
    assert!(try_issue(&old, "B").await);
    let mut stream = old.events(3, &[]).await.unwrap();
    ledger.restore(&backup);
    assert!(!matches!(stream.next().await, Some(Ok(_))));
    let refusal = old.forgotten_references(Consistency::Local).await.unwrap_err();
    assert_eq!(LedgerMismatch::of(&refusal), Some(LedgerMismatch::OtherIncarnation));
    let new = ledger.client();
    assert_eq!(new.events(3, &[]).await.err().unwrap().kind, ProblemKind::PositionUnavailable);
    assert!(!try_issue(&new, "A").await && try_issue(&new, "B").await);
}

#[tokio::test]
async fn a_held_submission_commits_after_its_client_has_given_up() {
    let ledger = LocalLedger::new("testkit");
    let node = ledger.node();
    let client = ledger.client_builder().node(node.clone()).connect().unwrap();
    let transaction = issuance(&client, "A").await;
    node.hold_submissions();
    tokio::select! {
        outcome = client.submit(&transaction) => panic!("{outcome:?}"),
        () = node.wait_until_held(1) => assert_eq!(ledger.size(), 0),
    }
    node.release_submissions();
    assert_eq!(ledger.size(), 1);
}

// Earlier releases implement `UnwindSafe` and `RefUnwindSafe` for these types, so this release must too.
const _: fn(&(LocalLedger, LocalNode)) -> &(dyn UnwindSafe + RefUnwindSafe) = |both| both;

#[tokio::test(start_paused = true)]
async fn a_partial_capture_that_is_pruned_during_a_read_is_not_reported_as_two_settlements() {
    let local = LocalLedger::new("testkit");
    let ledger = Ledger::builder("testkit").local(&local).connect().await.unwrap();
    let (buyer, shop) = (ledger.account(key(1)).await.unwrap(), ledger.account(key(2)).await.unwrap());
    let usd = buyer.define_asset("USD", "US dollar", 0).await.unwrap();
    buyer.issue("opening", buyer.party(), usd.amount("10").unwrap()).await.unwrap();
    buyer.hold("H", shop.party(), usd.amount("10").unwrap(), Duration::from_secs(60)).await.unwrap();
    let start = ledger.cursor().await.unwrap();
    let capture = shop.capture_part("H", buyer.party(), None, usd.amount("7").unwrap()).await.unwrap();
    let first_event = async || shop.events(Some(start.clone())).next().await;
    assert_eq!(first_event().await.unwrap().unwrap().changes(), [usd.amount("7").unwrap()]);
    // The batch can still be streamed, but its transaction is gone when the reader asks for it.
    local.forget(&capture.transaction(), LogTime::ZERO);
    assert_eq!(first_event().await.unwrap_err().kind(), ErrorKind::Pruned);
}
