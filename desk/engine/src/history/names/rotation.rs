//! Follows key rotations: reloads the party files, and compares their keys with the signing policies on the ledger.
//!
//! A party is *blocked* while the desk does not have enough of the party's spend keys, or the secret that encrypts its
//! holds and cancellations. A blocked party's instructions are refused or wait. On a private ledger, the desk also
//! stops sending a revoked read credential, which would make the reads of all other parties fail.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::party_file::PartyFile;
use client::{Consistency, PolicySigner, PolicyStatus, Signer};
use futures::future::join_all;
use ledger::Party;
use ledger::policy::Policy;
use proto::Problem;
use proto::privacy::blocked_party_problem;
use tokio::sync::watch;
use tokio::time::timeout;

use super::NameRegistry;
use super::party_keys::{PartyKeys, ReadAccess};
use super::sign_up::party_limit_reason;
use crate::base::error::EngineError;

/// How long a key refresh waits for the key service. The timeout ensures that a hung service cannot keep the desk from
/// noticing a pending key recovery on the ledger.
pub(super) const KEY_SERVICE_TIMEOUT: Duration = Duration::from_secs(5);

/// The suffix of the message for a party that is blocked by an unavailable HSM. Unlike a missing key, this condition is
/// retryable.
const HSM_RETRY_SUFFIX: &str = ". The desk resumes when the token works again";

impl NameRegistry {
    /// Reloads the party files, and updates which parties the desk can act for. Returns the signing policies of all
    /// followed parties. Must be called periodically.
    pub async fn refresh_keys(&self) -> Result<Arc<[PolicyStatus]>, Problem> {
        self.policy_query.fetch(Box::pin(self.check_keys_against_ledger())).await
    }

    /// Resumes following the parties that the ledger blocked after a restore from backup and has since unblocked. Must
    /// be called periodically. This is separate from [`Self::refresh_keys`], because signing a read credential may wait
    /// for a key refresh.
    pub async fn recheck_blocked_parties(&self) {
        let parties: Vec<Party> =
            self.followed_parties.borrow().iter().copied().filter(|it| self.client.is_known_blocked(it)).collect();
        let checks = parties.iter().map(|party| timeout(KEY_SERVICE_TIMEOUT, self.client.recheck_blocked_party(party)));
        let has_any_ended = join_all(checks).await.contains(&Ok(true));
        self.followed_parties.send_if_modified(|_| has_any_ended);
    }

    async fn check_keys_against_ledger(&self) -> Result<Arc<[PolicyStatus]>, Problem> {
        let ignored = &self.spare_parties() | &*self.excess_parties.lock();
        let parties: Vec<Party> = self.followed_parties.borrow().difference(&ignored).copied().collect();
        let mut is_confirmation = false;
        loop {
            let names = self.weak_self.upgrade();
            let reload = self.disk.run(move || names.iter().for_each(|names| names.reload_party_files()));
            drop(timeout(KEY_SERVICE_TIMEOUT, reload).await);
            let statuses: Arc<[PolicyStatus]> = self.client.policies(&parties, Consistency::Linearizable).await?.into();
            let mut found = Vec::new();
            for status in &*statuses {
                if let Some(keys) = self.keys_of(&status.party) {
                    let is_rolled_back = self.is_policy_rolled_back(&keys, status).await?;
                    found.push((status, self.check_keys_against_policy(&keys, status, is_rolled_back).await, keys));
                }
            }
            // Check a second time before blocking a party, because a key rotation may have completed between reading
            // the files and reading the ledger.
            let blocks_new_party = found.iter().any(|(_, (blocked_reason, _), keys)| {
                blocked_reason.is_some() && keys.state().blocked_reason.is_none()
            });
            if blocks_new_party && !std::mem::replace(&mut is_confirmation, true) {
                continue;
            }
            for (status, (blocked_reason, can_read), keys) in found {
                self.set_blocked_reason(status, &keys, blocked_reason, can_read);
            }
            return Ok(statuses);
        }
    }

    /// Reloads the party files from the key service. While a file is invalid or missing, its last valid content stays
    /// in use.
    fn reload_party_files(&self) {
        let Some(mut reported) = self.logged_party_file_errors.try_lock() else { return };
        let (mut files, mut faults) = (Vec::new(), Vec::new());
        for file in
            self.key_service.party_files().map_or_else(|fault| vec![Err(fault)], |all| all.into_values().collect())
        {
            match file {
                Ok(file) => files.push(file),
                Err(fault) => faults.push(fault.to_string()),
            }
        }
        for fault in faults.iter().filter(|fault| !reported.contains(fault)) {
            tracing::warn!(fault, "a party file is ignored");
        }
        *reported = faults;
        self.load_party_files(files);
    }

