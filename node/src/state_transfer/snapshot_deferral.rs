//! Withholds the leader's snapshots and first log entries from Raft when this node needs a co-signed state instead.
//!
//! A node verifies every log entry against its existing state, so only messages that would create that state need
//! deferring. These are snapshots, and the first log entries, which predate the appointment of governors. Nothing is
//! deferred on a ledger without governors.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use injected_bugs::{InjectedBug, is_injected};
use ledger::protocol::Protocol;
use seams::{CallError, Duplex, Method};
use sequencer::StateOffer;
use tokio::time::Instant;

use super::StateTransfer;
use super::messages::{GOVERNANCE_QUERY_MESSAGE, STATE_TRANSFER_PREFIX, StateResponse};
use crate::handshake::HANDSHAKE_TIMEOUT;

/// How long this node caches the members' response that the ledger has no governors.
const UNGOVERNED_CACHE_DURATION: Duration = Duration::from_secs(5);

impl StateTransfer {
    /// Admits a Raft call, or defers it if it offers a state that must be co-signed first.
    pub(crate) async fn admit_raft_call(self: &Arc<Self>, method: Method, body: &Bytes) -> Result<(), CallError> {
        let offer = if method == Method::RaftSnapshotChunk {
            // Also refuse the remaining chunks of a snapshot whose transfer began before the ledger had governors.
            if StateOffer::is_snapshot_continuation(body)
                && self.has_governors()
                && !is_injected(InjectedBug::SnapshotNotCosigned)
            {
                return Err(StateOffer::deferral_error());
            }
            StateOffer::from_snapshot(body)
        } else if method == Method::RaftAppend && self.is_node_empty() {
            StateOffer::from_append(body).and_then(|(offer, has_entries)| has_entries.then_some(offer))
        } else {
            None
        };
        match offer {
            Some(offer)
                if self.dependencies.sequencer.needs_offered_state(&offer) && self.requires_cosigned_state().await =>
            {
                self.deferred_offer.send_replace(Some(offer));
                Err(StateOffer::deferral_error())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Admits a stream of log entries, unless this node is still waiting for its first co-signed state.
    pub(crate) async fn admit_stream(self: &Arc<Self>, mut stream: Duplex) -> Option<Duplex> {
        if !self.needs_initial_cosigned_state().await {
            return Some(stream);
        }
        let (offer, _) = StateOffer::from_append(&crate::network::next_message(&mut stream).await?.ok()?)?;
        if self.dependencies.sequencer.needs_offered_state(&offer) {
            self.deferred_offer.send_replace(Some(offer));
        }
        // Pause before closing the stream, because the leader reopens it immediately.
        tokio::time::sleep(super::fetch::RETRY_PAUSE_MIN).await;
        None
    }

    /// Whether this node is empty and must wait for a co-signed state. Accepting log entries would bypass that check.
    pub(crate) async fn needs_initial_cosigned_state(self: &Arc<Self>) -> bool {
        self.is_node_empty() && self.requires_cosigned_state().await
    }

    /// Builds the response to [`GOVERNANCE_QUERY_MESSAGE`].
    pub(crate) fn governance_query_response(&self) -> Bytes {
        let cluster = self.dependencies.state.identity().cluster;
        STATE_TRANSFER_PREFIX.encode(&if self.has_governors() {
            StateResponse::LedgerHasGovernors(cluster)
        } else {
            StateResponse::NotFound
        })
    }

    pub(super) fn has_governors(&self) -> bool {
        self.dependencies.state.governed_settings().is_some()
    }

    fn is_node_empty(&self) -> bool {
        self.dependencies.peers.log_end_index() == 0
            && self.dependencies.sequencer.watch_applied_index().borrow().is_none()
    }

    /// Whether this node accepts only a co-signed state, which is the case if this node or any trusted member knows
    /// that the ledger has governors.
    async fn requires_cosigned_state(self: &Arc<Self>) -> bool {
        let dependencies = &self.dependencies;
        if dependencies.state.newest_supported_protocol() < Protocol::GOVERNORS
            || is_injected(InjectedBug::SnapshotNotCosigned)
        {
            return false;
        }
        if self.has_governors() || self.dependencies.fetcher.is_ledger_governed() {
            return true;
        }
        // Query the members in a separate task, so that the query finishes even if the caller times out while a member
        // is unresponsive.
        let state_transfer = Arc::clone(self);
        let query = seams::tasks::spawn(async move {
            let mut cache = state_transfer.cached_is_governed.lock().await;
            if let Some((_, is_governed)) =
                cache.filter(|(at, is_governed)| *is_governed || at.elapsed() < UNGOVERNED_CACHE_DURATION)
            {
                return is_governed;
            }
            let is_governed = state_transfer.any_peer_reports_governors().await;
            *cache = Some((Instant::now(), is_governed));
            is_governed
        });
        query.await.unwrap_or(true)
    }

    async fn any_peer_reports_governors(&self) -> bool {
        let query = |(node, at)| {
            let query = Bytes::from_static(GOVERNANCE_QUERY_MESSAGE);
            self.dependencies.transport.call_node(node, &at, Method::Status, query, HANDSHAKE_TIMEOUT)
        };
        let mut responses: FuturesUnordered<_> =
            self.dependencies.peers.known_addresses().into_iter().map(query).collect();
        let local_cluster = self.dependencies.state.identity().cluster;
        while let Some(response) = responses.next().await {
            let response = response.ok().and_then(|response| STATE_TRANSFER_PREFIX.decode(&response));
            if matches!(response, Some(StateResponse::LedgerHasGovernors(cluster)) if cluster == local_cluster) {
                return true;
            }
        }
        false
    }
}
