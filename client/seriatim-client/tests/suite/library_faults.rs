//! Tests retries and crash recovery through the public API, as an external application would implement them.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::time::Duration;

use seriatim_client::strategy::{Outbox, Request, StrategyOptions, open};
use seriatim_client::testkit::LocalLedger;
use seriatim_client::{Account, AssetType, Key, Leg, Party, Quantity, Rejection};

fn alice_key() -> Key {
    Key::from_seed([1; 32])
}

/// Funds Alice with 1,000 CASH in one position. Returns her account, the asset and Bob's party.
async fn fund_alice(ledger: &LocalLedger) -> (Account, AssetType, Party) {
    let alice = Account::open(&ledger.client(), alice_key()).await.unwrap();
    let cash = alice.asset("CASH".parse().unwrap());
    assert!(alice.issue(cash.symbol, alice.party(), Quantity::new(1_000)).await.unwrap().is_committed());
    (alice, cash, Key::from_seed([2; 32]).party())
}

#[tokio::test]
async fn payments_are_deduplicated_only_by_their_reference() {
    let ledger = LocalLedger::new("tests");
    let (alice, cash, bob) = fund_alice(&ledger).await;
    let strategy =
        open(&ledger.client(), alice_key(), &"serial".parse().unwrap(), &StrategyOptions::default()).await.unwrap();
    let payment = Leg { payer: alice.party(), receiver: bob, asset: cash, quantity: Quantity::new(100) };
    strategy.pay_as(payment, "P-1".parse().unwrap()).await.unwrap();
    assert_eq!(strategy.pay_as(payment, "P-1".parse().unwrap()).await.unwrap_err().code(), 214);
    // Both payments must succeed, because existing applications pass the same number to `Request::pay` for different
    // payments.
    for _ in 0..2 {
        strategy.settle(Request::pay(alice.party(), bob, cash, payment.quantity, 0)).await.unwrap();
    }
}

#[tokio::test]
async fn recovery_identifies_a_payment_that_was_not_recorded() {
    let (ledger, directory) = (LocalLedger::new("tests"), tempfile::tempdir().unwrap());
    let ((alice, cash, bob), client) = (fund_alice(&ledger).await, ledger.client());
    let mut payment = client.begin().await.unwrap();
    payment.spend_all(&alice.wallet().positions(&alice.party(), &cash));
    payment.transfer(alice.party(), bob, cash, Quantity::new(100)).reference(alice.party(), "P-1".parse().unwrap());
    let outbox = Outbox::open(directory.path()).unwrap();
    outbox.keep(&payment.prepare().unwrap().sign(&alice_key()).unwrap().finish().unwrap()).await.unwrap();

    let (transaction, outcome) = outbox.recover(&client).await.unwrap().remove(0);
    assert!(outcome.is_committed());
    assert_eq!(transaction.references(), [(alice.party(), "P-1".parse().unwrap())]);
}

#[tokio::test]
async fn a_redemption_never_ignores_its_reference() {
    let ledger = LocalLedger::new("tests");
    let (alice, cash, _) = fund_alice(&ledger).await;
    for _ in 0..2 {
        let _result = alice.with_reference("R-1".parse().unwrap()).redeem(cash.symbol, Quantity::new(100)).await;
    }
    assert_eq!(alice.wallet().balance(&alice.party(), &cash).free, Quantity::new(900));
}

#[tokio::test]
async fn a_repeated_payment_is_reported_as_repeated_when_its_funds_are_spent() {
    let ledger = LocalLedger::new("tests");
    let (alice, cash, bob) = fund_alice(&ledger).await;
    let alice = alice.with_reference("P-1".parse().unwrap());
    assert!(alice.transfer(bob, cash, Quantity::new(600)).await.unwrap().is_committed());
    let repeated = alice.transfer(bob, cash, Quantity::new(600)).await.unwrap();
    assert!(matches!(repeated.rejection(), Some(Rejection::NoteRepeated { .. })));
}

#[tokio::test]
async fn an_unlimited_deadline_does_not_panic() {
    let ledger = LocalLedger::new("tests");
    ledger.client_builder().node(ledger.node()).deadline(Duration::MAX).connect().unwrap().cluster().await.unwrap();
}
