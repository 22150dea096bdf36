//! Traders that settle with the SDK's contention strategies, each starting from one position, while faults are
//! injected.
//!
//! The strategies' results must be correct: a settlement reported as settled is in the log, and one reported as failed
//! never committed. After the faults, every strategy must settle again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::strategy::{CoSigner, Request, Settled, SignsAll, Strategy, StrategyOptions, Unsettled, open};
use client::testkit::Interceptor;
use client::{Client, ClientBuilder, Consistency, Key, LedgerApi, Proposal};
use futures::future::join_all;
use ledger::{AssetType, Intent, Leg, Party, Quantity, Sequence, Terms, TermsAction, TermsId, TransactionId};
use seams::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::clients::{CALL_TIMEOUT, ClientContext};
use crate::check::{CheckResults, Property, order};
use crate::history::{ClientCall, Operation};
use crate::recording::RecordingNode;
use crate::workload::SwapTraders;

/// The SDK contention strategies under test, each used by a separate party. `naive` is excluded, because it is expected
/// to fail under contention.
const STRATEGIES: [&str; 8] =
    ["serial", "split", "batching:20", "per-position:5", "bookkeeping:5", "shards:8:5", "p99:8:5", "command"];
/// Number of concurrent settlements per strategy.
const TRADERS_PER_STRATEGY: usize = 4;
/// Time between two settlements of a trader.
const THINK_TIME: std::ops::RangeInclusive<Duration> = Duration::from_millis(20)..=Duration::from_millis(200);
/// Initial quantity of each position.
const INITIAL_QUANTITY: i128 = 1_000_000_000;
/// How long a proposal is valid.
const PROPOSAL_VALIDITY_MS: u64 = 3_600_000;
/// How long the first settlement after the last fault may take.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// A selling party and the SDK contention strategy that it uses.
#[derive(Debug)]
struct LiveSeller {
    name: &'static str,
    party: Party,
    strategy: Arc<dyn Strategy>,
}

/// The settlement results that the SDK reported to the traders.
#[derive(Debug, Default)]
struct TraderResults {
    settled_terms: BTreeMap<TermsId, TransactionId>,
    /// The terms that were reported as not settled, each with its error message.
    failed_terms: BTreeMap<TermsId, String>,
}

/// The traders that exercise the SDK's contention strategies: one seller per strategy, and a single buyer.
#[derive(Debug)]
pub(super) struct StrategyTraders {
    client: Client,
    sellers: Vec<LiveSeller>,
    buyer: Party,
    buyer_strategy: Arc<dyn Strategy>,
    stock: AssetType,
    cash: AssetType,
    results: Mutex<TraderResults>,
}

impl StrategyTraders {
    /// Issues the traders' initial positions and creates their contention strategies, which submit to `nodes` through a
    /// client built from `client`.
    pub(super) async fn open(
        context: &Arc<ClientContext>,
        client: ClientBuilder,
        nodes: impl IntoIterator<Item = Arc<dyn LedgerApi>>,
    ) -> anyhow::Result<Arc<Self>> {
        let client = recording_client(context, client, nodes)?;
        let key = || Key::from_seed(context.key_seed());
        let (issuer, buyer) = (key(), key());
        let [stock, cash] = ["STOCK", "CASH"].map(|symbol| (issuer.party(), symbol));
        let asset = |(issuer, symbol): (Party, &str)| anyhow::Ok(AssetType { issuer, symbol: symbol.parse()? });
        let (stock, cash) = (asset(stock)?, asset(cash)?);
        let sellers: Vec<_> = STRATEGIES
            .into_iter()
            .filter(|name| context.market.has_multi_signer_commands || *name != "command")
            .map(|name| (name, key()))
            .collect();
        let mut builder = client.begin().await?;
        builder.issue(cash, buyer.party(), Quantity::new(INITIAL_QUANTITY));
        for (_, seller) in &sellers {
            builder.issue(stock, seller.party(), Quantity::new(INITIAL_QUANTITY)).grant(stock, seller.party());
        }
        let outcome = client.submit(&builder.prepare()?.sign(&issuer)?.finish()?).await;
        anyhow::ensure!(outcome.is_committed(), "funding the traders failed: {outcome:?}");
        let co_signer: Arc<dyn CoSigner> = Arc::new(SignsAll(buyer.clone()));
        let options = StrategyOptions { co_signer: Some(co_signer), ..StrategyOptions::default() };
        let mut opened = Vec::new();
        for (name, key) in sellers {
            let config = name.parse().with_context(|| format!("the strategy {name}"))?;
            opened.push(LiveSeller {
                name,
                party: key.party(),
                strategy: open(&client, key, &config, &options).await?,
            });
        }
        let buyer_strategy =
            open(&client, buyer.clone(), &"shards:32:10".parse().context("the buyer's strategy")?, &options).await?;
        let results = Mutex::default();
        Ok(Arc::new(Self {
            client,
            sellers: opened,
            buyer: buyer.party(),
            buyer_strategy,
            stock,
            cash,
            results,
        }))
    }

