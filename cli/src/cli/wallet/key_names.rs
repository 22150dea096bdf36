//! Local names for policy keys, stored in `key-names.toml` next to the address book. Key names are separate from party
//! names, because only parties can be paid.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use client::AddressBook;
use ledger::policy::PublicKey;

pub(super) fn file_beside(book: &Path) -> PathBuf {
    book.with_file_name("key-names.toml")
}

pub(super) fn load(book: &Path) -> anyhow::Result<BTreeMap<String, PublicKey>> {
    let file = file_beside(book);
    let parse = || -> anyhow::Result<_> {
        let entries: BTreeMap<String, String> = toml::from_str(&text_of(&file)?)?;
        entries.iter().map(|(name, key)| Ok((AddressBook::valid_name(name)?, key.parse()?))).collect()
    };
    parse().with_context(|| format!("{} must have lines such as ann = \"ed25519:…\"", file.display()))
}

/// Adds a key name by appending a line, which preserves the file's comments. Fails if the name already refers to
/// another key.
pub(super) fn add(book: &Path, name: &str, key: PublicKey) -> anyhow::Result<()> {
    let (name, file) = (AddressBook::valid_name(name)?, file_beside(book));
    if let Some((_, known)) = load(book)?.into_iter().find(|(known, _)| AddressBook::is_same_name(known, &name)) {
        ensure!(known == key, "{name} already refers to {known}: choose another name, or edit {}", file.display());
        return Ok(());
    }
    let line = toml::to_string(&BTreeMap::from([(name, key.to_string())]))?;
    let append = |_: &[u8]| Ok(format!("{}\n{line}", text_of(&file)?.trim_end()).trim_start().into());
    seams::files::edit(&file, 0o666, append).with_context(|| format!("writing {}", file.display()))
}

fn text_of(file: &Path) -> io::Result<String> {
    match seams::files::read_text(file) {
        Err(absent) if absent.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        text => text,
    }
}
