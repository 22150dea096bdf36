//! Setup code for the documentation examples in [`crate::settle`], which is hidden from the rendered documentation.

use std::sync::Arc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
pub use ledger::policy::Policy;
use ledger::policy::Quorum;

use crate::settle::{Account, Asset, Controller, Error, Ledger, Powers, Trade};
use crate::testkit::LocalLedger;
use crate::{Key, KeySigner, sign_policy_change};

/// An in-memory ledger on which Alice holds 1,000 USD and Bob holds 50 BOND.
#[derive(Debug)]
#[expect(missing_docs, reason = "the names of the examples' variables")]
pub struct Example {
    pub local: LocalLedger,
    pub ledger: Ledger,
    pub alice: Account,
    pub bob: Account,
    pub usd: Asset,
    pub bond: Asset,
    pub purchase: Trade,
    pub sale: Trade,
}

type ExampleFuture = LocalBoxFuture<'static, Result<(), Box<dyn std::error::Error>>>;

impl Example {
    /// Runs an example.
    ///
    /// # Panics
    /// If the example fails.
    pub fn run(body: fn(Self) -> ExampleFuture) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime starts");
        runtime.block_on(async { body(Self::new().await?).await }).expect("the example succeeds");
    }

    async fn new() -> Result<Self, Error> {
        let local = LocalLedger::new("venue");
        let ledger = Ledger::builder("venue").local(&local).connect().await?;
        let alice = ledger.account(Key::from_seed([1; 32])).await?;
        let bob = ledger.account(Key::from_seed([2; 32])).await?;
        let usd = alice.define_asset("USD", "US dollar", 2).await?;
        let bond = bob.define_asset("BOND", "Bond 2030", 0).await?;
        alice.issue("opening", alice.party(), usd.amount("1000")?).await?;
        bob.issue("opening", bob.party(), bond.amount("50")?).await?;
        let purchase = Trade::new(bob.party(), usd.amount("100")?, bond.amount("5")?);
        let sale = Trade::new(alice.party(), bond.amount("5")?, usd.amount("100")?);
        Ok(Self { local, ledger, alice, bob, usd, bond, purchase, sale })
    }
}

/// Adds a recovery key to the party's signing policy, then uses that key to start a recovery with a delay of one
/// minute.
///
/// # Errors
/// If the account does not hold the party's founding key.
pub async fn start_recovery(ledger: &Ledger, account: &Account) -> Result<(), Error> {
    let (party, key) = (account.party(), Key::from_seed([8; 32]));
    let policy =
        Policy::single(party.into()).with_recovery(Quorum::new(1, [key.public_key()]), Duration::from_secs(60));
    let mut change = ledger.policy(party).await?.set(policy)?;
    account.sign_policy_change(&mut change).await?;
    sign_policy_change(&mut change, &key).await?;
    let mut change = ledger.change_policy(&change).await?.start_recovery(Policy::single(key.public_key()))?;
    sign_policy_change(&mut change, &key).await?;
    ledger.change_policy(&change).await.map(drop)
}

/// Creates an issuer with every power, its controller, and a coin of which the allowed `holder` has 100.
///
/// # Errors
/// If the ledger is unavailable.
pub async fn stablecoin(ledger: &Ledger, holder: &Account) -> Result<(Account, Controller, Asset), Error> {
    let (mint_key, controller_key) = (Key::from_seed([4; 32]), Key::from_seed([5; 32]));
    let issuer =
        ledger.create_issuer(Powers::default().with_allow_list().with_force(), &mint_key, &controller_key).await?;
    let mint = ledger.account_with_keys(issuer, vec![Arc::new(mint_key)]).await?;
    let controller = ledger.controller(issuer, vec![Arc::new(controller_key)]).await?;
    let coin = mint.define_asset("COIN", "Stablecoin", 2).await?;
    controller.allow(&[holder.party()]).await?;
    mint.issue("opening", holder.party(), coin.amount("100")?).await?;
    Ok((mint, controller, coin))
}

/// Runs a block with the named fields of [`Example`] as variables.
#[doc(hidden)]
#[macro_export]
macro_rules! example {
    ($($name:ident),* => $body:block) => {{
        use std::time::Duration;
        use $crate::{Key, KeySigner, TlsFiles, example::Policy, settle::*, sign_policy_change};
        $crate::example::Example::run(|example| {
            Box::pin(async move {
                let $crate::example::Example { $($name,)* .. } = example;
                $body;
                Ok(())
            })
        })
    }};
}
