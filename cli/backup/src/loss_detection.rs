//! Records that a repository has existed, so that an unmounted volume or an emptied bucket is not silently initialised
//! as a new repository.

use std::path::Path;

use service::lost_state::{LostPersistentState, StateInventory, check_operator_accepted_losses};

use crate::{Repository, RepositoryFault, store};

/// Settings for detecting a lost repository: where its existence is recorded, and whether the operator has accepted the
/// loss.
#[derive(Debug, Clone, Copy)]
pub struct LossDetectionOptions<'a> {
    /// The directory in which the repository's existence is recorded. It defaults to the parent directory of a local
    /// repository, and has no default for object storage.
    pub state_dir: Option<&'a Path>,
    /// The value of `--accept-lost`, with which the operator allows a lost repository to be created again.
    pub accepted_state_losses: Option<&'a str>,
}

impl LossDetectionOptions<'_> {
    /// Opens a repository, or creates it unless it is known to have existed. Also returns whether it replaces a lost
    /// one.
    ///
    /// # Errors
    /// If [`Repository::open_or_create`] fails, or the repository was lost and the operator has not accepted the loss.
    pub async fn open_or_create(
        self,
        location: &str,
        key_file: Option<&Path>,
    ) -> Result<(Repository, bool), RepositoryFault> {
        let Some((inventory, entry)) =
            self.inventory_and_entry_name(location).map_err(RepositoryFault::StateInventoryIo)?
        else {
            return Ok((Repository::open_or_create(location, key_file).await?, false));
        };
        let repository = match Repository::open(location, key_file).await {
            Err(RepositoryFault::NoRepository(_)) => None,
            opened => Some(opened?),
        };
        let is_lost =
            repository.is_none() && inventory.entries().map_err(RepositoryFault::StateInventoryIo)?.contains(&entry);
        let lost_state = is_lost.then(|| LostPersistentState {
            name: "repository",
            description: format!("the backup repository {location}"),
            consequence: "A new repository is then created, from which no earlier point in time can be restored",
        });
        check_operator_accepted_losses(lost_state.as_slice(), self.accepted_state_losses)?;
        let repository = match repository {
            Some(repository) => repository,
            None => Repository::open_or_create(location, key_file).await?,
        };
        match inventory.record(&entry) {
            Ok(()) => {}
            Err(error) if self.state_dir.is_some() => return Err(RepositoryFault::StateInventoryIo(error)),
            Err(error) => {
                tracing::warn!(%error, "the loss of this repository would go unnoticed: set --state-dir to a writable directory");
            }
        }
        Ok((repository, is_lost))
    }

    fn inventory_and_entry_name(self, location: &str) -> std::io::Result<Option<(StateInventory, String)>> {
        if store::is_remote(location) {
            let entry = location.trim_end_matches('/').to_owned();
            return Ok(self.state_dir.map(|directory| (StateInventory::in_directory(directory), entry)));
        }
        let path = std::path::absolute(location)?;
        Ok(Some(match self.state_dir {
            Some(directory) => {
                (StateInventory::in_directory(directory), path.components().as_path().display().to_string())
            }
            None => StateInventory::for_path(&path),
        }))
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[tokio::test]
    async fn a_lost_repository_is_created_again_only_if_the_operator_accepts_the_loss() {
        for (state_dir, removed) in [(None, "volume/repository"), (Some("state"), "volume")] {
            let root = tempfile::tempdir().unwrap();
            let (path, state_dir) = (root.path().join("volume/repository"), state_dir.map(|it| root.path().join(it)));
            let record = LossDetectionOptions { state_dir: state_dir.as_deref(), accepted_state_losses: None };
            let location = path.to_str().unwrap();
            record.open_or_create(&format!("{location}/"), None).await.unwrap();
            std::fs::remove_dir_all(root.path().join(removed)).unwrap();
            assert!(matches!(record.open_or_create(location, None).await, Err(RepositoryFault::RepositoryLost(_))));
            assert!(!path.exists());
            LossDetectionOptions { accepted_state_losses: Some("repository"), ..record }
                .open_or_create(location, None)
                .await
                .unwrap();
            record.open_or_create(location, None).await.unwrap();
        }
    }
}
