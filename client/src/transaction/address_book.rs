//! The address book, which stores local names for parties and a default issuer for each asset symbol. These entries are
//! not on the ledger.
//!
//! ```toml
//! [parties]
//! bank = "party1…"
//! "Société Générale" = "party1…"
//!
//! [assets]
//! USD = "bank"
//! ```

mod name;
mod file;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use ledger::{AssetType, Party, Symbol};

use crate::transaction::text::{find_disallowed_character, quoted_text};
use file::LoadedAddressBookFile;

/// A local directory of party names and default asset issuers. A party may have several names.
///
/// Names are compared ignoring case and visually indistinguishable differences. An 8-character BIC is the same name as
/// its 11-character head office form, which ends with `XXX`.
#[derive(Debug, Clone, Default)]
pub struct AddressBook {
    /// Each name and its party, keyed by the normalised, case-folded name.
    entries_by_comparison_key: BTreeMap<String, (String, Party)>,
    /// The display name of each party, which is the first name that it was given.
    display_names: BTreeMap<Party, String>,
    default_issuers_by_symbol: BTreeMap<Symbol, Party>,
    source_file: LoadedAddressBookFile,
}

impl PartialEq for AddressBook {
    fn eq(&self, other: &Self) -> bool {
        (&self.entries_by_comparison_key, &self.display_names, &self.default_issuers_by_symbol)
            == (&other.entries_by_comparison_key, &other.display_names, &other.default_issuers_by_symbol)
    }
}

impl Eq for AddressBook {}

/// An error in validating, resolving or adding a name in the address book.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameFault {
    /// The text is not a valid name.
    #[error("{} is not a valid name: {}", quoted_text(.0), explain_invalid_name(.0))]
    Syntax(String),
    /// The name is not in the address book.
    #[error(
        "unknown name {}: use an address (party1…) or 64 hexadecimal digits, or add the name to the address book",
        quoted_text(.0)
    )]
    Unknown(String),
    /// The symbol was given without an issuer, and the address book has no default issuer for it.
    #[error(
        "{0} is ambiguous, because any party can issue that symbol: write {0}@ISSUER, or add the asset to the \
         address book"
    )]
    NoIssuer(Symbol),
    /// The name or symbol already refers to another party or asset.
    #[error("{0} already refers to {1}")]
    Taken(String, String),
    /// A key, an address or a symbol is mistyped.
    #[error("{0}")]
    Mistyped(String),
}

/// An error in loading or saving an address book file.
#[derive(Debug, thiserror::Error)]
#[error("address book {path}: {reason}")]
pub struct AddressBookFault {
    path: PathBuf,
    reason: String,
}

impl AddressBook {
    /// The default file name of an address book.
    pub const FILE: &str = "address-book.toml";

    /// Loads an address book from a file. Returns an empty book if the file does not exist.
    ///
    /// # Errors
    /// If the file cannot be read, or an entry is invalid.
    pub fn load(path: &Path) -> Result<Self, AddressBookFault> {
        Self::default().extended_by(path)
    }

    /// Adds the entries of the file at `path`, if it exists. The entries may refer to names that are already in this
    /// address book.
    ///
    /// # Errors
    /// If the file cannot be read, or an entry is invalid or conflicts with this book.
    pub fn extended_by(self, path: &Path) -> Result<Self, AddressBookFault> {
        let fault = |reason: String| AddressBookFault { path: path.to_owned(), reason };
        let text = match seams::files::read_text(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            text => text.map_err(|other| fault(other.to_string()))?,
        };
        let mut book = self.parse(&text).map_err(fault)?;
        path.clone_into(&mut book.source_file.path);
        Ok(book)
    }

    /// Writes the address book to a file, preserving the file's comments, entry order, line endings, links and
    /// permissions. If the address book was loaded from the same file, later changes by others are preserved too.
    ///
    /// # Errors
    /// If the file cannot be written, or a newly added name was concurrently given a different value in the file.
    pub fn save(&self, path: &Path) -> Result<(), AddressBookFault> {
        let is_source = self.source_file.path == path;
        let edit = |old: &[u8]| {
            // Convert a UTF-16 file to UTF-8 with a byte order mark, so that the user's editor still recognises the
            // encoding.
            let convert_to_utf8 = |_not_utf8| seams::files::read_text(path).map(|text| format!("\u{feff}{text}"));
            let text = String::from_utf8(old.to_vec()).or_else(convert_to_utf8);
            let text = if is_source { text? } else { text.unwrap_or_default() };
            self.merge_into(&text, is_source).map(String::into_bytes).map_err(io::Error::other)
        };
        seams::files::edit(path, 0o666, edit)
            .map_err(|fault| AddressBookFault { path: path.to_owned(), reason: fault.to_string() })
    }

