//! Access to a repository's directory or object storage, with retries.
//!
//! Every request is idempotent: an object's name determines its content, and deleting a missing object succeeds.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use object_store::local::LocalFileSystem;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};
use tokio::time::{Instant, sleep};

use crate::guards::Safeguard;
use crate::listing::PAGE_OBJECTS;
use crate::settings::Bucket;
use crate::{RepositoryFault, StorageSettings};

/// How long the first request to the storage is retried. This is short because the address may be mistyped.
pub(crate) const FIRST_REQUEST_RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a writer retries a request before it counts a failure and restarts the snapshot or the log copy.
pub(crate) const WRITER_RETRY_TIMEOUT: Duration = Duration::from_secs(2 * 60);
/// How long a restore or another reader retries a storage request. The timeout is long, because giving up can lose
/// hours of work.
pub(crate) const READER_RETRY_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The minimum number of attempts, because one attempt that times out can use up the whole retry timeout.
const ATTEMPTS_MIN: u32 = 3;
/// The initial and the maximum backoff between attempts.
const RETRY_BACKOFF_BOUNDS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(15));

pub(crate) type StorageFuture<'a, T> = BoxFuture<'a, Result<T, RepositoryFault>>;

/// Storage for named objects. Each call makes one attempt, and [`RepositoryFault::StoreUnavailable`] means that a retry
/// may succeed.
pub(crate) trait ObjectStorage: Debug + Send + Sync {
    fn fetch<'a>(&'a self, name: &'a str) -> StorageFuture<'a, Option<Vec<u8>>>;
    fn store<'a>(&'a self, name: &'a str, content: Bytes) -> StorageFuture<'a, ()>;
    fn list_objects<'a>(&'a self, directory: &'a str) -> StorageFuture<'a, Vec<ObjectMeta>>;
    fn remove<'a>(&'a self, names: &'a [String]) -> StorageFuture<'a, ()>;
    /// Lists the first `limit` objects whose names are between `after` and `until`, in order.
    fn list_page<'a>(
        &'a self,
        directory: &'a str,
        after: &'a str,
        until: &'a str,
        limit: usize,
    ) -> StorageFuture<'a, Vec<ObjectMeta>> {
        async move {
            let mut objects = self.list_objects(directory).await?;
            objects.retain(|object| after < object.location.as_ref() && object.location.as_ref() < until);
            objects.sort_unstable_by(|one, other| one.location.cmp(&other.location));
            objects.truncate(limit);
            Ok(objects)
        }
        .boxed()
    }
}

impl ObjectStorage for Arc<dyn ObjectStore> {
    fn fetch<'a>(&'a self, name: &'a str) -> StorageFuture<'a, Option<Vec<u8>>> {
        async move {
            match self.get(&name.into()).await {
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                found => Ok(Some(found?.bytes().await?.into())),
            }
        }
        .boxed()
    }

    fn store<'a>(&'a self, name: &'a str, content: Bytes) -> StorageFuture<'a, ()> {
        async move { Ok(self.put(&name.into(), content.into()).await.map(drop)?) }.boxed()
    }

    fn list_objects<'a>(&'a self, directory: &'a str) -> StorageFuture<'a, Vec<ObjectMeta>> {
        async move { Ok(self.list(Some(&directory.into())).try_collect().await?) }.boxed()
    }

    fn list_page<'a>(
        &'a self,
        directory: &'a str,
        after: &'a str,
        until: &'a str,
        limit: usize,
    ) -> StorageFuture<'a, Vec<ObjectMeta>> {
        let mut pages = self.list_with_offset(Some(&directory.into()), &after.into()).try_chunks(PAGE_OBJECTS);
        async move {
            let (mut objects, mut has_passed_end) = (Vec::new(), false);
            // Some S3 servers ignore the offset, or sort a page by time, so filter and sort whole pages.
            while objects.len() < limit
                && !has_passed_end
                && let Some(page) = pages.try_next().await.map_err(|failure| failure.1)?
            {
                has_passed_end = page.iter().any(|it| it.location.as_ref() >= until);
                objects
                    .extend(page.into_iter().filter(|it| after < it.location.as_ref() && it.location.as_ref() < until));
            }
            objects.sort_unstable_by(|one, other| one.location.as_ref().cmp(other.location.as_ref()));
            objects.truncate(limit);
            Ok(objects)
        }
        .boxed()
    }

    fn remove<'a>(&'a self, names: &'a [String]) -> StorageFuture<'a, ()> {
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
    attempt: impl Fn() -> StorageFuture<'a, T>,
) -> Result<T, RepositoryFault> {
    let (started, mut attempts, mut pause) = (Instant::now(), 1, RETRY_BACKOFF_BOUNDS.0);
    loop {
        match attempt().await {
            Err(RepositoryFault::StoreUnavailable(fault))
                if Safeguard::Retries.is_enabled()
                    && (attempts < ATTEMPTS_MIN || started.elapsed() < retry_timeout) =>
            {
                tracing::warn!(fault, attempts, "a request to the repository's storage failed: retrying");
            }
            response => return response,
        }
        sleep(pause).await;
        (attempts, pause) = (attempts + 1, RETRY_BACKOFF_BOUNDS.1.min(2 * pause));
    }
}

