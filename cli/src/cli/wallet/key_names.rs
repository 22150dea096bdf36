//! Local names for policy keys, stored in `key-names.toml` next to the address book. Key names are separate from party
//! names, because only parties can be paid.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use client::AddressBook;
use ledger::policy::PublicKey;

pub(super) fn key_names_path(book: &Path) -> PathBuf {
    book.with_file_name("key-names.toml")
}

pub(super) fn load(book: &Path) -> anyhow::Result<BTreeMap<String, PublicKey>> {
    let file = key_names_path(book);
    let parse = || -> anyhow::Result<_> {
        let entries: BTreeMap<String, String> = toml::from_str(&read_or_empty(&file)?)?;
        entries.iter().map(|(name, key)| Ok((AddressBook::valid_name(name)?, key.parse()?))).collect()
    };
    parse().with_context(|| format!("{} must have lines such as ann = \"ed25519:…\"", file.display()))
}

/// Adds a key name by appending a line, which preserves the file's comments. Fails if the name already refers to
/// another key.
pub(super) fn add(book: &Path, name: &str, key: PublicKey) -> anyhow::Result<()> {
    let (name, file) = (AddressBook::valid_name(name)?, key_names_path(book));
    if let Some((_, existing)) =
        load(book)?.into_iter().find(|(existing, _)| AddressBook::is_same_name(existing, &name))
    {
        ensure!(
            existing == key,
            "{name} already refers to {existing}: choose another name, or edit {}",
            file.display()
        );
        return Ok(());
    }
    let line = toml::to_string(&BTreeMap::from([(name, key.to_string())]))?;
    let append = |_: &[u8]| Ok(format!("{}\n{line}", read_or_empty(&file)?.trim_end()).trim_start().into());
    seams::files::edit(&file, 0o666, append).with_context(|| format!("writing {}", file.display()))
}

fn read_or_empty(file: &Path) -> io::Result<String> {
    match seams::files::read_text(file) {
        Err(absent) if absent.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        text => text,
    }
}
