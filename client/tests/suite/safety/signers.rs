//! Tests with external signers that are slow, never respond, or sign a different transaction.

use std::sync::Arc;
use std::time::Duration;

use client::strategy::{AssetScope, CoSigner, StrategyOptions, StrategyOwner, Unsettled, open_for};
use client::{Account, Prepared, Problem, Signer};
use futures::FutureExt;
use futures::future::{BoxFuture, pending};
use ledger::{AssetType, Party};
use tokio::time::{sleep, timeout};

use crate::support::{ClientFixture, key, quantity, symbol};

/// A mock external signer for Alice, with a choice of misbehaviours.
#[derive(Debug, Clone)]
enum FaultySigner {
    /// The signer responds correctly, but only after the client's deadline.
    Slow,
    Unresponsive,
    SignsOtherTransaction(Box<Prepared>),
}

impl FaultySigner {
    /// Returns each signer behaviour with the error code that it should cause, if any.
    async fn cases(fixture: &ClientFixture) -> [(Self, Option<u16>); 3] {
        let (alice, mut other) = (key(2).party(), fixture.client.begin().await.unwrap());
        other.issue(AssetType { issuer: alice, symbol: symbol("X") }, alice, quantity(1));
        let substituting = Self::SignsOtherTransaction(Box::new(other.prepare().unwrap()));
        [(Self::Unresponsive, Some(317)), (substituting, Some(320)), (Self::Slow, None)]
    }

    async fn respond(self, prepared: Prepared) -> Prepared {
        let chosen = match self {
            Self::Slow => sleep(Duration::from_secs(100)).map(|()| prepared).await,
            Self::Unresponsive => pending().await,
            Self::SignsOtherTransaction(other) => *other,
        };
        chosen.sign(&key(2)).unwrap()
    }
}

impl Signer for FaultySigner {
    fn party(&self) -> Party {
        key(2).party()
    }

    fn add_signature(&self, prepared: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>> {
        self.clone().respond(prepared).map(Ok).boxed()
    }
}

impl CoSigner for FaultySigner {
    fn co_sign(&self, prepared: Prepared) -> BoxFuture<'static, Result<Prepared, Unsettled>> {
        self.clone().respond(prepared).map(Ok).boxed()
    }
}

#[tokio::test(start_paused = true)]
async fn a_strategy_checks_its_signer_and_its_co_signer() {
    for config in ["shards:4:5", "split", "command"] {
        let fixture = ClientFixture::funded().await;
        let size = fixture.ledger.size();
        for (service, expected) in FaultySigner::cases(&fixture).await {
            let service = Arc::new(service);
            let signer: Arc<dyn Signer> = if config == "command" { Arc::new(key(2)) } else { service.clone() };
            let options = StrategyOptions { co_signer: Some(service), ..StrategyOptions::default() };
            let owner = StrategyOwner { signer, assets: AssetScope::ALL };
            let strategy = open_for(&fixture.client, owner, &config.parse().unwrap(), &options).await.unwrap();
            let paid = timeout(Duration::from_secs(600), strategy.settle(fixture.payment_to_bob(7))).await.unwrap();
            assert_eq!(paid.err().map(|fault| fault.code()), expected, "{config}");
            assert_eq!(fixture.ledger.size() == size, expected.is_some(), "{config}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_account_checks_its_signer_and_frees_its_funds_after_a_failure() {
    let fixture = ClientFixture::funded().await;
    let impatient = fixture.ledger.client_builder().node(fixture.ledger.node()).signer_timeout(Duration::from_secs(1));
    let cases = FaultySigner::cases(&fixture).await.map(|case| (fixture.client.clone(), case));
    for (client, (service, expected)) in
        [(impatient.connect().unwrap(), (FaultySigner::Slow, Some(317)))].into_iter().chain(cases)
    {
        let alice = Account::open_for(&client, Arc::new(service)).await.unwrap();
        let paid = alice.transfer(fixture.bob.party(), fixture.asset("USD"), quantity(7)).await;
        assert_eq!(paid.err().map(|fault| fault.code()), expected);
        assert_eq!(fixture.free_balance(&alice, "USD"), if expected.is_some() { 1_000 } else { 993 });
    }
}
