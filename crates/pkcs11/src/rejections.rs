//! Records PIN rejections in one file per token, so that no process sends a rejected PIN again.
//!
//! Each line identifies the source of a rejected PIN: an environment variable, or a file with its inode and
//! modification time. Nothing derived from the PIN is stored, not even its length.

use std::collections::BTreeSet;
use std::env;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::PathBuf;
use std::sync::OnceLock;

use cryptoki::slot::TokenInfo;
use ledger::identifier::tagged_hash;
use seams::sync::Mutex;

use crate::Fault;
use crate::uri::PinSource;

static REJECTED_PINS_FALLBACK_DIRECTORY: OnceLock<PathBuf> = OnceLock::new();
/// The PIN rejections that could not be written to disk. Each entry is the name of the token's rejection file and the
/// line that should have been appended.
static UNSAVED_PIN_REJECTIONS: Mutex<BTreeSet<(String, String)>> = Mutex::new(BTreeSet::new());

/// Sets where rejected PINs are recorded if the user has no writable home directory, as in most containers.
pub fn set_rejected_pins_fallback_directory(directory: PathBuf) {
    REJECTED_PINS_FALLBACK_DIRECTORY.get_or_init(|| directory);
}

/// The record of the PINs that a token has rejected. The file is locked while this value exists, so that concurrent
/// processes see a rejection before they send the same PIN.
pub(crate) struct RejectedPins {
    file_name: String,
    file: Option<(PathBuf, File)>,
}

impl RejectedPins {
    pub(crate) fn open_and_lock(token: &TokenInfo) -> Self {
        let identity = [token.manufacturer_id(), token.serial_number(), token.label()].join("\0");
        let name = hex::encode(&tagged_hash(b"seriatim hsm pin", &[identity.as_bytes()])[..8]);
        let user = fs::metadata("/proc/self").map(|process| process.uid()).ok();
        let path_from_env = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
        let directories = [
            path_from_env("XDG_STATE_HOME").map(|state| state.join("seriatim/rejected-pins")),
            path_from_env("HOME").map(|home| home.join(".local/state/seriatim/rejected-pins")),
            REJECTED_PINS_FALLBACK_DIRECTORY.get().map(|directory| directory.join("rejected-pins")),
            user.map(|user| env::temp_dir().join(format!("seriatim-rejected-pins-{user}"))),
        ];
        let open = |directory: PathBuf| {
            DirBuilder::new().recursive(true).mode(0o700).create(&directory).ok()?;
            // Check the owner, because another user may have created the temporary directory.
            directory.symlink_metadata().ok().filter(|metadata| user.is_none_or(|user| metadata.uid() == user))?;
            let path = directory.join(&name);
            let file = File::options().read(true).append(true).create(true).open(&path).ok()?;
            file.lock().ok().map(|()| (path, file))
        };
        Self { file: directories.into_iter().flatten().find_map(open), file_name: name }
    }

    /// Fails if the token has already rejected this PIN. `version` comes from `pin_source_version`, and identifies the
    /// file or environment variable that supplies the PIN.
    pub(crate) fn check_not_rejected(&mut self, version: &str) -> Result<(), Fault> {
        if UNSAVED_PIN_REJECTIONS.lock().contains(&(self.file_name.clone(), version.to_owned())) {
            return Err(Fault::PinPreviouslyRejected(None));
        }
        let (Some((path, file)), mut text) = (&mut self.file, String::new()) else { return Ok(()) };
        if file.read_to_string(&mut text).is_err() || text.lines().any(|line| line == version) {
            return Err(Fault::PinPreviouslyRejected(Some(path.clone())));
        }
        Ok(())
    }

    pub(crate) fn add(self, version: String) {
        let append = |(_, mut file): (_, File)| writeln!(file, "{version}").and_then(|()| file.sync_all()).is_ok();
        if !self.file.is_some_and(append) {
            UNSAVED_PIN_REJECTIONS.lock().insert((self.file_name, version));
        }
    }

    pub(crate) fn clear(self) -> io::Result<()> {
        UNSAVED_PIN_REJECTIONS.lock().retain(|(name, _)| *name != self.file_name);
        self.file.map_or(Ok(()), |(_, file)| file.set_len(0))
    }
}

/// Returns a version string for a PIN source, which changes whenever a PIN file is rewritten. Changes to an environment
/// variable cannot be detected.
pub(crate) fn pin_source_version(source: &PinSource) -> String {
    match source {
        PinSource::Environment(name) => format!("env {name:?}"),
        PinSource::File(path) => {
            let file_version =
                fs::metadata(path).map(|file| (file.ino(), file.mtime(), file.mtime_nsec())).unwrap_or_default();
            format!("file {:?} {file_version:?}", path.canonicalize().as_ref().unwrap_or(path))
        }
    }
}
