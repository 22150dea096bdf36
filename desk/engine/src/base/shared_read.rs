//! Coalesces concurrent reads, so that callers that need fresh data at about the same time share one ledger request.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::OnceCell;

/// Allows one request in flight at a time. Callers that arrive during a request share the next request.
#[derive(Debug)]
pub(crate) struct SharedRead<T> {
    turn: tokio::sync::Mutex<()>,
    next: Mutex<Arc<OnceCell<T>>>,
}

impl<T> Default for SharedRead<T> {
    fn default() -> Self {
        Self { turn: tokio::sync::Mutex::default(), next: Mutex::default() }
    }
}

impl<T: Clone> SharedRead<T> {
    /// Returns the response to a request that was sent after this call began.
    pub(crate) async fn answer(&self, question: impl Future<Output = T>) -> T {
        let next = || self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let answer = Arc::clone(&next());
        let send = || async {
            let _turn = self.turn.lock().await;
            *next() = Arc::default();
            question.await
        };
        answer.get_or_init(send).await.clone()
    }
}
