//! Tests that the wallet tracks the ledger and never gives the same input to two transaction builders.

use std::time::Duration;

use crate::support::{ClientFixture, describe_outcome, key, quantity};
use client::{Shortage, Wallet, WalletOptions};
use ledger::Quantity;

#[tokio::test]
async fn input_reservations_are_exclusive_and_are_released_when_dropped() {
    let fixture = ClientFixture::funded().await;
    fixture.fund(&fixture.alice, "USD", 50).await;
    let (wallet, alice, usd) = (fixture.alice.wallet(), fixture.alice.party(), fixture.asset("USD"));
    let first = wallet.select(&alice, &usd, quantity(10)).unwrap();
    let second = wallet.select(&alice, &usd, quantity(10)).unwrap();
    assert_ne!(first.outputs(), second.outputs());
    assert_eq!(first.outputs()[0].contract.value().unwrap().1, quantity(50), "the smallest that suffices");
    assert!(matches!(wallet.select(&alice, &usd, quantity(10)), Err(Shortage::Locked { .. })));
    assert!(matches!(wallet.select(&alice, &usd, quantity(2_000)), Err(Shortage::Insufficient { .. })));
    assert!(wallet.claim(&[first.outputs()[0].id]).is_none());
    let balance = wallet.balance(&alice, &usd);
    assert_eq!((balance.free, balance.claimed), (Quantity::ZERO, quantity(1_050)));
    drop(first);
    assert_eq!(wallet.balance(&alice, &usd).free, quantity(50));
    drop(second);
    assert_eq!(wallet.select(&alice, &usd, quantity(1_050)).unwrap().outputs().len(), 2);
}

#[tokio::test]
async fn the_balance_reports_allocated_funds_separately() {
    let fixture = ClientFixture::funded().await;
    assert!(
        fixture
            .alice
            .propose(&fixture.swap_terms(300, 200), fixture.one_minute_from_now())
            .await
            .unwrap()
            .0
            .is_committed()
    );
    let balance = fixture.alice.wallet().balance(&fixture.alice.party(), &fixture.asset("USD"));
    assert_eq!((balance.free, balance.allocated), (quantity(700), quantity(300)));
    assert_eq!(fixture.alice.wallet().assets(&fixture.alice.party()), [fixture.asset("USD")]);
}

#[tokio::test(start_paused = true)]
async fn inputs_stay_reserved_until_a_transaction_with_an_unknown_outcome_expires() {
    let fixture = ClientFixture::funded().await;
    let node = fixture.ledger.node();
    let builder = fixture.ledger.client_builder().node(node.clone()).deadline(Duration::from_secs(5));
    let hanging_client = builder.connect().unwrap();
    let account = client::Account::over(hanging_client.clone(), fixture.alice.wallet().clone(), key(2));
    hanging_client.cluster().await.unwrap();
    node.plan(vec![client::testkit::Mishap::Hang; 50]);
    let outcome = account.transfer(fixture.bob.party(), fixture.asset("USD"), quantity(1)).await.unwrap();
    assert!(!outcome.is_definite(), "{}", describe_outcome(&outcome));
    let (wallet, alice, usd) = (fixture.alice.wallet(), fixture.alice.party(), fixture.asset("USD"));
    assert!(matches!(wallet.select(&alice, &usd, quantity(1)), Err(Shortage::Locked { .. })));

    fixture.ledger.clock().advance(Duration::from_secs(120));
    fixture.fund(&fixture.alice, "EUR", 1).await;
    assert!(wallet.select(&alice, &usd, quantity(1)).is_ok());
}

