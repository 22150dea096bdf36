//! Linearizable reads.

use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use openraft::LinearizerOption;
use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use seams::{CallError, Method, compiled_once};
use tokio::time::{Instant, timeout_at};

use crate::encoding::{self, ReadIndexResponse};
use crate::fault::ReadFault;
use crate::sequencer::Sequencer;
use crate::status::Leader;

impl Sequencer {
    /// Returns the read index. A state that has applied this index reflects everything acknowledged before this call.
    /// The leader confirms with a majority that it still leads; any other node asks the leader.
    ///
    /// # Errors
    /// [`ReadFault`]. A retry is safe.
    #[compiled_once]
    pub async fn read_index(&self, timeout: Duration) -> Result<u64, ReadFault> {
        if is_injected(InjectedBug::ReadWithoutMajority) {
            return Ok(self.status().last_applied.map_or(0, |applied| applied.index));
        }
        let deadline = Instant::now() + timeout;
        let lookup = async {
            loop {
                let leader = match self.local_read_index(timeout).await? {
                    ReadIndexResponse::Index(index) => return Ok(index),
                    ReadIndexResponse::NoMajority(reason) => return Err(ReadFault::NoMajority(reason)),
                    ReadIndexResponse::NotLeader(Some(leader)) if leader.id != self.id() => leader,
                    ReadIndexResponse::NotLeader(_) => return Err(ReadFault::NotLeader { leader: None }),
                };
                // Retry as soon as another leader is known, because a stalled leader may never respond. The request is
                // safe to cancel.
                tokio::select! {
                    () = self.wait_for_new_leader(&leader) => {}
                    index = self.read_index_from_leader(&leader, timeout) => return index,
                }
            }
        };
        timeout_at(deadline, lookup).await.unwrap_or(Err(ReadFault::Timeout))
    }

    /// Waits until this node's state machine has applied the entry at `index`.
    ///
    /// # Errors
    /// [`ReadFault::Timeout`] and [`ReadFault::Stopped`].
    pub async fn wait_applied(&self, index: u64, timeout: Duration) -> Result<(), ReadFault> {
        let mut applied_index = self.watch_applied_index();
        let wait_for_index = applied_index.wait_for(|applied_index| *applied_index >= Some(index));
        match tokio::time::timeout(timeout, wait_for_index).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_closed)) => Err(ReadFault::Stopped(self.stop_reason())),
            Err(_elapsed) => Err(ReadFault::Timeout),
        }
    }

    /// Waits until a status update reports a leader other than `leader`.
    async fn wait_for_new_leader(&self, leader: &Leader) {
        let mut status = self.watch_status();
        status.mark_unchanged();
        while status.changed().await.is_ok() {
            if status.borrow_and_update().leader.as_ref().is_some_and(|now| now.id != leader.id) {
                return;
            }
        }
        std::future::pending().await
    }

    async fn read_index_from_leader(&self, leader: &Leader, timeout: Duration) -> Result<u64, ReadFault> {
        let body = encoding::encode(&timeout);
        let response = self.transport().call_node(leader.id, &leader.address, Method::ReadIndex, body, timeout).await?;
        let response = encoding::decode(&response).map_err(|error| CallError::Lost(error.to_string()))?;
        match response {
            ReadIndexResponse::Index(index) => Ok(index),
            ReadIndexResponse::NoMajority(reason) => Err(ReadFault::NoMajority(reason)),
            ReadIndexResponse::NotLeader(leader) => Err(ReadFault::NotLeader { leader }),
        }
    }

    /// Gets the read index locally, without forwarding the request. Only the leader can return an index.
    ///
    /// # Errors
    /// [`ReadFault::Stopped`].
    pub(crate) async fn local_read_index(&self, timeout: Duration) -> Result<ReadIndexResponse, ReadFault> {
        let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(timeout);
        match self.raft().get_read_linearizer(option).await {
            Ok(linearizer) => Ok(ReadIndexResponse::Index(linearizer.read_log_id().index())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Ok(ReadIndexResponse::NotLeader(crate::sequencer::leader_from_redirect(&forward)))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(error))) => {
                Ok(ReadIndexResponse::NoMajority(error.to_string()))
            }
            Err(RaftError::Fatal(_)) => Err(ReadFault::Stopped(self.stop_reason())),
        }
    }
}
