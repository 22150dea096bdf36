//! Replays a converted Bitcoin block: submits the funding transactions, then each of the block's transactions as soon
//! as its inputs exist.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::{Client, Outcome, SignedTransaction, Submitter, SubmitterOptions};
use futures::future::join_all;
use ledger::TransactionId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::block::BlockPlan;
use bench::meter::Meter;

/// The order in which a block's transactions are submitted, and by how many clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayOrder {
    /// A single client submits the transactions in the order of the Bitcoin block.
    Block,
    /// The transactions are shuffled and divided among several concurrent clients.
    Shuffled {
        /// Number of clients.
        client_count: usize,
        /// Seed of the shuffle.
        seed: u64,
    },
}

/// The result of submitting a converted Bitcoin block to the ledger.
#[derive(Debug)]
pub struct BlockReplayResult {
    /// The ids of all committed transactions, including the funding transactions that issue the block's inputs.
    pub committed_ids: Vec<TransactionId>,
    /// Descriptions of the transactions that did not commit.
    pub problems: Vec<String>,
    /// The time taken to replay the block's transactions, excluding funding.
    pub elapsed: Duration,
}

/// Submits the converted Bitcoin block in `plan` through `connections`, starting with its funding transactions.
pub async fn replay(
    connections: &[Client],
    plan: &BlockPlan,
    order: ReplayOrder,
    meter: &Arc<Meter>,
) -> BlockReplayResult {
    let submitters: Vec<(Client, Submitter)> = connections
        .iter()
        .map(|client| (client.clone(), Submitter::start(client, SubmitterOptions::default())))
        .collect();
    let mut replayed = BlockReplayResult { committed_ids: Vec::new(), problems: Vec::new(), elapsed: Duration::ZERO };
    let unmeasured = Arc::new(Meter::default());
    let funded = plan.funding_transactions.iter().enumerate().map(|(number, transaction)| {
        let (client, submitter) = &submitters[number % submitters.len()];
        commit(client, submitter, transaction.clone(), &unmeasured)
    });
    for outcome in join_all(funded).await {
        replayed.record_result(outcome);
    }
    let started_at = Instant::now();
    for outcome in join_all(spawn_workers(&submitters, plan, order, meter)).await {
        match outcome {
            Ok(outcomes) => outcomes.into_iter().for_each(|outcome| replayed.record_result(outcome)),
            Err(panic) => replayed.problems.push(panic.to_string()),
        }
    }
    replayed.elapsed = started_at.elapsed();
    replayed
}

type CommitResult = Result<TransactionId, String>;

impl BlockReplayResult {
    fn record_result(&mut self, outcome: CommitResult) {
        match outcome {
            Ok(id) => self.committed_ids.push(id),
            Err(problem) => self.problems.push(problem),
        }
    }
}

/// Spawns one submitting task per client. The tasks share a completion flag for each transaction, so that a transaction
/// can wait for the transactions that create its inputs.
fn spawn_workers(
    submitters: &[(Client, Submitter)],
    plan: &BlockPlan,
    order: ReplayOrder,
    meter: &Arc<Meter>,
) -> Vec<tokio::task::JoinHandle<Vec<CommitResult>>> {
    let finished: Arc<Vec<watch::Sender<bool>>> =
        Arc::new(plan.transactions.iter().map(|_| watch::Sender::new(false)).collect());
    let shares = match order {
        ReplayOrder::Block => vec![(0..plan.transactions.len()).collect()],
        ReplayOrder::Shuffled { client_count: clients, seed } => {
            shuffle_among_clients(plan.transactions.len(), clients, seed)
        }
    };
    let start = |(number, share): (usize, Vec<usize>)| {
        let (client, submitter) = submitters[number % submitters.len()].clone();
        let steps: Vec<(usize, SignedTransaction, Vec<usize>)> = share
            .into_iter()
            .map(|index| {
                (index, plan.transactions[index].transaction.clone(), plan.transactions[index].parents.clone())
            })
            .collect();
        tokio::spawn(run_worker(client, submitter, steps, Arc::clone(&finished), Arc::clone(meter)))
    };
    shares.into_iter().enumerate().map(start).collect()
}

/// Submits one client's transactions in order. Each transaction waits for its parents to finish, without delaying later
/// transactions.
async fn run_worker(
    client: Client,
    submitter: Submitter,
    steps: Vec<(usize, SignedTransaction, Vec<usize>)>,
    finished: Arc<Vec<watch::Sender<bool>>>,
    meter: Arc<Meter>,
) -> Vec<CommitResult> {
    let tasks = steps.into_iter().map(|(index, transaction, parents)| {
        let (client, submitter) = (client.clone(), submitter.clone());
        let (finished, meter) = (Arc::clone(&finished), Arc::clone(&meter));
        async move {
            for parent in parents {
                // the wait cannot fail, because `finished` keeps every sender alive
                drop(finished[parent].subscribe().wait_for(|finished| *finished).await);
            }
            let outcome = commit(&client, &submitter, transaction, &meter).await;
            finished[index].send_replace(true);
            outcome
        }
    });
    join_all(tasks).await
}

async fn commit(client: &Client, submitter: &Submitter, transaction: SignedTransaction, meter: &Meter) -> CommitResult {
    let started_at = Instant::now();
    let id = transaction.id();
    let mut outcome = submitter.submit(transaction.clone()).await;
    loop {
        match outcome {
            Outcome::Committed { .. } => {
                meter.record_transaction(started_at);
                return Ok(id);
            }
            Outcome::Rejected { rejection, .. } => {
                meter.record_rejection(&rejection);
                return Err(format!("{id} was rejected: {rejection}"));
            }
            Outcome::Refused { problem } | Outcome::Unknown { problem, .. }
                if started_at.elapsed() > Duration::from_secs(120) =>
            {
                return Err(format!("{id} has no outcome: {problem}"));
            }
            Outcome::Refused { .. } => {
                sleep(Duration::from_millis(20)).await;
                outcome = submitter.submit(transaction.clone()).await;
            }
            Outcome::Unknown { token, .. } => outcome = client.resolve(&token).await,
        }
    }
}

/// Shuffles the indexes `0..count` deterministically from `seed`, and divides them among the clients.
fn shuffle_among_clients(count: usize, clients: usize, seed: u64) -> Vec<Vec<usize>> {
    let mut keyed: Vec<([u8; 32], usize)> = (0..count)
        .map(|index| {
            let name = [seed.to_le_bytes().as_slice(), &index.to_le_bytes()].concat();
            (*blake3::hash(&name).as_bytes(), index)
        })
        .collect();
    keyed.sort_unstable();
    let mut shares = vec![Vec::new(); clients.max(1)];
    for (rank, (_, index)) in keyed.into_iter().enumerate() {
        shares[rank % clients.max(1)].push(index);
    }
    shares
}

/// Reads a Bitcoin block file.
pub fn read_file(path: &std::path::Path) -> std::io::Result<Bytes> {
    std::fs::read(path).map(Bytes::from)
}
