//! The Tokio runtime, which starts on first use in each process.
//!
//! A forked child inherits the parent's memory but not its threads, so it starts its own runtime. The child therefore
//! cannot repeat the parent's nonces, because the random generators are local to the runtime threads.

use std::sync::mpsc;
use std::time::Duration;
use std::{mem, process, thread};

use pyo3::prelude::*;
use seams::sync::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::failure::{BindingResult, Failure};

/// The maximum number of worker threads. One interpreter cannot keep more threads busy, and a host often runs one
/// interpreter per core.
const WORKERS_MAX: usize = 4;
/// How long a fork waits for each worker to finish its current poll.
const FORK_WORKER_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum time that worker threads stay paused for a fork. This prevents a deadlock if another library's fork
/// handler waits for an SDK call.
const FORK_PAUSE_DURATION_MAX: Duration = Duration::from_secs(5);

/// The process's runtime. This mutex is locked only while the GIL is held.
static CURRENT_RUNTIME: Mutex<Option<ProcessRuntime>> = Mutex::new(None);

struct ProcessRuntime {
    process_id: u32,
    /// The Tokio runtime. It is leaked, because shutting it down would delay the interpreter's exit.
    runtime: &'static Runtime,
    /// The number of forks in progress. Several Python threads can fork concurrently.
    active_fork_count: usize,
    /// One sender for each paused worker. Dropping a sender resumes its worker.
    worker_resume_senders: Vec<mpsc::Sender<()>>,
}

pub(crate) fn current_runtime(_py: Python<'_>) -> PyResult<&'static Runtime> {
    let (mut current, process_id) = (CURRENT_RUNTIME.lock(), process::id());
    if let Some(state) = current.as_ref().filter(|current| current.process_id == process_id) {
        return Ok(state.runtime);
    }
    let workers = thread::available_parallelism().map_or(1, usize::from).min(WORKERS_MAX);
    let runtime = Builder::new_multi_thread().worker_threads(workers).thread_name("seriatim").enable_all().build()?;
    let runtime = &*Box::leak(Box::new(runtime));
    mem::forget(current.replace(ProcessRuntime {
        process_id,
        runtime,
        active_fork_count: 0,
        worker_resume_senders: Vec::new(),
    }));
    Ok(runtime)
}

/// Pauses the runtime's worker threads before a fork, so that the child process does not inherit a held lock.
#[pyfunction]
pub(crate) fn before_fork() {
    let mut current = CURRENT_RUNTIME.lock();
    let Some(state) = current.as_mut().filter(|current| current.process_id == process::id()) else { return };
    state.active_fork_count += 1;
    while state.worker_resume_senders.len() < state.runtime.metrics().num_workers() {
        let ((arrive, arrived), (resume, resumed)) = (mpsc::channel::<()>(), mpsc::channel());
        state.worker_resume_senders.push(resume);
        state.runtime.spawn(async move {
            drop(arrive);
            let _disconnected = resumed.recv_timeout(FORK_PAUSE_DURATION_MAX);
        });
        let _disconnected = arrived.recv_timeout(FORK_WORKER_WAIT_TIMEOUT);
    }
}

#[pyfunction]
pub(crate) fn after_fork_in_parent() {
    let mut current = CURRENT_RUNTIME.lock();
    let Some(state) = current.as_mut().filter(|current| current.process_id == process::id()) else { return };
    state.active_fork_count = state.active_fork_count.saturating_sub(1);
    if state.active_fork_count == 0 {
        state.worker_resume_senders.clear();
    }
}

/// A value that only the process that created it may use or drop. In a forked child, its destructor could wait for
/// threads that do not exist, or deregister the parent's sockets.
pub(crate) struct ProcessBound<T> {
    process_id: u32,
    /// The runtime to enter while dropping the value, because destructors may spawn tasks.
    runtime: Option<Handle>,
    value: Option<T>,
}

impl<T> ProcessBound<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { process_id: process::id(), runtime: Handle::try_current().ok(), value: Some(value) }
    }

    /// Binds another value to the same process and runtime.
    pub(crate) fn bind_to_same_process<U>(&self, value: U) -> ProcessBound<U> {
        ProcessBound { process_id: self.process_id, runtime: self.runtime.clone(), value: Some(value) }
    }

    pub(crate) fn get(&self) -> BindingResult<&T> {
        self.value.as_ref().filter(|_| self.process_id == process::id()).ok_or_else(|| {
            Failure::invalid("this connection was inherited through fork(): connect again in the child process")
        })
    }
}

impl<T> Drop for ProcessBound<T> {
    fn drop(&mut self) {
        if self.process_id == process::id() {
            let _context = self.runtime.as_ref().map(Handle::enter);
            drop(self.value.take());
        } else {
            mem::forget(self.value.take());
        }
    }
}
