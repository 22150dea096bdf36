//! Runs the settlements of one pair of parties. Each transaction spends positions that the pair's earlier transactions
//! created.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use client::{Client, Outcome, SignedTransaction, Submitter, TransactionBuilder};
use ledger::view::LiveOutput;
use ledger::{AssetType, Leg, Quantity, Terms, TransactionId};
use seams::saturating;
use tokio::time::{Duration, Instant, sleep};

use super::{TradeFault, TradeOptions, TransactionsPerSettlement};
use crate::meter::Meter;
use crate::party::{allocations, positions_of};
use crate::signers::PartyKeys;

/// How long allocations are valid, in milliseconds.
const ALLOCATION_VALIDITY_MS: u64 = 600_000;
/// How long to retry a transaction that no node accepts, if giving up would leave a settlement half done.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to keep resolving an unknown outcome. This exceeds a transaction's validity period, after which the outcome
/// is definite.
const OUTCOME_RESOLUTION_TIMEOUT: Duration = Duration::from_secs(150);

/// Two parties that settle with each other, one settlement after another.
#[derive(Debug)]
pub(super) struct TradingPair {
    pub(super) sides: [TradeSide; 2],
    pub(super) acknowledged_transactions: Vec<TransactionId>,
    completed_trade_count: usize,
}

#[derive(Debug, Clone)]
pub(super) struct TradeSide {
    pub(super) party_keys: PartyKeys,
    /// The party's unspent positions in each of the two assets.
    pub(super) unspent_outputs_by_asset: [Vec<LiveOutput>; 2],
}

impl TradingPair {
    pub(super) fn new(options: &TradeOptions, number: usize) -> Self {
        let name = |side: usize| match side {
            0 if options.has_hot_party => "hot".to_owned(),
            0 => format!("alice {number}"),
            _ => format!("bob {number}"),
        };
        let side = |side: usize| TradeSide {
            party_keys: PartyKeys::new(options.run_id, &name(side), options.policy_algorithm),
            unspent_outputs_by_asset: [Vec::new(), Vec::new()],
        };
        Self { sides: [side(0), side(1)], acknowledged_transactions: Vec::new(), completed_trade_count: 0 }
    }
}

/// The roles in one trade between a pair of parties: who proposes, and which asset each party pays. The roles repeat
/// every four trades, after which all assets are back with their first owners and all positions are merged.
#[derive(Debug, Clone, Copy)]
struct TradeRoles {
    proposer_index: usize,
    /// Whether each party pays back the asset that it received earlier.
    is_reverse_trade: bool,
}

impl TradeRoles {
    const fn from_index(trade_index: usize) -> Self {
        Self { proposer_index: trade_index % 2, is_reverse_trade: trade_index % 4 >= 2 }
    }

    /// The indexes of the assets that the proposer and the acceptor pay.
    const fn offered_and_requested_asset_indexes(self) -> (usize, usize) {
        let offered_asset = if self.is_reverse_trade { 1 - self.proposer_index } else { self.proposer_index };
        (offered_asset, 1 - offered_asset)
    }
}

/// The client, metrics recorder and settings that are shared by all trading pairs on one connection.
#[derive(Debug)]
pub(super) struct TradeContext {
    pub(super) client: Client,
    pub(super) submitter: Submitter,
    pub(super) meter: Arc<Meter>,
    pub(super) assets: [AssetType; 2],
    pub(super) transactions_per_settlement: TransactionsPerSettlement,
    pub(super) settlements_per_transaction: usize,
    /// How many transactions still have an unknown outcome.
    pub(super) unknown_outcome_count: Arc<AtomicU64>,
}

impl TradeContext {
    /// Runs one trade between a pair of parties, which consists of `settlements_per_transaction` settlements.
    /// `started_at` is the actual or scheduled start. If no node accepts the first transaction within `retry_timeout`,
    /// this fails with [`TradeFault::Refused`] and leaves the pair unchanged.
    pub(super) async fn settle_once(
        &self,
        pair: &mut TradingPair,
        started_at: Instant,
        retry_timeout: Duration,
    ) -> Result<(), TradeFault> {
        let roles = TradeRoles::from_index(pair.completed_trade_count);
        let [first, second] = &mut pair.sides;
        let (proposer, acceptor) = if roles.proposer_index == 0 { (first, second) } else { (second, first) };
        let (offered_asset, requested_asset) = roles.offered_and_requested_asset_indexes();
        let terms: Vec<Terms> = (0..self.settlements_per_transaction)
            .map(|_| self.build_terms(proposer, acceptor, offered_asset, requested_asset))
            .collect();

        let outputs = match self.transactions_per_settlement {
            TransactionsPerSettlement::OneTransaction => {
                let mut builder = self.client.begin().await?;
                builder
                    .spend_all(&proposer.unspent_outputs_by_asset[offered_asset])
                    .spend_all(&acceptor.unspent_outputs_by_asset[requested_asset]);
                for terms in &terms {
                    builder.settle(terms, &[]);
                }
                let swap = sign_transaction(&builder, &[&proposer.party_keys, &acceptor.party_keys])?;
                let outputs = self.commit("a swap", swap, retry_timeout, &mut pair.acknowledged_transactions).await?;
                proposer.unspent_outputs_by_asset[offered_asset] =
                    self.positions_owned_by(&outputs, proposer, offered_asset).collect();
                outputs
            }
            TransactionsPerSettlement::TwoTransactions => {
                let proposal = self.build_proposal(&terms, proposer, offered_asset).await?;
                let proposal_outputs =
                    self.commit("a proposal", proposal, retry_timeout, &mut pair.acknowledged_transactions).await?;
                proposer.unspent_outputs_by_asset[offered_asset] =
                    self.positions_owned_by(&proposal_outputs, proposer, offered_asset).collect();
                let mut builder = self.client.begin().await?;
                builder.spend_all(&acceptor.unspent_outputs_by_asset[requested_asset]);
                for (terms, allocation) in terms.iter().zip(allocations(&proposal_outputs)) {
                    builder.settle(terms, &[allocation]);
                }
                let settlement = sign_transaction(&builder, &[&acceptor.party_keys])?;
                let commit_result =
                    self.commit("a settlement", settlement, RETRY_TIMEOUT, &mut pair.acknowledged_transactions).await;
                commit_result.map_err(TradeFault::map_refusal_to_failure)?
            }
        };
        acceptor.unspent_outputs_by_asset[requested_asset] =
            self.positions_owned_by(&outputs, acceptor, requested_asset).collect();
        let received_positions: Vec<LiveOutput> = self.positions_owned_by(&outputs, acceptor, offered_asset).collect();
        acceptor.unspent_outputs_by_asset[offered_asset].extend(received_positions);
        let received_positions: Vec<LiveOutput> =
            self.positions_owned_by(&outputs, proposer, requested_asset).collect();
        proposer.unspent_outputs_by_asset[requested_asset].extend(received_positions);
        pair.completed_trade_count = pair.completed_trade_count.wrapping_add(1);
        self.meter.record_settlements(saturating::to_u64(self.settlements_per_transaction), started_at);
        Ok(())
    }

