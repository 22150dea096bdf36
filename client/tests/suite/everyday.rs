//! Tests of common problems: a wrong clock, many small positions, a second process with the same key, and unreachable
//! nodes.

use std::sync::Arc;
use std::time::Duration;

use crate::support::{ClientFixture, key, quantity, symbol};
use client::strategy::{Request, SignsAll, StrategyOptions};
use client::testkit::{LocalLedger, ManualClock};
use client::{
    Account, AccountFault, BuildFault, Client, Consistency, Outcome, TrustedNodes, Wallet, WalletOptions, strategy,
};
use ledger::Rejection;
use proto::ProblemKind;
use seams::Clock;
use tokio::time::timeout;

/// A clock that is ten minutes behind another.
#[derive(Debug)]
struct SlowClock(Arc<ManualClock>);

impl Clock for SlowClock {
    fn unix_millis(&self) -> u64 {
        self.0.unix_millis() - 600_000
    }
}

#[tokio::test]
async fn the_first_payment_of_a_client_whose_clock_is_behind_commits() {
    let ledger = LocalLedger::new("late");
    let client = Client::builder().clock(Arc::new(SlowClock(ledger.clock()))).node(ledger.node()).connect().unwrap();
    let bank = Account::open(&client, key(1)).await.unwrap();
    for _ in 0..3 {
        let issued = bank.issue(symbol("USD"), bank.party(), quantity(5)).await.unwrap();
        assert!(issued.is_committed(), "{issued:?}");
    }
}

#[tokio::test]
async fn accounts_that_share_a_key_retry_until_all_payments_commit() {
    let fixture = ClientFixture::funded().await;
    let mut payments = Vec::new();
    for _ in 0..20 {
        // each account has its own wallet, as in twenty separate processes
        let account = Account::open(&fixture.ledger.client(), key(2)).await.unwrap();
        let (bob, usd) = (fixture.bob.party(), fixture.asset("USD"));
        payments.push(tokio::spawn(async move { account.transfer(bob, usd, quantity(1)).await.unwrap() }));
    }
    for payment in payments {
        let outcome = payment.await.unwrap();
        assert!(outcome.is_committed(), "{outcome:?}");
    }
}

#[tokio::test]
async fn small_positions_are_merged_if_a_payment_needs_too_many() {
    let fixture = ClientFixture::new().await;
    let usd = fixture.asset("USD");
    let mut outcome = None;
    for _ in 0..2 {
        let mut transaction = fixture.client.begin().await.unwrap();
        for _ in 0..550 {
            transaction.issue(usd, fixture.alice.party(), quantity(1));
        }
        let signed = transaction.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
        outcome = Some(fixture.client.submit(&signed).await);
    }
    fixture.wait_until_visible(&fixture.alice, &outcome.unwrap()).await;
    let paid = fixture.alice.transfer(fixture.bob.party(), usd, quantity(1_050)).await.unwrap();
    fixture.wait_until_visible(&fixture.bob, &paid).await;
    assert_eq!(
        (fixture.free_balance(&fixture.alice, "USD"), fixture.free_balance(&fixture.bob, "USD")),
        (50, 1_050)
    );
}

#[tokio::test]
async fn a_zero_or_negative_quantity_is_refused_before_anything_is_sent() {
    let fixture = ClientFixture::funded().await;
    let size = fixture.ledger.size();
    for units in [0, -5] {
        let (usd, bob) = (fixture.asset("USD"), fixture.bob.party());
        for refused in [
            fixture.bank.issue(symbol("USD"), bob, quantity(units)).await,
            fixture.bank.redeem(symbol("USD"), quantity(units)).await,
            fixture.alice.transfer(bob, usd, quantity(units)).await,
        ] {
            let Err(AccountFault::Build(BuildFault::Rejected(rejection))) = refused else { panic!("{refused:?}") };
            assert!(matches!(rejection.0, Rejection::QuantityOutOfRange { .. }), "{rejection}");
        }
    }
    assert_eq!(fixture.ledger.size(), size);
}

#[tokio::test]
async fn unreachable_endpoints_are_reported_soon_and_by_address() {
    let builder = Client::builder().endpoints(["127.0.0.1:1", "127.0.0.1:2"]);
    let client = builder.contact(Duration::from_millis(100)).connect().unwrap();
    let result = timeout(Duration::from_secs(20), client.cluster()).await.expect("long before the deadline of a call");
    let problem = result.unwrap_err();
    assert_eq!(problem.kind, ProblemKind::Unreachable);
    assert!(problem.message.contains("127.0.0.1:1: connection refused"), "{problem}");
    assert!(problem.message.contains("127.0.0.1:2: connection refused"), "{problem}");
}

