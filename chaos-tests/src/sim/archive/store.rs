//! Object storage in memory, with delays and outages.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use seams::sync::Mutex;
use tokio::time::sleep;

use crate::rng::SeededRng;

const LATENCY: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_millis(25);
/// The share of writes that fail under [`StoreCondition::LosingResponses`], in thousandths.
const LOST_RESPONSES_PER_MILLE: u32 = 400;
/// The first directory that the backup job lists when it backfills the archive from snapshots. The simulated store
/// fails that request, because backfilling would start RocksDB and its thread inside the simulation.
const SEARCHED_SNAPSHOTS_DIRECTORY: &str = "searched";

/// The failure mode of the simulated object storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreCondition {
    /// Every request succeeds.
    Healthy,
    /// Every request fails with an error that is retried.
    Unavailable,
    /// Every request fails with an error that is not retried.
    Refusing,
    /// Some writes take effect, but fail with an error that is not retried.
    LosingResponses,
}

#[derive(Debug, Clone)]
pub(super) struct SimStore {
    rng: SeededRng,
    objects: Arc<InMemory>,
    condition: Arc<Mutex<StoreCondition>>,
}

impl SimStore {
    pub(super) fn new(rng: SeededRng, objects: Arc<InMemory>) -> Self {
        Self { rng, objects, condition: Arc::new(Mutex::new(StoreCondition::Healthy)) }
    }

    pub(super) fn set_condition(&self, condition: StoreCondition) {
        *self.condition.lock() = condition;
    }

    /// Simulates one network hop to or from the storage: adds latency, and fails during an outage.
    async fn transmit(self) -> Result<Arc<InMemory>> {
        sleep(self.rng.duration_between(&LATENCY)).await;
        match *self.condition.lock() {
            StoreCondition::Healthy | StoreCondition::LosingResponses => Ok(self.objects),
            StoreCondition::Unavailable => Err(Error::Generic { store: "simulated", source: "an outage".into() }),
            StoreCondition::Refusing => Err(refusal_error()),
        }
    }
}

fn refusal_error() -> Error {
    Error::NotSupported { source: "the simulated storage refuses the request".into() }
}

impl fmt::Display for SimStore {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("simulated storage")
    }
}

#[tonic::async_trait]
impl ObjectStore for SimStore {
    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let objects = self.clone().transmit().await?;
        if location.as_ref().starts_with("log/")
            && let Ok(earlier) = objects.get_opts(location, GetOptions::default()).await
        {
            let has_grown = u64::try_from(payload.content_length()).is_ok_and(|bytes| bytes > earlier.meta.size);
            assert!(
                !has_grown,
                "{location} is replaced by a longer object, which readers that have cached it will miss"
            );
        }
        let stored = objects.put_opts(location, payload, options).await;
        self.clone().transmit().await?;
        let is_lost =
            *self.condition.lock() == StoreCondition::LosingResponses && self.rng.chance(LOST_RESPONSES_PER_MILLE);
        if is_lost { Err(refusal_error()) } else { stored }
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.clone().transmit().await?.put_multipart_opts(location, options).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.clone().transmit().await?.get_opts(location, options).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let request = self.clone().transmit();
        stream::once(async move { request.await.map(|objects| objects.delete_stream(locations)) }).try_flatten().boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (request, prefix) = (self.clone().transmit(), prefix.cloned());
        if prefix == Some(Path::from(SEARCHED_SNAPSHOTS_DIRECTORY)) {
            return stream::iter([Err(refusal_error())]).boxed();
        }
        stream::once(async move { request.await.map(|objects| objects.list(prefix.as_ref())) }).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.clone().transmit().await?.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.clone().transmit().await?.copy_opts(from, to, options).await
    }
}
