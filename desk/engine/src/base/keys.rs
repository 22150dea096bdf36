//! An abstraction over the storage of the keys of the desk's parties.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use client::party_file::{KeySource, PartyFile};
use client::{KeySigner, Signer};
use ledger::policy::PublicKey;

use crate::base::error::DeskFault;

/// Maps each party's name to its party file, or to the error from reading that file.
pub type PartyFiles = BTreeMap<String, Result<PartyFile, DeskFault>>;

/// A store of signing keys, whose methods may block. To support an HSM or key service, implement this trait for the
/// store and [`Signer`] for each key.
pub trait KeyService: Send + Sync + Debug + 'static {
    /// Returns the signers of all founding keys, by party name. Called at startup, and before the desk refuses a party.
    fn signers(&self) -> Result<BTreeMap<String, Arc<dyn Signer>>, DeskFault>;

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
}
