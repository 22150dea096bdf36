//! Loads the private keys of the wallet's party, and maintains its party file (the local list of its keys and policy
//! changes).
//!
//! Invariant: key files are never replaced or deleted, and a key is removed from the party file only after the ledger
//! has retired that key.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Error, bail, ensure};
use client::party_file::{
    KeySource, PartyFile, PartyFileFault, UnfinishedChange, is_policy_key, is_unrelated_file, retired_keys,
};
use client::{Client, Consistency, Key, KeySigner, PolicySigner, PolicyStatus, Signer};
use ledger::policy::{Policy, PolicyChange, PolicyRecord, PublicKey, SignedPolicyChange};
use ledger::{Party, Signature};
use seams::shell;
use tokio::task::spawn_blocking;

use super::policy::warn_of_recovery;
use crate::cli::explain::format_with_causes;

/// A private key that this command can use.
#[derive(Clone)]
pub(super) struct AvailableKey {
    pub(super) source: KeySource,
    signer: Arc<dyn KeySigner>,
}

impl AvailableKey {
    pub(super) async fn open(source: KeySource) -> anyhow::Result<Self> {
        Self::open_with_public_key(source, None).await
    }

    async fn open_with_public_key(source: KeySource, public: Option<PublicKey>) -> anyhow::Result<Self> {
        spawn_blocking(move || Ok(Self { signer: source.open_with_public_key(public)?, source })).await?
    }

    pub(super) fn read(path: PathBuf) -> anyhow::Result<Self> {
        let source = KeySource::File(path);
        Ok(Self { signer: source.open()?, source })
    }

    /// Adds the key to a party file and prints a notice. HSM and admin keys are listed with their public keys, so that
    /// they are opened only when needed.
    pub(super) fn add_to_party_file(&self, file: &mut PartyFile, path: &Path, policy: &Policy) {
        let key = self.public_key();
        let roles = [("spend", &policy.spend.keys), ("read-only", &policy.readers), ("admin", &policy.admin.keys)];
        let role = roles.iter().find(|(_, keys)| keys.contains(&key)).map(|(role, _)| *role);
        if file.add_key(&self.source, (self.source.is_in_hsm() || role == Some("admin")).then_some(key)) {
            let note = if role == Some("admin") { ", which desks neither load nor back up" } else { "" };
            eprintln!("{} now lists the {} key {}{note}", path.display(), role.unwrap_or("additional"), self.source);
        }
    }

    pub(super) fn public_key(&self) -> PublicKey {
        self.signer.public_key()
    }

    pub(super) async fn sign(&self, message: [u8; 48]) -> anyhow::Result<Signature> {
        let signature = self.public_key().normalize(self.signer.sign_message(message).await?);
        ensure!(
            self.public_key().verifies(&message, &signature),
            "{} made an invalid signature: check the key",
            self.source
        );
        Ok(signature)
    }
}

/// The key files and party file specified by `--key` and `--sign-with`. They are located without contacting the ledger
/// or an HSM.
pub(super) struct KeyFiles {
    pub(super) primary_key_path: PathBuf,
    extra_key_sources: Vec<KeySource>,
    /// Whether to open every key, instead of only enough keys to sign a transaction.
    should_open_all_keys: bool,
    pub(super) stored_party_file: Option<(PathBuf, PartyFile)>,
    /// The founding key at `primary_key_path`, or the error from loading it. The key is read only once, because it may
    /// come from a pipe.
    founding_key: Result<Key, String>,
}

impl KeyFiles {
    pub(super) fn find(path: &Path, sign_with: &[KeySource], needs_all_keys: bool) -> anyhow::Result<Self> {
        let founding_key = load_founding_key(path).map_err(|fault| match path.is_file() && is_policy_key(path) {
            true => format!("{}, or create one with `policy attach PARTY`", format_with_causes(&fault)),
            false => format_with_causes(&fault),
        });
        Ok(Self {
            primary_key_path: path.to_owned(),
            extra_key_sources: sign_with.to_vec(),
            should_open_all_keys: needs_all_keys,
            stored_party_file: load_party_file(path)?,
            founding_key,
        })
    }

