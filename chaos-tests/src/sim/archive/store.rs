//! Object storage in memory, with delays, outages and damaged objects.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{TryFutureExt, ready};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use ledger::coverage::BatchSet;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use seams::sync::Mutex;
use tokio::time::sleep;

use crate::rng::SeededRng;

const LATENCY: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_millis(25);
/// The share of writes that fail under [`StoreCondition::LosingResponses`], in thousandths.
const LOST_RESPONSES_PER_MILLE: u32 = 400;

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

/// What has happened to a stored object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObjectDamage {
    /// The object is neither listed nor found.
    Lost,
    /// One bit of the object is flipped.
    Corrupt,
}

/// Damage is applied when an object is read, so that the checks can still see what was written.
#[derive(Debug, Default)]
struct Damage {
    current: BTreeMap<Path, ObjectDamage>,
    ever_damaged: BTreeSet<Path>,
}

#[derive(Debug, Clone)]
pub(super) struct SimStore {
    rng: SeededRng,
    objects: Arc<InMemory>,
    condition: Arc<Mutex<StoreCondition>>,
    damage: Arc<Mutex<Damage>>,
}

impl SimStore {
    pub(super) fn new(rng: SeededRng) -> Self {
        let condition = Arc::new(Mutex::new(StoreCondition::Healthy));
        Self { rng, objects: Arc::default(), condition, damage: Arc::default() }
    }

    pub(super) fn undamaged_objects(&self) -> Arc<InMemory> {
        Arc::clone(&self.objects)
    }

    pub(super) async fn damage_log(&self, batches: RangeInclusive<u64>, kind: ObjectDamage) -> BatchSet {
        let objects: Vec<_> = self.objects.list(Some(&"log".into())).try_collect().await.expect("memory does not fail");
        let (mut damage, mut affected) = (self.damage.lock(), BatchSet::default());
        for ObjectMeta { location, .. } in objects {
            let numbers = location.filename().into_iter().flat_map(|name| name.split('-')).flat_map(str::parse);
            if let [first, last] = numbers.collect::<Vec<u64>>()[..]
                && batches.contains(&first)
                && batches.contains(&last)
            {
                affected.insert(first..=last);
                damage.ever_damaged.insert(location.clone());
                damage.current.insert(location, kind);
            }
        }
        affected
    }

    pub(super) fn clear_damage(&self) {
        self.damage.lock().current.clear();
    }

    fn damage_of(&self, location: &Path) -> Option<ObjectDamage> {
        self.damage.lock().current.get(location).copied()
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
            && !self.damage.lock().ever_damaged.contains(location)
            && let Ok(earlier) = objects.get_opts(location, GetOptions::default()).await
        {
            let has_grown = u64::try_from(payload.content_length()).is_ok_and(|bytes| bytes > earlier.meta.size);
            assert!(
                !has_grown,
                "{location} is replaced by a longer object, which readers that have cached it will miss"
            );
        }
        let stored = objects.put_opts(location, payload, options).await;
        self.damage.lock().current.remove(location);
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
        let found = self.clone().transmit().await?.get_opts(location, options).await?;
        match self.damage_of(location) {
            None => Ok(found),
            Some(ObjectDamage::Lost) => Err(Error::NotFound { path: location.to_string(), source: "lost".into() }),
            Some(ObjectDamage::Corrupt) => {
                let GetResultPayload::Stream(pieces) = found.payload else { unreachable!("memory holds no files") };
                let flip_bit = |piece: bytes::Bytes| {
                    let mut bytes = piece.to_vec();
                    bytes[piece.len() / 2] ^= 1;
                    bytes.into()
                };
                Ok(GetResult { payload: GetResultPayload::Stream(pieces.map_ok(flip_bit).boxed()), ..found })
            }
        }
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let request = self.clone().transmit();
        stream::once(async move { request.await.map(|objects| objects.delete_stream(locations)) }).try_flatten().boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (store, prefix) = (self.clone(), prefix.cloned());
        let request = store.clone().transmit().map_ok(move |objects| objects.list(prefix.as_ref()));
        let is_listed = move |object: &ObjectMeta| ready(store.damage_of(&object.location) != Some(ObjectDamage::Lost));
        stream::once(request).try_flatten().try_filter(is_listed).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.clone().transmit().await?.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.clone().transmit().await?.copy_opts(from, to, options).await
    }
}