    async fn build_proposal(
        &self,
        terms: &[Terms],
        proposer: &TradeSide,
        offered_asset: usize,
    ) -> Result<TransactionWithOutputs, TradeFault> {
        let mut builder = self.client.begin().await?;
        let expires_at = self.client.now().plus_millis(ALLOCATION_VALIDITY_MS);
        builder.spend_all(&proposer.unspent_outputs_by_asset[offered_asset]);
        for terms in terms {
            builder.propose(terms, 0, expires_at);
        }
        sign_transaction(&builder, &[&proposer.party_keys])
    }

    fn positions_owned_by<'a>(
        &self,
        outputs: &'a [LiveOutput],
        side: &TradeSide,
        asset: usize,
    ) -> impl Iterator<Item = LiveOutput> + use<'a> {
        positions_of(outputs, side.party_keys.party(), self.assets[asset])
    }

    fn build_terms(
        &self,
        proposer: &TradeSide,
        acceptor: &TradeSide,
        offered_asset: usize,
        requested_asset: usize,
    ) -> Terms {
        let leg = |payer: &TradeSide, receiver: &TradeSide, asset: usize| Leg {
            payer: payer.party_keys.party(),
            receiver: receiver.party_keys.party(),
            asset: self.assets[asset],
            quantity: Quantity::new(1),
        };
        let legs = vec![leg(proposer, acceptor, offered_asset), leg(acceptor, proposer, requested_asset)];
        Terms { legs, nonce: self.client.nonce() }
    }

    /// Submits a transaction and waits for a definite outcome. The transaction is resubmitted only if no node accepted
    /// it. Returns the created outputs with their log position.
    async fn commit(
        &self,
        description: &'static str,
        (transaction, mut outputs): TransactionWithOutputs,
        retry_timeout: Duration,
        acknowledged: &mut Vec<TransactionId>,
    ) -> Result<Vec<LiveOutput>, TradeFault> {
        let started_at = Instant::now();
        let mut outcome = self.submitter.submit(transaction.clone()).await;
        loop {
            match outcome {
                Outcome::Committed { record, .. } => {
                    self.meter.record_transaction(started_at);
                    acknowledged.push(transaction.id());
                    outputs.iter_mut().for_each(|output| output.place.sequence = record.sequence);
                    return Ok(outputs);
                }
                Outcome::Rejected { rejection, .. } => {
                    self.meter.record_rejection(&rejection);
                    return Err(TradeFault::NotCommitted(description, rejection.to_string()));
                }
                Outcome::Refused { problem } => {
                    self.meter.record_refusal();
                    if started_at.elapsed() >= retry_timeout {
                        return Err(TradeFault::Refused(problem));
                    }
                    sleep(Duration::from_millis(20)).await;
                    outcome = self.submitter.submit(transaction.clone()).await;
                }
                Outcome::Unknown { token, problem } => {
                    if started_at.elapsed() > OUTCOME_RESOLUTION_TIMEOUT {
                        self.unknown_outcome_count.fetch_add(1, Ordering::Relaxed);
                        return Err(TradeFault::RequestFailed(problem));
                    }
                    outcome = self.client.resolve(&token).await;
                }
            }
        }
    }
}

/// A signed transaction, and the outputs that it creates if it commits.
type TransactionWithOutputs = (SignedTransaction, Vec<LiveOutput>);

fn sign_transaction(builder: &TransactionBuilder, keys: &[&PartyKeys]) -> Result<TransactionWithOutputs, TradeFault> {
    let prepared = keys.iter().try_fold(builder.prepare()?, |prepared, key| key.sign(prepared))?;
    let outputs = prepared.outputs();
    Ok((prepared.finish()?, outputs))
}
