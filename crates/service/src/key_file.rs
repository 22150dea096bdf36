//! A process's private key, created on the first start.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::Context;
use ledger::signature::SigningKey;
use seams::{Entropy, OsEntropy};
use tls::{KeyFault, read_seed, write_seed};

use crate::lost_state::{LostPersistentState, StateInventory, check_operator_accepted_losses};

/// The file with a process's private key.
#[derive(Debug, Clone, Copy)]
pub struct KeyFile<'a> {
    /// The path of the key file.
    pub path: &'a Path,
    /// The value of `--accept-lost`, with which the operator can allow a lost key to be replaced.
    pub accept_lost_flag_value: Option<&'a str>,
    /// A description of the consequences of replacing a lost key. See [`LostPersistentState::consequence`].
    pub loss_consequence: &'static str,
}

impl KeyFile<'_> {
    /// Reads the key. If the file is missing and `had_key` returns `false`, this is the first start and a new key is
    /// created.
    ///
    /// # Errors
    /// If the file cannot be read or created, or was lost and the operator has not accepted that.
    pub fn open(self, had_key: impl FnOnce() -> anyhow::Result<bool>) -> anyhow::Result<SigningKey> {
        let seed = match read_seed(self.path) {
            Err(KeyFault::File { source, .. }) if source.kind() == ErrorKind::NotFound => None,
            loaded => Some(loaded.context(
                "the private key cannot be read. Restore the original key file, because the cluster does not trust \
                 this process under a different key",
            )?),
        };
        let lost_key = (seed.is_none() && had_key()?).then(|| LostPersistentState {
            name: "key",
            description: format!("the key file {}", self.path.display()),
            consequence: self.loss_consequence,
        });
        check_operator_accepted_losses(lost_key.as_slice(), self.accept_lost_flag_value)?;
        Ok(SigningKey::from_seed(seed.map_or_else(|| create_key_file(self.path), Ok)?))
    }

    /// Returns whether this key has been used before, according to the inventory file (the list of previously used
    /// state) in the key's directory.
    ///
    /// # Errors
    /// If the inventory cannot be read.
    pub fn is_in_inventory(self) -> anyhow::Result<bool> {
        let (inventory, entry) = StateInventory::for_path(self.path);
        Ok(inventory.entries()?.contains(&entry))
    }

    /// Adds the key to the inventory file (the list of previously used state) in its directory, so that a later loss of
    /// the key is detected.
    pub fn add_to_inventory(self) {
        let (inventory, entry) = StateInventory::for_path(self.path);
        // Ignore a read-only directory, such as a mounted secret, because no replacement key can be created there
        // either.
        if let Err(error) = inventory.record(&entry)
            && !matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem)
        {
            tracing::warn!(%error, "the key file cannot be recorded, so its loss may go unnoticed");
        }
    }
}

fn create_key_file(path: &Path) -> anyhow::Result<[u8; 32]> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let error_context = || format!("creating key file {}", path.display());
    fs::create_dir_all(parent).with_context(error_context)?;
    let mut seed = [0; 32];
    OsEntropy.fill(&mut seed);
    write_seed(path, &seed)?;
    // Make the directory entry durable before the public key is published.
    fs::File::open(parent).and_then(|directory| directory.sync_all()).with_context(error_context)?;
    Ok(seed)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_key_file_is_created_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("sub/node.key");
        let file = KeyFile { path: &path, accept_lost_flag_value: None, loss_consequence: "" };
        let open = |file: KeyFile<'_>| file.open(|| file.is_in_inventory()).map(|key| key.party());
        let created = open(file).unwrap();
        file.add_to_inventory();
        assert_eq!(open(file).unwrap(), created);

        fs::remove_file(&path).unwrap();
        assert!(open(file).unwrap_err().to_string().contains("sub/node.key") && !path.exists());
        assert_ne!(open(KeyFile { accept_lost_flag_value: Some("key"), ..file }).unwrap(), created);
    }
}