    /// Runs all traders until the run stops.
    pub(super) async fn trade(self: Arc<Self>, context: Arc<ClientContext>) {
        let traders = self.sellers.iter().flat_map(|seller| (0..TRADERS_PER_STRATEGY).map(move |_| seller));
        let trade = async |seller: &LiveSeller| {
            while !context.is_stopped() {
                sleep(context.random_duration(&THINK_TIME)).await;
                if context.exceeds_rate() {
                    continue;
                }
                // `sell` has already recorded any failure
                drop(self.sell(seller, i128::from(context.random_between(1..=1_000))).await);
            }
        };
        join_all(traders.map(trade)).await;
    }

    async fn sell(&self, seller: &LiveSeller, quantity: i128) -> Result<Settled, Unsettled> {
        let leg = |payer, receiver, asset, units| Leg { payer, receiver, asset, quantity: Quantity::new(units) };
        let legs =
            vec![leg(self.buyer, seller.party, self.cash, 1), leg(seller.party, self.buyer, self.stock, quantity)];
        let terms = Terms { legs, nonce: self.client.nonce() };
        let id = terms.id();
        let proposal = if seller.name == "command" {
            Proposal { terms, allocations: Vec::new() }
        } else {
            let expires_at = self.client.now().plus_millis(PROPOSAL_VALIDITY_MS);
            let proposed = self.buyer_strategy.settle(Request::Propose { terms, expires_at }).await?;
            proposed.proposal.ok_or(Unsettled::NothingToFund)?
        };
        let result = seller.strategy.settle(Request::Settle(proposal)).await;
        let mut known = self.results.lock();
        match &result {
            Ok(settled) => drop(known.settled_terms.insert(id, settled.transaction)),
            Err(Unsettled::Unknown { .. } | Unsettled::Stopped) => {}
            Err(fault) => drop(known.failed_terms.insert(id, format!("{}: {fault}", seller.name))),
        }
        drop(known);
        result
    }

    /// Checks that every strategy settles again after the faults. Returns the log size at that point, before
    /// submissions with unknown outcomes are retried.
    pub(super) async fn check_recovery(&self, findings: &mut CheckResults) -> anyhow::Result<Sequence> {
        let sales = self
            .sellers
            .iter()
            .map(async |seller| (seller.name, timeout(RECOVERY_TIMEOUT, self.sell(seller, 1)).await));
        for (name, result) in join_all(sales).await {
            findings.count_checks(Property::Recovery, 1);
            let fault = match result {
                Ok(Ok(_)) => continue,
                Ok(Err(fault)) => fault.to_string(),
                Err(_) => format!("no result within {RECOVERY_TIMEOUT:?}"),
            };
            findings.record_violation(
                Property::Recovery,
                format!("the strategy {name} does not settle after the faults: {fault}"),
            );
        }
        Ok(self.client.position(Consistency::Linearizable).await?.size)
    }

    /// Compares the results reported to the traders with the journal.
    pub(super) fn check(
        &self,
        operations: &[Operation],
        log_size_before_retries: Sequence,
        findings: &mut CheckResults,
    ) {
        self.results.lock().check(operations, log_size_before_retries, findings);
    }
}

impl TraderResults {
    /// Compares the settlement results that the SDK reported with the outcomes in the journal, which another check
    /// verifies against the log.
    ///
    /// A commit at or after log position `log_size_before_retries` does not contradict a reported failure, because the
    /// test harness may have resubmitted the transaction after the run.
    fn check(&self, operations: &[Operation], log_size_before_retries: Sequence, findings: &mut CheckResults) {
        let known = order::acknowledged_outcomes(operations);
        let commit_position = |id: &TransactionId| {
            known.get(id).filter(|record| record.outcome.is_committed()).map(|record| record.sequence)
        };
        findings.count_checks(Property::Acknowledgements, self.settled_terms.len() + self.failed_terms.len());
        for (terms, transaction) in &self.settled_terms {
            if commit_position(transaction).is_none() {
                let message = format!("the SDK reported that {transaction} settled {terms}, but it did not");
                findings.record_violation(Property::Acknowledgements, message);
            }
        }
        for operation in operations {
            let ClientCall::Submission { members, .. } = &operation.call else { continue };
            for (id, terms) in members.iter().flat_map(|bytes| settled_terms(bytes)) {
                if let Some(reason) = self.failed_terms.get(&terms)
                    && commit_position(&id).is_some_and(|position| position < log_size_before_retries)
                {
                    let message = format!("the SDK reported {terms} as not settled ({reason}), but {id} settled them");
                    findings.record_violation(Property::Acknowledgements, message);
                }
            }
        }
    }
}

