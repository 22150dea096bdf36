//! A Bloom filter over all ids in the `Transactions` table. Checking that a reference, a set of terms or a transaction
//! is new then takes one in-memory probe, however many files the table has.
//!
//! Ids are hashes. Their leading bits select a shard, and each shard is built from its own key range of the table. Each
//! flush builds a few shards that are either too full or could not be loaded from the [`journal`] at startup.
//! Rebuilding a shard also drops its pruned ids.
//!
//! Invariant: a built shard contains every stored id in its range, and an unbuilt shard reports "maybe" for every id.
//! The filter therefore never changes a query result, and may differ between replicas.

mod journal;

use std::fmt;
use std::sync::RwLockReadGuard;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};
use seams::sync::{Mutex, RwLock};
use storage::{KvStore, Table};

use self::journal::Journal;
use super::StateFault;

type TransactionRowKey = [u8; 32];

const SHARD_INDEX_BITS: u32 = 10;
const SHARD_COUNT: u16 = 1 << SHARD_INDEX_BITS;
/// The number of ids per 64-bit word in a newly built Bloom filter shard. The shard is rebuilt when it holds four times
/// as many ids, by which time its false positive rate has risen from 0.1% to 3%.
const INITIAL_IDS_PER_BITMAP_WORD: usize = 2;
const GROWTH_FACTOR: usize = 4;
/// The minimum capacity of the first Bloom filter shard, in ids. Later shards have larger minimums, up to
/// [`GROWTH_FACTOR`] times this value, so that the shards do not all fill up and need rebuilding at once.
const SHARD_IDS_MIN: usize = 64;
/// The number of bits of an id that select a 64-bit word within its Bloom filter shard.
const WORD_INDEX_BITS: u32 = 24;
/// The default memory limit of the Bloom filter of stored ids, in bytes.
pub const FILTER_BYTES_DEFAULT: usize = 256 << 20;
/// The number of rows that each flush may read to build Bloom filter shards. In addition, the flush may read two rows
/// for each row that it wrote.
const REBUILD_ROWS_PER_FLUSH: usize = 1 << 16;
/// The factor by which missing Bloom filter shards are built faster than overfull shards are rebuilt. Missing shards
/// are more urgent, because each lookup in them has to search all table files.
const MISSING_SHARD_BUILD_RATE_FACTOR: usize = 4;
/// Number of rows read per store scan.
const ROWS_PER_SCAN: usize = 4_096;

pub(super) struct KeyBloomFilter {
    shards: Vec<RwLock<Option<Shard>>>,
    journal: Mutex<Journal>,
}

/// One shard of the Bloom filter. Each id sets five bits within one word.
struct Shard {
    bitmap_words: Vec<AtomicU64>,
    /// Number of ids that may still be added before the shard is rebuilt.
    inserts_until_rebuild: AtomicUsize,
    /// Whether this shard has been saved to the filter's on-disk journal.
    is_saved: AtomicBool,
}

impl KeyBloomFilter {
    /// Opens the filter of a store, loading the shards that are saved in its journal.
    pub(super) fn open(kv: &dyn KvStore) -> Result<Self, StateFault> {
        let (journal, mut shards) = Journal::open(kv)?;
        if kv.scan(Table::Transactions, &[], &[], 1)?.is_empty() || is_injected(InjectedBug::KeyFilterStartsEmpty) {
            shards = (0..SHARD_COUNT).map(|number| Some(Shard::build(number, &[], usize::MAX))).collect();
        }
        Ok(Self { shards: shards.into_iter().map(RwLock::new).collect(), journal: Mutex::new(journal) })
    }

    /// Returns whether the store may have a row with this id. False positives are possible, but false negatives are
    /// not.
    pub(super) fn may_contain(&self, id: &TransactionRowKey) -> bool {
        let id = Fingerprint::from_id(id);
        self.read_lock_shard(id.shard_number()).as_ref().is_none_or(|shard| {
            let (word, bits) = shard.word_and_mask(id);
            word.load(Ordering::Relaxed) & bits == bits
        })
    }

