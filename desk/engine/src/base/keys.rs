//! An abstraction over the storage of the keys of the desk's parties.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::SystemTime;

use client::party_file::{KeySource, PartyFile};
use client::{Key, KeySigner, Signer};
use ledger::policy::PublicKey;

use crate::base::error::DeskFault;

/// Maps each party's name to its party file, or to the error from reading that file.
pub type PartyFiles = BTreeMap<String, Result<PartyFile, DeskFault>>;

/// Maps each party's name to the signer of its founding key, or to the error from loading that key.
pub type LoadedSigners = BTreeMap<String, Result<Arc<dyn Signer>, DeskFault>>;

/// The state of a key store after [`KeyService::store_key`].
#[derive(Debug, Clone, Copy)]
pub struct StoredKey {
    /// The value of [`KeyService::modified_at`] until the next change, if it is known.
    pub version: Option<SystemTime>,
    /// Whether the new key is the only change since the scanned version.
    pub is_only_change: bool,
}

/// A store of signing keys, whose methods may block. To support an HSM or key service, implement this trait for the
/// store and [`Signer`] for each key.
pub trait KeyService: Send + Sync + Debug + 'static {
    /// Returns the signers of all founding keys, by party name. Called at startup.
    fn signers(&self) -> Result<BTreeMap<String, Arc<dyn Signer>>, DeskFault>;

    /// Returns the signers of the founding keys whose names satisfy `is_new`. Called before the desk refuses a party.
    fn new_signers(&self, is_new: &dyn Fn(&str) -> bool) -> Result<LoadedSigners, DeskFault> {
        let signers = self.signers()?.into_iter().filter(|(name, _)| is_new(name));
        Ok(signers.map(|(name, signer)| (name, Ok(signer))).collect())
    }

    /// Returns a time that changes whenever a key is added, if the store has one. Called for every request, so it must
    /// be cheap. Without it, only instructions and the creation of a party make the desk look for new keys.
    fn modified_at(&self) -> Option<SystemTime> {
        None
    }

    /// Returns the party files, which list the keys that have replaced each party's founding key. The desk calls this
    /// repeatedly to detect key rotations.
    fn party_files(&self) -> Result<PartyFiles, DeskFault> {
        Ok(PartyFiles::new())
    }

    /// Opens a signing key that is listed in a party file. `public` is the public key that the file records for it, if
    /// any.
    ///
    /// # Errors
    /// Fails if the key is unavailable. The desk retries later.
    fn open_key(&self, source: &KeySource, public: Option<PublicKey>) -> Result<Arc<dyn KeySigner>, DeskFault> {
        source.open_with_public_key(public).map_err(|fault| DeskFault::InvalidSettings(fault.to_string()))
    }

    /// Generates a new key and stores it durably under `name`.
    ///
    /// # Errors
    /// Returns [`DeskFault::InUse`] if another process has created a key with this name since startup, or another error
    /// if the key cannot be stored.
    fn create_key(&self, name: &str) -> Result<Arc<dyn Signer>, DeskFault>;

    /// Generates a key without storing it, if the store supports [`Self::store_key`]. The desk then prepares keys ahead
    /// of sign-ups.
    fn generate_key(&self) -> Option<Key> {
        None
    }

    /// Stores a key from [`Self::generate_key`] durably under `name`. If [`Self::modified_at`] still returns
    /// `scanned_version`, the caller has checked that the name is unused.
    ///
    /// # Errors
    /// Fails like [`Self::create_key`].
    fn store_key(&self, _name: &str, _key: &Key, _scanned_version: Option<SystemTime>) -> Result<StoredKey, DeskFault> {
        Err(DeskFault::InvalidSettings("the key store cannot store a key that it has not created".to_owned()))
    }
}
