//! Parses and writes party files as TOML. Error messages never quote values, because the file contains a secret.

use std::path::Path;

use ledger::identifier::canonical_bytes;
use ledger::policy::{PublicKey, SignedPolicyChange};
use toml_edit::{Array, DocumentMut, Item, TomlError, Value};

use super::source::absolute_path;
use super::{KeySource, PartyFile, read_if_regular_file};

/// The base format version. A file uses format 2 only while it has one of [`EXTENDED_FORMAT_FIELDS`], so that release
/// 0.4.0 can read most files.
const BASE_FORMAT_VERSION: i64 = 1;
const EXTENDED_FORMAT_VERSION: i64 = 2;
const BASE_FORMAT_FIELDS: [&str; 6] = ["format", "party", "ledger", "keys", "marker_secret", "changes"];
const EXTENDED_FORMAT_FIELDS: [&str; 4] = ["public_keys", "discarded", "unfinished", "approved_version"];
const HEADER_COMMENT: &str = "# A Seriatim party file. Keep it private, and back it up with the keys that it lists.";

/// Recognises a party file by its content, even if it has errors.
#[must_use]
pub fn is_party_file(path: &Path) -> bool {
    let names_party = |line: &str| line.split_once('=').is_some_and(|(name, _)| name.trim() == "party");
    read_if_regular_file(path).is_some_and(|text| text.split(['\r', '\n']).any(names_party))
}

pub(super) fn parse(text: &str, directory: &Path) -> Result<PartyFile, String> {
    let file = parse_document(text)?;
    match file.get("format").and_then(Item::as_integer) {
        Some(BASE_FORMAT_VERSION | EXTENDED_FORMAT_VERSION) => {}
        Some(other) => return Err(format!("format {other} is unknown to this release: upgrade Seriatim")),
        None => return Err(format!("the format version is missing: add the line `format = {BASE_FORMAT_VERSION}`")),
    }
    if let Some((name, _)) =
        file.iter().find(|(name, _)| !BASE_FORMAT_FIELDS.contains(name) && !EXTENDED_FORMAT_FIELDS.contains(name))
    {
        return Err(format!("the field {name:?} is unknown: use {}", BASE_FORMAT_FIELDS.join(", ")));
    }
    let party = parse_field(&file, "party", "the party's address", |text| text.parse().ok())?;
    let party = party.ok_or("the party is missing: add the line `party = \"party1…\"`")?;
    let change = |text: &str| {
        let signed = hex::decode(text.trim()).ok().and_then(|bytes| borsh::from_slice(&bytes).ok());
        let for_party = signed.filter(|signed: &SignedPolicyChange| signed.change.party == party);
        for_party.ok_or_else(|| "not a policy change of this party: restore the file from a backup".to_owned())
    };
    let public_key =
        |text: &str| text.parse::<PublicKey>().or(Err("not a public key: restore the file from a backup".to_owned()));
    let described_key = |text: &str| {
        let (public, source) = text.split_once(' ').unwrap_or_default();
        Ok((parse_key_source(source, directory)?, public_key(public)?))
    };
    Ok(PartyFile {
        party,
        ledger: parse_field(&file, "ledger", "the ledger's id of 64 hexadecimal digits", |text| text.parse().ok())?,
        keys: parse_list(&file, "keys", |text| parse_key_source(text, directory))?,
        marker_secret: parse_field(&file, "marker_secret", "64 hexadecimal digits", |text| {
            hex::decode(text).ok()?.try_into().ok()
        })?,
        changes: parse_list(&file, "changes", change)?,
        public_keys: parse_list(&file, "public_keys", described_key)?,
        discarded_keys: parse_list(&file, "discarded", public_key)?.into_iter().collect(),
        unfinished_change: parse_field(&file, "unfinished", "the wallet's value", |text| {
            borsh::from_slice(&hex::decode(text).ok()?).ok()
        })?,
        approved_policy_version: parse_field(&file, "approved_version", "a number", |text| text.parse().ok())?,
    })
}

