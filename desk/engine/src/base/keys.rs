//! The seam to the keys of the desk's parties.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use client::party_file::{KeySource, PartyFile};
use client::{KeySigner, Signer};
use ledger::policy::PublicKey;

use crate::base::error::DeskFault;

/// Party files by the names of their parties, or the reason why one cannot be read.
pub type PartyFiles = BTreeMap<String, Result<PartyFile, DeskFault>>;

/// Where keys are kept. Its calls may block. An HSM or a key service implements this, and [`Signer`] for each key.
pub trait KeyService: Send + Sync + Debug + 'static {
    /// All founding keys, by the names of their parties. Called once, at the start.
    ///
    /// # Errors
    /// If a key cannot be used.
    fn signers(&self) -> Result<BTreeMap<String, Arc<dyn Signer>>, DeskFault>;

    /// The party files, whose keys take the place of a party's founding key. Called repeatedly, so that keys can rotate.
    ///
    /// # Errors
    /// If the files cannot be listed.
    fn party_files(&self) -> Result<PartyFiles, DeskFault> {
        Ok(PartyFiles::new())
    }

    /// Opens a key that a party file names, with the public key that the file records.
    ///
    /// # Errors
    /// If the key is unavailable. The desk tries again later.
    fn open_key(&self, source: &KeySource, public: Option<PublicKey>) -> Result<Arc<dyn KeySigner>, DeskFault> {
        source.open_as(public).map_err(|fault| DeskFault::Settings(fault.to_string()))
    }

    /// Makes a key that nobody has seen before, and keeps it durably under this name.
    ///
    /// # Errors
    /// [`DeskFault::InUse`] if somebody else has made a key of this name since the start; any other if the key cannot be kept.
    fn create(&self, name: &str) -> Result<Arc<dyn Signer>, DeskFault>;
}
