//! Runs the settlements of one pair of parties. Each transaction spends positions that the pair's earlier transactions
//! created.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use client::{Client, Outcome, SignedTransaction, Submitter, TransactionBuilder};
use ledger::view::LiveOutput;
use ledger::{AssetType, Leg, Quantity, Terms, TransactionId};
use tokio::time::{Duration, Instant, sleep};

use super::{SettlementSteps, TradeFault, TradeOptions};
use crate::meter::Meter;
use crate::party::{allocations, positions_of};
use crate::signers::PartyKeys;

/// How long allocations are valid, in milliseconds.
const ALLOCATION_VALIDITY_MS: u64 = 600_000;
/// How long to retry a transaction that no node accepts, if giving up would leave a settlement half done.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to keep resolving an unknown outcome. This exceeds a transaction's validity period, after which the outcome
/// is definite.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(150);

/// Two parties that settle with each other, one settlement after another.
#[derive(Debug)]
pub(super) struct TradingPair {
    pub(super) sides: [TradeSide; 2],
    pub(super) acknowledged: Vec<TransactionId>,
    rounds: usize,
}

#[derive(Debug, Clone)]
pub(super) struct TradeSide {
    pub(super) key: PartyKeys,
    /// The party's unspent positions in each of the two assets.
    pub(super) positions: [Vec<LiveOutput>; 2],
}

impl TradingPair {
    pub(super) fn new(options: &TradeOptions, number: usize) -> Self {
        let name = |side: usize| match side {
            0 if options.hot => "hot".to_owned(),
            0 => format!("alice {number}"),
            _ => format!("bob {number}"),
        };
        let side = |side: usize| TradeSide {
            key: PartyKeys::new(options.run, &name(side), options.policies),
            positions: [Vec::new(), Vec::new()],
        };
        Self { sides: [side(0), side(1)], acknowledged: Vec::new(), rounds: 0 }
    }
}

/// Selects the proposer and the direction of the assets for one settlement. After four rounds, all assets are back with
/// their first owners and all positions are merged.
#[derive(Debug, Clone, Copy)]
struct TradeRound {
    proposer: usize,
    /// Whether each party pays back the asset that it received earlier.
    back: bool,
}

impl TradeRound {
    const fn number(rounds: usize) -> Self {
        Self { proposer: rounds % 2, back: rounds % 4 >= 2 }
    }

    /// The indexes of the assets that the proposer and the acceptor pay.
    const fn assets(self) -> (usize, usize) {
        let offered = if self.back { 1 - self.proposer } else { self.proposer };
        (offered, 1 - offered)
    }
}

/// The client, meter and settings that the pairs on one connection share.
#[derive(Debug)]
pub(super) struct TradeContext {
    pub(super) client: Client,
    pub(super) submitter: Submitter,
    pub(super) meter: Arc<Meter>,
    pub(super) assets: [AssetType; 2],
    pub(super) steps: SettlementSteps,
    pub(super) settlements: usize,
    /// How many transactions still have an unknown outcome.
    pub(super) unknown: Arc<AtomicU64>,
}

impl TradeContext {
    /// Runs one settlement, or as many as one transaction carries. `started_at` is the actual or scheduled start. If no
    /// node accepts the first transaction within `retry_timeout`, this fails with [`TradeFault::Refused`] and leaves
    /// the pair unchanged.
    pub(super) async fn settle_once(
        &self,
        pair: &mut TradingPair,
        since: Instant,
        retry_timeout: Duration,
    ) -> Result<(), TradeFault> {
        let round = TradeRound::number(pair.rounds);
        let [first, second] = &mut pair.sides;
        let (proposer, acceptor) = if round.proposer == 0 { (first, second) } else { (second, first) };
        let (offered, asked) = round.assets();
        let terms: Vec<Terms> = (0..self.settlements).map(|_| self.terms(proposer, acceptor, offered, asked)).collect();

        let outputs = match self.steps {
            SettlementSteps::One => {
                let mut builder = self.client.begin().await?;
                builder.spend_all(&proposer.positions[offered]).spend_all(&acceptor.positions[asked]);
                for terms in &terms {
                    builder.settle(terms, &[]);
                }
                let swap = signed(&builder, &[&proposer.key, &acceptor.key])?;
                let outputs = self.commit("a swap", swap, retry_timeout, &mut pair.acknowledged).await?;
                proposer.positions[offered] = self.positions(&outputs, proposer, offered).collect();
                outputs
            }
            SettlementSteps::Two => {
                let proposal = self.proposal(&terms, proposer, offered).await?;
                let locked = self.commit("a proposal", proposal, retry_timeout, &mut pair.acknowledged).await?;
                proposer.positions[offered] = self.positions(&locked, proposer, offered).collect();
                let mut builder = self.client.begin().await?;
                builder.spend_all(&acceptor.positions[asked]);
                for (terms, allocation) in terms.iter().zip(allocations(&locked)) {
                    builder.settle(terms, &[allocation]);
                }
                let settlement = signed(&builder, &[&acceptor.key])?;
                let settled = self.commit("a settlement", settlement, RETRY_TIMEOUT, &mut pair.acknowledged).await;
                settled.map_err(TradeFault::halfway)?
            }
        };
        acceptor.positions[asked] = self.positions(&outputs, acceptor, asked).collect();
        let received: Vec<LiveOutput> = self.positions(&outputs, acceptor, offered).collect();
        acceptor.positions[offered].extend(received);
        let received: Vec<LiveOutput> = self.positions(&outputs, proposer, asked).collect();
        proposer.positions[asked].extend(received);
        pair.rounds = pair.rounds.wrapping_add(1);
        self.meter.settled(u64::try_from(self.settlements).unwrap_or(u64::MAX), since);
        Ok(())
    }

