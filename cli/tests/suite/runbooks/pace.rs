//! Throttles a background load while its test is only waiting, which leaves CPU time for other tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The number of requests sent at full speed after the test has seen progress, so that the test's next fault or command
/// happens under load.
const REQUESTS_PER_BURST: u32 = 20;
/// The pause before each request after a burst. The pause is well below an election timeout, so a request still arrives
/// during every outage.
const REQUEST_PAUSE: Duration = Duration::from_millis(150);

/// A throttle for a background load. It counts the requests that may still be sent without a pause, and clones share
/// the count.
#[derive(Clone, Default)]
pub(crate) struct LoadThrottle(Arc<AtomicU32>);

impl LoadThrottle {
    /// Waits until the next request is due.
    pub(crate) async fn tick(&self) {
        if self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_err() {
            tokio::time::sleep(REQUEST_PAUSE).await;
        }
    }

    /// Runs the load at full speed until `count` has grown by more than `increase`, and for one burst after that.
    pub(crate) async fn wait_for_progress(&self, increase: usize, count: impl Fn() -> usize) {
        let before = count();
        self.0.store(u32::MAX, Ordering::Relaxed);
        super::clients::eventually(|| async { (count() > before + increase).then_some(()) }).await;
        self.0.store(REQUESTS_PER_BURST, Ordering::Relaxed);
    }
}
