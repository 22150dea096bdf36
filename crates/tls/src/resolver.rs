//! Host name lookups, shared by all connections of the process.
//!
//! Lookups use the system resolver, so that `/etc/hosts`, NSS modules and search domains apply. That call blocks and
//! cannot be cancelled. It therefore runs on a detached thread: tokio's blocking pool would delay the exit of the
//! process.
//!
//! Invariants:
//! 1. A name has at most one pending lookup, which continues when its callers give up.
//! 2. Only a successful lookup replaces a name's addresses.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use seams::sync::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tonic::codegen::http::Uri;

/// The maximum number of DNS lookup threads. The limit exceeds the number of members and validators in a large cluster.
const LOOKUP_THREADS_MAX: usize = 128;
/// The capacity of the host name cache. When the cache is full, the unused name with the oldest lookup is evicted.
const CACHED_HOSTS_MAX: usize = 1_024;
/// How long a DNS lookup result is reused, so that retries do not flood the name server.
const LOOKUP_RESULT_TTL: Duration = Duration::from_millis(100);
/// The pause before a failed DNS lookup is retried, while a connection still uses one of the host's old addresses.
const FAILED_LOOKUP_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a lookup may take before the previous addresses are used (the Resolution Delay of RFC 8305).
const CACHED_ADDRESS_FALLBACK_DELAY: Duration = Duration::from_millis(50);
/// A DNS lookup that takes at least this long is reported as slow. Equals the shortest timeout that `resolv.conf`
/// allows.
const SLOW_LOOKUP_THRESHOLD: Duration = Duration::from_secs(1);
/// How long a slow or failed DNS lookup appears in diagnostics, unless a newer lookup replaces it.
const LOOKUP_PROBLEM_RETENTION: Duration = Duration::from_secs(60);
/// The maximum time that is added to a timeout to allow for a host's first DNS lookup. By default, glibc tries three
/// name servers twice, for 5 s each.
const FIRST_LOOKUP_TIME_MAX: Duration = Duration::from_secs(30);

static HOST_CACHE: Mutex<BTreeMap<String, Arc<HostResolver>>> = Mutex::new(BTreeMap::new());
/// The id of the process that filled [`HOST_CACHE`].
static HOST_CACHE_OWNER_PID: AtomicU32 = AtomicU32::new(0);
static THREAD_PERMITS: Semaphore = Semaphore::const_new(LOOKUP_THREADS_MAX);

/// Resolves a host to its IP addresses, for libraries that open their own connections. Returns the last known addresses
/// if the DNS lookup is slow or fails.
///
/// # Errors
/// Fails if this lookup fails and no earlier lookup of the host has succeeded.
pub async fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
    let name = HostResolver::get_or_insert(host);
    Ok(name.resolve().await?.iter().map(SocketAddr::ip).collect())
}

/// Looks up the host of an address (`host:port` or a URI), so that later connections need not wait.
pub async fn prefetch(address: &str) {
    if let Some(host) = host_of(address) {
        // Ignore a failure, because a later connection attempt reports it.
        drop(resolve(&host).await);
    }
}

/// Returns how much time the first DNS lookup of the host in `address` took up during the last `recent_period`. Does
/// not start a lookup.
#[must_use]
pub fn time_spent_in_first_lookup(address: &str, recent_period: Duration) -> Duration {
    cached_host(address).map_or(Duration::ZERO, |name| name.state.borrow().time_spent_in_first_lookup(recent_period))
}

/// Runs `future` with a [`timeout`] that excludes the time spent on the first DNS lookup of the host in `address`. Does
/// not start a lookup.
///
/// # Errors
/// Fails if the timeout expires.
pub async fn timeout_excluding_lookup<F: Future>(
    address: &str,
    limit: Duration,
    future: F,
) -> Result<F::Output, Elapsed> {
    let (mut future, mut remaining) = (Box::pin(future), limit);
    loop {
        let result = timeout(remaining, &mut future).await;
        remaining = if result.is_ok() { Duration::ZERO } else { time_spent_in_first_lookup(address, remaining) };
        if remaining.is_zero() {
            return result;
        }
    }
}

/// Appends a description of the host's slow or failed DNS lookup, if there was one, to the error message `reason`.
#[must_use]
pub fn with_lookup_problem(address: &str, reason: &str) -> String {
    let problem = cached_host(address).and_then(|name| name.describe_problem());
    problem.map_or_else(|| reason.to_owned(), |problem| format!("{reason} ({problem})"))
}

/// Describes the recent lookups that were slow, or that failed for a name which had resolved before.
#[must_use]
pub fn lookup_problems() -> Vec<String> {
    lock_host_cache().values().filter_map(|name| name.describe_problem()).collect()
}

fn lock_host_cache() -> MutexGuard<'static, BTreeMap<String, Arc<HostResolver>>> {
    let mut names = HOST_CACHE.lock();
    let process = std::process::id();
    if HOST_CACHE_OWNER_PID.swap(process, Ordering::Relaxed) != process {
        // Discard the cache after a fork. The child has none of its parent's threads, so inherited lookups would never
        // finish.
        std::mem::forget(std::mem::take(&mut *names));
    }
    names
}

