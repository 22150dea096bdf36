//! Creates parties at a cost that does not depend on their number, and limits that number on a private ledger.
//!
//! Following one more party means reopening the streams of all parties. A large desk therefore generates *spare keys* in
//! blocks, and follows their parties ahead of time. A spare key exists only in memory, and nobody learns its party until
//! a sign-up has stored it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use client::{AddressBook, Key, Signer, quoted_text};
use ledger::Party;
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;

use super::bindings::{NameBinding, NameBindings};
use super::party_keys::PartyKeys;
use super::review::{REBINDING_ADVICE, WarningSubject};
use super::{NameRegistry, NameRegistryState, address_book_error, name_error, read_followed_parties};
use crate::base::disk::DeskDisk;
use crate::base::error::{DeskFault, EngineError, report_storage_failure};

/// The maximum number of parties that a desk follows on a private ledger. A request can carry one more read credential,
/// which the desk needs for itself.
pub const PRIVATE_LEDGER_PARTIES_MAX: usize = client::internal::PARTIES_MAX - 1;
/// The number of followed parties for each key in a block of spare keys.
const PARTIES_PER_SPARE_KEY: usize = 8;
/// The number of parties below which the streams reopen quickly enough without spare keys.
const PARTIES_WITH_SPARE_KEYS_MIN: usize = 64;

#[derive(Debug)]
pub(super) struct SpareKeys {
    keys_by_party: Mutex<BTreeMap<Party, Key>>,
    /// The file that lists the parties of the newest block, so that the next process does not take them for lost keys.
    file: PathBuf,
    /// The parties in the last block of the previous process.
    pub(super) previous_parties: BTreeSet<Party>,
}

impl SpareKeys {
    pub(super) fn open(disk: &dyn DeskDisk, directory: &Path) -> Result<Self, DeskFault> {
        let file = directory.join("spare-parties.txt");
        Ok(Self { keys_by_party: Mutex::default(), previous_parties: read_followed_parties(disk, &file)?, file })
    }
}

impl NameRegistry {
    /// Returns the desk's own party with this name, generating a key if there is none. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if the name is invalid or taken, the desk has reached its limit of parties, or the key cannot be stored.
    pub fn create_party(&self, name: &str) -> Result<Party, EngineError> {
        let name = AddressBook::valid_name(name).map_err(name_error)?;
        let mut state = self.lock();
        let own_party = |state: &NameRegistryState| {
            let binding = state.bindings.get(&name).filter(|it| it.is_own_party && self.is_own_party(&it.party))?;
            self.address_book().entry(&name).map(|(_, party)| party).filter(|party| *party == binding.party)
        };
        if let Some(party) = own_party(&state) {
            return Ok(party);
        }
        if self.disk.modified_at(&self.address_book_file).ok() != state.address_book_version {
            self.refresh(&mut state).map_err(address_book_error)?;
        }
        let refusal = match self.key_creation_refusal_reason(&state.bindings, &name) {
            Some(reason) => EngineError::NameTaken(reason),
            None => match self.check_room_for_party().map(|()| self.add_party(&mut state, &name)) {
                Ok(Ok(party)) => return Ok(party),
                Ok(Err(DeskFault::InUse(_))) => EngineError::NameTaken(format!(
                    "a key for {} exists, but cannot be loaded: see the desk's log",
                    quoted_text(&name)
                )),
                Ok(Err(fault)) => return Err(report_storage_failure("key store", fault).into()),
                Err(is_full) => return Err(is_full.into()),
            },
        };
        // Another desk that shares the key store may have created the key.
        self.add_new_parties(&mut state);
        own_party(&state).ok_or(refusal)
    }

    fn key_creation_refusal_reason(&self, bindings: &NameBindings, name: &str) -> Option<String> {
        let name_taken_message = |binding: &NameBinding| {
            let (name, address) = (quoted_text(&binding.name), binding.party.address());
            match self.address_book().entry(&binding.name) {
                Some(_) => format!("{name} already refers to {address}: choose another name"),
                None => format!("{name} previously referred to {address}. {REBINDING_ADVICE}"),
            }
        };
        let missing_key_message = || {
            let warning = self.warnings().into_iter().find(|it| matches!(it.subject, WarningSubject::Party(_)))?;
            Some(format!("cannot create a key while {}", warning.text))
        };
        self.warning_for(name).or_else(|| bindings.get(name).map(name_taken_message)).or_else(missing_key_message)
    }

