//! Tests of strategies whose parties rotate their keys through another client.

use std::sync::Arc;
use std::time::Duration;

use client::strategy::{
    AssetScope, Outbox, Request, Strategy, StrategyOptions, StrategyOwner, SwapOptions, open_for, settle_netted,
};
use client::testkit::Mishap;
use client::{NettedTrade, Prepared, SignedTransaction, SwapAcceptance};
use futures::future::try_join_all;
use ledger::Quantity;
use ledger::identifier::canonical_bytes;
use ledger::policy::Authorization;
use ledger::transaction::ReceivedTransaction;
use tokio::time::{sleep, timeout};

use super::swap_fixture::{SWAP_STRATEGIES, SwapFixture, claimed_position_count, open_joint_swaps, swapper};
use crate::policies::{policy_signer, rotate_key, sign_under_policy};
use crate::support::{describe_outcome, key};

const TRANSACTION_EXPIRY_WAIT: Duration = Duration::from_secs(200);

/// Opens a strategy for the first party. Its signer holds the keys with seeds 1, 11 and 12, so it can still sign after
/// a rotation to any of them.
async fn open_rotating_strategy(fixture: &SwapFixture, config: &str) -> Arc<dyn Strategy> {
    // The signer has a separate client, so it does not share the strategy's cache.
    let owner =
        StrategyOwner { signer: policy_signer(&fixture.ledger.client(), 1, &[1, 11, 12]), assets: AssetScope::ALL };
    open_for(&fixture.client, owner, &config.parse().unwrap(), &StrategyOptions::default()).await.unwrap()
}

fn payment(fixture: &SwapFixture) -> Request {
    Request::pay(fixture.party(0), fixture.party(1), fixture.cash, Quantity::new(1), fixture.client.nonce())
}

fn options_with_outbox(outbox: &Outbox) -> StrategyOptions {
    StrategyOptions { outbox: Some(outbox.clone()), ..StrategyOptions::default() }
}

