//! Verifies the ledger heads that the client has observed against the nodes' logs. Determines whether a missing head
//! was pruned, lost in a restore from backup, or reported by a faulty node.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use ledger::merkle::verify_consistency;
use ledger::transaction::SeenHead;
use ledger::{Sequence, SignedHead};
use proto::addressee::LedgerMismatch;
use proto::convert::{self, Consistency};
use proto::{Problem, ProblemKind, wire};
use tokio::time::{Instant, sleep, timeout_at};

use super::{HeadObservation, HeadState, ObservedHeads};
use crate::connection::api::LedgerApi;
use crate::connection::client::Client;
use crate::connection::client::reads::decode_consistency_proof;

/// How long the client ignores a node's heads after that node reported a head that the ledger does not contain. During
/// this time, each submission to that node needs an extra request to fetch a head.
const DISTRUST_DURATION: Duration = Duration::from_secs(600);

/// The history that the client expects to find in a node's log. It is copied from [`HeadState`] before the node is
/// queried.
struct ExpectedHistory {
    acknowledged_log_size: Sequence,
    confirmed_head: Option<SeenHead>,
    rejected_head: Option<HeadObservation>,
    unchecked_head: Option<HeadObservation>,
    distrusted_endpoint_index: Option<usize>,
}

/// How a node's log compares with the client's observations.
enum LogComparison {
    /// Every head and outcome that the client observed is either in the node's log or in its pruned history.
    Consistent,
    /// The log is missing a head or an outcome that only one node reported. `source` is that node, if it is known.
    MissingReportedHistory { size: Sequence, source: Option<usize> },
    /// The log is missing a head that the ledger had accepted in a committed transaction.
    MissingConfirmedHead { size: Sequence },
}

struct NodeLogCheck {
    latest_head: HeadObservation,
    comparison: LogComparison,
}

impl Client {
    /// Checks the client's observed heads against the nodes' logs, and fails if a head is missing. Also updates the
    /// latest observed head, unless the ledger has lost a head that it had accepted in a committed transaction.
    pub(super) async fn check_heads_against_node_logs(
        &self,
        heads: &ObservedHeads,
        deadline: Instant,
    ) -> Result<(), Problem> {
        let expected = {
            let state = heads.lock();
            let HeadState {
                acknowledged_log_size: acknowledged_size,
                confirmed_head,
                rejected_head,
                unchecked_head,
                ..
            } = *state;
            ExpectedHistory {
                acknowledged_log_size: acknowledged_size,
                confirmed_head,
                rejected_head,
                unchecked_head,
                distrusted_endpoint_index: state.distrusted_endpoint_index(),
            }
        };
        let NodeLogCheck { latest_head: latest, comparison } =
            self.check_node_logs_with_retries(&expected, deadline).await?;
        let mut state = heads.lock();
        let message = match comparison {
            LogComparison::Consistent => {
                state.record_successful_check(&expected, latest);
                return Ok(());
            }
            // Leave the state unchanged, so that the next transaction repeats the check. A faulty node that wrongly
            // reports the head as missing then cannot block the client permanently.
            LogComparison::MissingConfirmedHead { size } => format!(
                "the ledger no longer contains the head of size {size} that it accepted from this client, so it was restored \
                 from a backup or rolled back. Acknowledged transactions may have been lost: compare your records with the \
                 ledger, then restart the client"
            ),
            LogComparison::MissingReportedHistory { size, source } => {
                state.reset_to_head(latest, source.filter(|source| *source != latest.source_endpoint_index));
                drop(state);
                let position = self.endpoint_cursor();
                if source.is_none_or(|source| source == self.endpoint_table_index(position)) {
                    self.fail_over_from(position);
                }
                let node = source
                    .map_or_else(|| "a node".to_owned(), |source| self.inner.endpoint_table.endpoint_name(source));
                format!(
                    "the ledger does not contain the log of size {size} that {node} reported, so either the ledger was \
                     restored from a backup or that node is faulty. Compare your latest outcomes with the ledger, and tell \
                     the operator. If they match, retry; otherwise restart the client"
                )
            }
        };
        tracing::warn!("{message}");
        Err(LedgerMismatch::OtherIncarnation.problem(ProblemKind::DoubtfulAnswer, message))
    }

    async fn check_node_logs_with_retries(
        &self,
        expected: &ExpectedHistory,
        deadline: Instant,
    ) -> Result<NodeLogCheck, Problem> {
        let mut rounds = 0;
        while Instant::now() < deadline {
            if let Some(log) =
                self.check_node_logs(expected, deadline.min(Instant::now() + self.node_response_timeout())).await
            {
                return Ok(log);
            }
            // No node responded, so make an ordinary read. The read waits for the cluster, and fails if the incarnation
            // has changed or the nodes are unreachable.
            self.head(Consistency::Linearizable).await?;
            sleep(self.jittered_backoff(rounds)).await;
            rounds += 1;
        }
        Err(Problem::new(
            ProblemKind::StaleRead,
            "no node confirmed the client's latest head before the deadline: check the nodes, then retry",
        ))
    }

