//! A fixture with three parties that each hold cash and stock, and have grants for negative positions of both.

use std::sync::Arc;

use client::strategy::{CostModel, JointSwaps, Strategy, StrategyOptions, Swapper, open};
use client::testkit::{LocalLedger, LocalNode};
use client::{Client, Key};
use ledger::{AssetType, Leg, Party, Quantity, SettlementReference, Terms};

/// Each party's initial balance of each asset.
pub(crate) const INITIAL_BALANCE: i128 = 1_000_000;
/// The strategies that can swap in one transaction.
pub(crate) const SWAP_STRATEGIES: [&str; 6] =
    ["serial", "batching:50", "per-position:50", "bookkeeping:50", "shards:4:50", "p99:8:50"];

pub(crate) struct SwapFixture {
    pub(crate) ledger: LocalLedger,
    pub(crate) node: Arc<LocalNode>,
    pub(crate) client: Client,
    pub(crate) bank: Key,
    pub(crate) keys: [Key; 3],
    pub(crate) cash: AssetType,
    pub(crate) stock: AssetType,
}

pub(crate) fn reference(text: &str) -> SettlementReference {
    text.parse().unwrap()
}

pub(crate) fn swapper(strategy: &Arc<dyn Strategy>) -> Swapper {
    strategy.swapper().unwrap()
}

pub(crate) fn open_joint_swaps<const N: usize>(strategies: [&Arc<dyn Strategy>; N]) -> JointSwaps {
    JointSwaps::open(strategies.map(swapper)).unwrap()
}

pub(crate) fn claimed_position_count(strategy: &Arc<dyn Strategy>) -> usize {
    strategy.stocks().values().map(|stock| stock.claimed_positions).sum()
}

impl SwapFixture {
    pub(crate) async fn open(model: Option<CostModel>) -> Self {
        let ledger = model.map_or_else(|| LocalLedger::new("swaps"), |model| LocalLedger::with_costs("swaps", model));
        let node = ledger.node();
        let client = ledger.client_builder().node(node.clone()).connect().unwrap();
        let (bank, keys) = (Key::from_seed([9; 32]), [1, 2, 3].map(|name| Key::from_seed([name; 32])));
        let [cash, stock] =
            ["CASH", "STOCK"].map(|symbol| AssetType { issuer: bank.party(), symbol: symbol.parse().unwrap() });
        let mut funding = client.begin().await.unwrap();
        for key in &keys {
            for asset in [cash, stock] {
                funding.issue(asset, key.party(), Quantity::new(INITIAL_BALANCE)).grant(asset, key.party());
            }
        }
        assert!(client.submit(&funding.prepare().unwrap().sign(&bank).unwrap().finish().unwrap()).await.is_committed());
        Self { ledger, node, client, bank, keys, cash, stock }
    }

    pub(crate) fn party(&self, party_index: usize) -> Party {
        self.keys[party_index].party()
    }

    pub(crate) async fn open_strategy(&self, party_index: usize, config: &str) -> Arc<dyn Strategy> {
        self.open_strategy_with(party_index, config, &StrategyOptions::default()).await
    }

    pub(crate) async fn open_strategy_with(
        &self,
        party_index: usize,
        config: &str,
        options: &StrategyOptions,
    ) -> Arc<dyn Strategy> {
        open(&self.client, self.keys[party_index].clone(), &config.parse().unwrap(), options).await.unwrap()
    }

    pub(crate) fn leg(&self, payer: usize, receiver: usize, asset: AssetType, units: i128) -> Leg {
        Leg { payer: self.party(payer), receiver: self.party(receiver), asset, quantity: Quantity::new(units) }
    }

    /// Returns terms in which `buyer` pays `cash` units of cash for `stock` units of the seller's stock.
    pub(crate) fn purchase(&self, buyer: usize, seller: usize, cash: i128, stock: i128) -> Terms {
        let legs = vec![self.leg(buyer, seller, self.cash, cash), self.leg(seller, buyer, self.stock, stock)];
        Terms { legs, nonce: self.client.nonce() }
    }

    /// Returns the changes in a party's cash and stock balances since the start, as read from the ledger.
    pub(crate) async fn balance_changes(&self, party_index: usize) -> [i128; 2] {
        let holdings = self.client.all_holdings(&self.party(party_index)).await.unwrap();
        [self.cash, self.stock].map(|asset| {
            let values = holdings
                .iter()
                .filter_map(|output| output.contract.value())
                .filter(|(held_asset, _)| *held_asset == asset);
            values.map(|(_, quantity)| quantity.minor_units()).sum::<i128>() - INITIAL_BALANCE
        })
    }
}
