//! The parties that the desk knows by name: its own parties, which are named after their keys, and the parties in the
//! address book.
//!
//! Invariant: a name is never silently rebound to another party. A binding is written to disk before it can be used.

mod amount;
mod marker_secret;
mod bindings;
mod discovery;
mod party_keys;
mod read_credentials;
mod review;
mod rotation;
mod sign_up;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard, Weak};
use std::time::{Duration, SystemTime};

use client::party_file::PartyFile;
use client::{AddressBook, Client, NameFault, PolicyStatus, Signer};
use ledger::{AssetType, Party};
use proto::Problem;
use seams::sync::Mutex;
use tokio::sync::watch;

use crate::base::disk::DeskDisk;
use crate::base::error::{DeskFault, EngineError, report_storage_failure};
use crate::base::keys::KeyService;
use crate::base::shared_read::CoalescedRead;
use bindings::{NameBinding, NameBindings};
use party_keys::PartyKeys;
use review::{NameSources, ReconciledNames};
pub use review::{NameWarning, WarningSubject};
pub use sign_up::PRIVATE_LEDGER_PARTIES_MAX;

/// How often the address book's file is read again.
const ADDRESS_BOOK_RELOAD_INTERVAL: Duration = Duration::from_secs(1);

type KeysByParty = BTreeMap<Party, Arc<PartyKeys>>;

/// The desk's own parties with their keys, the parties that it follows, and the address book.
#[derive(Debug)]
pub struct NameRegistry {
    client: Client,
    disk: Arc<dyn DeskDisk>,
    address_book_file: PathBuf,
    key_service: Arc<dyn KeyService>,
    /// The name-to-party bindings, with the key names and external parties that they derive from. The lock also
    /// serialises changes to the address book.
    state: Mutex<NameRegistryState>,
    bindings_file: PathBuf,
    address_book: watch::Sender<Arc<AddressBook>>,
    warnings: watch::Sender<Vec<NameWarning>>,
    keys_by_party: watch::Sender<KeysByParty>,
    /// The desk's own parties whose keys are missing.
    parties_missing_keys: watch::Sender<BTreeSet<Party>>,
    /// The parties whose events the journal records: the desk's own, those of the spare keys, and the externally
    /// signing parties in `followed_parties_file`.
    followed_parties: watch::Sender<BTreeSet<Party>>,
    followed_parties_file: PathBuf,
    credentials_file: PathBuf,
    marker_secrets_directory: PathBuf,
    policy_query: CoalescedRead<Result<Arc<[PolicyStatus]>, Problem>>,
    key_change_count: watch::Sender<u64>,
    key_scans: discovery::KeyScans,
    spare_keys: sign_up::SpareKeys,
    /// The followed parties that exceed the limit of a private ledger, and for which the desk therefore cannot act.
    excess_parties: Mutex<BTreeSet<Party>>,
    /// The party file errors that were last logged, so that they are not logged again. The lock is held while the party
    /// files are reloaded.
    logged_party_file_errors: Mutex<Vec<String>>,
    weak_self: Weak<Self>,
}

#[derive(Debug)]
struct NameRegistryState {
    /// The party of each key, by key name.
    parties_by_key_name: BTreeMap<String, Party>,
    /// The externally signing parties that `followed.txt` lists.
    external_parties: BTreeSet<Party>,
    bindings: NameBindings,
    are_bindings_saved: bool,
    /// The modification time of the address book's file when it was last loaded.
    address_book_version: Option<SystemTime>,
    /// Warnings about party names and asset symbols that were reassigned since startup. Only the latest warning for
    /// each is retained.
    rebinding_warnings: Vec<NameWarning>,
}

