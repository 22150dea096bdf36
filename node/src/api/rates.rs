//! Optional per-client rate limits on submissions.
//!
//! A client is identified across all its connections by its certificate's subject, or by its address if it has no
//! certificate. Its allowance refills evenly up to the burst size (the generic cell rate algorithm). When the allowance
//! is exhausted, a single request is refused with a retry delay, and a stream is read more slowly.
//!
//! The allowance is charged once per fair queue slot, in pieces of one transaction or 4 KiB. This costs one lookup for
//! up to 64 transactions, and none if no limit is set.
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

/// The shortest retry time, because responses give it in whole milliseconds.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(1);
/// A rate-limited client is logged at most once in this time.
const LOG_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// The interval between evictions of idle clients. Each client uses about a hundred bytes, and needs a connection to be
/// added.
const EVICTION_INTERVAL: Duration = Duration::from_secs(10);
/// Length of the IPv6 prefix that identifies a site. Its owner chooses the remaining bits (RFC 4291, section 2.5.4).
const IPV6_PREFIX_BITS: u32 = 64;

/// The identity of a client for rate limiting.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum RateLimitKey {
    /// The subject of the client's certificate.
    Certificate(Arc<str>),
    /// The client's address, if it has no certificate.
    Address(IpAddr),
}

impl RateLimitKey {
    /// Identifies the client from a request's extensions.
    #[must_use]
    pub fn of(extensions: &Extensions) -> Option<Self> {
        extensions.get().map(Self::calling)
    }

    /// The client at the other end of a connection.
    #[must_use]
    pub fn calling(caller: &Caller) -> Self {
        caller.peer.subject().map_or_else(|| Self::Address(site(caller.address)), Self::Certificate)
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

/// Reduces an IPv6 address to its site's prefix, because a client that has one of a site's addresses can use them all.
fn site(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() >> IPV6_PREFIX_BITS << IPV6_PREFIX_BITS))
        }
        address @ IpAddr::V4(_) => address,
    }
}

/// How a client is identified: the only thing that metrics report about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientKind {
    Certificate,
    Address,
}

/// Counters by how the client is identified.
#[derive(Debug, Default)]
struct CountersByClientKind {
    certificate: Counter,
    address: Counter,
}

impl CountersByClientKind {
    const fn of(&self, kind: ClientKind) -> &Counter {
        match kind {
            ClientKind::Certificate => &self.certificate,
            ClientKind::Address => &self.address,
        }
    }

