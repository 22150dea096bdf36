//! Runs an account's writes with the same reference one at a time, in the order of their calls.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::BuildHasher;
use std::sync::Arc;

use foldhash::fast::FixedState;
use ledger::SettlementReference;
use seams::sync::Mutex;
use tokio::sync::oneshot;

/// The minimum number of recently used references that an account retains. The value covers all writes during a swap
/// offer's validity period at the peak write rate.
const RETAINED_REFERENCES_MIN: usize = 100_000;

#[derive(Clone, Default)]
pub(super) struct ReferenceQueues(Arc<Mutex<QueueState>>);

/// The write queues and recently used references of an account. References are stored as hashes, because a collision
/// only delays a write.
#[derive(Default)]
struct QueueState {
    /// The queue of waiting writes for each reference hash. An entry exists only while a write with that reference is
    /// in flight.
    queues_by_reference_hash: HashMap<u64, WaitingWrites, FixedState>,
    recent_reference_hashes: HashSet<u64, FixedState>,
    older_reference_hashes: HashSet<u64, FixedState>,
}

type WaitingWrites = VecDeque<oneshot::Sender<()>>;

/// A write's slot in the queue of its reference. Dropping the slot lets the next write start.
pub(super) struct QueueSlot {
    reference_queues: ReferenceQueues,
    reference_hash: u64,
    /// Whether a recent write of this account used the same reference.
    pub(super) is_reference_recently_used: bool,
    start_signal: Option<oneshot::Receiver<()>>,
}

impl ReferenceQueues {
    pub(super) fn join(&self, reference: &SettlementReference) -> QueueSlot {
        let reference_hash = FixedState::default().hash_one(reference);
        let QueueState {
            queues_by_reference_hash: queues,
            recent_reference_hashes: recent_references,
            older_reference_hashes: older_references,
        } = &mut *self.0.lock();
        if recent_references.len() >= RETAINED_REFERENCES_MIN {
            std::mem::swap(recent_references, older_references);
            recent_references.clear();
        }
        let is_recent_reference =
            !recent_references.insert(reference_hash) || older_references.contains(&reference_hash);
        let start_signal = match queues.entry(reference_hash) {
            Entry::Vacant(vacant) => {
                vacant.insert(VecDeque::new());
                None
            }
            Entry::Occupied(mut waiting) => {
                let (sender, start_signal) = oneshot::channel();
                waiting.get_mut().push_back(sender);
                Some(start_signal)
            }
        };
        QueueSlot {
            reference_queues: self.clone(),
            reference_hash,
            is_reference_recently_used: is_recent_reference,
            start_signal,
        }
    }
}

impl QueueSlot {
    pub(super) const fn must_wait(&self) -> bool {
        self.start_signal.is_some()
    }

    pub(super) async fn wait(&mut self) {
        if let Some(start_signal) = &mut self.start_signal {
            let _started = start_signal.await;
            self.start_signal = None;
        }
    }
}

impl Drop for QueueSlot {
    fn drop(&mut self) {
        let queues = &mut self.reference_queues.0.lock().queues_by_reference_hash;
        // hold the lock, so that the start signal cannot arrive between this check and dropping the receiver
        if self.start_signal.take().is_some_and(|mut start_signal| start_signal.try_recv().is_err()) {
            return;
        }
        if let Entry::Occupied(mut waiting) = queues.entry(self.reference_hash)
            && !std::iter::from_fn(|| waiting.get_mut().pop_front()).any(|next| next.send(()).is_ok())
        {
            waiting.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn cancelling_a_queued_write_does_not_affect_later_writes() {
        let reference_queues = ReferenceQueues::default();
        let [first, cancelled, never_polled, mut last, other] =
            ["A", "A", "A", "A", "B"].map(|text| reference_queues.join(&text.parse().expect("a letter")));
        assert!(!first.must_wait() && !other.must_wait());
        for earlier in [cancelled, first, never_polled] {
            assert_eq!(last.wait().now_or_never(), None);
            drop(earlier);
        }
        assert_eq!(last.wait().now_or_never(), Some(()));
        drop((last, other));
        assert!(reference_queues.0.lock().queues_by_reference_hash.is_empty());
    }
}
