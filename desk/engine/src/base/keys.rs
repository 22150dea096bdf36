//! The seam to the keys of the desk's parties.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use client::Signer;

use crate::base::error::DeskFault;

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
    /// [`DeskFault::InUse`] if somebody else has made a key of this name since the start; any other if the key cannot be kept.
    fn create(&self, name: &str) -> Result<Arc<dyn Signer>, DeskFault>;
}
