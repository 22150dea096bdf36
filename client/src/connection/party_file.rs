//! Party files, which record the locations of a party's keys.
//!
//! A founding key identifies its party, but a signing policy's key does not, so the file `NAME.party` records which
//! party its keys sign for. The file also stores the party's committed policy changes, which are used to detect and
//! repair a rollback of the ledger.

mod fault;
mod history;
mod policy_key;
mod source;
mod text;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs};

use ledger::policy::{PublicKey, SignedPolicyChange};
use ledger::{ClusterId, Party};
use seams::files;

use crate::connection::client::Client;
use crate::connection::policy::KeySigner;
use crate::connection::policy::PolicySigner;
use crate::transaction::key::Key;
use proto::convert::Consistency;

pub use fault::PartyFileFault;

#[doc(hidden)]
pub use history::{UnfinishedChange, policy_version, retired_keys};
#[doc(hidden)]
pub use pkcs11::close_sessions as close_hsm_sessions;
pub use policy_key::{is_policy_key, read_key, write_policy_key};
pub use source::KeySource;
pub use text::is_party_file;

const PARTY_FILE_EXTENSION: &str = "party";

/// A party, and the keys that sign for it on this machine.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartyFile {
    /// The party that the keys sign for.
    pub party: Party,
    /// The ledger on which the keys sign for the party. `None` accepts any ledger.
    pub ledger: Option<ClusterId>,
    /// The locations of the party's keys. Paths in this field are relative to the working directory; in the saved file,
    /// they are relative to the party file's directory.
    pub keys: Vec<KeySource>,
    /// The secret that a desk uses to name and encrypt the party's on-ledger hold and cancellation records. Only the
    /// founding key can derive the secret.
    pub marker_secret: Option<[u8; 32]>,
    /// The party's committed policy changes, oldest first.
    pub changes: Vec<SignedPolicyChange>,
    /// The public keys of the file's HSM keys and admin keys, stored so that those private keys are opened only when
    /// needed.
    public_keys: Vec<(KeySource, PublicKey)>,
    /// Keys that are considered unsafe because a discarded policy change added or retired them. The owner discarded
    /// those changes after a ledger restore lost them, so only this file still records the keys.
    #[doc(hidden)]
    pub discarded_keys: BTreeSet<PublicKey>,
    /// The last policy change that was started with this file. Cleared when the party's policy changes.
    #[doc(hidden)]
    pub unfinished_change: Option<UnfinishedChange>,
    /// The last policy version that the file's owner approved. Set only if `changes` also has later changes that were
    /// made elsewhere.
    approved_policy_version: Option<u64>,
}

impl PartyFile {
    /// Creates a party file in memory, with no keys listed.
    #[must_use]
    pub const fn new(party: Party) -> Self {
        Self {
            party,
            ledger: None,
            keys: Vec::new(),
            marker_secret: None,
            changes: Vec::new(),
            public_keys: Vec::new(),
            discarded_keys: BTreeSet::new(),
            unfinished_change: None,
            approved_policy_version: None,
        }
    }

    /// The path of the party file that belongs to a key file: `alice.party` for `alice.key`.
    #[must_use]
    pub fn beside(key: &Path) -> PathBuf {
        if key.extension().is_some_and(|extension| extension == "key" || extension == PARTY_FILE_EXTENSION) {
            return key.with_extension(PARTY_FILE_EXTENSION);
        }
        // Append the extension instead of replacing it, so that keys named `bank.eu` and `bank.us` get different party
        // files.
        let mut name = key.as_os_str().to_owned();
        name.push(format!(".{PARTY_FILE_EXTENSION}"));
        name.into()
    }

    /// Returns `path` if it is a party file, or else the party file beside it, if there is one. The key file need not
    /// exist.
    ///
    /// # Errors
    /// If the directory cannot be read, or `path` is another party's founding key, which the party file does not list.
    pub fn locate(path: &Path) -> Result<Option<PathBuf>, PartyFileFault> {
        if path.to_str().is_some_and(pkcs11::Uri::has_scheme) {
            return Err(PartyFileFault::Source(policy_key::PKCS11_URI_HINT.to_owned()));
        }
        if is_party_file(path) {
            return Ok(Some(path.to_owned()));
        }
        let beside = Self::beside(path);
        if !beside.try_exists().map_err(PartyFileFault::io_error_mapper(&beside))? {
            // A symbolic link to a key file shares the party file of its target.
            let target = fs::canonicalize(path).ok().filter(|_| path.is_symlink());
            return target.map_or(Ok(None), |target| Self::locate(&target));
        }
        if is_unrelated_file(&beside) {
            return Ok(None);
        }
        if let (Some(Ok(key)), Ok(file)) = (path.is_file().then(|| Key::load(path)), Self::load(&beside))
            && key.party() != file.party
            && !file.keys.iter().any(|listed| listed.is_same(&KeySource::File(path.to_owned())))
        {
            let reason = format!("it belongs to another party than the key {}: rename one of them", path.display());
            return Err(PartyFileFault::Invalid { path: beside, reason });
        }
        Ok(Some(beside))
    }