    /// Adds ids to the filter, which must happen before their rows are written. Returns the ids' fingerprints, to be
    /// passed to [`Self::save`].
    pub(super) fn add<'a>(&self, ids: impl Iterator<Item = &'a TransactionRowKey>) -> Vec<Fingerprint> {
        let fingerprints: Vec<_> = ids.map(Fingerprint::from_id).collect();
        for id in &fingerprints {
            self.read_lock_shard(id.shard_number()).iter().for_each(|shard| shard.add(*id));
        }
        fingerprints
    }

    /// Appends the ids that a flush added to the filter's on-disk journal. Call this once the flushed rows are durable.
    pub(super) fn save(&self, kv: &dyn KvStore, added: Vec<Fingerprint>) {
        self.journal.lock().append(kv, self, added);
    }

    /// Returns the memory used by the shards, in bytes, and the percentage of shards that are built.
    pub(super) fn memory_bytes_and_percent_built(&self) -> (usize, usize) {
        let words: Vec<_> = (0..SHARD_COUNT)
            .filter_map(|number| Some(self.read_lock_shard(number).as_ref()?.bitmap_words.len()))
            .collect();
        (
            words.iter().sum::<usize>() * size_of::<u64>(),
            super::percent_of_total(words.len(), SHARD_COUNT.into()),
        )
    }

    /// Builds some of the shards that are missing or too full. Nothing may be written to the store or added to the
    /// filter meanwhile, so the work stops after the current shard once `is_flush_waiting` returns true.
    pub(super) fn build_missing_or_full_shards(
        &self,
        kv: &dyn KvStore,
        written_rows: usize,
        bytes_max: usize,
        is_flush_waiting: impl Fn() -> bool,
    ) -> Result<(), StateFault> {
        let words_max = (bytes_max / size_of::<u64>() / usize::from(SHARD_COUNT)).clamp(1, 1 << WORD_INDEX_BITS);
        let mut budget = 2 * written_rows + REBUILD_ROWS_PER_FLUSH;
        for number in 0..SHARD_COUNT {
            let spare_capacity = self.read_lock_shard(number).as_ref().map(|shard| {
                if shard.bitmap_words.len() > words_max {
                    0
                } else {
                    shard.inserts_until_rebuild.load(Ordering::Relaxed)
                }
            });
            if spare_capacity.unwrap_or(0) == 0 && budget > 0 {
                let (ids, rows) = scan_shard_fingerprints(kv, number)?;
                budget = budget.saturating_sub(if spare_capacity.is_none() {
                    rows / MISSING_SHARD_BUILD_RATE_FACTOR
                } else {
                    rows
                });
                let built = Some(Shard::build(number, &ids, words_max));
                *self.shards[usize::from(number)].write() = built;
                if is_flush_waiting() {
                    break;
                }
            }
        }
        Ok(())
    }

    fn read_lock_shard(&self, number: u16) -> RwLockReadGuard<'_, Option<Shard>> {
        self.shards[usize::from(number)].read()
    }
}

impl Shard {
    fn build(number: u16, ids: &[Fingerprint], words_max: usize) -> Self {
        let ids_min =
            SHARD_IDS_MIN + (GROWTH_FACTOR - 1) * SHARD_IDS_MIN * usize::from(number) / usize::from(SHARD_COUNT);
        let capacity = ids.len().max(ids_min);
        let words = capacity.div_ceil(INITIAL_IDS_PER_BITMAP_WORD).min(words_max);
        // Let the number of ids at least double before the next rebuild. A shard at the memory limit cannot grow, so
        // rebuilding it only drops pruned ids.
        let spare_capacity = (GROWTH_FACTOR * INITIAL_IDS_PER_BITMAP_WORD * words).max(2 * ids.len());
        let shard = Self {
            bitmap_words: (0..words).map(|_| AtomicU64::new(0)).collect(),
            inserts_until_rebuild: spare_capacity.into(),
            is_saved: false.into(),
        };
        ids.iter().for_each(|id| shard.add(*id));
        shard
    }

    /// Adds an id to the shard. A separate atomic load and store lose no bits, because the running flush is the only
    /// writer.
    fn add(&self, id: Fingerprint) {
        let (word, bits) = self.word_and_mask(id);
        word.store(word.load(Ordering::Relaxed) | bits, Ordering::Relaxed);
        self.inserts_until_rebuild
            .store(self.inserts_until_rebuild.load(Ordering::Relaxed).saturating_sub(1), Ordering::Relaxed);
    }

