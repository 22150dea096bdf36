//! A repository: sealed objects by name. docs/runbooks/continuous-backups.md describes the layout.

use std::path::Path;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use node::backup::BackupFault;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};
use serde::{Deserialize, Serialize};

use super::seal::Seal;
use super::{RepositoryFault, store};

const DESCRIPTION: &str = "repository.json";
const FORMAT: &str = "seriatim-repository 1";

/// The one object that is not sealed.
#[derive(Serialize, Deserialize)]
struct RepositoryDescription {
    format: String,
    encrypted: bool,
    /// An empty sealed object in hexadecimal, which tells a wrong key from damage.
    key_check: String,
}

/// The backups of one ledger.
#[derive(Debug)]
pub(crate) struct Repository {
    store: Arc<dyn ObjectStore>,
    pub(super) seal: Seal,
}

fn seal(key_file: Option<&Path>) -> Result<Seal, RepositoryFault> {
    let secret =
        key_file.map(tls::read_seed).transpose().map_err(|fault| RepositoryFault::WrongKey(fault.to_string()))?;
    Ok(secret.map_or(Seal::Checksum, Seal::Encryption))
}

impl Repository {
    /// Whether a location can be a repository, as opposed to a plain backup or nothing.
    pub(crate) fn may_be_at(location: &str) -> bool {
        store::is_remote(location) || Path::new(location).join(DESCRIPTION).exists()
    }

    pub(crate) async fn open(location: &str, key_file: Option<&Path>) -> Result<Self, RepositoryFault> {
        let missing = || RepositoryFault::NoRepository(location.to_owned());
        if !Self::may_be_at(location) {
            return Err(missing());
        }
        let repository = Self { seal: seal(key_file)?, store: store::at(location)? };
        let found = repository.fetch(DESCRIPTION).await?.ok_or_else(missing)?;
        let found: RepositoryDescription = serde_json::from_slice(&found)
            .map_err(|_malformed| RepositoryFault::ObjectDamaged(DESCRIPTION.to_owned()))?;
        if found.format != FORMAT {
            return Err(BackupFault::FormatUnknown { found: found.format }.into());
        }
        let fits = hex::decode(found.key_check).is_ok_and(|check| repository.seal.open(DESCRIPTION, check).is_some());
        let why = match (found.encrypted, key_file) {
            _ if fits => return Ok(repository),
            (true, None) => "the repository is encrypted: give its key with --key-file",
            (true, Some(_)) => "the repository is encrypted with another key than that of --key-file",
            (false, Some(_)) => {
                "the repository is not encrypted: leave out --key-file, or start a new repository with it"
            }
            (false, None) => return Err(RepositoryFault::ObjectDamaged(DESCRIPTION.to_owned())),
        };
        Err(RepositoryFault::WrongKey(why.to_owned()))
    }

    /// Opens a repository, or makes one if the location is empty.
    pub(crate) async fn open_or_create(location: &str, key_file: Option<&Path>) -> Result<Self, RepositoryFault> {
        match Self::open(location, key_file).await {
            Err(RepositoryFault::NoRepository(_)) => {}
            opened => return opened,
        }
        let seal = seal(key_file)?;
        if !store::is_remote(location) {
            let made =
                std::fs::create_dir_all(location).and_then(|()| seams::files::sync_directory_of(Path::new(location)));
            made.map_err(|fault| RepositoryFault::Location(format!("{location}: {fault}")))?;
        }
        let store = store::at(location)?;
        // expiry deletes what it does not know, so the place must be the repository's alone
        let there = store.list_with_delimiter(None).await?;
        let mut names = there.objects.iter().map(|object| &object.location).chain(&there.common_prefixes);
        if let Some(found) = names.find(|name| name.as_ref() != "lost+found") {
            return Err(BackupFault::NotEmpty { directory: location.into(), found: found.to_string() }.into());
        }
        let key_check = hex::encode(seal.close(DESCRIPTION, Vec::new()));
        let description = RepositoryDescription { format: FORMAT.to_owned(), encrypted: key_file.is_some(), key_check };
        store.put(&DESCRIPTION.into(), format!("{:#}\n", serde_json::json!(description)).into()).await?;
        tracing::warn!(location, "there was no repository: made a new one");
        Ok(Self { store, seal })
    }

    async fn fetch(&self, name: &str) -> Result<Option<Vec<u8>>, RepositoryFault> {
        match self.store.get(&name.into()).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            found => Ok(Some(found?.bytes().await?.into())),
        }
    }

    /// Fails if the repository is gone, for example because its disk is no longer mounted.
    pub(super) async fn require_present(&self) -> Result<(), RepositoryFault> {
        self.fetch(DESCRIPTION)
            .await?
            .map(drop)
            .ok_or_else(|| RepositoryFault::StoreFailed(format!("{DESCRIPTION} is gone")))
    }

    pub(super) async fn get(&self, name: &str) -> Result<Vec<u8>, RepositoryFault> {
        self.fetch(name)
            .await?
            .and_then(|object| self.seal.open(name, object))
            .ok_or_else(|| RepositoryFault::ObjectDamaged(name.to_owned()))
    }

    pub(super) async fn put(&self, name: &str, content: Vec<u8>) -> Result<(), RepositoryFault> {
        self.store.put(&name.into(), self.seal.close(name, content).into()).await?;
        Ok(())
    }

    pub(super) async fn list(&self, folder: &str) -> Result<Vec<ObjectMeta>, RepositoryFault> {
        Ok(self.store.list(Some(&folder.into())).try_collect().await?)
    }

    /// The objects of a folder whose names are two numbers, in ascending order.
    pub(super) async fn numbered(&self, folder: &str) -> Result<Vec<(u64, u64)>, RepositoryFault> {
        let numbers = |object: &ObjectMeta| {
            let (first, second) = object.location.filename()?.split_once('-')?;
            first.parse().ok().zip(second.parse().ok())
        };
        let mut found: Vec<_> = self.list(folder).await?.iter().filter_map(numbers).collect();
        found.sort_unstable();
        Ok(found)
    }

    pub(super) async fn delete(&self, names: Vec<String>) -> Result<(), RepositoryFault> {
        let names = stream::iter(names).map(|name| Ok(name.into())).boxed();
        Ok(self.store.delete_stream(names).try_for_each(|_| async { Ok(()) }).await?)
    }
}
