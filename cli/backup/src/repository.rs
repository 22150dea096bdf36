//! A backup repository, which stores checksummed or encrypted objects by name. docs/runbooks/backup-and-restore.md
//! describes the layout.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use node::backup::BackupFault;
use object_store::{ObjectMeta, ObjectStore};
use serde::{Deserialize, Serialize};

use crate::protection::ObjectProtection;
use crate::store::{FIRST_REQUEST_RETRY_TIMEOUT, ObjectStorage, READER_RETRY_TIMEOUT, with_retries};
use crate::{RepositoryFault, StorageSettings, store};

pub(crate) const METADATA_FILE: &str = "repository.json";
const REPOSITORY_FORMAT_ID: &str = "seriatim-repository 1";
/// The maximum number of objects to delete before checking again that this process still holds the repository's writer
/// lease.
const DELETIONS_PER_LEASE_CHECK_MAX: usize = 256;

/// Identifies a writer's lease on the repository: a sequence number, and a random number that breaks ties between
/// writers that start at the same time.
pub(crate) type LeaseId = (u64, u64);

/// The content of `repository.json`, the only object that is neither checksummed nor encrypted.
#[derive(Serialize, Deserialize)]
struct RepositoryMetadata {
    format: String,
    encrypted: bool,
    /// A hexadecimal test value: empty content, encrypted or checksummed like every other object. Verifying this value
    /// distinguishes a wrong key from corrupt data.
    key_check: String,
}

/// A handle to the directory or object storage location that holds the backups of one ledger.
#[derive(Debug, Clone)]
pub struct Repository {
    pub(crate) storage: Arc<dyn ObjectStorage>,
    pub(crate) protection: ObjectProtection,
    /// The directory of a local repository, or `None` for object storage.
    pub(crate) directory: Option<PathBuf>,
    /// The repository's URL or absolute path, in a canonical spelling.
    pub(crate) location: String,
    /// The number of log objects in a new index segment, and the number of segments that one merge combines.
    pub(crate) index_fan_in: usize,
    /// Held while a checkpoint is stored, so that its chunks are not taken for those of an interrupted download.
    pub(crate) checkpoint_lock: Arc<tokio::sync::Mutex<()>>,
    /// How long a failing storage request is retried.
    pub(crate) retry_timeout: Duration,
    /// The id of the writer's exclusive lease, which is checked before every write or deletion. `None` in a reader's
    /// handle.
    pub(crate) writer_lease_id: Option<LeaseId>,
}

fn load_protection(key_file: Option<&Path>) -> Result<ObjectProtection, RepositoryFault> {
    let secret =
        key_file.map(tls::read_seed).transpose().map_err(|fault| RepositoryFault::WrongKey(fault.to_string()))?;
    Ok(secret.map_or(ObjectProtection::Checksum, ObjectProtection::Encryption))
}

async fn write_metadata(objects: &dyn ObjectStorage, protection: &ObjectProtection) -> Result<(), RepositoryFault> {
    let (encrypted, key_check) = (
        matches!(protection, ObjectProtection::Encryption(_)),
        hex::encode(protection.protect(METADATA_FILE, Vec::new())),
    );
    let metadata = RepositoryMetadata { format: REPOSITORY_FORMAT_ID.to_owned(), encrypted, key_check };
    let metadata = Bytes::from(format!("{:#}\n", serde_json::json!(metadata)));
    with_retries(FIRST_REQUEST_RETRY_TIMEOUT, || objects.store(METADATA_FILE, metadata.clone())).await
}

impl Repository {
    pub(crate) fn new(objects: Arc<dyn ObjectStorage>, protection: ObjectProtection) -> Self {
        Self {
            storage: objects,
            protection,
            directory: None,
            location: String::new(),
            index_fan_in: 16,
            checkpoint_lock: Arc::default(),
            retry_timeout: READER_RETRY_TIMEOUT,
            writer_lease_id: None,
        }
    }

    /// Sets how long a failing storage request is retried. A short timeout suits a reader that can fall back to another
    /// data source.
    #[must_use]
    pub fn with_retry_timeout(self, retry_timeout: Duration) -> Self {
        Self { retry_timeout, ..self }
    }

    /// The directory of a local repository; `None` for object storage.
    pub fn directory(&self) -> Option<&Path> {
        self.directory.as_deref()
    }

