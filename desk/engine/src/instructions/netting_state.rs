//! The shared state of the netting task: its wake-up signals, and its backoff after failures.

use std::sync::MutexGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ledger::Limits;
use seams::sync::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::queues::FundingQueues;
use crate::base::error::EngineError;
use crate::settle::settler::NettingFailure;

/// The pause after the first failed netting attempt. It doubles with each further failure, up to `BACKOFF_MAX`.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// The maximum number of trades in one netting set.
pub(super) const NETTING_TRADES_MAX: usize = Limits::V1.terms_max;

/// The netting task's wake-up signals and backoff, shared with the code that updates instructions and submits netting
/// transactions.
#[derive(Debug, Default)]
pub(super) struct NettingState {
    /// Notified when the queues have work for the netting task.
    pub(super) work_available_signal: Notify,
    /// Notified when gross settlement is paused for netting.
    pub(super) gross_settlement_pause_signal: Notify,
    backoff: Mutex<Option<Backoff>>,
    /// Whether the netting task is currently choosing which settlements to net.
    pub(super) is_solver_running: AtomicBool,
}

/// The backoff after consecutive failed netting attempts.
#[derive(Debug, Clone, Copy)]
pub(super) struct Backoff {
    pause: Duration,
    pub(super) retry_at: Instant,
    /// The maximum number of trades per netting set. It is lowered after a transaction exceeds a ledger limit.
    pub(super) trades_max: usize,
}

impl NettingState {
    pub(super) fn wake_if_needed(&self, queues: &FundingQueues) {
        if queues.has_netting_work() {
            self.work_available_signal.notify_one();
        }
        if queues.is_gross_settlement_paused() {
            self.gross_settlement_pause_signal.notify_one();
        }
    }

    /// Whether netting is running or has work, and so may be about to settle something.
    pub(super) fn is_pending(&self, queues: &FundingQueues) -> bool {
        queues.has_netting_work() || self.is_solver_running.load(Ordering::Relaxed)
    }

    pub(super) fn backoff(&self) -> MutexGuard<'_, Option<Backoff>> {
        self.backoff.lock()
    }

    pub(super) fn record_failure(
        &self,
        trades: usize,
        NettingFailure { trade_index: trade, error, .. }: &NettingFailure,
    ) {
        let mut backoff = self.backoff();
        let pause = backoff.map_or(INITIAL_BACKOFF, |previous| (previous.pause * 2).min(BACKOFF_MAX));
        let is_too_large = trade.is_none()
            && !error.is_ledger_state_conflict()
            && matches!(error, EngineError::TransactionNotSent(_) | EngineError::Rejected(_));
        let previous = backoff.map_or(NETTING_TRADES_MAX, |previous| previous.trades_max);
        let trades_max = if is_too_large { (trades * 3 / 4).max(2) } else { previous };
        *backoff = Some(Backoff { pause, retry_at: Instant::now() + pause, trades_max });
    }
}
