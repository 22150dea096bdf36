//! Turns a Bitcoin block into prover evidence by applying it to a real replica. An additional, forged batch claims that
//! a double spend committed.

use std::sync::Arc;

use crate::block::{parse, plan};
use anyhow::Context as _;
use checker::collect::{self, BatchClaims};
use checker::{Chunk, Replay};
use client::SignedTransaction;
use ledger::transaction::ReceivedTransaction;
use ledger::{Intent, RecordedOutcome, TransactionId};
use prover::graph::Graph;
use storage::{KvOptions, RocksKv};

use super::{MeasuredChunks, replay_batch};
use crate::micro::market::{context, ledger_identity};
use crate::micro::stored::StoredReplica;

/// Transactions per batch.
const TRANSACTIONS_PER_BATCH: usize = 1_000;

/// The prover evidence for a Bitcoin block, with an injected double spend.
pub(super) struct BlockEvidence {
    pub(super) evidence: MeasuredChunks,
    pub(super) dependency_depth: usize,
    /// The state of the replay immediately before the forged batch.
    pub(super) replay_before_forgery: Replay,
    /// The forged batch, which claims that the double-spending transaction also committed.
    pub(super) forged_batch: BatchClaims,
    pub(super) first_spender: TransactionId,
    pub(super) second_spender: TransactionId,
}

/// A replica and a checker replay in which the outputs that a Bitcoin block spends have been issued. Also holds the
/// block's converted transactions, which are not yet applied.
struct FundedReplica {
    // The store's temporary directory, which is deleted when this field is dropped.
    _directory: tempfile::TempDir,
    replica: StoredReplica,
    replay: Replay,
    transactions: Vec<SignedTransaction>,
    dependency_depth: usize,
}

fn fund_replica(bytes: &[u8]) -> anyhow::Result<FundedReplica> {
    let block = parse(bytes)?;
    let mut nonce = 0;
    let plan = plan(&block, 1, || {
        nonce += 1;
        context(nonce)
    })?;
    let directory = tempfile::tempdir()?;
    let kv = RocksKv::open(directory.path(), b"bench prove", KvOptions::default())?;
    let mut replica = StoredReplica::new(Arc::new(kv));
    let (cluster, group) = (ledger_identity().cluster, ledger_identity().group);
    let mut replay = Replay::genesis(cluster, group, 42);
    replay_batch(&replica.batch_claims(1)?, &mut replay);
    for batch in plan.funding_transactions.chunks(TRANSACTIONS_PER_BATCH) {
        replay_batch(&BatchClaims::from_record(&replica.submit(batch))?, &mut replay);
    }
    let transactions = plan.transactions.iter().map(|it| it.transaction.clone()).collect();
    Ok(FundedReplica { _directory: directory, replica, replay, transactions, dependency_depth: plan.shape.depth })
}

pub(super) fn build_evidence(bytes: &[u8]) -> anyhow::Result<BlockEvidence> {
    let FundedReplica { _directory, mut replica, mut replay, transactions, dependency_depth: depth } =
        fund_replica(bytes)?;
    let (replay_before, mut chunks): (Replay, Vec<Chunk>) = (replay.clone(), Vec::new());
    for batch in transactions.chunks(TRANSACTIONS_PER_BATCH) {
        chunks.extend(replay_batch(&BatchClaims::from_record(&replica.submit(batch))?, &mut replay));
    }
    let count = chunks.iter().map(|chunk| chunk.entries.len()).sum();
    let (forged_batch, first_spender, second_spender) = inject_double_spend(&transactions, &mut replica)?;
    let evidence =
        MeasuredChunks { initial_replay: replay_before, warm_up_chunks: Vec::new(), chunks, transaction_count: count };
    Ok(BlockEvidence {
        evidence,
        dependency_depth: depth,
        replay_before_forgery: replay,
        forged_batch,
        first_spender,
        second_spender,
    })
}

/// Applies a serialised Bitcoin block as a single batch, and returns the dependency graph of its transactions.
///
/// # Errors
/// If the bytes are not a block, or it cannot be applied.
pub fn block_graph(bytes: &[u8]) -> anyhow::Result<Graph> {
    let FundedReplica { _directory, mut replica, replay, transactions, .. } = fund_replica(bytes)?;
    let claims = BatchClaims::from_record(&replica.submit(&transactions))?;
    let evidence = collect::build_chunks_with_limit(&claims, &replay, usize::MAX);
    let [evidence] = evidence.as_slice() else { anyhow::bail!("the block is not one run of transactions") };
    Graph::from_chunk(evidence)
        .map_err(|finding| anyhow::anyhow!("cannot build a dependency graph from the evidence: {finding}"))
}

/// Submits a transaction of the block again with another nonce. The replica rejects it as a double spend; the returned
/// evidence claims that it committed.
fn inject_double_spend(
    transactions: &[SignedTransaction],
    replica: &mut StoredReplica,
) -> anyhow::Result<(BatchClaims, TransactionId, TransactionId)> {
    let read = |transaction: &SignedTransaction| ReceivedTransaction::decode(transaction.bytes()).ok();
    let spends = |received: &ReceivedTransaction| match &received.transaction().body.intent {
        Intent::Movements(movements) => !movements.inputs.is_empty(),
        Intent::Command(_) => false,
    };
    let first_spender =
        transactions.iter().filter_map(read).find(spends).context("no transaction of the block spends anything")?;
    let mut double_spend = first_spender.transaction().clone();
    double_spend.body.nonce = double_spend.body.nonce.wrapping_add(1_000_000_007);
    let record = replica.submit_unchecked(&[double_spend.encode()]);
    let mut claims = BatchClaims::from_record(&record)?;
    let line = claims.transactions.first_mut().context("the second spender has no log position")?;
    let second_spender = line.record.transaction;
    line.record.outcome = RecordedOutcome::Committed { chosen: Vec::new() };
    Ok((claims, first_spender.id(), second_spender))
}