pub(crate) fn is_remote(location: &str) -> bool {
    location.split('/').next().is_some_and(|first| first.contains(':')) && !std::path::Path::new(location).is_dir()
}

/// Opens the storage at `location`. A local directory must already exist.
pub(crate) fn open_store(location: &str, settings: &StorageSettings) -> Result<Arc<dyn ObjectStore>, RepositoryFault> {
    Ok(match Bucket::from_location(location)? {
        Some(bucket) => Arc::new(bucket.client(settings)?),
        None => Arc::new(LocalFileSystem::new_with_prefix(location)?.with_fsync(true)),
    })
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::sync::atomic::{AtomicUsize, Ordering};

    use object_store::aws::AmazonS3Builder;
    use object_store::{ClientOptions, RetryConfig};
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    const COMPLETE_RESPONSE: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 5\r\netag: \"1\"\r\n\
                         last-modified: Thu, 24 Dec 2026 17:30:00 GMT\r\n\r\nwhole";

    /// Reads an object from a mock S3 server that sends `responses` in order and then repeats the last. Also returns
    /// the number of requests.
    async fn fetch_from_mock_server(responses: Vec<&'static str>) -> (Result<Option<Vec<u8>>, RepositoryFault>, usize) {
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
            // Keep the connections open, so that an incomplete response causes a timeout.
            let mut connections = Vec::new();
            loop {
                let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
                while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
                let response = responses[requests.fetch_add(1, Ordering::Relaxed).min(responses.len() - 1)];
                drop(lines.get_mut().write_all(response.as_bytes()).await);
                connections.push(lines);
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
        let (read, requests) = fetch_from_mock_server(vec![
            "",
            busy,
            &COMPLETE_RESPONSE[..COMPLETE_RESPONSE.len() - 2],
            COMPLETE_RESPONSE,
        ])
        .await;
        assert!(read.unwrap().is_some_and(|read| read == b"whole") && requests >= 4);
        let (read, _) =
            fetch_from_mock_server(vec!["HTTP/1.1 403 Forbidden\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"])
                .await;
        assert!(matches!(read, Err(RepositoryFault::StoreFailed(_))), "{read:?}");
        let expired =
            "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 25\r\n\r\n<Code>ExpiredToken</Code>";
        let (read, requests) = fetch_from_mock_server(vec![expired]).await;
        assert!(matches!(read, Err(RepositoryFault::StoreFailed(_))) && requests == 1, "{read:?}");
        let slow =
            "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 27\r\n\r\n<Code>RequestTimeout</Code>";
        assert!(fetch_from_mock_server(vec![slow, COMPLETE_RESPONSE]).await.0.is_ok());
    }

    #[tokio::test]
    async fn an_unwritable_directory_fails_at_once_and_deleting_a_missing_object_succeeds() {
        let directory = tempfile::tempdir().unwrap();
        let store = open_store(directory.path().to_str().unwrap(), &StorageSettings::default()).unwrap();
        store.store("file", Bytes::new()).await.unwrap();
        let refused = store.store("file/object", Bytes::new()).await;
        assert!(matches!(refused, Err(RepositoryFault::StoreFailed(_))), "{refused:?}");
        store.remove(&["never".to_owned(), "file".to_owned()]).await.unwrap();
        assert_eq!(store.fetch("file").await.unwrap(), None);
    }
}
