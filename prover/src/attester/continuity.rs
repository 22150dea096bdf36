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
pub(crate) enum Continuity {
    /// One node has the same batch, or has pruned it.
    Confirmed,
    /// No node has the same batch, and most have a different one or none.
    Denied,
    /// Too few nodes responded to decide.
    Unknown,
}

/// Asks all nodes for the batch that ended at this frontier, until one has it.
pub(crate) async fn check(nodes: &[NodeClient], frontier: &Frontier) -> Continuity {
    let requests =
        nodes.iter().map(|node| async { timeout(BATCH_TIMEOUT, has_batch(&node.client, frontier)).await.ok()?.ok() });
    let mut responses: FuturesUnordered<_> = requests.collect();
    let mut denials = 0;
    while let Some(response) = responses.next().await {
        match response {
            Some(true) => return Continuity::Confirmed,
            Some(false) => denials += 1,
            None => {}
        }
    }
    if denials * 2 > nodes.len() { Continuity::Denied } else { Continuity::Unknown }
}

async fn has_batch(node: &Client, frontier: &Frontier) -> Result<bool, Problem> {
    // a linearizable read, because a node that is behind the others may not have the batch yet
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
        // The batch was pruned. If the prover cannot resume from there, its next request for evidence detects and
        // reports that.
        Some(Err(problem)) if problem.kind == ProblemKind::PositionUnavailable => Ok(true),
        Some(Err(problem)) => Err(problem),
        None => Err(Problem::new(ProblemKind::Unreachable, "the evidence stream ended")),
    }
}
