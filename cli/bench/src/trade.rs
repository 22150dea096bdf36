//! Runs settlements between many pairs of parties. Each pair settles sequentially, and all pairs run concurrently.
//!
//! A settlement takes one transaction or two ([`TransactionsPerSettlement`]). The parties swap roles after every
//! settlement, and each transaction merges its signers' positions, so the number of unspent outputs does not grow
//! during a run.
//!
//! In a closed loop, each pair starts its next settlement as soon as the last one has ended. In an open loop,
//! settlements are due at a fixed rate, and each is done by a pair that is idle.

mod trade_context;
mod open_loop;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use client::{BuildFault, Client, Outcome, SignatureFault, Submitter, SubmitterOptions};
use futures::future::join_all;
use ledger::{AssetType, Party, Quantity, TransactionId};
use proto::Problem;
use tokio::time::{Duration, Instant};

use crate::meter::Meter;
use crate::party::{created_outputs, derive_party_key};
use crate::schedule::ArrivalSchedule;
use crate::signers::{Algorithm, set_policies};

use trade_context::{RETRY_TIMEOUT, TradeContext, TradingPair};

/// The quantity that is issued to each party before trading: cash for one side of a pair, and bonds for the other.
const INITIAL_BALANCE: i128 = 1_000_000_000_000;
/// The number of outputs in each transaction that issues the initial balances.
const OUTPUTS_PER_ISSUANCE: usize = 200;
/// The maximum number of problems to report, because many pairs often fail for the same reason.
const REPORTED_PROBLEMS_MAX: usize = 20;

/// The number of transactions that a settlement takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionsPerSettlement {
    /// A settlement takes one transaction, which both parties sign. Exchanging the signatures takes no time, because
    /// both parties run in one process.
    OneTransaction,
    /// The proposer locks its payment in one transaction, and the counterparty settles in a second.
    TwoTransactions,
}

/// The options of the trading workload, in which pairs of parties swap two assets.
#[derive(Debug, Clone)]
pub struct TradeOptions {
    /// The number of pairs of parties that trade concurrently, which limits the number of settlements in flight.
    pub pair_count: usize,
    /// Whether each settlement takes one transaction or two.
    pub transactions_per_settlement: TransactionsPerSettlement,
    /// The number of settlements that are combined in one transaction.
    pub settlements_per_transaction: usize,
    /// Whether the same party takes part in every settlement.
    pub has_hot_party: bool,
    /// If set, every trading party has a 2-of-3 policy with keys of this algorithm.
    pub policy_algorithm: Option<Algorithm>,
    /// The run id, from which the parties' keys are derived.
    pub run_id: u64,
}

