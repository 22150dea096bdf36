//! Records the party that each name refers to, so that no name is rebound silently. The bindings have their own file,
//! which outlives the journal.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use client::AddressBook;
use ledger::{Party, Symbol};

const FILE_HEADER: &str =
    "# The party that each name refers to at this desk. To retire a name, stop the desk and delete its line.";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NameBindings {
    /// The bindings, keyed by [`AddressBook::name_key`].
    bindings_by_name: BTreeMap<String, NameBinding>,
    pub(super) issuers_by_symbol: BTreeMap<Symbol, Party>,
    /// The parties whose keys went missing before the desk started recording party names. Their names are therefore
    /// unknown.
    pub(super) unnamed_keyless_parties: BTreeSet<Party>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NameBinding {
    pub(super) name: String,
    pub(super) party: Party,
    /// Whether the name belongs to one of the desk's keys.
    pub(super) is_own_party: bool,
}

impl NameBindings {
    pub(super) fn get(&self, name: &str) -> Option<&NameBinding> {
        let key = AddressBook::name_key(name).ok()?;
        let other_bic = || {
            let alternative_key = key.strip_suffix("xxx").map_or_else(|| format!("{key}xxx"), str::to_owned);
            self.bindings_by_name.get(&alternative_key).filter(|binding| AddressBook::is_same_name(&binding.name, name))
        };
        self.bindings_by_name.get(&key).or_else(other_bic)
    }

    pub(super) fn own_bindings(&self) -> impl Iterator<Item = &NameBinding> {
        self.bindings_by_name.values().filter(|binding| binding.is_own_party)
    }

    pub(super) fn insert(&mut self, binding: NameBinding) {
        if let Ok(key) = AddressBook::name_key(&binding.name) {
            self.bindings_by_name.insert(key, binding);
        }
    }

    fn read_line(&mut self, line: &str) -> Option<()> {
        let mut words = line.splitn(3, ' ');
        match (words.next()?, words.next()?.parse().ok()?, words.next()) {
            (kind @ ("key" | "name"), party, Some(name)) => {
                self.insert(NameBinding {
                    name: AddressBook::valid_name(name).ok()?,
                    party,
                    is_own_party: kind == "key",
                });
            }
            ("issuer", party, Some(symbol)) => _ = self.issuers_by_symbol.insert(symbol.parse().ok()?, party),
            ("lost", party, None) => _ = self.unnamed_keyless_parties.insert(party),
            _ => return None,
        }
        Some(())
    }
}

impl FromStr for NameBindings {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut bindings = Self::default();
        for (number, whole_line) in (1..).zip(text.trim_start_matches('\u{feff}').split_inclusive('\n')) {
            // A crash during a sign-up may leave a part of its line. The key file then binds the name again.
            let line = whole_line.trim();
            let may_be_torn = !whole_line.ends_with('\n') && line.starts_with(['k', '\0']);
            if !line.is_empty() && !line.starts_with('#') && bindings.read_line(line).is_none() && !may_be_torn {
                return Err(format!(
                    "line {number} is corrupt: restore the file, or delete the line to retire its name"
                ));
            }
        }
        Ok(bindings)
    }
}

impl fmt::Display for NameBindings {
    fn fmt(&self, file: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(file, "{FILE_HEADER}")?;
        self.bindings_by_name.values().try_for_each(|binding| writeln!(file, "{binding}"))?;
        self.issuers_by_symbol
            .iter()
            .try_for_each(|(symbol, issuer)| writeln!(file, "issuer {} {symbol}", issuer.address()))?;
        self.unnamed_keyless_parties.iter().try_for_each(|party| writeln!(file, "lost {}", party.address()))
    }
}

impl fmt::Display for NameBinding {
    fn fmt(&self, line: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(line, "{} {} {}", if self.is_own_party { "key" } else { "name" }, self.party.address(), self.name)
    }
}
