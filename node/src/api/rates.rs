//! Optional per-client rate limits on submissions.
//!
//! A client is identified across all its connections by its certificate's subject, or by its address if it has no
//! certificate. Its allowance refills evenly up to the burst size (the generic cell rate algorithm). When the allowance
//! is exhausted, a single request is refused with a retry delay, and a stream is read more slowly.
//!
//! The allowance is measured in pieces, where a piece is one transaction or 4 KiB. It is charged once for each part of
//! a request that the fair queue admits. This costs one lookup for up to 64 transactions, and none if no limit is set.
//!
//! Invariants: no client uses another client's allowance. A refused request consumes nothing. A client whose allowance
//! is full is evicted from memory.
//!
//! There are deliberately no limits on reads and no cluster-wide allowance. Each node counts only the submissions that
//! it receives.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use governor::clock::Clock;
use governor::middleware::NoOpMiddleware;
use governor::state::keyed::DashMapStateStore;
use governor::{Quota, RateLimiter};
use proto::{Problem, ProblemKind};
use seams::meters::Counter;
use service::connections::Caller;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Extensions;

use crate::gateway::ClientRate;

/// The minimum retry delay suggested to clients. Responses express the delay in whole milliseconds.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);
/// The minimum interval between log messages about the same rate-limited client.
const LOG_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// The interval between evictions of idle clients. Memory grows slowly in between, because each new client needs a
/// connection and uses about a hundred bytes.
const EVICTION_INTERVAL: Duration = Duration::from_secs(10);
/// Length of the IPv6 prefix that identifies a site. Its owner chooses the remaining bits (RFC 4291, section 2.5.4).
const IPV6_PREFIX_BITS: u32 = 64;

/// The identity of a client for rate limiting and fair queueing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RateLimitKey {
    /// The subject of the client's certificate.
    Certificate(Arc<str>),
    /// The client's address, if it has no certificate.
    Address(IpAddr),
}

impl RateLimitKey {
    /// Identifies the client from a request's extensions.
    #[must_use]
    pub fn from_extensions(extensions: &Extensions) -> Option<Self> {
        extensions.get().map(Self::from_caller)
    }

    /// Identifies a caller by its certificate's subject, or by its address if it has no certificate.
    #[must_use]
    pub fn from_caller(caller: &Caller) -> Self {
        caller
            .tls_identity
            .subject()
            .map_or_else(|| Self::Address(truncate_to_network_prefix(caller.address)), Self::Certificate)
    }

    const fn kind(&self) -> ClientKind {
        match self {
            Self::Certificate(_) => ClientKind::Certificate,
            Self::Address(_) => ClientKind::Address,
        }
    }
}

impl fmt::Display for RateLimitKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Certificate(subject) => write!(formatter, "certificate {subject:?}"),
            Self::Address(address) => write!(formatter, "address {address}"),
        }
    }
}

/// Reduces an IPv6 address to its /64 prefix, because a client can use any address within its prefix.
fn truncate_to_network_prefix(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() >> IPV6_PREFIX_BITS << IPV6_PREFIX_BITS))
        }
        address @ IpAddr::V4(_) => address,
    }
}

/// Whether a client is identified by certificate or by address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientKind {
    Certificate,
    Address,
}

/// Separate counters for clients identified by certificate and by address.
#[derive(Debug, Default)]
struct CountersByClientKind {
    certificate: Counter,
    address: Counter,
}

impl CountersByClientKind {
    const fn counter(&self, kind: ClientKind) -> &Counter {
        match kind {
            ClientKind::Certificate => &self.certificate,
            ClientKind::Address => &self.address,
        }
    }

