//! Reads the key store again before the desk refuses a party, so that a new or rotated key works at once.
//!
//! Requests can name any number of unknown parties, so these scans are limited to a share of the time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use client::AddressBook;
use ledger::Party;
use seams::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::party_keys::PartyKeys;
use super::rotation::KEY_SERVICE_TIMEOUT;
use super::{NameRegistry, NameRegistryState, add_party_of_file};
use crate::base::error::DeskFault;
use crate::base::shared_read::CoalescedRead;
use crate::model::instruction::{Instruction, InstructionAction};

/// Scans take at most one part in this many of the time, averaged over [`SCAN_BUDGET_PERIOD`].
const SCAN_TIME_DIVISOR: u32 = 10;
const SCAN_BUDGET_PERIOD: Duration = Duration::from_secs(10);

/// The state of the scans that requests trigger.
#[derive(Debug, Default)]
pub(super) struct KeyScans {
    shared_scan: CoalescedRead<bool>,
    /// When the budget is full again.
    budget_restored_at: Mutex<Option<Instant>>,
    /// The key store's modification time at the start of the latest completed scan.
    scanned_version: Mutex<Option<SystemTime>>,
    /// The errors of the latest scan, so that they are logged only once.
    logged_errors: Mutex<Vec<String>>,
}

impl KeyScans {
    /// Returns the key store's version at the latest scan, if the desk could load every key in it.
    pub(super) fn complete_version(&self) -> Option<SystemTime> {
        let version = *self.scanned_version.lock();
        version.filter(|_| self.logged_errors.lock().is_empty())
    }

    pub(super) fn set_scanned_version(&self, version: Option<SystemTime>) {
        *self.scanned_version.lock() = version;
    }
}

impl NameRegistry {
    /// Reads the key store again if the desk cannot act for the party `actor`, or does not know `counterparty` or the
    /// issuer in one of `amounts`.
    pub(crate) async fn rescan_keys_unless_usable(
        &self,
        actor: &str,
        counterparty: Option<&str>,
        amounts: [Option<&str>; 2],
    ) {
        let book = self.address_book();
        let mut others = amounts.into_iter().flatten().filter_map(|amount| amount.rsplit_once('@'));
        let is_usable = book.party(actor).is_ok_and(|party| self.can_act_for(&party))
            && counterparty.is_none_or(|name| book.party(name).is_ok())
            && others.all(|(_, issuer)| {
                book.party(issuer.split_whitespace().next().unwrap_or_default()).is_ok() || book.party(issuer).is_ok()
            });
        if !is_usable {
            Box::pin(self.rescan_keys()).await;
        }
    }

    /// Reads the key store again if the desk would refuse the instruction because of a party.
    pub(crate) async fn rescan_keys_for(&self, instruction: &Instruction) {
        let Instruction { action, party, counterparty, deliver, receive, .. } = instruction;
        let amounts = [deliver.as_deref(), receive.as_deref()];
        self.rescan_keys_unless_usable(party, counterparty.as_deref(), amounts).await;
        if let (InstructionAction::Swap, Some(counterparty)) = (action, counterparty) {
            self.rescan_keys_unless_usable(counterparty, None, [None, None]).await;
        }
        for leg in instruction.legs() {
            let payer = leg.payer.as_ref().unwrap_or(party);
            self.rescan_keys_unless_usable(payer, Some(&leg.receiver), [Some(&leg.amount), None]).await;
        }
    }

    /// Reads the key store again if it reports a change since the last scan. Returns whether the desk now knows the keys
    /// that were stored before the call.
    pub async fn rescan_keys_if_changed(&self) -> bool {
        let modified_at = self.key_service.modified_at();
        let is_current = modified_at.is_none() || modified_at == *self.key_scans.scanned_version.lock();
        is_current || Box::pin(self.rescan_keys()).await
    }

    /// Adds the parties whose keys have appeared in the key store, and rechecks the parties that are blocked. Returns
    /// false without a scan while the budget for scans is used up.
    pub(crate) async fn rescan_keys(&self) -> bool {
        let budget_restored_at = &self.key_scans.budget_restored_at;
        let is_exhausted = budget_restored_at.lock().is_some_and(|at| at > Instant::now() + SCAN_BUDGET_PERIOD);
        if is_exhausted {
            return false;
        }
        let scan = async {
            let started_at = Instant::now();
            let has_finished = timeout(KEY_SERVICE_TIMEOUT, Box::pin(self.scan_key_store())).await.is_ok();
            let mut restored_at = budget_restored_at.lock();
            *restored_at =
                Some(restored_at.unwrap_or(started_at).max(started_at) + started_at.elapsed() * SCAN_TIME_DIVISOR);
            has_finished
        };
        self.key_scans.shared_scan.fetch(scan).await
    }

