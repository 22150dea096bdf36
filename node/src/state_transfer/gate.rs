//! Decides which of the leader's messages reach Raft.
//!
//! A node checks every entry against its state, so only messages that would establish that state are deferred: a
//! snapshot, or the first entries of a log, which precede any governors. Nothing is deferred on a ledger without
//! governors.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flaws::{Flaw, is_planted};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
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
            if StateOffer::is_under_way(body) && self.has_governors() && !is_planted(Flaw::SnapshotUnvouched) {
                return Err(StateOffer::deferral());
            }
            StateOffer::of_snapshot(body)
        } else if method == Method::RaftAppend && self.is_empty() {
            StateOffer::of_append(body).and_then(|(offer, has_entries)| has_entries.then_some(offer))
        } else {
            None
        };
        match offer {
            Some(offer) if self.dependencies.sequencer.needs(&offer) && self.is_strict().await => {
                self.deferred.send_replace(Some(offer));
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
        let (offer, _) = StateOffer::of_append(&crate::network::next_message(&mut stream).await?.ok()?)?;
        if self.dependencies.sequencer.needs(&offer) {
            self.deferred.send_replace(Some(offer));
        }
        // pause, because the leader reopens a closed stream immediately
        tokio::time::sleep(super::fetch::PAUSE_MIN).await;
        None
    }

    /// Whether this node is empty and must wait for a co-signed state. Accepting log entries would bypass that check.
    pub(crate) async fn awaits_first_state(self: &Arc<Self>) -> bool {
        self.is_empty() && self.is_strict().await
    }

    /// Builds the response to [`GOVERNED_QUERY`].
    pub(crate) fn answer_governed(&self) -> Bytes {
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
    async fn is_strict(self: &Arc<Self>) -> bool {
        let dependencies = &self.dependencies;
        if dependencies.state.protocol_newest() < Protocol::GOVERNORS || is_planted(Flaw::SnapshotUnvouched) {
            return false;
        }
        if self.has_governors() || self.dependencies.fetcher.knows_of_governors() {
            return true;
        }
        // query in a separate task, because the caller may time out before the call to an unresponsive member does
        let vouching = Arc::clone(self);
        let asked = seams::tasks::spawn(async move {
            let mut heard = vouching.heard.lock().await;
            if let Some((_, is_governed)) =
                heard.filter(|(at, is_governed)| *is_governed || at.elapsed() < UNGOVERNED_CACHE_DURATION)
            {
                return is_governed;
            }
            let is_governed = vouching.hears_of_governors().await;
            *heard = Some((Instant::now(), is_governed));
            is_governed
        });
        asked.await.unwrap_or(true)
    }

    async fn hears_of_governors(&self) -> bool {
        let question = |(node, at)| {
            let question = Bytes::from_static(GOVERNED_QUERY);
            self.dependencies.transport.call_node(node, &at, Method::Status, question, HANDSHAKE_TIMEOUT)
        };
        let mut answers: FuturesUnordered<_> =
            self.dependencies.peers.known_addresses().into_iter().map(question).collect();
        let own = self.dependencies.state.identity().cluster;
        while let Some(answer) = answers.next().await {
            let answer = answer.ok().and_then(|answer| STATE_TRANSFER_PREFIX.decode(&answer));
            if matches!(answer, Some(StateResponse::Governed(cluster)) if cluster == own) {
                return true;
            }
        }
        false
    }
}
