//! Determines log time, which is the leader's clock bounded by the median of all members' clocks.
//!
//! A timestamp in the log is final, and log time never decreases. A single clock that is a day ahead would make all
//! transactions expire for a day. Nodes therefore exchange their time, and the leader's timestamps stay within
//! [`DEVIATION_FROM_MEDIAN_MS_MAX`] of the median. The time is appended to every vote and heartbeat response, so a new
//! leader has readings from a majority.
//!
//! With only two known clocks, the wrong clock cannot be identified. The earlier clock is used, because log time that
//! lags can catch up.
//!
//! Against an error that all clocks share, each node ignores a large [`step`] of its own clock for a while. A node that
//! starts with a wrong date cannot notice one. If log time is therefore ahead of the clocks, it advances at half speed
//! until they have caught up, so that transactions and holds still expire.
//!
//! A single voter has no other clock to compare with. It sequences nothing while its clock is more than
//! [`CLOCK_JUMP_MS_MAX`] ahead of log time, unless an operator has confirmed the date.

mod inquiry;
mod step;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures::FutureExt;
use injected_bugs::{InjectedBug, is_injected};
use ledger::{Head, LogTime};
use seams::saturating;
use seams::sync::Mutex;
use seams::{Address, BoxFuture, CallError, Clock, Duplex, Method, Transport};
use sequencer::{NodeId, Status};
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use self::inquiry::CLOCK_STEP_QUERY_PREFIX;
pub use self::step::IgnoredStep;
use self::step::StepGuard;

/// The maximum deviation of log time from the median of all clocks, in milliseconds. Synchronised clocks differ by
/// less.
const DEVIATION_FROM_MEDIAN_MS_MAX: i64 = 1_000;
/// How long a reading of a peer's clock stays valid after it is received.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(60);
/// The longest round trip that gives a usable clock reading. Readings from slower responses are too imprecise and are
/// discarded.
const SAMPLE_ROUND_TRIP_MAX: Duration = Duration::from_secs(2);
/// How far log time may be ahead of the clocks and still simply wait for them, in milliseconds.
const LOG_TIME_LEAD_MS_MAX: u64 = 60_000;
const TIMESTAMP_BYTES: usize = 8;
const DAY_MS: u64 = 86_400_000;
/// The largest jump in log time that a single voter accepts without an operator's confirmation, in milliseconds. The
/// limit exceeds a ledger's usual idle periods.
const CLOCK_JUMP_MS_MAX: u64 = 28 * DAY_MS;

/// The error for a single-voter cluster whose clock has jumped too far ahead of log time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the only voter's clock shows {day}, which is {days_since_last_batch} days after the ledger's last batch, and log time can never \
     move backwards. Correct the clock or, if it is right, start the node with --accept-clock {day}",
    day = format_utc_date(*.unix_millis)
)]
pub struct ClockJump {
    unix_millis: u64,
    days_since_last_batch: u64,
}

/// Formats a Unix time as a UTC date (`YYYY-MM-DD`), which is the format of `--accept-clock`.
#[must_use]
pub fn format_utc_date(unix_millis: u64) -> String {
    // Clamp to the last second of the year 9999, which is the limit of the format.
    let time = UNIX_EPOCH + Duration::from_secs((unix_millis / 1_000).min(253_402_300_799));
    humantime::format_rfc3339_seconds(time).to_string().chars().take_while(|letter| *letter != 'T').collect()
}

/// Formats a time span in whole minutes, for messages.
fn format_span(millis: u64) -> String {
    let minutes = millis.saturating_add(30_000) / 60_000;
    let parts = [(minutes / 1_440, "d"), (minutes / 60 % 24, "h"), (minutes % 60, "min")];
    let parts = parts.iter().filter(|(count, _)| *count > 0).map(|(count, unit)| format!("{count} {unit}"));
    parts.collect::<Vec<_>>().join(" ")
}

