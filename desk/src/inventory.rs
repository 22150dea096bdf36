//! Maintains an inventory of the desk's irreplaceable state (keys, queued instructions and tokens), so that a loss is
//! detected at startup.
//!
//! The inventory omits the journal and the account movements, which can be read from the ledger again. It also omits
//! the administrator's token, which is rotated by deleting its file.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use client::party_file::{KeySource, PartyFile};
use client::{Client, Key, KeySigner, Signer};
use desk_engine::{DeskFault, INSTRUCTIONS_FILE, KeyService, LoadedSigners, PartyFiles, RESULTS_FILE, StoredKey};
use ledger::policy::PublicKey;
use seams::sync::Mutex;
use service::lost_state::{LostPersistentState, StateInventory, check_operator_accepted_losses};

use crate::desk::{Desk, DeskOptions};
use crate::tokens::TOKENS_FILE;

/// The files that the desk cannot rebuild. Each entry has the file name, its name for `--accept-lost`, and the
/// consequence of losing the file.
const IRREPLACEABLE_FILES: [(&str, &str, &str); 2] = [
    (
        INSTRUCTIONS_FILE,
        "instructions",
        "Queued instructions are then lost, and so are approval thresholds unless settings.copy exists",
    ),
    (TOKENS_FILE, "tokens", "Only the administrator's token is then valid"),
];
/// The prefix of the inventory line that records a signing key. The line has the form `key PARTY NAME`.
const SIGNING_KEY_ENTRY_PREFIX: &str = "key ";
/// The prefix of the inventory line `party-file PARTY NAME`. A party file lists a party's current keys. It is tracked
/// separately from the founding key, because that key cannot make up for a lost party file.
const PARTY_FILE_ENTRY_PREFIX: &str = "party-file ";

type SignersByName = BTreeMap<String, Arc<dyn Signer>>;

impl Desk {
    /// Opens the desk after checking that none of its irreplaceable state (keys, queued instructions and tokens) is
    /// missing. `accept_lost` is the value of `--accept-lost`.
    ///
    /// # Errors
    /// Returns the errors of [`Self::open`]. Also fails, before writing anything, if state is missing and `accept_lost`
    /// does not cover it.
    pub fn open_unless_state_is_lost(
        client: Client,
        options: DeskOptions,
        accept_lost: Option<&str>,
    ) -> Result<Arc<Self>, DeskFault> {
        let (directory, signers) = (options.data_dir.clone(), options.key_service.signers()?);
        let inventory = StateInventory::in_directory(&directory);
        let mut party_files = BTreeSet::new();
        for (name, file) in options.key_service.party_files()? {
            let file = file?;
            party_files
                .extend(has_any_listed_key(&*options.key_service, &file).then(|| party_file_entry(&name, &file)));
        }
        let lost_state =
            find_lost_state(&inventory, &directory, &signers, &party_files).map_err(data_directory_fault)?;
        check_operator_accepted_losses(&lost_state, accept_lost)
            .map_err(|fault| DeskFault::InvalidSettings(fault.to_string()))?;

        let key_entries: Vec<String> =
            signers.iter().map(|(name, signer)| key_entry(name, &**signer)).chain(party_files).collect();
        let keys = Arc::new(InventoryRecordingKeyService {
            service: options.key_service,
            recorded_entries: Mutex::new(key_entries.iter().cloned().collect()),
            inventory: inventory.clone(),
        });
        let desk = Self::open(client, DeskOptions { key_service: keys, ..options })?;
        let files = IRREPLACEABLE_FILES.map(|(file, ..)| file.to_owned());
        let update_result = inventory.update(|entries| {
            entries.retain(|entry| {
                !entry.starts_with(SIGNING_KEY_ENTRY_PREFIX)
                    && !entry.starts_with(PARTY_FILE_ENTRY_PREFIX)
                    && !files.contains(entry)
            });
            entries.extend(files.iter().filter(|file| directory.join(file).exists()).chain(&key_entries).cloned());
        });
        update_result.map(|()| desk).map_err(data_directory_fault)
    }
}

fn find_lost_state(
    inventory: &StateInventory,
    directory: &Path,
    signers: &SignersByName,
    party_files: &BTreeSet<String>,
) -> io::Result<Vec<LostPersistentState>> {
    let mut entries = inventory.entries()?;
    // If the results file exists, require the instructions file too. This detects a loss in directories from older
    // releases, which wrote no inventory but always created the instructions file first.
    if directory.join(RESULTS_FILE).exists() {
        entries.insert(INSTRUCTIONS_FILE.to_owned());
    }
    let files = IRREPLACEABLE_FILES
        .into_iter()
        .filter(|(file, ..)| entries.contains(*file) && is_missing(&directory.join(file)));
    let files = files.map(|(file, name, consequence)| LostPersistentState {
        name,
        description: format!("the file {}", directory.join(file).display()),
        consequence,
    });
    // Match keys by party, because a key file may be renamed.
    let parties: BTreeSet<String> = signers.values().map(|signer| signer.party().to_string()).collect();
    let (present, expected) = (
        names_by_party(party_files, PARTY_FILE_ENTRY_PREFIX),
        names_by_party(&entries, PARTY_FILE_ENTRY_PREFIX),
    );
    let mut keys = names_by_party(&entries, SIGNING_KEY_ENTRY_PREFIX);
    keys.retain(|party, _| !parties.contains(*party) && !present.contains_key(party) && !expected.contains_key(party));
    let keys = keys.iter().map(|(party, name)| format!("the key {name}.key of party {party}"));
    let lost_party_files = expected.iter().filter(|(party, _)| !present.contains_key(*party));
    let lost_party_files = lost_party_files
        .map(|(party, name)| format!("the party file {name}.party of party {party}, or all of its keys"));
    let keys = keys.chain(lost_party_files).map(|description| LostPersistentState {
        name: "keys",
        description,
        consequence: "The desk then cannot move the funds of a party whose key is missing",
    });
    Ok(files.chain(keys).collect())
}