    async fn scan_key_store(&self) {
        let Some(names) = self.weak_self.upgrade() else { return };
        let modified_at = self.key_service.modified_at();
        let has_new_parties = self.disk.run(move || names.add_new_parties(&mut names.lock())).await == Ok(true);
        let own_parties: Vec<Party> = self.keys_by_party.borrow().keys().copied().collect();
        if has_new_parties || self.is_any_blocked(&own_parties) {
            // If the ledger is unreachable, the request proceeds with what the desk already knows.
            drop(self.refresh_keys().await);
        }
        // Keep the version that a sign-up at this desk has recorded meanwhile.
        if *self.key_scans.scanned_version.lock() != self.key_service.modified_at() {
            self.key_scans.set_scanned_version(modified_at);
        }
    }

    /// Adds the parties whose keys have appeared in the key store, and returns whether there were any. Blocks on the
    /// key service.
    pub(super) fn add_new_parties(&self, state: &mut NameRegistryState) -> bool {
        let mut faults = Vec::new();
        let result = self.try_add_new_parties(state, &mut faults);
        let errors: Vec<String> = faults.iter().chain(result.as_ref().err()).map(ToString::to_string).collect();
        let mut logged_errors = self.key_scans.logged_errors.lock();
        for error in errors.iter().filter(|error| !logged_errors.contains(error)) {
            tracing::warn!(error, "a new key cannot be loaded");
        }
        *logged_errors = errors;
        result.unwrap_or(false)
    }

    /// Skips the parties that cannot be added, and appends the reasons to `faults`.
    fn try_add_new_parties(
        &self,
        state: &mut NameRegistryState,
        faults: &mut Vec<DeskFault>,
    ) -> Result<bool, DeskFault> {
        // Renaming or replacing a key takes effect only at the next start.
        let known_names: BTreeSet<_> =
            state.parties_by_key_name.keys().map(|it| AddressBook::name_key(it).unwrap_or_default()).collect();
        let is_new = |name: &str| !known_names.contains(&AddressBook::name_key(name).unwrap_or_default());
        let mut found = BTreeMap::new();
        let mut signers = Vec::new();
        for (name, signer) in self.key_service.new_signers(&is_new)? {
            match signer {
                Ok(signer) => {
                    found.insert(name, signer.party());
                    signers.push(signer);
                }
                Err(fault) => faults.push(fault),
            }
        }
        let mut files = Vec::new();
        for (name, file) in self.key_service.party_files()?.into_iter().filter(|(name, _)| is_new(name)) {
            match add_party_of_file(&mut found, &name, file) {
                Ok(file) => files.push(file),
                Err(fault) => faults.push(fault),
            }
        }
        found.retain(|_, party| !self.is_own_party(party));
        if found.is_empty() {
            return Ok(false);
        }
        let mut parties_by_key_name = state.parties_by_key_name.clone();
        parties_by_key_name.extend(found.clone());
        if self.reconcile_names(&parties_by_key_name, state).is_err() {
            // Find the names that conflict with the address book.
            parties_by_key_name.clone_from(&state.parties_by_key_name);
            found.retain(|name, party| {
                parties_by_key_name.insert(name.clone(), *party);
                let Err(fault) = self.reconcile_names(&parties_by_key_name, state) else { return true };
                parties_by_key_name.remove(name);
                faults.push(fault);
                false
            });
        }
        files.sort_by_key(|file| file.changes.len());
        for (name, party) in found {
            tracing::info!(name, party = party.address(), "found a new key");
            let founding_key = signers.iter().find(|signer| signer.party() == party).cloned();
            let keys = PartyKeys::new(&self.client, &self.weak_self, party, founding_key);
            keys.state().may_have_earlier_history = true;
            if let Some(file) = files.iter().rfind(|file| file.party == party) {
                keys.load(&self.client, &*self.key_service, file.clone());
            }
            self.publish_keys(keys);
        }
        state.parties_by_key_name = parties_by_key_name;
        self.key_change_count.send_modify(|count| *count += 1);
        self.refresh(state).map(|()| true)
    }

    /// Whether the party may have events that the journal has not recorded, when the running desk begins to follow it.
    /// A key that this desk has just generated has none.
    pub(crate) fn may_have_earlier_history(&self, party: &Party) -> bool {
        !self.is_spare(party) && self.keys_of(party).is_none_or(|keys| keys.state().may_have_earlier_history)
    }
}
