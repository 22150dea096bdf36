//! Frees disk space while a node is below its reserve.
//!
//! Normally, transactions drive all of this: batches advance the pruning boundary, flushes delete the pruned files, and
//! snapshots release the old ones. Without these tasks, a cluster that refuses submissions would never shrink.

use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use ledger::LogTime;
use ledger::check::LedgerIdentity;
use ledger::transaction::{Transaction, time_probe};
use seams::traces::Span;
use seams::{Clock, saturating};
use sequencer::RaftRole;
use tokio::time::{Instant, sleep};

use super::Replica;
use crate::gateway::Lane;
use crate::leadership::{HandoverReason, hand_over};

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The number of snapshots after which no older snapshot holds deleted files: a node retains two.
const SNAPSHOTS_PER_CLEANUP: u32 = 3;
/// The number of batches per retention period with which pruning advances at its normal pace.
const PROBES_PER_RETENTION_PERIOD: u64 = 32;
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

impl Replica {
    /// Frees space whenever this node or a majority is below its reserve. Never returns.
    pub(super) async fn reclaim_disk_space(self) {
        loop {
            sleep(ROUND_INTERVAL).await;
            if self.disk_reserve().has_shortage() {
                self.reclaim_during_shortage().await;
            }
        }
    }

    async fn reclaim_during_shortage(&self) {
        let (reserve, state) = (self.disk_reserve(), self.state());
        let first_head = state.head();
        let boundaries =
            || [state.earliest_batch(), state.earliest_evidence_batch()].map(|it| it.min(first_head.batch));
        let mut cleaned_boundaries = boundaries();
        let mut snapshots_due = SNAPSHOTS_PER_CLEANUP;
        let mut configured_head = first_head;
        while reserve.has_shortage() {
            if reserve.is_below_reserve() {
                // Ignore a failed handover, which usually means that the other voters are full too.
                drop(hand_over(self.leadership(), HandoverReason::DiskFull).await);
            }
            if state.head().epoch != configured_head.epoch {
                configured_head = state.head();
            }
            if std::mem::replace(&mut cleaned_boundaries, boundaries()) != cleaned_boundaries {
                snapshots_due = SNAPSHOTS_PER_CLEANUP;
            }
            if !state.awaits_restore_approval() && !is_injected(InjectedBug::FullClusterNeverPrunes) {
                self.advance_log_time_if_due(configured_head.log_time).await;
                if snapshots_due > 0 && reserve.is_below_reserve() && self.snapshot().await.is_ok() {
                    // The sequencer holds on to the last snapshot that it has taken itself.
                    drop(self.sequencer().trigger_snapshot().await);
                    snapshots_due -= 1;
                }
            }
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// Sequences a rejected transaction on the leader if pruning needs a new batch. The batches become rarer with the
    /// time since `since`, so that they cannot use up the reserve.
    async fn advance_log_time_if_due(&self, since: LogTime) {
        let Some(keep_ms) = self.state().configuration().keep_history_ms else { return };
        let head = self.state().head();
        let now_ms = self.clocks().unix_millis();
        let interval_ms = keep_ms.max(now_ms.saturating_sub(since.unix_millis())) / PROBES_PER_RETENTION_PERIOD;
        if self.sequencer().status().role != RaftRole::Leader
            || !self.disk_reserve().is_majority_short()
            || self.disk_reserve().is_below_floor()
            || now_ms < head.log_time.unix_millis().saturating_add(interval_ms)
        {
            return;
        }
        let identity = LedgerIdentity { cluster: head.cluster, group: head.group };
        // Use a whole second and no nonce, so that a checker can recognise the transaction by its id.
        let valid_until_ms = now_ms.saturating_add(saturating::millis(PROBE_TIMEOUT)) / 1_000 * 1_000;
        let body = time_probe(identity, LogTime::from_unix_millis(valid_until_ms), 0);
        let probe = Transaction { body, signatures: Vec::new() };
        let deadline = Instant::now() + PROBE_TIMEOUT;
        // Ignore the outcome, because the next round retries if there is still no batch.
        if let Ok(outcome) =
            self.gateway().submit(Lane::Bulk, vec![probe.encode().into()], deadline, Span::default(), None)
        {
            drop(outcome.await);
        }
    }
}
