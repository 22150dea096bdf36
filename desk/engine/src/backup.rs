//! Backs up a running or stopped desk to a directory from which a desk can start.
//!
//! The outbox is copied first, then the journal, then everything else. An in-flight transaction is therefore in the
//! outbox or the journal, and the backup has the key of every party in the journal. The backup gets its final name only
//! when it is complete and durable.
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "a command of its own, outside the engine")]

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use borsh::BorshDeserialize;
use client::AddressBook;
use client::party_file::{KeySource, PartyFile, is_policy_key, read_key};
use ledger::Head;
use ledger::policy::{Policy, PublicKey};
use rusqlite::{Connection, OpenFlags};
use serde::Serialize;

use crate::base::disk::LOCK_TIMEOUT;
use crate::base::disk::key_directory::KeyDirectory;
use crate::base::error::DeskFault;
use crate::base::sqlite::{format_version, is_locked};
use crate::history::journal::file::FILE_NAME;
use crate::instructions;

const OUTBOX_DIRECTORY: &str = "outbox";
/// The databases other than the journal. Each is copied as a point-in-time snapshot.
const NON_JOURNAL_DATABASE_FILES: [&str; 3] = [instructions::store::FILE_NAME, "results.sqlite", "movements.sqlite"];
const KEYS_DIRECTORY: &str = "keys";
/// The file that records the locations of files outside the data directory. Each line has a default file name, a space
/// and a path.
const LOCATIONS_FILE: &str = "locations.txt";
/// The size in bytes of the largest file that is inspected as a possible key file.
const KEY_FILE_BYTES_MAX: u64 = 4_096;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The paths of the files that a desk can store outside its data directory. A path is `None` if it was not specified.
#[derive(Debug, Clone, Default)]
pub struct DeskLocations {
    /// The desk's key directory.
    pub key_directory: Option<PathBuf>,
    /// The desk's address book file.
    pub address_book: Option<PathBuf>,
    /// The file that contains the administrator token.
    pub token_file: Option<PathBuf>,
}

impl DeskLocations {
    /// Records these locations in the data directory, so that a backup can find the files.
    pub fn write_locations_file(self, data_dir: &Path) -> Result<(), DeskFault> {
        let (file, mut lines) = (data_dir.join(LOCATIONS_FILE), Vec::new());
        for (name, path) in self.into_named_paths().into_iter().filter_map(|(name, path)| Some((name, path?))) {
            if !is_same_file(&path, &data_dir.join(name)) {
                let path = std::path::absolute(&path).map_err(|fault| DeskFault::file(&path, fault))?;
                lines.push(format!("{name} {}\n", path.display()));
            }
        }
        seams::files::replace_with_mode(&file, lines.concat().as_bytes(), 0o600)
            .map_err(|fault| DeskFault::file(&file, fault))
    }

