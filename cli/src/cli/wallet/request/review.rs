//! Gathers the information that a signer needs to check a signing request independently: local names, the current time,
//! trusted node keys, and the ledger's state if it is reachable.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use client::party_file::policy_version;
use client::trust::TrustFile;
use client::{AddressBook, Client, Consistency};
use ledger::policy::PublicKey;
use ledger::{ClusterId, LogTime, Party};
use proto::Problem;

use super::super::key_names;
use super::super::keyring::{AvailableKey, KeyFiles};
use super::SigningRequest;

/// How long to wait for the ledger before reviewing a signing request offline.
const LEDGER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub(in crate::cli::wallet) struct ReviewArguments {
    /// Request file written by --prepare
    pub(in crate::cli::wallet) file: PathBuf,
    /// Trust file, with which the assets' decimals are verified offline
    #[arg(long, env = "SERIATIM_TRUST", value_name = "FILE")]
    trust: Option<PathBuf>,
}

pub(in crate::cli::wallet) struct ReviewContext {
    pub(super) address_book: AddressBook,
    key_names: BTreeMap<PublicKey, String>,
    pub(super) now: LogTime,
    /// Whether the party's policy has changed since the request was prepared; `None` if that is unknown.
    pub(super) has_policy_changed: Option<bool>,
    pub(super) has_verified_decimals: bool,
}

impl ReviewArguments {
    /// Reads the request, and compares it with the party file, the trust file and the ledger, as far as they are
    /// available.
    pub(in crate::cli::wallet) async fn load_and_check_request(
        &self,
        book: &Path,
        files: Option<&KeyFiles>,
        client: Option<Client>,
    ) -> anyhow::Result<(SigningRequest, ReviewContext)> {
        let (request, mut review) = (SigningRequest::read(&self.file)?, ReviewContext::offline(book)?);
        let (cluster, version) = (ClusterId::of_name(&request.ledger), request.policy_id().map_or(0, |id| id.version));
        if let Some((_, file)) = files.and_then(|files| files.stored_party_file.as_ref())
            && (file.party, file.ledger) == (request.party, Some(cluster))
        {
            review.has_policy_changed = (policy_version(&file.changes) > version).then_some(true);
        }
        if let Some(client) = client
            && let Ok(Ok(Some((is_outdated, has_same_decimals)))) =
                tokio::time::timeout(LEDGER_TIMEOUT, compare_policy_and_assets_with_ledger(&client, &request)).await
        {
            ensure!(
                has_same_decimals,
                "the request's asset descriptions differ from the ledger's: do not sign it, and have it prepared again"
            );
            (review.has_policy_changed, review.has_verified_decimals, review.now) =
                (Some(is_outdated), true, client.now());
        } else if let Some(path) = self.trust.as_ref().filter(|_| !request.asset_descriptions.is_empty()) {
            let file = TrustFile::open(path)?;
            ensure!(
                file.trust().cluster() == cluster,
                "{} is for another ledger than the request: correct --trust",
                path.display()
            );
            let nodes = &file.trust().keys().nodes;
            let (trusted, required) = (Vec::from_iter(nodes.keys.iter().copied()), usize::from(nodes.required.max(1)));
            ensure!(
                request.asset_descriptions.iter().all(|it| it.signers_among(&trusted) >= required),
                "the nodes in {} have not signed the request's asset descriptions: update that file, or have the request prepared again",
                path.display()
            );
            review.has_verified_decimals = true;
        }
        Ok((request, review))
    }
}

/// Compares the signing request with the ledger. Returns whether the party's policy has changed and whether the asset
/// descriptions match, or `None` if the nodes serve a different ledger.
async fn compare_policy_and_assets_with_ledger(
    client: &Client,
    request: &SigningRequest,
) -> Result<Option<(bool, bool)>, Problem> {
    if client.cluster().await?.name != request.ledger {
        return Ok(None);
    }
    let mut is_same = true;
    for claimed in request.asset_descriptions.iter().map(|signed| &signed.first.description) {
        is_same &= client.description(&claimed.asset, Consistency::Linearizable).await?.as_ref() == Some(claimed);
    }
    let mut has_policy_changed = false;
    for part in request.parts() {
        has_policy_changed |= client.policy(&part.party, Consistency::Linearizable).await?.id() != part.policy_id();
    }
    Ok(Some((has_policy_changed, is_same)))
}

impl ReviewContext {
    pub(super) fn offline(book: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            address_book: AddressBook::load(book)?,
            key_names: key_names::load(book)?.into_iter().map(|(name, key)| (key, name)).collect(),
            now: LogTime::from_unix_millis(std::time::UNIX_EPOCH.elapsed()?.as_millis().try_into()?),
            has_policy_changed: None,
            has_verified_decimals: false,
        })
    }

    /// Uses the file path or HSM label of each wallet key as its display name, unless the key already has a name.
    pub(super) fn add_default_key_names(&mut self, keys: &[AvailableKey]) {
        for key in keys {
            let location = key.source.to_string();
            self.key_names
                .entry(key.public_key())
                .or_insert_with(|| location.split('?').next().unwrap_or_default().to_owned());
        }
    }

    /// Formats a public key, followed by its local name in parentheses.
    pub(super) fn format_key(&self, key: &PublicKey) -> String {
        let party = if let PublicKey::Ed25519(bytes) = key {
            self.address_book.name_of(&Party::from_bytes(*bytes))
        } else {
            None
        };
        format!("{key} ({})", self.key_names.get(key).map(String::as_str).or(party).unwrap_or("unnamed"))
    }
}