/// This node's clock and the latest readings of the other nodes' clocks.
#[derive(Debug)]
pub struct ClusterClocks {
    local_clock: Arc<dyn Clock>,
    newest_head: watch::Receiver<Head>,
    step_guard: Mutex<StepGuard>,
    /// The log time from which log time advances at half speed, while it is ahead of the clocks.
    lead_origin: Mutex<Option<ClockSample>>,
    peer_samples: Mutex<BTreeMap<NodeId, ClockSample>>,
    /// The Raft status, which lists the current members. Unset until the node participates in consensus.
    raft_status: OnceLock<watch::Receiver<Status>>,
    /// Whether this node has already logged the warning that its clock deviates from the other nodes' clocks.
    has_warned_of_skew: AtomicBool,
    /// The last local clock reading that passed the check for clock jumps. Jumps are measured against this reading, so
    /// that a long idle period on a running node is not mistaken for a jump.
    last_accepted_sample: Mutex<Option<ClockSample>>,
    confirmed_date_unix_ms: Option<u64>,
}

/// A reading of a node's wall clock, with the local monotonic time at which it was received.
#[derive(Debug, Clone, Copy)]
struct ClockSample {
    unix_millis: u64,
    received_at: Instant,
}

impl ClockSample {
    fn now(unix_millis: u64) -> Self {
        Self { unix_millis, received_at: Instant::now() }
    }

    /// Estimates the sampled clock's current time. Uses monotonic elapsed time, because this node's wall clock may have
    /// been changed since the sample.
    fn estimate_now_ms(&self) -> i64 {
        saturating::to_i64(self.unix_millis).saturating_add(to_signed_millis(self.received_at.elapsed()))
    }
}

fn to_signed_millis(time: Duration) -> i64 {
    saturating::to_i64(time.as_millis())
}

impl ClusterClocks {
    /// Creates the clock tracker from the local clock, with no readings from peers yet.
    #[must_use]
    pub fn new(local: Arc<dyn Clock>, newest_head: watch::Receiver<Head>) -> Self {
        Self {
            step_guard: Mutex::new(StepGuard::new(local.unix_millis())),
            local_clock: local,
            newest_head,
            lead_origin: Mutex::default(),
            peer_samples: Mutex::default(),
            raft_status: OnceLock::new(),
            has_warned_of_skew: AtomicBool::new(false),
            last_accepted_sample: Mutex::default(),
            confirmed_date_unix_ms: None,
        }
    }

    /// Sets the current date as confirmed by an operator, in Unix milliseconds. A node that starts within one day
    /// of that date trusts its clock.
    #[must_use]
    pub fn with_confirmed_date(self, accepted_day_ms: Option<u64>) -> Self {
        Self { confirmed_date_unix_ms: accepted_day_ms, ..self }
    }

    fn is_confirmed_date(&self, unix_millis: u64) -> bool {
        self.confirmed_date_unix_ms.is_some_and(|day| (day / DAY_MS).abs_diff(unix_millis / DAY_MS) <= 1)
    }

    /// Returns the timestamp for the next log entry. Returns `None` if this node is the only voter and has not applied
    /// its log yet, so the current log time is unknown.
    ///
    /// # Errors
    /// Fails if this node is the only voter and its clock has jumped too far ahead.
    pub fn next_log_time(&self) -> Result<Option<LogTime>, ClockJump> {
        let unix_millis = self.unix_millis();
        let stamp = Some(LogTime::from_unix_millis(unix_millis));
        let head = *self.newest_head.borrow();
        let Some(status) = self.raft_status.get().map(watch::Receiver::borrow) else { return Ok(stamp) };
        if !status.members.voters.keys().eq([&status.id]) {
            return Ok(stamp);
        }
        if status.last_applied.is_none_or(|applied| applied.term != status.term) {
            return Ok(None);
        }
        let mut last_accepted = self.last_accepted_sample.lock();
        let baseline_ms =
            last_accepted.map_or(0, |sample| sample.estimate_now_ms().unsigned_abs()).max(head.log_time.unix_millis());
        let has_jumped = head.batch > 0 && unix_millis.saturating_sub(baseline_ms) > CLOCK_JUMP_MS_MAX;
        if has_jumped && !self.is_confirmed_date(unix_millis) {
            return Err(ClockJump {
                unix_millis,
                days_since_last_batch: (unix_millis - head.log_time.unix_millis()) / DAY_MS,
            });
        }
        *last_accepted = Some(ClockSample::now(unix_millis));
        Ok(stamp)
    }

