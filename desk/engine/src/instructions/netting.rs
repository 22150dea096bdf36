//! The netting task, which settles sets of instructions that have insufficient funds to settle individually.
//!
//! ```text
//! a change in the queues ─► window ─► choice (off the runtime) ─► still as it was? ─► one attempt for each set
//! ```
//! The book is not locked while sets are chosen, and nothing is reserved. A set that has become stale is dropped. Gross
//! settlement is then paused for the next netting run, so that a busy desk cannot starve netting.

mod weights;
mod choice;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use client::Client;
use ledger::{AssetType, Leg, Rejection};
use proto::Problem;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use weights::UnitValue;

use super::attempt::Executor;
use super::book::{Attempt, Book};
use super::candidates::{NettingCandidate, NettingWindow};
use super::netting_state::TRADES_MAX;
use super::state::BookStore;
use crate::base::disk::DeskDisk;
use crate::base::error::{EngineError, outcome_unknown};
use crate::history::assets::Assets;
use crate::settle::gate::SettlementGate;
use crate::settle::settler::{NettingFailure, Settler};

use choice::NettingRules;

/// The time limit for choosing sets, even if the work budget is not exhausted.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(4);
/// The delay before a netting run, which lets related changes accumulate.
const GATHER_PAUSE: Duration = Duration::from_millis(10);
/// How long gross settlement stays paused while balances are being read.
const FUNDS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long no funds must arrive before a request's funding counts as complete: first for an idle desk, then for a busy
/// one.
const FUNDING_QUIET_PERIODS: [Duration; 2] = [Duration::from_millis(30), Duration::from_millis(400)];
/// The polling interval while netting waits for balances to be read.
const FUNDS_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The pause after a netting run that found no set, as a multiple of the run's duration.
const PAUSE_FACTOR: u32 = 3;
/// Chooses and submits netting sets.
#[derive(Debug)]
pub(super) struct Netter {
    pub(super) client: Client,
    pub(super) disk: Arc<dyn DeskDisk>,
    pub(super) gate: Arc<SettlementGate>,
    pub(super) assets: Arc<Assets>,
    pub(super) settler: Arc<Settler>,
    pub(super) state: Arc<BookStore>,
    pub(super) executor: Arc<Executor>,
}

impl Netter {
    pub(super) async fn net_for_ever(self: &Arc<Self>) -> ! {
        let (mut rests_until, mut was_stale) = (Instant::now(), false);
        loop {
            self.until_netting_is_due(rests_until).await;
            if was_stale {
                self.state.with_book(|book| book.queues.hold_gross());
            }
            let began = Instant::now();
            self.state.netting.is_looking.store(true, Ordering::Relaxed);
            let (is_held, sets) = self.choose_sets().await;
            let attempts: Vec<Option<Attempt>> = self.state.with_book(|book| {
                // A pause of gross settlement that started during this run is for settlements that the run has not
                // seen, so it stays.
                if is_held {
                    if sets.is_empty() && book.queues.funded_at().is_some() {
                        book.queues.ignore_funding_until(Instant::now() + began.elapsed() * PAUSE_FACTOR);
                    }
                    book.queues.release_gross();
                }
                sets.iter().map(|set| book.begin_netting(set)).collect()
            });
            self.state.netting.is_looking.store(false, Ordering::Relaxed);
            was_stale = attempts.iter().any(Option::is_none);
            rests_until = Instant::now() + began.elapsed() * if sets.is_empty() { PAUSE_FACTOR } else { 0 };
            for (attempt, set) in attempts.into_iter().zip(sets).filter_map(|(attempt, set)| Some((attempt?, set))) {
                drop(seams::tasks::spawn(Arc::clone(self).attempt_netted(attempt, set)));
            }
        }
    }

    /// Waits until the next netting run is due. Paused gross settlement ends the wait early, except during the backoff
    /// after a failure, when it is resumed instead.
    async fn until_netting_is_due(&self, rests_until: Instant) {
        let mut due = None;
        loop {
            let (now, failed_until) = (Instant::now(), self.state.netting.backoff().map(|backoff| backoff.until));
            let (may_net, is_held) = self.state.with_book(|book| {
                if failed_until > Some(now) {
                    book.queues.release_gross();
                }
                (book.queues.may_net(), book.queues.holds_gross())
            });
            if !may_net {
                self.state.netting.wake.notified().await;
                continue;
            }
            let due = *due.get_or_insert(rests_until.max(now + GATHER_PAUSE));
            let due = failed_until.map_or(due, |until| until.max(due));
            if is_held || now >= due {
                return;
            }
            drop(timeout_at(due, self.state.netting.held.notified()).await);
        }
    }