    /// Whether `location` may hold a repository: it is in object storage, or it contains `repository.json`.
    #[must_use]
    pub fn may_exist_at(location: &str) -> bool {
        store::is_remote(location) || Path::new(location).join(METADATA_FILE).exists()
    }

    /// Opens an existing repository with the storage settings in the environment.
    ///
    /// # Errors
    /// If there is no repository at `location`, the storage fails, or the key is wrong.
    pub async fn open(location: &str, key_file: Option<&Path>) -> Result<Self, RepositoryFault> {
        Self::open_with_settings(location, key_file, &StorageSettings::from_environment()).await
    }

    /// Opens an existing repository with the given storage settings.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::open`].
    pub async fn open_with_settings(
        location: &str,
        key_file: Option<&Path>,
        settings: &StorageSettings,
    ) -> Result<Self, RepositoryFault> {
        let missing = || RepositoryFault::NoRepository(location.to_owned());
        if !Self::may_exist_at(location) {
            return Err(missing());
        }
        let protection = load_protection(key_file)?;
        let directory: Option<PathBuf> = (!store::is_remote(location)).then(|| location.into());
        let canonical_path = directory.as_ref().and_then(|directory| directory.canonicalize().ok());
        let repository = Self {
            directory,
            location: canonical_path.map_or(location.trim_end_matches('/').to_owned(), |it| it.display().to_string()),
            ..Self::new(Arc::new(store::open_store(location, settings)?), protection)
        };
        let metadata = with_retries(FIRST_REQUEST_RETRY_TIMEOUT, || repository.storage.fetch(METADATA_FILE))
            .await?
            .ok_or_else(missing)?;
        let metadata: RepositoryMetadata = serde_json::from_slice(&metadata)
            .map_err(|_malformed| RepositoryFault::ObjectCorrupt(METADATA_FILE.to_owned()))?;
        if metadata.format != REPOSITORY_FORMAT_ID {
            return Err(BackupFault::FormatUnknown { declared_format: metadata.format }.into());
        }
        let key_matches = hex::decode(metadata.key_check)
            .is_ok_and(|check| repository.protection.verify_and_decode(METADATA_FILE, check).is_some());
        let reason = match (metadata.encrypted, key_file) {
            _ if key_matches => return Ok(repository),
            (true, None) => "the repository is encrypted: specify its key with --key-file",
            (true, Some(_)) => "the repository is encrypted with a different key from the one in --key-file",
            (false, Some(_)) => {
                "the repository is not encrypted: omit --key-file, or create a new, encrypted repository"
            }
            (false, None) => return Err(RepositoryFault::ObjectCorrupt(METADATA_FILE.to_owned())),
        };
        Err(RepositoryFault::WrongKey(reason.to_owned()))
    }

    /// Opens a repository, or creates one if the location is empty.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::open`], and if the location holds unrelated files.
    pub async fn open_or_create(location: &str, key_file: Option<&Path>) -> Result<Self, RepositoryFault> {
        match Self::open(location, key_file).await {
            Err(RepositoryFault::NoRepository(_)) => {}
            opened => return opened,
        }
        let protection = load_protection(key_file)?;
        if !store::is_remote(location) {
            let create_result =
                std::fs::create_dir_all(location).and_then(|()| seams::files::sync_directory_of(Path::new(location)));
            create_result.map_err(|fault| RepositoryFault::UnusableLocation(format!("{location}: {fault}")))?;
        }
        let store = store::open_store(location, &StorageSettings::from_environment())?;
        // Refuse a location that contains unrelated files, because the clean-up of expired backups deletes objects that
        // it does not recognise.
        let listing =
            with_retries(FIRST_REQUEST_RETRY_TIMEOUT, || async { Ok(store.list_with_delimiter(None).await?) }.boxed())
                .await?;
        let mut names = listing.objects.iter().map(|object| &object.location).chain(&listing.common_prefixes);
        // A storage console represents a folder by an empty object, whose name within that folder is empty.
        if let Some(found) = names.find(|name| !["", "lost+found"].contains(&name.as_ref())) {
            return Err(BackupFault::NotEmpty { directory: location.into(), existing_entry: found.to_string() }.into());
        }
        write_metadata(&store, &protection).await?;
        tracing::warn!(location, "no repository found: created a new one");
        // Open the repository to verify the key, because another process may have created it at the same time with a
        // different key.
        Self::open(location, key_file).await
    }