    /// Returns the step of this node's clock that log time is ignoring, if any.
    pub fn ignored_step(&self) -> Option<IgnoredStep> {
        self.read_local_clock().1
    }

    /// Returns this node's time without any ignored step, and that step.
    fn read_local_clock(&self) -> (u64, Option<IgnoredStep>) {
        let log_time_ms = self.newest_head.borrow().log_time.unix_millis();
        // Read the clock under the lock, so that the guard sees the readings in order.
        let mut guard = self.step_guard.lock();
        let wall_ms = self.local_clock.unix_millis();
        let is_guarded = !is_injected(InjectedBug::SingleClockTrusted) && !is_injected(InjectedBug::ClockStepFollowed);
        let step = guard.check(wall_ms, log_time_ms).filter(|_| is_guarded);
        (step.map_or(wall_ms, |step| step.unstepped_unix_ms), step)
    }

    /// Returns a warning if log time is ahead of this node's clock.
    pub fn log_time_lead_warning(&self) -> Option<String> {
        let lead_ms = self.newest_head.borrow().log_time.unix_millis().saturating_sub(self.local_clock.unix_millis());
        (lead_ms > LOG_TIME_LEAD_MS_MAX).then(|| {
            format!(
                "log time is {} ahead of this node's clock. Correct the clock if it is wrong. Otherwise, log time \
                 advances at half speed until the clocks have caught up, and clients need the endpoints of at least \
                 two nodes to follow it: see docs/runbooks/clocks.md",
                format_span(lead_ms)
            )
        })
    }

    /// Returns the time for the next batch, given the time that the clocks agree on.
    fn advance_if_ahead(&self, clock_ms: u64) -> u64 {
        let log_time_ms = self.newest_head.borrow().log_time.unix_millis();
        let mut origin = self.lead_origin.lock();
        if log_time_ms.saturating_sub(clock_ms) <= LOG_TIME_LEAD_MS_MAX || is_injected(InjectedBug::LogTimeAheadStands)
        {
            *origin = None;
            return clock_ms;
        }
        let advanced =
            |it: &ClockSample| it.unix_millis.saturating_add(saturating::millis(it.received_at.elapsed() / 2));
        // Start again from the last batch if another leader has advanced log time further.
        origin.take_if(|it| advanced(it).saturating_add_signed(DEVIATION_FROM_MEDIAN_MS_MAX) < log_time_ms);
        advanced(origin.get_or_insert_with(|| ClockSample::now(log_time_ms))).max(log_time_ms)
    }

    /// How far this node's clock is ahead of the median, in milliseconds; negative if it is behind.
    pub fn offset_from_median_ms(&self) -> i64 {
        let median_ms = self.median_ms(self.read_local_clock().0);
        saturating::to_i64(self.local_clock.unix_millis()).saturating_sub(median_ms)
    }

    /// Returns the median of this node's time and the recent readings of the other members' times.
    fn median_ms(&self, local_ms: u64) -> i64 {
        let local = saturating::to_i64(local_ms);
        let members = self.raft_status.get().map(|status| Arc::clone(&status.borrow().members));
        let is_member = |node: NodeId| members.as_ref().is_none_or(|members| members.address(node).is_some());
        let peer_samples = self.peer_samples.lock();
        let samples = peer_samples
            .iter()
            .filter(|(node, sample)| is_member(**node) && sample.received_at.elapsed() <= SAMPLE_LIFETIME);
        let samples = samples.map(|(_, sample)| sample.estimate_now_ms());
        let mut clocks: Vec<i64> = samples.chain([local]).collect();
        clocks.sort_unstable();
        clocks.get((clocks.len() - 1) / 2).copied().unwrap_or(local)
    }

    /// Appends this node's time to a response.
    pub(crate) fn append_local_timestamp(&self, response: &Bytes) -> Bytes {
        [response.as_ref(), &self.read_local_clock().0.to_be_bytes()].concat().into()
    }

