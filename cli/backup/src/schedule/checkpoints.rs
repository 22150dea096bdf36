//! Stores a checkpoint of each prover after each snapshot.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use ledger::Party;
use tokio::time::{Instant, sleep};

use super::BackupJob;
use crate::RepositoryFault;
use crate::retention::saturating_millis;
use crate::source::{BackupNode, RunningProver};

/// The longest pause after a failed download. The pause doubles up to this limit, because a checkpoint can be large.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);

/// For each prover whose download has failed, the time of the next attempt and the pause before it.
pub(super) type CheckpointRetries = BTreeMap<Party, (Instant, Duration)>;

impl<N: BackupNode> BackupJob<N> {
    pub(super) async fn checkpoint_loop(&self) -> Result<Infallible, RepositoryFault> {
        let mut retries = CheckpointRetries::new();
        loop {
            sleep(self.maintenance_interval()).await;
            let has_backup = !self.metrics.borrow().last_log_backup_started_at.is_zero();
            if has_backup && let Err(fault) = self.store_checkpoints(&mut retries).await {
                self.record_failure_unless_fatal("checkpoint", fault)?;
            }
        }
    }

    /// Stores a checkpoint of each running prover that has none since the newest snapshot.
    pub(super) async fn store_checkpoints(&self, retries: &mut CheckpointRetries) -> Result<(), RepositoryFault> {
        let find_provers = async |node: &N| {
            let ledger_ms = self.verify_node(node).await?.1.ledger_time_ms;
            Ok((node.provers().await?, ledger_ms))
        };
        let (index, (provers, ledger_ms)) = self.try_each_node(0, find_provers).await?;
        if provers.is_empty() {
            return Ok(());
        }
        // Snapshots are dated by the earlier of the two clocks.
        let now_ms = ledger_ms.min(saturating_millis(self.now()));
        let snapshots = self.repository.snapshots().await?;
        let snapshot_ms = snapshots.iter().map(|it| it.taken_at_ms).filter(|time| *time <= now_ms).max().unwrap_or(0);
        let stored = self.repository.checkpoints().await?;
        for prover in provers {
            let is_current =
                stored.iter().any(|it| it.prover == prover.key && (snapshot_ms..=now_ms).contains(&it.stored_at_ms));
            if is_current || retries.get(&prover.key).is_some_and(|(due, _)| Instant::now() < *due) {
                continue;
            }
            let previous_pause = retries.remove(&prover.key).map(|(_, pause)| pause);
            if let Err(fault) = self.store_checkpoint_of(&self.nodes[index], &prover, now_ms).await {
                let pause = previous_pause.map_or(self.maintenance_interval(), |pause| RETRY_PAUSE_MAX.min(2 * pause));
                retries.insert(prover.key, (Instant::now() + pause, pause));
                let RepositoryFault::Node(problem) = fault else { return Err(fault) };
                tracing::warn!(
                    prover = %prover.key,
                    address = prover.address,
                    reason = problem.message,
                    "a prover's checkpoint could not be stored. If this persists, check that this process can reach the prover's --http-listen"
                );
            }
        }
        Ok(())
    }

    async fn store_checkpoint_of(&self, node: &N, prover: &RunningProver, now_ms: u64) -> Result<(), RepositoryFault> {
        let Some(download) = node.checkpoint(prover).await? else { return Ok(()) };
        let batch = self.repository.store_checkpoint(prover.key, now_ms, download).await?;
        tracing::info!(prover = %prover.key, batch, "checkpoint stored");
        Ok(())
    }
}
