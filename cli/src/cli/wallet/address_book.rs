//! `wallet name`.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;

use client::AddressBook;
use serde_json::json;

/// Adds to the address book, and prints it.
pub(super) fn name(file: &Path, name: Option<&str>, meaning: Option<&str>, as_json: bool) -> anyhow::Result<ExitCode> {
    let mut book = AddressBook::load(file)?;
    match (name, meaning) {
        (Some(name), Some(party)) => book.name_party(name, book.party(party)?)?,
        (Some(asset), None) if asset.contains('@') => book.name_asset(book.asset(asset)?)?,
        (Some(_), None) => anyhow::bail!("use `name NAME PARTY` for a party, or `name SYMBOL@ISSUER` for an asset"),
        (None, _) => {}
    }
    if name.is_some() {
        book.save(file)?;
    }
    let parties: BTreeMap<&str, String> = book.parties().map(|(name, party)| (name, party.address())).collect();
    let assets: BTreeMap<String, String> =
        book.assets().map(|asset| (asset.symbol.to_string(), book.party_text(&asset.issuer))).collect();
    if as_json {
        println!("{}", json!({ "file": file, "parties": parties, "assets": assets }));
    } else if name.is_some() {
        eprintln!("written to {}", file.display());
    } else {
        parties.iter().for_each(|(name, address)| println!("{name:<16} {address}"));
        assets.iter().for_each(|(symbol, issuer)| println!("{symbol:<16} issued by {issuer}"));
    }
    Ok(ExitCode::SUCCESS)
}