impl NameRegistry {
    /// Loads the keys, the address book and the stored name-to-party bindings. If the data directory has no stored
    /// bindings yet, calls `previous_parties` to get the parties that the desk had before.
    pub(crate) fn open(
        client: &Client,
        disk: &Arc<dyn DeskDisk>,
        file: PathBuf,
        directory: &Path,
        keys: Arc<dyn KeyService>,
        previous_parties: impl FnOnce() -> Result<BTreeSet<Party>, DeskFault>,
    ) -> Result<Arc<Self>, DeskFault> {
        let (followed_file, bindings_file) = (directory.join("followed.txt"), directory.join("names.txt"));
        let (signers, external_parties) = (keys.signers()?, read_followed_parties(&**disk, &followed_file)?);
        let mut own_parties: BTreeMap<_, _> =
            signers.iter().map(|(name, signer)| (name.clone(), signer.party())).collect();
        let add_party = |(name, file): (String, _)| add_party_of_file(&mut own_parties, &name, file);
        let party_files = keys.party_files()?.into_iter().map(add_party).collect::<Result<_, _>>()?;
        if own_parties.is_empty() {
            tracing::info!("no NAME.key files found: the desk cannot act for any party until a key is created");
        }
        let mut founding_keys: BTreeMap<_, _> = own_parties.values().map(|party| (*party, None)).collect();
        founding_keys.extend(signers.into_values().map(|signer| (signer.party(), Some(signer))));
        let followed: BTreeSet<Party> = own_parties.values().chain(&external_parties).copied().collect();
        let spare_keys = sign_up::SpareKeys::open(&**disk, directory)?;
        let (bindings, are_bindings_saved) = match disk.read_text(&bindings_file) {
            Ok(text) => (text.parse().map_err(|reason| DeskFault::file(&bindings_file, reason))?, text.ends_with('\n')),
            Err(error) if error.kind() == ErrorKind::NotFound => (
                initial_bindings(&own_parties, &followed, &(&previous_parties()? - &spare_keys.previous_parties)),
                false,
            ),
            Err(fault) => return Err(DeskFault::file(&bindings_file, fault)),
        };
        let names = Arc::new_cyclic(|weak_self| Self {
            weak_self: Weak::clone(weak_self),
            marker_secrets_directory: directory.join(marker_secret::MARKER_SECRETS_DIRECTORY),
            policy_query: CoalescedRead::default(),
            key_change_count: watch::Sender::default(),
            key_scans: discovery::KeyScans::default(),
            spare_keys,
            excess_parties: Mutex::default(),
            logged_party_file_errors: Mutex::default(),
            client: client.clone(),
            credentials_file: directory.join("passes.txt"),
            disk: Arc::clone(disk),
            state: Mutex::new(NameRegistryState {
                parties_by_key_name: own_parties,
                external_parties,
                bindings,
                are_bindings_saved,
                address_book_version: None,
                rebinding_warnings: Vec::new(),
            }),
            address_book: watch::Sender::default(),
            warnings: watch::Sender::default(),
            keys_by_party: watch::Sender::new(
                founding_keys
                    .into_iter()
                    .map(|(party, key)| (party, PartyKeys::new(client, weak_self, party, key)))
                    .collect(),
            ),
            parties_missing_keys: watch::Sender::default(),
            followed_parties: watch::Sender::new(followed),
            address_book_file: file,
            key_service: keys,
            bindings_file,
            followed_parties_file: followed_file,
        });
        names.load_party_files(party_files);
        names.refresh(&mut names.lock())?;
        names.register_read_access()?;
        // Follow parties with missing keys too, so that the journal has no gap when the keys are restored.
        names.followed_parties.send_modify(|followed| followed.extend(names.parties_missing_keys.borrow().iter()));
        names.generate_spare_keys();
        Ok(names)
    }

