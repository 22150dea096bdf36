//! Keeps a wallet's index up to date: takes a snapshot, applies every later update, and reconnects after failures.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use ledger::{Head, Party};
use proto::addressee::LedgerMismatch;
use proto::convert::{Consistency, Update};
use proto::problem::Retry;
use proto::{Problem, ProblemKind};
use tokio::time::{sleep, timeout};

use super::WalletInner;
use super::index::WalletIndex;
use crate::connection::client::{Client, Watch};
use crate::connection::holdings::{catch_up, read_pages};

/// How long an update stream may be idle, as a multiple of the attempt timeout, before the wallet tries the next
/// endpoint. An idle stream can mean that the node is partitioned from its peers. On an idle ledger, each switch costs
/// one request.
const STREAM_IDLE_TIMEOUT_MULTIPLIER: u32 = 6;

/// The parties' holdings and proposals, read page by page.
pub(super) struct WalletSnapshot {
    pub(super) index: WalletIndex,
    /// Whether the snapshot includes the open proposals. Nodes of older versions cannot list proposals.
    pub(super) includes_proposals: bool,
    /// The ledger head at which the first page of holdings was read. All later updates must be applied to the snapshot.
    pub(super) head_at_first_page: Head,
    /// The newest ledger head at which any page was read. The index is consistent once it has applied all updates up to
    /// this head.
    pub(super) newest_head: Head,
}

pub(super) async fn take_snapshot(client: &Client, parties: &[Party]) -> Result<WalletSnapshot, Problem> {
    let limits = client.cluster().await?.limits;
    let mut index = WalletIndex::new(parties, limits);
    let mut heads: Option<(Head, Head)> = None;
    for party in parties {
        let consistency = heads.map_or(Consistency::Linearizable, |(_, last)| Consistency::AtLeast(last.size));
        let (first, last) =
            read_pages(client, party, consistency, &mut |page| page.into_iter().for_each(|it| index.insert(it)))
                .await?;
        heads = Some((heads.map_or(first, |(first, _)| first), last));
    }
    let (first_head, mut last_head) = heads.ok_or_else(|| Problem::bad_request("parties", "none"))?;
    let mut has_proposals = true;
    for party in parties {
        let Some(head) = read_proposals(client, party, first_head, &mut index).await? else {
            has_proposals = false;
            break;
        };
        last_head = if head.batch > last_head.batch { head } else { last_head };
    }
    Ok(WalletSnapshot {
        index,
        includes_proposals: has_proposals,
        head_at_first_page: first_head,
        newest_head: last_head,
    })
}

/// Adds all open proposals that involve `party` to `index`. Returns the newest head at which a page was read, or `None`
/// if the node cannot list proposals.
async fn read_proposals(
    client: &Client,
    party: &Party,
    first_head: Head,
    index: &mut WalletIndex,
) -> Result<Option<Head>, Problem> {
    let (mut newest, mut after) = (first_head, None);
    loop {
        let page = match client.proposals(party, after.as_ref(), Consistency::AtLeast(first_head.size)).await {
            Ok(page) => page,
            Err(problem) if problem.kind == ProblemKind::Unsupported => return Ok(None),
            Err(problem) => return Err(problem),
        };
        page.proposals.iter().for_each(|proposal| index.insert_proposal(proposal));
        newest = if page.head.batch > newest.batch { page.head } else { newest };
        after = page.next;
        if after.is_none() {
            return Ok(Some(newest));
        }
    }
}

/// Applies the ledger's updates to the wallet, starting at `next_batch`, and reconnects after failures. Never returns.
pub(super) async fn follow_updates(client: Client, wallet: Arc<WalletInner>, mut next_batch: u64) {
    let mut failures: u32 = 0;
    loop {
        let start_batch = next_batch;
        let watch = Watch { from_batch: next_batch, parties: wallet.parties.clone(), with_records: false };
        let problem = match client.stream_updates_with_endpoint(&watch).await {
            Ok((endpoint, updates)) => {
                let problem = follow_stream(&client, updates, &wallet, &mut next_batch).await;
                if problem.retry() == Retry::Elsewhere {
                    client.fail_over_from(endpoint);
                }
                problem
            }
            Err(problem) if LedgerMismatch::of(&problem) == Some(LedgerMismatch::OtherIncarnation) => {
                next_batch = Box::pin(suspend_after_restore(&client, &wallet, problem)).await;
                continue;
            }
            Err(problem) => problem,
        };
        failures = if next_batch > start_batch { 1 } else { failures.saturating_add(1) };
        tracing::debug!(%problem, next = next_batch, "the wallet's update stream ended");
        if problem.kind == ProblemKind::PositionUnavailable {
            match resync(&client, &wallet).await {
                Ok(batch) => next_batch = batch,
                Err(problem) => tracing::debug!(%problem, "no new snapshot yet"),
            }
        }
        sleep(client.budgeted_backoff(failures, &problem)).await;
    }
}

async fn follow_stream(
    client: &Client,
    mut updates: BoxStream<'static, Result<Update, Problem>>,
    wallet: &WalletInner,
    next_batch: &mut u64,
) -> Problem {
    let idle_timeout = client.retry_policy().attempt_max * STREAM_IDLE_TIMEOUT_MULTIPLIER;
    loop {
        match timeout(idle_timeout, updates.next()).await {
            Ok(Some(Ok(update))) => apply_update(wallet, &update, next_batch),
            Ok(Some(Err(problem))) => return problem,
            Ok(None) => return Problem::new(ProblemKind::OutcomeUnknown, "the node ended the stream"),
            Err(elapsed) => return Problem::new(ProblemKind::Timeout, elapsed.to_string()),
        }
    }
}

fn apply_update(wallet: &WalletInner, update: &Update, next_batch: &mut u64) {
    // skip an update that was already applied
    if update.head.batch < *next_batch {
        return;
    }
    *next_batch = update.head.batch.saturating_add(1);
    wallet.index().apply(update);
    wallet.head.send_if_modified(|head| {
        let is_newer = update.head.batch > head.batch;
        if is_newer {
            *head = update.head;
        }
        is_newer
    });
}

/// Empties the wallet when the ledger appears to have been restored, and waits until the original cluster responds
/// again. Returns the next batch to apply. The original cluster can return if the client only reached a different
/// cluster during an outage.
async fn suspend_after_restore(client: &Client, wallet: &WalletInner, problem: Problem) -> u64 {
    tracing::warn!(%problem, "the wallet has discarded its outputs");
    wallet.sync_status.send_modify(|status| *status = Err(problem));
    wallet.index().clear();
    loop {
        sleep(client.jittered_backoff(u32::MAX)).await;
        if let Ok(next_batch) = resync(client, wallet).await {
            wallet.sync_status.send_modify(|status| *status = Ok(()));
            return next_batch;
        }
    }
}

/// Rebuilds the wallet's index from a new snapshot of its holdings. Returns the number of the next batch to apply.
async fn resync(client: &Client, wallet: &WalletInner) -> Result<u64, Problem> {
    let WalletSnapshot {
        mut index,
        includes_proposals: has_proposals,
        head_at_first_page: first_head,
        newest_head: last_head,
    } = take_snapshot(client, &wallet.parties).await?;
    let head = catch_up(client, &wallet.parties, first_head, last_head.size, &mut |update| index.apply(update)).await?;
    let mut current = wallet.index();
    index.take_holds_and_proposals_from(&mut current, has_proposals);
    *current = index;
    drop(current);
    wallet.head.send_replace(head);
    Ok(head.batch.saturating_add(1))
}