    /// Stores a key under an unused name, and binds the name to its party.
    fn add_party(&self, state: &mut NameRegistryState, name: &str) -> Result<Party, DeskFault> {
        self.generate_spare_keys();
        let spare_key = self.spare_keys.keys_by_party.lock().values().next().cloned();
        let (signer, stored): (Arc<dyn Signer>, _) = match spare_key.or_else(|| self.key_service.generate_key()) {
            Some(key) => {
                let stored = self.key_service.store_key(name, &key, self.key_scans.complete_version())?;
                (Arc::new(key), Some(stored))
            }
            None => (self.key_service.create_key(name)?, None),
        };
        let party = signer.party();
        self.publish_keys(PartyKeys::new(&self.client, &self.weak_self, party, Some(signer)));
        self.spare_keys.keys_by_party.lock().remove(&party);
        state.parties_by_key_name.insert(name.to_owned(), party);
        let binding = NameBinding { name: name.to_owned(), party, is_own_party: true };
        if state.are_bindings_saved && self.disk.append_text(&self.bindings_file, &format!("{binding}\n")).is_ok() {
            state.bindings.insert(binding);
            self.address_book.send_modify(|book| drop(Arc::make_mut(book).name_party(name, party)));
        } else {
            state.are_bindings_saved = false;
            self.refresh(state)?;
        }
        if let Some(stored) = stored {
            if !stored.is_only_change {
                self.add_new_parties(state);
            }
            self.key_scans.set_scanned_version(stored.version);
        }
        Ok(party)
    }

    /// Generates and follows the next block of spare keys, unless some are left.
    pub(super) fn generate_spare_keys(&self) {
        let followed_count = self.followed_parties.borrow().len();
        if followed_count < PARTIES_WITH_SPARE_KEYS_MIN || !self.spare_keys.keys_by_party.lock().is_empty() {
            return;
        }
        let room = PRIVATE_LEDGER_PARTIES_MAX.checked_sub(followed_count).filter(|room| *room > 0);
        let count = (followed_count / PARTIES_PER_SPARE_KEY).min(room.unwrap_or(usize::MAX));
        let keys = std::iter::from_fn(|| self.key_service.generate_key()).take(count);
        let keys: BTreeMap<Party, Key> = keys.map(|key| (key.party(), key)).collect();
        let lines: String = keys.keys().map(|party| party.address() + "\n").collect();
        // Without spare keys, sign-ups are only slower.
        if keys.is_empty() || self.disk.write_text(&self.spare_keys.file, &lines).is_err() {
            return;
        }
        keys.values().for_each(|key| self.client.read_for(Arc::new(key.clone())));
        let parties: Vec<Party> = keys.keys().copied().collect();
        *self.spare_keys.keys_by_party.lock() = keys;
        self.followed_parties.send_modify(|followed| followed.extend(parties));
    }

    /// Returns the followed parties that no sign-up has used yet. They have no events.
    pub(crate) fn spare_parties(&self) -> BTreeSet<Party> {
        self.spare_keys.keys_by_party.lock().keys().copied().collect()
    }

    pub(super) fn is_spare(&self, party: &Party) -> bool {
        self.spare_keys.keys_by_party.lock().contains_key(party)
    }

    /// Returns the spare parties that an earlier process left unused.
    pub(crate) fn discarded_spare_parties(&self) -> BTreeSet<Party> {
        self.spare_keys.previous_parties.iter().copied().filter(|party| !self.is_followed(party)).collect()
    }

    pub(super) fn check_room_for_party(&self) -> Result<(), Problem> {
        let spare_count = self.spare_keys.keys_by_party.lock().len();
        let count = self.followed_parties.borrow().len().saturating_sub(spare_count);
        match count >= PRIVATE_LEDGER_PARTIES_MAX && self.client.is_known_private() {
            true => Err(Problem::new(ProblemKind::Forbidden, party_limit_reason())),
            false => Ok(()),
        }
    }

    /// On a private ledger, stops reading for the parties beyond the limit, so that nodes accept the requests for the
    /// others. Spare keys are given up first, and the `established` parties last. Call this before each subscription.
    pub(crate) fn enforce_party_limit(&self, established: &BTreeSet<Party>) {
        if self.followed_parties.borrow().len() <= PRIVATE_LEDGER_PARTIES_MAX || !self.client.is_known_private() {
            return;
        }
        let _state = self.lock();
        let mut parties = Vec::from_iter(self.followed_parties.borrow().iter().copied());
        let previous_excess = self.excess_parties.lock().clone();
        parties
            .sort_by_key(|party| (self.is_spare(party), previous_excess.contains(party), !established.contains(party)));
        for party in parties.into_iter().skip(PRIVATE_LEDGER_PARTIES_MAX) {
            self.client.remove_read_credentials(&party);
            if self.spare_keys.keys_by_party.lock().remove(&party).is_some() {
                self.followed_parties.send_modify(|followed| _ = followed.remove(&party));
            } else if self.excess_parties.lock().insert(party) {
                let name = self.address_book().party_text(&party);
                tracing::warn!("the desk cannot act for {name}: {}", party_limit_reason());
            }
        }
    }
}

pub(super) fn party_limit_reason() -> String {
    format!(
        "a desk on a private ledger can have at most {PRIVATE_LEDGER_PARTIES_MAX} parties. Run another desk, with its \
         own key directory, for further parties"
    )
}
