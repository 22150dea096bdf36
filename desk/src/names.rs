//! The parties that the desk knows: its own, whose keys name them, and those of the address book.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use client::{AddressBook, NameFault, Signer};
use ledger::{AssetType, Party};
use proto::Problem;
use rest::HttpFailure;
use tokio::sync::watch;

use crate::fault::{DeskFault, NAME_TAKEN, NO_KEY, disk_failed};
use crate::keys::KeyService;

/// How often the address book's file is read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

type Signers = BTreeMap<Party, Arc<dyn Signer>>;

#[derive(Debug)]
pub(crate) struct Names {
    file: PathBuf,
    keys: Arc<dyn KeyService>,
    /// The parties of the keys, by name. Locked while the book changes.
    own: Mutex<BTreeMap<String, Party>>,
    book: watch::Sender<Arc<AddressBook>>,
    signers: watch::Sender<Signers>,
    /// The parties whose events the journal gets: its own, and those in `followed_file`, which sign elsewhere.
    pub(crate) followed: watch::Sender<BTreeSet<Party>>,
    followed_file: PathBuf,
}

impl Names {
    pub(crate) fn open(file: PathBuf, followed_file: PathBuf, keys: Arc<dyn KeyService>) -> Result<Self, DeskFault> {
        let signers = keys.signers()?;
        let own = signers.iter().map(|(name, signer)| (name.clone(), signer.party())).collect();
        let book = watch::Sender::new(Arc::new(read(&file, &own)?));
        let mut followed = read_followed(&followed_file)?;
        followed.extend(own.values());
        let followed = watch::Sender::new(followed);
        let signers = watch::Sender::new(signers.into_values().map(|signer| (signer.party(), signer)).collect());
        Ok(Self { file, keys, own: Mutex::new(own), book, signers, followed, followed_file })
    }

    pub(crate) fn book(&self) -> Arc<AddressBook> {
        Arc::clone(&self.book.borrow())
    }

    pub(crate) fn party(&self, field: &str, text: &str) -> Result<Party, Problem> {
        self.book().party(text).map_err(|fault| Problem::bad_request(field, fault.to_string()))
    }

    pub(crate) fn asset(&self, field: &str, text: &str) -> Result<AssetType, Problem> {
        self.book().asset(text).map_err(|fault| Problem::bad_request(field, fault.to_string()))
    }

    pub(crate) fn is_own(&self, party: &Party) -> bool {
        self.signers.borrow().contains_key(party)
    }

    pub(crate) fn own_parties(&self) -> Vec<Party> {
        self.signers.borrow().keys().copied().collect()
    }

    pub(crate) fn is_followed(&self, party: &Party) -> bool {
        self.followed.borrow().contains(party)
    }

    pub(crate) fn followed_by_name(&self) -> BTreeMap<String, Party> {
        let book = self.book();
        self.followed.borrow().iter().map(|party| (book.party_text(party), *party)).collect()
    }

    /// Lets the journal get the events of a party that signs elsewhere, from now on. Blocks on the disk.
    pub(crate) fn follow(&self, party: Party) -> Result<(), Problem> {
        let _one_writes = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        let failed = |fault: &dyn std::fmt::Display| disk_failed("list of followed parties", fault);
        let mut listed = read_followed(&self.followed_file).map_err(|fault| failed(&fault))?;
        listed.insert(party);
        let lines: Vec<String> = listed.iter().map(|party| party.address() + "\n").collect();
        seams::files::replace_with_mode(&self.followed_file, lines.concat().as_bytes(), 0o600)
            .map_err(|fault| failed(&fault))?;
        self.followed.send_if_modified(|followed| followed.insert(party));
        Ok(())
    }

    pub(crate) fn signer(&self, party: &Party) -> Result<Arc<dyn Signer>, HttpFailure> {
        let signer = self.signers.borrow().get(party).cloned();
        signer.ok_or_else(|| HttpFailure::numbered(NO_KEY, format!("no key of {}", self.book().party_text(party))))
    }

    /// The desk's own party with this name. Makes a key if there is none. Blocks on the disk.
    pub(crate) fn create(&self, name: &str) -> Result<Party, HttpFailure> {
        let name = AddressBook::valid_name(name).map_err(refused)?;
        let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(party) = own.get(&name) {
            return Ok(*party);
        }
        let mut book = read(&self.file, &own).map_err(|fault| disk_failed("address book", fault))?;
        if let Ok(other) = book.party(&name) {
            return Err(refused(NameFault::Taken(name, other.address())));
        }
        let signer = self.keys.create(&name).map_err(|fault| disk_failed("store of keys", fault))?;
        let party = signer.party();
        // before anybody learns of the party, so that the follower misses nothing of it
        self.followed.send_if_modified(|followed| followed.insert(party));
        self.signers.send_modify(|signers| drop(signers.insert(party, signer)));
        book.name_party(&name, party).map_err(refused)?;
        own.insert(name, party);
        self.book.send_replace(Arc::new(book));
        Ok(party)
    }

    /// Changes the address book and its file. Blocks on the disk.
    pub(crate) fn change(
        &self,
        change: impl FnOnce(&mut AddressBook) -> Result<(), NameFault>,
    ) -> Result<(), HttpFailure> {
        let own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        let before = read(&self.file, &own).map_err(|fault| disk_failed("address book", fault))?;
        let mut book = before.clone();
        change(&mut book).map_err(refused)?;
        if book != before {
            book.save(&self.file).map_err(|fault| disk_failed("address book", fault))?;
        }
        self.book.send_replace(Arc::new(book));
        Ok(())
    }

    /// Takes over what others write to the address book. While the file is invalid, the last valid book stays in use.
    pub(crate) async fn reload_for_ever(&self) -> ! {
        let (mut modified, mut ticks) = (None, tokio::time::interval(RELOAD_INTERVAL));
        loop {
            ticks.tick().await;
            let now = tokio::fs::metadata(&self.file).await.and_then(|found| found.modified()).ok();
            if now == modified {
                continue;
            }
            let Ok(own) = self.own.try_lock() else { continue };
            modified = now;
            match read(&self.file, &own) {
                Ok(book) => drop(self.book.send_replace(Arc::new(book))),
                Err(fault) => tracing::warn!(%fault, "the address book has changed, and is not used"),
            }
        }
    }
}

fn read(file: &Path, own: &BTreeMap<String, Party>) -> Result<AddressBook, DeskFault> {
    let mut book = AddressBook::default();
    for (name, party) in own {
        book.name_party(name, *party).map_err(|fault| DeskFault::Settings(format!("a key's name: {fault}")))?;
    }
    book.extended_by(file).map_err(|fault| DeskFault::Settings(fault.to_string()))
}

/// One address a line.
fn read_followed(file: &Path) -> Result<BTreeSet<Party>, DeskFault> {
    let text = match std::fs::read_to_string(file) {
        Err(absent) if absent.kind() == std::io::ErrorKind::NotFound => String::new(),
        text => text.map_err(|fault| DeskFault::file(file, fault))?,
    };
    let addresses = text.trim_start_matches('\u{feff}').split_whitespace();
    addresses.map(|address| address.parse().map_err(|fault| DeskFault::file(file, fault))).collect()
}

fn refused(fault: NameFault) -> HttpFailure {
    match fault {
        NameFault::Taken(..) => HttpFailure::numbered(NAME_TAKEN, fault.to_string()),
        NameFault::Syntax(_) | NameFault::Unknown(_) | NameFault::NoIssuer(_) | NameFault::Mistyped(_) => {
            Problem::bad_request("name", fault.to_string()).into()
        }
    }
}
