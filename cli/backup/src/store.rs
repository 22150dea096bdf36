//! The storage that a location names, with retries. Credentials come from the variables that each provider's own tools read.
//!
//! Every request can be repeated: an object's name decides its content, and what is gone already counts as deleted.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig};
use tokio::time::{Instant, sleep};

use crate::RepositoryFault;
use crate::guards::Guard;
use crate::resolver::SharedLookups;

/// How long a request is retried before the storage has ever answered: its address may be mistyped.
pub(crate) const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a writer retries a request. After that its failure is counted, and the snapshot or the copy of the log begins again.
pub(crate) const WRITER_RETRY_TIMEOUT: Duration = Duration::from_secs(2 * 60);
/// How long a reader retries a request. Giving up loses the work of hours.
pub(crate) const READER_RETRY_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// A request that times out can use up the retry timeout by itself.
const ATTEMPTS_MIN: u32 = 3;
/// The first and the longest pause between two attempts.
const PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(15));

pub(crate) type Request<'a, T> = BoxFuture<'a, Result<T, RepositoryFault>>;

/// Objects by name. Each call is one attempt, and [`RepositoryFault::StoreUnavailable`] says that another may succeed.
pub(crate) trait Objects: Debug + Send + Sync {
    fn fetch<'a>(&'a self, name: &'a str) -> Request<'a, Option<Vec<u8>>>;
    fn store<'a>(&'a self, name: &'a str, content: Bytes) -> Request<'a, ()>;
    fn listing<'a>(&'a self, folder: &'a str) -> Request<'a, Vec<ObjectMeta>>;
    fn remove<'a>(&'a self, names: &'a [String]) -> Request<'a, ()>;
    /// At least the objects whose names are between `after` and `until`. `until` may be set only if listings are sorted.
    fn partial_listing<'a>(
        &'a self,
        folder: &'a str,
        _after: &'a str,
        _until: Option<&'a str>,
    ) -> Request<'a, Vec<ObjectMeta>> {
        self.listing(folder)
    }
}

impl Objects for Arc<dyn ObjectStore> {
    fn fetch<'a>(&'a self, name: &'a str) -> Request<'a, Option<Vec<u8>>> {
        async move {
            match self.get(&name.into()).await {
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                found => Ok(Some(found?.bytes().await?.into())),
            }
        }
        .boxed()
    }

    fn store<'a>(&'a self, name: &'a str, content: Bytes) -> Request<'a, ()> {
        async move { Ok(self.put(&name.into(), content.into()).await.map(drop)?) }.boxed()
    }

    fn listing<'a>(&'a self, folder: &'a str) -> Request<'a, Vec<ObjectMeta>> {
        async move { Ok(self.list(Some(&folder.into())).try_collect().await?) }.boxed()
    }

    fn partial_listing<'a>(
        &'a self,
        folder: &'a str,
        after: &'a str,
        until: Option<&'a str>,
    ) -> Request<'a, Vec<ObjectMeta>> {
        let is_wanted = move |object: &ObjectMeta| {
            std::future::ready(Ok(until.is_none_or(|until| object.location.as_ref() < until)))
        };
        let objects = self.list_with_offset(Some(&folder.into()), &after.into()).try_take_while(is_wanted);
        async move { Ok(objects.try_collect().await?) }.boxed()
    }

    fn remove<'a>(&'a self, names: &'a [String]) -> Request<'a, ()> {
        let names: Vec<_> = names.iter().map(|name| Ok(name.as_str().into())).collect();
        let mut deleted = self.delete_stream(stream::iter(names).boxed());
        async move {
            while let Some(deleted) = deleted.next().await {
                if !matches!(deleted, Err(object_store::Error::NotFound { .. })) {
                    deleted?;
                }
            }
            Ok(())
        }
        .boxed()
    }
}

/// Repeats a request while the storage is unavailable, for at least `retry_timeout`.
pub(crate) async fn with_retries<'a, T>(
    retry_timeout: Duration,
    attempt: impl Fn() -> Request<'a, T>,
) -> Result<T, RepositoryFault> {
    let (started, mut attempts, mut pause) = (Instant::now(), 1, PAUSE.0);
    loop {
        match attempt().await {
            Err(RepositoryFault::StoreUnavailable(fault))
                if Guard::Retries.is_enabled() && (attempts < ATTEMPTS_MIN || started.elapsed() < retry_timeout) =>
            {
                tracing::warn!(fault, attempts, "a request to the repository's storage failed: retrying");
            }
            answer => return answer,
        }
        sleep(pause).await;
        (attempts, pause) = (attempts + 1, PAUSE.1.min(2 * pause));
    }
}

