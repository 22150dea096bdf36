//! Private keys, which are derived from a seed or generated at random, and stored in files that only their owner can
//! read.

use std::path::Path;

use ledger::signature::SigningKey;
use ledger::{Body, Party, Signature};
use seams::Entropy;
use tls::{KeyFault, write_seed};

/// A private key. It signs for one party.
#[derive(Debug, Clone)]
pub struct Key {
    signing_key: SigningKey,
}

impl Key {
    /// Derives the key from a 32-byte seed.
    #[must_use]
    pub fn from_seed(seed: [u8; 32]) -> Self {
        Self { signing_key: SigningKey::from_seed(seed) }
    }

    /// Makes a new random key.
    #[must_use]
    pub fn generate(entropy: &dyn Entropy) -> Self {
        let mut seed = [0; 32];
        entropy.fill(&mut seed);
        Self::from_seed(seed)
    }

    /// Writes the key to a new file that only its owner can read. Never replaces a file.
    ///
    /// # Errors
    /// If the file exists or cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), KeyFault> {
        write_seed(path, &self.signing_key.seed())
    }

    /// The party that the key signs for.
    #[must_use]
    pub fn party(&self) -> Party {
        self.signing_key.party()
    }

    /// Signs a transaction.
    #[must_use]
    pub fn sign(&self, body: &Body) -> Signature {
        self.signing_key.sign_transaction(body)
    }

    /// The underlying [`SigningKey`] of the ledger crate.
    #[must_use]
    pub const fn signing_key(&self) -> &SigningKey {
        &self.signing_key
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_saved_key_is_loaded_again_and_never_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("alice.key");
        let key = Key::generate(&seams::OsEntropy);
        key.save(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(Key::load(&path).unwrap().party(), key.party());
        assert!(matches!(key.save(&path), Err(KeyFault::File { .. })));
    }

    #[test]
    fn a_key_that_others_can_read_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("alice.key");
        Key::from_seed([1; 32]).save(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(matches!(Key::load(&path), Err(KeyFault::Exposed { mode: 0o644, .. })));
    }
}
