//! Checks that the ledger still has a batch that this prover has replayed. A ledger that was restored from a backup is
//! missing all batches after the backup.

use std::time::Duration;

use checker::Frontier;
use client::{Client, Consistency};
use futures::stream::{FuturesUnordered, StreamExt};
use proto::{Problem, ProblemKind};
use tokio::time::timeout;

use super::NodeClient;

/// How long a node may take to send a batch.
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of asking the nodes whether they still have a batch that the prover has replayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BatchConfirmation {
    /// At least one node has the batch that the prover replayed, or has pruned it.
    Confirmed,
    /// No node confirmed the replayed batch, and a majority of the nodes have a different batch or none with that
    /// number.
    Denied,
    /// Too few nodes responded to decide.
    Unknown,
}

/// Asks all nodes whether they have the batch that ended at `frontier`, and returns as soon as one node confirms it.
pub(crate) async fn confirm_batch(nodes: &[NodeClient], frontier: &Frontier) -> BatchConfirmation {
    let requests =
        nodes.iter().map(|node| async { timeout(BATCH_TIMEOUT, has_batch(&node.client, frontier)).await.ok()?.ok() });
    let mut responses: FuturesUnordered<_> = requests.collect();
    let mut denials = 0;
    while let Some(response) = responses.next().await {
        match response {
            Some(true) => return BatchConfirmation::Confirmed,
            Some(false) => denials += 1,
            None => {}
        }
    }
    if denials * 2 > nodes.len() { BatchConfirmation::Denied } else { BatchConfirmation::Unknown }
}

async fn has_batch(node: &Client, frontier: &Frontier) -> Result<bool, Problem> {
    // Use a linearizable read, because a lagging node may not have the batch yet.
    let newest = node.position(Consistency::Linearizable).await?;
    if newest.batch < frontier.batch {
        return Ok(false);
    }
    if frontier.batch == 0 {
        return Ok(true);
    }
    let first = match node.evidence(frontier.batch).await {
        Ok(mut evidence) => evidence.next().await,
        Err(problem) => Some(Err(problem)),
    };
    match first {
        Some(Ok(record)) => Ok(frontier.agrees_with(&record.head)),
        // Treat a pruned batch as confirmed. If the prover cannot resume from that batch, its next request for evidence
        // reports the problem.
        Some(Err(problem)) if problem.kind == ProblemKind::PositionUnavailable => Ok(true),
        Some(Err(problem)) => Err(problem),
        None => Err(Problem::new(ProblemKind::Unreachable, "the evidence stream ended")),
    }
}
