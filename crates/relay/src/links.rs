//! Computes the arrival time of data sent over emulated network links. All connections in one direction between two
//! sites share that link's bandwidth.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::Topology;

/// The maximum queueing delay on a link. A sender waits while the queue is longer, which emulates a router's buffer.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(10);

/// The emulated network links between sites, with the state of each link's send queue.
#[derive(Debug, Default)]
pub struct SiteLinks {
    topology: Topology,
    busy_until_by_link: Mutex<BTreeMap<(usize, usize), Instant>>,
}

impl SiteLinks {
    /// Creates the links of `topology` with empty queues.
    #[must_use]
    pub fn new(topology: Topology) -> Self {
        Self { topology, busy_until_by_link: Mutex::default() }
    }

    /// Returns the topology, which defines the latency and bandwidth of each link.
    pub const fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Queues bytes on a link, and returns their arrival time.
    pub fn schedule_arrival(&self, from: usize, to: usize, bytes: usize) -> Instant {
        let mut sent_at = Instant::now();
        if let Some(rate) = self.topology.link_bytes_per_second(from, to) {
            let mut links = self.busy_until_by_link.lock().unwrap_or_else(PoisonError::into_inner);
            let busy_until = links.entry((from, to)).or_insert(sent_at);
            let nanos = u64::try_from(bytes).unwrap_or(u64::MAX).saturating_mul(1_000_000_000) / rate;
            sent_at = sent_at.max(*busy_until) + Duration::from_nanos(nanos);
            *busy_until = sent_at;
        }
        sent_at + self.topology.one_way_delay(from, to)
    }

    /// Queues bytes on a link and returns their arrival time, like [`Self::schedule_arrival`]. Waits while the queue is
    /// long, so that one connection cannot starve the others.
    pub async fn schedule_arrival_with_backpressure(&self, from: usize, to: usize, bytes: usize) -> Instant {
        let arrival = self.schedule_arrival(from, to, bytes);
        let resume = arrival.checked_sub(self.topology.one_way_delay(from, to) + QUEUE_DELAY_MAX);
        if let Some(resume) = resume.filter(|resume| *resume > Instant::now()) {
            sleep_until(resume).await;
        }
        arrival
    }
}