    fn lock(&self) -> MutexGuard<'_, NameRegistryState> {
        self.state.lock()
    }

    /// Reads the address book, and reconciles it with these key names and the stored bindings.
    fn reconcile_names(
        &self,
        parties_by_key_name: &BTreeMap<String, Party>,
        state: &NameRegistryState,
    ) -> Result<ReconciledNames, DeskFault> {
        let read = |base| self.disk.read_address_book(&self.address_book_file, base);
        let sources =
            NameSources { parties_by_key_name, external_parties: &state.external_parties, read_address_book: &read };
        sources.reconcile(&state.bindings).map_err(DeskFault::InvalidSettings)
    }

    /// Reloads the address book, saves its name bindings, and only then publishes it.
    fn refresh(&self, state: &mut NameRegistryState) -> Result<(), DeskFault> {
        let version = self.disk.modified_at(&self.address_book_file).ok();
        let ReconciledNames {
            address_book: book,
            bindings,
            rebinding_warnings: changes,
            unresolved_warnings: open_issues,
        } = self.reconcile_names(&state.parties_by_key_name, state)?;
        if bindings != state.bindings || !state.are_bindings_saved {
            let write_result = self.disk.write_text(&self.bindings_file, &bindings.to_string());
            write_result.map_err(|fault| DeskFault::file(&self.bindings_file, fault))?;
        }
        for warning in changes.iter().chain(open_issues.iter().filter(|it| !self.warnings.borrow().contains(it))) {
            tracing::warn!("{}", warning.text);
        }
        let own_parties = bindings
            .own_bindings()
            .map(|binding| binding.party)
            .chain(bindings.unnamed_keyless_parties.iter().copied());
        self.parties_missing_keys.send_replace(own_parties.filter(|party| !self.is_own_party(party)).collect());
        (state.bindings, state.are_bindings_saved, state.address_book_version) = (bindings, true, version);
        state.rebinding_warnings.retain(|earlier| changes.iter().all(|change| change.subject != earlier.subject));
        state.rebinding_warnings.extend(changes);
        self.warnings.send_replace([open_issues, state.rebinding_warnings.clone()].concat());
        self.address_book.send_replace(Arc::new(book));
        Ok(())
    }

    /// Returns warnings about missing or replaced keys, and about names and symbols that were rebound since startup.
    pub fn warnings(&self) -> Vec<NameWarning> {
        self.warnings.borrow().clone()
    }

    /// Returns the warning about a party name, such as a missing or replaced key, if there is one.
    pub fn warning_for(&self, name: &str) -> Option<String> {
        let is_about = |it: &&NameWarning| matches!(&it.subject, WarningSubject::Name(other) if AddressBook::is_same_name(other, name));
        self.warnings.borrow().iter().find(is_about).map(|warning| warning.text.clone())
    }

    /// Returns the current address book, including the names of the desk's own parties.
    pub fn address_book(&self) -> Arc<AddressBook> {
        Arc::clone(&self.address_book.borrow())
    }

    /// Resolves a name, an address or a public key to a party.
    ///
    /// # Errors
    /// Fails if the text identifies no party. The error names `field`.
    pub fn resolve_party(&self, field: &str, text: &str) -> Result<Party, Problem> {
        let reason = |fault: NameFault| self.warning_for(text).unwrap_or_else(|| fault.to_string());
        self.address_book().party(text).map_err(|fault| Problem::bad_request(field, reason(fault)))
    }

    /// Splits an amount such as `1000.50 USD` into its number and its asset.
    pub(crate) fn split_amount<'a>(&self, field: &str, text: &'a str) -> Result<(&'a str, &'a str), Problem> {
        amount::split_number_and_asset(&self.address_book(), text).map_err(|reason| Problem::bad_request(field, reason))
    }

    /// Resolves `SYMBOL@ISSUER`, or a symbol from the address book, to an asset type.
    ///
    /// # Errors
    /// Fails if the text identifies no asset. The error names `field`.
    pub fn resolve_asset(&self, field: &str, text: &str) -> Result<AssetType, Problem> {
        self.address_book().asset(text).map_err(|fault| Problem::bad_request(field, fault.to_string()))
    }

    /// Whether the desk holds the party's key.
    pub fn is_own_party(&self, party: &Party) -> bool {
        self.keys_by_party.borrow().contains_key(party)
    }

    /// Whether the desk once held the party's key, and the key is now missing.
    pub fn is_key_missing(&self, party: &Party) -> bool {
        self.parties_missing_keys.borrow().contains(party)
    }

    /// Returns the desk's own parties. Parties with missing keys are included, so that their trade files are not
    /// attributed to the only party that still has a key.
    pub(crate) fn own_parties(&self) -> Vec<Party> {
        self.keys_by_party.borrow().keys().chain(&*self.parties_missing_keys.borrow()).copied().collect()
    }

    /// Whether the journal records the party's events.
    pub fn is_followed(&self, party: &Party) -> bool {
        self.followed_parties.borrow().contains(party)
    }

    pub(crate) fn watch_followed_parties(&self) -> watch::Receiver<BTreeSet<Party>> {
        self.followed_parties.subscribe()
    }

    /// Returns the parties whose events the journal records, keyed by display name.
    pub fn followed_parties_by_name(&self) -> BTreeMap<String, Party> {
        let (book, spare_parties) = (self.address_book(), self.spare_parties());
        self.followed_parties
            .borrow()
            .difference(&spare_parties)
            .map(|party| (book.party_text(party), *party))
            .collect()
    }

    /// Starts recording the events of an externally signing party in the journal. Blocks on disk I/O.
    pub fn follow(&self, party: Party) -> Result<(), Problem> {
        let mut state = self.lock();
        if !self.is_followed(&party) {
            self.check_room_for_party()?;
        }
        let disk_error = |fault: &dyn std::fmt::Display| report_storage_failure("list of followed parties", fault);
        let mut listed_parties =
            read_followed_parties(&*self.disk, &self.followed_parties_file).map_err(|fault| disk_error(&fault))?;
        listed_parties.insert(party);
        let lines: Vec<String> = listed_parties.iter().map(|party| party.address() + "\n").collect();
        self.disk.write_text(&self.followed_parties_file, &lines.concat()).map_err(|fault| disk_error(&fault))?;
        self.followed_parties.send_if_modified(|followed| followed.insert(party));
        state.external_parties = listed_parties;
        self.refresh(&mut state).map_err(address_book_error)
    }

    pub(crate) fn signer(&self, party: &Party) -> Result<Arc<dyn Signer>, EngineError> {
        self.check_unblocked(party)?;
        client::write::refuse_controller(party).map_err(|problem| EngineError::NoKey(problem.message))?;
        let signer = self.keys_of(party).map(|keys| -> Arc<dyn Signer> { keys });
        signer.ok_or_else(|| {
            let name = self.address_book().party_text(party);
            EngineError::NoKey(self.warning_for(&name).unwrap_or_else(|| format!("the desk holds no key for {name}")))
        })
    }

    /// Starts to act for a party. Call this before the party's name becomes visible.
    fn publish_keys(&self, keys: Arc<PartyKeys>) {
        let party = keys.party();
        self.client.read_for(keys.clone());
        // Publish the keys before following the party, so that the follower knows whether the party has a history.
        self.keys_by_party.send_modify(|all| drop(all.insert(party, keys)));
        self.followed_parties.send_if_modified(|followed| followed.insert(party));
    }

    /// Applies `change` to the address book and saves its file. Blocks on disk I/O.
    pub fn update_address_book(
        &self,
        change: impl FnOnce(&mut AddressBook) -> Result<(), NameFault>,
    ) -> Result<(), EngineError> {
        let mut state = self.lock();
        self.refresh(&mut state).map_err(address_book_error)?;
        let before = self.address_book();
        let mut book = AddressBook::clone(&before);
        change(&mut book).map_err(name_error)?;
        if book != *before {
            self.disk.write_address_book(&self.address_book_file, &book).map_err(address_book_error)?;
            self.refresh(&mut state).map_err(address_book_error)?;
        }
        Ok(())
    }

    /// Reloads the address book whenever its file changes. While the file is invalid, the last valid version stays in
    /// use.
    pub(crate) async fn run_reload_loop(&self) -> ! {
        let (mut modified, mut ticks) = (None, tokio::time::interval(ADDRESS_BOOK_RELOAD_INTERVAL));
        loop {
            ticks.tick().await;
            let (disk, file) = (Arc::clone(&self.disk), self.address_book_file.clone());
            let now = self.disk.run(move || disk.modified_at(&file).ok()).await.ok().flatten();
            if now == modified {
                continue;
            }
            let Some(mut state) = self.state.try_lock() else { continue };
            modified = now;
            if let Err(fault) = self.refresh(&mut state) {
                tracing::warn!(%fault, "the modified address book cannot be loaded, so the change is ignored");
            }
        }
    }
}

