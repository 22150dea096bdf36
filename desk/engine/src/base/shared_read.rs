//! One question to the ledger for all who need a fresh answer at about the same time.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::OnceCell;

/// Lets one question at a time be under way. Those who come meanwhile share the next one.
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
    /// The answer to a question that is sent after this call began.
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