    /// Loads the party file that [`Self::locate`] finds. If `path` is a founding key without a party file, returns an
    /// unsaved party file that lists only that key.
    ///
    /// # Errors
    /// If [`Self::load`] fails, or the path is a policy key without a party file.
    pub fn open(path: &Path) -> Result<Self, PartyFileFault> {
        match Self::locate(path)? {
            Some(found) => Self::load(&found),
            None => Ok(Self { keys: vec![KeySource::File(path.to_owned())], ..Self::new(Key::load(path)?.party()) }),
        }
    }

    /// Reads a party file, without opening its keys. It needs the same permissions as a key file.
    ///
    /// # Errors
    /// If the file cannot be read, others have access to it, or it has an unknown format or field.
    pub fn load(path: &Path) -> Result<Self, PartyFileFault> {
        let invalid = |reason| PartyFileFault::Invalid { path: path.to_owned(), reason };
        let content = tls::read_secret(path).map_err(|fault| match fault {
            tls::KeyFault::File { path, source } => PartyFileFault::File { path, source },
            tls::KeyFault::Exposed { mode, .. } => {
                invalid(format!("others have access (mode {mode:o}): run chmod 600"))
            }
            other @ tls::KeyFault::Malformed { .. } => other.into(),
        })?;
        text::parse(&content, &base_directory(path)).map_err(invalid)
    }

    /// Creates the file with mode 0600, or replaces it, atomically and durably. Preserves symbolic links, and all
    /// comments except those inside a list that has changed.
    ///
    /// # Errors
    /// If the file cannot be written, a URI is invalid, or the path holds anything other than this party's file.
    pub fn save(&self, path: &Path) -> Result<(), PartyFileFault> {
        let render = |old: &str| text::render(self, old, &base_directory(path)).map_err(io::Error::other);
        let create = || policy_key::create_private_file(path, render("")?.as_bytes());
        let edit = || files::edit(path, 0o600, |_| Ok(render(&files::read_text(path)?)?.into_bytes()));
        let save_result = match (!path.exists()).then(create) {
            Some(Err(error)) if error.kind() == io::ErrorKind::AlreadyExists => edit(),
            Some(created) => created,
            None => edit(),
        };
        save_result.map_err(PartyFileFault::io_error_mapper(path))
    }

    /// Acquires the exclusive lock that must be held while a party file is loaded, changed and saved. Blocks until the
    /// lock is free. Dropping the returned file releases the lock.
    ///
    /// # Errors
    /// If the lock file beside the party file cannot be created.
    #[doc(hidden)]
    pub fn lock(path: &Path) -> io::Result<fs::File> {
        let lock = path.canonicalize().unwrap_or_else(|_| path.to_owned()).with_extension("party.lock");
        let create_result = fs::File::options().append(true).create(true).open(&lock);
        let file = create_result.or_else(|fault| fs::File::open(&lock).or(Err(fault)))?;
        match file.lock() {
            Err(fault) if fault.kind() != io::ErrorKind::Unsupported => Err(fault),
            Ok(()) | Err(_) => Ok(file),
        }
    }

    /// Adds a key to the file's list, and returns whether it is new. Pass the public key if the key should be opened
    /// only when it is needed.
    #[doc(hidden)]
    pub fn add_key(&mut self, source: &KeySource, public: Option<PublicKey>) -> bool {
        if self.public_key_of(source) != public {
            self.public_keys.retain(|(listed, _)| !listed.is_same(source));
            self.public_keys.extend(public.map(|public| (source.clone(), public)));
        }
        let is_new = !self.keys.iter().any(|listed| listed.is_same(source));
        self.keys.extend(is_new.then(|| source.clone()));
        is_new
    }

    /// The public key that the file records for one of its keys.
    #[doc(hidden)]
    #[must_use]
    pub fn public_key_of(&self, source: &KeySource) -> Option<PublicKey> {
        self.public_keys.iter().find(|(listed, _)| listed.is_same(source)).map(|(_, public)| *public)
    }

    /// Opens every key, in order. Blocks while it reads a public key from an HSM.
    ///
    /// # Errors
    /// If any key cannot be opened.
    pub fn open_keys(&self) -> Result<Vec<Arc<dyn KeySigner>>, PartyFileFault> {
        self.keys.iter().map(KeySource::open).collect()
    }

