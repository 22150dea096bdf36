//! The binding of [`settle::Events`].
//!
//! A task reads ahead into a bounded buffer, from which Python takes events synchronously. Calls only wait for that buffer,
//! so cancelling one loses no event, even if the call had already completed.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use client::settle::{self, Cursor, Event};
use futures::FutureExt;
use pyo3::prelude::*;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::call::Call;
use crate::failure::{Failure, Fallible};
use crate::runtime::ProcessBound;
use crate::values::Settlement;

/// The reader refills the buffer when it is half empty, which makes the cost of waking threads negligible.
const BUFFERED_MAX: usize = 256;
/// How often the cursor of an idle stream is updated.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);

#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct Events(ProcessBound<Stream>);

struct Stream {
    buffer: watch::Sender<Buffer>,
    reader: AbortHandle,
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

#[derive(Default)]
struct Buffer {
    items: VecDeque<Fallible<Event>>,
    /// Never ahead of an event that Python has not taken.
    cursor: Option<Cursor>,
    /// False at the start and after an error, until Python waits for an event.
    is_wanted: bool,
    has_ended: bool,
}

async fn read_ahead(account: settle::Account, after: Option<Cursor>, buffer: watch::Sender<Buffer>) {
    let (mut events, mut changes) = (account.events(after), buffer.subscribe());
    while changes.wait_for(|buffer| buffer.is_wanted && buffer.items.len() < BUFFERED_MAX).await.is_ok() {
        let next = timeout(IDLE_INTERVAL, AssertUnwindSafe(events.next()).catch_unwind()).await;
        let item = match next {
            Ok(Ok(Ok(None))) => break,
            Ok(Ok(result)) => result.map_err(Failure::from).transpose(),
            Ok(Err(panic)) => Some(Err(Failure::from_panic(&*panic))),
            Err(_idle) => None,
        };
        buffer.send_if_modified(|buffer| {
            if buffer.has_ended {
                return false;
            }
            buffer.is_wanted = item.as_ref().is_none_or(Result::is_ok);
            buffer.items.extend(item);
            if buffer.items.is_empty() {
                buffer.cursor = events.cursor();
            }
            buffer.items.len() == 1
        });
    }
    buffer.send_modify(|buffer| buffer.has_ended = true);
}

impl Events {
    pub(crate) fn start(runtime: &Runtime, account: settle::Account, after: Option<Cursor>) -> Self {
        let buffer = watch::Sender::new(Buffer { cursor: after.clone(), ..Buffer::default() });
        let reader = runtime.spawn(read_ahead(account, after, buffer.clone())).abort_handle();
        Self(ProcessBound::new(Stream { buffer, reader }))
    }
}

#[pymethods]
impl Events {
    /// The call returns false if the timeout passed or the stream has ended.
    fn fill(&self, timeout_ms: Option<u64>) -> Fallible<Call> {
        let buffer = &self.0.get()?.buffer;
        buffer.send_modify(|buffer| buffer.is_wanted |= buffer.items.is_empty());
        let (mut changes, limit) = (buffer.subscribe(), timeout_ms.map_or(Duration::MAX, Duration::from_millis));
        Ok(Call::read(async move {
            // if another consumer takes an error, this one has to restart the reader
            let ready = changes.wait_for(|buffer| buffer.has_ended || !buffer.items.is_empty() || !buffer.is_wanted);
            let ready = timeout(limit, ready).await;
            Ok(matches!(ready, Ok(Ok(buffer)) if !buffer.has_ended || !buffer.items.is_empty()))
        }))
    }

    fn pop(&self) -> Fallible<Option<(Settlement, String)>> {
        let mut item = None;
        self.0.get()?.buffer.send_if_modified(|buffer| {
            item = buffer.items.pop_front();
            if let Some(Ok(event)) = &item {
                buffer.cursor = Some(event.cursor().clone());
            }
            buffer.items.len() == BUFFERED_MAX / 2
        });
        Ok(item.transpose()?.map(|event| (Settlement(event.settlement().clone()), event.cursor().to_string())))
    }

    fn cursor(&self) -> Fallible<Option<String>> {
        Ok(self.0.get()?.buffer.borrow().cursor.as_ref().map(Cursor::to_string))
    }

    fn is_closed(&self) -> Fallible<bool> {
        let buffer = self.0.get()?.buffer.borrow();
        Ok(buffer.has_ended && buffer.items.is_empty())
    }

    fn close(&self) {
        let Ok(stream) = self.0.get() else { return };
        stream.reader.abort();
        stream.buffer.send_modify(|buffer| {
            buffer.items.clear();
            buffer.has_ended = true;
        });
    }
}
