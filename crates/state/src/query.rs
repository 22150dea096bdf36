//! Runs queries without reading the disk or decoding under the state lock, so that readers do not delay commits.
//!
//! A query may take several attempts. Each attempt runs under the lock, and sees the in-memory overlays and the results
//! of earlier reads. If the attempt needs other data, it queues the read and fails with
//! [`StateFault::RetryAfterDiskRead`]. The queued reads then run without the lock. The first attempt that queues no
//! read produces the result, which therefore reflects a single head.
//!
//! Invariant: read results are reused only until a flush starts or finishes. Until then, the only stored rows that can
//! change are expired rows and rows that an overlay shadows.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::HashMap;
use injected_bugs::{InjectedBug, is_injected};
use ledger::Sequence;
use seams::sync::Mutex;
use storage::{KvStore, Table};

use super::tables::StateView;
use super::{LedgerState, MemoryState, StateFault};

/// The maximum number of attempts at a query. The last attempt reads the disk under the state lock, so that the query
/// finishes even if commits keep changing the rows that it needs. A typical query takes about five attempts.
const QUERY_ATTEMPTS_MAX: usize = 64;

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
    BatchAtPosition(Sequence),
    Events(Sequence),
    /// A value that is computed from stored rows. The fields are a label for the kind of value, and the key of the
    /// rows.
    DerivedValue(&'static str, Vec<u8>),
}

type ReadResult = Box<dyn Any + Send>;
type DeferredRead = Box<dyn FnOnce(&dyn KvStore) -> Result<ReadResult, StateFault> + Send>;

/// The pending store reads and cached read results of a query. Several queries may share them.
#[derive(Default)]
pub(super) struct QueryReads {
    /// The state version for which the cached reads are valid. It consists of a token for the in-memory changes, and
    /// whether the last flush had finished.
    cached_state_version: Option<(Arc<()>, bool)>,
    cached_results: HashMap<ReadKey, ReadResult>,
    pending_reads: Vec<(ReadKey, DeferredRead)>,
    is_last_attempt: bool,
}

impl QueryReads {
    fn begin_attempt(&mut self, memory: &MemoryState, attempt: usize) {
        let is_stored = memory.flushed_overlay.as_ref().is_none_or(|flushed| flushed.is_fully_written);
        let before = self.cached_state_version.replace((Arc::clone(&memory.overlay_version), is_stored));
        let is_same = before.is_some_and(|(overlay_version, was_stored)| {
            Arc::ptr_eq(&overlay_version, &memory.overlay_version) && was_stored == is_stored
        });
        if !is_same && !is_injected(InjectedBug::QueryIgnoresFlush) {
            self.cached_results.clear();
        }
        self.is_last_attempt = attempt >= QUERY_ATTEMPTS_MAX;
    }
}

/// The handle through which a view reads the store, either directly or by deferring the reads of a query.
#[derive(Clone, Copy)]
pub(super) struct StoreReader<'a> {
    kv: &'a dyn KvStore,
    /// The deferred reads of the running query. `None` while an entry is being applied, in which case reads go directly
    /// to the store.
    query_reads: Option<&'a Mutex<QueryReads>>,
}

impl<'a> StoreReader<'a> {
    pub(super) const fn direct(kv: &'a dyn KvStore) -> Self {
        Self { kv, query_reads: None }
    }

    /// Runs `read`, which may access the disk or decode rows. Within a query, the first call for a `key` queues `read`
    /// and returns [`StateFault::RetryAfterDiskRead`], and a retry returns the cached result. Results are cloned under
    /// the state lock, so wrap large results in an [`Arc`].
    pub(super) fn load<T: Clone + Send + 'static>(
        self,
        key: ReadKey,
        read: impl FnOnce(&dyn KvStore) -> Result<T, StateFault> + Send + 'static,
    ) -> Result<T, StateFault> {
        let Some(mut reads) = self.query_reads.map(Mutex::lock) else { return read(self.kv) };
        if let Some(result) = reads.cached_results.get(&key) {
            return Ok(result.downcast_ref::<T>().expect("a key always has the same result type").clone());
        }
        if reads.is_last_attempt {
            return read(self.kv);
        }
        reads.pending_reads.push((key, Box::new(|kv| read(kv).map(|result| -> ReadResult { Box::new(result) }))));
        Err(StateFault::RetryAfterDiskRead)
    }

    pub(super) fn get(self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StateFault> {
        if self.query_reads.is_none() {
            return Ok(self.kv.get(table, key)?);
        }
        let key = key.to_vec();
        self.load(ReadKey::Row(table, key.clone()), move |kv| Ok(kv.get(table, &key)?))
    }

    pub(super) fn get_many(self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StateFault> {
        if self.query_reads.is_none() {
            return Ok(self.kv.get_many(table, keys)?);
        }
        collect_without_short_circuit(keys.iter().map(|key| self.get(table, key)))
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

/// Collects the results of independent reads without stopping at the first error, so that a single attempt at a query
/// queues all the disk reads that it needs.
pub(super) fn collect_without_short_circuit<T>(
    reads: impl Iterator<Item = Result<T, StateFault>>,
) -> Result<Vec<T>, StateFault> {
    Vec::from_iter(reads).into_iter().collect()
}

impl LedgerState {
    /// Runs a query against a consistent view of the state. The closure is called again after each set of deferred disk
    /// reads.
    pub(super) fn query<R>(&self, attempt: impl Fn(&StateView<'_>) -> Result<R, StateFault>) -> Result<R, StateFault> {
        self.query_with_cached_reads(&Mutex::default(), attempt)
    }

    /// Runs a query like [`Self::query`], reusing the read results that earlier queries cached in `reads`.
    pub(super) fn query_with_cached_reads<R>(
        &self,
        reads: &Mutex<QueryReads>,
        attempt: impl Fn(&StateView<'_>) -> Result<R, StateFault>,
    ) -> Result<R, StateFault> {
        let mut attempt_count = 0;
        loop {
            attempt_count += 1;
            let memory = self.read_lock_memory_state();
            reads.lock().begin_attempt(&memory, attempt_count);
            let result =
                attempt(&StateView { store: StoreReader { kv: &*self.kv, query_reads: Some(reads) }, memory: &memory });
            drop(memory);
            let mut reads = reads.lock();
            if reads.pending_reads.is_empty() {
                return result;
            }
            for (key, read) in std::mem::take(&mut reads.pending_reads) {
                match read(&*self.kv) {
                    Ok(result) => drop(reads.cached_results.insert(key, result)),
                    // Retry with all reads under the state lock, because the row may have been pruned while the lock
                    // was released.
                    Err(StateFault::UnreadableRow(_)) => attempt_count = QUERY_ATTEMPTS_MAX,
                    Err(fault) => return Err(fault),
                }
            }
        }
    }

    /// Calls `compute` with a view that reads the disk directly instead of deferring reads. This is used to compute a
    /// log entry's effects. Meanwhile, writers queue on `effect_computation_lock` rather than on the state lock, so
    /// readers are not blocked.
    pub(super) fn with_direct_read_view<R>(&self, compute: impl FnOnce(StateView<'_>) -> R) -> R {
        let _computing = self.effect_computation_lock.lock();
        compute(StateView { store: StoreReader::direct(&*self.kv), memory: &self.read_lock_memory_state() })
    }
}
