//! Asynchronous operations that Python starts, and a blocking wait for their results.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{AbortHandle, BoxFuture, abortable};
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use seams::sync::{Condvar, Mutex};

use crate::failure::{BindingResult, Failure};
use crate::runtime::{self, ProcessBound};

/// A closure that converts a finished call's result to a Python object. It runs on the Python thread that receives the
/// result.
pub(crate) type DeferredPythonResult = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// An asynchronous operation that does not run until Python starts it, either directly or from an asyncio event loop.
#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct Call {
    future: Mutex<Option<BoxFuture<'static, DeferredPythonResult>>>,
    abort: Option<ProcessBound<AbortHandle>>,
}

impl Call {
    /// Creates an operation that continues when its caller stops waiting.
    pub(crate) fn uncancellable<T>(future: impl Future<Output = BindingResult<T>> + Send + 'static) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let future = AssertUnwindSafe(future).catch_unwind().map(|result| -> DeferredPythonResult {
            let result = result.unwrap_or_else(|panic| Err(Failure::from_panic(&*panic)));
            Box::new(move |py| result?.into_py_any(py))
        });
        Self { future: Mutex::new(Some(future.boxed())), abort: None }
    }

    /// Creates an operation that is aborted when its caller stops waiting.
    pub(crate) fn cancellable<T>(future: impl Future<Output = BindingResult<T>> + Send + 'static) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let (future, abort) = abortable(future);
        let future = future.map(|result| result.unwrap_or_else(|aborted| Err(Failure::invalid(aborted))));
        Self { abort: Some(ProcessBound::new(abort)), ..Self::uncancellable(future) }
    }

    pub(crate) fn take_future(&self) -> BindingResult<BoxFuture<'static, DeferredPythonResult>> {
        self.future.lock().take().ok_or_else(|| Failure::invalid("the call has already been started"))
    }
}

#[pymethods]
impl Call {
    fn start(&self, py: Python<'_>) -> PyResult<Running> {
        let (future, slot) = (self.take_future()?, Arc::new(CompletionSlot::default()));
        let running = Running(ProcessBound::new(Arc::clone(&slot)));
        runtime::current_runtime(py)?.spawn(future.map(move |completion| {
            *slot.result.lock() = Some(completion);
            slot.result_ready.notify_one();
        }));
        Ok(running)
    }

    fn abandon(&self) {
        if let Some(Ok(abort)) = self.abort.as_ref().map(ProcessBound::get) {
            abort.abort();
        }
    }
}

#[derive(Default)]
struct CompletionSlot {
    result: Mutex<Option<DeferredPythonResult>>,
    result_ready: Condvar,
}

/// A handle to a running call, on which a Python thread can block until the result is ready.
#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct Running(ProcessBound<Arc<CompletionSlot>>);

#[pymethods]
impl Running {
    /// Waits without the GIL. Returns the result in a tuple, or `None` if the call has not finished.
    fn wait(&self, py: Python<'_>, timeout_ms: u64) -> PyResult<Option<(Py<PyAny>,)>> {
        let (slot, timeout) = (self.0.get()?, Duration::from_millis(timeout_ms));
        let completion = py
            .detach(|| slot.result_ready.wait_timeout_while(slot.result.lock(), timeout, |slot| slot.is_none()).take());
        completion.map(|completion| Ok((completion(py)?,))).transpose()
    }
}

/// Returns a call that panics, so that tests can check how panics are reported. Available only in debug builds.
#[cfg(debug_assertions)]
#[pyfunction]
pub(crate) fn panicking_call() -> Call {
    Call::uncancellable::<()>(async { panic!("injected by a test") })
}
