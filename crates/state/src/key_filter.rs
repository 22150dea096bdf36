//! One Bloom filter over all ids in the table `Transactions`, so that a new reference, new terms or a new transaction costs one
//! probe in memory, however many files the table has.
//!
//! Ids are hashes. Their first bits choose a shard, and each shard is built from its own range of the table. Flushes do that, a few
//! shards at a time: after a start, and whenever a shard has become too full, which also drops the ids that were pruned.
//!
//! Invariant: a shard that is built has every id of its range that the store has. One that is not built answers "maybe". So the filter
//! changes no answer, and may differ between replicas.

use std::fmt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard};

use flaws::{Flaw, is_planted};
use storage::{KvStore, Table};

use super::StateFault;

type Id = [u8; 32];

const SHARD_BITS: u32 = 10;
const SHARDS: u16 = 1 << SHARD_BITS;
/// A shard is built with 32 bits for each id, and again when it has four times as many ids. In that time, the share of absent ids
/// that it lets through rises from 0.1 % to 3 %.
const IDS_PER_WORD: usize = 2;
const GROWTH: usize = 4;
/// The smallest shard is made for this many ids, and the others for up to [`GROWTH`] times as many. They all fill at the same rate,
/// and would otherwise be due at the same time.
const IDS_MIN: usize = 64;
/// Words of a shard. All of them together take 256 MiB at most, which is enough for 250 million ids.
const WORDS_MAX: usize = 1 << 15;
/// Rows that a flush may read to build shards, besides twice as many as it has written.
const ROWS_PER_FLUSH: usize = 1 << 16;
/// Missing shards are built this many times faster, because each question to one goes to all files.
const MISSING_FASTER: usize = 4;
/// Rows read at a time.
const ROWS_PER_SCAN: usize = 4_096;

pub(super) struct KeyFilter {
    shards: Vec<RwLock<Option<Shard>>>,
}

/// Each id sets five bits of one word.
struct Shard {
    words: Vec<AtomicU64>,
    /// Ids that may be added before it is built again.
    room: AtomicUsize,
}

impl KeyFilter {
    /// The filter of a store. It knows nothing yet, unless the table is empty.
    pub(super) fn of(kv: &dyn KvStore) -> Result<Self, StateFault> {
        let is_empty = kv.scan(Table::Transactions, &[], &[], 1)?.is_empty() || is_planted(Flaw::KeyFilterStartsEmpty);
        let shard = |number| RwLock::new(is_empty.then(|| Shard::of(number, &[])));
        Ok(Self { shards: (0..SHARDS).map(shard).collect() })
    }

    /// False only if the store has no row with this id.
    pub(super) fn may_have(&self, id: &Id) -> bool {
        self.shard(shard_of(id)).as_ref().is_none_or(|shard| {
            let (word, bits) = shard.bits(Fingerprint::of(id));
            word.load(Ordering::Relaxed) & bits == bits
        })
    }

    /// Adds an id before its row is written.
    pub(super) fn add(&self, id: &Id) {
        if let Some(shard) = &*self.shard(shard_of(id)) {
            shard.add(Fingerprint::of(id));
            shard.room.store(shard.room.load(Ordering::Relaxed).saturating_sub(1), Ordering::Relaxed);
        }
    }

    /// Builds some of the shards that are missing or too full. Nothing may be written to the store or added meanwhile, so it
    /// stops after any shard at which the next flush `is_awaited`.
    pub(super) fn build_some(
        &self,
        kv: &dyn KvStore,
        written_rows: usize,
        is_awaited: impl Fn() -> bool,
    ) -> Result<(), StateFault> {
        let mut budget = 2 * written_rows + ROWS_PER_FLUSH;
        for number in 0..SHARDS {
            let room = self.shard(number).as_ref().map(|shard| shard.room.load(Ordering::Relaxed));
            if room.unwrap_or(0) == 0 && budget > 0 {
                let (ids, rows) = stored_ids(kv, number)?;
                budget = budget.saturating_sub(if room.is_none() { rows / MISSING_FASTER } else { rows });
                let built = Some(Shard::of(number, &ids));
                *self.shards[usize::from(number)].write().unwrap_or_else(PoisonError::into_inner) = built;
                if is_awaited() {
                    break;
                }
            }
        }
        Ok(())
    }

