//! The desk's business calendar, based on log time in the desk's time zone.
//!
//! Invariant: a date is determined by a log time that the ledger has reported. The local clock only determines when to
//! query the ledger.
//!
//! Log time does not advance on an idle ledger. The desk advances it on demand by submitting a transaction that has
//! already expired. The ledger sequences and rejects the transaction in a new batch, whose time is subject to the
//! nodes' clock guards.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use client::{Client, Consistency, Context, Outcome, TransactionBuilder};
use injected_bugs::{InjectedBug, is_injected};
use ledger::LogTime;
use proto::{Problem, ProblemKind};
use seams::saturating;
use seams::sync::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::base::error::EngineError;
use crate::base::recent_activity::RecentActivity;
use crate::model::calendar::{BusinessDays, DeskTimeZone, SettlementDate};
use crate::model::marker::{add_marker, marker_reference, single_use_key};

/// The clock difference in milliseconds above which the local clock is treated as wrong or as having jumped, rather
/// than as drifting.
const CLOCK_JUMP_THRESHOLD_MS: u64 = 60_000;
/// The tolerance for the local clock, in milliseconds. Clock calibration is skipped if the local clock is at least this
/// close to the last batch's log time.
const CLOCK_TOLERANCE_MS: u64 = 5_000;
/// How long a caller waits for the ledger's time to advance.
const LOG_TIME_ADVANCE_TIMEOUT: Duration = Duration::from_secs(3);

/// A comparison of the local clock with the ledger's.
#[derive(Debug, Clone, Copy)]
struct ClockCalibration {
    measured_at: Instant,
    local_time: LogTime,
    /// The offset to add to the local clock to get the ledger's clock.
    ledger_clock_offset_ms: i64,
}

/// Determines the current business date from log time.
#[derive(Debug)]
pub(crate) struct Calendar {
    client: Client,
    recent_activity: Arc<RecentActivity>,
    business_days: watch::Sender<Arc<BusinessDays>>,
    /// The latest log time seen, in milliseconds.
    latest_log_time_ms: AtomicU64,
    calibration: Mutex<Option<ClockCalibration>>,
    /// Allows only one request to advance log time to be in flight.
    advance_lock: tokio::sync::Mutex<()>,
}

impl Calendar {
    pub(crate) fn new(
        client: &Client,
        recent_activity: &Arc<RecentActivity>,
        business_days: BusinessDays,
    ) -> Arc<Self> {
        let (latest_log_time_ms, calibration, advance_lock) = Default::default();
        let business_days = watch::Sender::new(Arc::new(business_days));
        Arc::new(Self {
            client: client.clone(),
            recent_activity: Arc::clone(recent_activity),
            business_days,
            latest_log_time_ms,
            calibration,
            advance_lock,
        })
    }

    pub(crate) fn business_days(&self) -> Arc<BusinessDays> {
        Arc::clone(&self.business_days.borrow())
    }

    pub(crate) fn set_business_days(&self, business_days: BusinessDays) {
        self.business_days.send_replace(Arc::new(business_days));
    }

    pub(crate) fn zone(&self) -> DeskTimeZone {
        self.business_days.borrow().zone
    }

    /// The latest time that the ledger is known to have reached. It never runs backwards.
    pub(crate) fn ledger_time(&self) -> LogTime {
        self.observe_log_time(self.recent_activity.head().map_or(LogTime::ZERO, |head| head.log_time))
    }

    /// Returns the current date in the desk's time zone, according to the ledger's log time.
    pub(crate) fn today(&self) -> SettlementDate {
        self.zone().date_at(if is_injected(InjectedBug::TodayByLocalClock) {
            self.client.now()
        } else {
            self.ledger_time()
        })
    }

    /// The first day on which an instruction with this settlement date can still settle.
    pub(crate) fn first_business_day(&self, date: Option<SettlementDate>) -> SettlementDate {
        self.business_days().first_on_or_after(date.unwrap_or_default().max(self.today()))
    }

    /// Brings [`Self::today`] up to date on an idle ledger. Usually needs no request.
    pub(crate) async fn refresh_today(&self) -> Result<(), Problem> {
        let expected = self.zone().date_at(self.estimated_node_clock_time());
        if expected > self.today() {
            self.advance_log_time_to(self.zone().start_of_day(expected)).await
        } else {
            Ok(())
        }
    }

    /// Returns a timestamp for history entries: the local time, corrected if the local clock is known to be wrong.
    pub(crate) fn corrected_local_time(&self) -> LogTime {
        let (local_time, estimate) = (self.client.now(), self.estimated_node_clock_time());
        if local_time.unix_millis().abs_diff(estimate.unix_millis()) > CLOCK_JUMP_THRESHOLD_MS {
            estimate
        } else {
            local_time
        }
    }

