//! The signer of one of the desk's parties. Strategies keep it for as long as the desk runs, while its keys are replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use client::party_file::{KeySource, PartyFile};
use client::{Client, KeySigner, PolicySigner, Prepared, Signer};
use futures::future::BoxFuture;
use ledger::policy::{PolicyId, PublicKey, ReadCredential};
use ledger::{Hash, Party, UnsignedPass};
use proto::Problem;

use super::Names;
use crate::base::keys::KeyService;

pub(super) struct PartyKeys {
    party: Party,
    /// The founding key from the key service. It still yields the marker secret after it is retired.
    pub(super) founding: Option<Arc<dyn Signer>>,
    pub(super) marker_secret: OnceLock<[u8; 32]>,
    names: Weak<Names>,
    state: Mutex<KeyState>,
}

pub(super) struct KeyState {
    pub(super) signer: Arc<dyn Signer>,
    /// The policy with which the keys were last compared.
    pub(super) policy: Option<PolicyId>,
    /// The last valid party file, and those of its keys that could be opened, by their sources.
    pub(super) file: Option<PartyFile>,
    pub(super) keys: BTreeMap<String, Arc<dyn KeySigner>>,
    /// The file's last change and the ledger's revision when they were last compared, and whether the ledger lacked that change.
    pub(super) rollback_check: Option<((Hash, u64), bool)>,
    /// Why the other keys could not be opened.
    faults: Vec<String>,
    /// Why the desk cannot act for the party, with the remedy.
    pub(super) obstacle: Option<String>,
    pub(super) access: ReadAccess,
}

/// Whether the journal receives the party's events. On a private ledger, that takes a current key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadAccess {
    Current,
    Lost,
    /// The desk has a key again, but the journal may still lack events, including holds.
    Regained,
}

impl PartyKeys {
    pub(super) fn new(
        client: &Client,
        names: &Weak<Names>,
        party: Party,
        founding: Option<Arc<dyn Signer>>,
    ) -> Arc<Self> {
        let state = KeyState {
            signer: founding.clone().unwrap_or_else(|| Arc::new(PolicySigner::new(client, party, Vec::new()))),
            policy: None,
            file: None,
            rollback_check: None,
            keys: BTreeMap::new(),
            faults: Vec::new(),
            obstacle: None,
            access: ReadAccess::Current,
        };
        Arc::new(Self {
            party,
            founding,
            marker_secret: OnceLock::new(),
            names: Weak::clone(names),
            state: Mutex::new(state),
        })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, KeyState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Signs with the keys of this file from now on. Blocks on the key service.
    pub(super) fn load(&self, client: &Client, service: &dyn KeyService, file: PartyFile) {
        let opened = {
            let state = self.state();
            if state.file.as_ref() == Some(&file) && state.faults.is_empty() && state.obstacle.is_none() {
                return;
            }
            state.keys.clone()
        };
        let (mut keys, mut faults) = (BTreeMap::new(), Vec::new());
        for source in &file.keys {
            // a key file may have been replaced
            let known = opened.get(&source.to_string()).filter(|_| !matches!(source, KeySource::File(_)));
            match known.cloned().map_or_else(|| service.open_key(source), Ok) {
                Ok(key) => drop(keys.insert(source.to_string(), key)),
                Err(fault) => faults.push(fault.to_string()),
            }
        }
        let mut state = self.state();
        for fault in faults.iter().filter(|fault| !state.faults.contains(fault)) {
            tracing::warn!(party = self.party.address(), fault, "a key in the party file cannot be opened");
        }
        if state.file.is_none() || public_keys(&keys) != public_keys(&opened) {
            tracing::info!(party = self.party.address(), keys = keys.len(), "loaded the keys in the party file");
            state.signer = Arc::new(PolicySigner::new(client, self.party, keys.values().cloned().collect()));
        }
        (state.file, state.keys, state.faults) = (Some(file), keys, faults);
    }

    /// Reloads the keys if the client has seen a newer policy, which it reads after a node has refused a signature. Returns whether
    /// it did.
    async fn follow_policy(&self) -> bool {
        let Some(names) = self.names.upgrade() else { return false };
        let is_outdated = names.client.known_policy(&self.party).map(|state| state.id) > self.state().policy;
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
            self.follow_policy().await;
            self.signer().add_signature(prepared).await
        })
    }

    fn sign_read_credential(&self, pass: UnsignedPass) -> BoxFuture<'_, Result<ReadCredential, Problem>> {
        Box::pin(async move {
            self.follow_policy().await;
            let signed = self.signer().sign_read_credential(pass).await;
            // the signer reads the policy too
            if self.follow_policy().await { self.signer().sign_read_credential(pass).await } else { signed }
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