    /// Strips the peer's appended clock reading from `response`, and records the reading. `sent_at` is the time at
    /// which the call was made.
    fn strip_and_record_peer_time(
        &self,
        from: NodeId,
        sent_at: Instant,
        mut response: Bytes,
    ) -> Result<Bytes, CallError> {
        let time = response.len().checked_sub(TIMESTAMP_BYTES).map(|end| response.split_off(end));
        let time = time.and_then(|time| <[u8; TIMESTAMP_BYTES]>::try_from(time.as_ref()).ok());
        let time = time.ok_or_else(|| CallError::Lost(format!("node {from} did not report its time")))?;
        if sent_at.elapsed() > SAMPLE_ROUND_TRIP_MAX {
            return Ok(response);
        }
        // Assume that the response took half of the round trip.
        let transit_ms = u64::try_from(sent_at.elapsed().as_millis() / 2).unwrap_or_default();
        let unix_millis = u64::from_be_bytes(time).saturating_add(transit_ms);
        let mut peer_samples = self.peer_samples.lock();
        peer_samples.retain(|_, sample| sample.received_at.elapsed() <= SAMPLE_LIFETIME);
        peer_samples.insert(from, ClockSample::now(unix_millis));
        drop(peer_samples);
        Ok(response)
    }

    /// Restricts the median to the clocks of current members, because responses from removed nodes may still arrive.
    pub(crate) fn track_membership(&self, status: watch::Receiver<Status>) {
        self.raft_status.get_or_init(|| status);
    }
}

/// Provides log time, which is this node's clock clamped to within [`DEVIATION_FROM_MEDIAN_MS_MAX`] of the cluster's
/// median.
impl Clock for ClusterClocks {
    fn unix_millis(&self) -> u64 {
        let (local_ms, _) = self.read_local_clock();
        let offset_ms = if is_injected(InjectedBug::SingleClockTrusted) {
            0
        } else {
            saturating::to_i64(local_ms).saturating_sub(self.median_ms(local_ms))
        };
        let excess =
            offset_ms.saturating_sub(offset_ms.clamp(-DEVIATION_FROM_MEDIAN_MS_MAX, DEVIATION_FROM_MEDIAN_MS_MAX));
        let is_wrong = excess != 0;
        if is_wrong && !self.has_warned_of_skew.swap(is_wrong, Ordering::Relaxed) {
            tracing::warn!(
                offset_from_median_ms = offset_ms,
                "this node's clock is wrong: synchronize it with a time server; log time follows the other nodes' clocks"
            );
        } else if !is_wrong {
            self.has_warned_of_skew.store(false, Ordering::Relaxed);
        }
        self.advance_if_ahead(local_ms.saturating_add_signed(excess.saturating_neg()))
    }
}

/// Whether responses to this RPC method have the responder's clock reading appended.
pub(crate) const fn response_includes_time(method: Method) -> bool {
    matches!(method, Method::RaftVote | Method::RaftAppend)
}

/// Wraps a transport and records the time that other nodes append to their responses.
#[derive(Debug)]
pub(crate) struct ClockSamplingTransport {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) clocks: Arc<ClusterClocks>,
}

impl Transport for ClockSamplingTransport {
    fn call(
        &self,
        to: &Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.transport.call(to, method, body, timeout)
    }

    fn call_node(
        &self,
        node: NodeId,
        at: &Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let response = self.transport.call_node(node, at, method, body, timeout);
        if !response_includes_time(method) {
            return response;
        }
        let (clocks, sent_at) = (Arc::clone(&self.clocks), Instant::now());
        async move { clocks.strip_and_record_peer_time(node, sent_at, response.await?) }.boxed()
    }

    fn open(&self, to: &Address, method: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
        self.transport.open(to, method)
    }