#[tokio::test]
async fn a_new_wallet_finds_open_proposals_after_pruning() {
    let fixture = ClientFixture::funded().await;
    let mut open = Vec::new();
    for number in 1..=8 {
        let (outcome, proposal) =
            fixture.alice.propose(&fixture.swap_terms(number, number), fixture.one_minute_from_now()).await.unwrap();
        assert!(outcome.is_committed(), "{outcome:?}");
        open.push(proposal.unwrap());
    }
    fixture.bob.wallet().wait_until_size(&fixture.client, ledger::Sequence::new(fixture.ledger.size())).await.unwrap();
    // settle, reject and withdraw one proposal each: no wallet may list these three afterwards
    assert!(fixture.bob.settle(&open.remove(0)).await.unwrap().is_committed());
    assert!(fixture.bob.reject(&open.remove(0)).await.unwrap().is_committed());
    let withdrawn: Outcome = fixture.alice.withdraw(&open.remove(0).allocations).await.unwrap();
    fixture.wait_until_visible(&fixture.bob, &withdrawn).await;
    fixture.ledger.prune_before(fixture.ledger.size() + 1);

    open.sort_by_key(|proposal| proposal.terms.id());
    for party in [fixture.alice.party(), fixture.bob.party()] {
        let new_wallet = Wallet::open(&fixture.ledger.client(), &[party], WalletOptions::default()).await.unwrap();
        assert_eq!(new_wallet.proposals(), open);
    }
    assert_eq!(fixture.bob.wallet().proposals(), open);
    let found = fixture.client.proposal(&open[0].terms.id(), Consistency::Linearizable).await.unwrap();
    assert_eq!(found.as_ref(), Some(&open[0]));
}

#[tokio::test]
async fn strategies_make_one_way_payments() {
    for config in ["serial", "shards:4:5", "split", "command"] {
        let fixture = ClientFixture::funded().await;
        let co_signer: Option<Arc<dyn strategy::CoSigner>> = Some(Arc::new(SignsAll(key(2))));
        let options = StrategyOptions { co_signer, ..StrategyOptions::default() };
        let payer_strategy = strategy::open(&fixture.client, key(2), &config.parse().unwrap(), &options).await.unwrap();
        let (alice, bob, usd) = (fixture.alice.party(), fixture.bob.party(), fixture.asset("USD"));
        let payments = (0..10).map(|number| payer_strategy.settle(Request::pay(alice, bob, usd, quantity(7), number)));
        for paid in futures::future::join_all(payments).await {
            assert!(paid.is_ok(), "{config}: {paid:?}");
        }
        fixture
            .bob
            .wallet()
            .wait_until_size(&fixture.client, ledger::Sequence::new(fixture.ledger.size()))
            .await
            .unwrap();
        assert_eq!(fixture.free_balance(&fixture.bob, "USD"), 70, "{config}");
        let refused = payer_strategy.settle(Request::pay(alice, bob, usd, quantity(-7), 99)).await;
        assert!(refused.is_err(), "{config}");
    }
}

#[tokio::test]
async fn a_signed_transaction_lists_its_terms_and_trusted_nodes_round_trip() {
    let fixture = ClientFixture::funded().await;
    let terms = fixture.swap_terms(3, 2);
    let mut transaction = fixture.client.begin().await.unwrap();
    let usd = fixture.alice.wallet().positions(&fixture.alice.party(), &fixture.asset("USD"));
    transaction.spend_all(&usd).propose(&terms, 0, fixture.one_minute_from_now());
    let signed = transaction.prepare().unwrap().sign(&key(2)).unwrap().finish().unwrap();
    assert_eq!((signed.proposes(), signed.settles()), (vec![terms], Vec::new()));

    let trusted = fixture.ledger.trusted();
    assert_eq!(trusted.to_string().parse::<TrustedNodes>().unwrap(), trusted);
    for wrong in ["", "zz 1", &trusted.to_string().replace(" 1 ", " 2 "), &trusted.to_string().replace(" 1 ", " 0 ")] {
        assert!(wrong.parse::<TrustedNodes>().is_err(), "{wrong}");
    }
}
