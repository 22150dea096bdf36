//! On-disk storage for the history records that the checker needs during a replay, such as sequenced transactions and
//! spent outputs. Each record (a `Fact`) is a row of a [`ScratchTable`].

use std::io;
use std::path::Path;
use std::sync::Arc;

use checker::archive::{Archive, Fact, FactKey, HistoryHorizon};
use foldhash::HashSet;
use injected_bugs::{InjectedBug, is_injected};
use ledger::identifier::{append_canonical_bytes, canonical_bytes};
use seams::sync::{Mutex, RwLock};
use storage::{RowExpiry, ScratchTable};

#[derive(Debug)]
struct DiskArchive {
    table: ScratchTable,
    history_horizon: Arc<Mutex<HistoryHorizon>>,
    /// A negative cache of the keys that a prefetch found to be absent from the table.
    known_absent_keys: Mutex<HashSet<FactKey>>,
    /// A lock that prevents rows from being added during a prefetch, which would make `known_absent_keys` stale.
    prefetch_lock: RwLock<()>,
}

/// Opens the checker's on-disk store of replay history under `parent`, starting from the copy in `saved` if given. Both
/// directories must be on the same file system. This function can be used as a [`checker::archive::OpenArchiveFn`].
///
/// # Errors
/// The saved archive is missing or corrupt.
pub fn open_archive(parent: &Path, saved: Option<&Path>) -> io::Result<Arc<dyn Archive>> {
    let horizon = Arc::<Mutex<HistoryHorizon>>::default();
    let shared_horizon = Arc::clone(&horizon);
    let expiry = RowExpiry::Predicate(Box::new(move |key, value| {
        let horizon = *shared_horizon.lock();
        decode_fact(key, value).is_ok_and(|fact| !horizon.includes(&fact))
    }));
    Ok(Arc::new(DiskArchive {
        table: ScratchTable::open(parent, saved, expiry)?,
        history_horizon: horizon,
        known_absent_keys: Mutex::default(),
        prefetch_lock: RwLock::default(),
    }))
}

/// Decodes a replay history record from a table row. The record's encoding is the row's key followed by its value.
fn decode_fact(key: &[u8], value: &[u8]) -> io::Result<Fact> {
    borsh::from_reader(&mut io::Read::chain(key, value))
}

impl Archive for DiskArchive {
    fn get(&self, key: &FactKey) -> io::Result<Option<Fact>> {
        if self.known_absent_keys.lock().contains(key) {
            return Ok(None);
        }
        let key = canonical_bytes(key);
        self.table.get(&key)?.map(|value| decode_fact(&key, &value)).transpose()
    }

    fn prefetch(&self, keys: &[FactKey]) {
        let Some(_unchanged) = self.prefetch_lock.try_read() else { return };
        let mut uncached_keys: Vec<FactKey> = {
            let absent_keys = self.known_absent_keys.lock();
            keys.iter().filter(|key| !absent_keys.contains(key)).copied().collect()
        };
        // Ignore read errors, because the replay repeats the read and reports the error in log order.
        uncached_keys.retain(|key| matches!(self.table.get(&canonical_bytes(key)), Ok(None)));
        self.known_absent_keys.lock().extend(uncached_keys);
    }

    fn add(&self, facts: &[Fact], horizon: HistoryHorizon) -> io::Result<()> {
        let _adding = self.prefetch_lock.write();
        if !is_injected(InjectedBug::StalePrefetchUsed) {
            self.known_absent_keys.lock().clear();
        }
        *self.history_horizon.lock() = horizon;
        let (mut bytes, mut spans) = (Vec::new(), Vec::with_capacity(facts.len()));
        for fact in facts {
            let start = bytes.len();
            append_canonical_bytes(&mut bytes, fact);
            spans.push((start..bytes.len(), borsh::object_length(&fact.key())?));
        }
        self.table.add(spans.into_iter().map(|(row, key_bytes)| bytes[row].split_at(key_bytes)).collect())
    }

    fn facts(&self) -> Box<dyn Iterator<Item = io::Result<Fact>> + '_> {
        Box::new(self.table.rows().map(|row| row.and_then(|(key, value)| decode_fact(&key, &value))))
    }

    fn save(&self, directory: &Path) -> io::Result<()> {
        self.table.save(directory)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_archives_of_dead_processes_are_removed() -> io::Result<()> {
        let parent = tempfile::tempdir()?;
        let fact = Fact::Root(ledger::Sequence::new(1), ledger::Hash::from_bytes([1; 32]), 1);
        let (first, second) = (open_archive(parent.path(), None)?, open_archive(parent.path(), None)?);
        first.add(&[fact], HistoryHorizon::default())?;
        first.save(&parent.path().join("seriatim-scratch-dead"))?;
        second.add(&[fact], HistoryHorizon::default())?;
        assert_eq!(fs::read_dir(parent.path())?.count(), 2);
        assert_eq!(first.get(&fact.key())?, Some(fact));
        drop((first, second));
        assert_eq!(fs::read_dir(parent.path())?.count(), 0);
        Ok(())
    }
}
