//! Coalesces concurrent reads, so that callers that need fresh data at about the same time share one ledger request.

use std::sync::Arc;

use seams::sync::Mutex;
use tokio::sync::OnceCell;

/// Allows one request in flight at a time. Callers that arrive during a request share the next request.
#[derive(Debug)]
pub(crate) struct CoalescedRead<T> {
    request_lock: tokio::sync::Mutex<()>,
    next_response: Mutex<Arc<OnceCell<T>>>,
}

impl<T> Default for CoalescedRead<T> {
    fn default() -> Self {
        Self { request_lock: tokio::sync::Mutex::default(), next_response: Mutex::default() }
    }
}

impl<T: Clone> CoalescedRead<T> {
    /// Returns the response to a request that was sent after this call began.
    pub(crate) async fn fetch(&self, request: impl Future<Output = T>) -> T {
        let next_response = || self.next_response.lock();
        let response = Arc::clone(&next_response());
        let send = || async {
            let _guard = self.request_lock.lock().await;
            *next_response() = Arc::default();
            request.await
        };
        response.get_or_init(send).await.clone()
    }
}
