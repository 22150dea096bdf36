//! The task that keeps a claim or a pin alive.

use tokio::task::JoinHandle;

/// A task that ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Renewal(JoinHandle<()>);

impl Renewal {
    pub(crate) fn spawn(renewing: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(renewing))
    }
}

impl Drop for Renewal {
    fn drop(&mut self) {
        self.0.abort();
    }
}
