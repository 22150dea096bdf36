//! The threads that serve a node's ports.
//!
//! Raft, the gateway and the outgoing connections share one thread, because a commit is a chain of short tasks that
//! would otherwise hop between threads. Incoming connections get the other threads, so that clients can use every core
//! and cannot delay heartbeats.

use std::time::Duration;
use std::{io, thread};

use tokio::runtime::{Builder, Handle, Runtime};

/// How long a stopping runtime waits for its blocking jobs, which a stalled disk can delay for ever.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The runtimes of a node's servers, which stop when dropped.
#[derive(Debug)]
pub(super) struct ServerThreads {
    runtimes: Vec<Runtime>,
    /// The runtimes among which gRPC connections are distributed. Each has one thread, because work stealing would wake
    /// idle threads for every message.
    pub(super) grpc: Vec<Handle>,
    pub(super) http: Handle,
}

impl ServerThreads {
    /// Starts `count` threads for each server. If `count` is zero, one thread serves HTTP, and gRPC shares the caller's
    /// runtime with Raft, which saves two thread switches in every replicated write.
    pub(super) fn start(count: usize) -> io::Result<Self> {
        let mut threads = Self { runtimes: Vec::new(), grpc: Vec::new(), http: Handle::current() };
        threads.http = threads.add_runtime("http", count.max(1))?;
        threads.grpc = (0..count).map(|_| threads.add_runtime("grpc", 1)).collect::<io::Result<_>>()?;
        if count == 0 {
            threads.grpc.push(Handle::current());
        }
        Ok(threads)
    }

    fn add_runtime(&mut self, name: &str, thread_count: usize) -> io::Result<Handle> {
        let runtime =
            Builder::new_multi_thread().worker_threads(thread_count).thread_name(name).enable_all().build()?;
        let handle = runtime.handle().clone();
        self.runtimes.push(runtime);
        Ok(handle)
    }
}

impl Drop for ServerThreads {
    fn drop(&mut self) {
        // Wait for the threads, because their tasks may hold the last handle of the database, and RocksDB aborts if it
        // closes while the process exits. Tokio allows this wait only outside an async context.
        thread::scope(|scope| {
            for runtime in self.runtimes.drain(..) {
                scope.spawn(|| runtime.shutdown_timeout(STOP_TIMEOUT));
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn dropping_the_threads_releases_what_their_tasks_hold() -> io::Result<()> {
        let threads = ServerThreads::start(2)?;
        let database = Arc::new(());
        for runtime in threads.grpc.iter().chain([&threads.http]) {
            let handle = Arc::clone(&database);
            runtime.spawn(async move {
                std::future::pending::<()>().await;
                drop(handle);
            });
        }
        drop(threads);
        assert_eq!(Arc::strong_count(&database), 1);
        Ok(())
    }
}