/// Adds the party of the party file `name` to `own_parties`. Fails if a key file with the same name belongs to a
/// different party.
fn add_party_of_file(
    own_parties: &mut BTreeMap<String, Party>,
    name: &str,
    file: Result<PartyFile, DeskFault>,
) -> Result<PartyFile, DeskFault> {
    let file = file?;
    if *own_parties.entry(name.to_owned()).or_insert(file.party) != file.party {
        own_parties.remove(name);
        return Err(DeskFault::InvalidSettings(format!(
            "{name}.key and {name}.party belong to different parties: rename one of the files"
        )));
    }
    Ok(file)
}

/// Builds the initial name-to-party bindings for a data directory that has none. Each of `previous_parties` is bound to
/// the name of its key, or recorded as having a missing key.
fn initial_bindings(
    keys: &BTreeMap<String, Party>,
    present: &BTreeSet<Party>,
    previous_parties: &BTreeSet<Party>,
) -> NameBindings {
    let mut bindings = NameBindings::default();
    for (name, party) in keys.iter().filter(|(_, party)| previous_parties.contains(party)) {
        bindings.insert(NameBinding { name: name.clone(), party: *party, is_own_party: true });
    }
    bindings.unnamed_keyless_parties = previous_parties - present;
    bindings
}

fn address_book_error(fault: impl std::fmt::Display) -> Problem {
    report_storage_failure("address book", fault)
}

/// Reads the list of followed parties, which has one address per line.
fn read_followed_parties(disk: &dyn DeskDisk, file: &Path) -> Result<BTreeSet<Party>, DeskFault> {
    let text = match disk.read_text(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.map_err(|fault| DeskFault::file(file, fault))?,
    };
    let addresses = text.trim_start_matches('\u{feff}').split_whitespace();
    addresses.map(|address| address.parse().map_err(|fault| DeskFault::file(file, fault))).collect()
}

fn name_error(fault: NameFault) -> EngineError {
    match fault {
        NameFault::Taken(..) => EngineError::NameTaken(fault.to_string()),
        NameFault::Syntax(_) | NameFault::Unknown(_) | NameFault::NoIssuer(_) | NameFault::Mistyped(_) => {
            Problem::bad_request("name", fault.to_string()).into()
        }
    }
}
