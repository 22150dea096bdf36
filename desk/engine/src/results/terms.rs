//! The search keys of an instruction or a line.

use client::plain_text;

use crate::history::names::Names;
use crate::model::written_terms::WrittenTerms;

impl WrittenTerms {
    /// Returns the search keys, one per line. Unknown names are indexed as written.
    pub(super) fn marks(&self, names: &Names) -> String {
        let parties = self.party.iter().chain(&self.counterparty).map(|name| party_mark(names, name));
        let amounts =
            self.deliver.iter().chain(&self.receive).filter_map(|text| names.split_amount("amount", text).ok());
        let amounts = amounts.flat_map(|(number, asset)| {
            [asset_mark(names, asset), number_mark(number, ""), number_mark(number, &asset_key(names, asset))]
        });
        parties.chain(amounts).collect()
    }
}

pub(super) fn party_mark(names: &Names, name: &str) -> String {
    format!(
        "\nparty {}\n",
        names.book().party(name).map_or_else(|_unknown| folded(name), |party| party.to_string())
    )
}

pub(super) fn asset_mark(names: &Names, name: &str) -> String {
    format!("\nasset {}\n", asset_key(names, name))
}

/// Builds the search key for an amount such as `1000.50` or `1000.50 USD`.
pub(super) fn amount_mark(names: &Names, text: &str) -> String {
    match names.split_amount("amount", text) {
        Ok((number, asset)) => number_mark(number, &asset_key(names, asset)),
        Err(_only_a_number) => number_mark(text, ""),
    }
}

fn asset_key(names: &Names, name: &str) -> String {
    crate::files::written_asset(&names.book(), name.trim())
        .map_or_else(|_unknown| folded(name), |asset| asset.to_string())
}

/// Builds the search key for a number, ignoring leading zeros and trailing decimal zeros.
fn number_mark(number: &str, asset: &str) -> String {
    let number = folded(number).replace('_', "");
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    format!("\namount {}.{} {asset}\n", whole.trim_start_matches('0'), fraction.trim_end_matches('0'))
}

/// Normalises text for searching, so that look-alike characters and letter case do not matter.
pub(super) fn folded(text: &str) -> String {
    plain_text(text.trim()).to_lowercase().replace('\n', " ")
}