    /// Pairs each location with its default name in the data directory.
    fn into_named_paths(self) -> [(&'static str, Option<PathBuf>); 3] {
        [(KEYS_DIRECTORY, self.key_directory), (AddressBook::FILE, self.address_book), ("admin.token", self.token_file)]
    }

    /// Returns the files that are not in their default locations. Paths in `self` override the paths that the desk has
    /// recorded.
    fn external_paths(self, data_dir: &Path) -> Result<Vec<(&'static str, PathBuf)>, DeskFault> {
        let recorded = match seams::files::read_text(&data_dir.join(LOCATIONS_FILE)) {
            Err(absent) if absent.kind() == ErrorKind::NotFound => String::new(),
            recorded => recorded.map_err(|fault| DeskFault::file(&data_dir.join(LOCATIONS_FILE), fault))?,
        };
        let recorded =
            |name: &str| recorded.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ').map(Into::into));
        let found = self
            .into_named_paths()
            .into_iter()
            .filter_map(|(name, path)| Some((name, path.or_else(|| recorded(name))?)));
        let found: Vec<_> = found.filter(|(name, path)| !is_same_file(path, &data_dir.join(name))).collect();
        // The address book is optional, so it may be missing.
        match found.iter().find(|(name, path)| *name != AddressBook::FILE && !path.exists()) {
            Some((name, path)) => {
                Err(DeskFault::file(path, format!("does not exist: specify the location of the desk's {name}")))
            }
            None => Ok(found),
        }
    }
}

/// A summary of a desk backup's contents.
#[derive(Debug, Default, Serialize)]
pub struct DeskBackup {
    /// The directory that contains the backup.
    pub directory: PathBuf,
    /// The last batch recorded in the backup's journal.
    pub batch: u64,
    /// The number of key files in the backup.
    pub keys: usize,
    /// The number of PKCS#11 keys that the party files list. The backup contains neither these keys nor their PINs.
    pub hsm_keys: usize,
    /// The key files that the party files list, but that do not exist.
    pub missing_keys: Vec<PathBuf>,
    /// The admin and recovery key files, which the backup omits because a desk does not need them.
    pub omitted_keys: BTreeSet<PathBuf>,
    /// The desk's party files, which list each party's keys. Each file is paired with the party's latest known signing
    /// policy.
    #[serde(skip)]
    parties: Vec<(PartyFile, Policy)>,
    /// The total number of files in the backup.
    pub files: usize,
    /// The total size of the backup in bytes.
    pub bytes: u64,
}

/// Copies a desk's data directory and external files to a new directory that only its owner can read. `progress`
/// receives the number of journal bytes copied so far and the estimated total.
///
/// # Errors
/// Fails if there is no journal, the target is not empty, or a file cannot be copied. No partial backup is left behind.
pub fn back_up(
    data_dir: &Path,
    locations: DeskLocations,
    target: &Path,
    progress: &(dyn Fn(u64, u64) + Sync),
) -> Result<DeskBackup, DeskFault> {
    if let Err(fault) = fs::metadata(data_dir.join(FILE_NAME)) {
        let reason = format!("{fault}. Specify the desk's data directory with --data-dir, and run as the desk's user");
        return Err(DeskFault::file(&data_dir.join(FILE_NAME), reason));
    }
    let external_paths = &locations.external_paths(data_dir)?;
    let sources = external_paths.iter().map(|(_, path)| path.as_path()).chain([data_dir]);
    let (target, partial) = create_staging_directory(target, sources)?;
    let mut backup = DeskBackup { directory: target.clone(), ..DeskBackup::default() };
    let result = backup.copy_all(data_dir, external_paths, &partial, progress).and_then(|()| {
        let rename_result = fs::rename(&partial, &target).and_then(|()| seams::files::sync_directory_of(&target));
        rename_result
            .map_err(|fault| DeskFault::file(&target, format!("{fault}. Specify a directory that does not exist yet")))
    });
    if result.is_err() {
        drop(fs::remove_dir_all(&partial));
    }
    result.map(|()| backup)
}

/// Validates the target and creates the staging directory for the backup. Returns the absolute target path and the
/// staging path.
fn create_staging_directory<'a>(
    target: &Path,
    sources: impl Iterator<Item = &'a Path>,
) -> Result<(PathBuf, PathBuf), DeskFault> {
    let target_error = |fault: io::Error| DeskFault::file(target, fault);
    let absolute = fs::canonicalize(target).or_else(|_absent| std::path::absolute(target)).map_err(target_error)?;
    match fs::read_dir(&absolute).map(|mut entries| entries.next().is_none()) {
        Ok(false) => {
            return Err(DeskFault::file(
                target,
                "is not empty, and a backup never overwrites files: specify a new directory",
            ));
        }
        Err(fault) if fault.kind() != ErrorKind::NotFound => return Err(target_error(fault)),
        Ok(true) | Err(_) => {}
    }
    let (Some(parent), Some(name)) = (absolute.parent(), absolute.file_name()) else {
        return Err(DeskFault::file(target, "is not a valid name for a new directory"));
    };
    let existing = parent.ancestors().find_map(|directory| fs::canonicalize(directory).ok()).unwrap_or_default();
    if sources.filter_map(|source| fs::canonicalize(source).ok()).any(|source| existing.starts_with(source)) {
        return Err(DeskFault::file(
            target,
            "is inside a directory that is being backed up: specify a different location",
        ));
    }
    let partial = parent.join(format!("{}.partial-{}", name.to_string_lossy(), std::process::id()));
    fs::create_dir_all(parent)
        .and_then(|()| fs::DirBuilder::new().mode(0o700).create(&partial))
        .map_err(target_error)?;
    Ok((absolute, partial))
}

