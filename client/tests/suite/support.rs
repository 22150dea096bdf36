//! A shared test fixture: an in-memory ledger with funded parties.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "tests")]

use client::testkit::LocalLedger;
use client::{Account, Client, Key, Outcome};
use ledger::{AssetType, Leg, LogTime, Party, Quantity, Symbol, Terms};

pub(crate) struct ClientFixture {
    pub(crate) ledger: LocalLedger,
    pub(crate) client: Client,
    pub(crate) bank: Account,
    pub(crate) alice: Account,
    pub(crate) bob: Account,
}

pub(crate) fn key(seed: u8) -> Key {
    Key::from_seed([seed; 32])
}

pub(crate) fn symbol(text: &str) -> Symbol {
    text.parse().unwrap()
}

pub(crate) fn quantity(units: i128) -> Quantity {
    Quantity::new(units)
}

impl ClientFixture {
    pub(crate) async fn new() -> Self {
        let ledger = LocalLedger::new("world");
        let client = ledger.client();
        Self::with_ledger(ledger, client).await
    }

    pub(crate) async fn with_ledger(ledger: LocalLedger, client: Client) -> Self {
        let open = |seed| Account::open(&client, key(seed));
        let (bank, alice, bob) = (open(1).await.unwrap(), open(2).await.unwrap(), open(3).await.unwrap());
        Self { ledger, client, bank, alice, bob }
    }

    /// Creates a fixture in which Alice has 1,000 USD and Bob has 500 EUR.
    pub(crate) async fn funded() -> Self {
        let fixture = Self::new().await;
        fixture.fund(&fixture.alice, "USD", 1_000).await;
        fixture.fund(&fixture.bob, "EUR", 500).await;
        fixture
    }

    pub(crate) async fn fund(&self, account: &Account, asset: &str, units: i128) {
        let outcome = self.bank.issue(symbol(asset), account.party(), quantity(units)).await.unwrap();
        self.wait_until_visible(account, &outcome).await;
    }

    /// Waits until the account's wallet has applied the batch of `outcome`. Panics if the transaction did not commit.
    pub(crate) async fn wait_until_visible(&self, account: &Account, outcome: &Outcome) {
        let Outcome::Committed { batch, .. } = outcome else { panic!("not committed: {outcome:?}") };
        account.wallet().wait_until_batch(&self.client, *batch).await.unwrap();
    }

    pub(crate) fn asset(&self, text: &str) -> AssetType {
        self.bank.asset(symbol(text))
    }

    pub(crate) fn free_balance(&self, account: &Account, asset: &str) -> i128 {
        account.wallet().balance(&account.party(), &self.asset(asset)).free.minor_units()
    }

    /// Returns terms in which Alice pays USD for Bob's EUR.
    pub(crate) fn swap_terms(&self, usd: i128, eur: i128) -> Terms {
        let (alice, bob) = (self.alice.party(), self.bob.party());
        let leg = |payer: Party, receiver: Party, asset: &str, units: i128| Leg {
            payer,
            receiver,
            asset: self.asset(asset),
            quantity: quantity(units),
        };
        Terms { legs: vec![leg(alice, bob, "USD", usd), leg(bob, alice, "EUR", eur)], nonce: self.client.nonce() }
    }

    pub(crate) fn one_minute_from_now(&self) -> LogTime {
        self.client.now().plus_millis(60_000)
    }
}

/// Formats an outcome for assertions. A rejection is formatted as its error name alone.
pub(crate) fn describe_outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Committed { .. } => "committed".to_owned(),
        Outcome::Rejected { rejection, .. } => rejection.name().to_owned(),
        Outcome::Refused { problem } => format!("refused: {problem}"),
        Outcome::Unknown { problem, .. } => format!("unknown: {problem}"),
    }
}