    fn labelled_values(&self) -> [(&'static str, u64); 2] {
        [("certificate", self.certificate.get()), ("address", self.address.get())]
    }
}

/// The rate limiter's metrics since the node started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RateLimitMetrics {
    /// The number of tracked clients, which have recently used part of their rate allowance.
    pub(crate) tracked_client_count: usize,
    /// The number of refused submissions, by client kind (certificate or address).
    pub(crate) refusal_counts: [(&'static str, u64); 2],
    /// The number of times that a stream was throttled, by client kind (certificate or address).
    pub(crate) delay_counts: [(&'static str, u64); 2],
}

/// Tokio's clock, which tests and simulations can pause.
#[derive(Debug, Clone)]
struct TokioClock(Instant);

impl Clock for TokioClock {
    type Instant = Duration;

    fn now(&self) -> Duration {
        self.0.elapsed()
    }
}

type Limiter = RateLimiter<RateLimitKey, DashMapStateStore<RateLimitKey>, TokioClock, NoOpMiddleware<Duration>>;

/// Enforces each client's submission rate limit. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub(super) struct ClientRateLimiter {
    limits: Option<Arc<RateLimits>>,
    counters: Arc<RateLimitCounters>,
}

#[derive(Debug)]
struct RateLimits {
    rate: ClientRate,
    clock: TokioClock,
    submission_limiter: Limiter,
    /// Limits how often each client is logged.
    log_message_limiter: Limiter,
}

#[derive(Debug, Default)]
struct RateLimitCounters {
    refusals: CountersByClientKind,
    delays: CountersByClientKind,
}

impl ClientRateLimiter {
    /// Creates the rate limiter. If `rate` is `None`, clients are not limited.
    pub(super) fn new(rate: Option<ClientRate>) -> Self {
        Self { limits: rate.map(|rate| Arc::new(RateLimits::new(rate))), counters: Arc::default() }
    }

    /// Deducts `permit_count` (units of one transaction or 4 KiB) from a client's rate allowance. In-process
    /// submissions have no `client` and are not limited.
    ///
    /// # Errors
    /// Fails if the remaining allowance is insufficient. The error includes the retry delay.
    pub(super) fn try_consume(&self, client: Option<&RateLimitKey>, permit_count: u32) -> Result<(), Problem> {
        let (Some(limits), Some(client)) = (&self.limits, client) else { return Ok(()) };
        limits.try_consume(client, permit_count).map_err(|delay| limits.rate_limited_problem(client, delay))
    }

    /// Deducts `pieces` (units of one transaction or 4 KiB) from a streaming client's rate allowance, waiting until
    /// `deadline` for it to refill.
    ///
    /// # Errors
    /// Fails if the allowance does not refill in time.
    pub(super) fn consume_or_wait(
        &self,
        client: Option<&RateLimitKey>,
        pieces: u32,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), Problem>> + Send + use<> {
        let limited_client = self.limits.clone().zip(client.cloned());
        let counts = Arc::clone(&self.counters);
        async move {
            let Some((limits, client)) = limited_client else { return Ok(()) };
            let mut is_first = true;
            // Retry in a loop, because another stream of the same client may take the refilled allowance first.
            while let Err(delay) = limits.try_consume(&client, pieces) {
                let retry_at = Instant::now() + delay;
                if retry_at > deadline {
                    return Err(limits.rate_limited_problem(&client, delay));
                }
                if is_first {
                    limits.log_limited_client(&client);
                    counts.delays.counter(client.kind()).add(1);
                }
                is_first = false;
                sleep_until(retry_at).await;
            }
            Ok(())
        }
    }

    /// Counts refused submissions.
    pub(super) fn record_refused_submissions(&self, client: Option<&RateLimitKey>, submissions: u64) {
        if let Some(client) = client {
            self.counters.refusals.counter(client.kind()).add(submissions);
        }
    }

    pub(super) fn metrics(&self) -> RateLimitMetrics {
        RateLimitMetrics {
            tracked_client_count: self.limits.as_ref().map_or(0, |limits| limits.submission_limiter.len()),
            refusal_counts: self.counters.refusals.labelled_values(),
            delay_counts: self.counters.delays.labelled_values(),
        }
    }

    /// Periodically removes clients whose allowance is full again; never returns.
    pub(super) async fn evict_idle_clients(self) {
        let Some(limits) = self.limits else { return };
        loop {
            sleep(EVICTION_INTERVAL).await;
            for limiter in [&limits.submission_limiter, &limits.log_message_limiter] {
                limiter.retain_recent();
                limiter.shrink_to_fit();
            }
        }
    }
}

impl RateLimits {
    fn new(rate: ClientRate) -> Self {
        let clock = TokioClock(Instant::now());
        let allowance = Quota::per_second(rate.per_second_max).allow_burst(rate.burst_max);
        let log_quota = Quota::with_period(LOG_INTERVAL_MIN).expect("the interval is not zero");
        Self {
            rate,
            submission_limiter: RateLimiter::dashmap_with_clock(allowance, clock.clone()),
            log_message_limiter: RateLimiter::dashmap_with_clock(log_quota, clock.clone()),
            clock,
        }
    }

    /// Deducts `permit_count` (units of one transaction or 4 KiB) from the client's rate allowance, or returns the time
    /// to wait. A request larger than the burst size consumes one full burst.
    fn try_consume(&self, client: &RateLimitKey, permit_count: u32) -> Result<(), Duration> {
        let permit_count = NonZeroU32::new(permit_count).unwrap_or(NonZeroU32::MIN).min(self.rate.burst_max);
        let check_result =
            self.submission_limiter.check_key_n(client, permit_count).expect("the request is capped at the burst size");
        check_result.map_err(|until| until.wait_time_from(self.clock.now()).max(RETRY_DELAY_MIN))
    }

    fn rate_limited_problem(&self, client: &RateLimitKey, delay: Duration) -> Problem {
        self.log_limited_client(client);
        let ClientRate { per_second_max, burst_max } = self.rate;
        let message =
            format!("a client may submit {per_second_max} transactions per second, in bursts of up to {burst_max}");
        Problem::new(ProblemKind::RateLimited, message).after(delay)
    }

    fn log_limited_client(&self, client: &RateLimitKey) {
        if self.log_message_limiter.check_key(client).is_ok() {
            let ClientRate { per_second_max, burst_max } = self.rate;
            tracing::info!(%client, per_second_max, burst_max, "a client exceeds its rate limit and is throttled or refused");
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use futures::FutureExt;
    use tokio::time::advance;

    use super::*;

    fn rate_limiter(per_second: u32, burst: u32) -> ClientRateLimiter {
        let number = |count| NonZeroU32::new(count).unwrap();
        ClientRateLimiter::new(Some(ClientRate { per_second_max: number(per_second), burst_max: number(burst) }))
    }

    fn certificate_client(name: &str) -> RateLimitKey {
        RateLimitKey::Certificate(name.into())
    }

    fn address_client(address: &str) -> RateLimitKey {
        RateLimitKey::Address(truncate_to_network_prefix(address.parse().unwrap()))
    }

    #[tokio::test(start_paused = true)]
    async fn each_client_has_its_own_burst_and_rate() {
        let rates = rate_limiter(10, 64);
        let (one, other) = (certificate_client("one"), certificate_client("other"));
        for _ in 0..4 {
            rates.try_consume(Some(&one), 16).unwrap();
        }
        let refused = rates.try_consume(Some(&one), 16).unwrap_err();
        assert_eq!((refused.kind, refused.retry_after), (ProblemKind::RateLimited, Some(Duration::from_millis(1_600))));
        rates.try_consume(Some(&other), 64).unwrap();
        // The refusal consumed nothing, so waiting for the suggested retry delay is enough.
        advance(Duration::from_millis(1_599)).await;
        assert_eq!(rates.try_consume(Some(&one), 16).unwrap_err().retry_after, Some(RETRY_DELAY_MIN));
        advance(RETRY_DELAY_MIN).await;
        rates.try_consume(Some(&one), 16).unwrap();
        rates.try_consume(Some(&one), 1).unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_larger_than_the_burst_takes_the_whole_burst() {
        let rates = rate_limiter(10, 64);
        let client = address_client("192.0.2.7");
        rates.try_consume(Some(&client), 768).unwrap();
        let refused = rates.try_consume(Some(&client), 768).unwrap_err();
        assert_eq!(refused.retry_after, Some(Duration::from_millis(6_400)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_waits_for_its_allowance_unless_the_deadline_is_too_near() {
        let rates = rate_limiter(10, 64);
        let client = certificate_client("one");
        let deadline = Instant::now() + Duration::from_secs(10);
        rates.consume_or_wait(Some(&client), 64, deadline).now_or_never().unwrap().unwrap();
        let started = Instant::now();
        rates.consume_or_wait(Some(&client), 20, deadline).await.unwrap();
        assert_eq!(started.elapsed(), Duration::from_secs(2));
        let refused =
            rates.consume_or_wait(Some(&client), 64, Instant::now() + Duration::from_secs(6)).await.unwrap_err();
        assert_eq!((refused.kind, refused.retry_after), (ProblemKind::RateLimited, Some(Duration::from_millis(6_400))));
        assert_eq!(started.elapsed(), Duration::from_secs(2), "it is refused at once");
        assert_eq!(rates.metrics().delay_counts, [("certificate", 1), ("address", 0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn streams_of_one_client_share_its_rate() {
        let rates = rate_limiter(10, 10);
        let client = certificate_client("one");
        let deadline = Instant::now() + Duration::from_secs(100);
        rates.try_consume(Some(&client), 10).unwrap();
        let started = Instant::now();
        let waits = (0..3).map(|_| rates.consume_or_wait(Some(&client), 10, deadline));
        let results = futures::future::join_all(waits).await;
        assert!(results.iter().all(Result::is_ok));
        assert!(started.elapsed() >= Duration::from_secs(3), "{:?}", started.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn no_limit_applies_if_none_is_configured_or_the_caller_is_in_process() {
        let (unlimited, limited) = (ClientRateLimiter::new(None), rate_limiter(1, 1));
        for _ in 0..1_000 {
            unlimited.try_consume(Some(&certificate_client("one")), 768).unwrap();
            limited.try_consume(None, 768).unwrap();
        }
        assert_eq!((unlimited.metrics().tracked_client_count, limited.metrics().tracked_client_count), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn addresses_with_the_same_ipv6_prefix_share_a_limit() {
        let rates = rate_limiter(1, 1);
        rates.try_consume(Some(&address_client("2001:db8:0:1::1")), 1).unwrap();
        rates.try_consume(Some(&address_client("2001:db8:0:1:ffff::2")), 1).unwrap_err();
        rates.try_consume(Some(&address_client("2001:db8:0:2::1")), 1).unwrap();
        rates.try_consume(Some(&address_client("192.0.2.7")), 1).unwrap();
        rates.try_consume(Some(&address_client("::ffff:192.0.2.7")), 1).unwrap_err();
        rates.try_consume(Some(&address_client("192.0.2.8")), 1).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn only_clients_with_a_full_allowance_are_evicted() {
        let rates = rate_limiter(10, 600);
        let (quiet, busy) = (certificate_client("quiet"), certificate_client("busy"));
        rates.try_consume(Some(&quiet), 10).unwrap();
        rates.try_consume(Some(&busy), 600).unwrap();
        let evicting = tokio::spawn(rates.clone().evict_idle_clients());
        tokio::time::sleep(EVICTION_INTERVAL + RETRY_DELAY_MIN).await;
        assert_eq!(rates.metrics().tracked_client_count, 1);
        rates.try_consume(Some(&busy), 600).unwrap_err();
        evicting.abort();
    }
}
