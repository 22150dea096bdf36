//! Rate-limits the access log entries for unauthenticated requests, because anyone can send these requests and they
//! have no effect.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde::Serialize;

/// How often the access log receives a summary of unauthenticated requests. The limit on logging them individually is
/// reset at the same time.
pub(crate) const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of unauthenticated requests logged individually per interval.
const LOGGED_REQUESTS_MAX: u32 = 60;
/// The maximum number of client addresses listed in a summary.
const SUMMARY_ADDRESSES_MAX: usize = 32;

/// Counts the requests without a valid token since the access log last summarised them.
#[derive(Debug, Default, Serialize)]
pub(crate) struct UnauthenticatedRequests {
    #[serde(skip)]
    lines: u32,
    /// The number of requests that were not logged individually.
    pub(crate) requests: u64,
    /// The number of unlogged requests per client address, for the first addresses seen.
    addresses: BTreeMap<IpAddr, u64>,
}

impl UnauthenticatedRequests {
    /// Returns whether an unauthenticated request may be logged individually under the rate limit. If not, counts the
    /// request for the next summary instead.
    pub(crate) fn try_reserve_log_line(&mut self, address: Option<IpAddr>) -> bool {
        if self.lines < LOGGED_REQUESTS_MAX {
            self.lines += 1;
            return true;
        }
        self.requests += 1;
        if let Some(address) = address
            .filter(|address| self.addresses.len() < SUMMARY_ADDRESSES_MAX || self.addresses.contains_key(address))
        {
            *self.addresses.entry(address).or_default() += 1;
        }
        false
    }
}
