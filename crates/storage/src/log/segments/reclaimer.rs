//! Removes segments in the background. A file system may need tens of milliseconds to remove one segment; removing a
//! dozen in a row on the writer thread would delay every append, on all replicas at the same time.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};

use super::SegmentLogInner;
use crate::directory;

/// A thread that removes segment files in the sequence in which they were queued. It stops at the first segment that it
/// cannot remove, because a log must have no gaps. Dropping the reclaimer waits for the queued removals.
#[derive(Debug)]
pub(super) struct SegmentReclaimer {
    queue: Option<Sender<PathBuf>>,
    thread: Option<JoinHandle<()>>,
}

impl SegmentReclaimer {
    pub(super) fn start(shared: Arc<SegmentLogInner>) -> io::Result<Self> {
        let (queue, segments) = mpsc::channel();
        let run = move || remove_queued_segments(&segments, &shared);
        let thread = thread::Builder::new().name("log-reclaimer".to_owned()).spawn(run)?;
        Ok(Self { queue: Some(queue), thread: Some(thread) })
    }

    /// Queues a segment file for removal. If the process crashes first, the next purge after the restart removes the
    /// file.
    pub(super) fn remove(&self, segment: PathBuf) {
        if let Some(queue) = &self.queue {
            // Ignore a failed send: the thread exits early only after a fault, which has already stopped the log.
            drop(queue.send(segment));
        }
    }
}

fn remove_queued_segments(segments: &Receiver<PathBuf>, shared: &SegmentLogInner) {
    for segment in segments {
        if shared.sticky_write_fault.record_failure(directory::remove(&segment)).is_err() {
            return;
        }
    }
}

impl Drop for SegmentReclaimer {
    fn drop(&mut self) {
        drop(self.queue.take());
        if let Some(thread) = self.thread.take() {
            // Ignore the result, because the panic hook has already reported any panic.
            drop(thread.join());
        }
    }
}
