//! A log on a simulated disk. Only synced data survives a power cut.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use seams::sync::Mutex;
use storage::{LogBatch, LogEngine, LogMetrics, LogOp, MetaKey, StorageFault};
use tokio::sync::{mpsc, oneshot};

/// A simulated disk that holds the synced log data, which survives a crash.
#[derive(Debug, Clone, Default)]
pub struct LogDisk(Arc<Mutex<MemoryLogContent>>);

#[derive(Debug, Default)]
struct MemoryLogContent {
    entries: BTreeMap<u64, Bytes>,
    meta: BTreeMap<MetaKey, Bytes>,
    should_fail_syncs: bool,
}

impl LogDisk {
    /// Makes every further sync fail.
    pub fn fail_syncs(&self) {
        self.0.lock().should_fail_syncs = true;
    }

    pub fn size_bytes(&self) -> usize {
        self.0.lock().entries.values().map(Bytes::len).sum()
    }
}

impl MemoryLogContent {
    fn write(&mut self, batch: LogBatch) -> Result<(), StorageFault> {
        if self.should_fail_syncs {
            let source = Arc::new(std::io::Error::other("broken"));
            return Err(StorageFault::Io { location: PathBuf::from("toy"), action: "syncing", source });
        }
        for op in batch.ops() {
            match op.clone() {
                LogOp::Put { index, record } => {
                    let last = self.entries.keys().next_back();
                    assert!(last.is_none_or(|last| last + 1 == index), "{index} does not follow {last:?}");
                    self.entries.insert(index, record);
                }
                LogOp::TruncateFrom(index) => drop(self.entries.split_off(&index)),
                LogOp::PurgeThrough(index) => self.entries = self.entries.split_off(&(index + 1)),
                LogOp::PutMeta { key, value } => drop(self.meta.insert(key, value)),
            }
        }
        Ok(())
    }
}

/// An in-memory log engine backed by a [`LogDisk`]. Each restart of a node opens a new instance.
#[derive(Debug)]
pub struct MemoryLog {
    disk: LogDisk,
    queue: mpsc::UnboundedSender<(LogBatch, oneshot::Sender<Result<(), StorageFault>>)>,
}

impl MemoryLog {
    /// Opens the log on `disk`. Each sync takes `sync_duration`.
    pub fn open(disk: &LogDisk, sync_duration: Duration) -> Arc<Self> {
        let (queue, mut batches) = mpsc::unbounded_channel::<(LogBatch, oneshot::Sender<_>)>();
        let writer_disk = disk.clone();
        drop(seams::tasks::spawn(async move {
            while let Some(first) = batches.recv().await {
                let mut group = vec![first];
                while let Ok(next) = batches.try_recv() {
                    group.push(next);
                }
                tokio::time::sleep(sync_duration).await;
                for (batch, done) in group {
                    let written = writer_disk.0.lock().write(batch);
                    drop(done.send(written));
                }
            }
        }));
        Arc::new(MemoryLog { disk: disk.clone(), queue })
    }
}

impl LogEngine for MemoryLog {
    fn append(&self, batch: LogBatch) -> BoxFuture<'static, Result<(), StorageFault>> {
        let (done, synced) = oneshot::channel();
        drop(self.queue.send((batch, done)));
        async move { synced.await.expect("the log lives as long as its node") }.boxed()
    }

    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<(u64, Bytes)>, StorageFault> {
        let content = self.disk.0.lock();
        let mut found = Vec::new();
        let mut bytes = 0;
        for (index, record) in content.entries.range(range) {
            bytes += record.len();
            found.push((*index, record.clone()));
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(found)
    }

    fn index_bounds(&self) -> Result<Option<(u64, u64)>, StorageFault> {
        let content = self.disk.0.lock();
        Ok(content.entries.keys().next().copied().zip(content.entries.keys().next_back().copied()))
    }

    fn meta(&self, key: MetaKey) -> Result<Option<Bytes>, StorageFault> {
        Ok(self.disk.0.lock().meta.get(&key).cloned())
    }

    fn bytes_on_disk(&self) -> Result<u64, StorageFault> {
        Ok(u64::try_from(self.disk.size_bytes()).unwrap())
    }

    fn scrub_items(&self) -> Vec<storage::ScrubItem> {
        Vec::new()
    }

    fn metrics(&self) -> LogMetrics {
        LogMetrics::default()
    }
}
