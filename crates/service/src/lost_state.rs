//! Stops a process from silently replacing state that cannot be rebuilt, such as a key or a database
//! (docs/operating/lost-state.md).
//!
//! Before a process creates any state, it lists the previously used state that is now missing, and calls
//! [`check_operator_accepted_losses`]. The process infers previous use from its other files, or from its inventory file
//! ([`StateInventory`]).

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use crate::settings::trim_quotes;

/// The name of the inventory file, which lists the keys and other state that a process has used.
pub const INVENTORY_FILE: &str = "seriatim-inventory.txt";
const INVENTORY_HEADER: &str = "# Seriatim has used the state listed here, and refuses to start without it.\n";

/// Persistent state, such as a key file or a database, that a process has used before and that is now missing.
#[derive(Debug, Clone)]
pub struct LostPersistentState {
    /// The value of `--accept-lost` that allows the process to start without this state.
    pub name: &'static str,
    /// A description of the missing state and its location, such as `the key file data/node.key`.
    pub description: String,
    /// The consequence of starting without this state, as a sentence without the full stop.
    pub consequence: &'static str,
}

/// The error that prevents startup when previously used state is missing. The message lists the remedies.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LostStateFault(String);

/// Checks that the operator has accepted the loss of every item in `lost`. `accepted_names` is the comma-separated
/// value of `--accept-lost`.
///
/// # Errors
/// If any loss is not accepted. The message names all such losses.
pub fn check_operator_accepted_losses(
    lost: &[LostPersistentState],
    accepted_names: Option<&str>,
) -> Result<(), LostStateFault> {
    let accepted_names = trim_quotes(accepted_names.unwrap_or_default()).split(',').map(str::trim);
    let accepted_names: BTreeSet<&str> = accepted_names.filter(|name| !name.is_empty()).collect();
    let lost_names: BTreeSet<&str> = lost.iter().map(|state| state.name).collect();
    if !lost_names.is_subset(&accepted_names) {
        let unaccepted_losses = || lost.iter().filter(|state| !accepted_names.contains(state.name));
        let missing = Vec::from_iter(unaccepted_losses().map(|state| state.description.as_str())).join("; ");
        let consequences =
            Vec::from_iter(BTreeSet::from_iter(unaccepted_losses().map(|state| state.consequence))).join(". ");
        let names = Vec::from_iter(lost_names).join(",");
        return Err(LostStateFault(format!(
            "state that was in use before is missing: {missing}. Check the path and that the volume is mounted, or restore it \
             from a backup. To continue without it, run once with `--accept-lost {names}`. {consequences}"
        )));
    }
    for LostPersistentState { description, consequence, .. } in lost {
        tracing::warn!("starting without {description}, as --accept-lost permits. {consequence}");
    }
    for name in accepted_names.difference(&lost_names) {
        tracing::warn!("--accept-lost {name} matches nothing that is missing. Remove it, or it may hide a later loss");
    }
    Ok(())
}

/// A text file that lists the keys and other state that have been used, one per line, so that their loss can be
/// detected. Several processes may share the file.
#[derive(Debug, Clone)]
pub struct StateInventory(PathBuf);

impl StateInventory {
    /// Returns a handle to the inventory file (the list of previously used state) in `directory`. Neither the directory
    /// nor the file need exist yet.
    #[must_use]
    pub fn in_directory(directory: &Path) -> Self {
        Self(directory.join(INVENTORY_FILE))
    }

    /// Returns the inventory file that tracks `path`, which is in the same directory, and the entry name for `path` in
    /// that file.
    #[must_use]
    pub fn for_path(path: &Path) -> (Self, String) {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        (Self(path.with_file_name(INVENTORY_FILE)), name)
    }

    /// Reads the entries of the inventory file. Returns an empty set if the file does not exist yet.
    ///
    /// # Errors
    /// If the file exists and cannot be read.
    pub fn entries(&self) -> io::Result<BTreeSet<String>> {
        match seams::files::read_text(&self.0) {
            Ok(text) => Ok(parse_entries(&text)),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(BTreeSet::new()),
            Err(error) => Err(self.add_path_to_error(&error)),
        }
    }

    /// Adds an entry to the inventory file. Call this only after the listed state is durable, so that a crash cannot be
    /// mistaken for a loss of that state.
    ///
    /// # Errors
    /// If the inventory file cannot be read or written.
    pub fn record(&self, entry: &str) -> io::Result<()> {
        self.update(|entries| entries.extend([entry.to_owned()]))
    }

    /// Adds a new entry like [`Self::record`], at a cost that does not depend on the number of entries.
    ///
    /// # Errors
    /// If the inventory file does not exist or cannot be written.
    pub fn append(&self, entry: &str) -> io::Result<()> {
        let mut file = std::fs::File::options().append(true).open(&self.0)?;
        // The first line break ends any entry that a crash has cut off.
        file.write_all(format!("\n{entry}\n").as_bytes()).and_then(|()| file.sync_data())
    }

    /// Applies `change` to the inventory's entries, atomically and durably. Skips the write if the entries are
    /// unchanged.
    ///
    /// # Errors
    /// If the file cannot be read or written.
    pub fn update(&self, change: impl Fn(&mut BTreeSet<String>)) -> io::Result<()> {
        let apply_change = |mut entries| {
            change(&mut entries);
            entries
        };
        let current = self.entries()?;
        if apply_change(current.clone()) == current {
            return Ok(());
        }
        let rewrite = |_: &[u8]| {
            let entries = apply_change(parse_entries(&seams::files::read_text(&self.0)?));
            Ok(entries.iter().fold(INVENTORY_HEADER.to_owned(), |text, entry| text + entry + "\n").into_bytes())
        };
        let create_result = self.0.parent().map_or(Ok(()), std::fs::create_dir_all);
        create_result
            .and_then(|()| seams::files::edit(&self.0, 0o644, rewrite))
            .map_err(|error| self.add_path_to_error(&error))
    }

    fn add_path_to_error(&self, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.0.display()))
    }
}

fn parse_entries(text: &str) -> BTreeSet<String> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with("# ")).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn every_loss_must_be_accepted_by_name() {
        let lost = ["keys", "tokens"].map(|name| LostPersistentState {
            name,
            description: format!("the {name}"),
            consequence: "",
        });
        for accepted in [None, Some(""), Some("keys"), Some("true")] {
            let refusal = check_operator_accepted_losses(&lost, accepted).unwrap_err().to_string();
            assert!(refusal.contains("the tokens") && refusal.contains("--accept-lost keys,tokens"), "{refusal}");
        }
        check_operator_accepted_losses(&lost, Some("tokens, keys")).unwrap();
        check_operator_accepted_losses(&[], None).unwrap();
    }

    #[test]
    fn concurrent_writers_keep_each_others_entries() {
        let directory = tempfile::tempdir().unwrap();
        let inventory = &StateInventory::in_directory(&directory.path().join("new"));
        std::thread::scope(|scope| {
            for number in 0..8 {
                scope.spawn(move || inventory.record(&format!("{number}.key")).unwrap());
            }
        });
        assert_eq!(inventory.entries().unwrap().len(), 8);
    }
}
