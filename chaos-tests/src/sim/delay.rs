//! Delays the responses of simulated validators.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use seams::sync::Mutex;
use seams::{BoxFuture, CallError, Duplex, Method, Service};
use tokio::time::sleep;

use crate::sim::world::Simulation;

/// The range from which the delay of each response is drawn. Clones share the range.
#[derive(Debug, Clone)]
pub(super) struct ResponseDelay {
    world: Simulation,
    delay: Arc<Mutex<RangeInclusive<Duration>>>,
}

impl ResponseDelay {
    /// Creates a response delay that is initially zero.
    pub(super) fn new(world: &Simulation) -> Self {
        Self { world: world.clone(), delay: Arc::new(Mutex::new(Duration::ZERO..=Duration::ZERO)) }
    }

    /// Sets the range of delays. Returns false if the range is unchanged.
    pub(super) fn set(&self, delay: RangeInclusive<Duration>) -> bool {
        std::mem::replace(&mut *self.delay.lock(), delay.clone()) != delay
    }

    async fn wait(&self) {
        let delay = self.delay.lock().clone();
        if !delay.end().is_zero() {
            sleep(self.world.duration_between(&delay)).await;
        }
    }
}

/// A service that delays its responses.
#[derive(Clone)]
pub(super) struct DelayedService {
    pub(super) service: Arc<dyn Service>,
    pub(super) delay: ResponseDelay,
}

impl Service for DelayedService {
    fn handle(&self, method: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let delayed = self.clone();
        Box::pin(async move {
            delayed.delay.wait().await;
            delayed.service.handle(method, body).await
        })
    }

    fn accept(&self, method: Method, duplex: Duplex) {
        self.service.accept(method, duplex);
    }
}