    /// Validates a name and returns its stored form. A name is converted to lower case if it begins with a letter and
    /// contains only ASCII letters, digits, `.`, `-` and `_`.
    ///
    /// # Errors
    /// If the text is not a valid name.
    pub fn valid_name(text: &str) -> Result<String, NameFault> {
        name::normalise(text).ok_or_else(|| NameFault::Syntax(text.chars().take(160).collect()))
    }

    /// Returns the normalised key by which names are compared, which is not meant for display. All spellings of a name
    /// have the same key, except that the 8-character and 11-character forms of a BIC differ.
    ///
    /// # Errors
    /// If the text is not a valid name.
    pub fn name_key(text: &str) -> Result<String, NameFault> {
        Self::valid_name(text).map(|name| name::comparison_key(&name))
    }

    /// Returns whether two strings are valid spellings of the same name.
    #[must_use]
    pub fn is_same_name(first: &str, second: &str) -> bool {
        let (Ok(first), Ok(second)) = (Self::name_key(first), Self::name_key(second)) else { return false };
        first == second || name::equivalent_head_office_bic(&first) == Some(second)
    }

    /// Adds a name for a party. An existing name is never reassigned, because that would redirect payments.
    ///
    /// # Errors
    /// If the name is invalid, or already refers to another party.
    pub fn name_party(&mut self, name: &str, party: Party) -> Result<(), NameFault> {
        match self.entry(name) {
            Some((_, known)) if known == party => Ok(()),
            Some((name, known)) => Err(NameFault::Taken(name.to_owned(), known.address())),
            None => self.insert(Self::valid_name(name)?, party),
        }
    }

    fn insert(&mut self, name: String, party: Party) -> Result<(), NameFault> {
        let (name, known) = self.entries_by_comparison_key.entry(name::comparison_key(&name)).or_insert((name, party));
        if *known != party {
            return Err(NameFault::Taken(name.clone(), known.address()));
        }
        self.display_names.entry(party).or_insert_with(|| name.clone());
        Ok(())
    }

    /// Looks up a name, and returns its stored spelling and its party.
    #[must_use]
    pub fn entry(&self, name: &str) -> Option<(&str, Party)> {
        let key = Self::name_key(name).ok()?;
        let found = self
            .entries_by_comparison_key
            .get(&key)
            .or_else(|| self.entries_by_comparison_key.get(&name::equivalent_head_office_bic(&key)?));
        found.map(|(name, party)| (name.as_str(), *party))
    }

    /// Registers the asset, so that its symbol can be used without an issuer.
    ///
    /// # Errors
    /// If the symbol is already registered for another issuer.
    pub fn name_asset(&mut self, asset: AssetType) -> Result<(), NameFault> {
        let registered_issuer = *self.default_issuers_by_symbol.entry(asset.symbol).or_insert(asset.issuer);
        if registered_issuer == asset.issuer {
            return Ok(());
        }
        Err(NameFault::Taken(
            asset.symbol.to_string(),
            format!("{}@{}", asset.symbol, self.party_text(&registered_issuer)),
        ))
    }

    /// Resolves a party from a name, an address, or 64 hexadecimal digits.
    ///
    /// # Errors
    /// If the name is not in the book, or the key is mistyped.
    pub fn party(&self, text: &str) -> Result<Party, NameFault> {
        if let Some((_, party)) = self.entry(text) {
            return Ok(party);
        }
        match Self::valid_name(text) {
            Ok(name) => Err(self.unknown_name_fault(name)),
            Err(invalid_name) => {
                text.parse().map_err(|fault| if text.is_ascii() { mistyped_fault(fault) } else { invalid_name })
            }
        }
    }

    /// Returns the error for an unknown name. The error suggests a known name that differs only in leading zeros,
    /// accents or punctuation, but that name is never substituted.
    fn unknown_name_fault(&self, name: String) -> NameFault {
        let key = name::comparison_key(&name);
        let similar = self
            .entries_by_comparison_key
            .iter()
            .find(|(known, _)| name::simplify_for_fuzzy_match(known).eq(name::simplify_for_fuzzy_match(&key)));
        let Some((known_key, (known, _))) = similar else { return NameFault::Unknown(name) };
        let advice = match known_key.starts_with('0') && known_key.len() > key.len() {
            true => "a spreadsheet may have dropped the leading zero. Format the column as text",
            false => "if you meant that name, use its spelling, or add this spelling to the address book",
        };
        NameFault::Mistyped(format!(
            "unknown name {}, but the address book has {}: {advice}",
            quoted_text(&name),
            quoted_text(known)
        ))
    }

