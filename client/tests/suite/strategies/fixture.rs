//! The fixture for strategy tests. A contended ("hot") party settles many proposals from a counterparty, starting from
//! a single position.

use std::sync::Arc;
use std::time::Duration;

use client::strategy::{
    CoSigner, CostModel, Request, Settled, Settlement, SignsAll, Strategy, StrategyConfig, StrategyOptions, Unsettled,
    open,
};
use client::testkit::{LocalLedger, LocalNode};
use client::{Client, Key, Proposal, TransactionBuilder};
use futures::future::join_all;
use ledger::view::LiveOutput;
use ledger::{AssetType, Leg, Party, Quantity, Terms};
use tokio::time::Instant;

/// The initial balance of the contended party in stock, and of its counterparty in cash.
pub(crate) const INITIAL_HOLDING: i128 = 1_000_000_000;
/// The maximum number of proposals that the fixture makes in one transaction.
const PROPOSALS_PER_TRANSACTION: usize = 50;

pub(crate) struct StrategyFixture {
    pub(crate) ledger: LocalLedger,
    pub(crate) node: Arc<LocalNode>,
    pub(crate) client: Client,
    /// The issuer of all assets.
    pub(crate) bank: Key,
    pub(crate) hot_party: Key,
    pub(crate) counterparty: Key,
    pub(crate) stock: AssetType,
    pub(crate) cash: AssetType,
    /// The grant that allows `hot_party` to hold a negative position of stock.
    pub(crate) grant: LiveOutput,
}

fn key(seed: u8) -> Key {
    Key::from_seed([seed; 32])
}

impl StrategyFixture {
    /// Creates a ledger on which `hot_party` holds one position of stock, and `counterparty` holds ample cash.
    pub(crate) async fn open(model: Option<CostModel>) -> Self {
        let ledger = model.map_or_else(|| LocalLedger::new("floor"), |model| LocalLedger::with_costs("floor", model));
        let node = ledger.node();
        let client = ledger.client_builder().node(node.clone()).deadline(Duration::from_secs(600)).connect().unwrap();
        let [bank, hot_party, counterparty] = [1, 2, 3].map(key);
        let [stock, cash] =
            ["STOCK", "CASH"].map(|symbol| AssetType { issuer: bank.party(), symbol: symbol.parse().unwrap() });
        let mut setup = client.begin().await.unwrap();
        setup.grant(stock, hot_party.party());
        setup.issue(stock, hot_party.party(), Quantity::new(INITIAL_HOLDING)).issue(
            cash,
            counterparty.party(),
            Quantity::new(INITIAL_HOLDING),
        );
        let grant = commit(&client, &bank, &setup).await.remove(0);
        Self { ledger, node, client, bank, hot_party, counterparty, stock, cash, grant }
    }

    /// Builds a transaction with `build`, signs it with the bank's key, and commits it.
    pub(crate) async fn commit_as_bank(&self, build: impl FnOnce(&mut TransactionBuilder) -> &mut TransactionBuilder) {
        let mut transaction = self.client.begin().await.unwrap();
        build(&mut transaction);
        commit(&self.client, &self.bank, &transaction).await;
    }

    pub(crate) async fn open_strategy(&self, config: &str) -> Arc<dyn Strategy> {
        self.open_strategy_with(&config.parse().unwrap(), StrategyOptions::default()).await
    }

    pub(crate) async fn open_strategy_with(
        &self,
        config: &StrategyConfig,
        options: StrategyOptions,
    ) -> Arc<dyn Strategy> {
        let co_signer: Arc<dyn CoSigner> = Arc::new(SignsAll(self.counterparty.clone()));
        let options = StrategyOptions { co_signer: Some(co_signer), ..options };
        open(&self.client, self.hot_party.clone(), config, &options).await.unwrap()
    }

    /// Returns terms in which `hot_party` sells `quantity` units of stock for one unit of cash.
    pub(crate) fn sale(&self, quantity: i128) -> Terms {
        let (hot_party, counterparty) = (self.hot_party.party(), self.counterparty.party());
        let leg = |payer: Party, receiver: Party, asset: AssetType, units: i128| Leg {
            payer,
            receiver,
            asset,
            quantity: Quantity::new(units),
        };
        let legs = vec![leg(counterparty, hot_party, self.cash, 1), leg(hot_party, counterparty, self.stock, quantity)];
        Terms { legs, nonce: self.client.nonce() }
    }

