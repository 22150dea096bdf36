//! Compares strategies for making many settlements from one holding. The same trading code runs with each strategy
//! named on the command line, against an in-process ledger that simulates the latencies of a slow ledger.
//!
//! ```text
//! cargo run --release -p client --example strategies -- serial batching:50 shards:20:1 shards:20:50
//! ```

use anyhow::{Context, ensure};
use client::strategy::{CostModel, Request, Settlement, Strategy, StrategyConfig, StrategyOptions, open};
use client::testkit::LocalLedger;
use client::{Account, Client, Key, Proposal};
use futures::future::join_all;
use ledger::{AssetType, Leg, Party, Quantity, Terms};
use tokio::time::Instant;

const SETTLEMENT_COUNT: usize = 100;

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let strategies =
        if arguments.is_empty() { vec!["batching:50".to_owned(), "shards:20:1".to_owned()] } else { arguments };
    for text in strategies {
        let config: StrategyConfig = text.parse()?;
        let ledger = LocalLedger::with_costs("example", CostModel::SLOW_LEDGER);
        let traders = Traders::open(&ledger.client()).await?;
        let trader = open(&traders.client, traders.trader.clone(), &config, &StrategyOptions::default()).await?;
        let proposals = traders.create_proposals().await?;
        let started = Instant::now();
        let settled_count = settle_all(&*trader, proposals).await;
        let per_second = f64::from(u32::try_from(settled_count)?) / started.elapsed().as_secs_f64();
        let transaction_count = trader.metrics().transactions;
        println!("{text:<16} {settled_count} settlements in {transaction_count} transactions, {per_second:.1}/s");
    }
    Ok(())
}

/// Settles the proposals and returns the number that succeeded. This code is the same for every strategy.
async fn settle_all(strategy: &dyn Strategy, proposals: Vec<Proposal>) -> usize {
    let pending: Vec<Settlement> =
        proposals.into_iter().map(|proposal| strategy.settle(Request::Settle(proposal))).collect();
    let outcomes = join_all(pending).await;
    for fault in outcomes.iter().filter_map(|outcome| outcome.as_ref().err()) {
        println!("not settled: {fault}");
    }
    outcomes.iter().flatten().count()
}

/// The example's two parties, a trader who sells stock and a buyer who pays cash, and their assets.
struct Traders {
    client: Client,
    trader: Key,
    buyer: Key,
    stock: AssetType,
    cash: AssetType,
}

impl Traders {
    async fn open(client: &Client) -> anyhow::Result<Self> {
        let bank = Account::open(client, Key::generate(&seams::OsEntropy)).await?;
        let (trader, buyer) = (Key::generate(&seams::OsEntropy), Key::generate(&seams::OsEntropy));
        let (stock, cash) = (bank.asset("STOCK".parse()?), bank.asset("CASH".parse()?));
        for (asset, owner) in [(stock, trader.party()), (cash, buyer.party())] {
            let issue_outcome = bank.issue(asset.symbol, owner, Quantity::new(1_000_000)).await?;
            ensure!(issue_outcome.is_committed(), "{issue_outcome:?}");
        }
        Ok(Self { client: client.clone(), trader, buyer, stock, cash })
    }

    /// Submits the buyer's proposals. The buyer always uses the same strategy, independent of the strategy being
    /// measured.
    async fn create_proposals(&self) -> anyhow::Result<Vec<Proposal>> {
        let config = "per-position:50".parse()?;
        let buyer = open(&self.client, self.buyer.clone(), &config, &StrategyOptions::default()).await?;
        let expires_at = self.client.now().plus_millis(600_000);
        let propose = |_| buyer.settle(Request::Propose { terms: self.terms(), expires_at });
        let pending: Vec<Settlement> = (0..SETTLEMENT_COUNT).map(propose).collect();
        let propose_results = join_all(pending).await;
        propose_results.into_iter().map(|settled| settled?.proposal.context("a proposal was made")).collect()
    }

    fn terms(&self) -> Terms {
        let leg = |payer: Party, receiver: Party, asset: AssetType, units: i128| Leg {
            payer,
            receiver,
            asset,
            quantity: Quantity::new(units),
        };
        let (trader, buyer) = (self.trader.party(), self.buyer.party());
        let legs = vec![leg(buyer, trader, self.cash, 30), leg(trader, buyer, self.stock, 2)];
        Terms { legs, nonce: self.client.nonce() }
    }
}
