//! Reports applied bundles to the gateway tasks that wait for them.

use std::collections::HashMap;
use std::sync::Arc;

use ledger::BundleDigest;
use seams::sync::Mutex;
use state::AppliedEntry;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::state_machine::ApplyObserver;

/// The capacity of a bundle's result channel. A bundle can have several results, because each attempt with outdated
/// validator certificates is reported as skipped before the bundle is finally applied.
const RESULT_CHANNEL_CAPACITY: usize = 8;

/// A sequenced bundle that this replica has processed.
#[derive(Debug)]
pub(super) struct AppliedBundle {
    pub(super) entry: AppliedEntry,
    /// When this replica started applying the bundle.
    pub(super) started_at: Instant,
    /// When this replica finished applying the bundle.
    pub(super) finished_at: Instant,
}

/// The registry of this gateway's in-flight bundles. Identical concurrent submissions produce identical bundles, which
/// share one result.
#[derive(Debug, Default)]
pub struct BundleWaiters {
    senders_by_bundle: Mutex<HashMap<BundleDigest, Vec<mpsc::Sender<Arc<AppliedBundle>>>>>,
}

impl BundleWaiters {
    /// Registers a waiter for a bundle. The returned receiver gets a result each time this replica processes the
    /// bundle.
    pub(super) fn register(
        self: &Arc<Self>,
        bundle: BundleDigest,
    ) -> (BundleWaiterGuard, mpsc::Receiver<Arc<AppliedBundle>>) {
        let (sender, receiver) = mpsc::channel(RESULT_CHANNEL_CAPACITY);
        self.senders_by_bundle.lock().entry(bundle).or_default().push(sender.clone());
        (BundleWaiterGuard { waiters: Arc::clone(self), bundle, sender }, receiver)
    }
}

/// Ends the registration of a bundle when dropped.
#[derive(Debug)]
pub(super) struct BundleWaiterGuard {
    waiters: Arc<BundleWaiters>,
    bundle: BundleDigest,
    sender: mpsc::Sender<Arc<AppliedBundle>>,
}

impl Drop for BundleWaiterGuard {
    fn drop(&mut self) {
        let mut bundles = self.waiters.senders_by_bundle.lock();
        let senders = bundles.get_mut(&self.bundle).expect("a bundle is registered until its last guard is dropped");
        let previous_waiter_count = senders.len();
        senders.retain(|sender| !sender.same_channel(&self.sender));
        assert_eq!(senders.len() + 1, previous_waiter_count, "a guard ends its own registration and no other");
        if senders.is_empty() {
            bundles.remove(&self.bundle);
        }
    }
}

impl ApplyObserver for BundleWaiters {
    fn on_applied(&self, _index: u64, entry: &AppliedEntry, started_at: Instant) {
        let Some(bundle) = entry.bundle_digest else { return };
        let bundles = self.senders_by_bundle.lock();
        let Some(senders) = bundles.get(&bundle) else { return };
        let applied_bundle = Arc::new(AppliedBundle { entry: entry.clone(), started_at, finished_at: Instant::now() });
        for sender in senders {
            // Ignore a send error, because a full channel already contains the bundle's result.
            drop(sender.try_send(Arc::clone(&applied_bundle)));
        }
    }
}
