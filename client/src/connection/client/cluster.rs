//! What a client knows about its cluster, and when it asks again. An operator can change the limits at any time.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use ledger::Head;
use proto::convert::Cluster;
use proto::{Problem, wire};
use seams::compiled_once;
use tokio::time::{Instant, timeout};

use super::{Client, invalid_answer};
use crate::connection::api::LedgerApi;

/// How long an answer is used if nothing suggests a change.
const FRESH_FOR: Duration = Duration::from_secs(10);
/// How long a caller waits for a new answer, if it can go on with the old one. Also the pause after a node that was silent or behind.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// How far one node's report may advance the time of a client that confirms it, in milliseconds.
const UNCONFIRMED_SKEW_MS_MAX: u64 = 5_000;

#[derive(Debug, Default)]
pub(super) struct ClusterCache {
    state: Mutex<CacheState>,
    /// Held while a node is asked for the cache, so that one question serves all callers.
    asking: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct CacheState {
    /// The last answer, and until when it is used.
    answer: Option<(Arc<Cluster>, Instant)>,
    /// The newest epoch of the configuration that the client has heard of.
    epoch: u64,
    /// How many signs of a change there were, and how many of them before the last question.
    signs: u64,
    signs_answered: u64,
}

impl ClusterCache {
    fn lock(&self) -> MutexGuard<'_, CacheState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Every change of the configuration begins a new epoch.
    pub(super) fn note_head(&self, head: &Head) {
        let mut state = self.lock();
        if head.epoch > state.epoch {
            state.epoch = head.epoch;
            state.signs += 1;
        }
    }

    /// The last answer, unless the caller has to ask. Of the callers that find it merely old, only the first has to.
    fn usable(&self) -> Option<Arc<Cluster>> {
        let mut state = self.lock();
        let is_doubted = state.signs > state.signs_answered;
        let (cluster, until) = state.answer.as_mut().filter(|_| !is_doubted)?;
        let now = Instant::now();
        if now < *until {
            return Some(Arc::clone(cluster));
        }
        *until = now + REFRESH_TIMEOUT;
        None
    }
}

impl Client {
    /// The ledger's identity, limits and nodes. The answer is cached: a node is asked again after ten seconds, and as soon as a head or
    /// a refusal suggests a change. If none answers then, the old answer stands.
    ///
    /// # Errors
    /// If no node has ever answered in time, or they serve another ledger than expected.
    pub async fn cluster(&self) -> Result<Arc<Cluster>, Problem> {
        match self.shared.cluster.usable() {
            Some(cluster) => Ok(cluster),
            None => Box::pin(self.refresh_cluster()).await,
        }
    }

    async fn refresh_cluster(&self) -> Result<Arc<Cluster>, Problem> {
        let cache = &self.shared.cluster;
        let (signs, was_doubted) = {
            let state = cache.lock();
            (state.signs, state.signs > state.signs_answered || state.answer.is_none())
        };
        let _asking = cache.asking.lock().await;
        let (old, signs_answered) = {
            let state = cache.lock();
            (state.answer.clone(), state.signs_answered)
        };
        let Some((old, _)) = old else { return self.fetch_cluster().await.map(Arc::new) };
        if was_doubted && signs_answered >= signs {
            return Ok(old);
        }
        if let Ok(Ok(cluster)) = timeout(REFRESH_TIMEOUT, self.fetch_cluster()).await {
            return Ok(Arc::new(cluster));
        }
        let mut state = cache.lock();
        state.signs_answered = state.signs;
        state.answer.iter_mut().for_each(|(_, until)| *until = Instant::now() + REFRESH_TIMEOUT);
        Ok(old)
    }

    /// As [`Self::cluster`], but always asks a node, because members and keys change.
    ///
    /// # Errors
    /// If no node responds before the client's deadline, or they serve another ledger than expected.
    #[compiled_once]
    pub async fn fetch_cluster(&self) -> Result<Cluster, Problem> {
        let signs = self.shared.cluster.lock().signs;
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let answer = node.get_cluster(wire::GetClusterRequest {}).await?;
            self.shared.endpoint_table.check(&answer).map(|()| answer)
        };
        let answer = self.call(attempt).await?;
        let skew = self.confirmed_skew(self.clock_skew(answer.log_time_ms)).await;
        self.shared.clock_skew_ms.store(skew, Ordering::Relaxed);
        if answer.is_private {
            self.shared.passes.note_private();
        }
        let cluster = Cluster::try_from(&answer).map_err(|fault| invalid_answer(&fault))?;
        let mut state = self.shared.cluster.lock();
        let epoch = answer.validators.map_or(state.epoch, |validators| validators.epoch);
        let fresh_for = if epoch < state.epoch { REFRESH_TIMEOUT } else { FRESH_FOR };
        state.answer = Some((Arc::new(cluster.clone()), Instant::now() + fresh_for));
        (state.epoch, state.signs_answered) = (state.epoch.max(epoch), state.signs_answered.max(signs));
        Ok(cluster)
    }

    /// A follower reports its own clock as log time. If that clock is ahead, offers would lock funds for up to an hour.
    async fn confirmed_skew(&self, reported: u64) -> u64 {
        let skew_of = |client: &Self| client.shared.clock_skew_ms.load(Ordering::Relaxed);
        if !self.shared.confirms_time || self.endpoints() == 1 || reported <= skew_of(self) + UNCONFIRMED_SKEW_MS_MAX {
            return reported;
        }
        let ask = |node: Self| async move { node.fetch_cluster().await.ok().map(|_| skew_of(&node)) };
        let responses = join_all(self.each(REFRESH_TIMEOUT / 2).into_iter().map(ask)).await;
        let mut skews: Vec<u64> = responses.into_iter().flatten().collect();
        skews.sort_unstable();
        skews.into_iter().nth_back(1).unwrap_or_else(|| skew_of(self))
    }

    /// Asks for the limits again before the next transaction is built. For a submission that got no place in the order: it may be
    /// valid for longer than the ledger allows by now.
    pub(crate) fn doubt_limits(&self) {
        self.shared.cluster.lock().signs += 1;
    }
}
