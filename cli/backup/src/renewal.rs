//! The background task that renews a writer's lease on the repository or a reader's pin on a snapshot.

use tokio::task::JoinHandle;

/// A handle that aborts the renewal task when dropped.
#[derive(Debug)]
pub(crate) struct RenewalTask(JoinHandle<()>);

impl RenewalTask {
    pub(crate) fn spawn(renewal_loop: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(renewal_loop))
    }
}

impl Drop for RenewalTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}
