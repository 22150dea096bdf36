//! Builds the keys by which failed instructions and file lines are searched: parties, assets and amounts.

use client::plain_text;

use crate::history::names::NameRegistry;
use crate::model::written_terms::WrittenTerms;

impl WrittenTerms {
    /// Returns the search keys, separated by newlines. Unknown party and asset names are indexed as written.
    pub(super) fn search_keys(&self, names: &NameRegistry) -> String {
        let parties = self.party.iter().chain(&self.counterparty).map(|name| party_search_key(names, name));
        let amounts =
            self.deliver.iter().chain(&self.receive).filter_map(|text| names.split_amount("amount", text).ok());
        let amounts = amounts.flat_map(|(number, asset)| {
            [
                asset_search_key(names, asset),
                number_search_key(number, ""),
                number_search_key(number, &canonical_asset_name(names, asset)),
            ]
        });
        parties.chain(amounts).collect()
    }
}

pub(super) fn party_search_key(names: &NameRegistry, name: &str) -> String {
    format!(
        "\nparty {}\n",
        names.address_book().party(name).map_or_else(|_unknown| normalise_for_search(name), |party| party.to_string())
    )
}

pub(super) fn asset_search_key(names: &NameRegistry, name: &str) -> String {
    format!("\nasset {}\n", canonical_asset_name(names, name))
}

/// Builds the search key for an amount such as `1000.50` or `1000.50 USD`.
pub(super) fn amount_search_key(names: &NameRegistry, text: &str) -> String {
    match names.split_amount("amount", text) {
        Ok((number, asset)) => number_search_key(number, &canonical_asset_name(names, asset)),
        Err(_only_a_number) => number_search_key(text, ""),
    }
}

fn canonical_asset_name(names: &NameRegistry, name: &str) -> String {
    crate::files::resolve_asset(&names.address_book(), name.trim())
        .map_or_else(|_unknown| normalise_for_search(name), |asset| asset.to_string())
}

/// Builds the search key for a number, ignoring leading zeros and trailing decimal zeros.
fn number_search_key(number: &str, asset: &str) -> String {
    let number = normalise_for_search(number).replace('_', "");
    let (integer_part, fraction) = number.split_once('.').unwrap_or((&number, ""));
    format!("\namount {}.{} {asset}\n", integer_part.trim_start_matches('0'), fraction.trim_end_matches('0'))
}

/// Normalises text for searching, so that look-alike characters and letter case do not matter.
pub(super) fn normalise_for_search(text: &str) -> String {
    plain_text(text.trim()).to_lowercase().replace('\n', " ")
}