    /// Loads the keys of the party files. If a party has several files, the one with the newest policy is used.
    pub(super) fn load_party_files(&self, mut files: Vec<PartyFile>) {
        files.sort_by_key(|file| file.changes.len());
        for (party, file) in files.into_iter().map(|file| (file.party, file)).collect::<BTreeMap<_, _>>() {
            if let Some(keys) = self.keys_of(&party) {
                keys.load(&self.client, &*self.key_service, file);
            }
        }
    }

    /// Whether the party file's last signing policy change is missing from the ledger. Compares change hashes, because
    /// other changes may have taken its place after a rollback.
    async fn is_policy_rolled_back(&self, keys: &PartyKeys, status: &PolicyStatus) -> Result<bool, Problem> {
        let last_change_hash = keys.state().file.as_ref().and_then(|file| Some(file.changes.last()?.change.hash()));
        let Some(last_change_hash) = last_change_hash else { return Ok(false) };
        let cache_key = (last_change_hash, status.revision());
        let cached_check = keys.state().cached_policy_rollback_verdict.filter(|(earlier, _)| *earlier == cache_key);
        if let Some((_, is_lost)) = cached_check {
            return Ok(is_lost);
        }
        let committed_changes = self.client.policy_changes(&status.party).await?;
        let is_lost = !committed_changes.iter().any(|signed| signed.change.hash() == last_change_hash);
        keys.state().cached_policy_rollback_verdict = Some((cache_key, is_lost));
        Ok(is_lost)
    }

    /// Checks the desk's keys against a party's signing policy. Returns the reason why the desk cannot act for the
    /// party, if any, and whether any of the keys may read the party's data.
    async fn check_keys_against_policy(
        &self,
        keys: &PartyKeys,
        status: &PolicyStatus,
        is_rolled_back: bool,
    ) -> (Option<String>, bool) {
        let file = keys.state().file.as_ref().map(|file| file.ledger);
        let block = self.client.is_known_blocked(&status.party).then(|| blocked_party_problem(&status.party).message);
        if file.is_none() && status.id().is_none() {
            return (block, true);
        }

        let founding_policy = Policy::single(status.party.into());
        let policy = status.policy().unwrap_or(&founding_policy);
        let usable = keys
            .key_signers()
            .into_iter()
            .filter(|key| policy.may_read(&key.public_key()) && key.unavailable_reason().is_none());
        let usable_keys: BTreeSet<_> = usable.map(|key| key.public_key()).collect();
        let (count, threshold) = (policy.spend.keys.intersection(&usable_keys).count(), policy.spend.threshold);
        let blocked_reason = if file.flatten().is_some_and(|ledger| ledger != status.head.cluster) {
            Some("its party file is for a different ledger. Install the party file for this ledger".to_owned())
        } else if is_rolled_back {
            Some(
                "the ledger has lost changes to its signing policy, so a revoked key may be valid again. Ask the \
                ledger's operator to run `seriatim admin reapply`, or review and discard the changes with \
                `seriatim wallet policy reapply`. On a new `seriatim dev` cluster, remove the \
                party file and restart the desk instead"
                    .to_owned(),
            )
        } else if block.is_some() {
            block
        } else if count < usize::from(threshold)
            && let Some(fault) = keys.hsm_faults(&self.client).pop_first()
        {
            Some(format!("{fault}{HSM_RETRY_SUFFIX}"))
        } else if count < usize::from(threshold) {
            Some(format!(
                "the desk holds {count} of its current spend keys, but needs {threshold}. Copy its current party file and \
                 keys into the key directory, and check the desk's log for keys that cannot be opened"
            ))
        } else {
            match timeout(KEY_SERVICE_TIMEOUT, Box::pin(self.marker_secret(&status.party))).await {
                Ok(secret) => secret.err().map(|problem| problem.message),
                Err(_elapsed) => Some("its key service is not responding. Check the key service".to_owned()),
            }
        };
        (blocked_reason, usable_keys.iter().any(|key| policy.may_read(key)))
    }

