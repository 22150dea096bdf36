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

use super::{MeasuredChunks, accepted};
use crate::micro::market::{context, identity};
use crate::micro::stored::StoredReplica;

/// Transactions per batch.
const TRANSACTIONS_PER_BATCH: usize = 1_000;

/// The prover evidence for a Bitcoin block, with an injected double spend.
pub(super) struct BlockEvidence {
    pub(super) evidence: MeasuredChunks,
    pub(super) depth: usize,
    /// The state of the replay immediately before the forged batch.
    pub(super) before_planted: Replay,
    /// The forged batch, which claims that the double-spending transaction also committed.
    pub(super) planted: BatchClaims,
    pub(super) first: TransactionId,
    pub(super) second: TransactionId,
}

/// A replica and a replay that have applied a Bitcoin block's funding transactions, together with the block's own
/// transactions.
struct FundedReplica {
    // held so that the store's temporary directory is not deleted
    _directory: tempfile::TempDir,
    replica: StoredReplica,
    replay: Replay,
    transactions: Vec<SignedTransaction>,
    depth: usize,
}

fn funded(bytes: &[u8]) -> anyhow::Result<FundedReplica> {
    let block = parse(bytes)?;
    let mut nonce = 0;
    let plan = plan(&block, 1, || {
        nonce += 1;
        context(nonce)
    })?;
    let directory = tempfile::tempdir()?;
    let kv = RocksKv::open(directory.path(), b"bench prove", KvOptions::default())?;
    let mut replica = StoredReplica::new(Arc::new(kv));
    let (cluster, group) = (identity().cluster, identity().group);
    let mut replay = Replay::genesis(cluster, group, 42);
    accepted(&replica.testimony(1)?, &mut replay);
    for batch in plan.funding.chunks(TRANSACTIONS_PER_BATCH) {
        accepted(&BatchClaims::of_record(&replica.submit(batch))?, &mut replay);
    }
    let transactions = plan.transactions.iter().map(|it| it.transaction.clone()).collect();
    Ok(FundedReplica { _directory: directory, replica, replay, transactions, depth: plan.shape.depth })
}

pub(super) fn evidence(bytes: &[u8]) -> anyhow::Result<BlockEvidence> {
    let FundedReplica { _directory, mut replica, mut replay, transactions, depth } = funded(bytes)?;
    let (before, mut chunks): (Replay, Vec<Chunk>) = (replay.clone(), Vec::new());
    for batch in transactions.chunks(TRANSACTIONS_PER_BATCH) {
        chunks.extend(accepted(&BatchClaims::of_record(&replica.submit(batch))?, &mut replay));
    }
    let count = chunks.iter().map(|chunk| chunk.entries.len()).sum();
    let (planted, first, second) = plant(&transactions, &mut replica)?;
    let evidence = MeasuredChunks { before, lead: Vec::new(), chunks, transactions: count };
    Ok(BlockEvidence { evidence, depth, before_planted: replay, planted, first, second })
}

/// The dependency graph of a Bitcoin block in consensus serialization, applied as a single batch.
///
/// # Errors
/// If the bytes are not a block, or it cannot be applied.
pub fn block_graph(bytes: &[u8]) -> anyhow::Result<Graph> {
    let FundedReplica { _directory, mut replica, replay, transactions, .. } = funded(bytes)?;
    let testimony = BatchClaims::of_record(&replica.submit(&transactions))?;
    let whole = collect::chunks_of(&testimony, &replay, usize::MAX);
    let [whole] = whole.as_slice() else { anyhow::bail!("the block is not one run of transactions") };
    Graph::of(whole).map_err(|finding| anyhow::anyhow!("cannot build a dependency graph from the evidence: {finding}"))
}

/// Submits a transaction of the block again with another nonce. The replica rejects it as a double spend; the returned
/// evidence claims that it committed.
fn plant(
    transactions: &[SignedTransaction],
    replica: &mut StoredReplica,
) -> anyhow::Result<(BatchClaims, TransactionId, TransactionId)> {
    let read = |transaction: &SignedTransaction| ReceivedTransaction::decode(transaction.bytes()).ok();
    let spends = |received: &ReceivedTransaction| match &received.transaction().body.intent {
        Intent::Movements(movements) => !movements.inputs.is_empty(),
        Intent::Command(_) => false,
    };
    let first =
        transactions.iter().filter_map(read).find(spends).context("no transaction of the block spends anything")?;
    let mut again = first.transaction().clone();
    again.body.nonce = again.body.nonce.wrapping_add(1_000_000_007);
    let record = replica.submit_unchecked(&[again.encode()]);
    let mut testimony = BatchClaims::of_record(&record)?;
    let line = testimony.lines.first_mut().context("the second spender has no log position")?;
    let second = line.record.transaction;
    line.record.outcome = RecordedOutcome::Committed { chosen: Vec::new() };
    Ok((testimony, first.id(), second))
}