/// Renders a party file as TOML by editing its existing `text`, which is empty for a new file. Preserves the formatting
/// and comments of unchanged fields.
pub(super) fn render(new: &PartyFile, text: &str, directory: &Path) -> Result<String, String> {
    let blank = format!("{HEADER_COMMENT}\nformat = {BASE_FORMAT_VERSION}\nparty = \"{}\"\n", new.party.address());
    let text = if text.trim().is_empty() { blank.as_str() } else { text };
    let old =
        parse(text, directory).map_err(|reason| format!("move the existing file away, or correct it: {reason}"))?;
    if old.party != new.party {
        return Err(format!("the file belongs to another party, {}: choose a different name", old.party.address()));
    }
    let mut file = parse_document(text)?;
    if new.ledger != old.ledger {
        set_field(&mut file, "ledger", new.ledger.map(|ledger| ledger.to_string().into()));
    }
    if new.keys != old.keys {
        let keys = new.keys.iter().map(|key| format_key_source(key, directory)).collect::<Result<_, _>>()?;
        set_list(&mut file, "keys", keys);
    }
    if new.marker_secret != old.marker_secret {
        set_field(&mut file, "marker_secret", new.marker_secret.map(|secret| hex::encode(secret).into()));
    }
    if new.changes != old.changes {
        set_list(
            &mut file,
            "changes",
            new.changes.iter().map(|change| hex::encode(canonical_bytes(change))).collect(),
        );
    }
    let public_key_entries = new.keys.iter().filter_map(|key| Some((key, new.public_key_of(key)?)));
    let public_key_entries =
        public_key_entries.map(|(key, public)| format_key_source(key, directory).map(|key| format!("{public} {key}")));
    let discarded_entries: Vec<_> = new.discarded_keys.iter().map(ToString::to_string).collect();
    for (name, entries) in
        [("public_keys", public_key_entries.collect::<Result<_, _>>()?), ("discarded", discarded_entries)]
    {
        if entries.is_empty() { set_field(&mut file, name, None) } else { set_list(&mut file, name, entries) }
    }
    set_field(
        &mut file,
        "unfinished",
        new.unfinished_change.as_ref().map(|unfinished| hex::encode(canonical_bytes(unfinished)).into()),
    );
    set_field(&mut file, "approved_version", new.approved_policy_version.map(|version| version.to_string().into()));
    let format = if EXTENDED_FORMAT_FIELDS.iter().any(|name| file.contains_key(name)) {
        EXTENDED_FORMAT_VERSION
    } else {
        BASE_FORMAT_VERSION
    };
    set_field(&mut file, "format", Some(format.into()));
    let rendered_text = file.to_string();
    parse(&rendered_text, directory)?;
    Ok(if text.contains("\r\n") { rendered_text.replace('\n', "\r\n") } else { rendered_text })
}

fn parse_document(text: &str) -> Result<DocumentMut, String> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    text.parse().map_err(|error: TomlError| {
        let before = text.bytes().take(error.span().map_or(0, |span| span.start));
        format!("line {} is not valid TOML: {}", before.filter(|byte| *byte == b'\n').count() + 1, error.message())
    })
}

fn parse_field<T>(
    file: &DocumentMut,
    name: &str,
    expected: &str,
    read: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>, String> {
    let invalid = || format!("`{name}` is invalid: write {expected} in quotes, and check for typing errors");
    file.get(name).map(|item| item.as_str().map(str::trim).and_then(read).ok_or_else(invalid)).transpose()
}

fn parse_list<T>(file: &DocumentMut, name: &str, read: impl Fn(&str) -> Result<T, String>) -> Result<Vec<T>, String> {
    let Some(item) = file.get(name) else { return Ok(Vec::new()) };
    let invalid = || format!("`{name}` is not a list of strings: write {name} = [\"…\"]");
    let entry = |(index, value): (usize, &Value)| {
        read(value.as_str().ok_or_else(invalid)?).map_err(|reason| format!("entry {} of `{name}`: {reason}", index + 1))
    };
    item.as_array().ok_or_else(invalid)?.iter().enumerate().map(entry).collect()
}

fn parse_key_source(text: &str, directory: &Path) -> Result<KeySource, String> {
    match text.parse::<KeySource>().map_err(|fault| fault.to_string())? {
        KeySource::File(path) => Ok(KeySource::File(directory.join(path))),
        KeySource::Pkcs11(uri) => {
            uri.parse::<pkcs11::Uri>().map_err(|fault| fault.to_string())?;
            Ok(KeySource::Pkcs11(uri))
        }
    }
}

/// Formats a key's location for the party file. A key in or below the party file's directory gets a relative path, so
/// that the directory can be moved.
fn format_key_source(key: &KeySource, directory: &Path) -> Result<String, String> {
    let path = match key {
        KeySource::Pkcs11(uri) => return Ok(uri.clone()),
        KeySource::File(path) => absolute_path(path),
    };
    let directory = Path::new(".").join(directory).canonicalize().map_err(|error| error.to_string())?;
    let text = path.strip_prefix(directory).unwrap_or(&path).to_str();
    text.map(str::to_owned).ok_or_else(|| format!("the path {} is not UTF-8: rename the key file", path.display()))
}

fn set_field(file: &mut DocumentMut, name: &str, value: Option<Value>) {
    match (file.get_mut(name).and_then(Item::as_value_mut), value) {
        (Some(old), Some(mut new)) => {
            *new.decor_mut() = old.decor().clone();
            *old = new;
        }
        (None, Some(new)) => drop(file.insert(name, Item::Value(new))),
        (_, None) => drop(file.remove(name)),
    }
}

/// Sets a TOML array, with one entry per line. Existing comments between the entries are dropped, because they could
/// end up beside the wrong entry.
fn set_list(file: &mut DocumentMut, name: &str, entries: Vec<String>) {
    let mut list = Array::new();
    for entry in entries {
        list.push_formatted(Value::from(entry).decorated("\n    ", ""));
    }
    list.set_trailing_comma(true);
    list.set_trailing("\n");
    set_field(file, name, Some(list.into()));
}