    pub(super) fn has_founding_key(&self) -> bool {
        self.founding_key.is_ok()
    }

    pub(super) fn party(&self) -> anyhow::Result<Party> {
        match &self.stored_party_file {
            Some((_, file)) => Ok(file.party),
            None => self.founding_key.as_ref().map(Key::party).map_err(|reason| Error::msg(reason.clone())),
        }
    }

    /// Opens the private keys. Returns the opened keys, and text that explains why any others are unavailable, for
    /// example because they are stored offline.
    pub(super) async fn open_keys(&self, policy: &Policy) -> anyhow::Result<(Vec<AvailableKey>, String)> {
        let (mut keys, mut unavailable_reasons) = (Vec::new(), String::new());
        let primary_source =
            pkcs11_source(&self.primary_key_path).unwrap_or_else(|| KeySource::File(self.primary_key_path.clone()));
        let mut sources = self.stored_party_file.as_ref().map(|(_, file)| file.keys.clone()).unwrap_or_default();
        match &self.founding_key {
            Ok(key) => keys.push(AvailableKey { source: primary_source, signer: Arc::new(key.clone()) }),
            Err(_) if is_policy_key(&self.primary_key_path) || matches!(primary_source, KeySource::Pkcs11(_)) => {
                sources.push(primary_source)
            }
            Err(_) if PartyFile::beside(&self.primary_key_path) == self.primary_key_path => {}
            Err(reason) if self.stored_party_file.is_none() && self.extra_key_sources.is_empty() => {
                unavailable_reasons = format!(" ({reason})")
            }
            Err(_) => {}
        }
        sources.sort_by_key(KeySource::is_in_hsm);
        for source in sources {
            let public = self.stored_party_file.as_ref().and_then(|(_, file)| file.public_key_of(&source));
            // Skip an HSM key with no recorded public key if the key files already reach the spend threshold. Party
            // files of release 0.4.0 record no public keys, so identifying the key would require opening the HSM.
            let spend_key_files = policy
                .spend
                .keys
                .iter()
                .filter(|key| keys.iter().any(|it| it.public_key() == **key && !it.source.is_in_hsm()));
            if source.is_in_hsm()
                && public.is_none()
                && !self.should_open_all_keys
                && spend_key_files.count() >= policy.spend.threshold.into()
            {
                continue;
            }
            match AvailableKey::open_with_public_key(source, public).await {
                Ok(key) => keys.push(key),
                Err(fault) => unavailable_reasons += &format!(" ({})", format_with_causes(&fault)),
            }
        }
        for source in &self.extra_key_sources {
            match AvailableKey::open(source.clone()).await {
                Err(fault) if matches!(fault.downcast_ref(), Some(PartyFileFault::Hsm(_))) => {
                    eprintln!("warning: a key is unavailable: {}", format_with_causes(&fault));
                    unavailable_reasons += &format!(" ({})", format_with_causes(&fault));
                }
                opened => keys.push(opened?),
            }
        }
        Ok((keys, unavailable_reasons))
    }
}

/// A party's available keys, and its policy on the ledger.
pub(super) struct Keyring {
    client: Client,
    files: KeyFiles,
    pub(super) policy_status: PolicyStatus,
    /// The keys that could be opened. A key may appear more than once.
    pub(super) available_keys: Vec<AvailableKey>,
    /// The reasons why other keys could not be opened, formatted to be appended to an error message.
    pub(super) unavailable_key_reasons: String,
    /// The policy change that an earlier command started but did not finish, according to the party file. `None` if
    /// there is no such change, or if the ledger has since been restored from a backup.
    pub(super) unfinished_change: Option<PolicyChange>,
}

