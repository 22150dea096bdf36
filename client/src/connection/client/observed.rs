//! Chooses the ledger head that a client includes in its signed transactions, to record how much of the log it has seen
//! ([`super::ClientBuilder::sign_observed_head`]).
//!
//! Heads arrive with responses, so a busy client never requests one. They are not verified on arrival, because the
//! ledger rejects a transaction with a false head. After such a rejection or a lost connection, the client checks its
//! heads against the nodes before it signs another one.
//!
//! Invariants:
//! 1. A chosen head covers every outcome that the client had received when it was requested.
//! 2. The client never silently discards a head that is missing from the ledger: it always returns an error.

mod check;

use std::collections::VecDeque;
use std::future::Future;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use borsh::BorshDeserialize;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use ledger::transaction::SeenHead;
use ledger::{ClusterId, Head, Limits, LogTime, Sequence};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use seams::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::Client;
use crate::connection::api::LedgerApi;
use crate::transaction::outcome::Outcome;

/// The number of recently signed ledger heads that the client retains, so that it can recognise when the ledger rejects
/// one of them. Older heads need no check, because the client has since submitted newer heads.
const RECENTLY_SIGNED_HEADS_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct ObservedHeads {
    state: Mutex<HeadState>,
    /// A lock held while the nodes are queried for a head, so that concurrent callers share one query.
    query_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct HeadObservation {
    head: SeenHead,
    /// The endpoint that reported the head, as an index into the endpoint table.
    source_endpoint_index: usize,
    observed_at: Instant,
}

#[derive(Debug, Default)]
struct HeadState {
    latest_head: Option<HeadObservation>,
    /// The smallest log size that includes every transaction whose outcome the client has received.
    acknowledged_log_size: Sequence,
    /// The ledger heads that this client recently included in its transactions. Heads supplied by the application or a
    /// counterparty are not listed.
    recently_signed_heads: VecDeque<HeadObservation>,
    /// The newest ledger head that was included in a committed transaction. The ledger has verified this head, so a
    /// single node cannot have forged it.
    confirmed_head: Option<SeenHead>,
    /// A head that the client signed and the ledger rejected. Cleared once it has been checked against the nodes.
    rejected_head: Option<HeadObservation>,
    /// A head that must be checked against the nodes before the client signs another head, because a connection failed,
    /// a conflicting head arrived or the head is too old. Cleared after the check.
    unchecked_head: Option<HeadObservation>,
    /// An endpoint whose reported head was missing from the ledger, and the time until which its heads are ignored.
    distrusted_endpoint: Option<(usize, Instant)>,
    /// The number of times that verifying the observed heads against the nodes has failed. If the number rises while a
    /// caller waits for a head, the caller returns `last_failure`.
    failed_check_count: u64,
    last_failure: Option<Problem>,
}

impl ObservedHeads {
    fn lock(&self) -> MutexGuard<'_, HeadState> {
        self.state.lock()
    }
}

impl HeadState {
    fn observe(&mut self, head: SeenHead, source: usize) {
        if self.distrusted_endpoint_index() == Some(source)
            || self.latest_head.is_some_and(|latest| latest.head.size > head.size)
        {
            return;
        }
        if self.latest_head.is_some_and(|latest| latest.head.size == head.size && latest.head != head) {
            self.mark_latest_head_unchecked();
        }
        self.latest_head = Some(HeadObservation { head, source_endpoint_index: source, observed_at: Instant::now() });
    }

    fn distrusted_endpoint_index(&self) -> Option<usize> {
        self.distrusted_endpoint.filter(|(_, until)| Instant::now() < *until).map(|(source, _)| source)
    }

    fn mark_latest_head_unchecked(&mut self) {
        self.unchecked_head = self.unchecked_head.or(self.latest_head);
    }

    const fn has_head_to_verify(&self) -> bool {
        self.rejected_head.is_some() || self.unchecked_head.is_some()
    }

    /// Selects the latest observed head for signing, and records the choice. Returns `None` if the head's log size is
    /// below `size_min`, or if a check against the nodes is pending.
    fn choose_head_to_sign(&mut self, size_min: Sequence) -> Option<SeenHead> {
        let latest = self.latest_head.filter(|latest| latest.head.size >= size_min && !self.has_head_to_verify())?;
        if self.recently_signed_heads.back().is_none_or(|last| last.head != latest.head) {
            if self.recently_signed_heads.len() == RECENTLY_SIGNED_HEADS_MAX {
                self.recently_signed_heads.pop_front();
            }
            self.recently_signed_heads.push_back(latest);
        }
        Some(latest.head)
    }
}

impl Client {
    /// Returns the observed ledger head to include in a new transaction, or `None` if `sign_observed_head` is disabled.
    pub(crate) async fn head_to_sign(&self, limits: &Limits) -> Result<Option<SeenHead>, Problem> {
        let Some(heads) = &self.inner.observed_heads else { return Ok(None) };
        let (size_min, failures) = {
            let mut state = heads.lock();
            // Recheck a head that is so old that it could be pruned before the transaction expires. Nodes retain
            // history for at least `validity_ms_max`, and a transaction is valid for up to half of that time.
            let age_max = Duration::from_millis(limits.validity_ms_max / 2);
            if state.latest_head.is_some_and(|latest| latest.observed_at.elapsed() > age_max) {
                state.mark_latest_head_unchecked();
            }
            let size_min = state.acknowledged_log_size;
            if let Some(head) = state.choose_head_to_sign(size_min) {
                return Ok(Some(head));
            }
            (size_min, state.failed_check_count)
        };
        self.await_head(heads, size_min, failures).await.map(Some)
    }