    /// Returns terms in which `hot_party` buys one unit of stock for `cash` units of cash.
    pub(crate) fn purchase(&self, cash: i128) -> Terms {
        let Terms { mut legs, nonce } = self.sale(1);
        for leg in &mut legs {
            std::mem::swap(&mut leg.payer, &mut leg.receiver);
            if leg.asset == self.cash {
                leg.quantity = Quantity::new(cash);
            }
        }
        Terms { legs, nonce }
    }

    /// Commits one proposal from the counterparty for each quantity of stock, and returns the proposals.
    pub(crate) async fn commit_proposals(&self, quantities: &[i128]) -> Vec<Proposal> {
        let config = StrategyConfig::PerPosition { batch: PROPOSALS_PER_TRANSACTION, linger: Duration::from_millis(1) };
        let proposer =
            open(&self.client, self.counterparty.clone(), &config, &StrategyOptions::default()).await.unwrap();
        let expires_at = self.client.now().plus_millis(3_600_000);
        let pending = quantities
            .iter()
            .map(|quantity| proposer.settle(Request::Propose { terms: self.sale(*quantity), expires_at }));
        let pending: Vec<Settlement> = pending.collect();
        let results = join_all(pending).await;
        results.into_iter().map(|settled| settled.unwrap().proposal.unwrap()).collect()
    }

    /// Returns sales in the form that the strategy `config` can settle: unfunded terms for `command`, and committed
    /// proposals otherwise.
    pub(crate) async fn sales_for_strategy(&self, config: &str, quantities: &[i128]) -> Vec<Proposal> {
        if config == "command" { self.unfunded_terms(quantities) } else { self.commit_proposals(quantities).await }
    }

    /// Returns one sale for each quantity, as a proposal without allocations for the `command` strategy to settle.
    pub(crate) fn unfunded_terms(&self, quantities: &[i128]) -> Vec<Proposal> {
        let open = |quantity: &i128| Proposal { terms: self.sale(*quantity), allocations: Vec::new() };
        quantities.iter().map(open).collect()
    }

    /// Reads the party's positions of `asset` from the ledger, and returns their sum and count.
    pub(crate) async fn balance_and_position_count(&self, party: Party, asset: AssetType) -> (i128, usize) {
        let mut after = None;
        let mut quantities = Vec::new();
        loop {
            let page =
                self.client.holdings(&party, after.as_ref(), 1_000, client::Consistency::Linearizable).await.unwrap();
            quantities.extend(page.outputs.iter().filter_map(|output| match &output.contract {
                ledger::Contract::Position(position) if position.asset == asset => {
                    Some(position.quantity.minor_units())
                }
                ledger::Contract::Position(_) | ledger::Contract::Grant(_) | ledger::Contract::Allocation(_) => None,
            }));
            after = page.next;
            if after.is_none() {
                return (quantities.iter().sum(), quantities.len());
            }
        }
    }
}

/// Commits a transaction, and returns the outputs that it creates.
async fn commit(client: &Client, key: &Key, transaction: &TransactionBuilder) -> Vec<LiveOutput> {
    let prepared = transaction.prepare().unwrap();
    let created = prepared.outputs();
    let outcome = client.submit(&prepared.sign(key).unwrap().finish().unwrap()).await;
    assert!(outcome.is_committed(), "{outcome:?}");
    created
}

/// Settles all proposals concurrently. Returns the results and the total elapsed time.
pub(crate) async fn settle_all(
    strategy: &dyn Strategy,
    proposals: Vec<Proposal>,
) -> (Vec<Result<Settled, Unsettled>>, Duration) {
    let started = Instant::now();
    let pending: Vec<Settlement> =
        proposals.into_iter().map(|proposal| strategy.settle(Request::Settle(proposal))).collect();
    let results = join_all(pending).await;
    (results, started.elapsed())
}
