//! Finds the storage that a location names. Credentials come from the variables that each provider's own tools read.

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, RetryConfig};

use super::RepositoryFault;

pub(super) fn is_remote(location: &str) -> bool {
    location.split('/').next().is_some_and(|first| first.contains(':')) && !std::path::Path::new(location).is_dir()
}

/// The storage at a location. A folder has to exist.
pub(super) fn at(location: &str) -> Result<Arc<dyn ObjectStore>, RepositoryFault> {
    if !is_remote(location) {
        return Ok(Arc::new(LocalFileSystem::new_with_prefix(location)?.with_fsync(true)));
    }
    let (scheme, rest) = location.split_once("://").unwrap_or_default();
    let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
    // shorter than a node waits for the reader of its snapshot
    let retry = RetryConfig { max_retries: 5, retry_timeout: Duration::from_secs(20), ..RetryConfig::default() };
    let store: Box<dyn ObjectStore> = match (scheme.to_ascii_lowercase().as_str(), bucket.is_empty()) {
        ("s3", false) => Box::new(AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry).build()?),
        ("gs", false) => {
            Box::new(GoogleCloudStorageBuilder::from_env().with_bucket_name(bucket).with_retry(retry).build()?)
        }
        ("az", false) => {
            Box::new(MicrosoftAzureBuilder::from_env().with_container_name(bucket).with_retry(retry).build()?)
        }
        _ => return Err(RepositoryFault::Location(format!("{location} is not a known kind of location"))),
    };
    Ok(Arc::new(PrefixStore::new(store, path)))
}