impl Keyring {
    /// Opens the keys for `party`, which defaults to the party that `files` identifies. Warns if a recovery is pending.
    pub(super) async fn open(
        client: &Client,
        mut files: KeyFiles,
        party: Option<Party>,
        consistency: Consistency,
    ) -> anyhow::Result<Self> {
        let cluster = client.cluster().await?.identity.cluster;
        let status = loop {
            let found = files.stored_party_file.clone();
            // Ignore a party file that belongs to another ledger, because the founding key may still be valid on this
            // ledger.
            files.stored_party_file.take_if(|(_, file)| {
                files.founding_key.is_ok() && file.ledger.is_some_and(|recorded| recorded != cluster)
            });
            let consistency = if files.stored_party_file.is_some() { Consistency::Linearizable } else { consistency };
            let status = client.policy(&party.map_or_else(|| files.party(), Ok)?, consistency).await?;
            // Reload the party file and retry if it has changed, because a concurrent key rotation modifies both the
            // file and the policy.
            match load_party_file(&files.primary_key_path)? {
                newest if newest == found => break status,
                newest => files.stored_party_file = newest,
            }
        };
        warn_of_recovery(&status);
        let (available_keys, unavailable_reasons) = files.open_keys(&effective_policy(&status)).await?;
        files.stored_party_file.take_if(|(_, file)| file.party != status.party);
        let (mut is_behind, mut unfinished_change) = (false, None);
        if let Some((path, file)) = &files.stored_party_file {
            file.check(client).await.with_context(|| format!("{} cannot be used", path.display()))?;
            is_behind = u64::try_from(file.changes.len())? < status.revision();
            unfinished_change = file
                .unfinished_change
                .clone()
                .filter(|recorded| recorded.incarnation == ledger_incarnation_id(client))
                .map(|recorded| recorded.change);
        }
        let mut keyring = Self {
            client: client.clone(),
            files,
            policy_status: status,
            available_keys,
            unavailable_key_reasons: unavailable_reasons,
            unfinished_change,
        };
        if is_behind {
            // Ignore a failure to update the party file, which may be read-only (a mounted secret, for example).
            drop(keyring.fetch_and_save_policy_changes().await);
        }
        keyring.enable_read_credentials();
        Ok(keyring)
    }

    pub(super) const fn party(&self) -> Party {
        self.policy_status.party
    }

    /// Returns the party's current policy, or a single-key policy with the founding key if the party has none.
    pub(super) fn policy(&self) -> Policy {
        effective_policy(&self.policy_status)
    }

    /// The keys of `--sign-with`.
    pub(super) fn extra_key_sources(&self) -> &[KeySource] {
        &self.files.extra_key_sources
    }

    pub(super) fn stored_party_file_path(&self) -> Option<&Path> {
        self.files.stored_party_file.as_ref().map(|(path, _)| path.as_path())
    }

    pub(super) fn signer(&self) -> Arc<dyn Signer> {
        match &self.files.founding_key {
            Ok(key) if key.party() == self.party() && self.policy_status.policy().is_none() => Arc::new(key.clone()),
            Ok(_) | Err(_) => {
                let keys = self.keys_matching(|_| true).into_iter().map(|key| key.signer).collect();
                Arc::new(PolicySigner::new(&self.client, self.party(), keys))
            }
        }
    }

    /// Returns the available keys that satisfy `predicate`, without duplicates. Key files come before HSM keys, because
    /// they need no login.
    pub(super) fn keys_matching(&self, predicate: impl Fn(&PublicKey) -> bool) -> Vec<AvailableKey> {
        let mut seen_keys = BTreeSet::new();
        let mut keys = self.available_keys.clone();
        keys.sort_by_key(|key| key.source.is_in_hsm());
        keys.retain(|key| predicate(&key.public_key()) && seen_keys.insert(key.public_key()));
        keys
    }

    /// Whether the key comes from `--key` or its party file, and not only from `--sign-with`.
    pub(super) fn is_in_party_file(&self, key: &AvailableKey) -> bool {
        self.party_file().keys.iter().any(|listed| listed.is_same(&key.source))
    }

