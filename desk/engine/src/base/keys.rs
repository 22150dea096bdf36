//! An abstraction over the storage of the keys of the desk's parties.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use client::party_file::{KeySource, PartyFile};
use client::{KeySigner, Signer};
use ledger::policy::PublicKey;

use crate::base::error::DeskFault;

/// Party files by the names of their parties, or the reason why one cannot be read.
pub type PartyFiles = BTreeMap<String, Result<PartyFile, DeskFault>>;

/// A key store, whose methods may block. An HSM or key service implements this trait, and [`Signer`] for each key.
pub trait KeyService: Send + Sync + Debug + 'static {
    /// All founding keys, by the names of their parties. Called once, at the start.
    fn signers(&self) -> Result<BTreeMap<String, Arc<dyn Signer>>, DeskFault>;

    /// Returns the party files, whose keys replace the parties' founding keys. Called repeatedly, so that keys can
    /// rotate.
    fn party_files(&self) -> Result<PartyFiles, DeskFault> {
        Ok(PartyFiles::new())
    }

    /// Opens a key that a party file names, with the public key that the file records.
    ///
    /// # Errors
    /// If the key is unavailable. The desk tries again later.
    fn open_key(&self, source: &KeySource, public: Option<PublicKey>) -> Result<Arc<dyn KeySigner>, DeskFault> {
        source.open_with_public_key(public).map_err(|fault| DeskFault::Settings(fault.to_string()))
    }

    /// Generates a new key and stores it durably under `name`.
    ///
    /// # Errors
    /// Returns [`DeskFault::InUse`] if another process has created a key with this name since startup, or another error
    /// if the key cannot be stored.
    fn create(&self, name: &str) -> Result<Arc<dyn Signer>, DeskFault>;
}