#[tokio::test]
async fn a_new_wallet_reads_existing_holdings_page_by_page() {
    let fixture = ClientFixture::new().await;
    let (bank, alice, usd) = (fixture.bank.party(), fixture.alice.party(), fixture.asset("USD"));
    let mut outcome = None;
    for _ in 0..3 {
        let mut transaction = fixture.client.begin().await.unwrap();
        for _ in 0..900 {
            transaction.issue(usd, alice, quantity(1));
        }
        transaction.issue(usd, bank, quantity(1));
        let signed = transaction.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
        outcome = Some(fixture.client.submit(&signed).await);
    }
    fixture.wait_until_visible(&fixture.alice, &outcome.unwrap()).await;
    let opened = Wallet::open(&fixture.client, &[alice, bank], WalletOptions::default()).await.unwrap();
    assert_eq!(opened.balance(&alice, &usd).free, quantity(2_700));
    assert_eq!(opened.balance(&bank, &usd).free, quantity(3));
    assert_eq!(opened.positions(&alice, &usd), fixture.alice.wallet().positions(&alice, &usd));
    assert!(matches!(opened.select(&alice, &usd, quantity(2_000)), Err(Shortage::Fragmented { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_wallet_resumes_where_its_stream_broke() {
    let ledger = client::testkit::LocalLedger::new("resume");
    let nodes = [ledger.node(), ledger.node()];
    let client = ledger.client_builder().node(nodes[0].clone()).node(nodes[1].clone()).connect().unwrap();
    let fixture = ClientFixture::with_ledger(ledger, client).await;
    for round in 0..6 {
        nodes[round % 2].stop();
        fixture.fund(&fixture.alice, "USD", 10).await;
        nodes[round % 2].start();
    }
    assert_eq!(fixture.free_balance(&fixture.alice, "USD"), 60);
    nodes.iter().for_each(|node| node.stop());
    tokio::time::sleep(Duration::from_secs(30)).await;
    nodes.iter().for_each(|node| node.start());
    fixture.fund(&fixture.alice, "USD", 10).await;
    assert_eq!(fixture.free_balance(&fixture.alice, "USD"), 70);
}

#[tokio::test(start_paused = true)]
async fn a_wallet_takes_a_new_snapshot_if_its_updates_were_pruned() {
    let ledger = client::testkit::LocalLedger::new("pruned");
    let (far, near) = (ledger.node(), ledger.node());
    let far_client = ledger.client_builder().node(far.clone()).connect().unwrap();
    let fixture =
        ClientFixture::with_ledger(ledger.clone(), ledger.client_builder().node(near).connect().unwrap()).await;
    fixture.fund(&fixture.alice, "USD", 10).await;
    let wallet = Wallet::open(&far_client, &[fixture.alice.party()], WalletOptions::default()).await.unwrap();
    let claim = wallet.select(&fixture.alice.party(), &fixture.asset("USD"), quantity(10)).unwrap();
    far.stop();
    fixture.fund(&fixture.alice, "USD", 5).await;
    fixture.fund(&fixture.alice, "USD", 7).await;
    ledger.prune_before(ledger.size() + 1);
    far.start();
    wallet.wait_until_size(&far_client, ledger::Sequence::new(ledger.size())).await.unwrap();
    let balance = wallet.balance(&fixture.alice.party(), &fixture.asset("USD"));
    assert_eq!((balance.free, balance.claimed), (quantity(12), quantity(10)), "claims outlive the snapshot");
    drop(claim);
}

#[tokio::test]
async fn earlier_proposals_are_found_by_replaying_updates() {
    let fixture = ClientFixture::funded().await;
    let (_, settled) = fixture.alice.propose(&fixture.swap_terms(1, 1), fixture.one_minute_from_now()).await.unwrap();
    assert!(fixture.bob.settle(&settled.unwrap()).await.unwrap().is_committed());
    let (_, open) = fixture.alice.propose(&fixture.swap_terms(2, 2), fixture.one_minute_from_now()).await.unwrap();

    let options = WalletOptions { proposals_since: Some(1) };
    let late_wallet = Wallet::open(&fixture.client, &[fixture.bob.party()], options).await.unwrap();
    late_wallet.wait_until_batch(&fixture.client, fixture.alice.wallet().head().batch).await.unwrap();
    assert_eq!(late_wallet.proposals(), [open.unwrap()]);
    assert_eq!(late_wallet.balance(&fixture.bob.party(), &fixture.asset("EUR")).free, quantity(499));
    assert_eq!(late_wallet.positions(&fixture.bob.party(), &fixture.asset("EUR")).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_missing_batch_times_out() {
    let fixture = ClientFixture::new().await;
    assert!(fixture.alice.wallet().wait_until_batch(&fixture.client, 99).await.is_err());
}

#[tokio::test]
async fn concurrent_payments_never_race_for_an_input() {
    let fixture = ClientFixture::new().await;
    for _ in 0..20 {
        fixture.fund(&fixture.alice, "USD", 10).await;
    }
    let payments = (0..20).map(|_| fixture.alice.transfer(fixture.bob.party(), fixture.asset("USD"), quantity(10)));
    let outcomes = futures::future::join_all(payments).await;
    assert!(outcomes.iter().all(|outcome| outcome.as_ref().is_ok_and(client::Outcome::is_committed)));
    assert_eq!(fixture.ledger.size(), 40, "nobody had to try twice");
}
