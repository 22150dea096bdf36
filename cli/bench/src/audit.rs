//! Audits the ledger's final state by streaming each node's whole history and recomputing the state from it.
//!
//! For each node, the audit checks that the Merkle root of all outcomes and the digest of all unspent outputs match the
//! head, that every acknowledged transaction is committed exactly once, that each asset's unspent outputs add up to its
//! supply, and that no output is locked in an abandoned settlement. All nodes must have the same head. The receipts of
//! a sample of transactions are verified offline against the nodes' keys.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use client::{Client, Total, Update, Watch};
use futures::StreamExt;
use ledger::digest::UnspentDigest;
use ledger::merkle::MerkleFrontier;
use ledger::{AssetType, Contract, Head, OutputId, Party, Quantity, Sequence, TransactionId};
use proto::Problem;
use seams::saturating;
use tokio::time::{Instant, sleep, timeout};

use crate::report::Report;

/// How long the nodes may take to reach the same head after the load has stopped.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum wait for the next message of an update stream.
const STREAM_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of receipts that the audit samples and verifies.
const RECEIPT_SAMPLE_SIZE: usize = 50;

/// The state that the audit expects the ledger to be in after a workload.
#[derive(Debug, Clone)]
pub struct ExpectedState<'a> {
    /// The transactions that were acknowledged as committed.
    pub acknowledged_transactions: &'a [TransactionId],
    /// The supply of each asset. Entries for the same asset are added up.
    pub supply: &'a [(AssetType, Quantity)],
}

/// Audits each node separately, and adds the findings to the report. Calls `progress` with the number of outcomes read
/// so far, and the total over all nodes.
pub async fn audit(
    nodes: &[Client],
    expected: &ExpectedState<'_>,
    progress: &(dyn Fn(u64, u64) + Sync),
    report: &mut Report,
) {
    report.nodes = saturating::to_u64(nodes.len());
    report.conserved = true;
    let target = match wait_for_common_head(nodes).await {
        Ok(head) => {
            report.heads_agree = true;
            head
        }
        Err(reason) => {
            report.heads_agree = false;
            report.problems.push(reason);
            return;
        }
    };
    for (node_index, node) in nodes.iter().enumerate() {
        let earlier_outcomes = target.size.get() * saturating::to_u64(node_index);
        let read = |outcomes: u64| progress(earlier_outcomes + outcomes, target.size.get() * report.nodes);
        match read_history(node, &target, &read).await {
            Ok(history) => check_history(node_index, &history, &target, expected, report),
            Err(problem) => {
                report.problems.push(format!("endpoint {node_index}: its history cannot be read: {problem}"))
            }
        }
    }
    report.receipts_verified = verify_receipts(nodes, expected.acknowledged_transactions, report).await;
}

