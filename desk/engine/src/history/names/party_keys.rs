//! The signer for one of the desk's parties. The signer object stays the same across key rotations, because the
//! contention strategies keep it for the desk's lifetime.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard, OnceLock, Weak};

use client::party_file::PartyFile;
use client::{Client, KeySigner, PolicySigner, Prepared, Signer};
use futures::future::BoxFuture;
use ledger::policy::{PolicyId, PublicKey, ReadCredential};
use ledger::{Hash, Party, UnsignedPass};
use proto::Problem;
use seams::sync::Mutex;

use super::NameRegistry;
use crate::base::keys::KeyService;

pub(super) struct PartyKeys {
    party: Party,
    /// The party's founding key, from the key service. Even after a rotation, it is used to derive the secret that
    /// encrypts the party's on-ledger holds and cancellations.
    pub(super) founding_key: Option<Arc<dyn Signer>>,
    pub(super) marker_secret: OnceLock<[u8; 32]>,
    names: Weak<NameRegistry>,
    state: Mutex<KeyState>,
}

pub(super) struct KeyState {
    pub(super) signer: Arc<dyn Signer>,
    /// The id of the party's signing policy when the desk last checked its keys against the ledger.
    pub(super) last_checked_policy: Option<PolicyId>,
    /// The most recently loaded valid party file, which lists the party's current keys.
    pub(super) file: Option<PartyFile>,
    pub(super) opened_keys_by_source: BTreeMap<String, Arc<dyn KeySigner>>,
    /// The cached result of checking whether the party's last signing policy change was rolled back on the ledger, as
    /// `((change hash, ledger's policy revision), was rolled back)`.
    pub(super) cached_policy_rollback_verdict: Option<((Hash, u64), bool)>,
    /// The errors from the party file's keys that could not be opened.
    key_open_faults: Vec<String>,
    /// The errors from the party file's HSM keys that could not be opened.
    hsm_open_faults: Vec<String>,
    /// The id of the signing policy that was in force when the keys were loaded from the party file.
    policy_at_load: Option<PolicyId>,
    /// Why the desk cannot act for the party, with the remedy.
    pub(super) blocked_reason: Option<String>,
    pub(super) read_access: ReadAccess,
}

/// Whether the desk can read a party's events into the journal. On a private ledger, reading requires one of the
/// party's current keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadAccess {
    Available,
    Lost,
    /// The desk can read the party's events again, but the journal may still be missing some of them, including holds.
    Regained,
}

