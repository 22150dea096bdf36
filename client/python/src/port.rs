//! Runs SDK calls on behalf of one Python asyncio event loop, and delivers their results to it.
//!
//! Calls and results are batched, because waking a thread is the main cost of crossing between Python and Rust. The
//! event loop submits many calls as one task. Results collect in a queue, with at most one entry per call, and only the
//! first queued result wakes the event loop through a socket.

use std::io::{Read, Write};
use std::mem;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use pyo3::prelude::*;
use seams::sync::Mutex;

use crate::call::{Call, DeferredPythonResult};
use crate::runtime::{self, ProcessBound};

/// A finished call as a tuple for Python: the token that identifies the call, a success flag, and the result or
/// exception.
type FinishedCall = (u64, bool, Py<PyAny>);

#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct Port(ProcessBound<Arc<CompletionQueue>>);

/// The queue of completed calls. It owns both ends of the wake-up socket, so that a write cannot raise SIGPIPE after
/// the event loop has closed.
struct CompletionQueue {
    completed_calls: Mutex<Vec<(u64, DeferredPythonResult)>>,
    wakeup_reader: UnixStream,
    wakeup_writer: UnixStream,
}

impl CompletionQueue {
    fn push(&self, completions: Vec<(u64, DeferredPythonResult)>) {
        let mut completed_calls = self.completed_calls.lock();
        let was_empty = completed_calls.is_empty();
        completed_calls.extend(completions);
        drop(completed_calls);
        if was_empty {
            // Wake the event loop. Ignore a write error, because a full socket means that a wake-up is already pending.
            drop((&self.wakeup_writer).write(&[0]));
        }
    }
}

#[pymethods]
impl Port {
    #[new]
    fn new() -> PyResult<Self> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        Ok(Self(ProcessBound::new(Arc::new(CompletionQueue {
            completed_calls: Mutex::default(),
            wakeup_reader: reader,
            wakeup_writer: writer,
        }))))
    }

    fn fileno(&self) -> PyResult<RawFd> {
        Ok(self.0.get()?.wakeup_reader.as_raw_fd())
    }

    /// Starts a batch of calls. Each call is paired with a numeric token, which is returned with the call's result.
    fn submit(&self, py: Python<'_>, calls: Vec<(u64, Bound<'_, Call>)>) -> PyResult<()> {
        let (queue, running) = (Arc::clone(self.0.get()?), FuturesUnordered::new());
        let chunk = calls.len().max(1);
        for (token, call) in calls {
            running.push(call.get().take_future()?.map(move |completion| (token, completion)));
        }
        runtime::current_runtime(py)?.spawn(async move {
            let mut chunks = running.ready_chunks(chunk);
            while let Some(completions) = chunks.next().await {
                queue.push(completions);
            }
        });
        Ok(())
    }

    fn drain(&self, py: Python<'_>) -> PyResult<Vec<FinishedCall>> {
        let queue = self.0.get()?;
        // Drain the wake-up socket before emptying the queue. The opposite order could discard the wake-up for a later
        // result.
        drop((&queue.wakeup_reader).read(&mut [0; 64]));
        let completed = mem::take(&mut *queue.completed_calls.lock());
        let convert = |(token, completion): (u64, DeferredPythonResult)| match completion(py) {
            Ok(value) => (token, true, value),
            Err(error) => (token, false, error.into_value(py).into_any()),
        };
        Ok(completed.into_iter().map(convert).collect())
    }
}