    /// Tries to advance the ledger's log time to `time`, if the nodes' clocks are estimated to have passed it. Callers
    /// must check [`Self::ledger_time`] afterwards.
    pub(crate) async fn advance_log_time_to(&self, time: LogTime) -> Result<(), Problem> {
        self.advance_log_time_if(|| self.ledger_time() < time && time <= self.estimated_node_clock_time()).await
    }

    /// Compares the local clock with the ledger's after startup or a clock jump. Otherwise a desk with a slow clock
    /// would never advance the ledger to the next day.
    pub(crate) async fn calibrate(&self) -> Result<(), Problem> {
        self.advance_log_time_if(|| self.ledger_clock_offset_ms().is_none()).await
    }

    /// Estimates the current time on the nodes' clocks.
    pub(crate) fn estimated_node_clock_time(&self) -> LogTime {
        let corrected_ms =
            self.client.now().unix_millis().saturating_add_signed(self.ledger_clock_offset_ms().unwrap_or_default());
        LogTime::from_unix_millis(corrected_ms).max(self.ledger_time())
    }

    /// Returns the ledger's clock offset, or `None` if the local clock has not been calibrated or has jumped since.
    fn ledger_clock_offset_ms(&self) -> Option<i64> {
        let (local_time, mut calibration) = (self.client.now(), self.calibration.lock());
        calibration.take_if(|it| {
            it.local_time
                .plus_millis(saturating::millis(it.measured_at.elapsed()))
                .unix_millis()
                .abs_diff(local_time.unix_millis())
                > CLOCK_JUMP_THRESHOLD_MS
        });
        if calibration.is_none()
            && local_time.unix_millis().abs_diff(self.ledger_time().unix_millis()) <= CLOCK_TOLERANCE_MS
        {
            *calibration =
                Some(ClockCalibration { measured_at: Instant::now(), local_time, ledger_clock_offset_ms: 0 });
        }
        calibration.map(|it| it.ledger_clock_offset_ms)
    }

    fn observe_log_time(&self, time: LogTime) -> LogTime {
        LogTime::from_unix_millis(self.latest_log_time_ms.fetch_max(time.unix_millis(), Ordering::Relaxed)).max(time)
    }

    async fn advance_log_time_if(&self, is_needed: impl Fn() -> bool + Sync) -> Result<(), Problem> {
        if !is_needed() {
            return Ok(());
        }
        let advance = async {
            let _guard = self.advance_lock.lock().await;
            if is_needed() {
                self.observe_log_time(self.client.position(Consistency::Linearizable).await?.log_time);
            }
            if is_needed() { self.force_new_batch().await } else { Ok(()) }
        };
        let reason = "the ledger's time is unavailable: check that a majority of its nodes is running, and retry";
        let result = timeout(LOG_TIME_ADVANCE_TIMEOUT, Box::pin(advance)).await.ok().and_then(Result::ok);
        result.ok_or_else(|| Problem::new(ProblemKind::Unreachable, reason))
    }

    async fn force_new_batch(&self) -> Result<(), EngineError> {
        let context = Context { valid_until: self.ledger_time().plus_millis(1), ..self.client.context().await? };
        let ([one, other], mut transaction) =
            ([(); 2].map(|()| single_use_key(&self.client)), TransactionBuilder::new(context));
        add_marker(&mut transaction, [one.party(), other.party()], 0, vec![marker_reference(&[])]);
        let (signed, sent_at) = (transaction.prepare()?.sign(&one)?.sign(&other)?.finish()?, Instant::now());
        let time = match self.client.submit(&signed).await {
            Outcome::Committed { record, .. } | Outcome::Rejected { record: Some(record), .. } => record.log_time,
            Outcome::Rejected { rejection, .. } => return Err(rejection.into()),
            Outcome::Refused { problem } | Outcome::Unknown { problem, .. } => return Err(problem.into()),
        };
        self.observe_log_time(time);
        // Overestimate the ledger's clock by adding the whole round trip, so that the desk queries the ledger too early
        // rather than too late.
        let (ledger, local_time) = (time.plus_millis(saturating::millis(sent_at.elapsed())), self.client.now());
        let offset_ms = ledger.unix_millis().wrapping_sub(local_time.unix_millis()).cast_signed();
        *self.calibration.lock() =
            Some(ClockCalibration { measured_at: Instant::now(), local_time, ledger_clock_offset_ms: offset_ms });
        Ok(())
    }
}
