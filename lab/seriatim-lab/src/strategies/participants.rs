//! The parties of a benchmark scenario and their initial holdings: sellers, whose stock positions are contended, and
//! one buyer that pays cash.

use std::sync::Arc;
use std::time::Duration;

use client::strategy::{
    CoSigner, OpenFault, Request, SignsAll, Strategy, StrategyConfig, StrategyOptions, Unsettled, open,
};
use client::{Client, ConfigurationFault, Key, Outcome, Proposal, Submitter, SubmitterOptions, Wallet, WalletOptions};
use ledger::{AssetType, Leg, Party, Quantity, Terms, TransactionId};
use proto::Problem;

use super::Scenario;
use super::testbed::Testbed;
use bench::party::derive_party_key;
use bench::trade::TradeFault;

/// The quantity of stock issued to each seller at the start of a scenario.
const INITIAL_STOCK: i128 = 1_000_000_000_000;
/// The quantity of cash issued to the buyer, as a single position, at the start of a scenario.
const INITIAL_CASH: i128 = 1_000_000;
/// Validity of allocations, in milliseconds.
const ALLOCATION_VALIDITY_MS: u64 = 3_600_000;
/// Number of parties per issuing transaction.
const PARTIES_PER_ISSUANCE: usize = 200;
/// Number of allocations that one transaction withdraws.
const ALLOCATIONS_PER_WITHDRAWAL: usize = 200;
/// How long the buyer waits for more proposals before it submits a partial batch.
const PROPOSAL_BATCH_LINGER: Duration = Duration::from_millis(10);
/// The timeout of settlement requests. It is as long as any run, because waiting time is part of the measurement.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1_800);