impl DeskBackup {
    fn copy_all(
        &mut self,
        data_dir: &Path,
        external_paths: &[(&str, PathBuf)],
        destination: &Path,
        progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<(), DeskFault> {
        let key_directory = external_paths
            .iter()
            .find(|(name, _)| *name == KEYS_DIRECTORY)
            .map_or_else(|| data_dir.join(KEYS_DIRECTORY), |it| it.1.clone());
        for file in KeyDirectory(key_directory.clone())
            .party_file_paths_by_name()?
            .values()
            .filter_map(|path| PartyFile::load(path).ok())
        {
            let copy = PartyFile::load(&data_dir.join(format!("policies/{}.party", file.party.address())));
            let policy = copy
                .as_ref()
                .ok()
                .filter(|copy| copy.changes.len() > file.changes.len())
                .unwrap_or(&file)
                .last_policy();
            self.parties.push((file, policy));
        }
        self.copy(&data_dir.join(OUTBOX_DIRECTORY), &destination.join(OUTBOX_DIRECTORY))?;
        self.copy_journal(&data_dir.join(FILE_NAME), &destination.join(FILE_NAME), progress)?;
        for name in NON_JOURNAL_DATABASE_FILES.into_iter().filter(|name| data_dir.join(name).exists()) {
            self.copy_database(&data_dir.join(name), &destination.join(name))?;
        }
        for (name, path) in external_paths {
            self.copy(path, &destination.join(name))?;
        }
        for name in list_directory(data_dir)? {
            let text = name.to_string_lossy();
            let is_copied = |database: &str| text.strip_prefix(database).is_some_and(is_database_file_suffix);
            if [OUTBOX_DIRECTORY, LOCATIONS_FILE, "lost+found"].contains(&&*text)
                || is_copied(FILE_NAME)
                || NON_JOURNAL_DATABASE_FILES.into_iter().any(is_copied)
            {
                continue;
            }
            // If an external location overrides this file, the desk does not use it, so copy it with the suffix
            // `.unused`.
            let is_replaced = external_paths.iter().any(|(external_name, _)| *external_name == text);
            let copy = if is_replaced { destination.join(format!("{text}.unused")) } else { destination.join(&name) };
            self.copy(&data_dir.join(&name), &copy)?;
        }

        self.copy_policy_keys(&key_directory, &destination.join(KEYS_DIRECTORY))?;
        let keys = list_directory(&destination.join(KEYS_DIRECTORY)).unwrap_or_default();
        self.keys += keys.iter().filter(|name| name.extension().is_some_and(|extension| extension == "key")).count();
        sync(destination)
    }

    /// Copies each party file with the key files that it lists, so that the backup is self-contained. Copying the key
    /// directory is not enough: a key file may be elsewhere, or a key rotation may have replaced the party file during
    /// the copy.
    fn copy_policy_keys(&mut self, from: &Path, destination: &Path) -> Result<(), DeskFault> {
        let settings_error = |fault| DeskFault::InvalidSettings(format!("{fault}. No backup was created"));
        for (name, original) in KeyDirectory(from.to_owned()).party_file_paths_by_name()? {
            let mut file = PartyFile::load(&original).map_err(settings_error)?;
            let name = PathBuf::from(match original.strip_prefix(from) {
                Ok(relative) => relative.as_os_str().to_owned(),
                Err(_linked) => format!("{}.party", KeyDirectory::file_stem_for(&name)).into(),
            });
            for (index, source) in file.keys.iter_mut().enumerate() {
                let KeySource::File(path) = source else {
                    self.hsm_keys += 1;
                    continue;
                };

                let local_name = path.file_name().filter(|key| is_same_file(path, &from.join(key)));
                // Leave admin and recovery keys out of the backup. A founding key in the key directory is still copied,
                // because the desk takes the party's name from that file name.
                if self.is_admin_only_key(path) && (local_name.is_none() || is_policy_key(path)) {
                    self.omitted_keys.insert(path.clone());
                    continue;
                }
                // Do not give the copy the extension `.key`, because the desk could then load it as the key of another
                // party.
                let copy = destination.join(
                    local_name
                        .map_or_else(|| name.with_extension(format!("key-{}-{index}", self.batch)), PathBuf::from),
                );
                if !path.exists() {
                    self.missing_keys.push(path.clone());
                } else if local_name.is_none() || !copy.exists() {
                    self.copy(path, &copy)?;
                    self.keys += usize::from(local_name.is_none());
                }
                *path = copy;
            }
            file.save(&destination.join(&name)).map_err(settings_error)?;
        }
        Ok(())
    }

    /// Whether `path` contains an admin or recovery key that none of the desk's parties needs for spending or reading.
    fn is_admin_only_key(&self, path: &Path) -> bool {
        let source = KeySource::File(path.to_owned());
        let recorded_public_key = || self.parties.iter().find_map(|(file, _)| file.public_key_of(&source));
        let Some(key) = read_key(path).ok().map(|key| PublicKey::from(key.party())).or_else(recorded_public_key) else {
            return false;
        };
        let (unneeded, others): (Vec<_>, Vec<_>) =
            self.parties.iter().partition(|(file, policy)| file.is_admin_or_recovery_key(&source, &key, Some(policy)));
        !unneeded.is_empty()
            && !others
                .iter()
                .any(|(file, policy)| policy.may_read(&key) || file.keys.iter().any(|it| it.is_same(&source)))
    }

    /// Recursively copies a file or directory, following symbolic links. Files that are deleted during the copy are
    /// skipped.
    fn copy(&mut self, from: &Path, to: &Path) -> Result<(), DeskFault> {
        let was_deleted = |fault: &io::Error| fault.kind() == ErrorKind::NotFound && !from.is_symlink();
        let metadata = match fs::metadata(from) {
            Err(fault) if was_deleted(&fault) => return Ok(()),
            found => found.map_err(|fault| DeskFault::file(from, fault))?,
        };
        if metadata.is_dir() {
            fs::DirBuilder::new().mode(0o700).create(to).map_err(|fault| DeskFault::file(to, fault))?;
            list_directory(from)?.iter().try_for_each(|name| self.copy(&from.join(name), &to.join(name)))?;
            return sync(to);
        }
        if metadata.len() <= KEY_FILE_BYTES_MAX && is_policy_key(from) && self.is_admin_only_key(from) {
            self.omitted_keys.insert(from.to_owned());
            return Ok(());
        }
        // Skip sockets and pipes, which have no content to copy.
        let mut source = match metadata.is_file().then(|| File::open(from)) {
            None => return Ok(()),
            Some(Err(fault)) if was_deleted(&fault) => return Ok(()),
            Some(opened) => opened.map_err(|fault| DeskFault::file(from, fault))?,
        };
        let copy_result = create_private_file(to).and_then(|mut copy| io::copy(&mut source, &mut copy));
        self.bytes += copy_result.map_err(|fault| DeskFault::file(to, fault))?;
        self.files += 1;
        sync(to)
    }

    fn copy_database(&mut self, from: &Path, to: &Path) -> Result<(), DeskFault> {
        create_private_file(to).map_err(|fault| DeskFault::file(to, fault))?;
        let mark = |()| match from.ends_with(instructions::store::FILE_NAME) {
            true => Connection::open(to)?.execute_batch(instructions::store::MARK_AS_BACKUP_SQL),
            false => Ok(()),
        };
        vacuum_into(from, to)
            .and_then(mark)
            .map_err(|fault| DeskFault::file(from, format!("cannot be copied to {}: {fault}", to.display())))?;
        (self.files, self.bytes) = (self.files + 1, self.bytes + fs::metadata(to).map_or(0, |file| file.len()));
        sync(to)
    }

    /// Copies a point-in-time snapshot of the journal while the desk continues to write.
    fn copy_journal(&mut self, from: &Path, to: &Path, progress: &(dyn Fn(u64, u64) + Sync)) -> Result<(), DeskFault> {
        let size = |path: &Path| fs::metadata(path).map_or(0, |file| file.len());
        create_private_file(to).map_err(|fault| DeskFault::file(to, fault))?;
        let (running, ended) = channel::<()>();
        let copy_result = std::thread::scope(|scope| {
            scope.spawn(move || {
                while ended.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    progress(size(to), size(from).max(size(to)));
                }
            });
            let _running = running;
            snapshot_journal(from, to)
        });
        self.batch = match copy_result {
            Ok(Some(batch)) => batch,
            Ok(None) => return Err(DeskFault::file(from, "is empty or corrupt, so no backup was created")),
            Err(fault) if is_locked(&fault) => {
                let reason =
                    "is locked. Earlier desk versions lock this file while they run: stop the desk to back it up";
                return Err(DeskFault::file(from, reason));
            }
            Err(fault) => return Err(DeskFault::file(from, format!("cannot be copied to {}: {fault}", to.display()))),
        };
        (self.files, self.bytes) = (self.files + 1, self.bytes + size(to));
        progress(size(to), size(to));
        sync(to)
    }
}

