//! Saves the Bloom filter of stored ids in two cache files, so that the filter survives a restart or a crash.
//!
//! Each flush appends one record with its new ids and a few whole shards, chosen round-robin. Once a file has every
//! shard, the other file is started afresh. The cost is therefore proportional to the ingest rate, and no flush writes
//! the whole filter.
//!
//! | Bytes | Content of a record |
//! |---|---|
//! | 4 | the length of the body, little-endian |
//! | 32 | the hash of the body, tagged with the format version |
//! | length | the body: a [`JournalRecord`] in Borsh |
//! | | zeros up to a multiple of 4 KiB |
//!
//! Invariant: a shard is loaded only if an unbroken chain of intact records leads from its own record to the tables'
//! current state.

use std::sync::atomic::{AtomicU64, Ordering};

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};
use ledger::identifier::{canonical_bytes, tagged_hash};
use storage::{KvStore, StorageFault, Table};

use super::{Fingerprint, KeyBloomFilter, SHARD_COUNT, Shard};
use crate::{retained_references, tables};

pub(super) const FILE_NAMES: [&str; 2] = ["history-0.filter", "history-1.filter"];
const FORMAT_TAG: &[u8; 16] = b"history filter 1";
/// The block size to which journal records are padded, as direct I/O requires.
const BLOCK_BYTES: usize = 4_096;
const HEADER_BYTES: usize = 36;
/// The number of bytes of filter shards that a journal record saves for each byte of new ids. A higher ratio causes
/// more disk writes, but shortens the replay at startup.
const SAVED_SHARD_BYTES_PER_NEW_ID_BYTE: usize = 2;
/// The soft size limit of a journal record, in 64-bit words (16 MiB). Unsaved Bloom filter shards that do not fit are
/// written in later records.
const BITMAP_WORDS_PER_RECORD_MAX: usize = 2 << 20;

/// A hash that identifies the tables' contents, used to chain journal records.
type TableContentsHash = [u8; 32];

#[derive(BorshSerialize, BorshDeserialize)]
struct JournalRecord {
    /// The sequence number of the journal file, incremented each time a file is started.
    file_number: u64,
    /// The number of the next shard to write to this journal file in round-robin order.
    next_shard_to_save: u16,
    tables_hash_before: TableContentsHash,
    tables_hash_after: TableContentsHash,
    added_fingerprints: Vec<Fingerprint>,
    /// Saved shards, as (shard number, spare capacity, words). The shards already contain `added_fingerprints`.
    shard_snapshots: Vec<(u16, usize, Vec<u64>)>,
}

/// The journal's write cursor: the file and offset of the next record.
#[derive(Default)]
pub(super) struct Journal {
    file_number: u64,
    next_shard_to_save: u16,
    write_offset: u64,
    tables_hash: TableContentsHash,
}

impl Journal {
    /// Opens the journal and rebuilds the Bloom filter's shards from its files. A shard is returned as `None` if it
    /// might be missing ids.
    pub(super) fn open(kv: &dyn KvStore) -> Result<(Self, Vec<Option<Shard>>), StorageFault> {
        let (mut journal, mut shards) = (Self::default(), Vec::from_iter((0..SHARD_COUNT).map(|_| None)));
        let mut file_numbers = FILE_NAMES.map(|file| read_record(kv, file, 0).map(|(first, _)| first.file_number));
        file_numbers.sort_unstable();
        for file_number in file_numbers.into_iter().flatten() {
            (journal.file_number, journal.write_offset) = (file_number, 0);
            while let Some((record, end)) = read_record(kv, journal.current_file_name(), journal.write_offset) {
                if record.tables_hash_before != journal.tables_hash {
                    shards.fill_with(|| None);
                }
                journal = Self {
                    file_number,
                    next_shard_to_save: record.next_shard_to_save,
                    write_offset: end,
                    tables_hash: record.tables_hash_after,
                };
                record.replay(&mut shards);
            }
        }
        let tables_hash = tables_hash(kv)?;
        if std::mem::replace(&mut journal.tables_hash, tables_hash) != tables_hash
            && !is_injected(InjectedBug::StaleFilterLoaded)
        {
            shards.fill_with(|| None);
        }
        Ok((journal, shards))
    }

    /// Appends a record with the ids that a flush added. A failed write is not fatal: it invalidates the earlier
    /// records, and later flushes save all shards again.
    pub(super) fn append(&mut self, kv: &dyn KvStore, filter: &KeyBloomFilter, ids: Vec<Fingerprint>) {
        if self.try_append(kv, filter, ids).is_err() {
            self.tables_hash = TableContentsHash::default();
            for number in 0..SHARD_COUNT {
                filter.read_lock_shard(number).iter().for_each(|shard| shard.is_saved.store(false, Ordering::Relaxed));
            }
        }
    }

