//! Coalesces the lookups of concurrent calls into shared reads. A call joins only a read that has not been sent yet, so
//! its result stays linearizable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use tokio::sync::Semaphore;

/// The maximum number of concurrent reads of one kind. Further calls wait, and share the next read.
const IN_FLIGHT_READS_MAX: usize = 4;

/// The error type of a shared read.
pub(crate) trait LookupError: Clone + Send + Sync + 'static {
    /// The error for a read whose runtime has stopped.
    fn runtime_stopped() -> Self;
}

impl LookupError for Problem {
    fn runtime_stopped() -> Self {
        Self::new(ProblemKind::Cancelled, "the read was cancelled")
    }
}

type UnsentRead<K, V, E> = (BTreeSet<K>, SharedResults<K, V, E>);
type SharedResults<K, V, E> = Shared<BoxFuture<'static, Result<Arc<BTreeMap<K, V>>, E>>>;

#[derive(Debug)]
pub(crate) struct CoalescedLookups<K, V, E>(Arc<LookupQueue<K, V, E>>);

#[derive(Debug)]
struct LookupQueue<K, V, E> {
    in_flight_permits: Semaphore,
    unsent_read: Mutex<Option<UnsentRead<K, V, E>>>,
}

impl<K, V, E> Default for CoalescedLookups<K, V, E> {
    fn default() -> Self {
        Self(Arc::new(LookupQueue {
            in_flight_permits: Semaphore::new(IN_FLIGHT_READS_MAX),
            unsent_read: Mutex::default(),
        }))
    }
}

impl<K: Ord + Clone + Send + Sync + 'static, V: Clone + Send + Sync + 'static, E: LookupError>
    CoalescedLookups<K, V, E>
{
    /// Looks up `key` as part of a shared read. `read` must return one value for each key that it is given, in the same
    /// order.
    pub(crate) async fn get<F>(&self, key: K, read: impl FnOnce(Vec<K>) -> F + Send + 'static) -> Result<V, E>
    where
        F: Future<Output = Result<Vec<V>, E>> + Send + 'static,
    {
        Ok(self.get_all([key.clone()], Duration::ZERO, read).await?[&key].clone())
    }

    /// Adds `keys` to the next shared read. The resulting map also contains the keys that concurrent calls requested.
    /// If this call starts the read, the read waits for `gathering_time` so that more calls can join it.
    pub(crate) fn get_all<F>(
        &self,
        keys: impl IntoIterator<Item = K>,
        gathering_time: Duration,
        read: impl FnOnce(Vec<K>) -> F + Send + 'static,
    ) -> SharedResults<K, V, E>
    where
        F: Future<Output = Result<Vec<V>, E>> + Send + 'static,
    {
        let mut unsent_read = self.0.unsent_read.lock();
        // Discard the queued read if it has already failed, which happens when the runtime that spawned it stops before
        // sending it.
        unsent_read.take_if(|(_, results)| results.peek().is_some());
        let (requested_keys, results) = unsent_read.get_or_insert_with(|| {
            let queue = Arc::clone(&self.0);
            // spawn the read, so that no call depends on another call being polled
            let task = seams::tasks::spawn(async move {
                if !gathering_time.is_zero() {
                    tokio::time::sleep(gathering_time).await;
                }
                let _permit = queue.in_flight_permits.acquire().await;
                // yield, so that other calls that are ready to run can join this read
                tokio::task::yield_now().await;
                let keys: Vec<K> = queue.unsent_read.lock().take().into_iter().flat_map(|(keys, _)| keys).collect();
                let values = read(keys.clone()).await?;
                Ok(Arc::new(keys.into_iter().zip(values).collect()))
            });
            (
                BTreeSet::new(),
                task.map(|result| result.unwrap_or_else(|_stopped| Err(E::runtime_stopped()))).boxed().shared(),
            )
        });
        requested_keys.extend(keys);
        results.clone()
    }
}
