//! Runs queries without reading the disk or decoding under the state lock, so that readers do not delay commits.
//!
//! A query runs in rounds. Under the lock, it sees the overlays and the results of its earlier reads. If it needs anything else, it
//! records that read and ends the round with [`StateFault::Deferred`]. The recorded reads then run without the lock. The first round
//! that records no read gives the result, which therefore reflects a single head.
//!
//! Invariant: results are reused only until a flush begins or ends. In that time, the store changes only in rows that an overlay
//! replaces, or that have expired.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::HashMap;
use injected_bugs::{InjectedBug, is_injected};
use ledger::Sequence;
use seams::sync::Mutex;
use storage::{KvStore, Table};

use super::tables::View;
use super::{LedgerState, MemoryState, StateFault};

/// Queries need about five rounds. If commits keep changing what a query needs, it does its remaining reads under the lock after
/// this many rounds, so that it finishes.
const ROUNDS_MAX: usize = 64;

/// Identifies a read within one query.
#[derive(PartialEq, Eq, Hash)]
pub(super) enum ReadKey {
    Row(Table, Vec<u8>),
    Scan {
        table: Table,
        prefix: Vec<u8>,
        from: Vec<u8>,
        limit: usize,
    },
    Batch(u64),
    BatchAt(Sequence),
    Events(Sequence),
    /// A result that is derived from the rows with this key: the name of its kind, and the key.
    Derived(&'static str, Vec<u8>),
}

type ReadResult = Box<dyn Any + Send>;
type Read = Box<dyn FnOnce(&dyn KvStore) -> Result<ReadResult, StateFault> + Send>;

/// The reads of one query, or of several queries that share them.
#[derive(Default)]
pub(super) struct QueryReads {
    /// The memory's generation, and whether its flush had ended, when the results were read.
    version: Option<(Arc<()>, bool)>,
    results: HashMap<ReadKey, ReadResult>,
    pending: Vec<(ReadKey, Read)>,
    is_last_round: bool,
}

impl QueryReads {
    fn begin_round(&mut self, memory: &MemoryState, round: usize) {
        let is_stored = memory.flushed.as_ref().is_none_or(|flushed| flushed.is_stored);
        let before = self.version.replace((Arc::clone(&memory.generation), is_stored));
        let is_same = before.is_some_and(|(generation, was_stored)| {
            Arc::ptr_eq(&generation, &memory.generation) && was_stored == is_stored
        });
        if !is_same && !is_injected(InjectedBug::QueryIgnoresFlush) {
            self.results.clear();
        }
        self.is_last_round = round >= ROUNDS_MAX;
    }
}

/// The handle through which a view reads the store, either directly or by deferring the reads of a query.
#[derive(Clone, Copy)]
pub(super) struct StoreReader<'a> {
    kv: &'a dyn KvStore,
    /// The deferred reads of the running query. `None` while an entry is being applied, in which case reads go directly
    /// to the store.
    query: Option<&'a Mutex<QueryReads>>,
}

impl<'a> StoreReader<'a> {
    pub(super) const fn direct(kv: &'a dyn KvStore) -> Self {
        Self { kv, query: None }
    }

    /// Runs work that reads the disk or decodes. In a query, the first call with a key defers the work. The result is cloned under
    /// the lock, so a large result belongs in an [`Arc`].
    pub(super) fn load<T: Clone + Send + 'static>(
        self,
        key: ReadKey,
        read: impl FnOnce(&dyn KvStore) -> Result<T, StateFault> + Send + 'static,
    ) -> Result<T, StateFault> {
        let Some(mut reads) = self.query.map(Mutex::lock) else { return read(self.kv) };
        if let Some(result) = reads.results.get(&key) {
            return Ok(result.downcast_ref::<T>().expect("a key always has the same result type").clone());
        }
        if reads.is_last_round {
            return read(self.kv);
        }
        reads.pending.push((key, Box::new(|kv| read(kv).map(|result| -> ReadResult { Box::new(result) }))));
        Err(StateFault::Deferred)
    }

    pub(super) fn get(self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StateFault> {
        if self.query.is_none() {
            return Ok(self.kv.get(table, key)?);
        }
        let key = key.to_vec();
        self.load(ReadKey::Row(table, key.clone()), move |kv| Ok(kv.get(table, &key)?))
    }

    pub(super) fn get_many(self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StateFault> {
        if self.query.is_none() {
            return Ok(self.kv.get_many(table, keys)?);
        }
        read_all(keys.iter().map(|key| self.get(table, key)))
    }

    pub(super) fn scan(
        self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Arc<[(Bytes, Bytes)]>, StateFault> {
        let (prefix, from) = (prefix.to_vec(), from.to_vec());
        let key = ReadKey::Scan { table, prefix: prefix.clone(), from: from.clone(), limit };
        self.load(key, move |kv| Ok(kv.scan(table, &prefix, &from, limit)?.into()))
    }
}

/// Collects independent reads. It continues after a deferred read, so that one round records all of them.
pub(super) fn read_all<T>(reads: impl Iterator<Item = Result<T, StateFault>>) -> Result<Vec<T>, StateFault> {
    Vec::from_iter(reads).into_iter().collect()
}

impl LedgerState {
    /// Runs a query at one head. `round` may be called several times.
    pub(super) fn query<R>(&self, round: impl Fn(&View<'_>) -> Result<R, StateFault>) -> Result<R, StateFault> {
        self.query_with(&Mutex::default(), round)
    }

    /// As [`Self::query`], but reuses the reads of earlier queries.
    pub(super) fn query_with<R>(
        &self,
        reads: &Mutex<QueryReads>,
        round: impl Fn(&View<'_>) -> Result<R, StateFault>,
    ) -> Result<R, StateFault> {
        let mut rounds = 0;
        loop {
            rounds += 1;
            let memory = self.read();
            reads.lock().begin_round(&memory, rounds);
            let result = round(&View { store: StoreReader { kv: &*self.kv, query: Some(reads) }, memory: &memory });
            drop(memory);
            let mut reads = reads.lock();
            if reads.pending.is_empty() {
                return result;
            }
            for (key, read) in std::mem::take(&mut reads.pending) {
                match read(&*self.kv) {
                    Ok(result) => drop(reads.results.insert(key, result)),
                    // the rows may have been pruned since the round, which only a read under the lock can rule out
                    Err(StateFault::UnreadableRow(_)) => rounds = ROUNDS_MAX,
                    Err(fault) => return Err(fault),
                }
            }
        }
    }

    /// The view from which an entry's effects are computed. It reads the disk directly. No writer waits for the state lock
    /// meanwhile, so readers are not blocked.
    pub(super) fn apply_view<R>(&self, compute: impl FnOnce(View<'_>) -> R) -> R {
        let _computing = self.compute_lock.lock();
        compute(View { store: StoreReader::direct(&*self.kv), memory: &self.read() })
    }
}