impl PartyKeys {
    pub(super) fn new(
        client: &Client,
        names: &Weak<NameRegistry>,
        party: Party,
        founding_key: Option<Arc<dyn Signer>>,
    ) -> Arc<Self> {
        let state = KeyState {
            signer: founding_key.clone().unwrap_or_else(|| Arc::new(PolicySigner::new(client, party, Vec::new()))),
            last_checked_policy: None,
            file: None,
            cached_policy_rollback_verdict: None,
            opened_keys_by_source: BTreeMap::new(),
            key_open_faults: Vec::new(),
            hsm_open_faults: Vec::new(),
            policy_at_load: None,
            blocked_reason: None,
            read_access: ReadAccess::Available,
        };
        Arc::new(Self {
            party,
            founding_key,
            marker_secret: OnceLock::new(),
            names: Weak::clone(names),
            state: Mutex::new(state),
        })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, KeyState> {
        self.state.lock()
    }

    /// Loads the keys that a party file lists, except admin and recovery keys, and signs with them from now on. Blocks
    /// on the key service.
    pub(super) fn load(&self, client: &Client, service: &dyn KeyService, file: PartyFile) {
        let current = client.known_policy(&self.party);
        let (id, policy) = current.as_ref().map(|state| (state.id, &state.policy)).unzip();
        let previously_opened_keys = {
            let state = self.state();
            if state.file.as_ref() == Some(&file)
                && state.policy_at_load == id
                && state.key_open_faults.is_empty()
                && state.blocked_reason.is_none()
            {
                return;
            }
            state.opened_keys_by_source.clone()
        };
        let (mut keys, mut faults, mut hsm_open_faults) = (BTreeMap::new(), Vec::new(), Vec::new());
        for source in &file.keys {
            let (public, is_unneeded) =
                (file.public_key_of(source), |key| file.is_admin_or_recovery_key(source, &key, policy));
            if public.is_some_and(is_unneeded) {
                continue;
            }
            // Reuse only HSM keys that are already open. Always reopen a key file, because it may have been replaced.
            let reusable_key = previously_opened_keys
                .get(&source.to_string())
                .filter(|key| source.is_in_hsm() && public.is_none_or(|it| it == key.public_key()));
            match reusable_key.cloned().map_or_else(|| service.open_key(source, public), Ok) {
                Ok(key) if is_unneeded(key.public_key()) => {}
                Ok(key) => drop(keys.insert(source.to_string(), key)),
                Err(fault) => {
                    hsm_open_faults.extend(source.is_in_hsm().then(|| fault.to_string()));
                    faults.push(fault.to_string());
                }
            }
        }
        let mut state = self.state();
        for fault in faults.iter().filter(|fault| !state.key_open_faults.contains(fault)) {
            tracing::warn!(party = self.party.address(), fault, "a key in the party file cannot be opened");
        }
        if state.file.is_none()
            || public_keys(&keys) != public_keys(&previously_opened_keys)
            || !keys.keys().eq(previously_opened_keys.keys())
        {
            tracing::info!(party = self.party.address(), keys = keys.len(), "loaded the keys in the party file");
            let (tokens, files): (Vec<_>, Vec<_>) = file.keys.iter().partition(|source| source.is_in_hsm());
            let ordered_keys =
                files.into_iter().chain(tokens).filter_map(|source| keys.get(&source.to_string()).cloned());
            state.signer = Arc::new(PolicySigner::new(client, self.party, ordered_keys.collect()));
        }
        (state.file, state.opened_keys_by_source, state.key_open_faults) = (Some(file), keys, faults);
        (state.hsm_open_faults, state.policy_at_load) = (hsm_open_faults, id);
    }

    /// Returns the reasons why keys in an HSM currently cannot sign. Retired keys are ignored.
    pub(super) fn hsm_faults(&self, client: &Client) -> BTreeSet<String> {
        let (current, mut keys) = (client.known_policy(&self.party), self.key_signers());
        keys.retain(|key| current.as_ref().is_none_or(|state| state.policy.may_read(&key.public_key())));
        let open_errors = self.state().hsm_open_faults.clone();
        keys.iter().filter_map(|key| key.unavailable_reason()).chain(open_errors).collect()
    }

    /// Reloads the keys if the client has seen a newer signing policy, and returns whether they were reloaded. The
    /// client fetches the policy after a node refuses a signature.
    async fn reload_if_policy_changed(&self) -> bool {
        let Some(names) = self.names.upgrade() else { return false };
        let is_outdated =
            names.client.known_policy(&self.party).map(|state| state.id) > self.state().last_checked_policy;
        is_outdated && Box::pin(names.refresh_keys()).await.is_ok()
    }

    fn signer(&self) -> Arc<dyn Signer> {
        Arc::clone(&self.state().signer)
    }
}

pub(super) fn public_keys(keys: &BTreeMap<String, Arc<dyn KeySigner>>) -> BTreeSet<PublicKey> {
    keys.values().map(|key| key.public_key()).collect()
}

impl Signer for PartyKeys {
    fn party(&self) -> Party {
        self.party
    }

    fn add_signature(&self, prepared: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>> {
        Box::pin(async move {
            self.reload_if_policy_changed().await;
            self.signer().add_signature(prepared).await
        })
    }

    fn sign_read_credential(&self, credential: UnsignedPass) -> BoxFuture<'_, Result<ReadCredential, Problem>> {
        Box::pin(async move {
            self.reload_if_policy_changed().await;
            let signed = self.signer().sign_read_credential(credential).await;
            // Signing may have fetched a newer policy, so check again.
            if self.reload_if_policy_changed().await {
                self.signer().sign_read_credential(credential).await
            } else {
                signed
            }
        })
    }

    fn key_signers(&self) -> Vec<Arc<dyn KeySigner>> {
        self.signer().key_signers()
    }
}

impl std::fmt::Debug for PartyKeys {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("PartyKeys").field("party", &self.party).finish_non_exhaustive()
    }
}