    fn try_append(
        &mut self,
        kv: &dyn KvStore,
        filter: &KeyBloomFilter,
        ids: Vec<Fingerprint>,
    ) -> Result<(), StorageFault> {
        if self.next_shard_to_save >= SHARD_COUNT {
            (self.file_number, self.next_shard_to_save, self.write_offset) = (self.file_number + 1, 0, 0);
        }
        if self.write_offset == 0 {
            kv.remove_cache_file(self.current_file_name())?;
        }
        let shards = self.collect_shards_to_save(
            filter,
            SAVED_SHARD_BYTES_PER_NEW_ID_BYTE * (ids.len() + BLOCK_BYTES / size_of::<u64>()),
        );
        let record = JournalRecord {
            file_number: self.file_number,
            next_shard_to_save: self.next_shard_to_save,
            tables_hash_before: self.tables_hash,
            tables_hash_after: tables_hash(kv)?,
            added_fingerprints: ids,
            shard_snapshots: shards,
        };
        let body = canonical_bytes(&record);
        let length = u32::try_from(body.len()).unwrap_or_default();
        let padding = vec![0; padded_length(body.len()) - HEADER_BYTES - body.len()];
        let bytes = [&length.to_le_bytes()[..], &tagged_hash(FORMAT_TAG, &[&body]), &body, &padding].concat();
        kv.write_cache_file(self.current_file_name(), self.write_offset, &bytes)?;
        (self.write_offset, self.tables_hash) =
            (self.write_offset + u64::try_from(bytes.len()).expect("a length fits"), record.tables_hash_after);
        Ok(())
    }

    /// Returns copies of the Bloom filter shards to save in the next journal record. Shards are taken round-robin until
    /// they total `words_min` words. Shards that have not been saved yet are also included.
    fn collect_shards_to_save(&mut self, filter: &KeyBloomFilter, words_min: usize) -> Vec<(u16, usize, Vec<u64>)> {
        let (mut taken, mut round_robin_words, mut words) = (Vec::new(), 0, 0);
        for number in 0..SHARD_COUNT {
            let is_next = number == self.next_shard_to_save && round_robin_words < words_min;
            self.next_shard_to_save += u16::from(is_next);
            let Some(shard) = &*filter.read_lock_shard(number) else { continue };
            if is_next || (!shard.is_saved.load(Ordering::Relaxed) && words < BITMAP_WORDS_PER_RECORD_MAX) {
                round_robin_words += if is_next { shard.bitmap_words.len() } else { 0 };
                words += shard.bitmap_words.len();
                shard.is_saved.store(true, Ordering::Relaxed);
                let copy = shard.bitmap_words.iter().map(|word| word.load(Ordering::Relaxed)).collect();
                taken.push((number, shard.inserts_until_rebuild.load(Ordering::Relaxed), copy));
            }
        }
        taken
    }

    fn current_file_name(&self) -> &'static str {
        FILE_NAMES[usize::from(self.file_number % 2 == 1)]
    }
}

impl JournalRecord {
    fn replay(self, shards: &mut [Option<Shard>]) {
        for id in self.added_fingerprints {
            shards[usize::from(id.shard_number())].iter().for_each(|shard| shard.add(id));
        }
        for (number, spare_capacity, words) in self.shard_snapshots {
            let words = words.into_iter().map(AtomicU64::new).collect();
            shards[usize::from(number)] = Some(Shard {
                bitmap_words: words,
                inserts_until_rebuild: spare_capacity.into(),
                is_saved: true.into(),
            });
        }
    }
}

/// Returns a hash that changes whenever ids are added to the tables. It covers the ledger metadata row, which includes
/// the head, and the row of the first retained batch. In all releases, every write that adds ids changes one of these
/// rows.
fn tables_hash(kv: &dyn KvStore) -> Result<TableContentsHash, StorageFault> {
    let [core, pruned] =
        [tables::CORE_METADATA_KEY, retained_references::FIRST_RETAINED_BATCH_KEY].map(|key| kv.get(Table::Meta, key));
    Ok(tagged_hash(FORMAT_TAG, &[&core?.unwrap_or_default(), &pruned?.unwrap_or_default()]))
}

const fn padded_length(body_bytes: usize) -> usize {
    (HEADER_BYTES + body_bytes).next_multiple_of(BLOCK_BYTES)
}

/// The record at an offset, and the offset after it. `None` if the record is missing, unreadable or corrupt.
fn read_record(kv: &dyn KvStore, file: &str, offset: u64) -> Option<(JournalRecord, u64)> {
    let header = kv.read_cache_file(file, offset, HEADER_BYTES).ok()?;
    let (length, hash) = header.split_first_chunk()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
    let bytes = kv.read_cache_file(file, offset, HEADER_BYTES + length).ok()?;
    let body =
        bytes.get(HEADER_BYTES..HEADER_BYTES + length).filter(|body| tagged_hash(FORMAT_TAG, &[body]) == hash)?;
    let record = JournalRecord::try_from_slice(body).ok()?;
    let is_valid = record.shard_snapshots.iter().all(|(number, _, words)| *number < SHARD_COUNT && !words.is_empty());
    is_valid.then_some((record, offset + u64::try_from(padded_length(length)).ok()?))
}
