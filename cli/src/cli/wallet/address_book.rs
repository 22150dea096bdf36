//! `wallet name`: adds entries to the address book, or lists them.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;

use client::AddressBook;
use serde_json::json;

use super::key_names;

/// Adds an entry to the address book, or lists the entries if no name is given.
pub(super) fn add_or_list(
    file: &Path,
    name: Option<&str>,
    target: Option<&str>,
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    let mut book = AddressBook::load(file)?;
    let is_key = target
        .is_some_and(|text| ["ed25519:", "p256:"].iter().any(|prefix| text.trim().to_lowercase().starts_with(prefix)));
    match (name, target) {
        (Some(name), Some(key)) if is_key => key_names::add(file, name, key.parse()?)?,
        (Some(name), Some(party)) => book.name_party(name, book.party(party)?)?,
        (Some(asset), None) if asset.contains('@') => book.name_asset(book.asset(asset)?)?,
        (Some(_), None) => anyhow::bail!("use `name NAME PARTY` for a party, or `name SYMBOL@ISSUER` for an asset"),
        (None, _) => {}
    }
    if name.is_some() && !is_key {
        book.save(file)?;
    }
    let parties: BTreeMap<&str, String> = book.parties().map(|(name, party)| (name, party.address())).collect();
    let assets: BTreeMap<String, String> =
        book.assets().map(|asset| (asset.symbol.to_string(), book.party_text(&asset.issuer))).collect();
    let keys: BTreeMap<_, _> = key_names::load(file)?.into_iter().map(|(name, key)| (name, key.to_string())).collect();
    if as_json {
        println!("{}", json!({ "file": file, "parties": parties, "assets": assets, "keys": keys }));
    } else if name.is_some() {
        eprintln!("written to {}", if is_key { key_names::key_names_path(file) } else { file.to_owned() }.display());
    } else {
        parties.iter().for_each(|(name, address)| println!("{name:<16} {address}"));
        assets.iter().for_each(|(symbol, issuer)| println!("{symbol:<16} issued by {issuer}"));
        keys.iter().for_each(|(name, key)| println!("{name:<16} {key}"));
    }
    Ok(ExitCode::SUCCESS)
}