/// An error that stops the trading workload.
#[derive(Debug, thiserror::Error)]
pub enum TradeFault {
    /// No node accepted the transaction, so it had no effect.
    #[error("no node accepted the transaction: {0}")]
    Refused(Problem),
    /// No node responded.
    #[error("{0}")]
    RequestFailed(#[from] Problem),
    /// A transaction could not be built, which is a bug in the load generator.
    #[error(transparent)]
    TransactionBuild(#[from] BuildFault),
    /// A transaction could not be signed, which is a bug in the load generator.
    #[error(transparent)]
    Signing(#[from] SignatureFault),
    /// The ledger did not commit a transaction that should have been valid.
    #[error("{0} was not committed: {1}")]
    NotCommitted(&'static str, String),
}

/// The funded pairs of parties that trade during a benchmark run.
#[derive(Debug)]
pub struct TradingWorkload {
    options: TradeOptions,
    pairs: Vec<TradingPair>,
    asset_supplies: Vec<(AssetType, Quantity)>,
}

/// The results of the trading workload, which the report and the final audit use.
#[derive(Debug)]
pub struct TradingSummary {
    /// All transactions that were acknowledged as committed, including those that issued assets.
    pub acknowledged_transactions: Vec<TransactionId>,
    /// The supply of each asset.
    pub supply: Vec<(AssetType, Quantity)>,
    /// The number of transactions whose outcome is still unknown.
    pub unknown_outcome_count: u64,
    /// The errors that made individual pairs of parties stop trading.
    pub problems: Vec<String>,
    /// How long the run took.
    pub elapsed: Duration,
}

impl TradeFault {
    /// Converts a refusal of a settlement's second transaction into a general error. `Refused` would wrongly imply that
    /// nothing happened, although the proposal has committed.
    fn map_refusal_to_failure(self) -> Self {
        match self {
            Self::Refused(problem) => Self::RequestFailed(problem),
            other
            @ (Self::RequestFailed(_) | Self::TransactionBuild(_) | Self::Signing(_) | Self::NotCommitted(..)) => other,
        }
    }
}

impl TradingWorkload {
    /// Creates the pairs of trading parties, and issues their initial cash and bonds.
    ///
    /// # Errors
    /// If the ledger does not accept the transactions.
    ///
    /// # Panics
    /// Does not panic, because the number of pairs always fits in an `i128`.
    pub async fn set_up(client: &Client, options: TradeOptions) -> Result<Self, TradeFault> {
        let issuers =
            [derive_party_key(options.run_id, "issuer of cash"), derive_party_key(options.run_id, "issuer of bonds")];
        let symbols = ["CASH", "BOND"];
        let assets = [0, 1].map(|side: usize| AssetType {
            issuer: issuers[side].party(),
            symbol: symbols[side].parse().expect("letters"),
        });
        let mut pairs: Vec<TradingPair> =
            (0..options.pair_count).map(|pair| TradingPair::new(&options, pair)).collect();
        let mut acknowledged_ids = Vec::new();
        if options.policy_algorithm.is_some() {
            let parties: BTreeMap<_, _> = pairs
                .iter()
                .flat_map(|pair| &pair.sides)
                .map(|side| (side.party_keys.party(), side.party_keys.clone()))
                .collect();
            set_policies(client, parties.into_values(), &|_| ()).await?;
        }
        for (side, issuer) in issuers.iter().enumerate() {
            for chunk in pairs.chunks_mut(OUTPUTS_PER_ISSUANCE) {
                let mut builder = client.begin().await?;
                for pair in chunk.iter() {
                    builder.issue(assets[side], pair.sides[side].party_keys.party(), Quantity::new(INITIAL_BALANCE));
                }
                let transaction = builder.prepare()?.sign(issuer)?.finish()?;
                let outcome = client.submit(&transaction).await;
                let Outcome::Committed { record, .. } = outcome else {
                    return Err(TradeFault::NotCommitted("an issuance", format!("{outcome:?}")));
                };
                acknowledged_ids.push(transaction.id());
                for (pair, output) in chunk.iter_mut().zip(created_outputs(&transaction, &record)) {
                    pair.sides[side].unspent_outputs_by_asset[side].push(output);
                }
            }
        }
        if let Some(first) = pairs.first_mut() {
            first.acknowledged_transactions.append(&mut acknowledged_ids);
        }
        let count = i128::try_from(options.pair_count).expect("pairs fit in memory");
        let supply = Quantity::new(INITIAL_BALANCE * count);
        Ok(Self { options, pairs, asset_supplies: assets.map(|asset| (asset, supply)).to_vec() })
    }

    /// Returns all trading parties, with the two parties of each pair next to each other.
    pub fn parties(&self) -> Vec<Party> {
        self.pairs.iter().flat_map(|pair| &pair.sides).map(|side| side.party_keys.party()).collect()
    }

    /// Runs a closed loop, in which every pair settles repeatedly until `stop` is set.
    pub async fn run_closed_loop(
        self,
        connections: &[Client],
        meter: Arc<Meter>,
        stop: Arc<AtomicBool>,
    ) -> TradingSummary {
        let started_at = Instant::now();
        let (trade_contexts, mut summary) = self.trade_contexts(connections, &meter);
        let workers = self.pairs.into_iter().enumerate().map(|(number, mut pair)| {
            let (trade_context, stop) = (Arc::clone(&trade_contexts[number % trade_contexts.len()]), Arc::clone(&stop));
            tokio::spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    if let Err(fault) = trade_context.settle_once(&mut pair, Instant::now(), RETRY_TIMEOUT).await {
                        return (pair, Some(fault));
                    }
                }
                (pair, None)
            })
        });
        for worker in join_all(workers).await {
            match worker {
                Ok((mut pair, fault)) => {
                    summary.acknowledged_transactions.append(&mut pair.acknowledged_transactions);
                    fault.into_iter().for_each(|fault| summary.record_problem(&fault));
                }
                Err(panic) => summary.record_problem(&panic),
            }
        }
        summary.finish(started_at, &trade_contexts)
    }

    /// Runs an open loop, which starts settlements according to `schedule`, from `begin` for `duration`. Each
    /// settlement uses an idle pair. A settlement counts as pushed back if no pair becomes idle in time or the nodes
    /// refuse it.
    pub async fn run_open_loop(
        self,
        connections: &[Client],
        meter: Arc<Meter>,
        schedule: ArrivalSchedule,
        begin: Instant,
        duration: Duration,
    ) -> TradingSummary {
        let (trade_contexts, mut summary) = self.trade_contexts(connections, &meter);
        open_loop::run(self.pairs, &trade_contexts, schedule, begin, duration, &mut summary).await;
        summary.finish(begin, &trade_contexts)
    }

    /// Creates a [`TradeContext`] for each client connection, and an empty summary for the results.
    fn trade_contexts(&self, connections: &[Client], meter: &Arc<Meter>) -> (Vec<Arc<TradeContext>>, TradingSummary) {
        let unknown_outcomes = Arc::new(AtomicU64::new(0));
        let trade_context = |client: &Client| {
            Arc::new(TradeContext {
                client: client.clone(),
                submitter: Submitter::start(client, SubmitterOptions::default()),
                meter: Arc::clone(meter),
                assets: [self.asset_supplies[0].0, self.asset_supplies[1].0],
                transactions_per_settlement: self.options.transactions_per_settlement,
                settlements_per_transaction: self.options.settlements_per_transaction,
                unknown_outcome_count: Arc::clone(&unknown_outcomes),
            })
        };
        let supply = self.asset_supplies.clone();
        let summary = TradingSummary {
            acknowledged_transactions: Vec::new(),
            supply,
            unknown_outcome_count: 0,
            problems: Vec::new(),
            elapsed: Duration::ZERO,
        };
        (connections.iter().map(trade_context).collect(), summary)
    }
}

impl TradingSummary {
    fn record_problem(&mut self, problem: &dyn std::fmt::Display) {
        if self.problems.len() < REPORTED_PROBLEMS_MAX {
            self.problems.push(problem.to_string());
        }
    }

    fn finish(mut self, started_at: Instant, trade_contexts: &[Arc<TradeContext>]) -> Self {
        self.elapsed = started_at.elapsed();
        self.unknown_outcome_count = trade_contexts
            .first()
            .map_or(0, |trade_context| trade_context.unknown_outcome_count.load(Ordering::Relaxed));
        self
    }
}
