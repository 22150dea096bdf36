//! The client's cache of cluster metadata: the ledger's identity, limits and members. The cache is refreshed regularly,
//! because an operator can change the limits at any time.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use ledger::Head;
use proto::convert::Cluster;
use proto::{Problem, wire};
use seams::compiled_once;
use seams::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::{Client, invalid_response};
use crate::connection::api::LedgerApi;

/// How long cached cluster metadata is used, unless the cache is invalidated earlier.
const CACHE_TTL: Duration = Duration::from_secs(10);
/// How long a caller waits for fresh cluster metadata before using the cached value. This is also the delay before the
/// next refresh if the node was unresponsive or lagging.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct ClusterCache {
    state: Mutex<CacheState>,
    /// Held during a refresh, so that concurrent callers share one request.
    refresh_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct CacheState {
    /// The cached cluster metadata and its expiry time.
    cached_cluster: Option<(Arc<Cluster>, Instant)>,
    /// The highest configuration epoch that the client has seen.
    highest_seen_epoch: u64,
    /// The number of times that the cache has been invalidated.
    invalidation_count: u64,
    handled_invalidation_count: u64,
}

impl ClusterCache {
    fn lock(&self) -> MutexGuard<'_, CacheState> {
        self.state.lock()
    }

    /// Invalidates the cache if the head has a new epoch, which means that the configuration has changed.
    pub(super) fn observe_epoch(&self, head: &Head) {
        let mut state = self.lock();
        if head.epoch > state.highest_seen_epoch {
            state.highest_seen_epoch = head.epoch;
            state.invalidation_count += 1;
        }
    }

    /// Returns the cached cluster metadata, or `None` if the caller must refresh it. If the entry has merely expired,
    /// only the first caller gets `None`, and other callers use the stale entry during the refresh.
    fn get_fresh(&self) -> Option<Arc<Cluster>> {
        let mut state = self.lock();
        let is_invalidated = state.invalidation_count > state.handled_invalidation_count;
        let (cluster, until) = state.cached_cluster.as_mut().filter(|_| !is_invalidated)?;
        let now = Instant::now();
        if now < *until {
            return Some(Arc::clone(cluster));
        }
        *until = now + REFRESH_TIMEOUT;
        None
    }
}

impl Client {
    /// Returns the ledger's identity, limits and nodes. The result is cached, and is refreshed after ten seconds or as
    /// soon as a head or a refusal suggests a change. If the refresh fails, the cached result is returned.
    ///
    /// # Errors
    /// If no node has ever responded in time, or the nodes serve an unexpected ledger.
    pub async fn cluster(&self) -> Result<Arc<Cluster>, Problem> {
        self.detect_local_clock_step();
        match self.inner.cluster_cache.get_fresh() {
            Some(cluster) => Ok(cluster),
            None => Box::pin(self.refresh_cluster()).await,
        }
    }

    async fn refresh_cluster(&self) -> Result<Arc<Cluster>, Problem> {
        let cache = &self.inner.cluster_cache;
        let (invalidations, was_invalidated) = {
            let state = cache.lock();
            (
                state.invalidation_count,
                state.invalidation_count > state.handled_invalidation_count || state.cached_cluster.is_none(),
            )
        };
        let _refresh_guard = cache.refresh_lock.lock().await;
        let (old, invalidations_handled) = {
            let state = cache.lock();
            (state.cached_cluster.clone(), state.handled_invalidation_count)
        };
        let Some((old, _)) = old else { return self.fetch_cluster().await.map(Arc::new) };
        if was_invalidated && invalidations_handled >= invalidations {
            return Ok(old);
        }
        if let Ok(Ok(cluster)) = timeout(REFRESH_TIMEOUT, self.fetch_cluster()).await {
            return Ok(Arc::new(cluster));
        }
        let mut state = cache.lock();
        state.handled_invalidation_count = state.invalidation_count;
        state.cached_cluster.iter_mut().for_each(|(_, until)| *until = Instant::now() + REFRESH_TIMEOUT);
        Ok(old)
    }

    /// Like [`Self::cluster`], but bypasses the cache to get the current members and keys.
    ///
    /// # Errors
    /// If no node responds before the client's deadline, or the nodes serve an unexpected ledger.
    #[compiled_once]
    pub async fn fetch_cluster(&self) -> Result<Cluster, Problem> {
        let invalidations = self.inner.cluster_cache.lock().invalidation_count;
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let response = node.get_cluster(wire::GetClusterRequest {}).await?;
            self.inner.endpoint_table.check_ledger(&response).map(|()| response)
        };
        let response = self.call(attempt).await?;
        Box::pin(self.measure_skew(response.log_time_ms)).await?;
        if response.is_private {
            self.inner.credentials.mark_private();
        }
        let cluster = Cluster::try_from(&response).map_err(|fault| invalid_response(&fault))?;
        let mut state = self.inner.cluster_cache.lock();
        let epoch = response.validators.map_or(state.highest_seen_epoch, |validators| validators.epoch);
        let fresh_for = if epoch < state.highest_seen_epoch { REFRESH_TIMEOUT } else { CACHE_TTL };
        state.cached_cluster = Some((Arc::new(cluster.clone()), Instant::now() + fresh_for));
        (state.highest_seen_epoch, state.handled_invalidation_count) =
            (state.highest_seen_epoch.max(epoch), state.handled_invalidation_count.max(invalidations));
        Ok(cluster)
    }

    /// Forces a refresh of the limits before the next transaction is built. Used when a submission was not sequenced,
    /// because its validity period may exceed the ledger's current limit.
    pub(crate) fn invalidate_cluster_cache(&self) {
        self.inner.cluster_cache.lock().invalidation_count += 1;
    }
}
