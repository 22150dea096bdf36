//! Netting: the task that settles together what cannot settle one by one.
//!
//! ```text
//! a change in the queues ─► window ─► choice (off the runtime) ─► still as it was? ─► one attempt for each set
//! ```
//! The book is not locked while sets are chosen, and nothing is reserved. A set that has become stale is dropped, and gross settlement
//! then waits for the next look, so that a busy day cannot keep netting from ever succeeding.

mod weights;
mod choice;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client::NettedTrade;
use ledger::{Leg, Limits, LogTime, Rejection};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Day;
use super::book::Attempt;
use super::funds::{Account, Need};
use super::queues::{Queues, Rank};
use crate::base::error::{EngineError, outcome_unknown};
use crate::settle::settler::NettingFailure;

use choice::NettingRules;

/// A choice ends after this long, even if its work is not used up.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(4);
/// The pause before a look, in which related changes arrive.
const GATHER_PAUSE: Duration = Duration::from_millis(10);
/// How long gross settlement is held for funds that have not been read, and how often they are looked for.
const FUNDS_TIMEOUT: Duration = Duration::from_secs(1);
const FUNDS_PAUSE: Duration = Duration::from_millis(2);
/// The pause after a look that has found nothing is this many times as long as the look.
const PAUSE_FACTOR: u32 = 3;
/// The pause after a failed attempt doubles from the first to the longest.
const BACKOFF_FIRST: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// The most trades of one set.
const TRADES_MAX: usize = Limits::V1.terms_max;

/// An instruction, or a matched pair, that waits only for funds.
#[derive(Debug, Clone)]
pub(super) struct NettingCandidate {
    pub(super) rank: Rank,
    /// When it was kept.
    pub(super) since: LogTime,
    pub(super) legs: Vec<Leg>,
    /// `None` if it goes through another desk.
    pub(super) trade: Option<NettedTrade>,
}

#[derive(Debug)]
pub(super) struct NettingAccount {
    pub(super) free: i128,
    /// The settlement for which funds are saved, and what is left to others.
    pub(super) saving: Option<(NettingCandidate, i128)>,
}

#[derive(Debug)]
pub(super) struct NettingWindow {
    /// In the order of their ranks.
    pub(super) candidates: Vec<NettingCandidate>,
    /// All that they draw on.
    pub(super) accounts: BTreeMap<Account, NettingAccount>,
    pub(super) now: LogTime,
    /// Whether gross settlement waits for this look, so that some of them may not lack funds.
    pub(super) is_before_gross: bool,
}

/// What these settlements take from each account, less what they pay into it.
pub(super) fn net_debits<'a>(set: impl Iterator<Item = &'a NettingCandidate>) -> Vec<Need> {
    let mut debits = BTreeMap::<Account, i128>::new();
    for leg in set.flat_map(|candidate| &candidate.legs) {
        *debits.entry((leg.payer, leg.asset)).or_default() += leg.quantity.minor_units();
        *debits.entry((leg.receiver, leg.asset)).or_default() -= leg.quantity.minor_units();
    }
    debits.into_iter().filter(|(_, debit)| *debit > 0).map(|(account, quantity)| Need { account, quantity }).collect()
}

/// What the task shares with the book and with its attempts.
#[derive(Debug, Default)]
pub(super) struct Netting {
    /// Notified while the queues have something for it.
    wake: Notify,
    /// Notified while gross settlement waits for it.
    held: Notify,
    backoff: Mutex<Option<Backoff>>,
    /// Whether sets are being chosen.
    is_looking: AtomicBool,
}

/// What follows from the attempts that have failed since the last success.
#[derive(Debug, Clone, Copy)]
struct Backoff {
    pause: Duration,
    until: Instant,
    /// Lowered if a transaction has broken a limit.
    trades_max: usize,
}

impl Netting {
    pub(super) fn notice(&self, queues: &Queues) {
        if queues.may_net() {
            self.wake.notify_one();
        }
        if queues.holds_gross() {
            self.held.notify_one();
        }
    }

    /// Whether it may be about to settle something.
    pub(super) fn is_pending(&self, queues: &Queues) -> bool {
        queues.may_net() || self.is_looking.load(Ordering::Relaxed)
    }

    fn backoff(&self) -> MutexGuard<'_, Option<Backoff>> {
        self.backoff.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note_failure(&self, trades: usize, NettingFailure { trade, error }: &NettingFailure) {
        let mut backoff = self.backoff();
        let pause = backoff.map_or(BACKOFF_FIRST, |before| (before.pause * 2).min(BACKOFF_MAX));
        let is_too_large = trade.is_none()
            && !error.is_conflict()
            && matches!(error, EngineError::NotSent(_) | EngineError::Rejected(_));
        let before = backoff.map_or(TRADES_MAX, |before| before.trades_max);
        let trades_max = if is_too_large { (trades * 3 / 4).max(2) } else { before };
        *backoff = Some(Backoff { pause, until: Instant::now() + pause, trades_max });
    }
}

