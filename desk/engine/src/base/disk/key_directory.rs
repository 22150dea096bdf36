//! A key store in which each key file is named after its party.
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "the one real implementation")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use client::party_file::{KeySource, PartyFile, is_policy_key, is_unrelated_file};
use client::{AddressBook, Key, Signer};
use seams::OsEntropy;

use super::DeskDisk;
use super::local::LocalDisk;
use crate::base::error::DeskFault;
use crate::base::keys::{KeyService, LoadedSigners, PartyFiles, StoredKey};

/// The characters that are valid in a party name but not on every file system, as
/// `(character, percent escape, one-byte substitute)`. Party names never contain `%` or a substitute.
const FILE_NAME_ESCAPES: [(&str, &str, &str); 4] =
    [("/", "%2F", "~"), (":", "%3A", "="), ("*", "%2A", "@"), ("\"", "%22", "^")];
/// The maximum length of a key file's stem, given that file systems limit a file name to 255 bytes.
const STEM_BYTES_MAX: usize = 255 - ".key".len();
/// Changes that are closer together than this may leave a directory with the same modification time.
const TIMESTAMP_GRANULARITY: Duration = Duration::from_millis(100);

/// A directory of key files as written by `seriatim wallet keygen`. `alice.key` holds the key of the party `alice`, and
/// `A%2FS.key` the key of `A/S`. After a rotation, `alice.party` lists the current keys. A policy key file does not
/// define a party.
#[derive(Debug)]
pub struct KeyDirectory(pub PathBuf);

impl KeyDirectory {
    /// The name of the party whose key is in a file with this stem.
    ///
    /// # Errors
    /// Fails if the stem does not decode to a valid party name.
    pub fn party_name_from_stem(stem: &str) -> Result<String, client::NameFault> {
        let unescaped_name = FILE_NAME_ESCAPES
            .iter()
            .fold(stem.to_owned(), |text, (character, _, substitute)| text.replace(substitute, character));
        let stem = if Self::file_stem_for(&unescaped_name) == stem { unescaped_name.as_str() } else { stem };
        let unescape = |text: String, (character, escape, _): &(&str, &str, &str)| {
            text.replace(escape, character).replace(&escape.to_ascii_lowercase(), character)
        };
        AddressBook::valid_name(&FILE_NAME_ESCAPES.iter().fold(stem.to_owned(), unescape))
    }

    /// Returns the file stem for a party name. Special characters are percent-escaped, or replaced with one-byte
    /// substitutes if escaping would make the file name too long.
    pub(crate) fn file_stem_for(name: &str) -> String {
        let escaped_name = FILE_NAME_ESCAPES
            .iter()
            .fold(name.to_owned(), |text, (character, escape, _)| text.replace(character, escape));
        if escaped_name.len() <= STEM_BYTES_MAX {
            return escaped_name;
        }
        FILE_NAME_ESCAPES
            .iter()
            .fold(name.to_owned(), |text, (character, _, substitute)| text.replace(character, substitute))
    }

    /// Locks the directory, so that other desks neither read a partly written key nor create a duplicate. Returns
    /// `None` if locking fails, as it does on some file systems.
    fn lock(&self) -> Option<File> {
        File::open(&self.0).ok().filter(|directory| directory.lock().is_ok())
    }

    /// Returns the paths of the party files by party name, including party files next to the target of a symlinked key
    /// file.
    pub(crate) fn party_file_paths_by_name(&self) -> Result<BTreeMap<String, PathBuf>, DeskFault> {
        let links = self.list_files(".key", |path| path.is_symlink() && !is_policy_key(path))?.into_iter();
        let linked_party_files = links.filter_map(|(name, path)| Some((name, PartyFile::locate(&path).ok()??)));
        Ok(linked_party_files.chain(self.list_files(".party", |path| !is_unrelated_file(path))?).collect())
    }

    fn founding_key_paths(&self, is_wanted: &dyn Fn(&str) -> bool) -> Result<Vec<(String, PathBuf)>, DeskFault> {
        // Skip a key file such as `alice.key` if it contains a replacement key listed in `alice.party` instead of the
        // party's founding key.
        let is_replacement = |path: &Path| {
            PartyFile::load(&PartyFile::beside(path)).is_ok_and(|file| {
                file.keys.contains(&KeySource::File(path.to_owned()))
                    && Key::load(path).is_ok_and(|key| key.party() != file.party)
            })
        };
        let is_path_wanted = |path: &Path| {
            let stem = path.file_stem().unwrap_or_default().to_string_lossy();
            Self::party_name_from_stem(&stem).map_or(true, |name| is_wanted(&name))
        };
        self.list_files(".key", |path| is_path_wanted(path) && !is_policy_key(path) && !is_replacement(path))
    }