    /// Opens or creates an unencrypted repository in the given storage, such as a simulated one.
    pub async fn open_in_store(store: Arc<dyn ObjectStore>) -> Result<Self, RepositoryFault> {
        if with_retries(FIRST_REQUEST_RETRY_TIMEOUT, || store.fetch(METADATA_FILE)).await?.is_none() {
            write_metadata(&store, &ObjectProtection::Checksum).await?;
        }
        Ok(Self::new(Arc::new(store), ObjectProtection::Checksum))
    }

    /// Returns whether `key_file` holds a repository's encryption key, by testing it against the `key_check` value from
    /// the repository's [report](Self::inspect). Pass `None` for an unencrypted repository.
    ///
    /// # Errors
    /// If the key file cannot be read.
    pub fn is_matching_key(key_file: Option<&Path>, key_check: &[u8]) -> Result<bool, RepositoryFault> {
        Ok(load_protection(key_file)?.verify_and_decode(METADATA_FILE, key_check.to_vec()).is_some())
    }

    pub(crate) async fn fetch_raw(&self, name: &str) -> Result<Option<Vec<u8>>, RepositoryFault> {
        with_retries(self.retry_timeout, || self.storage.fetch(name)).await
    }

    /// Fails if the repository has disappeared, for example because its disk was unmounted, or if another process has
    /// taken over as its writer.
    pub(crate) async fn check_metadata_and_lease(&self) -> Result<(), RepositoryFault> {
        if self.fetch_raw(METADATA_FILE).await?.is_none() {
            return Err(RepositoryFault::StoreFailed(format!("{METADATA_FILE} has disappeared")));
        }
        with_retries(self.retry_timeout, || self.check_lease().boxed()).await
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Vec<u8>, RepositoryFault> {
        self.fetch_raw(name)
            .await?
            .and_then(|object| self.protection.verify_and_decode(name, object))
            .ok_or_else(|| RepositoryFault::ObjectCorrupt(name.to_owned()))
    }

    pub(crate) async fn get_decoded<T: borsh::BorshDeserialize>(&self, name: &str) -> Result<T, RepositoryFault> {
        borsh::from_slice(&self.get(name).await?).map_err(|_malformed| RepositoryFault::ObjectCorrupt(name.to_owned()))
    }

    pub(crate) async fn put(&self, name: &str, content: Vec<u8>) -> Result<(), RepositoryFault> {
        let object = Bytes::from(self.protection.protect(name, content));
        let attempt = || async {
            self.check_lease().await?;
            self.storage.store(name, object.clone()).await
        };
        with_retries(self.retry_timeout, || attempt().boxed()).await
    }

    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<ObjectMeta>, RepositoryFault> {
        with_retries(self.retry_timeout, || self.storage.list_objects(directory)).await
    }

    /// Lists the objects in `directory` whose names consist of two numbers, and returns the pairs in ascending order.
    pub(crate) async fn list_numbered_objects(&self, directory: &str) -> Result<Vec<(u64, u64)>, RepositoryFault> {
        let mut pairs: Vec<_> =
            self.list(directory).await?.iter().filter_map(parse_name_numbers::<2>).map(Into::into).collect();
        pairs.sort_unstable();
        Ok(pairs)
    }

    pub(crate) async fn delete(&self, names: Vec<String>) -> Result<(), RepositoryFault> {
        for names in names.chunks(DELETIONS_PER_LEASE_CHECK_MAX) {
            let attempt = || async {
                self.check_lease().await?;
                self.storage.remove(names).await
            };
            with_retries(self.retry_timeout, || attempt().boxed()).await?;
        }
        Ok(())
    }
}

/// Parses an object's file name as exactly `N` numbers separated by hyphens.
pub(crate) fn parse_name_numbers<const N: usize>(object: &ObjectMeta) -> Option<[u64; N]> {
    parse_path_numbers(object.location.as_ref())
}

pub(crate) fn parse_path_numbers<const N: usize>(path: &str) -> Option<[u64; N]> {
    let numbers = path.rsplit('/').next()?.split('-').map(|number| number.parse().ok());
    numbers.collect::<Option<Vec<u64>>>()?.try_into().ok()
}