    /// Compares each node's log with the `expected` history, and returns the best result, so that a lagging or faulty
    /// node cannot cause an error while a healthy node responds. A node that supplied a rejected head is used only if
    /// no other node responds.
    async fn check_node_logs(&self, expected: &ExpectedHistory, deadline: Instant) -> Option<NodeLogCheck> {
        let query = |position| timeout_at(deadline, self.query_node_log(position, expected, deadline));
        let mut queries: FuturesUnordered<_> = (0..self.inner.endpoint_indices.len()).map(query).collect();
        let suspects = [
            expected.rejected_head.map(|rejected_head| rejected_head.source_endpoint_index),
            expected.distrusted_endpoint_index,
        ];
        let rank = |log: &NodeLogCheck| {
            let severity = match log.comparison {
                LogComparison::Consistent => 0,
                LogComparison::MissingReportedHistory { source, .. } => {
                    1 + u8::from(source == Some(log.latest_head.source_endpoint_index))
                }
                LogComparison::MissingConfirmedHead { .. } => 3,
            };
            (suspects.contains(&Some(log.latest_head.source_endpoint_index)), severity)
        };
        let mut logs = Vec::new();
        while let Some(response) = queries.next().await {
            match response {
                Ok(Some(log)) if rank(&log) == (false, 0) => return Some(log),
                Ok(Some(log)) => logs.push(log),
                Ok(None) | Err(_) => {}
            }
        }
        logs.into_iter().min_by_key(rank)
    }

    async fn query_node_log(
        &self,
        position: usize,
        expected: &ExpectedHistory,
        deadline: Instant,
    ) -> Option<NodeLogCheck> {
        let node = self.verified_node(position, deadline).await.ok()?;
        let request = wire::GetHeadRequest { consistency: Some(Consistency::Linearizable.into()) };
        let signed: SignedHead =
            convert::decode_canonical("signed_head", &node.get_head(request).await.ok()?.signed_head).ok()?;
        let head = SeenHead { size: signed.head.size, log_root: signed.head.log_root };
        let latest = HeadObservation {
            head,
            source_endpoint_index: self.endpoint_table_index(position),
            observed_at: Instant::now(),
        };
        Some(NodeLogCheck { latest_head: latest, comparison: expected.compare(&*node, head).await? })
    }
}

impl ExpectedHistory {
    /// Compares a node's log with the client's observations. Returns `None` if the node fails to respond.
    async fn compare(&self, node: &dyn LedgerApi, current: SeenHead) -> Option<LogComparison> {
        if let Some(confirmed_head) = self.confirmed_head
            && is_head_missing(node, current, confirmed_head).await?
        {
            return Some(LogComparison::MissingConfirmedHead { size: confirmed_head.size });
        }
        for HeadObservation { head, source_endpoint_index: source, .. } in
            self.rejected_head.into_iter().chain(self.unchecked_head)
        {
            if is_head_missing(node, current, head).await? {
                return Some(LogComparison::MissingReportedHistory { size: head.size, source: Some(source) });
            }
        }
        if current.size < self.acknowledged_log_size {
            return Some(LogComparison::MissingReportedHistory { size: self.acknowledged_log_size, source: None });
        }
        Some(LogComparison::Consistent)
    }
}

impl HeadState {
    /// Records a successful head check: clears the heads that were checked, and updates the latest head. A head that
    /// the ledger rejected during the check still needs its own check.
    fn record_successful_check(&mut self, checked: &ExpectedHistory, current: HeadObservation) {
        if let Some(rejected_head) = checked.rejected_head {
            self.rejected_head = None;
            self.recently_signed_heads.retain(|chosen| chosen.head != rejected_head.head);
        }
        if checked.unchecked_head.is_some() {
            self.unchecked_head = None;
        }
        self.latest_head = self.latest_head.filter(|latest| latest.head.size > current.head.size).or(Some(current));
    }

    /// Resets the observed history to `current`, discarding all heads that a faulty node may have reported.
    fn reset_to_head(&mut self, current: HeadObservation, faulty: Option<usize>) {
        (self.latest_head, self.acknowledged_log_size) = (Some(current), current.head.size);
        (self.rejected_head, self.unchecked_head) = (None, None);
        self.recently_signed_heads.clear();
        self.distrusted_endpoint =
            faulty.map(|source| (source, Instant::now() + DISTRUST_DURATION)).or(self.distrusted_endpoint);
    }
}

/// Returns whether the head `earlier` is missing from the node's log, which ends at `current`. A pruned head is not
/// considered missing. Returns `None` if the node fails to respond.
async fn is_head_missing(node: &dyn LedgerApi, current: SeenHead, earlier: SeenHead) -> Option<bool> {
    let (old_size, new_size) = (earlier.size.get(), current.size.get());
    if old_size >= new_size {
        return Some(earlier != current);
    }
    if old_size == 0 {
        return Some(earlier.log_root != ledger::merkle::empty_root());
    }
    match node.get_consistency(wire::GetConsistencyRequest { old_size, new_size }).await {
        Ok(response) => {
            let proof = decode_consistency_proof(&response).ok()?.hashes;
            Some(verify_consistency(old_size, &earlier.log_root, new_size, &current.log_root, &proof).is_err())
        }
        Err(problem) => (problem.kind == ProblemKind::PositionUnavailable).then_some(false),
    }
}