/// The reason why a scenario cannot run.
#[derive(Debug, thiserror::Error)]
pub enum ScenarioFault {
    /// A client cannot be created.
    #[error(transparent)]
    Client(#[from] ConfigurationFault),
    /// The ledger refused a setup or cleanup transaction.
    #[error("before or after the load: {0}")]
    Trade(#[from] TradeFault),
    /// A party's contention strategy could not be initialised.
    #[error(transparent)]
    Open(#[from] OpenFault),
    /// A proposal failed.
    #[error("a proposal failed: {0}")]
    Proposal(Unsettled),
}

impl From<Problem> for ScenarioFault {
    fn from(problem: Problem) -> Self {
        Self::Trade(TradeFault::RequestFailed(problem))
    }
}

/// A party that sells stock from a contended position, with the contention strategy that it uses.
#[derive(Debug, Clone)]
pub struct Seller {
    /// The party that signs as the seller.
    pub party: Party,
    /// The contention strategy that the seller uses to settle.
    pub strategy: Arc<dyn Strategy>,
}

/// All parties of a scenario, ready to trade.
#[derive(Debug)]
pub struct Participants {
    /// The ledger client that all sellers share.
    pub client: Client,
    /// The selling parties, whose stock positions are contended.
    pub sellers: Vec<Seller>,
    /// The contention strategy through which the buyer submits its proposals.
    pub buyer_strategy: Arc<dyn Strategy>,
    buyer_key: Key,
    /// The asset that the sellers deliver to the buyer.
    pub stock: AssetType,
    /// The asset in which the sellers are paid.
    pub cash: AssetType,
    /// The issued quantity of each asset.
    pub supply: Vec<(AssetType, Quantity)>,
    /// The ids of the committed transactions that issued the initial holdings.
    pub setup_transaction_ids: Vec<TransactionId>,
    uses_commands: bool,
}

impl Participants {
    /// Issues the initial holdings of a scenario's parties, and opens their strategies. The parties' keys depend on the
    /// testbed's `run_id`, so that runs on the same ledger do not share parties.
    ///
    /// # Errors
    /// If the ledger refuses one of the transactions.
    ///
    /// # Panics
    /// Never: the number of parties always fits in an `i128`.
    pub async fn open(testbed: &Testbed, scenario: &Scenario) -> Result<Self, ScenarioFault> {
        let Testbed { seller_client: sellers, buyer_client: buyers, model, outbox, run_id: run, .. } = testbed;
        let name = &scenario.name;
        let issuer = derive_party_key(*run, &format!("issuer of {name}"));
        let buyer = derive_party_key(*run, &format!("buyer of {name}"));
        let keys: Vec<Key> = (0..scenario.seller_count.max(1))
            .map(|number| derive_party_key(*run, &format!("seller {number} of {name}")))
            .collect();
        let asset = |symbol: &str| AssetType { issuer: issuer.party(), symbol: symbol.parse().expect("letters") };
        let (stock, cash) = (asset("STOCK"), asset("CASH"));
        let needs_grant = matches!(scenario.strategy, StrategyConfig::Bookkeeping { .. });
        let mut acknowledged = Vec::new();
        let mut issue = sellers.begin().await?;
        issue.issue(cash, buyer.party(), Quantity::new(INITIAL_CASH)).grant(cash, buyer.party());
        acknowledged.push(commit(sellers, issue, &issuer).await?);
        for chunk in keys.chunks(PARTIES_PER_ISSUANCE) {
            let mut issue = sellers.begin().await?;
            for key in chunk {
                issue.issue(stock, key.party(), Quantity::new(INITIAL_STOCK));
                if needs_grant {
                    issue.grant(stock, key.party());
                }
            }
            acknowledged.push(commit(sellers, issue, &issuer).await?);
        }
        let co_signer: Arc<dyn CoSigner> = Arc::new(SignsAll(buyer.clone()));
        let options = StrategyOptions {
            patience: REQUEST_TIMEOUT,
            outbox: outbox.clone(),
            submitter: Some(Submitter::start(sellers, SubmitterOptions::default())),
            co_signer: Some(co_signer),
            cost_model: *model,
            ..StrategyOptions::default()
        };
        let mut opened = Vec::with_capacity(keys.len());
        for key in keys {
            let party = key.party();
            let strategy = open(sellers, key, &scenario.strategy, &options).await?;
            opened.push(Seller { party, strategy });
        }
        let linger = if scenario.proposals_per_transaction > 1 { PROPOSAL_BATCH_LINGER } else { Duration::ZERO };
        let bookkeeping = StrategyConfig::Bookkeeping {
            batch: scenario.proposals_per_transaction,
            linger,
            net_at: testbed.counterparty_netting_threshold,
        };
        let count = i128::try_from(opened.len()).expect("parties fit in memory");
        Ok(Self {
            client: sellers.clone(),
            sellers: opened,
            buyer_key: buyer.clone(),
            buyer_strategy: open(buyers, buyer, &bookkeeping, &StrategyOptions { submitter: None, ..options }).await?,
            stock,
            cash,
            supply: vec![(stock, Quantity::new(INITIAL_STOCK * count)), (cash, Quantity::new(INITIAL_CASH))],
            setup_transaction_ids: acknowledged,
            uses_commands: scenario.strategy == StrategyConfig::Command,
        })
    }

    /// Returns the quantity of stock that each seller starts with.
    #[must_use]
    pub const fn initial_stock() -> i128 {
        INITIAL_STOCK
    }

    /// Builds the terms of a trade in which `seller` sells `quantity` units of stock for one unit of cash.
    #[must_use]
    pub fn sale_terms(&self, seller: &Seller, quantity: i128) -> Terms {
        let buyer = self.buyer_key.party();
        let leg = |payer: Party, receiver: Party, asset: AssetType, units: i128| Leg {
            payer,
            receiver,
            asset,
            quantity: Quantity::new(units),
        };
        let legs = vec![leg(buyer, seller.party, self.cash, 1), leg(seller.party, buyer, self.stock, quantity)];
        Terms { legs, nonce: self.client.nonce() }
    }

    /// Submits the counterparty's proposal. The command strategy spends positions directly, so its proposal has terms
    /// but no allocations.
    pub async fn propose(&self, seller: &Seller, quantity: i128) -> Result<Proposal, Unsettled> {
        let terms = self.sale_terms(seller, quantity);
        if self.uses_commands {
            return Ok(Proposal { terms, allocations: Vec::new() });
        }
        let expires_at = self.client.now().plus_millis(ALLOCATION_VALIDITY_MS);
        let settled = self.buyer_strategy.settle(Request::Propose { terms, expires_at }).await?;
        settled.proposal.ok_or(Unsettled::NothingToFund)
    }

    /// Withdraws the counterparty's allocations for settlements that failed, and returns the transactions' identifiers.
    ///
    /// # Errors
    /// If the ledger refuses a withdrawal.
    pub async fn withdraw_allocations(&self) -> Result<Vec<TransactionId>, ScenarioFault> {
        let wallet = Wallet::open(&self.client, &[self.buyer_key.party()], WalletOptions::default()).await?;
        let mut acknowledged = Vec::new();
        for chunk in wallet.allocations().chunks(ALLOCATIONS_PER_WITHDRAWAL) {
            let mut withdrawal = self.client.begin().await?;
            for allocation in chunk {
                withdrawal.withdraw(allocation);
            }
            acknowledged.push(commit(&self.client, withdrawal, &self.buyer_key).await?);
        }
        Ok(acknowledged)
    }

    /// Returns the total number of the sellers' unspent positions, as tracked by their strategies.
    pub fn unspent_position_count(&self) -> usize {
        let stocks = |seller: &Seller| seller.strategy.stocks().values().map(|stock| stock.positions()).sum::<usize>();
        self.sellers.iter().map(stocks).sum()
    }
}

async fn commit(client: &Client, builder: client::TransactionBuilder, key: &Key) -> Result<TransactionId, TradeFault> {
    let signed = builder.prepare()?.sign(key)?.finish()?;
    match client.submit(&signed).await {
        Outcome::Committed { record, .. } => Ok(record.transaction),
        other @ (Outcome::Rejected { .. } | Outcome::Refused { .. } | Outcome::Unknown { .. }) => {
            Err(TradeFault::NotCommitted("an issue or a withdrawal", format!("{other:?}")))
        }
    }
}