fn vacuum_into(from: &Path, to: &Path) -> rusqlite::Result<()> {
    let source = Connection::open_with_flags(from, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    source.busy_timeout(LOCK_TIMEOUT)?;
    source.execute("VACUUM INTO CAST(? AS TEXT)", [to.as_os_str().as_encoded_bytes()]).map(drop)
}

/// Copies the journal and returns the last batch recorded in the copy, or `None` if the file is not a valid journal.
fn snapshot_journal(from: &Path, to: &Path) -> rusqlite::Result<Option<u64>> {
    vacuum_into(from, to)?;
    let copy = Connection::open(to)?;
    match format_version(&copy)? {
        0 => return Ok(None),
        1 => {}
        // Mark the copied outbox as stale. The running desk may later report that a transaction in this outbox had no
        // effect, so a restored desk must not resend it.
        _ => drop(copy.execute("UPDATE origin SET is_outbox_own = 0", [])?),
    }
    let head: Option<Vec<u8>> = copy.query_row("SELECT head FROM followed", [], |row| row.get(0))?;
    Ok(head.map_or(Some(0), |head| Head::try_from_slice(&head).ok().map(|head| head.batch)))
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let resolve_path = |path: &Path| fs::canonicalize(path).or_else(|_absent| std::path::absolute(path)).ok();
    resolve_path(one) == resolve_path(other)
}

fn is_database_file_suffix(suffix: &str) -> bool {
    ["", "-wal", "-shm", "-journal"].contains(&suffix)
}

fn list_directory(directory: &Path) -> Result<Vec<PathBuf>, DeskFault> {
    let names =
        fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.file_name().into())).collect());
    names.map_err(|fault| DeskFault::file(directory, fault))
}

fn create_private_file(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

fn sync(path: &Path) -> Result<(), DeskFault> {
    File::open(path).and_then(|file| file.sync_all()).map_err(|fault| DeskFault::file(path, fault))
}