    async fn proposal(
        &self,
        terms: &[Terms],
        proposer: &TradeSide,
        offered: usize,
    ) -> Result<TransactionWithOutputs, TradeFault> {
        let mut builder = self.client.begin().await?;
        let expires_at = self.client.now().plus_millis(ALLOCATION_VALIDITY_MS);
        builder.spend_all(&proposer.positions[offered]);
        for terms in terms {
            builder.propose(terms, 0, expires_at);
        }
        signed(&builder, &[&proposer.key])
    }

    fn positions<'a>(
        &self,
        outputs: &'a [LiveOutput],
        side: &TradeSide,
        asset: usize,
    ) -> impl Iterator<Item = LiveOutput> + use<'a> {
        positions_of(outputs, side.key.party(), self.assets[asset])
    }

    fn terms(&self, proposer: &TradeSide, acceptor: &TradeSide, offered: usize, asked: usize) -> Terms {
        let leg = |payer: &TradeSide, receiver: &TradeSide, asset: usize| Leg {
            payer: payer.key.party(),
            receiver: receiver.key.party(),
            asset: self.assets[asset],
            quantity: Quantity::new(1),
        };
        let legs = vec![leg(proposer, acceptor, offered), leg(acceptor, proposer, asked)];
        Terms { legs, nonce: self.client.nonce() }
    }

    /// Submits a transaction and waits for a definite outcome. The transaction is resubmitted only if no node accepted
    /// it. Returns the created outputs with their log position.
    async fn commit(
        &self,
        what: &'static str,
        (transaction, mut outputs): TransactionWithOutputs,
        retry_timeout: Duration,
        acknowledged: &mut Vec<TransactionId>,
    ) -> Result<Vec<LiveOutput>, TradeFault> {
        let begun = Instant::now();
        let mut outcome = self.submitter.submit(transaction.clone()).await;
        loop {
            match outcome {
                Outcome::Committed { record, .. } => {
                    self.meter.transaction(begun);
                    acknowledged.push(transaction.id());
                    outputs.iter_mut().for_each(|output| output.place.sequence = record.sequence);
                    return Ok(outputs);
                }
                Outcome::Rejected { rejection, .. } => {
                    self.meter.reject(&rejection);
                    return Err(TradeFault::NotCommitted(what, rejection.to_string()));
                }
                Outcome::Refused { problem } => {
                    self.meter.refuse();
                    if begun.elapsed() >= retry_timeout {
                        return Err(TradeFault::Refused(problem));
                    }
                    sleep(Duration::from_millis(20)).await;
                    outcome = self.submitter.submit(transaction.clone()).await;
                }
                Outcome::Unknown { token, problem } => {
                    if begun.elapsed() > RESOLVE_TIMEOUT {
                        self.unknown.fetch_add(1, Ordering::Relaxed);
                        return Err(TradeFault::Problem(problem));
                    }
                    outcome = self.client.resolve(&token).await;
                }
            }
        }
    }
}

/// A signed transaction, and the outputs that it creates if it commits.
type TransactionWithOutputs = (SignedTransaction, Vec<LiveOutput>);

fn signed(builder: &TransactionBuilder, keys: &[&PartyKeys]) -> Result<TransactionWithOutputs, TradeFault> {
    let prepared = keys.iter().try_fold(builder.prepare()?, |prepared, key| key.sign(prepared))?;
    let outputs = prepared.outputs();
    Ok((prepared.finish()?, outputs))
}
