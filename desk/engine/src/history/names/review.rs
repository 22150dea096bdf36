//! Compares the keys and the address book with the stored name bindings, and decides which party each name refers to.
//!
//! | Change since the last review | The name refers to |
//! |---|---|
//! | its key is missing or was replaced | the old party, for which the desk cannot act |
//! | its key was renamed | no party, unless the address book has the name |
//! | the address book assigns it another party | the new party, because the change is explicit |
//!
//! Each of these changes produces a warning.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use client::{AddressBook, quoted_text};
use ledger::{Party, Symbol};

use super::bindings::{NameBinding, NameBindings};

/// Advice for a name that the desk keeps bound to its old party.
pub(super) const REBINDING_ADVICE: &str =
    "To reassign the name, enter the new party's address under that name in the address book";

/// A warning about a name, symbol or key that needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameWarning {
    /// The name, symbol or party that the warning concerns.
    pub subject: WarningSubject,
    /// What has happened, and what to do.
    pub text: String,
}

/// What a warning is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WarningSubject {
    /// A name of a party.
    Name(String),
    /// An asset symbol, whose default issuer has changed.
    Symbol(Symbol),
    /// A party whose key is missing, and whose name the desk does not know.
    Party(Party),
}

/// The current sources of names, which a review compares with the stored bindings.
pub(super) struct NameSources<'a> {
    /// The party of each key, by key name.
    pub(super) keys: &'a BTreeMap<String, Party>,
    /// The parties that are known to sign elsewhere.
    pub(super) elsewhere: &'a BTreeSet<Party>,
    /// Reads the address book file, and adds its entries to the given book.
    pub(super) read: &'a dyn Fn(AddressBook) -> io::Result<AddressBook>,
}

#[derive(Debug)]
pub(super) struct NameReview {
    pub(super) book: AddressBook,
    pub(super) memory: NameBindings,
    /// Warnings about bindings that have changed since the previous review.
    pub(super) changes: Vec<NameWarning>,
    /// Warnings that persist until an operator resolves them.
    pub(super) troubles: Vec<NameWarning>,
}