    pub(super) fn enable_read_credentials(&self) {
        if self.require_read_key().is_ok() {
            self.client.read_for(self.signer());
        }
    }

    /// Fails unless a key can sign read credentials.
    pub(super) fn require_read_key(&self) -> anyhow::Result<()> {
        let (policy, unavailable_reasons) = (self.policy(), &self.unavailable_key_reasons);
        if self.available_keys.iter().any(|key| policy.may_read(&key.public_key())) {
            return Ok(());
        }
        match (self.available_keys.last(), self.policy_status.id()) {
            (Some(key), Some(id)) if unavailable_reasons.is_empty() && !policy.keys().contains(&key.public_key()) => {
                if let KeySource::File(path) = &key.source
                    && is_unrelated_file(&PartyFile::beside(path))
                {
                    bail!(
                        "{} is empty or is not a party file, so the party's current keys are unknown. Restore it from a backup",
                        PartyFile::beside(path).display()
                    );
                }
                bail!(
                    "the key {} is retired, or not active yet: version {} of the party's signing policy does not include \
                 it. Use a party file that lists the current keys (`policy attach` adds them), or have their holders \
                 sign with --prepare. If you did not expect this, run `seriatim wallet policy show --history`",
                    key.source,
                    id.version
                )
            }
            _ => bail!(
                "none of the party's current keys is available{unavailable_reasons}: pass one with --sign-with, or collect \
                 signatures with --prepare. If the keys are lost, see `seriatim wallet policy recover --help`"
            ),
        }
    }

    /// Checks that an available key can sign read credentials. If none can, fails on a private ledger; on a public
    /// ledger, only warns about unusable keys.
    pub(super) fn check_read_access(&self) -> anyhow::Result<()> {
        match self.require_read_key() {
            Err(fault) if self.client.is_known_private() => return Err(fault),
            Err(fault) if !self.available_keys.is_empty() => eprintln!("warning: {fault}"),
            Ok(()) | Err(_) => {}
        }
        Ok(())
    }

    /// Fails unless the available keys can sign a transaction.
    pub(super) fn require_spend_quorum(&self) -> anyhow::Result<()> {
        self.require_read_key()?;
        let spend = self.policy().spend;
        let (found, needed) = (self.keys_matching(|key| spend.keys.contains(key)).len(), spend.threshold);
        ensure!(
            found >= usize::from(needed),
            "{needed} of the party's spend keys must sign, but this wallet has {found}{}: add keys with --sign-with, \
             or collect signatures with --prepare FILE",
            self.unavailable_key_reasons
        );
        Ok(())
    }

    /// Returns the party file's content, or the initial content for a new party file.
    pub(super) fn party_file(&self) -> PartyFile {
        if let Some((_, file)) = &self.files.stored_party_file {
            return file.clone();
        }
        let mut file = PartyFile::new(self.party());
        if self.files.founding_key.as_ref().is_ok_and(|key| key.party() == self.party()) {
            file.keys.push(KeySource::File(self.files.primary_key_path.clone()));
        }
        file
    }

    /// Returns the path of the existing party file, or a path at which one can be created without shadowing the key of
    /// another party or ledger.
    pub(super) async fn party_file_path(&self) -> anyhow::Result<PathBuf> {
        const NEW_PARTY_FILE_HINT: &str = "pass a new name with `--key NAME.party`, and the key with --sign-with";
        if let Some(path) = self.stored_party_file_path() {
            return Ok(path.to_owned());
        }
        ensure!(
            pkcs11_source(&self.files.primary_key_path).is_none(),
            "this command writes a party file: {NEW_PARTY_FILE_HINT}"
        );
        let path = PartyFile::beside(&self.files.primary_key_path);
        for neighbour in [path.with_extension("key"), path.with_extension("")] {
            let is_foreign = neighbour.is_file() && Key::load(&neighbour).is_ok_and(|key| key.party() != self.party());
            ensure!(!is_foreign, "{} is the founding key of another party: {NEW_PARTY_FILE_HINT}", neighbour.display());
        }
        let identity = (self.party(), Some(self.client.cluster().await?.identity.cluster));
        ensure!(
            !path.exists() || PartyFile::load(&path).is_ok_and(|file| (file.party, file.ledger) == identity),
            "{} exists, but is not this party's file for this ledger: copy the key to another name, and pass that \
             name with --key",
            path.display()
        );
        Ok(path)
    }