fn names_by_party<'a>(entries: &'a BTreeSet<String>, prefix: &str) -> BTreeMap<&'a str, &'a str> {
    entries.iter().filter_map(|entry| entry.strip_prefix(prefix)?.split_once(' ')).collect()
}

/// Returns whether any key listed in a party file still exists. A key in an HSM is assumed to exist, even if the HSM is
/// unreachable.
fn has_any_listed_key(service: &dyn KeyService, file: &PartyFile) -> bool {
    let is_absent = |source: &KeySource| matches!(source, KeySource::File(path) if is_missing(path));
    file.keys.iter().any(|source| !is_absent(source) || service.open_key(source, None).is_ok())
}

fn party_file_entry(name: &str, file: &PartyFile) -> String {
    format!("{PARTY_FILE_ENTRY_PREFIX}{} {name}", file.party)
}

/// Returns whether a file is absent or empty, since SQLite would treat an empty file as a new database. Other errors
/// are reported when the file is opened.
fn is_missing(file: &Path) -> bool {
    file.metadata().map_or_else(|error| error.kind() == ErrorKind::NotFound, |found| found.len() == 0)
}

fn key_entry(name: &str, signer: &dyn Signer) -> String {
    format!("{SIGNING_KEY_ENTRY_PREFIX}{} {name}", signer.party())
}

fn data_directory_fault(error: io::Error) -> DeskFault {
    DeskFault::InvalidSettings(format!("{error}. Check the permissions and the free space of --data-dir"))
}

/// Adds a newly written key or file to the inventory of irreplaceable state. A failure is only logged, because the next
/// startup adds the entry.
pub(crate) fn add_to_inventory(inventory: &StateInventory, entry: &str) {
    if let Err(error) = inventory.record(entry) {
        tracing::warn!(%error, entry, "the inventory cannot be updated");
    }
}

/// A `KeyService` wrapper that records each new key and party file in the inventory, so that their loss is detected at
/// startup.
#[derive(Debug)]
struct InventoryRecordingKeyService {
    service: Arc<dyn KeyService>,
    /// The entries for keys and party files that are already in the inventory.
    recorded_entries: Mutex<BTreeSet<String>>,
    inventory: StateInventory,
}

impl InventoryRecordingKeyService {
    fn record_new_key(&self, name: &str, signer: &dyn Signer) {
        let entry = key_entry(name, signer);
        if self.inventory.append(&entry).is_err() {
            add_to_inventory(&self.inventory, &entry);
        }
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default would hide what the wrapped service can do")]
impl KeyService for InventoryRecordingKeyService {
    fn signers(&self) -> Result<SignersByName, DeskFault> {
        self.service.signers()
    }

    fn new_signers(&self, is_new: &dyn Fn(&str) -> bool) -> Result<LoadedSigners, DeskFault> {
        let signers = self.service.new_signers(is_new)?;
        let mut recorded_entries = self.recorded_entries.lock();
        for entry in signers.iter().filter_map(|(name, signer)| Some(key_entry(name, &**signer.as_ref().ok()?))) {
            if recorded_entries.insert(entry.clone()) {
                add_to_inventory(&self.inventory, &entry);
            }
        }
        Ok(signers)
    }

    fn modified_at(&self) -> Option<SystemTime> {
        self.service.modified_at()
    }

    fn party_files(&self) -> Result<PartyFiles, DeskFault> {
        let files = self.service.party_files()?;
        let mut recorded_entries = self.recorded_entries.lock();
        for (name, file) in files.iter().filter_map(|(name, file)| Some((name, file.as_ref().ok()?))) {
            let entry = party_file_entry(name, file);
            if !recorded_entries.contains(&entry) && has_any_listed_key(&*self.service, file) {
                add_to_inventory(&self.inventory, &entry);
                recorded_entries.insert(entry);
            }
        }
        Ok(files)
    }

    fn open_key(&self, source: &KeySource, public: Option<PublicKey>) -> Result<Arc<dyn KeySigner>, DeskFault> {
        self.service.open_key(source, public)
    }

    fn create_key(&self, name: &str) -> Result<Arc<dyn Signer>, DeskFault> {
        self.service.create_key(name).inspect(|signer| self.record_new_key(name, &**signer))
    }

    fn generate_key(&self) -> Option<Key> {
        self.service.generate_key()
    }

    fn store_key(&self, name: &str, key: &Key, scanned_version: Option<SystemTime>) -> Result<StoredKey, DeskFault> {
        self.service.store_key(name, key, scanned_version).inspect(|_| self.record_new_key(name, key))
    }
}