    fn open_node(&self, node: NodeId, at: &Address, method: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
        self.transport.open_node(node, at, method)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::sync::atomic::AtomicU64;

    use sequencer::Members;

    use super::*;

    const BASE_TIME_MS: u64 = 1_800_000_000_000;
    const DAY: u64 = 86_400_000;

    #[derive(Debug)]
    struct TestClock(AtomicU64);

    impl Clock for TestClock {
        fn unix_millis(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }
    }

    fn head_at(batch: u64, unix_millis: u64) -> Head {
        let genesis = ledger::commitments::Commitments::genesis(ledger::ClusterId::of_name("venue"), 0);
        Head { batch, log_time: LogTime::from_unix_millis(unix_millis), ..*genesis.head() }
    }

    fn clocks_before_first_batch(local: Arc<dyn Clock>) -> ClusterClocks {
        ClusterClocks::new(local, watch::channel(head_at(0, 0)).1)
    }

    /// Returns log time on a node whose clock shows `local`, after it has received the other nodes' times.
    fn log_time(local: u64, others: &[u64]) -> u64 {
        let clocks = clocks_before_first_batch(Arc::new(TestClock(AtomicU64::new(local))));
        for (node, time) in (1..).zip(others) {
            let other = clocks_before_first_batch(Arc::new(TestClock(AtomicU64::new(*time))));
            let response = other.append_local_timestamp(&Bytes::from_static(b"granted"));
            let response = clocks.strip_and_record_peer_time(node, Instant::now(), response);
            assert_eq!(response.unwrap().as_ref(), b"granted");
        }
        clocks.unix_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn one_wrong_clock_among_three_moves_log_time_by_no_more_than_a_second() {
        assert_eq!(log_time(BASE_TIME_MS, &[]), BASE_TIME_MS, "alone");
        assert_eq!(
            log_time(BASE_TIME_MS, &[BASE_TIME_MS + 400, BASE_TIME_MS + 900]),
            BASE_TIME_MS,
            "clocks differ a little"
        );
        assert_eq!(log_time(BASE_TIME_MS + DAY, &[BASE_TIME_MS, BASE_TIME_MS + 10]), BASE_TIME_MS + 10 + 1_000);
        assert_eq!(log_time(BASE_TIME_MS - DAY, &[BASE_TIME_MS, BASE_TIME_MS + 10]), BASE_TIME_MS - 1_000);
        assert_eq!(log_time(BASE_TIME_MS, &[BASE_TIME_MS + DAY, BASE_TIME_MS]), BASE_TIME_MS);
        assert_eq!(
            log_time(BASE_TIME_MS, &[BASE_TIME_MS - DAY, BASE_TIME_MS, BASE_TIME_MS + DAY, BASE_TIME_MS + DAY]),
            BASE_TIME_MS,
            "two of five"
        );
        assert_eq!(log_time(BASE_TIME_MS + DAY, &[BASE_TIME_MS]), BASE_TIME_MS + 1_000, "the earlier of two");
    }

    #[tokio::test(start_paused = true)]
    async fn clocks_of_former_members_do_not_count() {
        let clocks = clocks_before_first_batch(Arc::new(TestClock(AtomicU64::new(BASE_TIME_MS))));
        for (node, time) in [(1, BASE_TIME_MS), (2, BASE_TIME_MS - DAY), (3, BASE_TIME_MS - DAY)] {
            let sample = clocks_before_first_batch(Arc::new(TestClock(AtomicU64::new(time))))
                .append_local_timestamp(&Bytes::new());
            clocks.strip_and_record_peer_time(node, Instant::now(), sample).unwrap();
        }
        assert_eq!(clocks.unix_millis(), BASE_TIME_MS - DAY + 1_000);
        let members = Members { voters: [(1, Address::new("node-1:1"))].into(), ..Members::default() };
        let status = Status { members: Arc::new(members), ..Status::default() };
        clocks.track_membership(watch::channel(status).1);
        assert_eq!(clocks.unix_millis(), BASE_TIME_MS);
    }

    #[tokio::test(start_paused = true)]
    async fn setting_the_leaders_clock_does_not_move_log_time() {
        let clock = Arc::new(TestClock(AtomicU64::new(BASE_TIME_MS)));
        let local: Arc<dyn Clock> = clock.clone();
        let clocks = clocks_before_first_batch(local);
        for node in [2, 3] {
            let response = clocks.append_local_timestamp(&Bytes::new());
            clocks.strip_and_record_peer_time(node, Instant::now(), response).unwrap();
        }
        tokio::time::advance(Duration::from_secs(5)).await;
        clock.0.store(BASE_TIME_MS + 600_000, Ordering::Relaxed);
        assert_eq!(clocks.unix_millis(), BASE_TIME_MS + 5_000 + 1_000);
        // Once the peers' readings expire, the node falls back on its own clock.
        tokio::time::advance(SAMPLE_LIFETIME).await;
        assert_eq!(clocks.unix_millis(), BASE_TIME_MS + 600_000);
    }

    #[tokio::test(start_paused = true)]
    async fn log_time_that_is_ahead_of_the_clocks_advances_at_half_speed_until_they_catch_up() {
        let clock = Arc::new(TestClock(AtomicU64::new(BASE_TIME_MS)));
        let heads = watch::Sender::new(head_at(7, BASE_TIME_MS + 600_000));
        let clocks = ClusterClocks::new(clock.clone(), heads.subscribe());
        let warning = clocks.log_time_lead_warning().unwrap();
        assert!(warning.starts_with("log time is 10 min ahead"), "{warning}");
        let mut leads = Vec::new();
        for _ in 0..6 {
            heads.send_replace(head_at(7, clocks.unix_millis()));
            leads.push((clocks.unix_millis() - clock.unix_millis()) / 1_000);
            tokio::time::advance(Duration::from_secs(240)).await;
            clock.0.fetch_add(240_000, Ordering::Relaxed);
        }
        assert_eq!((leads, clocks.log_time_lead_warning()), (vec![600, 480, 360, 240, 0, 0], None));
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_voter_accepts_a_clock_jump_only_to_the_date_that_an_operator_confirms() {
        let clocks_with_voters = |voters: &[NodeId], applied_term, accepted_day_ms, now| {
            let clock = Arc::new(TestClock(AtomicU64::new(now)));
            let heads = watch::channel(head_at(7, BASE_TIME_MS)).1;
            let clocks = ClusterClocks::new(clock.clone(), heads).with_confirmed_date(accepted_day_ms);
            let voters = voters.iter().map(|node| (*node, Address::new("a:1"))).collect();
            let members = Arc::new(Members { voters, ..Members::default() });
            let applied = Some(sequencer::EntryId { term: applied_term, node: 1, index: 9 });
            clocks.track_membership(
                watch::channel(Status { id: 1, term: 2, members, last_applied: applied, ..Status::default() }).1,
            );
            (clocks, clock)
        };
        let stamp = |voters, term, accepted, days| {
            clocks_with_voters(voters, term, accepted, BASE_TIME_MS + days * DAY).0.next_log_time()
        };
        let after = |days| Ok(Some(LogTime::from_unix_millis(BASE_TIME_MS + days * DAY)));
        assert_eq!(stamp(&[1], 2, None, 28), after(28));
        let leap = stamp(&[1], 2, None, 400).unwrap_err().to_string();
        assert!(leap.contains("400 days") && leap.ends_with("--accept-clock 2028-02-19"), "{leap}");
        assert_eq!(stamp(&[1], 2, Some(BASE_TIME_MS + 399 * DAY), 400), after(400));
        assert!(
            stamp(&[1], 2, Some(BASE_TIME_MS + 40 * DAY), 400).is_err(),
            "an earlier confirmation covers no later leap"
        );
        assert_eq!(stamp(&[1], 1, None, 400), Ok(None), "its log is not applied yet");
        assert_eq!(stamp(&[1, 2, 3], 2, None, 400), after(400), "the others' clocks decide");

        let (clocks, clock) = clocks_with_voters(&[1], 2, None, BASE_TIME_MS);
        assert_eq!(clocks.next_log_time(), after(0));
        tokio::time::advance(Duration::from_millis(60 * DAY)).await;
        clock.0.store(BASE_TIME_MS + 60 * DAY, Ordering::Relaxed);
        assert_eq!(clocks.next_log_time(), after(60), "the ledger was idle while the node ran");
        clock.0.store(BASE_TIME_MS + 460 * DAY, Ordering::Relaxed);
        assert_eq!(clocks.next_log_time(), after(60), "the step is ignored at first");
        tokio::time::advance(step::STEP_HOLD_PERIOD).await;
        assert!(clocks.next_log_time().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_without_a_time_is_refused() {
        let clocks = clocks_before_first_batch(Arc::new(TestClock(AtomicU64::new(BASE_TIME_MS))));
        assert!(clocks.strip_and_record_peer_time(2, Instant::now(), Bytes::from_static(b"short")).is_err());
    }
}
