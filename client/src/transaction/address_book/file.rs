//! Reads and writes the address book file. Users also edit the file by hand, so saving modifies only the entries that
//! changed.

use std::collections::BTreeSet;
use std::path::PathBuf;

use toml_edit::{DocumentMut, Item, TableLike};

use super::{AddressBook, NameFault, mistyped_fault, name};

const BYTE_ORDER_MARK: &str = "\u{feff}";
const SECTIONS: [&str; 2] = ["parties", "assets"];

/// The file from which an address book was loaded, and the entries that the file contained at that time.
#[derive(Debug, Clone, Default)]
pub(super) struct LoadedAddressBookFile {
    pub(super) path: PathBuf,
    /// The TOML section and normalised name of each entry that was loaded from the file.
    loaded_sections_and_names: BTreeSet<(&'static str, String)>,
}

impl AddressBook {
    pub(super) fn parse(mut self, text: &str) -> Result<Self, String> {
        let file = parse_document(text)?;
        self.source_file = LoadedAddressBookFile::default();
        for section in SECTIONS {
            let Some(entries) = file.get(section) else { continue };
            for (name, value) in entries.as_table_like().ok_or_else(|| invalid_section_message(section))?.iter() {
                let unquoted_value_error =
                    || format!("{section}.{name}: put the value in quotes, and also the name if it contains a dot");
                let add_result = self.add_entry(section, name, value.as_str().ok_or_else(unquoted_value_error)?);
                add_result
                    .map_err(|fault| format!("{section}.{}: {fault}", crate::transaction::text::visible_text(name)))?;
                self.source_file.loaded_sections_and_names.insert((section, normalise_entry_name(section, name)));
            }
        }
        let unknown_key = file.iter().map(|(key, _)| key).find(|key| !SECTIONS.contains(key));
        unknown_key.map_or(Ok(self), |unknown_key| Err(format!("{unknown_key} is in neither [parties] nor [assets]")))
    }

    fn add_entry(&mut self, section: &str, name: &str, text: &str) -> Result<(), NameFault> {
        match section {
            // Bypass the BIC conflict check of `name_party`, because a file may assign the 8-character and 11-character
            // forms of a BIC to different parties.
            "parties" => self.insert(Self::valid_name(name)?, text.parse().map_err(mistyped_fault)?),
            _ => self.name_asset(self.asset(&format!("{name}@{text}"))?),
        }
    }

    /// Returns the file content `text`, updated with this book's entries. If the book was loaded from that file
    /// (`is_source`), only the entries added since loading are written.
    pub(super) fn merge_into(&self, text: &str, is_source: bool) -> Result<String, String> {
        let mut edited_text = text.trim_start_matches(BYTE_ORDER_MARK).replace("\r\n", "\n");
        if !is_source && Self::default().parse(&edited_text).is_err() {
            edited_text.clear();
        }
        for section in SECTIONS {
            if !parse_document(&edited_text)?.contains_key(section) {
                let gap = if edited_text.is_empty() {
                    ""
                } else if edited_text.ends_with('\n') {
                    "\n"
                } else {
                    "\n\n"
                };
                edited_text = format!("{edited_text}{gap}[{section}]\n");
            }
        }
        let mut file = parse_document(&edited_text)?;
        for section in SECTIONS {
            let table = file
                .get_mut(section)
                .and_then(Item::as_table_like_mut)
                .ok_or_else(|| invalid_section_message(section))?;
            if !is_source {
                self.remove_stale_entries(section, table);
            }
            self.add_missing_entries(section, table, is_source)?;
        }
        let edited_text = file.to_string();
        Self::default().parse(&edited_text).map_err(|fault| format!("the file was modified concurrently: {fault}"))?;
        let mark = if text.starts_with(BYTE_ORDER_MARK) { BYTE_ORDER_MARK } else { "" };
        Ok(format!(
            "{mark}{}",
            if text.contains("\r\n") { edited_text.replace('\n', "\r\n") } else { edited_text }
        ))
    }

    fn remove_stale_entries(&self, section: &str, table: &mut dyn TableLike) {
        let stale = table.iter().filter(|(name, value)| !self.has_entry(section, name, value));
        for name in stale.map(|(name, _)| name.to_owned()).collect::<Vec<_>>() {
            table.remove(&name);
        }
    }

    fn has_entry(&self, section: &str, name: &str, value: &Item) -> bool {
        let expected = match section {
            "parties" => {
                self.entries_by_comparison_key.get(&normalise_entry_name(section, name)).map(|(_, party)| party)
            }
            _ => name.trim().parse().ok().and_then(|symbol| self.default_issuers_by_symbol.get(&symbol)),
        };
        expected.is_some() && expected.copied() == value.as_str().and_then(|text| self.party(text).ok())
    }

    fn add_missing_entries(
        &self,
        section: &'static str,
        table: &mut dyn TableLike,
        is_source: bool,
    ) -> Result<(), String> {
        let is_new =
            |key: &String| !is_source || !self.source_file.loaded_sections_and_names.contains(&(section, key.clone()));
        let mut present = BTreeSet::new();
        for (name, value) in table.iter() {
            let key = normalise_entry_name(section, name);
            let is_in_book = self.entries_by_comparison_key.contains_key(&key) && section == "parties"
                || self.assets().any(|asset| section == "assets" && asset.symbol.as_str() == key);
            if is_in_book && is_new(&key) && !self.has_entry(section, name, value) {
                return Err(format!("{section}.{name} was concurrently set to a different value"));
            }
            present.insert(key);
        }
        for (name, value) in self.entries_of(section) {
            let key = normalise_entry_name(section, &name);
            if is_new(&key) && !present.contains(&key) {
                table.insert(&name, toml_edit::value(value));
            }
        }
        Ok(())
    }

    fn entries_of(&self, section: &str) -> Vec<(String, String)> {
        if section == "assets" {
            return self.assets().map(|asset| (asset.symbol.to_string(), self.party_text(&asset.issuer))).collect();
        }
        let mut parties: Vec<_> = self.parties().collect();
        // write display names first, because a party's first name in the file becomes its display name
        parties.sort_by_key(|(name, party)| self.name_of(party) != Some(name));
        parties.into_iter().map(|(name, party)| (name.to_owned(), party.address())).collect()
    }
}

fn parse_document(text: &str) -> Result<DocumentMut, String> {
    let advice = "A name with spaces, accents or punctuation needs quotes, as in \"Bank & Co.\" = \"party1…\"";
    text.trim_start_matches(BYTE_ORDER_MARK).parse().map_err(|fault| format!("{fault}{advice}"))
}

fn normalise_entry_name(section: &str, name: &str) -> String {
    match section {
        "parties" => name::comparison_key(&name::normalise(name).unwrap_or_default()),
        _ => name.trim().to_owned(),
    }
}

fn invalid_section_message(section: &str) -> String {
    format!("write [{section}] on a line of its own")
}
