//! Installs a co-signed state in a running replica, instead of the snapshot or first log entries that the leader tried
//! to send.

use std::sync::Arc;

use sequencer::StateOffer;
use tokio::time::{Instant, sleep};

use super::fetch::{REPORT_INTERVAL, RETRY_PAUSE_MAX, RETRY_PAUSE_MIN};
use super::{FetchFault, FetchParameters, FetchProgress, StateTransfer, StateTransferDependencies};

impl StateTransfer {
    /// Fetches and installs a co-signed state whenever this node defers a snapshot or the first log entries from the
    /// leader. Never returns.
    pub(super) async fn fetch_when_offered(self: Arc<Self>) {
        let mut offers = self.deferred_offer.subscribe();
        while offers.changed().await.is_ok() {
            let (mut pause, mut report_due) = (RETRY_PAUSE_MIN, Instant::now() + RETRY_PAUSE_MAX);
            let mut progress = FetchProgress::default();
            while let Some(offer) = self.pending_state_offer() {
                let Err(obstacle) = self.fetch_and_install(&offer, &mut progress).await else { break };
                if Instant::now() >= report_due {
                    report_due = Instant::now() + REPORT_INTERVAL;
                    tracing::warn!("this node is waiting for a trusted copy of the state: {obstacle}");
                }
                *self.dependencies.fetcher.status_message.lock() = Some(obstacle);
                sleep(pause).await;
                pause = RETRY_PAUSE_MAX.min(pause * 2);
            }
            *self.dependencies.fetcher.status_message.lock() = None;
        }
    }

    /// Makes one attempt to locate, download and install a state. The error describes the obstacle and its remedy.
    async fn fetch_and_install(&self, offer: &StateOffer, progress: &mut FetchProgress) -> Result<(), String> {
        let StateTransferDependencies { fetcher, state, sequencer, .. } = &self.dependencies;
        let goal = FetchParameters {
            exporting_node: offer.leader(),
            is_exporting_node_leader: true,
            log_index_min: offer.last_log_index,
            members: offer.members.clone(),
            is_repair: false,
        };
        let remote_state = fetcher.locate_cosigned_state(&goal, progress).await?;
        let (position, import) = fetcher.download(&remote_state, state).await.map_err(|fault| match fault {
            FetchFault::Unavailable(obstacle) => obstacle,
            FetchFault::Disk(fault) => {
                self.fatal_fault.send_replace(Some((&fault).into()));
                fault.to_string()
            }
        })?;
        let (offer, index) = (self.pending_state_offer().unwrap_or_else(|| offer.clone()), position.last_entry.index);
        let install_result = sequencer.install_fetched_state(&offer, &position, Box::new(import)).await;
        install_result.map_err(|reason| format!("the state at log entry {index} was not installed: {reason}"))?;
        tracing::info!(index, vouchers = ?remote_state.source_nodes(), "installed a verified copy of the state");
        Ok(())
    }
}
