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

/// The advice that tells an operator how to reassign a name that is still bound to its previous party.
pub(super) const REBINDING_ADVICE: &str =
    "To reassign the name, enter the new party's address under that name in the address book";

/// A warning about a name, symbol or key that needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameWarning {
    /// The name, symbol or party that the warning concerns.
    pub subject: WarningSubject,
    /// The warning message, which describes the problem and how to resolve it.
    pub text: String,
}

/// The party name, asset symbol or party that a [`NameWarning`] concerns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WarningSubject {
    /// A name of a party.
    Name(String),
    /// An asset symbol, whose default issuer has changed.
    Symbol(Symbol),
    /// A party whose key is missing, and whose name the desk does not know.
    Party(Party),
}

/// The current keys, externally signing parties and address book, which are compared with the stored name bindings.
pub(super) struct NameSources<'a> {
    /// The party of each key, by key name.
    pub(super) parties_by_key_name: &'a BTreeMap<String, Party>,
    /// The parties that sign externally, so that the desk needs no keys for them.
    pub(super) external_parties: &'a BTreeSet<Party>,
    /// Reads the address book file, and adds its entries to the given book.
    pub(super) read_address_book: &'a dyn Fn(AddressBook) -> io::Result<AddressBook>,
}

#[derive(Debug)]
pub(super) struct ReconciledNames {
    pub(super) address_book: AddressBook,
    pub(super) bindings: NameBindings,
    /// Warnings about names and symbols whose bindings differ from the stored bindings.
    pub(super) rebinding_warnings: Vec<NameWarning>,
    /// Warnings that persist until an operator resolves them.
    pub(super) unresolved_warnings: Vec<NameWarning>,
}