    fn shard(&self, number: u16) -> RwLockReadGuard<'_, Option<Shard>> {
        self.shards[usize::from(number)].read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Shard {
    fn of(number: u16, ids: &[Fingerprint]) -> Self {
        let ids_min = IDS_MIN + (GROWTH - 1) * IDS_MIN * usize::from(number) / usize::from(SHARDS);
        let made_for = ids.len().max(ids_min);
        let words = (0..made_for.div_ceil(IDS_PER_WORD).min(WORDS_MAX)).map(|_| AtomicU64::new(0)).collect();
        let shard = Self { words, room: AtomicUsize::new(GROWTH * made_for - ids.len()) };
        ids.iter().for_each(|id| shard.add(*id));
        shard
    }

    /// Only the running flush adds, so no bit is lost between the load and the store.
    fn add(&self, id: Fingerprint) {
        let (word, bits) = self.bits(id);
        word.store(word.load(Ordering::Relaxed) | bits, Ordering::Relaxed);
    }

    fn bits(&self, Fingerprint { word, bits }: Fingerprint) -> (&AtomicU64, u64) {
        let bits = (0..5).fold(0, |set, place| set | 1 << (bits >> (6 * place) & 63));
        (&self.words[(usize::from(word) * self.words.len()) >> u16::BITS], bits)
    }
}

/// The bits of an id that a shard uses. Whoever searches for ids that share them only makes the filter say "maybe".
#[derive(Clone, Copy)]
struct Fingerprint {
    word: u16,
    bits: u32,
}

impl Fingerprint {
    const fn of(id: &Id) -> Self {
        Self { word: u16::from_be_bytes([id[2], id[3]]), bits: u32::from_be_bytes([id[4], id[5], id[6], id[7]]) }
    }
}

const fn shard_of(id: &Id) -> u16 {
    u16::from_be_bytes([id[0], id[1]]) >> (u16::BITS - SHARD_BITS)
}

/// The ids of a shard, and the number of its rows. Those with other keys are passed over.
fn stored_ids(kv: &dyn KvStore, number: u16) -> Result<(Vec<Fingerprint>, usize), StateFault> {
    let first = number << (u16::BITS - SHARD_BITS);
    let mut ids = Vec::new();
    let ([prefix, _], [_, last]) = (first.to_be_bytes(), (first | u16::MAX >> SHARD_BITS).to_be_bytes());
    // most shards are small, and a page may reach into the next ones
    let (mut from, mut page, mut read) = (first.to_be_bytes().to_vec(), 16, 0);
    loop {
        let rows = kv.scan(Table::Transactions, &[prefix], &from, page)?;
        let inside = rows.partition_point(|(key, _)| key.get(1).is_none_or(|second| *second <= last));
        let keys = rows[..inside].iter().filter_map(|(key, _)| <&Id>::try_from(key.as_ref()).ok());
        ids.extend(keys.map(Fingerprint::of));
        match rows.last().filter(|_| inside == page) {
            Some((key, _)) => from = [key.as_ref(), &[0]].concat(),
            None => return Ok((ids, read + inside)),
        }
        read += inside;
        page = (read / 2).clamp(page, ROWS_PER_SCAN);
    }
}

impl fmt::Debug for KeyFilter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("KeyFilter").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::ops::Range;

    use ledger::identifier::tagged_hash;
    use storage::{KvOptions, RocksKv, WriteOptions};

    use super::*;

    /// Ids of the first shard, the last, and two neighbours.
    fn ids(numbers: Range<u32>) -> Vec<Id> {
        let id = |number: u32| {
            let mut id = tagged_hash(b"ids of this test", &[&number.to_be_bytes()]);
            let [first, second] = [[0, 0], [0xff, 0xc0], [7, 0x40], [7, 0x80]][usize::from(id[31] % 4)];
            (id[0], id[1]) = (first, second | id[1] & 0x3f);
            id
        };
        numbers.map(id).collect()
    }

    fn flush(filter: &KeyFilter, kv: &RocksKv, ids: &[Id]) {
        ids.iter().for_each(|id| filter.add(id));
        kv.write(WriteOptions::default(), &|rows| {
            for id in ids {
                rows.put(Table::Transactions, id, &[]);
                rows.put(Table::Transactions, &[id.as_slice(), b"r"].concat(), &[]);
            }
        })
        .unwrap();
        filter.build_some(kv, ids.len(), || false).unwrap();
    }

    fn passed(filter: &KeyFilter, ids: &[Id]) -> usize {
        ids.iter().filter(|id| filter.may_have(id)).count()
    }

    #[test]
    fn every_stored_id_passes_and_few_others_do_as_the_table_grows_and_after_a_restart() {
        let path = tempfile::tempdir().unwrap();
        let kv = RocksKv::open(path.path(), b"test", KvOptions::default()).unwrap();
        let (stored, absent) = (ids(0..20_000), ids(20_000..22_000));
        let filter = KeyFilter::of(&kv).unwrap();
        assert_eq!(passed(&filter, &absent), 0);
        for end in (500..=stored.len()).step_by(500) {
            flush(&filter, &kv, &stored[end - 500..end]);
            assert_eq!(passed(&filter, &stored[..end]), end);
            assert!(passed(&filter, &absent) < 100, "{} of 2,000 at {end}", passed(&filter, &absent));
        }
        let restarted = KeyFilter::of(&kv).unwrap();
        assert_eq!(passed(&restarted, &absent), absent.len(), "it knows nothing yet");
        restarted.build_some(&kv, 0, || true).unwrap();
        assert!((1_400..1_600).contains(&passed(&restarted, &absent)), "a waiting flush stops it after one shard");
        flush(&restarted, &kv, &[]);
        assert_eq!(passed(&restarted, &stored), stored.len());
        assert!(passed(&restarted, &absent) < 10);
    }
}
