//! The netting task, which settles sets of instructions that have insufficient funds to settle individually.
//!
//! ```text
//! queue change ─► netting window ─► select sets (off the runtime) ─► recheck the queues ─► one attempt per set
//! ```
//! While netting sets are being chosen, the open instructions are not locked and no funds are reserved. A set that has
//! become stale is dropped. Gross settlement is then paused for the next netting run, so that a busy desk cannot starve
//! netting.

mod weights;
mod choice;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ledger::controls::Restriction;
use ledger::{AssetType, Leg, Rejection};
use proto::Problem;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use weights::UnitValue;

use super::attempt::AttemptExecutor;
use super::book::{InstructionBook, SettlementAttempt};
use super::candidates::{NettingCandidate, NettingInput};
use super::dependencies::InstructionDependencies;
use super::netting_state::NETTING_TRADES_MAX;
use super::state::SharedInstructionBook;
use crate::base::error::{EngineError, outcome_unknown_error};
use crate::settle::settler::NettingFailure;

use choice::NettingRules;

/// The time limit for choosing netting sets, even if the solver's work budget is not exhausted.
const SOLVER_TIMEOUT: Duration = Duration::from_secs(4);
/// The delay before a netting run, which lets related changes accumulate.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(10);
/// How long gross settlement stays paused while balances are being read.
const BALANCE_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// How long netting waits after the last incoming payment before it assumes that no related payments follow. The first
/// value applies to an idle desk, and the second to a busy desk.
const FUNDING_QUIET_PERIODS_IDLE_AND_BUSY: [Duration; 2] = [Duration::from_millis(30), Duration::from_millis(400)];
/// The polling interval while netting waits for balances to be read.
const FUNDS_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The pause after a netting run that found nothing to net, as a multiple of the run's duration.
const EMPTY_RUN_PAUSE_TO_WORK_RATIO: u32 = 3;

/// Chooses and submits netting sets.
#[derive(Debug)]
pub(super) struct NettingTask {
    pub(super) dependencies: Arc<InstructionDependencies>,
    pub(super) shared_book: Arc<SharedInstructionBook>,
    pub(super) executor: Arc<AttemptExecutor>,
}

impl NettingTask {
    pub(super) async fn run(self: &Arc<Self>) -> ! {
        let (mut next_run_at, mut was_stale) = (Instant::now(), false);
        loop {
            self.wait_until_netting_is_due(next_run_at).await;
            if was_stale {
                self.shared_book.with_book(|book| book.funding_queues.pause_gross_settlement());
            }
            let started_at = Instant::now();
            self.shared_book.netting.is_solver_running.store(true, Ordering::Relaxed);
            let (is_gross_paused, sets) = self.choose_netting_sets().await;
            let attempts: Vec<Option<SettlementAttempt>> = self.shared_book.with_book(|book| {
                // Resume gross settlement only if it was paused before this netting run began. A later pause must stay
                // in effect, because it is for settlements that this run has not examined.
                if is_gross_paused {
                    if sets.is_empty() && book.funding_queues.funds_last_received_at().is_some() {
                        book.funding_queues.suppress_pause_on_funding_until(
                            Instant::now() + started_at.elapsed() * EMPTY_RUN_PAUSE_TO_WORK_RATIO,
                        );
                    }
                    book.funding_queues.resume_gross_settlement();
                }
                sets.iter().map(|set| book.begin_netting(set)).collect()
            });
            self.shared_book.netting.is_solver_running.store(false, Ordering::Relaxed);
            was_stale = attempts.iter().any(Option::is_none);
            next_run_at =
                Instant::now() + started_at.elapsed() * if sets.is_empty() { EMPTY_RUN_PAUSE_TO_WORK_RATIO } else { 0 };
            for (attempt, set) in attempts.into_iter().zip(sets).filter_map(|(attempt, set)| Some((attempt?, set))) {
                drop(seams::tasks::spawn(Arc::clone(self).run_netting_attempt(attempt, set)));
            }
        }
    }

    /// Waits until the next netting run is due, or until gross settlement is paused for netting. During the backoff
    /// after a failure, gross settlement is resumed instead, and the wait continues.
    async fn wait_until_netting_is_due(&self, next_run_at: Instant) {
        let mut due_at = None;
        loop {
            let (now, backoff_until) =
                (Instant::now(), self.shared_book.netting.backoff().map(|backoff| backoff.retry_at));
            let (may_net, is_gross_paused) = self.shared_book.with_book(|book| {
                if backoff_until > Some(now) {
                    book.funding_queues.resume_gross_settlement();
                }
                (book.funding_queues.has_netting_work(), book.funding_queues.is_gross_settlement_paused())
            });
            if !may_net {
                self.shared_book.netting.work_available_signal.notified().await;
                continue;
            }
            let due_at = *due_at.get_or_insert(next_run_at.max(now + DEBOUNCE_DELAY));
            let due_at = backoff_until.map_or(due_at, |until| until.max(due_at));
            if is_gross_paused || now >= due_at {
                return;
            }
            drop(timeout_at(due_at, self.shared_book.netting.gross_settlement_pause_signal.notified()).await);
        }
    }

