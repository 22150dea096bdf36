//! Decides which of the leader's messages reach Raft.
//!
//! A node checks every entry against its state, so only messages that would establish that state are deferred: a
//! snapshot, or the first entries of a log, which precede any governors. Nothing is deferred on a ledger without
//! governors.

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
use super::messages::{GOVERNED_QUERY, STATE_TRANSFER_PREFIX, StateResponse};
use crate::handshake::HANDSHAKE_TIMEOUT;

/// How long the result is cached if no member reports governors.
const UNGOVERNED_CACHE_DURATION: Duration = Duration::from_secs(5);

impl StateTransfer {
    /// Admits a Raft call, or defers it if it offers a state that must be co-signed first.
    pub(crate) async fn admit(self: &Arc<Self>, method: Method, body: &Bytes) -> Result<(), CallError> {
        let offer = if method == Method::RaftSnapshotChunk {
            // the snapshot transfer may have begun before the ledger had governors
            if StateOffer::continues_transfer(body)
                && self.has_governors()
                && !is_injected(InjectedBug::SnapshotNotCosigned)
            {
                return Err(StateOffer::deferral());
            }
            StateOffer::from_snapshot(body)
        } else if method == Method::RaftAppend && self.is_empty() {
            StateOffer::from_append(body).and_then(|(offer, has_entries)| has_entries.then_some(offer))
        } else {
            None
        };
        match offer {
            Some(offer) if self.dependencies.sequencer.needs_offer(&offer) && self.requires_cosigned_state().await => {
                self.deferred_offer.send_replace(Some(offer));
                Err(StateOffer::deferral())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Admits a stream of log entries, unless this node is still waiting for its first co-signed state.
    pub(crate) async fn admit_stream(self: &Arc<Self>, mut stream: Duplex) -> Option<Duplex> {
        if !self.awaits_first_state().await {
            return Some(stream);
        }
        let (offer, _) = StateOffer::from_append(&crate::network::next_message(&mut stream).await?.ok()?)?;
        if self.dependencies.sequencer.needs_offer(&offer) {
            self.deferred_offer.send_replace(Some(offer));
        }
        // pause, because the leader reopens a closed stream immediately
        tokio::time::sleep(super::fetch::PAUSE_MIN).await;
        None
    }

    /// Whether this node is empty and must wait for a co-signed state. Accepting log entries would bypass that check.
    pub(crate) async fn awaits_first_state(self: &Arc<Self>) -> bool {
        self.is_empty() && self.requires_cosigned_state().await
    }

    /// Builds the response to [`GOVERNED_QUERY`].
    pub(crate) fn governed_response(&self) -> Bytes {
        let cluster = self.dependencies.state.identity().cluster;
        STATE_TRANSFER_PREFIX.encode(&if self.has_governors() {
            StateResponse::Governed(cluster)
        } else {
            StateResponse::Absent
        })
    }

    pub(super) fn has_governors(&self) -> bool {
        self.dependencies.state.governed_settings().is_some()
    }

    fn is_empty(&self) -> bool {
        self.dependencies.peers.log_end() == 0 && self.dependencies.sequencer.watch_applied().borrow().is_none()
    }

    /// Whether this node knows of governors, or any member that it trusts reports some.
    async fn requires_cosigned_state(self: &Arc<Self>) -> bool {
        let dependencies = &self.dependencies;
        if dependencies.state.protocol_newest() < Protocol::GOVERNORS || is_injected(InjectedBug::SnapshotNotCosigned) {
            return false;
        }
        if self.has_governors() || self.dependencies.fetcher.is_ledger_governed() {
            return true;
        }
        // query in a separate task, because the caller may time out before the call to an unresponsive member does
        let state_transfer = Arc::clone(self);
        let query = seams::tasks::spawn(async move {
            let mut cache = state_transfer.governance_query_cache.lock().await;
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
            let query = Bytes::from_static(GOVERNED_QUERY);
            self.dependencies.transport.call_node(node, &at, Method::Status, query, HANDSHAKE_TIMEOUT)
        };
        let mut responses: FuturesUnordered<_> =
            self.dependencies.peers.known_addresses().into_iter().map(query).collect();
        let local_cluster = self.dependencies.state.identity().cluster;
        while let Some(response) = responses.next().await {
            let response = response.ok().and_then(|response| STATE_TRANSFER_PREFIX.decode(&response));
            if matches!(response, Some(StateResponse::Governed(cluster)) if cluster == local_cluster) {
                return true;
            }
        }
        false
    }
}
