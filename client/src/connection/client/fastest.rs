//! Finds the endpoint that commits fastest.
//!
//! Every write passes through the leader, so no endpoint is faster than the leader. A follower in the client's own
//! region is about as fast, and also serves local reads quickly. Only a follower in another region costs an extra round
//! trip.

use std::sync::MutexGuard;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use proto::wire;
use tokio::time::{Instant, timeout_at};

use super::Client;

/// The minimum time between searches for a faster endpoint.
pub(crate) const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// The time limit for probing an endpoint. A slower endpoint is not worth switching to.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// An endpoint with at most this round-trip time is in the client's region.
const NEARBY_ROUND_TRIP_MAX: Duration = Duration::from_millis(15);

/// An endpoint that was found to commit faster than the endpoint in use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FasterEndpoint {
    pub(crate) endpoint_cursor: usize,
    /// Whether the switch is from a nearby follower to the leader, and so saves only one short network hop.
    pub(crate) is_switch_to_nearby_leader: bool,
}

/// The state of the search for a faster endpoint, for submissions that are not sent over a stream.
#[derive(Debug, Default)]
pub(super) struct FasterEndpointSearch {
    started_at: Option<Instant>,
    /// The positions of the current endpoint and of the faster endpoint to switch to.
    pending_endpoint_switch: Option<(usize, usize)>,
}

impl Client {
    /// Whether to search for an endpoint that is faster than `from`. Under heavy load, the client stays with a nearby
    /// endpoint, which spreads the load across the nodes.
    pub(crate) fn should_seek_faster_endpoint(&self, from: usize, is_light_load: bool) -> bool {
        self.inner.prefers_leader
            && self.endpoint_count() > 1
            && (is_light_load || self.round_trip_time(from) > NEARBY_ROUND_TRIP_MAX)
    }

    /// Searches for an endpoint that commits faster than `from`. The leader's id is taken only from `from`, which has
    /// just responded, because a partitioned former leader would still report itself as leader.
    pub(crate) async fn find_faster_endpoint(&self, from: usize, is_light_load: bool) -> Option<FasterEndpoint> {
        let (_, current_info) = self.fetch_cluster_info(from).await?;
        if current_info.node == current_info.leader || !self.should_seek_faster_endpoint(from, is_light_load) {
            return None;
        }
        let is_near = |position| self.round_trip_time(position) <= NEARBY_ROUND_TRIP_MAX;
        let mut endpoint_probes: FuturesUnordered<_> = (1..self.inner.endpoint_indices.len())
            .map(|step| self.fetch_cluster_info(from.wrapping_add(step)))
            .collect();
        let mut nearest = from;
        while let Some(response) = endpoint_probes.next().await {
            let Some((position, candidate_info)) = response else { continue };
            if candidate_info.node == current_info.leader {
                if is_near(position) || !is_near(nearest) {
                    return Some(FasterEndpoint {
                        endpoint_cursor: position,
                        is_switch_to_nearby_leader: is_near(from),
                    });
                }
                break;
            }
            if candidate_info.leader == current_info.leader
                && !self.inner.endpoint_table.is_avoided(self.endpoint_table_index(position))
                && self.round_trip_time(position) + NEARBY_ROUND_TRIP_MAX < self.round_trip_time(nearest)
            {
                nearest = position;
            }
        }
        (nearest != from).then_some(FasterEndpoint { endpoint_cursor: nearest, is_switch_to_nearby_leader: false })
    }

    /// Switches to the faster endpoint, if the background search found one. Call this only just before a submission;
    /// otherwise, local reads on the new node could miss the previous submission.
    pub(super) fn switch_to_faster_endpoint(&self) {
        let found = self.lock_faster_endpoint_search().pending_endpoint_switch.take();
        if let Some((from, to)) = found {
            self.switch_endpoint(from, to);
        }
    }

    /// Starts a background search for a faster endpoint, at most once per `SEARCH_INTERVAL`. Called after each
    /// non-streamed submission.
    pub(super) fn start_faster_endpoint_search(&self) {
        let (from, mut search) = (self.endpoint_cursor(), self.lock_faster_endpoint_search());
        if self.should_seek_faster_endpoint(from, false)
            && search.started_at.is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL)
        {
            search.started_at = Some(Instant::now());
            let client = self.clone();
            drop(seams::tasks::spawn(async move {
                let found = client.find_faster_endpoint(from, false).await;
                client.lock_faster_endpoint_search().pending_endpoint_switch =
                    found.map(|faster| (from, faster.endpoint_cursor));
            }));
        }
    }

    /// Sends all further calls to the endpoint at `endpoint_cursor`, so that local reads see the transactions submitted
    /// through that endpoint.
    pub(crate) fn use_endpoint(&self, endpoint_cursor: usize) {
        self.inner.endpoint_cursor.store(endpoint_cursor, Ordering::Relaxed);
    }

    async fn fetch_cluster_info(&self, position: usize) -> Option<(usize, wire::ClusterInfo)> {
        let end = Instant::now() + PROBE_TIMEOUT;
        let (node, started_at) = (self.verified_node(position, end).await.ok()?, Instant::now());
        let info = timeout_at(end, node.get_cluster(wire::GetClusterRequest {})).await.ok()?.ok()?;
        self.inner.endpoint_table.round_trip(self.endpoint_table_index(position)).record(started_at.elapsed());
        Some((position, info))
    }

    fn round_trip_time(&self, position: usize) -> Duration {
        self.inner.endpoint_table.round_trip(self.endpoint_table_index(position)).get().unwrap_or_default()
    }

    fn lock_faster_endpoint_search(&self) -> MutexGuard<'_, FasterEndpointSearch> {
        self.inner.faster_endpoint_search.lock()
    }
}