    /// Durably saves `keys` and the pending policy change in the party file.
    ///
    /// If the founding key is available, this also saves `marker_secret`, the secret with which desks encrypt their
    /// on-ledger hold and cancellation records.
    pub(super) async fn save_to_party_file(
        &mut self,
        keys: &[AvailableKey],
        pending_change: Option<&PolicyChange>,
    ) -> anyhow::Result<()> {
        let (party, mut secret) = (self.party(), self.party_file().marker_secret);
        if secret.is_none() && self.available_keys.iter().any(|key| key.public_key() == PublicKey::from(party)) {
            secret = match self.client.derive_stop_marker_secret(&*self.signer()).await {
                // Fail only if the party has no signing policy yet. Otherwise, ignore the error, because the user may
                // be replacing a broken founding key.
                Err(problem) if self.policy_status.id().is_none() => return Err(problem.into()),
                derived => derived.ok(),
            };
        }
        let policy = pending_change.and_then(|change| change.action.policy()).cloned().unwrap_or_else(|| self.policy());
        let unfinished_change = pending_change.map(|change| UnfinishedChange {
            incarnation: ledger_incarnation_id(&self.client),
            change: change.clone(),
        });
        let (path, available_keys) = (self.party_file_path().await?, self.available_keys.clone());
        self.update_party_file(|file| {
            file.marker_secret = file.marker_secret.or(secret);
            let listed_keys = available_keys.iter().filter(|key| file.keys.iter().any(|it| it.is_same(&key.source)));
            for key in listed_keys.chain(keys).collect::<Vec<_>>() {
                key.add_to_party_file(file, &path, &policy);
            }
            // Record the policy change as unfinished, unless a concurrent command has already recorded it as committed.
            if let Some(entry) =
                unfinished_change.filter(|entry| file.changes.iter().all(|signed| signed.change != entry.change))
            {
                file.unfinished_change = Some(entry);
            }
        })
        .await
    }

    /// Fetches the party's committed policy changes from the ledger, saves them in the party file, and returns them.
    pub(super) async fn fetch_and_save_policy_changes(&mut self) -> anyhow::Result<Vec<SignedPolicyChange>> {
        let changes: Vec<_> = self.policy_records().await?.into_iter().map(|record| record.signed_change).collect();
        self.update_party_file(|file| file.record_committed_changes(&changes)).await?;
        Ok(changes)
    }

    /// Returns the party's retired keys: keys that appear only in earlier policies, and keys from policy changes that
    /// the user discarded after a ledger restore.
    pub(super) async fn fetch_retired_keys(&self) -> anyhow::Result<BTreeSet<PublicKey>> {
        let records = self
            .policy_records()
            .await?
            .into_iter()
            .filter(|record| record.state.revision <= self.policy_status.revision());
        let changes: Vec<_> = records.map(|record| record.signed_change).collect();
        Ok(&retired_keys(self.party(), &changes) | &self.party_file().discarded_keys)
    }

