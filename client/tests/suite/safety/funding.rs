//! Tests that an account's payments succeed whenever its party has sufficient funds.

use client::{Account, Wallet, WalletOptions};
use futures::future::join_all;
use ledger::Leg;

use super::expect_committed;
use crate::support::{ClientFixture, key, quantity};

#[tokio::test(start_paused = true)]
async fn a_payment_waits_for_a_lagging_wallet() {
    let fixture = ClientFixture::new().await;
    let node = fixture.ledger.node();
    let source = fixture.ledger.client_builder().node(node.clone()).connect().unwrap();
    let wallet = Wallet::open(&source, &[fixture.alice.party()], WalletOptions::default()).await.unwrap();
    let alice = Account::over(fixture.client.clone(), wallet, key(2));
    let pay = || alice.transfer(fixture.bob.party(), fixture.asset("USD"), quantity(10));
    node.stop();
    fixture.fund(&fixture.alice, "USD", 10).await;
    assert_eq!(pay().await.unwrap_err().code(), 309, "the balance is unknown");
    node.start();
    expect_committed(pay().await.unwrap());
    assert_eq!(pay().await.unwrap_err().code(), 400);
}

#[tokio::test(start_paused = true)]
async fn concurrent_payments_from_one_position_may_queue_beyond_the_deadline() {
    let (fixture, _) = ClientFixture::with_slow_ledger().await;
    let size = fixture.ledger.size();
    let payments = (0..203).map(|_| fixture.alice.transfer(fixture.bob.party(), fixture.asset("USD"), quantity(5)));
    let results = join_all(payments).await;
    let failures: Vec<u16> =
        results.into_iter().filter_map(|paid| Some(paid.map(expect_committed).err()?.code())).collect();
    assert_eq!((failures, fixture.ledger.size()), (vec![400; 3], size + 200));
}

#[tokio::test(start_paused = true)]
async fn funds_that_stay_claimed_or_allocated_are_reported_as_locked() {
    let fixture = ClientFixture::funded().await;
    let pay = || fixture.alice.transfer(fixture.bob.party(), fixture.asset("USD"), quantity(600));
    let claim = fixture.alice.wallet().select(&fixture.alice.party(), &fixture.asset("USD"), quantity(1)).unwrap();
    assert_eq!(pay().await.unwrap_err().code(), 401);
    drop(claim);
    expect_committed(
        fixture.alice.propose(&fixture.swap_terms(600, 1), fixture.one_minute_from_now()).await.unwrap().0,
    );
    assert_eq!(pay().await.unwrap_err().code(), 401);
}

#[tokio::test(start_paused = true)]
async fn the_inputs_of_all_assets_and_allocations_fit_one_transaction() {
    for (usd, chf) in [(700, 700), (512, 512), (2_100, 1)] {
        let fixture = ClientFixture::new().await;
        for (asset, count) in [("USD", usd / 2), ("USD", usd / 2), ("CHF", chf)] {
            let (asset, alice) = (fixture.asset(asset), fixture.alice.party());
            fixture.commit_as(1, |issue| (0..count).for_each(|_| _ = issue.issue(asset, alice, quantity(1)))).await;
        }
        fixture.fund(&fixture.bob, "EUR", 1).await;
        let mut terms = fixture.swap_terms(usd, 1);
        terms.legs.push(Leg { asset: fixture.asset("CHF"), quantity: quantity(chf), ..terms.legs[0] });
        let proposal = fixture.bob.propose(&terms, fixture.one_minute_from_now()).await.unwrap().1.unwrap();
        expect_committed(fixture.alice.settle(&proposal).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn positions_whose_total_exceeds_the_maximum_quantity_can_be_merged_and_spent() {
    const MAX: i128 = i128::MAX;
    let fixture = ClientFixture::new().await;
    let (alice, usd) = (&fixture.alice, fixture.asset("USD"));
    for units in [MAX, MAX - 9, MAX - 9, MAX - 9, 2, 3] {
        fixture.fund(alice, "USD", units).await;
    }
    expect_committed(alice.merge(usd).await.unwrap());
    assert_eq!(alice.wallet().positions(&alice.party(), &usd).len(), 4);
    for _ in 0..3 {
        expect_committed(alice.transfer(fixture.bob.party(), usd, quantity(MAX)).await.unwrap());
    }
    assert_eq!(fixture.ledger_balance(alice, "USD").await, MAX - 22);
}