    fn word_and_mask(&self, Fingerprint(id): Fingerprint) -> (&AtomicU64, u64) {
        let bits = (0..5).fold(0, |set, index| set | 1 << (id >> (6 * index) & 63));
        let word = usize::try_from(id << SHARD_INDEX_BITS >> (u64::BITS - WORD_INDEX_BITS)).expect("24 bits fit");
        (&self.bitmap_words[(word * self.bitmap_words.len()) >> WORD_INDEX_BITS], bits)
    }
}

/// The first 64 bits of an id, used as its Bloom filter hash: 10 bits select the shard, 24 the word, and 30 the bits
/// within the word. A deliberate collision only causes a false positive. Changing this layout requires a new journal
/// version.
#[derive(Clone, Copy, BorshSerialize, BorshDeserialize)]
pub(super) struct Fingerprint(u64);

impl Fingerprint {
    const fn from_id(id: &TransactionRowKey) -> Self {
        Self(u64::from_be_bytes(*id.first_chunk().expect("an id has 32 bytes")))
    }

    fn shard_number(self) -> u16 {
        u16::try_from(self.0 >> (u64::BITS - SHARD_INDEX_BITS)).expect("10 bits fit")
    }
}

/// Returns the stored ids in a shard's key range, and the number of rows in that range. Keys that are not ids are
/// skipped.
fn scan_shard_fingerprints(kv: &dyn KvStore, shard_number: u16) -> Result<(Vec<Fingerprint>, usize), StateFault> {
    let first_key_prefix = shard_number << (u16::BITS - SHARD_INDEX_BITS);
    let mut ids = Vec::new();
    let ([prefix, _], [_, last]) =
        (first_key_prefix.to_be_bytes(), (first_key_prefix | u16::MAX >> SHARD_INDEX_BITS).to_be_bytes());
    // Start with a small page, because most shards are small and a large page would read rows of the following shards.
    let (mut from, mut page, mut read) = (first_key_prefix.to_be_bytes().to_vec(), 16, 0);
    loop {
        let rows = kv.scan(Table::Transactions, &[prefix], &from, page)?;
        let inside = rows.partition_point(|(key, _)| key.get(1).is_none_or(|second| *second <= last));
        let keys = rows[..inside].iter().filter_map(|(key, _)| <&TransactionRowKey>::try_from(key.as_ref()).ok());
        ids.extend(keys.map(Fingerprint::from_id));
        match rows.last().filter(|_| inside == page) {
            Some((key, _)) => from = [key.as_ref(), &[0]].concat(),
            None => return Ok((ids, read + inside)),
        }
        read += inside;
        page = (read / 2).clamp(page, ROWS_PER_SCAN);
    }
}