    /// Chooses the sets of settlements to net. Also returns whether gross settlement was paused for this run.
    async fn choose_netting_sets(&self) -> (bool, Vec<Vec<NettingCandidate>>) {
        let funds_are_read = async {
            while self
                .shared_book
                .with_book(|book| book.funding_queues.is_gross_settlement_paused() && !self.are_funds_known(book))
            {
                sleep(FUNDS_POLL_INTERVAL).await;
            }
        };
        drop(timeout(BALANCE_READ_TIMEOUT, funds_are_read).await);
        let can_reserve = |leg: &Leg| self.dependencies.settler.can_swap([leg.asset; 2]);
        let window = self.shared_book.with_book(|book| book.collect_netting_input(can_reserve));
        let Ok(units) = self.unit_values(&window).await else {
            self.shared_book
                .with_book(|book| book.funding_queues.mark_for_netting(window.candidates.iter().map(|it| it.rank)));
            return (window.is_gross_settlement_paused, Vec::new());
        };
        let rules = NettingRules {
            unit_values: units,
            party_groups: self
                .dependencies
                .client
                .separates_counterparties()
                .then(|| self.dependencies.stop_enforcer.rules().netting_groups.clone()),
            trades_max: self.shared_book.netting.backoff().map_or(NETTING_TRADES_MAX, |backoff| backoff.trades_max),
            deadline: Instant::now() + SOLVER_TIMEOUT,
        };
        (
            window.is_gross_settlement_paused,
            self.dependencies.disk.run(move || choice::choose_netting_sets(&window, &rules)).await.unwrap_or_default(),
        )
    }

    fn are_funds_known(&self, book: &InstructionBook) -> bool {
        let quiet = FUNDING_QUIET_PERIODS_IDLE_AND_BUSY
            [usize::from(book.attempts_in_flight > 0 || self.dependencies.settler.has_instructions_in_flight())];
        book.funding_queues.has_balances_for_new_settlements()
            && book
                .funding_queues
                .funds_last_received_at()
                .is_none_or(|last| last.elapsed() >= quiet && book.funding_queues.funds.is_up_to_date())
    }

    async fn unit_values(&self, netting_input: &NettingInput) -> Result<BTreeMap<AssetType, UnitValue>, Problem> {
        let reservation_holders = netting_input
            .accounts
            .values()
            .filter_map(|account| Some(&account.reservation_holder_and_remainder.as_ref()?.0));
        let assets: BTreeSet<AssetType> = netting_input
            .candidates
            .iter()
            .chain(reservation_holders)
            .flat_map(|it| &it.legs)
            .map(|leg| leg.asset)
            .collect();
        let (rules, mut units) = (self.dependencies.stop_enforcer.rules(), BTreeMap::new());
        for asset in assets {
            let decimals = self.dependencies.assets.description(&asset).await?.map_or(0, |it| it.decimals);
            units.insert(
                asset,
                UnitValue {
                    decimals,
                    value_per_whole_unit: rules.netting_rates.get(&asset).and_then(|it| it.parse().ok()),
                },
            );
        }
        Ok(units)
    }

    async fn run_netting_attempt(self: Arc<Self>, attempt: SettlementAttempt, set: Vec<NettingCandidate>) {
        let trades = set.iter().filter_map(|candidate| candidate.trade.clone()).collect();
        if let Err(error) = self.executor.confirm_submittable(&attempt).await {
            return Box::pin(self.executor.finish_attempt(attempt, Err(error))).await;
        }
        let result = Box::pin(self.dependencies.settler.net_queued_trades(trades)).await;
        match &result {
            Ok(_) => *self.shared_book.netting.backoff() = None,
            // The other trades can be netted at once, because the restricted ones are put on hold below.
            Err(failure) if !failure.restricted_trades.is_empty() => {}
            Err(failure) => {
                tracing::warn!(trades = set.len(), error = %failure.error, "a netting transaction failed");
                self.shared_book.netting.record_failure(set.len(), failure);
            }
        }
        let result = result.map_err(|failure| self.handle_netting_failure(&set, failure));
        Box::pin(self.executor.finish_attempt(attempt, result)).await;
    }

    /// Handles a failed netting transaction, and returns an error that is safe to show for all its instructions. The
    /// instruction that caused the failure is put on hold, and the others return to waiting for funds.
    fn handle_netting_failure(
        &self,
        set: &[NettingCandidate],
        NettingFailure { trade_index: trade, error, restricted_trades }: NettingFailure,
    ) -> EngineError {
        if error.is_outcome_unknown() {
            return outcome_unknown_error("the netting transaction has no outcome yet").into();
        }
        // Do not suspend an instruction whose reference is already used, because reconciliation with the journal
        // handles that case.
        let is_used = matches!(&error, EngineError::ReferenceTaken(_))
            || matches!(&error, EngineError::Rejected(it) if matches!(**it, Rejection::NoteRepeated { .. }));
        let describe_restriction = |(index, restriction)| {
            let subject = if restriction == Restriction::Paused { "the asset" } else { "a payer or receiver" };
            (index, format!(": {subject} is {restriction}"))
        };
        let causes = trade.filter(|_| !is_used).map(|index| (index, String::new()));
        for (index, detail) in causes.into_iter().chain(restricted_trades.into_iter().map(describe_restriction)) {
            let reason = format!("the settlement attempt failed with {} {}{detail}", error.code(), error.name());
            let Some(cause) = set.get(index) else { continue };
            self.shared_book.with_book(|book| {
                book.instructions_settling_together(cause.rank.1).into_iter().for_each(|it| book.suspend(it, &reason))
            });
        }
        EngineError::InsufficientFunds("the netting transaction failed".to_owned())
    }
}
