//! Limits how much unauthenticated requests write to the access log. Such requests have no effect, and anyone can send
//! them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde::Serialize;

/// How often the summary is logged and the limit on individual log lines is reset.
pub(crate) const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of unauthenticated requests logged individually per interval.
const LINES_MAX: u32 = 60;
/// The maximum number of client addresses listed in a summary.
const ADDRESSES_MAX: usize = 32;

/// The requests without a valid token since the last summary.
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
    /// Returns whether to log a request individually. Otherwise, counts the request for the summary.
    pub(crate) fn admit(&mut self, address: Option<IpAddr>) -> bool {
        if self.lines < LINES_MAX {
            self.lines += 1;
            return true;
        }
        self.requests += 1;
        if let Some(address) =
            address.filter(|address| self.addresses.len() < ADDRESSES_MAX || self.addresses.contains_key(address))
        {
            *self.addresses.entry(address).or_default() += 1;
        }
        false
    }
}
