//! Tests of receipts and signed heads, with which a client can prove outcomes and detect forks.

use crate::support::{ClientFixture, describe_outcome};
use client::testkit::LocalLedger;
use client::{Consistency, HeadFault, HeadTracker, Key, ReceiptStore, ReceiptStoreFault, TrustedNodes};
use ledger::TransactionId;
use ledger::receipt::ReceiptFault;

#[tokio::test]
async fn a_receipt_is_fetched_verified_stored_and_loaded() {
    let fixture = ClientFixture::funded().await;
    let outcome =
        fixture.alice.transfer(fixture.bob.party(), fixture.asset("USD"), crate::support::quantity(1)).await.unwrap();
    let client::Outcome::Committed { record, .. } = &outcome else { panic!("{}", describe_outcome(&outcome)) };
    let receipt = fixture.client.receipt(&record.transaction).await.unwrap();
    assert_eq!(receipt.record, *record);
    let trusted = fixture.ledger.trusted();
    receipt.verify(&trusted.cluster, &trusted.keys, 1).unwrap();
    let untrusted_keys = [Key::from_seed([9; 32]).party()];
    assert!(matches!(
        receipt.verify(&trusted.cluster, &untrusted_keys, 1),
        Err(ReceiptFault::TooFewSignatures { found: 0, .. })
    ));

    let directory = tempfile::tempdir().unwrap();
    let store = ReceiptStore::open(directory.path().join("receipts")).unwrap();
    assert_eq!(store.load(&record.transaction).unwrap(), None);
    let path = store.keep(&receipt).unwrap();
    assert_eq!(store.load(&record.transaction).unwrap(), Some(receipt));
    assert_eq!(store.transactions().unwrap(), [record.transaction]);

    let other = TransactionId::from_bytes([5; 32]);
    std::fs::rename(path, store.path(&other)).unwrap();
    assert!(matches!(store.load(&other), Err(ReceiptStoreFault::OtherContent { .. })));
}

#[tokio::test]
async fn an_unsequenced_transaction_has_no_receipt() {
    let fixture = ClientFixture::funded().await;
    let problem = fixture.client.receipt(&TransactionId::from_bytes([5; 32])).await.unwrap_err();
    assert_eq!(problem.kind, client::ProblemKind::NotFound);
}

#[tokio::test]
async fn the_head_tracker_advances_and_survives_a_restart() {
    let fixture = ClientFixture::funded().await;
    let mut tracker = HeadTracker::new(fixture.ledger.trusted());
    let first = tracker.advance(&fixture.client).await.unwrap();
    for _ in 0..5 {
        fixture.fund(&fixture.alice, "USD", 1).await;
    }
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("head");
    tracker.save(&file).unwrap();
    let mut tracker = HeadTracker::load(fixture.ledger.trusted(), &file).unwrap();
    assert_eq!(tracker.newest(), Some(&first));
    let second = tracker.advance(&fixture.client).await.unwrap();
    assert_eq!(second.size.get(), first.size.get() + 5);
    assert_eq!(tracker.advance(&fixture.client).await.unwrap(), second, "an unchanged ledger is consistent too");
}

#[tokio::test]
async fn an_older_head_is_verified_against_the_newest_without_replacing_it() {
    let fixture = ClientFixture::funded().await;
    let older = fixture.client.head(Consistency::Linearizable).await.unwrap();
    fixture.fund(&fixture.alice, "USD", 1).await;
    let mut tracker = HeadTracker::new(fixture.ledger.trusted());
    let newest = tracker.advance(&fixture.client).await.unwrap();
    assert_eq!(tracker.observe(&fixture.client, older.clone()).await.unwrap(), older.head);
    assert_eq!(tracker.newest(), Some(&newest));
}

#[tokio::test]
async fn a_fork_is_found_with_both_signed_heads_as_evidence() {
    // Simulate a fork with two ledgers that have the same name and node key, but different histories.
    let (fixture, forked) = (ClientFixture::funded().await, ClientFixture::funded().await);
    let mut tracker = HeadTracker::new(fixture.ledger.trusted());
    tracker.advance(&fixture.client).await.unwrap();
    let fault = tracker.advance(&forked.client).await.unwrap_err();
    assert!(matches!(fault, HeadFault::Forked(_)), "the same size: {fault}");
    forked.fund(&forked.alice, "USD", 1).await;
    let fault = tracker.advance(&forked.client).await.unwrap_err();
    assert!(matches!(fault, HeadFault::Unconnected { .. }), "a larger size: {fault}");
}

#[tokio::test]
async fn a_rollback_is_detected() {
    let fixture = ClientFixture::funded().await;
    fixture.fund(&fixture.alice, "USD", 1).await;
    let mut tracker = HeadTracker::new(fixture.ledger.trusted());
    let newest = tracker.advance(&fixture.client).await.unwrap();
    let rolled_back = ClientFixture::funded().await;
    assert!(tracker.advance(&rolled_back.client).await.is_err());
    assert_eq!(tracker.newest(), Some(&newest), "the verified head is retained");
}

#[tokio::test]
async fn the_verified_head_is_still_enforced_after_the_trusted_nodes_change() {
    let fixture = ClientFixture::funded().await;
    fixture.fund(&fixture.alice, "USD", 1).await;
    let trusted = fixture.ledger.trusted();
    let mut tracker = HeadTracker::new(trusted.clone());
    let newest = tracker.advance(&fixture.client).await.unwrap();
    tracker.trust(TrustedNodes { keys: Vec::new(), ..trusted.clone() });
    assert!(matches!(tracker.advance(&fixture.client).await, Err(HeadFault::Untrusted(_))));
    assert_eq!(tracker.newest(), Some(&newest), "the verified head is retained");
    tracker.trust(trusted);
    assert!(tracker.advance(&ClientFixture::funded().await.client).await.is_err(), "a rollback");
    assert!(tracker.advance(&fixture.client).await.is_ok());
}

#[tokio::test]
async fn an_unsigned_head_is_untrusted() {
    let fixture = ClientFixture::funded().await;
    let mut tracker = HeadTracker::new(fixture.ledger.trusted());
    let mut head = fixture.client.head(Consistency::Linearizable).await.unwrap();
    head.head.batch += 1;
    assert!(matches!(tracker.observe(&fixture.client, head).await, Err(HeadFault::Untrusted(_))));
}

#[tokio::test]
async fn a_transaction_that_names_a_head_is_rejected_on_a_fork() {
    let (fixture, forked) = (ClientFixture::funded().await, ClientFixture::funded().await);
    let mut tracker = HeadTracker::new(fixture.ledger.trusted());
    let head = tracker.advance(&fixture.client).await.unwrap();
    let mut transaction = fixture.client.begin().await.unwrap();
    transaction.after_head(&head).issue(fixture.asset("USD"), fixture.alice.party(), crate::support::quantity(1));
    let signed = transaction.prepare().unwrap().sign(&crate::support::key(1)).unwrap().finish().unwrap();
    assert_eq!(describe_outcome(&forked.client.submit(&signed).await), "HeadUnknown");
    assert!(fixture.client.submit(&signed).await.is_committed());
}

#[tokio::test]
async fn a_head_of_another_ledger_is_untrusted() {
    let fixture = ClientFixture::funded().await;
    let other = LocalLedger::new("other");
    let mut tracker = HeadTracker::new(fixture.ledger.trusted());
    assert!(matches!(tracker.advance(&other.client()).await, Err(HeadFault::Untrusted(_))));
}