    #[compiled_once]
    async fn await_head(&self, heads: &ObservedHeads, size_min: Sequence, failures: u64) -> Result<SeenHead, Problem> {
        let deadline = self.new_call_deadline();
        let _querying = heads.query_lock.lock().await;
        let mut is_first_query = true;
        loop {
            let (needs_check, acknowledged_size) = {
                let mut state = heads.lock();
                if let Some(problem) = state.last_failure.as_ref().filter(|_| state.failed_check_count > failures) {
                    return Err(problem.clone());
                }
                if let Some(head) = state.choose_head_to_sign(size_min) {
                    return Ok(head);
                }
                (state.has_head_to_verify(), state.acknowledged_log_size)
            };
            if std::mem::take(&mut is_first_query) && !needs_check {
                // Request a head explicitly, because the client is new or its node sends no heads with outcomes. If
                // this read fails, the next iteration queries all nodes.
                let has_no_outcomes = acknowledged_size == Sequence::default();
                let consistency =
                    if has_no_outcomes { Consistency::Linearizable } else { Consistency::AtLeast(acknowledged_size) };
                drop(timeout(self.node_response_timeout(), self.head(consistency)).await);
            } else if let Err(problem) = self.check_heads_against_node_logs(heads, deadline).await {
                let mut state = heads.lock();
                state.failed_check_count += 1;
                state.last_failure = Some(problem);
            }
        }
    }

    /// Records a head that the endpoint at `position` reported, as a candidate for signing into transactions.
    pub(super) fn observe_head(&self, position: usize, head: &Head) {
        if let Some(heads) = &self.inner.observed_heads {
            heads
                .lock()
                .observe(SeenHead { size: head.size, log_root: head.log_root }, self.endpoint_table_index(position));
        }
    }

    /// Records the encoded head from a node's response to a submission. A missing or malformed head is ignored, because
    /// the client can request a head later.
    pub(crate) fn observe_response_head(&self, position: usize, bytes: &[u8]) {
        if let Some(heads) = &self.inner.observed_heads
            && let Ok(head) = borsh::from_slice(bytes)
        {
            heads.lock().observe(head, self.endpoint_table_index(position));
        }
    }

    /// Records the outcome of an encoded transaction. Must be called before the application can see the outcome.
    pub(crate) fn observe_outcome(&self, transaction: &[u8], outcome: &Outcome) {
        let Some(heads) = &self.inner.observed_heads else { return };
        let (Outcome::Committed { record, .. } | Outcome::Rejected { record: Some(record), .. }) = outcome else {
            return;
        };
        let signed = decode_seen_head(transaction);
        let mut state = heads.lock();
        state.acknowledged_log_size =
            state.acknowledged_log_size.max(Sequence::new(record.sequence.get().saturating_add(1)));
        if outcome.is_committed() {
            state.confirmed_head = signed.into_iter().chain(state.confirmed_head).max_by_key(|head| head.size);
        } else if outcome.is_rejected_for_unknown_head() && state.rejected_head.is_none() {
            state.rejected_head =
                state.recently_signed_heads.iter().rev().find(|chosen| Some(chosen.head) == signed).copied();
        }
    }

    /// Schedules verification of the latest observed head after a connection failure. The ledger may be restored from a
    /// backup while the client is disconnected, and accepting a newer head unchecked would hide that restore.
    pub(super) fn observe_failure(&self, problem: &Problem) {
        use ProblemKind::{OutcomeUnknown, ShuttingDown, Unreachable};
        if let Some(heads) = &self.inner.observed_heads
            && matches!(problem.kind, Unreachable | ShuttingDown | OutcomeUnknown)
        {
            heads.lock().mark_latest_head_unchecked();
        }
    }

    /// Like [`Self::call`], but also records the head that the response contains.
    pub(super) async fn call_and_observe_head<T, F>(
        &self,
        attempt: impl Fn(Arc<dyn LedgerApi>) -> F,
        head_of: fn(&T) -> &Head,
    ) -> Result<T, Problem>
    where
        F: Future<Output = Result<T, Problem>>,
    {
        let (position, response) =
            self.call_with_failover(self.new_call_deadline(), attempt).await.map_err(|(problem, _)| problem)?;
        self.observe_head(position, head_of(&response));
        Ok(response)
    }

    /// Wraps a stream from the endpoint at `position`, so that the client records the head in each message.
    pub(super) fn observe_stream_heads<T: Send + 'static>(
        &self,
        position: usize,
        messages: BoxStream<'static, Result<T, Problem>>,
        head_of: fn(&T) -> &Bytes,
    ) -> BoxStream<'static, Result<T, Problem>> {
        if self.inner.observed_heads.is_none() {
            return messages;
        }
        let client = self.clone();
        let observe = move |message: &Result<T, Problem>| {
            if let Ok(Ok(head)) = message.as_ref().map(|message| borsh::from_slice(head_of(message))) {
                client.observe_head(position, &head);
            }
        };
        messages.inspect(observe).boxed()
    }
}

/// Decodes the head that was signed into a transaction. Only the first fields of [`ledger::Body`] are decoded, because
/// this function runs for every outcome.
fn decode_seen_head(mut transaction: &[u8]) -> Option<SeenHead> {
    let (_cluster, _group, _valid_until, _nonce, head) =
        <(ClusterId, u16, LogTime, u64, Option<SeenHead>)>::deserialize(&mut transaction).ok()?;
    head
}