    /// Opens all available keys, and logs a warning for each key that cannot be opened. The available keys may still
    /// form a quorum.
    ///
    /// # Errors
    /// If no key can be opened.
    pub fn available_keys(&self) -> Result<Vec<Arc<dyn KeySigner>>, PartyFileFault> {
        let (mut keys, mut faults) = (Vec::new(), Vec::new());
        // Signers try keys in this order, so an HSM is used only if the key files are not enough.
        let mut sources = Vec::from_iter(&self.keys);
        sources.sort_by_key(|source| source.is_in_hsm());
        for source in sources {
            match source.open_with_public_key(self.public_key_of(source)) {
                Ok(key) => keys.push(key),
                Err(fault) => faults.push(fault),
            }
        }
        let no_keys = || PartyFileFault::Source("the party file lists no keys: add one to `keys`".to_owned());
        let result = if keys.is_empty() { Err(faults.pop().unwrap_or_else(no_keys)) } else { Ok(keys) };
        for fault in faults {
            tracing::warn!(party = %self.party.address(), %fault, "a key in the party file is unavailable");
        }
        result
    }

    /// Checks that the client uses the file's ledger, and that the ledger has every change that the file records.
    ///
    /// # Errors
    /// If the client uses a different ledger, or the ledger has lost a change or is unreachable.
    pub async fn check(&self, client: &Client) -> Result<(), PartyFileFault> {
        let found = client.cluster().await.map_err(PartyFileFault::Ledger)?.identity.cluster;
        let mut expected = self.ledger.into_iter().chain(self.changes.last().map(|last| last.change.cluster));
        if let Some(expected) = expected.find(|expected| *expected != found) {
            return Err(PartyFileFault::OtherLedger { expected, found });
        }
        let Some(last) = self.changes.last() else { return Ok(()) };
        // Read linearizably, so that a lagging node catches up first and is not mistaken for a rolled-back ledger.
        let status = client.policy(&self.party, Consistency::Linearizable).await.map_err(PartyFileFault::Ledger)?;
        if status.revision() > 0 {
            let committed_changes = client.policy_changes(&self.party).await.map_err(PartyFileFault::Ledger)?;
            if committed_changes.iter().any(|signed| signed.change == last.change) {
                return Ok(());
            }
        }
        Err(PartyFileFault::RolledBack { party: self.party })
    }

    /// Checks the party file against the ledger, and returns a signer that uses the keys that can be opened.
    ///
    /// # Errors
    /// If [`Self::check`] or [`Self::available_keys`] fails.
    pub async fn signer(&self, client: &Client) -> Result<PolicySigner, PartyFileFault> {
        self.check(client).await?;
        let keys = if self.keys.iter().any(KeySource::is_in_hsm) {
            let file = self.clone();
            let open_result = tokio::task::spawn_blocking(move || file.available_keys()).await;
            open_result
                .map_err(|error| PartyFileFault::Source(format!("opening the keys was interrupted: {error}")))??
        } else {
            self.available_keys()?
        };
        Ok(PolicySigner::new(client, self.party, keys))
    }
}

/// Formats the party file without its `marker_secret` field, which must not appear in logs.
impl fmt::Debug for PartyFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = formatter.debug_struct("PartyFile");
        fields.field("party", &self.party).field("ledger", &self.ledger).field("keys", &self.keys);
        fields.field("changes", &self.changes.len()).finish_non_exhaustive()
    }
}

/// Returns whether `path` is readable but is not a party file. Such files can be named `NAME.party`, because earlier
/// releases did not reserve that extension, and scripts save the output of `keygen` under it.
#[doc(hidden)]
#[must_use]
pub fn is_unrelated_file(path: &Path) -> bool {
    !is_party_file(path) && fs::File::open(path).is_ok()
}

/// Returns the directory against which a party file's relative key paths are resolved.
fn base_directory(path: &Path) -> PathBuf {
    let directory = |file: &Path| file.parent().unwrap_or(file).to_owned();
    // Do not follow a symbolic link into a directory such as `..2030_01_01`. Kubernetes mounts secrets through such
    // directories, and deletes them on each update.
    let is_stable = |target: &PathBuf| !target.iter().any(|name| name.as_encoded_bytes().starts_with(b".."));
    let target = fs::canonicalize(path).ok().filter(|target| path.is_symlink() && is_stable(target));
    directory(target.as_deref().unwrap_or(path))
}

/// Reads a regular file to determine its kind. A pipe is left unread, because it yields its content only once.
fn read_if_regular_file(path: &Path) -> Option<String> {
    const FILE_BYTES_MAX: u64 = 16 << 20;
    fs::metadata(path).ok().filter(|found| found.is_file() && found.len() <= FILE_BYTES_MAX)?;
    files::read_text(path).ok()
}