    /// Records a committed policy change in the party file, and removes retired keys from the file.
    pub(super) async fn save_policy_change_and_prune_keys(&mut self, approved: Option<u64>) -> anyhow::Result<()> {
        let (retired, policy) =
            (retired_keys(self.party(), &self.fetch_and_save_policy_changes().await?), self.policy());
        let obsolete: Vec<_> =
            self.available_keys.iter().filter(|key| retired.contains(&key.public_key())).cloned().collect();
        // Remove missing key files from the party file only if all of the policy's non-recovery keys were found.
        // Otherwise, a missing file may be a current key on a detached drive.
        let has_all_keys = self.policy_status.pending_recovery().is_none()
            && policy
                .keys()
                .iter()
                .all(|key| !policy.may_read(key) || self.available_keys.iter().any(|it| it.public_key() == *key));
        self.update_party_file(|file| {
            file.approve_policy_version(file.approved_policy_version().max(approved.unwrap_or_default()));
            file.keys.retain(|listed| {
                let is_lost = has_all_keys && matches!(listed, KeySource::File(path) if !path.exists());
                !is_lost && !obsolete.iter().any(|key| key.source.is_same(listed))
            });
        })
        .await
    }

    pub(super) async fn policy_records(&self) -> anyhow::Result<Vec<PolicyRecord>> {
        Ok(if self.policy_status.revision() == 0 {
            Vec::new()
        } else {
            self.client.policy_records(&self.party()).await?
        })
    }

    /// Reloads and modifies the party file under a lock, so that concurrent commands do not overwrite each other's
    /// keys.
    pub(super) async fn update_party_file<T>(&mut self, change: impl FnOnce(&mut PartyFile) -> T) -> anyhow::Result<T> {
        let (path, cluster) = (self.party_file_path().await?, self.client.cluster().await?.identity.cluster);
        let lock_result = PartyFile::lock(&path);
        let _locked = lock_result.with_context(|| format!("the directory of {} must be writable", path.display()))?;
        let mut file = if path.exists() { PartyFile::load(&path)? } else { self.party_file() };
        let is_same_identity = (file.party, *file.ledger.get_or_insert(cluster)) == (self.party(), cluster);
        ensure!(
            is_same_identity,
            "{} is for another party or ledger: choose another name with --key",
            path.display()
        );
        let result = change(&mut file);
        file.save(&path)?;
        self.files.stored_party_file = Some((path, file));
        Ok(result)
    }
}

/// Returns the party's current policy, or a single-key policy with the founding key if the party has none.
pub(super) fn effective_policy(status: &PolicyStatus) -> Policy {
    status.policy().cloned().unwrap_or_else(|| Policy::single(status.party.into()))
}

/// Returns the ledger's incarnation, a random id that changes whenever the ledger is restored from a backup.
pub(super) fn ledger_incarnation_id(client: &Client) -> Option<[u8; 16]> {
    client.ledger_in_use()?.incarnation()
}

pub(super) fn pkcs11_source(path: &Path) -> Option<KeySource> {
    path.to_str()?.parse().ok().filter(|source| matches!(source, KeySource::Pkcs11(_)))
}

pub(super) fn load_party_file(key: &Path) -> anyhow::Result<Option<(PathBuf, PartyFile)>> {
    let party_file_path = if pkcs11_source(key).is_some() { None } else { PartyFile::locate(key)? };
    Ok(party_file_path.map(|path| PartyFile::load(&path).map(|file| (path, file))).transpose()?)
}

fn load_founding_key(file: &Path) -> anyhow::Result<Key> {
    Key::load(file).with_context(|| match shell::quote_path(file) {
        // Omit the PKCS#11 URI from the message, because it may contain a PIN.
        _ if pkcs11_source(file).is_some() => "--key cannot be used".to_owned(),
        name if file.exists() => format!("the key in {name} cannot be used"),
        name if file.parent().is_some_and(|directory| !Path::new(".").join(directory).exists()) => {
            format!("no key in {name}, because its directory does not exist: check the path and the working directory")
        }
        name if PartyFile::beside(file) == file => {
            format!("no party file {name}: create one with `seriatim wallet --key {name} policy attach PARTY`")
        }
        name => format!(
            "no key in {name}: create one with `seriatim wallet --key {name} keygen`, or specify another file \
             with --key or SERIATIM_KEY"
        ),
    })
}