/// Creates a client whose submissions to `nodes` are recorded in the journal.
pub(super) fn recording_client(
    context: &Arc<ClientContext>,
    client: ClientBuilder,
    nodes: impl IntoIterator<Item = Arc<dyn LedgerApi>>,
) -> anyhow::Result<Client> {
    let nodes = nodes.into_iter().map(|node| RecordingNode { node, journal: context.clone() }.into_node());
    Ok(nodes
        .fold(client, |client, node| client.node(node))
        .deadline(CALL_TIMEOUT)
        .sign_observed_head(true)
        .connect()?)
}

/// Compares the swap traders' own records with the committed transactions in the journal. Another check verifies the
/// journal against the log.
pub(super) fn check_swaps(
    swaps: &SwapTraders,
    operations: &[Operation],
    log_size_before_retries: Sequence,
    findings: &mut CheckResults,
) {
    let (known, mut committed) = (order::acknowledged_outcomes(operations), BTreeMap::new());
    for operation in operations {
        let ClientCall::Submission { members, ids, .. } = &operation.call else { continue };
        for (bytes, record) in members.iter().zip(ids).filter_map(|(bytes, id)| Some((bytes, known.get(id)?))) {
            if record.outcome.is_committed()
                && let Ok(received) = ledger::transaction::ReceivedTransaction::decode(bytes)
            {
                committed.insert(record.sequence, received.into_transaction().body);
            }
        }
    }
    swaps.check(&Vec::from_iter(committed), log_size_before_retries, findings);
}

/// The terms that a transaction settles, with the transaction's identifier.
fn settled_terms(bytes: &[u8]) -> Vec<(TransactionId, TermsId)> {
    let Ok(received) = ledger::transaction::ReceivedTransaction::decode(bytes) else { return Vec::new() };
    let id = received.id();
    match &received.into_transaction().body.intent {
        Intent::Movements(movements) => {
            let settled = movements.terms.iter().filter(|entry| entry.action == TermsAction::Settle);
            settled.map(|entry| (id, entry.terms.id())).collect()
        }
        Intent::Command(ledger::Command::Settle { terms }) => vec![(id, terms.id())],
        Intent::Command(ledger::Command::Transfer { .. }) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use client::testkit::LocalLedger;
    use tokio::time::Instant;

    use super::*;
    use crate::rng::SeededRng;
    use crate::workload::WorkloadMarket;

    #[tokio::test]
    async fn trader_results_that_contradict_the_journal_are_violations() {
        let ledger = LocalLedger::new("floor");
        let rng = SeededRng::new(1);
        let market = WorkloadMarket::new(&rng, ledger.clock(), ledger.client().cluster().await.unwrap().identity);
        let context = ClientContext::new(Instant::now(), &market, &rng, &[], None);
        let node: Arc<dyn LedgerApi> = ledger.node();
        let traders = StrategyTraders::open(&context, ledger.client_builder(), [node]).await.unwrap();
        let trading = tokio::spawn(Arc::clone(&traders).trade(Arc::clone(&context)));
        while traders.results.lock().settled_terms.len() < 50 {
            sleep(Duration::from_millis(1)).await;
        }
        context.stop();
        trading.await.unwrap();
        let mut findings = CheckResults::default();
        let log_size_before_retries = traders.check_recovery(&mut findings).await.unwrap();
        let journal = context.take_journal();
        traders.check(journal.operations(), log_size_before_retries, &mut findings);
        assert!(findings.violations().is_empty(), "{:?}", findings.violations());

        let mut results = traders.results.lock();
        let terms = *results.settled_terms.keys().next().unwrap();
        results.failed_terms.insert(terms, "so it was said".to_owned());
        results.settled_terms.insert(terms, TransactionId::from_bytes([7; 32]));
        results.check(journal.operations(), log_size_before_retries, &mut findings);
        assert_eq!(findings.violations().len(), 2, "both are wrong: {:?}", findings.violations());
    }
}