impl NameSources<'_> {
    pub(super) fn reconcile(&self, previous: &NameBindings) -> Result<ReconciledNames, String> {
        let parties_with_keys: BTreeSet<Party> = self.parties_by_key_name.values().copied().collect();
        let book = self.build_address_book(previous, &parties_with_keys)?;
        let (bindings, changes) = self.update_bindings(previous, &book, &parties_with_keys);
        if bindings.unnamed_keyless_parties.is_empty() && !previous.unnamed_keyless_parties.is_empty() {
            // Reconcile again, now that no party with a missing key has an unknown name. The first run left new key
            // names unbound, because they might have belonged to such a party.
            return self
                .reconcile(&bindings)
                .map(|second_review| ReconciledNames { rebinding_warnings: changes, ..second_review });
        }
        let open_issues = self.unresolved_warnings(&bindings, &book, &parties_with_keys);
        Ok(ReconciledNames {
            address_book: book,
            bindings,
            rebinding_warnings: changes,
            unresolved_warnings: open_issues,
        })
    }

    fn build_address_book(
        &self,
        bindings: &NameBindings,
        parties_with_keys: &BTreeSet<Party>,
    ) -> Result<AddressBook, String> {
        let mut key_name_book = AddressBook::default();
        for (name, party) in self.parties_by_key_name {
            if bindings.get(name).map_or(bindings.unnamed_keyless_parties.is_empty(), |binding| binding.party == *party)
            {
                key_name_book.name_party(name, *party).map_err(|fault| format!("invalid key name: {fault}"))?;
            }
        }
        let with_missing = |mut book: AddressBook| {
            for binding in bindings.own_bindings().filter(|binding| !parties_with_keys.contains(&binding.party)) {
                // Ignore a name conflict, because an entry in the address book file takes precedence.
                drop(book.name_party(&binding.name, binding.party));
            }
            book
        };
        // If reading fails, retry with the names of parties whose keys are missing, because an asset in the file may
        // have one of them as its issuer.
        let read = (self.read_address_book)(key_name_book.clone())
            .or_else(|fault| (self.read_address_book)(with_missing(key_name_book)).or(Err(fault)));
        read.map(with_missing).map_err(|fault| match (self.read_address_book)(AddressBook::default()) {
            Ok(_) => format!(
                "{fault}, according to the key file with that name. Install the correct key, or correct or delete \
                 the entry"
            ),
            Err(_) => fault.to_string(),
        })
    }

    fn update_bindings(
        &self,
        previous: &NameBindings,
        book: &AddressBook,
        parties_with_keys: &BTreeSet<Party>,
    ) -> (NameBindings, Vec<NameWarning>) {
        let (mut bindings, mut changes) = (previous.clone(), Vec::new());
        let with_key: BTreeSet<(&str, Party)> = self
            .parties_by_key_name
            .iter()
            .filter_map(|(name, party)| book.entry(name).filter(|entry| entry.1 == *party))
            .collect();
        for binding in previous.own_bindings().filter(|binding| parties_with_keys.contains(&binding.party)) {
            if book.entry(&binding.name).is_none_or(|entry| !with_key.contains(&entry)) {
                let new_name = self
                    .parties_by_key_name
                    .iter()
                    .find(|(_, party)| **party == binding.party)
                    .map_or("", |(name, _)| name);
                changes.push(name_warning(&binding.name, format!("its key is now called {}", quoted_text(new_name))));
                bindings.insert(NameBinding { is_own_party: false, ..binding.clone() });
            }
        }
        for (name, party) in book.parties() {
            let binding = previous.get(name);
            if let Some(old) = binding.map(|binding| binding.party).filter(|old| *old != party) {
                changes.push(name_warning(name, rebinding_message("party", old, party)));
            }
            let was_own = binding.is_some_and(|binding| binding.is_own_party && binding.party == party)
                || previous.unnamed_keyless_parties.contains(&party);
            let is_missing = was_own && !parties_with_keys.contains(&party) && !self.external_parties.contains(&party);
            let is_own = is_missing || with_key.contains(&(name, party));
            bindings.insert(NameBinding { name: name.to_owned(), party, is_own_party: is_own });
        }
        for asset in book.assets() {
            if let Some(old) =
                bindings.issuers_by_symbol.insert(asset.symbol, asset.issuer).filter(|old| *old != asset.issuer)
            {
                let text = format!("{}: {}", asset.symbol, rebinding_message("issuer", old, asset.issuer));
                changes.push(NameWarning { subject: WarningSubject::Symbol(asset.symbol), text });
            }
        }
        bindings.unnamed_keyless_parties.retain(|lost| {
            !parties_with_keys.contains(lost) && !self.external_parties.contains(lost) && book.name_of(lost).is_none()
        });
        (bindings, changes)
    }

    fn unresolved_warnings(
        &self,
        bindings: &NameBindings,
        book: &AddressBook,
        parties_with_keys: &BTreeSet<Party>,
    ) -> Vec<NameWarning> {
        let mut open_issues = Vec::new();
        for (name, party) in self.parties_by_key_name.iter().filter(|(name, party)| book.party(name) != Ok(**party)) {
            let previous_meaning = bindings.get(name).map_or_else(
                || "may have referred to a party whose key is missing".to_owned(),
                |binding| format!("previously referred to {}", binding.party.address()),
            );
            let reason = format!("its key belongs to {}, but the name {previous_meaning}", party.address());
            open_issues.push(name_warning(
                name,
                format!("{reason}. Restore the correct key and restart the desk. {REBINDING_ADVICE}"),
            ));
        }
        let is_replaced = |name: &str| self.parties_by_key_name.keys().any(|key| AddressBook::is_same_name(key, name));
        for binding in bindings
            .own_bindings()
            .filter(|binding| !parties_with_keys.contains(&binding.party) && !is_replaced(&binding.name))
        {
            let reason = format!("its key is missing, so the desk cannot act for {}", binding.party.address());
            let advice = "Restore the key or correct --keys, then restart the desk. If the party now signs \
                externally, add it with `follow`. If it is retired, stop the desk and delete its line in names.txt";
            open_issues.push(name_warning(&binding.name, format!("{reason}. {advice}. {REBINDING_ADVICE}")));
        }
        open_issues.extend(bindings.unnamed_keyless_parties.iter().map(|lost| NameWarning {
            subject: WarningSubject::Party(*lost),
            text: format!(
                "the key of {} is missing, and the desk does not know its name. Restore the key or correct --keys, \
                 then restart the desk. Alternatively, add this address to the address book",
                lost.address()
            ),
        }));
        open_issues
    }
}

fn name_warning(name: &str, text: String) -> NameWarning {
    NameWarning { subject: WarningSubject::Name(name.to_owned()), text: format!("{}: {text}", quoted_text(name)) }
}

fn rebinding_message(role: &str, old: Party, new: Party) -> String {
    let (old, new) = (old.address(), new.address());
    format!("the address book has changed its {role} from {old} to {new}. If this was unintended, revert the change")
}
