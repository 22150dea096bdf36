//! Decodes and checks upcoming log entries on worker threads, in parallel with their replication and with the
//! application of earlier entries.
//!
//! If no worker has started on an entry by the time it is applied, the applying thread prepares the entry itself
//! instead of waiting.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};

use bytes::Bytes;
use ledger::apply::DecodedBundle;
use seams::Compute;
use seams::stages::Stage;
use seams::sync::Mutex;
use state::{LedgerState, PreparedBundle};

use super::run_parallel_if_large;

/// The maximum number of entries that are prepared in advance, which also limits the number of workers.
pub(super) const LOOKAHEAD_ENTRIES_MAX: usize = 16;
/// The limit on the total encoded size of the entries that are prepared in advance. Decoded entries take up to twenty
/// times as much memory.
const LOOKAHEAD_BYTES_MAX: usize = 4 << 20;
/// The maximum number of applied bundles that wait for a worker to free them. The applying thread frees any further
/// bundles itself.
const BUNDLES_TO_FREE_MAX: usize = 4;

pub(super) struct Lookahead {
    state: Arc<LedgerState>,
    compute: Arc<dyn Compute>,
    /// Entries up to this size are prepared inline, which costs less than waking a worker.
    pub(super) inline_entry_bytes_max: usize,
    upcoming_entries: Mutex<BTreeMap<u64, Arc<UpcomingEntry>>>,
    /// Recently applied bundles. The next worker deallocates them, to save time on the applying thread.
    bundles_to_free: Mutex<Vec<DecodedBundle>>,
}

struct UpcomingEntry {
    bytes: Bytes,
    /// The result of preparing the entry. The lock is held while the preparation runs.
    preparation: Mutex<EntryPreparation>,
}

#[derive(Default)]
struct EntryPreparation {
    is_done: bool,
    result: Option<PreparedBundle>,
}

impl Lookahead {
    pub(super) fn new(state: Arc<LedgerState>, compute: Arc<dyn Compute>, inline_bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            state,
            compute,
            inline_entry_bytes_max: inline_bytes_max,
            upcoming_entries: Mutex::default(),
            bundles_to_free: Mutex::default(),
        })
    }

    /// Schedules a log entry for preparation on a worker thread. If the queue is full, entries with a higher index are
    /// evicted to make room.
    pub(super) fn schedule(self: &Arc<Self>, index: u64, bytes: &Bytes) {
        let mut upcoming = self.upcoming_entries.lock();
        if bytes.len() <= self.inline_entry_bytes_max || upcoming.contains_key(&index) {
            return;
        }
        while upcoming.len() >= LOOKAHEAD_ENTRIES_MAX
            || upcoming.values().map(|it| it.bytes.len()).sum::<usize>() >= LOOKAHEAD_BYTES_MAX
        {
            let Some(later) = upcoming.last_entry().filter(|last| *last.key() > index) else { return };
            later.remove();
        }
        let entry = Arc::new(UpcomingEntry { bytes: bytes.clone(), preparation: Mutex::default() });
        upcoming.insert(index, Arc::clone(&entry));
        drop(upcoming);
        let (lookahead, bundles_to_free) = (Arc::clone(self), std::mem::take(&mut *self.bundles_to_free.lock()));
        self.compute.speculate(Box::new(move || {
            Stage::Prepare.measure(|| {
                drop(bundles_to_free);
                drop(lookahead.prepare(&entry));
            });
        }));
    }

    /// Takes the prepared form of the next entry to apply. Returns `None` if the entry was not scheduled, or a new
    /// leader has replaced it.
    pub(super) fn take_prepared(&self, index: u64, bytes: &Bytes) -> Option<PreparedBundle> {
        let entry = {
            let mut upcoming = self.upcoming_entries.lock();
            upcoming.retain(|scheduled, _| *scheduled >= index);
            upcoming
                .remove(&index)
                .filter(|entry| std::ptr::eq(&raw const *entry.bytes, &raw const **bytes) || entry.bytes == *bytes)?
        };
        self.prepare(&entry).result.take()
    }

    pub(super) fn free_later(&self, applied: DecodedBundle) {
        let mut bundles_to_free = self.bundles_to_free.lock();
        if bundles_to_free.len() < BUNDLES_TO_FREE_MAX {
            bundles_to_free.push(applied);
        }
    }

    fn prepare<'a>(&self, entry: &'a UpcomingEntry) -> MutexGuard<'a, EntryPreparation> {
        let mut preparation = entry.preparation.lock();
        if !preparation.is_done {
            let prepare = || {
                run_parallel_if_large(&*self.compute, entry.bytes.len(), |threads| {
                    self.state.prepare_bundle(threads, &entry.bytes)
                })
            };
            *preparation = EntryPreparation { is_done: true, result: Stage::Prepare.measure(prepare) };
        }
        preparation
    }
}
