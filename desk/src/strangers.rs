//! Bounds what requests without a valid token write to the access log. They can do nothing, and anybody can send them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde::Serialize;

/// How often the counts are written, and lines are allowed again.
pub(crate) const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);
/// Requests of an interval that get a line of their own.
const LINES_MAX: u32 = 60;
/// Addresses that a summary names.
const ADDRESSES_MAX: usize = 32;

/// The requests without a valid token since the last summary.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Strangers {
    #[serde(skip)]
    lines: u32,
    /// How many got no line.
    pub(crate) requests: u64,
    /// How many of these came from each of the first addresses.
    addresses: BTreeMap<IpAddr, u64>,
}

impl Strangers {
    /// Whether a request gets a line of its own. If not, it is counted.
    pub(crate) fn admit(&mut self, from: Option<IpAddr>) -> bool {
        if self.lines < LINES_MAX {
            self.lines += 1;
            return true;
        }
        self.requests += 1;
        if let Some(from) =
            from.filter(|from| self.addresses.len() < ADDRESSES_MAX || self.addresses.contains_key(from))
        {
            *self.addresses.entry(from).or_default() += 1;
        }
        false
    }
}