#[tokio::test(start_paused = true)]
async fn payments_in_flight_during_a_rotation_commit_once() {
    for config in SWAP_STRATEGIES.into_iter().chain(["split"]) {
        let fixture = SwapFixture::open(None).await;
        let alice = open_rotating_strategy(&fixture, config).await;
        fixture.node.hold_submissions();
        let payments: Vec<_> = (0..10).map(|_| alice.settle(payment(&fixture))).collect();
        fixture.node.wait_until_held(1).await;
        rotate_key(&fixture.ledger.client(), 1, 1, 11).await;
        fixture.node.plan([Mishap::LoseAnswer, Mishap::LoseRequest]);
        fixture.node.release_submissions();
        try_join_all(payments).await.expect(config);
        assert_eq!(fixture.balance_changes(1).await, [10, 0], "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn joint_swaps_and_netting_use_the_new_key_after_a_rotation() {
    let fixture = SwapFixture::open(None).await;
    let (alice, bob) = (open_rotating_strategy(&fixture, "serial").await, fixture.open_strategy(1, "serial").await);
    let (swaps, terms) = (open_joint_swaps([&alice, &bob]), || fixture.purchase(0, 1, 10, 1));
    let net = || settle_netted(vec![swapper(&alice), swapper(&bob)], vec![NettedTrade::swap(terms(), Vec::new())]);
    swaps.settle(terms(), Vec::new()).await.unwrap();
    rotate_key(&fixture.ledger.client(), 1, 1, 11).await;
    assert_eq!(swaps.settle(terms(), Vec::new()).await.unwrap().retries, 0);
    rotate_key(&fixture.ledger.client(), 1, 11, 12).await;
    assert_eq!(net().await.unwrap().retries, 0);

    rotate_key(&fixture.ledger.client(), 2, 2, 22).await;
    let (netted, ()) = tokio::join!(net(), async {
        sleep(Duration::from_secs(1)).await;
        alice.settle(payment(&fixture)).await.expect("the refused netting does not hold the only position");
        fixture.ledger.clock().advance(TRANSACTION_EXPIRY_WAIT);
    });
    assert_eq!(netted.unwrap_err().party, Some(fixture.party(1)));
    assert_eq!(fixture.balance_changes(0).await, [-31, 3]);
}

#[tokio::test(start_paused = true)]
async fn a_retired_key_fails_only_its_own_swaps_of_a_batch() {
    let fixture = SwapFixture::open(None).await;
    let open = |party| fixture.open_strategy(party, "batching:50");
    let strategies = [open(0).await, open(1).await, open(2).await];
    let swaps = open_joint_swaps(strategies.each_ref());
    rotate_key(&fixture.ledger.client(), 3, 3, 33).await;
    let mut pending =
        Vec::from([1, 1, 2, 1].map(|seller| swaps.settle(fixture.purchase(0, seller, 10, 1), Vec::new())));
    let mut retired = pending.remove(2);
    timeout(TRANSACTION_EXPIRY_WAIT, try_join_all(pending)).await.expect("log time stands still").unwrap();
    assert!(timeout(Duration::from_secs(5), &mut retired).await.is_err(), "its transaction has not expired");
    fixture.ledger.clock().advance(TRANSACTION_EXPIRY_WAIT);
    let fault = retired.await.unwrap_err();
    assert!(fault.party == Some(fixture.party(2)) && fault.to_string().contains("current keys"), "{fault}");
    assert_eq!(
        (fixture.balance_changes(0).await, strategies.each_ref().map(claimed_position_count)),
        ([-30, 3], [0; 3])
    );
}

#[tokio::test(start_paused = true)]
async fn a_refused_joint_swap_is_reported_as_settled_if_the_new_key_completes_it() {
    let (fixture, directory) = (SwapFixture::open(None).await, tempfile::tempdir().unwrap());
    let outbox = Outbox::open(directory.path()).unwrap();
    let (alice, bob) = (
        fixture.open_strategy_with(0, "serial", &options_with_outbox(&outbox)).await,
        fixture.open_strategy(1, "serial").await,
    );
    let status = rotate_key(&fixture.ledger.client(), 2, 2, 22).await;
    let swap = open_joint_swaps([&alice, &bob]).settle(fixture.purchase(0, 1, 10, 1), Vec::new());
    sleep(Duration::from_secs(5)).await;
    let body = ReceivedTransaction::decode(outbox.kept().unwrap()[0].bytes()).unwrap().into_transaction().body;
    let prepared = Prepared::decode(&canonical_bytes(&body), &fixture.client.context().await.unwrap()).unwrap();
    let completed = sign_under_policy(prepared.sign(&key(1)).unwrap(), &status, &[22]).finish().unwrap();
    assert_eq!(describe_outcome(&fixture.client.submit(&completed).await), "committed");
    assert_eq!(swap.await.unwrap().transaction, completed.id());
    alice.settle(payment(&fixture)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_acceptance_signed_by_keys_outside_the_policy_is_refused() {
    let fixture = SwapFixture::open(None).await;
    let (alice, bob) = (open_rotating_strategy(&fixture, "serial").await, fixture.open_strategy(1, "serial").await);
    let status = rotate_key(&fixture.ledger.client(), 1, 1, 11).await;
    let (terms, options) = (fixture.purchase(0, 1, 10, 1), SwapOptions::default());
    let open = swapper(&bob).offer(terms.clone(), &options).await.unwrap();
    let (genuine, _result) = swapper(&alice).accept(open.offer(), &terms, &options).await.unwrap();
    assert!(matches!(genuine.authorization(), Authorization::Policy { .. }));
    assert_eq!(borsh::from_slice::<SwapAcceptance>(&canonical_bytes(&genuine)).unwrap(), genuine);
    fixture.client.check_acceptance(&genuine, &status.party).await.unwrap();

    let prepared =
        Prepared::decode(&canonical_bytes(genuine.body()), &fixture.client.context().await.unwrap()).unwrap();
    let forged = SwapAcceptance::new(&sign_under_policy(prepared, &status, &[66]), &status.party).unwrap();
    let refused = open.settle(&forged).unwrap().await.unwrap_err();
    assert!(refused.to_string().contains("not signed by a quorum"), "{refused}");
    assert_eq!((bob.metrics().transactions, claimed_position_count(&bob)), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn an_outbox_re_signs_only_transactions_not_reported_as_rejected() {
    let (fixture, directory) = (SwapFixture::open(None).await, tempfile::tempdir().unwrap());
    let (outbox, client) = (Outbox::open(directory.path().join("retired")).unwrap(), &fixture.client);
    let retired = fixture.open_strategy_with(0, "batching:50", &options_with_outbox(&outbox)).await;
    rotate_key(&fixture.ledger.client(), 1, 1, 11).await;
    let results = futures::future::join_all((0..8).map(|_| retired.settle(payment(&fixture)))).await;
    assert!(results.iter().all(|result| result.as_ref().is_err_and(|fault| fault.code() == 126)), "{results:?}");
    assert_eq!((outbox.kept().unwrap(), retired.metrics().transactions), (Vec::<SignedTransaction>::new(), 1));

    let outbox = Outbox::open(directory.path().join("crashed")).unwrap();
    let (from, to, quantity) = (fixture.party(0), fixture.party(1), Quantity::new(1));
    let prepared =
        client.prepare_command(ledger::Command::Transfer { asset: fixture.cash, from, to, quantity }, None).await;
    outbox.keep(&prepared.unwrap().sign(&key(1)).unwrap().finish().unwrap()).await.unwrap();
    assert!(!outbox.recover(client).await.unwrap()[0].1.is_definite(), "a newer copy may be in flight");
    client.read_for(policy_signer(client, 1, &[11]));
    for _ in 0..2 {
        assert_eq!(describe_outcome(&outbox.recover(client).await.unwrap()[0].1), "committed");
    }

    let (outbox, first) = (Outbox::open(directory.path().join("forged")).unwrap(), rotate_key(client, 1, 11, 12).await);
    rotate_key(client, 1, 12, 11).await;
    let prepared =
        client.prepare_command(ledger::Command::Transfer { asset: fixture.cash, from, to, quantity }, None).await;
    outbox.keep(&crate::policies::sign_under_policy(prepared.unwrap(), &first, &[99]).finish().unwrap()).await.unwrap();
    assert!(!outbox.recover(client).await.unwrap()[0].1.is_committed(), "these keys were never the party's");
    assert_eq!(fixture.balance_changes(1).await, [1, 0]);
}