impl fmt::Debug for KeyBloomFilter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("KeyBloomFilter").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::ops::Range;

    use ledger::identifier::tagged_hash;
    use storage::{KvOptions, RocksKv, WriteOptions};

    use super::*;

    /// Generates ids that fall into four shards: the first, the last, and two adjacent ones.
    fn generate_ids(numbers: Range<u32>) -> Vec<TransactionRowKey> {
        let id = |number: u32| {
            let mut id = tagged_hash(b"ids of this test", &[&number.to_be_bytes()]);
            let [first, second] = [[0, 0], [0xff, 0xc0], [7, 0x40], [7, 0x80]][usize::from(id[31] % 4)];
            (id[0], id[1]) = (first, second | id[1] & 0x3f);
            id
        };
        numbers.map(id).collect()
    }

    fn flush(filter: &KeyBloomFilter, kv: &RocksKv, ids: &[TransactionRowKey]) {
        let added = filter.add(ids.iter());
        kv.write(WriteOptions::default(), &|rows| {
            for id in ids {
                rows.put(Table::Transactions, id, &[]);
                rows.put(Table::Meta, crate::tables::CORE_METADATA_KEY, id);
                rows.put(Table::Transactions, &[id.as_slice(), b"r"].concat(), &[]);
            }
        })
        .unwrap();
        filter.save(kv, added);
        filter.build_missing_or_full_shards(kv, ids.len(), FILTER_BYTES_DEFAULT, || false).unwrap();
    }

    fn count_matches(filter: &KeyBloomFilter, ids: &[TransactionRowKey]) -> usize {
        ids.iter().filter(|id| filter.may_contain(id)).count()
    }

    #[test]
    fn the_filter_has_no_false_negatives_and_few_false_positives_across_growth_and_restart() {
        let path = tempfile::tempdir().unwrap();
        let kv = RocksKv::open(path.path(), b"test", KvOptions::default()).unwrap();
        let (stored, absent) = (generate_ids(0..20_000), generate_ids(20_000..22_000));
        let filter = KeyBloomFilter::open(&kv).unwrap();
        assert_eq!(count_matches(&filter, &absent), 0);
        for end in (500..=stored.len()).step_by(500) {
            flush(&filter, &kv, &stored[end - 500..end]);
            assert_eq!(count_matches(&filter, &stored[..end]), end);
            assert!(count_matches(&filter, &absent) < 100, "{} of 2,000 at {end}", count_matches(&filter, &absent));
        }
        journal::FILE_NAMES.into_iter().for_each(|file| kv.remove_cache_file(file).unwrap());
        let restarted = KeyBloomFilter::open(&kv).unwrap();
        assert_eq!(count_matches(&restarted, &absent), absent.len(), "no shard is built yet");
        restarted.build_missing_or_full_shards(&kv, 0, FILTER_BYTES_DEFAULT, || true).unwrap();
        assert!(
            (1_400..1_600).contains(&count_matches(&restarted, &absent)),
            "a waiting flush stops it after one shard"
        );
        flush(&restarted, &kv, &[]);
        assert_eq!(count_matches(&restarted, &stored), stored.len());
        assert!(count_matches(&restarted, &absent) < 10);
    }

    #[test]
    fn a_restart_at_any_flush_loads_the_whole_filter_from_a_bounded_journal() {
        let path = tempfile::tempdir().unwrap();
        let kv = RocksKv::open(path.path(), b"test", KvOptions::default()).unwrap();
        let (stored, absent) = (generate_ids(0..120_000), generate_ids(120_000..122_000));
        let mut filter = KeyBloomFilter::open(&kv).unwrap();
        for (number, new) in stored.chunks(4_000).enumerate() {
            flush(&filter, &kv, new);
            let restarted = KeyBloomFilter::open(&kv).unwrap();
            assert_eq!(
                (restarted.memory_bytes_and_percent_built().1, count_matches(&restarted, new)),
                (100, new.len())
            );
            if number % 3 == 2 {
                flush(&filter, &kv, &[]);
                filter = KeyBloomFilter::open(&kv).unwrap();
            }
        }
        assert!(count_matches(&filter, &stored) == stored.len() && count_matches(&filter, &absent) < 100);
        let bytes = journal::FILE_NAMES.map(|file| kv.read_cache_file(file, 0, 1 << 30).unwrap().len());
        assert!(bytes[0] + bytes[1] < 4 * filter.memory_bytes_and_percent_built().0, "{bytes:?}");
        filter.build_missing_or_full_shards(&kv, stored.len(), 64 << 10, || false).unwrap();
        assert_eq!(
            (filter.memory_bytes_and_percent_built().0, count_matches(&filter, &stored)),
            (64 << 10, stored.len()),
            "a lower limit applies"
        );
    }

    #[test]
    fn a_corrupt_truncated_or_spliced_journal_causes_no_false_negatives() {
        let path = tempfile::tempdir().unwrap();
        let kv = RocksKv::open(path.path(), b"test", KvOptions::default()).unwrap();
        let (stored, filter, file) = (generate_ids(0..300), KeyBloomFilter::open(&kv).unwrap(), journal::FILE_NAMES[0]);
        let after_flush = |new| {
            flush(&filter, &kv, new);
            kv.read_cache_file(file, 0, 1 << 30).unwrap().to_vec()
        };
        let [first, second, complete] = [&stored[..100], &stored[100..200], &stored[200..]].map(after_flush);
        let flipped = |at: usize| {
            let mut bytes = complete.clone();
            bytes[at] ^= 0x40;
            bytes
        };
        let flips = [0, first.len(), second.len()]
            .into_iter()
            .flat_map(|start| [0, 7, 20, 50, 500].map(|at| flipped(start + at)));
        let spliced = [&first, &complete[second.len()..]].concat();
        for corrupt in flips.chain([second.clone(), complete[..second.len() + 100].to_vec(), spliced]) {
            journal::FILE_NAMES.into_iter().for_each(|file| kv.remove_cache_file(file).unwrap());
            kv.write_cache_file(file, 0, &corrupt).unwrap();
            let restarted = KeyBloomFilter::open(&kv).unwrap();
            assert!(
                count_matches(&restarted, &stored) == stored.len()
                    && restarted.memory_bytes_and_percent_built().1 < 100
            );
        }
    }
}