    fn set_blocked_reason(
        &self,
        status: &PolicyStatus,
        keys: &Arc<PartyKeys>,
        blocked_reason: Option<String>,
        can_read: bool,
    ) {
        let (party, is_revoked) = (&status.party, !can_read && self.client.is_known_private());
        let is_lost = is_revoked || self.client.is_known_blocked(party);
        if is_revoked {
            // Unregister the revoked signer on every refresh, because a newly opened contention strategy registers it
            // again.
            self.client.remove_read_credentials(party);
        }
        let mut state = keys.state();
        if std::mem::replace(&mut state.last_checked_policy, status.id()) != status.id() && state.file.is_none() {
            // Without a party file, sign with the founding key under the new policy, which may still include that key.
            state.signer = Arc::new(PolicySigner::new(&self.client, *party, state.signer.key_signers()));
        }
        let has_access_changed = is_lost != (state.read_access == ReadAccess::Lost);
        if has_access_changed {
            state.read_access = if is_lost { ReadAccess::Lost } else { ReadAccess::Regained };
        }
        let previous_reason = std::mem::replace(&mut state.blocked_reason, blocked_reason.clone());
        drop(state);
        if has_access_changed && !is_lost {
            self.client.read_for(keys.clone());
        }
        self.followed_parties.send_if_modified(|_| has_access_changed);
        if previous_reason != blocked_reason {
            let name = self.address_book().party_text(party);
            match blocked_reason {
                Some(reason) => tracing::warn!("the desk cannot act for {name}: {reason}"),
                None => tracing::info!("the desk can act for {name} again"),
            }
            self.key_change_count.send_modify(|count| *count += 1);
        }
    }

    /// Records that the journal has stopped receiving the events of one of the desk's parties. The follower calls this
    /// because the client may notice a revoked key before [`Self::refresh_keys`] does.
    pub(crate) fn mark_read_access_lost(&self, party: &Party) {
        let is_refused = self.client.known_policy(party).is_some() || self.client.is_known_blocked(party);
        if let Some(keys) = self.keys_of(party).filter(|_| is_refused) {
            keys.state().read_access = ReadAccess::Lost;
        }
    }

    /// Records that the journal has caught up with the events of these parties.
    pub(crate) fn mark_journal_caught_up(&self, parties: &BTreeSet<Party>) {
        for keys in parties.iter().filter_map(|party| self.keys_of(party)) {
            let mut state = keys.state();
            if state.read_access == ReadAccess::Regained {
                state.read_access = ReadAccess::Available;
                self.key_change_count.send_modify(|count| *count += 1);
            }
        }
    }

    /// Whether the journal may be missing events of one of the desk's parties, because its key was revoked or blocked.
    pub(crate) fn has_read_access_lapsed(&self, party: &Party) -> bool {
        self.keys_of(party).is_some_and(|keys| keys.state().read_access != ReadAccess::Available)
    }

    /// Returns the reason why the desk currently cannot act for one of its own parties, with the remedy.
    pub fn blocked_reason(&self, party: &Party) -> Option<String> {
        if self.excess_parties.lock().contains(party) {
            return Some(format!(
                "the desk cannot act for {}: {}",
                self.address_book().party_text(party),
                party_limit_reason()
            ));
        }
        let keys = self.keys_of(party)?;
        let state = keys.state();
        let lapse = (state.read_access != ReadAccess::Available)
            .then_some("the desk is catching up with its events. Try again");
        let reason = state.blocked_reason.as_deref().or(lapse)?;
        Some(format!("the desk cannot act for {}: {reason}", self.address_book().party_text(party)))
    }

    /// Returns the reasons why keys in an HSM currently cannot sign. Each message names the HSM token.
    pub fn hsm_faults(&self) -> BTreeSet<String> {
        let parties: Vec<_> = self.keys_by_party.borrow().values().cloned().collect();
        parties.iter().flat_map(|keys| keys.hsm_faults(&self.client)).collect()
    }

    pub(crate) fn check_unblocked(&self, party: &Party) -> Result<(), EngineError> {
        match self.blocked_reason(party) {
            None => Ok(()),
            Some(reason) if reason.ends_with(HSM_RETRY_SUFFIX) => {
                Err(Problem::new(proto::ProblemKind::Unreachable, reason).into())
            }
            Some(reason) => Err(EngineError::NoKey(reason)),
        }
    }

    pub(crate) fn is_any_blocked(&self, parties: &[Party]) -> bool {
        parties.iter().any(|party| self.blocked_reason(party).is_some())
    }

    /// Whether the party belongs to this desk, and the desk currently has the keys and secrets needed to sign for it.
    pub(crate) fn can_act_for(&self, party: &Party) -> bool {
        self.is_own_party(party) && self.blocked_reason(party).is_none()
    }

    /// Subscribes to a counter that increases whenever the desk loses or regains the ability to sign for a party.
    pub(crate) fn watch_key_changes(&self) -> watch::Receiver<u64> {
        self.key_change_count.subscribe()
    }

    pub(crate) fn has_party_files(&self) -> bool {
        self.keys_by_party.borrow().values().any(|keys| keys.state().file.is_some())
    }

    pub(super) fn keys_of(&self, party: &Party) -> Option<Arc<PartyKeys>> {
        self.keys_by_party.borrow().get(party).cloned()
    }
}