    /// Lists the files with `suffix` that satisfy `is_selected`, each with its party name.
    fn list_files(
        &self,
        suffix: &str,
        is_selected: impl Fn(&Path) -> bool,
    ) -> Result<Vec<(String, PathBuf)>, DeskFault> {
        let entries = match fs::read_dir(&self.0) {
            Err(absent) if absent.kind() == io::ErrorKind::NotFound => None,
            entries => Some(entries.map_err(|fault| DeskFault::file(&self.0, fault))?),
        };
        let mut files = Vec::new();
        for entry in entries.into_iter().flatten() {
            let path = entry.map_err(|fault| DeskFault::file(&self.0, fault))?.path();
            let file = path.file_name().unwrap_or_default().to_string_lossy();
            let Some(stem) = file.strip_suffix(suffix).filter(|stem| !stem.starts_with('.')) else { continue };
            if !is_selected(&path) {
                continue;
            }
            files.push((Self::party_name_from_stem(stem).map_err(|fault| DeskFault::file(&path, fault))?, path));
        }
        Ok(files)
    }
}

impl KeyService for KeyDirectory {
    fn signers(&self) -> Result<BTreeMap<String, Arc<dyn Signer>>, DeskFault> {
        self.new_signers(&|_| true)?.into_iter().map(|(name, signer)| Ok((name, signer?))).collect()
    }

    fn new_signers(&self, is_new: &dyn Fn(&str) -> bool) -> Result<LoadedSigners, DeskFault> {
        let _lock = self.lock();
        let mut signers = LoadedSigners::new();
        let mut seen = BTreeMap::new();
        for (name, path) in self.founding_key_paths(is_new)? {
            let name_key = AddressBook::name_key(&name).unwrap_or_default();
            if let Some((other_name, other_path)) = seen.insert(name_key, (name.clone(), path.clone())) {
                let reason = format!(
                    "{} has the same name apart from letter case or spelling: move one of the files away",
                    other_path.display()
                );
                signers.remove(&other_name);
                signers.insert(name, Err(DeskFault::file(&path, reason)));
                continue;
            }
            let load_error = |fault| {
                DeskFault::InvalidSettings(format!(
                    "{fault}. Keep or restore this key, because a new key would be a different party"
                ))
            };
            signers.insert(name, Key::load(&path).map(|key| -> Arc<dyn Signer> { Arc::new(key) }).map_err(load_error));
        }
        Ok(signers)
    }

    fn modified_at(&self) -> Option<SystemTime> {
        let modified_at = fs::metadata(&self.0).ok()?.modified().ok()?;
        let may_change_unnoticed = modified_at.elapsed().is_ok_and(|age| age < TIMESTAMP_GRANULARITY);
        Some(if may_change_unnoticed { SystemTime::now() } else { modified_at })
    }

    fn party_files(&self) -> Result<PartyFiles, DeskFault> {
        let load = |(name, path): (String, PathBuf)| {
            (name, PartyFile::load(&path).map_err(|fault| DeskFault::InvalidSettings(fault.to_string())))
        };
        Ok(self.party_file_paths_by_name()?.into_iter().map(load).collect())
    }

    fn create_key(&self, name: &str) -> Result<Arc<dyn Signer>, DeskFault> {
        let key = Key::generate(&OsEntropy);
        self.store_key(name, &key, None)?;
        Ok(Arc::new(key))
    }

    fn generate_key(&self) -> Option<Key> {
        Some(Key::generate(&OsEntropy))
    }

    fn store_key(&self, name: &str, key: &Key, scanned_version: Option<SystemTime>) -> Result<StoredKey, DeskFault> {
        let name = AddressBook::valid_name(name).map_err(|fault| DeskFault::InvalidSettings(fault.to_string()))?;
        LocalDisk.create_directory(&self.0).map_err(|fault| DeskFault::file(&self.0, fault))?;
        let (lock, path) = (self.lock(), self.0.join(format!("{}.key", Self::file_stem_for(&name))));
        let is_only_change = scanned_version.is_some() && self.modified_at() == scanned_version && !path.exists();
        if !is_only_change {
            let is_same = |other: &str| AddressBook::is_same_name(other, &name);
            let mut existing = self.founding_key_paths(&is_same)?.into_iter().chain(self.party_file_paths_by_name()?);
            if let Some((_, path)) = existing.find(|(other, _)| is_same(other)) {
                return Err(DeskFault::InUse(path));
            }
        }
        key.save(&path).map_err(|fault| DeskFault::InvalidSettings(fault.to_string()))?;
        let version = lock.as_ref().and_then(backdate);
        for created in [&path, &self.0] {
            seams::files::sync_directory_of(created).map_err(|fault| DeskFault::file(created, fault))?;
        }
        Ok(StoredKey { version, is_only_change })
    }
}

/// Gives a directory a modification time that no earlier or later change has, and returns it. Returns `None` if the file
/// system cannot store it exactly.
fn backdate(directory: &File) -> Option<SystemTime> {
    let time = SystemTime::now() - 2 * TIMESTAMP_GRANULARITY;
    directory.set_modified(time).ok()?;
    if directory.metadata().and_then(|it| it.modified()).is_ok_and(|stored| stored == time) {
        return Some(time);
    }
    directory.set_modified(SystemTime::now()).ok().and(None)
}