    /// Chooses the sets to net. Also returns whether gross settlement was paused for this run.
    async fn choose_sets(&self) -> (bool, Vec<Vec<NettingCandidate>>) {
        let funds_are_read = async {
            while self.state.with_book(|book| book.queues.holds_gross() && !self.are_funds_known(book)) {
                sleep(FUNDS_POLL_INTERVAL).await;
            }
        };
        drop(timeout(FUNDS_TIMEOUT, funds_are_read).await);
        let can_lend = |leg: &Leg| self.settler.can_swap([leg.asset; 2]);
        let window = self.state.with_book(|book| book.netting_window(can_lend));
        let Ok(units) = self.unit_values(&window).await else {
            self.state.with_book(|book| book.queues.reseed(window.candidates.iter().map(|it| it.rank)));
            return (window.is_before_gross, Vec::new());
        };
        let rules = NettingRules {
            units,
            groups: self.client.separates_counterparties().then(|| self.gate.rules().netting_groups.clone()),
            trades_max: self.state.netting.backoff().map_or(TRADES_MAX, |backoff| backoff.trades_max),
            deadline: Instant::now() + CHOICE_TIMEOUT,
        };
        (
            window.is_before_gross,
            self.disk.run(move || choice::choose(&window, &rules)).await.unwrap_or_default(),
        )
    }

    fn are_funds_known(&self, book: &Book) -> bool {
        let quiet = FUNDING_QUIET_PERIODS[usize::from(book.attempts > 0 || self.settler.is_busy())];
        book.queues.are_arrivals_examined()
            && book.queues.funded_at().is_none_or(|last| last.elapsed() >= quiet && book.queues.funds.are_current())
    }

    async fn unit_values(&self, window: &NettingWindow) -> Result<BTreeMap<AssetType, UnitValue>, Problem> {
        let savers = window.accounts.values().filter_map(|account| Some(&account.saving.as_ref()?.0));
        let assets: BTreeSet<AssetType> =
            window.candidates.iter().chain(savers).flat_map(|it| &it.legs).map(|leg| leg.asset).collect();
        let (rules, mut units) = (self.gate.rules(), BTreeMap::new());
        for asset in assets {
            let decimals = self.assets.description(&asset).await?.map_or(0, |it| it.decimals);
            units.insert(
                asset,
                UnitValue { decimals, rate: rules.netting_rates.get(&asset).and_then(|it| it.parse().ok()) },
            );
        }
        Ok(units)
    }

    async fn attempt_netted(self: Arc<Self>, attempt: Attempt, set: Vec<NettingCandidate>) {
        let trades = set.iter().filter_map(|candidate| candidate.trade.clone()).collect();
        if let Err(error) = self.executor.confirm(&attempt).await {
            return Box::pin(self.executor.conclude(attempt, Err(error))).await;
        }
        let result = Box::pin(self.settler.net_queued(trades)).await;
        match &result {
            Ok(_) => *self.state.netting.backoff() = None,
            Err(failure) => {
                tracing::warn!(trades = set.len(), error = %failure.error, "a netting transaction failed");
                self.state.netting.note_failure(set.len(), failure);
            }
        }
        let result = result.map_err(|failure| self.error_of_set(&set, failure));
        Box::pin(self.executor.conclude(attempt, result)).await;
    }

    /// Returns the error that each instruction of a failed set may see. The instruction that caused the failure is
    /// suspended, and the others return to waiting for funds.
    fn error_of_set(&self, set: &[NettingCandidate], NettingFailure { trade, error }: NettingFailure) -> EngineError {
        if error.is_unknown() {
            return outcome_unknown("the netting transaction has no outcome yet").into();
        }
        // A reference that is already used is detected by the comparison with the journal.
        let is_used = matches!(&error, EngineError::ReferenceTaken(_))
            || matches!(&error, EngineError::Rejected(it) if matches!(**it, Rejection::NoteRepeated { .. }));
        if let Some(cause) = trade.and_then(|place| set.get(place)).filter(|_| !is_used) {
            let why = format!("the settlement attempt failed with {} {}", error.code(), error.name());
            self.state.with_book(|book| book.members(cause.rank.1).into_iter().for_each(|it| book.suspend(it, &why)));
        }
        EngineError::Insufficient("the netting transaction failed".to_owned())
    }
}
