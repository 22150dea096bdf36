//! Tracks the formation of a new cluster, so that clients wait for it instead of seeing it half finished.
//!
//! After the first election, the founding node activates the newest protocol version, and every member registers its
//! key and its process start in the log. Until then a node is not ready, and delays the requests that depend on these
//! steps.

use std::sync::atomic::Ordering;
use std::time::Duration;

use ledger::protocol::Protocol;
use proto::{Problem, ProblemKind};
use tokio::time::{Instant, sleep};

use super::Api;
use super::admin::CLUSTER_CHANGE_TIMEOUT;
use crate::replica::Replica;

/// How long cluster formation may stall, for example because a member is down or runs an older release. After this
/// timeout, the cluster serves clients with the protocol version that it has reached.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between attempts at a formation step. Also the retry delay suggested to waiting clients.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Api {
    /// Marks this node as forming until the new cluster is fully set up. Must be called before [`Self::set_replica`].
    /// Has no effect on a node that is already a member.
    pub(crate) fn track_formation(&self, replica: &Replica) {
        if has_members(replica) {
            return;
        }
        self.0.is_forming_cluster.store(true, Ordering::Release);
        let (api, replica) = (self.clone(), replica.clone());
        self.spawn(async move {
            wait_for_first_leader(&replica).await;
            // Only founding voters wait for formation. A node that joins an existing cluster starts as a learner.
            if replica.sequencer().status().members.voters.contains_key(&replica.id()) {
                let mut progress = FormationProgress::observe(&replica);
                while !is_formation_complete(&replica) && !progress.has_stalled(&replica) {
                    sleep(RETRY_DELAY).await;
                }
            }
            api.0.is_forming_cluster.store(false, Ordering::Release);
        });
    }

    /// Raises a new ledger to the newest protocol version that all its members support. This is safe because there is
    /// no older state to roll back to.
    pub(crate) async fn activate_newest_protocol(self) {
        let Ok(replica) = self.replica() else { return };
        wait_for_first_leader(replica).await;
        let mut progress = FormationProgress::observe(replica);
        let why = loop {
            match self.upgrade_protocol_to_newest().await {
                Ok(text) => return tracing::info!("{text}"),
                Err(problem) if progress.has_stalled(replica) => break problem,
                Err(_) => sleep(RETRY_DELAY).await,
            }
        };
        tracing::info!(
            %why,
            "the new ledger uses an older protocol version: raise it with `seriatim admin raise-protocol`"
        );
    }

    /// Whether the new cluster is still activating its protocol version or registering its members.
    pub(super) fn is_forming(&self) -> bool {
        // Also check the replica's state, because `is_forming_cluster` is updated by polling and may be slightly stale.
        self.0.is_forming_cluster.load(Ordering::Acquire) && !self.replica().is_ok_and(is_formation_complete)
    }

    /// # Errors
    /// Fails if the node is not a member of a cluster yet.
    pub(super) fn require_initialized(&self) -> Result<(), Problem> {
        if has_members(self.replica()?) {
            return Ok(());
        }
        if self.info().is_founding_member {
            let message = "this node is waiting for its cluster to form. If the cluster already runs without this node, add the \
                           node with `seriatim admin join`";
            return Err(Problem::new(ProblemKind::Starting, message).after(RETRY_DELAY));
        }
        let message = "this node is not a member of a cluster yet";
        Err(Problem::new(ProblemKind::NotInitialized, message).after(Duration::from_secs(1)))
    }

    /// Waits until a new cluster has finished forming. Call this before serving a request that depends on the protocol
    /// version or the members' keys.
    ///
    /// # Errors
    /// Fails if the node is not a member of a cluster yet, or the cluster does not finish forming in time.
    pub(crate) async fn await_formation(&self) -> Result<(), Problem> {
        self.require_initialized()?;
        let deadline = Instant::now() + CLUSTER_CHANGE_TIMEOUT;
        while self.is_forming() {
            if Instant::now() >= deadline {
                return Err(Problem::new(ProblemKind::Starting, "the cluster is still forming").after(RETRY_DELAY));
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    }
}

/// Detects stalled cluster formation by tracking how long the protocol version has been unchanged.
struct FormationProgress {
    protocol: Protocol,
    protocol_first_seen_at: Instant,
}

impl FormationProgress {
    fn observe(replica: &Replica) -> Self {
        Self { protocol: replica.state().protocol(), protocol_first_seen_at: Instant::now() }
    }

    fn has_stalled(&mut self, replica: &Replica) -> bool {
        if replica.state().protocol() != self.protocol {
            *self = Self::observe(replica);
        }
        self.protocol_first_seen_at.elapsed() >= STALL_TIMEOUT
    }
}

fn has_members(replica: &Replica) -> bool {
    !replica.sequencer().watch_status().borrow().members.voters.is_empty()
}

async fn wait_for_first_leader(replica: &Replica) {
    let mut status = replica.sequencer().watch_status();
    // Ignore the result, because the wait fails only when the node is stopping.
    drop(status.wait_for(|status| status.leader.is_some() && !status.members.voters.is_empty()).await);
}

fn is_formation_complete(replica: &Replica) -> bool {
    let (configuration, peers) = (replica.state().configuration(), replica.peers());
    configuration.protocol >= replica.state().newest_supported_protocol()
        && (configuration.protocol < Protocol::REGISTRY
            || (peers.incarnation().is_some() && peers.is_process_start_registered()))
        && replica.sequencer().status().members.voters.keys().all(|voter| configuration.nodes.contains_key(voter))
}