/// Waits until all nodes report the same head. The reads are linearizable, because a local read returns the last signed
/// head, which may omit acknowledged transactions.
async fn wait_for_common_head(nodes: &[Client]) -> Result<Head, String> {
    let started_at = Instant::now();
    loop {
        let mut heads = Vec::new();
        for node in nodes {
            match node.position(client::Consistency::Linearizable).await {
                Ok(head) => heads.push(head),
                Err(problem) => tracing::debug!(%problem, "a node is not responding yet"),
            }
        }
        if heads.len() == nodes.len() && heads.windows(2).all(|pair| pair[0] == pair[1]) {
            return heads.first().copied().ok_or_else(|| "there are no nodes".to_owned());
        }
        if started_at.elapsed() > CONVERGENCE_TIMEOUT {
            let head_descriptions: Vec<String> =
                heads.iter().map(|head| format!("batch {} {}", head.batch, head.hash())).collect();
            return Err(format!("the nodes did not converge on one head: {}", head_descriptions.join(", ")));
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// The ledger state that the audit recomputes from one node's history.
struct RecomputedHistory {
    frontier: MerkleFrontier,
    unspent_outputs: HashMap<OutputId, Contract>,
    is_committed_by_id: HashMap<TransactionId, bool>,
    duplicate_transaction_count: u64,
}

async fn read_history(
    node: &Client,
    target: &Head,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<RecomputedHistory, Problem> {
    let mut history = RecomputedHistory {
        frontier: MerkleFrontier::new(),
        unspent_outputs: HashMap::new(),
        is_committed_by_id: HashMap::new(),
        duplicate_transaction_count: 0,
    };
    let mut next_batch = 1;
    while next_batch <= target.batch {
        let watch = Watch { from_batch: next_batch, parties: Vec::new(), with_records: true };
        let mut updates = node.updates(&watch).await?;
        let stream_start_batch = next_batch;
        while next_batch <= target.batch {
            match timeout(STREAM_TIMEOUT, updates.next()).await {
                Ok(Some(Ok(update))) => {
                    next_batch = update.head.batch + 1;
                    history.apply_update(update);
                    progress(history.frontier.size());
                }
                Ok(Some(Err(problem))) => return Err(problem),
                Ok(None) if next_batch > stream_start_batch => break,
                Ok(None) | Err(_) => {
                    return Err(Problem::new(proto::ProblemKind::Timeout, "the update stream timed out"));
                }
            }
        }
    }
    Ok(history)
}

impl RecomputedHistory {
    fn apply_update(&mut self, update: Update) {
        for record in &update.records {
            self.frontier.append(record.leaf());
            if self.is_committed_by_id.insert(record.transaction, record.outcome.is_committed()).is_some() {
                self.duplicate_transaction_count += 1;
            }
        }
        self.unspent_outputs.extend(update.created.iter().map(|output| (output.id, output.contract)));
        for consumed in &update.consumed {
            self.unspent_outputs.remove(&consumed.output.id);
        }
    }

    fn unspent_digest(&self) -> UnspentDigest {
        let mut digest = UnspentDigest::default();
        #[expect(clippy::iter_over_hash_type, reason = "the digest is a sum: its order does not matter")]
        for id in self.unspent_outputs.keys() {
            digest.insert(id);
        }
        digest
    }

    fn totals_by_asset(&self) -> BTreeMap<AssetType, Total> {
        let mut totals: BTreeMap<AssetType, Total> = BTreeMap::new();
        for (asset, quantity) in self.unspent_outputs.values().filter_map(Contract::value) {
            totals.entry(asset).or_default().add(quantity);
        }
        totals
    }
}

/// Counts the allocations of the assets in `supply` that were neither settled nor refunded.
fn count_unspent_allocations(history: &RecomputedHistory, supply: &[(AssetType, Quantity)]) -> usize {
    let is_workload_asset = |asset: &AssetType| supply.iter().any(|(issued, _)| issued == asset);
    let locked =
        |contract: &&Contract| matches!(contract, Contract::Allocation(locked) if is_workload_asset(&locked.asset));
    history.unspent_outputs.values().filter(locked).count()
}

fn check_history(
    node_index: usize,
    history: &RecomputedHistory,
    target: &Head,
    expected: &ExpectedState<'_>,
    report: &mut Report,
) {
    let mut problem = |text: String| report.problems.push(format!("endpoint {node_index}: {text}"));
    if Sequence::new(history.frontier.size()) != target.size || history.frontier.root() != target.log_root {
        problem("its outcomes do not match its log root".to_owned());
        report.heads_agree = false;
    }
    if history.unspent_digest() != target.unspent {
        problem("its unspent outputs do not match its digest".to_owned());
        report.heads_agree = false;
    }
    if history.duplicate_transaction_count > 0 {
        problem(format!("{} transactions appear twice in the log", history.duplicate_transaction_count));
    }
    let missing = expected
        .acknowledged_transactions
        .iter()
        .filter(|id| history.is_committed_by_id.get(id) != Some(&true))
        .count();
    if missing > 0 {
        problem(format!("{missing} acknowledged transactions are not committed there"));
        report.lost += saturating::to_u64(missing);
    }
    let locked_allocation_count = count_unspent_allocations(history, expected.supply);
    if locked_allocation_count > 0 {
        problem(format!("{locked_allocation_count} allocations are still locked"));
        report.locked += saturating::to_u64(locked_allocation_count);
    }
    let totals = history.totals_by_asset();
    let mut supplies: BTreeMap<AssetType, Total> = BTreeMap::new();
    expected.supply.iter().for_each(|(asset, issued)| supplies.entry(*asset).or_default().add(*issued));
    for (asset, supply) in &supplies {
        let total = totals.get(asset).copied().unwrap_or_default();
        if total != *supply {
            problem(format!("unspent outputs of {} add up to {total}, but the supply is {supply}", asset.symbol));
            report.conserved = false;
        }
    }
}

async fn verify_receipts(nodes: &[Client], acknowledged: &[TransactionId], report: &mut Report) -> u64 {
    let Some(client) = nodes.first() else { return 0 };
    let cluster = match client.fetch_cluster().await {
        Ok(cluster) => cluster,
        Err(problem) => {
            report.problems.push(format!("the cluster's description cannot be read: {problem}"));
            return 0;
        }
    };
    let keys: Vec<Party> =
        cluster.members.iter().filter(|member| member.voter).filter_map(|member| member.key).collect();
    let required_signatures = keys.len() / 2 + 1;
    let step = (acknowledged.len() / RECEIPT_SAMPLE_SIZE).max(1);
    let mut verified_count = 0;
    for (index, id) in acknowledged.iter().step_by(step).take(RECEIPT_SAMPLE_SIZE).enumerate() {
        let Some(node) = nodes.get(index % nodes.len()) else { continue };
        let receipt = match node.receipt(id).await {
            Ok(receipt) => receipt,
            Err(problem) => {
                report.problems.push(format!("no receipt of {id}: {problem}"));
                continue;
            }
        };
        match receipt.verify(&cluster.identity.cluster, &keys, required_signatures) {
            Ok(()) if receipt.record.transaction == *id => verified_count += 1,
            Ok(()) => report.problems.push(format!("the receipt returned for {id} is for a different transaction")),
            Err(fault) => report.problems.push(format!("the receipt of {id} is invalid: {fault}")),
        }
    }
    verified_count
}
