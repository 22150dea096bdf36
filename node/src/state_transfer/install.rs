//! Installs a co-signed state in a running replica, instead of the snapshot or first log entries that the leader tried
//! to send.

use std::sync::Arc;

use sequencer::StateOffer;
use tokio::time::{Instant, sleep};

use super::fetch::{PAUSE_MAX, PAUSE_MIN, REPORT_INTERVAL};
use super::{FetchFault, FetchGoal, FetchProgress, StateTransfer, StateTransferDependencies};

impl StateTransfer {
    /// Fetches and installs a co-signed state whenever this node defers a snapshot or the first log entries from the
    /// leader. Never returns.
    pub(super) async fn fetch_when_offered(self: Arc<Self>) {
        let mut offers = self.deferred_offer.subscribe();
        while offers.changed().await.is_ok() {
            let (mut pause, mut report_due) = (PAUSE_MIN, Instant::now() + PAUSE_MAX);
            let mut progress = FetchProgress::default();
            while let Some(offer) = self.needed_offer() {
                let Err(obstacle) = self.fetch_and_install(&offer, &mut progress).await else { break };
                if Instant::now() >= report_due {
                    report_due = Instant::now() + REPORT_INTERVAL;
                    tracing::warn!("this node is waiting for a trusted copy of the state: {obstacle}");
                }
                *self.dependencies.fetcher.activity.lock() = Some(obstacle);
                sleep(pause).await;
                pause = PAUSE_MAX.min(pause * 2);
            }
            *self.dependencies.fetcher.activity.lock() = None;
        }
    }

    /// Makes one attempt to locate, download and install a state. The error describes the obstacle and its remedy.
    async fn fetch_and_install(&self, offer: &StateOffer, progress: &mut FetchProgress) -> Result<(), String> {
        let StateTransferDependencies { fetcher, state, sequencer, .. } = &self.dependencies;
        let goal = FetchGoal {
            supplier: offer.leader(),
            is_leader: true,
            index_min: offer.index,
            members: offer.members.clone(),
            is_repair: false,
        };
        let located = fetcher.locate_cosigned(&goal, progress).await?;
        let (position, import) = fetcher.download(&located, state).await.map_err(|fault| match fault {
            FetchFault::Unavailable(obstacle) => obstacle,
            FetchFault::Disk(fault) => {
                self.fatal_fault.send_replace(Some((&fault).into()));
                fault.to_string()
            }
        })?;
        let (offer, index) = (self.needed_offer().unwrap_or_else(|| offer.clone()), position.last.index);
        let installed = sequencer.install(&offer, &position, Box::new(import)).await;
        installed.map_err(|reason| format!("the state at log entry {index} was not installed: {reason}"))?;
        tracing::info!(index, vouchers = ?located.sources(), "installed a verified copy of the state");
        Ok(())
    }
}
