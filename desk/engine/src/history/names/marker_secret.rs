//! Finds and stores a party's marker secret. The party's desks use this secret to name and encrypt markers, which are
//! the on-ledger records of holds and cancellations.
//!
//! Invariant: a desk never switches to a different secret for a party, because it could then no longer find the holds
//! and cancellations that were recorded with the first secret.

use std::path::Path;
use std::sync::Arc;

use client::{PolicySigner, Signer};
use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use proto::{Problem, ProblemKind};

use super::NameRegistry;
use super::party_keys::public_keys;

/// The subdirectory of the data directory that stores each party's marker secret, which encrypts the party's on-ledger
/// holds and cancellations.
pub(super) const MARKER_SECRETS_DIRECTORY: &str = "marker-secrets";

impl NameRegistry {
    /// Returns the secret that encrypts the party's on-ledger holds and cancellations. The secret comes from the party
    /// file or the desk's stored copy, or else is derived from the founding key.
    pub(crate) async fn marker_secret(&self, party: &Party) -> Result<[u8; 32], Problem> {
        let keys = self.keys_of(party).ok_or_else(|| marker_secret_error("the desk holds no key for the party"))?;
        let (in_file, opened) = {
            let state = keys.state();
            (state.file.as_ref().map(|file| file.marker_secret), state.opened_keys_by_source.clone())
        };
        if is_injected(InjectedBug::HoldRecordsLostAfterKeyRotation) && in_file.is_some() {
            return Ok(*blake3::hash(&ledger::identifier::canonical_bytes(&public_keys(&opened))).as_bytes());
        }
        // Include the cluster id in the file name, because the secret derived from the founding key differs on each
        // ledger.
        let name = format!("{}.{}", party.address(), self.client.cluster().await?.identity.cluster);
        let path = self.marker_secrets_directory.join(&name);
        let saved_secret = keys.marker_secret.get().copied().or_else(|| self.stored_secret(&path));
        let secret = match in_file.and_then(|secret| secret.or(saved_secret)) {
            Some(secret) => secret,
            None => {
                let listed_founding_key = opened.into_values().find(|key| key.public_key() == (*party).into());
                let listed_founding_key = listed_founding_key
                    .map(|key| -> Arc<dyn Signer> { Arc::new(PolicySigner::new(&self.client, *party, vec![key])) });
                let missing = "its party file has no marker secret, so its holds and cancellations cannot be read. Copy \
                    `marker_secret` from another party file of this party. If no copy exists, run `seriatim desk \
                    new-marker-secret`";
                self.client
                    .derive_stop_marker_secret(
                        &*keys
                            .founding_key
                            .clone()
                            .or(listed_founding_key)
                            .ok_or_else(|| marker_secret_error(missing))?,
                    )
                    .await?
            }
        };
        let secret_in_use = *keys.marker_secret.get_or_init(|| in_file.and(saved_secret).unwrap_or(secret));
        if secret_in_use != secret {
            return Err(marker_secret_error(&format!(
                "its party file has a different marker secret than this desk has used, which would hide holds and \
                 cancellations. Set `marker_secret` to the content of {MARKER_SECRETS_DIRECTORY}/{name} in the data directory"
            )));
        }
        let store = |()| self.disk.write_text(&path, &(hex::encode(secret) + "\n"));
        if saved_secret.is_none()
            && let Err(error) = self.disk.create_directory(&self.marker_secrets_directory).and_then(store)
        {
            tracing::warn!(%error, file = %path.display(), "a copy of the marker secret cannot be stored");
        }
        Ok(secret)
    }

    fn stored_secret(&self, path: &Path) -> Option<[u8; 32]> {
        hex::decode(self.disk.read_text(path).ok()?.trim()).ok()?.try_into().ok()
    }
}

fn marker_secret_error(reason: &str) -> Problem {
    Problem::new(ProblemKind::Forbidden, format!("{reason} (docs/desk/operations.md#marker-secret)"))
}