fn cached_host(address: &str) -> Option<Arc<HostResolver>> {
    let host = host_of(address)?;
    lock_host_cache().get(&host).cloned()
}

fn host_of(address: &str) -> Option<String> {
    Some(strip_brackets(address.parse::<Uri>().ok()?.host()?).to_owned())
}

/// Removes the brackets that URIs put around IPv6 addresses.
pub(crate) fn strip_brackets(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

type LookupFn = Box<dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync>;

/// A host name or IP address, with its cached lookup results.
pub(crate) struct HostResolver {
    host: String,
    lookup: LookupFn,
    state: watch::Sender<LookupState>,
}

#[derive(Debug, Default)]
struct LookupState {
    /// The addresses from the last successful DNS lookup, each with port 0.
    addresses: Vec<SocketAddr>,
    /// Addresses that have failed, with their ports. The most recent failure is last.
    demoted_addresses: Vec<SocketAddr>,
    pending_since: Option<Instant>,
    first_lookup: Option<FinishedLookup>,
    latest_lookup: Option<FinishedLookup>,
}

#[derive(Debug, Clone)]
struct FinishedLookup {
    started_at: Instant,
    duration: Duration,
    error: Option<String>,
}

impl FinishedLookup {
    fn age(&self) -> Duration {
        self.started_at.elapsed().saturating_sub(self.duration)
    }
}

impl LookupState {
    fn time_spent_in_first_lookup(&self, recent_period: Duration) -> Duration {
        let finished_timing =
            self.first_lookup.as_ref().map(|first_timing| (first_timing.started_at, first_timing.duration));
        let first_timing = finished_timing.or(self.pending_since.map(|started| (started, Duration::MAX)));
        first_timing.map_or(Duration::ZERO, |(started, duration)| {
            let age = started.elapsed();
            age.min(recent_period).saturating_sub(age.saturating_sub(duration.min(FIRST_LOOKUP_TIME_MAX)))
        })
    }
}

impl HostResolver {
    pub(crate) fn get_or_insert(host: &str) -> Arc<Self> {
        Self::get_or_insert_with(strip_brackets(host), Box::new(|host| Ok((host, 0).to_socket_addrs()?.collect())))
    }

    /// Returns the process-wide cache entry for `host`. `lookup` is used only if the entry has to be created.
    pub(crate) fn get_or_insert_with(host: &str, lookup: LookupFn) -> Arc<Self> {
        let mut names = lock_host_cache();
        if let Some(name) = names.get(host) {
            return Arc::clone(name);
        }
        if names.len() >= CACHED_HOSTS_MAX {
            let unused_hosts = names.values().filter(|name| Arc::strong_count(name) == 1);
            let oldest = unused_hosts
                .min_by_key(|name| name.state.borrow().latest_lookup.as_ref().map(|latest| latest.started_at));
            if let Some(oldest) = oldest.cloned() {
                names.remove(&oldest.host);
            }
        }
        let addresses = host.parse().into_iter().map(|literal| SocketAddr::new(literal, 0)).collect();
        let state = watch::Sender::new(LookupState { addresses, ..LookupState::default() });
        let name = Arc::new(Self { host: host.to_owned(), lookup, state });
        names.insert(host.to_owned(), Arc::clone(&name));
        name
    }

    /// Starts a DNS lookup and returns the host's addresses. Waits only briefly if addresses are already cached, and
    /// otherwise waits until the lookup finishes.
    pub(crate) async fn resolve(self: &Arc<Self>) -> io::Result<Vec<SocketAddr>> {
        self.start_lookup();
        let is_known = !self.state.borrow().addresses.is_empty();
        if is_known {
            self.wait_for_lookup_up_to(CACHED_ADDRESS_FALLBACK_DELAY).await;
        } else {
            self.wait_for_lookup().await;
        }
        let state = self.state.borrow();
        if state.addresses.is_empty() {
            let error = state.latest_lookup.as_ref().and_then(|latest| latest.error.as_deref()).unwrap_or_default();
            return Err(io::Error::other(format!("cannot resolve {}: {error}", self.host)));
        }
        Ok(state.addresses.clone())
    }

    pub(crate) fn is_lookup_pending(&self) -> bool {
        self.state.borrow().pending_since.is_some()
    }

    /// Whether the last lookup has failed, so that the known addresses may be out of date.
    pub(crate) fn has_lookup_failed(&self) -> bool {
        self.state.borrow().latest_lookup.as_ref().is_some_and(|latest| latest.error.is_some())
    }

    /// Starts a new DNS lookup if the last lookup failed at least [`FAILED_LOOKUP_RETRY_PAUSE`] ago.
    pub(crate) fn retry_failed_lookup(self: &Arc<Self>) {
        let is_due = |latest: &FinishedLookup| latest.error.is_some() && latest.age() >= FAILED_LOOKUP_RETRY_PAUSE;
        let must_retry = self.state.borrow().latest_lookup.as_ref().is_some_and(is_due);
        if must_retry {
            self.start_lookup();
        }
    }

    pub(crate) async fn wait_for_lookup(&self) {
        drop(self.state.subscribe().wait_for(|state| state.pending_since.is_none()).await);
    }

    /// Waits until the pending DNS lookup finishes or has been running for `age`.
    pub(crate) async fn wait_for_lookup_up_to(&self, age: Duration) {
        let remaining = self.state.borrow().pending_since.and_then(|started| age.checked_sub(started.elapsed()));
        if let Some(remaining) = remaining {
            drop(timeout(remaining, self.wait_for_lookup()).await);
        }
    }

    /// The addresses in the order in which to try them: alternating families (RFC 8305, section 4), and recent failures
    /// last.
    pub(crate) fn addresses_in_dial_order(&self, port: u16) -> Vec<SocketAddr> {
        let (state, mut counts) = (self.state.borrow(), [0_usize; 2]);
        let rank = |mut address: SocketAddr| {
            address.set_port(port);
            let count = &mut counts[usize::from(address.is_ipv6())];
            *count += 1;
            ((state.demoted_addresses.iter().position(|demoted| *demoted == address), *count), address)
        };
        let mut ranked_addresses: Vec<_> = state.addresses.iter().copied().map(rank).collect();
        ranked_addresses.sort_by_key(|(rank, _)| *rank);
        ranked_addresses.into_iter().map(|(_, address)| address).collect()
    }

    pub(crate) fn has_address(&self, address: SocketAddr) -> bool {
        self.state.borrow().addresses.iter().any(|known| known.ip() == address.ip())
    }

    /// Makes later connections try this address last.
    pub(crate) fn demote(&self, address: SocketAddr) {
        self.state.send_modify(|state| {
            state.demoted_addresses.retain(|demoted| *demoted != address);
            state.demoted_addresses.push(address);
        });
    }

    /// Reverses [`Self::demote`], so that connections no longer try `address` last.
    pub(crate) fn clear_demotion(&self, address: SocketAddr) {
        self.state.send_modify(|state| state.demoted_addresses.retain(|demoted| *demoted != address));
    }

    fn start_lookup(self: &Arc<Self>) {
        let started = Instant::now();
        let claim = |state: &mut LookupState| {
            let is_due = state.pending_since.is_none()
                && state.latest_lookup.as_ref().is_none_or(|it| it.age() >= LOOKUP_RESULT_TTL);
            if is_due {
                state.pending_since = Some(started);
            }
            is_due
        };
        if self.host.parse::<IpAddr>().is_ok() || !self.state.send_if_modified(claim) {
            return;
        }
        let name = Arc::clone(self);
        let permit =
            THREAD_PERMITS.try_acquire().map_err(|_exhausted| io::Error::other("too many lookups are pending"));
        let spawn_result = permit.and_then(|permit| {
            std::thread::Builder::new().name("name-lookup".to_owned()).spawn(move || {
                name.finish_lookup(started, (name.lookup)(&name.host));
                drop(permit);
            })
        });
        if let Err(error) = spawn_result {
            self.finish_lookup(started, Err(error));
        }
    }

    fn finish_lookup(&self, started: Instant, result: io::Result<Vec<SocketAddr>>) {
        self.state.send_modify(|state| {
            let error = match result {
                Ok(addresses) if addresses.is_empty() => Some("the name has no address".to_owned()),
                Ok(addresses) => {
                    state
                        .demoted_addresses
                        .retain(|demoted| addresses.iter().any(|address| address.ip() == demoted.ip()));
                    state.addresses = addresses;
                    None
                }
                Err(error) => Some(error.to_string()),
            };
            let finished_lookup = FinishedLookup { started_at: started, duration: started.elapsed(), error };
            state.first_lookup.get_or_insert_with(|| finished_lookup.clone());
            (state.latest_lookup, state.pending_since) = (Some(finished_lookup), None);
        });
    }

    fn describe_problem(&self) -> Option<String> {
        let (state, host) = (self.state.borrow(), &self.host);
        let finished =
            state.latest_lookup.as_ref().filter(|latest| latest.age() < LOOKUP_PROBLEM_RETENTION).and_then(|latest| {
                let (seconds, is_slow) = (latest.duration.as_secs(), latest.duration >= SLOW_LOOKUP_THRESHOLD);
                match &latest.error {
                    None => is_slow.then(|| format!("took {seconds} s")),
                    Some(error) if is_slow => Some(format!("failed after {seconds} s: {error}")),
                    Some(error) => (!state.addresses.is_empty()).then(|| format!("failed: {error}")),
                }
            });
        let pending = state.pending_since.map(|started| started.elapsed()).filter(|age| *age >= SLOW_LOOKUP_THRESHOLD);
        let outcome = finished.or(pending.map(|age| format!("has been pending for {} s", age.as_secs())))?;
        Some(format!("the DNS lookup of {host} {outcome}"))
    }
}