    fn named(&self) -> [(&'static str, u64); 2] {
        [("certificate", self.certificate.get()), ("address", self.address.get())]
    }
}

/// The rate limiter's metrics since the node started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RateMetrics {
    /// Clients whose allowance is not full.
    pub(crate) clients: usize,
    /// Refused submissions, by how the client is identified.
    pub(crate) refused: [(&'static str, u64); 2],
    /// The number of times that a stream was delayed, by how the client is identified.
    pub(crate) delayed: [(&'static str, u64); 2],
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

/// The rate limits of clients. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct ClientRateLimiter {
    limits: Option<Arc<RateLimits>>,
    counts: Arc<RateCounters>,
}

#[derive(Debug)]
struct RateLimits {
    rate: ClientRate,
    clock: TokioClock,
    allowances: Limiter,
    /// Limits how often each client is logged.
    logged: Limiter,
}

#[derive(Debug, Default)]
struct RateCounters {
    refused: CountersByClientKind,
    delayed: CountersByClientKind,
}

impl ClientRateLimiter {
    /// Creates the rate limiter. If `rate` is `None`, clients are not limited.
    pub(super) fn new(rate: Option<ClientRate>) -> Self {
        Self { limits: rate.map(|rate| Arc::new(RateLimits::new(rate))), counts: Arc::default() }
    }

    /// Takes `pieces` from a client's allowance. Submissions from within the process have no client and no limit.
    ///
    /// # Errors
    /// Fails if the remaining allowance is insufficient. The error includes the retry delay.
    pub(super) fn take(&self, client: Option<&RateLimitKey>, pieces: u32) -> Result<(), Problem> {
        let (Some(limits), Some(client)) = (&self.limits, client) else { return Ok(()) };
        limits.take(client, pieces).map_err(|pause| limits.problem(client, pause))
    }

    /// Takes `pieces` for a stream, which waits for its allowance until the deadline.
    ///
    /// # Errors
    /// If the allowance does not refill in time.
    pub(super) fn wait(
        &self,
        client: Option<&RateLimitKey>,
        pieces: u32,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), Problem>> + Send + use<> {
        let held = self.limits.clone().zip(client.cloned());
        let counts = Arc::clone(&self.counts);
        async move {
            let Some((limits, client)) = held else { return Ok(()) };
            let mut is_first = true;
            // another stream of the same client may take the refilled allowance first
            while let Err(pause) = limits.take(&client, pieces) {
                let until = Instant::now() + pause;
                if until > deadline {
                    return Err(limits.problem(&client, pause));
                }
                if is_first {
                    limits.log(&client);
                    counts.delayed.of(client.kind()).add(1);
                }
                is_first = false;
                sleep_until(until).await;
            }
            Ok(())
        }
    }

    /// Counts refused submissions.
    pub(super) fn count_refused(&self, client: Option<&RateLimitKey>, submissions: u64) {
        if let Some(client) = client {
            self.counts.refused.of(client.kind()).add(submissions);
        }
    }

    pub(super) fn metrics(&self) -> RateMetrics {
        RateMetrics {
            clients: self.limits.as_ref().map_or(0, |limits| limits.allowances.len()),
            refused: self.counts.refused.named(),
            delayed: self.counts.delayed.named(),
        }
    }

    /// Periodically removes clients whose allowance is full again; never returns.
    pub(super) async fn evict_idle_clients(self) {
        let Some(limits) = self.limits else { return };
        loop {
            sleep(EVICTION_INTERVAL).await;
            for limiter in [&limits.allowances, &limits.logged] {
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
        let logging = Quota::with_period(LOG_INTERVAL_MIN).expect("the interval is not zero");
        Self {
            rate,
            allowances: RateLimiter::dashmap_with_clock(allowance, clock.clone()),
            logged: RateLimiter::dashmap_with_clock(logging, clock.clone()),
            clock,
        }
    }

    /// Consumes `pieces` of the allowance, or returns the time to wait. A request larger than the burst size consumes
    /// one full burst.
    fn take(&self, client: &RateLimitKey, pieces: u32) -> Result<(), Duration> {
        let pieces = NonZeroU32::new(pieces).unwrap_or(NonZeroU32::MIN).min(self.rate.burst_max);
        let taken = self.allowances.check_key_n(client, pieces).expect("the request is capped at the burst size");
        taken.map_err(|until| until.wait_time_from(self.clock.now()).max(RETRY_DELAY_MIN))
    }

    fn problem(&self, client: &RateLimitKey, pause: Duration) -> Problem {
        self.log(client);
        let ClientRate { per_second_max, burst_max } = self.rate;
        let message =
            format!("a client may submit {per_second_max} transactions per second, in bursts of up to {burst_max}");
        Problem::new(ProblemKind::RateLimited, message).after(pause)
    }

    fn log(&self, client: &RateLimitKey) {
        if self.logged.check_key(client).is_ok() {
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

    fn rates(per_second: u32, burst: u32) -> ClientRateLimiter {
        let number = |count| NonZeroU32::new(count).unwrap();
        ClientRateLimiter::new(Some(ClientRate { per_second_max: number(per_second), burst_max: number(burst) }))
    }

    fn desk(name: &str) -> RateLimitKey {
        RateLimitKey::Certificate(name.into())
    }

    fn at(address: &str) -> RateLimitKey {
        RateLimitKey::Address(site(address.parse().unwrap()))
    }

    #[tokio::test(start_paused = true)]
    async fn each_client_has_its_own_burst_and_rate() {
        let rates = rates(10, 64);
        let (one, other) = (desk("one"), desk("other"));
        for _ in 0..4 {
            rates.take(Some(&one), 16).unwrap();
        }
        let refused = rates.take(Some(&one), 16).unwrap_err();
        assert_eq!((refused.kind, refused.retry_after), (ProblemKind::RateLimited, Some(Duration::from_millis(1_600))));
        rates.take(Some(&other), 64).unwrap();
        // The refusal consumed nothing, so waiting for the suggested retry delay is enough.
        advance(Duration::from_millis(1_599)).await;
        assert_eq!(rates.take(Some(&one), 16).unwrap_err().retry_after, Some(RETRY_DELAY_MIN));
        advance(RETRY_DELAY_MIN).await;
        rates.take(Some(&one), 16).unwrap();
        rates.take(Some(&one), 1).unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_larger_than_the_burst_takes_the_whole_burst() {
        let rates = rates(10, 64);
        let client = at("192.0.2.7");
        rates.take(Some(&client), 768).unwrap();
        let refused = rates.take(Some(&client), 768).unwrap_err();
        assert_eq!(refused.retry_after, Some(Duration::from_millis(6_400)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_waits_for_its_allowance_unless_the_deadline_is_too_near() {
        let rates = rates(10, 64);
        let client = desk("one");
        let soon = Instant::now() + Duration::from_secs(10);
        rates.wait(Some(&client), 64, soon).now_or_never().unwrap().unwrap();
        let started = Instant::now();
        rates.wait(Some(&client), 20, soon).await.unwrap();
        assert_eq!(started.elapsed(), Duration::from_secs(2));
        let refused = rates.wait(Some(&client), 64, Instant::now() + Duration::from_secs(6)).await.unwrap_err();
        assert_eq!((refused.kind, refused.retry_after), (ProblemKind::RateLimited, Some(Duration::from_millis(6_400))));
        assert_eq!(started.elapsed(), Duration::from_secs(2), "it is refused at once");
        assert_eq!(rates.metrics().delayed, [("certificate", 1), ("address", 0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn streams_of_one_client_share_its_rate() {
        let rates = rates(10, 10);
        let client = desk("one");
        let later = Instant::now() + Duration::from_secs(100);
        rates.take(Some(&client), 10).unwrap();
        let started = Instant::now();
        let waits = (0..3).map(|_| rates.wait(Some(&client), 10, later));
        let ended = futures::future::join_all(waits).await;
        assert!(ended.iter().all(Result::is_ok));
        assert!(started.elapsed() >= Duration::from_secs(3), "{:?}", started.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn no_limit_applies_without_a_rate_or_within_the_process() {
        let (free, bound) = (ClientRateLimiter::new(None), rates(1, 1));
        for _ in 0..1_000 {
            free.take(Some(&desk("one")), 768).unwrap();
            bound.take(None, 768).unwrap();
        }
        assert_eq!((free.metrics().clients, bound.metrics().clients), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn addresses_of_one_site_are_one_client() {
        let rates = rates(1, 1);
        rates.take(Some(&at("2001:db8:0:1::1")), 1).unwrap();
        rates.take(Some(&at("2001:db8:0:1:ffff::2")), 1).unwrap_err();
        rates.take(Some(&at("2001:db8:0:2::1")), 1).unwrap();
        rates.take(Some(&at("192.0.2.7")), 1).unwrap();
        rates.take(Some(&at("::ffff:192.0.2.7")), 1).unwrap_err();
        rates.take(Some(&at("192.0.2.8")), 1).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn only_clients_with_a_full_allowance_are_evicted() {
        let rates = rates(10, 600);
        let (quiet, busy) = (desk("quiet"), desk("busy"));
        rates.take(Some(&quiet), 10).unwrap();
        rates.take(Some(&busy), 600).unwrap();
        let evicting = tokio::spawn(rates.clone().evict_idle_clients());
        tokio::time::sleep(EVICTION_INTERVAL + RETRY_DELAY_MIN).await;
        assert_eq!(rates.metrics().clients, 1);
        rates.take(Some(&busy), 600).unwrap_err();
        evicting.abort();
    }
}