impl NameSources<'_> {
    pub(super) fn review(&self, before: &NameBindings) -> Result<NameReview, String> {
        let held: BTreeSet<Party> = self.keys.values().copied().collect();
        let book = self.book(before, &held)?;
        let (memory, changes) = self.remember(before, &book, &held);
        if memory.lost.is_empty() && !before.lost.is_empty() {
            // No lost parties remain, so review again to bind the key names that were withheld.
            return self.review(&memory).map(|again| NameReview { changes, ..again });
        }
        let troubles = self.troubles(&memory, &book, &held);
        Ok(NameReview { book, memory, changes, troubles })
    }

    fn book(&self, memory: &NameBindings, held: &BTreeSet<Party>) -> Result<AddressBook, String> {
        let mut trusted = AddressBook::default();
        for (name, party) in self.keys {
            if memory.of(name).map_or(memory.lost.is_empty(), |known| known.party == *party) {
                trusted.name_party(name, *party).map_err(|fault| format!("invalid key name: {fault}"))?;
            }
        }
        let with_missing = |mut book: AddressBook| {
            for known in memory.own().filter(|known| !held.contains(&known.party)) {
                // An entry in the address book file takes precedence.
                drop(book.name_party(&known.name, known.party));
            }
            book
        };
        // an asset in the file may name an issuer whose key is missing
        let read = (self.read)(trusted.clone()).or_else(|fault| (self.read)(with_missing(trusted)).or(Err(fault)));
        read.map(with_missing).map_err(|fault| match (self.read)(AddressBook::default()) {
            Ok(_) => format!(
                "{fault}, according to the key file with that name. Install the correct key, or correct or delete \
                 the entry"
            ),
            Err(_) => fault.to_string(),
        })
    }

    fn remember(
        &self,
        before: &NameBindings,
        book: &AddressBook,
        held: &BTreeSet<Party>,
    ) -> (NameBindings, Vec<NameWarning>) {
        let (mut memory, mut changes) = (before.clone(), Vec::new());
        let with_key: BTreeSet<(&str, Party)> =
            self.keys.iter().filter_map(|(name, party)| book.entry(name).filter(|entry| entry.1 == *party)).collect();
        for known in before.own().filter(|known| held.contains(&known.party)) {
            if book.entry(&known.name).is_none_or(|entry| !with_key.contains(&entry)) {
                let now = self.keys.iter().find(|(_, party)| **party == known.party).map_or("", |(name, _)| name);
                changes.push(about(&known.name, format!("its key is now called {}", quoted_text(now))));
                memory.remember(NameBinding { is_own: false, ..known.clone() });
            }
        }
        for (name, party) in book.parties() {
            let known = before.of(name);
            if let Some(old) = known.map(|known| known.party).filter(|old| *old != party) {
                changes.push(about(name, moved("party", old, party)));
            }
            let was_own =
                known.is_some_and(|known| known.is_own && known.party == party) || before.lost.contains(&party);
            let is_missing = was_own && !held.contains(&party) && !self.elsewhere.contains(&party);
            let is_own = is_missing || with_key.contains(&(name, party));
            memory.remember(NameBinding { name: name.to_owned(), party, is_own });
        }
        for asset in book.assets() {
            if let Some(old) = memory.issuers.insert(asset.symbol, asset.issuer).filter(|old| *old != asset.issuer) {
                let text = format!("{}: {}", asset.symbol, moved("issuer", old, asset.issuer));
                changes.push(NameWarning { subject: WarningSubject::Symbol(asset.symbol), text });
            }
        }
        memory
            .lost
            .retain(|lost| !held.contains(lost) && !self.elsewhere.contains(lost) && book.name_of(lost).is_none());
        (memory, changes)
    }

    fn troubles(&self, memory: &NameBindings, book: &AddressBook, held: &BTreeSet<Party>) -> Vec<NameWarning> {
        let mut troubles = Vec::new();
        for (name, party) in self.keys.iter().filter(|(name, party)| book.party(name) != Ok(**party)) {
            let meant = memory.of(name).map_or_else(
                || "may have referred to a party whose key is missing".to_owned(),
                |known| format!("previously referred to {}", known.party.address()),
            );
            let why = format!("its key belongs to {}, but the name {meant}", party.address());
            troubles
                .push(about(name, format!("{why}. Restore the correct key and restart the desk. {REBINDING_ADVICE}")));
        }
        let is_replaced = |name: &str| self.keys.keys().any(|key| AddressBook::is_same_name(key, name));
        for known in memory.own().filter(|known| !held.contains(&known.party) && !is_replaced(&known.name)) {
            let why = format!("its key is missing, so the desk cannot act for {}", known.party.address());
            let advice = "Restore the key or correct --keys, then restart the desk. If the party now signs \
                externally, add it with `follow`. If it is retired, stop the desk and delete its line in names.txt";
            troubles.push(about(&known.name, format!("{why}. {advice}. {REBINDING_ADVICE}")));
        }
        troubles.extend(memory.lost.iter().map(|lost| NameWarning {
            subject: WarningSubject::Party(*lost),
            text: format!(
                "the key of {} is missing, and the desk does not know its name. Restore the key or correct --keys, \
                 then restart the desk. Alternatively, add this address to the address book",
                lost.address()
            ),
        }));
        troubles
    }
}

fn about(name: &str, text: String) -> NameWarning {
    NameWarning { subject: WarningSubject::Name(name.to_owned()), text: format!("{}: {text}", quoted_text(name)) }
}

fn moved(what: &str, old: Party, new: Party) -> String {
    let (old, new) = (old.address(), new.address());
    format!("the address book has changed its {what} from {old} to {new}. If this was unintended, revert the change")
}