    /// Resolves an asset from `SYMBOL@ISSUER`, or from a symbol that is in the address book.
    ///
    /// # Errors
    /// If the symbol is mistyped, or the issuer is not known.
    pub fn asset(&self, text: &str) -> Result<AssetType, NameFault> {
        let (symbol, issuer) = text.split_once('@').map_or((text, None), |(symbol, issuer)| (symbol, Some(issuer)));
        let symbol: Symbol = symbol.trim().parse().map_err(mistyped_fault)?;
        let issuer = match issuer {
            Some(issuer) => self.party(issuer)?,
            None => *self.default_issuers_by_symbol.get(&symbol).ok_or(NameFault::NoIssuer(symbol))?,
        };
        Ok(AssetType { issuer, symbol })
    }

    /// The party's name, if it has one.
    #[must_use]
    pub fn name_of(&self, party: &Party) -> Option<&str> {
        self.display_names.get(party).map(String::as_str)
    }

    /// Formats a party for display: its name if the address book has one, and otherwise its address.
    #[must_use]
    pub fn party_text(&self, party: &Party) -> String {
        self.name_of(party).map_or_else(|| party.address(), str::to_owned)
    }

    /// Formats an asset as its symbol if that resolves to the same asset, and otherwise as `SYMBOL@ISSUER`.
    #[must_use]
    pub fn asset_text(&self, asset: &AssetType) -> String {
        if self.default_issuers_by_symbol.get(&asset.symbol) == Some(&asset.issuer) {
            return asset.symbol.to_string();
        }
        format!("{}@{}", asset.symbol, self.party_text(&asset.issuer))
    }

    /// All names with their parties, in alphabetical order.
    pub fn parties(&self) -> impl Iterator<Item = (&str, Party)> {
        self.entries_by_comparison_key.values().map(|(name, party)| (name.as_str(), *party))
    }

    /// All registered assets, whose symbols can be used without an issuer.
    pub fn assets(&self) -> impl Iterator<Item = AssetType> {
        self.default_issuers_by_symbol.iter().map(|(symbol, issuer)| AssetType { issuer: *issuer, symbol: *symbol })
    }
}

fn explain_invalid_name(text: &str) -> String {
    let rule = "use up to 140 bytes of letters, digits, spaces and & . , / ' \" - _ ( ) + : ! * #, begin with a letter or a \
         digit, and avoid anything that resembles an address (party1…) or a key";
    find_disallowed_character(text.trim())
        .map_or_else(|| rule.to_owned(), |character| format!("it contains the character {character}"))
}

fn mistyped_fault(fault: impl std::fmt::Display) -> NameFault {
    NameFault::Mistyped(fault.to_string())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::Key;

    #[test]
    fn names_are_saved_and_cannot_be_reassigned() {
        let [bank, other] = [1, 2].map(|seed| Key::from_seed([seed; 32]).party());
        let mut book = AddressBook::default();
        book.name_party("Bank.ch", bank).unwrap();
        let usd = book.asset("USD@BANK.ch").unwrap();
        assert_eq!(book.asset("USD"), Err(NameFault::NoIssuer(usd.symbol)));
        book.name_asset(usd).unwrap();
        let forged = AssetType { issuer: other, ..usd };
        assert!(matches!(book.name_party("bank.ch", other), Err(NameFault::Taken(..))));
        assert!(matches!(book.name_asset(forged), Err(NameFault::Taken(..))));
        assert_eq!([usd, forged].map(|asset| book.asset(&book.asset_text(&asset)).unwrap()), [usd, forged]);
        assert_eq!(book.party(&other.to_string()), Ok(other));
        assert!(matches!(book.party("bnak"), Err(NameFault::Unknown(_))));
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(AddressBook::FILE);
        assert_eq!(AddressBook::load(&path).unwrap(), AddressBook::default());
        book.save(&path).unwrap();
        assert_eq!(AddressBook::load(&path).unwrap(), book);
    }

    #[test]
    fn the_error_names_the_invalid_entry() {
        let bank = Key::from_seed([1; 32]).party().address();
        assert!(AddressBook::default().parse(&format!("\u{feff}[parties]\r\nbank = \"{bank}\"\r\n")).is_ok());
        for (text, cause) in [
            (format!("bank = \"{bank}\""), "neither"),
            (format!("[parties]\nbank = \"{bank}x\""), "parties.bank"),
            ("[assets]\nUSD = \"bank\"".to_owned(), "unknown name"),
        ] {
            assert!(AddressBook::default().parse(&text).unwrap_err().contains(cause), "{text}");
        }
    }
}
