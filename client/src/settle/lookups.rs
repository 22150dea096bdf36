//! Coalesces the lookups of concurrent calls into shared reads. A call joins only a read that has not been sent yet, so
//! its result stays linearizable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use seams::sync::Mutex;
use tokio::sync::Semaphore;

use super::Error;

/// The maximum number of concurrent reads of one kind. Further calls wait, and share the next read.
const IN_FLIGHT_READS_MAX: usize = 4;

type UnsentRead<K, V> = (BTreeSet<K>, SharedResults<K, V>);
type SharedResults<K, V> = Shared<BoxFuture<'static, Result<Arc<BTreeMap<K, V>>, Error>>>;

#[derive(Debug)]
pub(super) struct CoalescedLookups<K, V>(Arc<LookupQueue<K, V>>);

#[derive(Debug)]
struct LookupQueue<K, V> {
    in_flight_permits: Semaphore,
    unsent_read: Mutex<Option<UnsentRead<K, V>>>,
}

impl<K, V> Default for CoalescedLookups<K, V> {
    fn default() -> Self {
        Self(Arc::new(LookupQueue {
            in_flight_permits: Semaphore::new(IN_FLIGHT_READS_MAX),
            unsent_read: Mutex::default(),
        }))
    }
}

impl<K: Ord + Clone + Send + Sync + 'static, V: Clone + Send + Sync + 'static> CoalescedLookups<K, V> {
    /// Looks up `key` as part of a shared read. `read` must return one value for each key that it is given, in the same
    /// order.
    pub(super) async fn get<F>(&self, key: K, read: impl FnOnce(Vec<K>) -> F + Send + 'static) -> Result<V, Error>
    where
        F: Future<Output = Result<Vec<V>, Error>> + Send + 'static,
    {
        Ok(self.get_all([key.clone()], read).await?[&key].clone())
    }

    /// Adds `keys` to the next shared read. The resulting map also contains the keys that concurrent calls requested.
    pub(super) fn get_all<F>(
        &self,
        keys: impl IntoIterator<Item = K>,
        read: impl FnOnce(Vec<K>) -> F + Send + 'static,
    ) -> SharedResults<K, V>
    where
        F: Future<Output = Result<Vec<V>, Error>> + Send + 'static,
    {
        let mut unsent_read = self.0.unsent_read.lock();
        // Discard the queued read if it has already failed, which happens when the runtime that spawned it stops before
        // sending it.
        unsent_read.take_if(|(_, results)| results.peek().is_some());
        let (requested_keys, results) = unsent_read.get_or_insert_with(|| {
            let queue = Arc::clone(&self.0);
            // spawn the read, so that no call depends on another call being polled
            let task = seams::tasks::spawn(async move {
                let _permit = queue.in_flight_permits.acquire().await;
                // yield, so that other calls that are ready to run can join this read
                tokio::task::yield_now().await;
                let keys: Vec<K> = queue.unsent_read.lock().take().into_iter().flat_map(|(keys, _)| keys).collect();
                let values = read(keys.clone()).await?;
                Ok(Arc::new(keys.into_iter().zip(values).collect()))
            });
            (
                BTreeSet::new(),
                task.map(|result| {
                    result.unwrap_or_else(|_stopped| Err(Error::connection_closed().with_transient(true)))
                })
                .boxed()
                .shared(),
            )
        });
        requested_keys.extend(keys);
        results.clone()
    }
}
