//! The seam to the keys of the desk's parties, and a folder of key files behind it.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use client::{AddressBook, Key, Signer};
use seams::OsEntropy;

use crate::fault::DeskFault;

/// Where keys are kept. Its calls may block. An HSM or a key service implements this, and [`Signer`] for each key.
pub trait KeyService: Send + Sync + Debug + 'static {
    /// All keys, by the names of their parties. Called once, at the start.
    ///
    /// # Errors
    /// If a key cannot be used.
    fn signers(&self) -> Result<BTreeMap<String, Arc<dyn Signer>>, DeskFault>;

    /// Makes a key that nobody has seen before, and keeps it durably under this name.
    ///
    /// # Errors
    /// If the name is taken, or the key cannot be kept.
    fn create(&self, name: &str) -> Result<Arc<dyn Signer>, DeskFault>;
}

/// A folder of files as `seriatim wallet keygen` writes them. `alice.key` holds the key of the party `alice`.
#[derive(Debug)]
pub struct KeyFolder(pub PathBuf);

impl KeyService for KeyFolder {
    fn signers(&self) -> Result<BTreeMap<String, Arc<dyn Signer>>, DeskFault> {
        let mut signers = BTreeMap::<String, Arc<dyn Signer>>::new();
        let entries = match fs::read_dir(&self.0) {
            Err(absent) if absent.kind() == io::ErrorKind::NotFound => None,
            entries => Some(entries.map_err(|fault| DeskFault::file(&self.0, fault))?),
        };
        for entry in entries.into_iter().flatten() {
            let path = entry.map_err(|fault| DeskFault::file(&self.0, fault))?.path();
            let file = path.file_name().unwrap_or_default().to_string_lossy();
            let Some(stem) = file.strip_suffix(".key").filter(|stem| !stem.starts_with('.')) else { continue };
            let name = AddressBook::valid_name(stem).map_err(|fault| DeskFault::file(&path, fault))?;
            let key = Key::load(&path).map_err(|fault| DeskFault::Settings(fault.to_string()))?;
            if signers.insert(name, Arc::new(key)).is_some() {
                return Err(DeskFault::file(&path, "another key has this name in other letter case"));
            }
        }
        if signers.is_empty() {
            tracing::info!(folder = %self.0.display(), "no files NAME.key: the desk acts for nobody until it makes a key");
        }
        Ok(signers)
    }

    fn create(&self, name: &str) -> Result<Arc<dyn Signer>, DeskFault> {
        let (path, key) = (self.0.join(format!("{name}.key")), Key::generate(&OsEntropy));
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)
            .map_err(|fault| DeskFault::file(&self.0, fault))?;
        key.save(&path).map_err(|fault| DeskFault::Settings(fault.to_string()))?;
        for made in [&path, &self.0] {
            seams::files::sync_directory_of(made).map_err(|fault| DeskFault::file(made, fault))?;
        }
        Ok(Arc::new(key))
    }
}