impl Day {
    pub(super) async fn net_for_ever(self: &Arc<Self>) -> ! {
        let (mut rests_until, mut was_stale) = (Instant::now(), false);
        loop {
            self.until_netting_is_due(rests_until).await;
            if was_stale {
                self.with_book(|book| book.queues.hold_gross());
            }
            let began = Instant::now();
            self.netting.is_looking.store(true, Ordering::Relaxed);
            let (is_held, sets) = self.choose_sets().await;
            let attempts: Vec<Option<Attempt>> = self.with_book(|book| {
                // a hold that has begun meanwhile is for settlements that this look has not seen
                if is_held {
                    book.queues.release_gross();
                }
                sets.iter().map(|set| book.begin_netting(set)).collect()
            });
            self.netting.is_looking.store(false, Ordering::Relaxed);
            was_stale = attempts.iter().any(Option::is_none);
            rests_until = Instant::now() + began.elapsed() * if sets.is_empty() { PAUSE_FACTOR } else { 0 };
            for (attempt, set) in attempts.into_iter().zip(sets).filter_map(|(attempt, set)| Some((attempt?, set))) {
                drop(seams::tasks::spawn(Arc::clone(self).attempt_netted(attempt, set)));
            }
        }
    }

    /// Gross settlement that is held ends a rest. After a failure it is released instead.
    async fn until_netting_is_due(&self, rests_until: Instant) {
        let mut due = None;
        loop {
            let (now, failed_until) = (Instant::now(), self.netting.backoff().map(|backoff| backoff.until));
            let (may_net, is_held) = self.with_book(|book| {
                if failed_until > Some(now) {
                    book.queues.release_gross();
                }
                (book.queues.may_net(), book.queues.holds_gross())
            });
            if !may_net {
                self.netting.wake.notified().await;
                continue;
            }
            let due = *due.get_or_insert(rests_until.max(now + GATHER_PAUSE));
            let due = failed_until.map_or(due, |until| until.max(due));
            if is_held || now >= due {
                return;
            }
            drop(timeout_at(due, self.netting.held.notified()).await);
        }
    }

    /// Also returns whether gross settlement was held for it.
    async fn choose_sets(&self) -> (bool, Vec<Vec<NettingCandidate>>) {
        let funds_are_read = async {
            while self.with_book(|book| book.queues.holds_gross() && !book.queues.are_arrivals_examined()) {
                sleep(FUNDS_PAUSE).await;
            }
        };
        drop(timeout(FUNDS_TIMEOUT, funds_are_read).await);
        let can_lend = |leg: &Leg| self.settler.can_swap([leg.asset; 2]);
        let window = self.with_book(|book| book.netting_window(can_lend));
        let rules = NettingRules {
            groups: self.client.separates_counterparties().then(|| self.gate.rules().netting_groups.clone()),
            trades_max: self.netting.backoff().map_or(TRADES_MAX, |backoff| backoff.trades_max),
            deadline: Instant::now() + CHOICE_TIMEOUT,
        };
        (
            window.is_before_gross,
            self.disk.run(move || choice::choose(&window, &rules)).await.unwrap_or_default(),
        )
    }

    async fn attempt_netted(self: Arc<Self>, attempt: Attempt, set: Vec<NettingCandidate>) {
        let trades = set.iter().filter_map(|candidate| candidate.trade.clone()).collect();
        // nothing is sent for an instruction, a match or a release that a crash could undo
        let result = match self.store.sync().await {
            Ok(()) => Box::pin(self.settler.net_queued(trades)).await,
            Err(problem) => Err(NettingFailure { trade: None, error: problem.into() }),
        };
        match &result {
            Ok(_) => *self.netting.backoff() = None,
            Err(failure) => {
                tracing::warn!(trades = set.len(), error = %failure.error, "a netting has failed");
                self.netting.note_failure(set.len(), failure);
            }
        }
        let result = result.map_err(|failure| self.error_of_set(&set, failure));
        Box::pin(self.conclude(attempt, result)).await;
    }

    /// What each instruction of a failed set may be told. It lacks funds as before, unless it is the cause.
    fn error_of_set(&self, set: &[NettingCandidate], NettingFailure { trade, error }: NettingFailure) -> EngineError {
        if error.is_unknown() {
            return outcome_unknown("its netting has no outcome yet").into();
        }
        // what has used a reference is found by the comparison with the journal
        let is_used = matches!(&error, EngineError::ReferenceTaken(_))
            || matches!(&error, EngineError::Rejected(it) if matches!(**it, Rejection::NoteRepeated { .. }));
        if let Some(cause) = trade.and_then(|place| set.get(place)).filter(|_| !is_used) {
            let why = format!("it has failed with {} {}", error.code(), error.name());
            self.with_book(|book| book.members(cause.rank.1).into_iter().for_each(|it| book.suspend(it, &why)));
        }
        EngineError::Insufficient("its netting has failed".to_owned())
    }
}