pub(crate) fn is_remote(location: &str) -> bool {
    location.split('/').next().is_some_and(|first| first.contains(':')) && !std::path::Path::new(location).is_dir()
}

/// The storage at a location. A folder has to exist.
pub(crate) fn at(location: &str) -> Result<Arc<dyn ObjectStore>, RepositoryFault> {
    if !is_remote(location) {
        return Ok(Arc::new(LocalFileSystem::new_with_prefix(location)?.with_fsync(true)));
    }
    let (scheme, rest) = location.split_once("://").unwrap_or_default();
    let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
    // These are the quick retries within one attempt. They end before a request can time out, which is left to `with_retries`.
    let retry = RetryConfig { max_retries: 5, retry_timeout: Duration::from_secs(20), ..RetryConfig::default() };
    let store: Box<dyn ObjectStore> = match (scheme.to_ascii_lowercase().as_str(), bucket.is_empty()) {
        ("s3", false) => Box::new(
            AmazonS3Builder::from_env()
                .with_bucket_name(bucket)
                .with_http_connector(SharedLookups)
                .with_retry(retry)
                .build()?,
        ),
        ("gs", false) => Box::new(
            GoogleCloudStorageBuilder::from_env()
                .with_bucket_name(bucket)
                .with_http_connector(SharedLookups)
                .with_retry(retry)
                .build()?,
        ),
        ("az", false) => Box::new(
            MicrosoftAzureBuilder::from_env()
                .with_container_name(bucket)
                .with_http_connector(SharedLookups)
                .with_retry(retry)
                .build()?,
        ),
        _ => return Err(RepositoryFault::Location(format!("{location} is not a supported location"))),
    };
    Ok(Arc::new(PrefixStore::new(store, path)))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::sync::atomic::{AtomicUsize, Ordering};

    use object_store::ClientOptions;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    const WHOLE: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 5\r\netag: \"1\"\r\n\
                         last-modified: Thu, 24 Dec 2026 17:30:00 GMT\r\n\r\nwhole";

    /// Reads an object from an S3 server that gives these answers, and then always the last. Returns the number of requests.
    async fn fetch_from(answers: Vec<&'static str>) -> (Result<Option<Vec<u8>>, RepositoryFault>, usize) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let store = AmazonS3Builder::new()
            .with_endpoint(format!("http://{}", listener.local_addr().unwrap()))
            .with_bucket_name("backups")
            .with_access_key_id("tester")
            .with_secret_access_key("secret")
            .with_client_options(ClientOptions::new().with_allow_http(true).with_timeout(Duration::from_secs(1)))
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        let (store, requests): (Arc<dyn ObjectStore>, _) = (Arc::new(store.build().unwrap()), AtomicUsize::new(0));
        let serve = async {
            // connections stay open, so an answer that is not complete times out
            let mut open = Vec::new();
            loop {
                let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
                while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
                let answer = answers[requests.fetch_add(1, Ordering::Relaxed).min(answers.len() - 1)];
                drop(lines.get_mut().write_all(answer.as_bytes()).await);
                open.push(lines);
            }
        };
        tokio::select! {
            read = with_retries(READER_RETRY_TIMEOUT, || store.fetch("object")) => (read, requests.load(Ordering::Relaxed)),
            never = serve => never,
        }
    }

    #[tokio::test]
    async fn failures_and_timeouts_are_retried_but_refusals_are_not() {
        let busy = "HTTP/1.1 503 Slow Down\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
        let (read, requests) = fetch_from(vec!["", busy, &WHOLE[..WHOLE.len() - 2], WHOLE]).await;
        assert!(read.unwrap().is_some_and(|read| read == b"whole") && requests >= 4);
        let (read, _) =
            fetch_from(vec!["HTTP/1.1 403 Forbidden\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"]).await;
        assert!(matches!(read, Err(RepositoryFault::StoreFailed(_))), "{read:?}");
    }

    #[tokio::test]
    async fn an_unwritable_folder_fails_at_once_and_deleting_a_missing_object_succeeds() {
        let folder = tempfile::tempdir().unwrap();
        let store = at(folder.path().to_str().unwrap()).unwrap();
        store.store("file", Bytes::new()).await.unwrap();
        let refused = store.store("file/object", Bytes::new()).await;
        assert!(matches!(refused, Err(RepositoryFault::StoreFailed(_))), "{refused:?}");
        store.remove(&["never".to_owned(), "file".to_owned()]).await.unwrap();
        assert_eq!(store.fetch("file").await.unwrap(), None);
    }
}
