//! The Python binding of [`settle::Events`].
//!
//! A background task prefetches events into a bounded buffer, from which Python takes them synchronously. Asynchronous
//! calls only wait for the buffer and never remove events, so cancelling a call cannot lose an event.

use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use client::settle::{self, Cursor, Event};
use futures::FutureExt;
use pyo3::prelude::*;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::call::Call;
use crate::failure::{BindingResult, Failure};
use crate::runtime::{self, ProcessBound};
use crate::values::{AmountFields, Settlement, amount_fields, parse_cursor};

/// The maximum number of buffered events. The reader refills the buffer when it is half empty, which makes the cost of
/// waking threads negligible.
const BUFFERED_EVENTS_MAX: usize = 256;
/// How often the cursor of an idle stream is updated.
const IDLE_CURSOR_UPDATE_INTERVAL: Duration = Duration::from_millis(250);

#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct Events(ProcessBound<PrefetchedStream>);

/// An event as a tuple for Python: the settlement, the cursor, the party, and the party's balance changes.
type EventFields = (Settlement, String, String, Vec<AmountFields>);

struct PrefetchedStream {
    buffer: watch::Sender<EventBuffer>,
    reader_task: AbortHandle,
}

impl Drop for PrefetchedStream {
    fn drop(&mut self) {
        self.reader_task.abort();
    }
}

#[derive(Default)]
struct EventBuffer {
    items: VecDeque<BindingResult<Event>>,
    /// The cursor from which to resume. It never passes an event that Python has not consumed.
    cursor: Option<Cursor>,
    /// Whether the reader task should fetch events. False initially and after an error, until Python waits for an
    /// event.
    should_fetch_events: bool,
    has_ended: bool,
    /// The final cursor, if the stream reached its end without being closed.
    end_cursor: Option<Cursor>,
}

async fn read_ahead(mut events: settle::Events, buffer: watch::Sender<EventBuffer>) {
    let mut changes = buffer.subscribe();
    while changes
        .wait_for(|buffer| buffer.should_fetch_events && buffer.items.len() < BUFFERED_EVENTS_MAX)
        .await
        .is_ok()
    {
        let next = timeout(IDLE_CURSOR_UPDATE_INTERVAL, AssertUnwindSafe(events.next()).catch_unwind()).await;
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
            buffer.should_fetch_events = item.as_ref().is_none_or(Result::is_ok);
            buffer.items.extend(item);
            if buffer.items.is_empty() {
                buffer.cursor = events.cursor();
            }
            buffer.items.len() == 1
        });
    }
    buffer.send_modify(|buffer| {
        if !std::mem::replace(&mut buffer.has_ended, true) {
            buffer.end_cursor = events.cursor();
        }
    });
}

impl Events {
    pub(crate) fn start(py: Python<'_>, events: settle::Events, until: Option<&str>) -> PyResult<Self> {
        let events = parse_cursor(until)?.into_iter().fold(events, settle::Events::until);
        let buffer = watch::Sender::new(EventBuffer { cursor: events.cursor(), ..EventBuffer::default() });
        let reader = runtime::current_runtime(py)?.spawn(read_ahead(events, buffer.clone())).abort_handle();
        Ok(Self(ProcessBound::new(PrefetchedStream { buffer, reader_task: reader })))
    }
}

#[pymethods]
impl Events {
    /// Waits for the buffer to receive an event. The call returns false if the timeout elapsed or the stream has ended.
    fn fill(&self, timeout_ms: Option<u64>) -> BindingResult<Call> {
        let buffer = &self.0.get()?.buffer;
        buffer.send_modify(|buffer| buffer.should_fetch_events |= buffer.items.is_empty());
        let (mut changes, limit) = (buffer.subscribe(), timeout_ms.map_or(Duration::MAX, Duration::from_millis));
        Ok(Call::cancellable(async move {
            // Also wake up if the prefetch task has paused, so that this consumer can restart it. The task pauses after
            // an error, which another consumer may have removed from the buffer.
            let ready =
                changes.wait_for(|buffer| buffer.has_ended || !buffer.items.is_empty() || !buffer.should_fetch_events);
            let ready = timeout(limit, ready).await;
            Ok(matches!(ready, Ok(Ok(buffer)) if !buffer.has_ended || !buffer.items.is_empty()))
        }))
    }

    fn pop(&self) -> BindingResult<Option<EventFields>> {
        let mut item = None;
        self.0.get()?.buffer.send_if_modified(|buffer| {
            item = buffer.items.pop_front();
            if let Some(Ok(event)) = &item {
                buffer.cursor = Some(event.cursor().clone());
            }
            buffer.items.len() == BUFFERED_EVENTS_MAX / 2
        });
        Ok(item.transpose()?.map(|event| {
            (
                Settlement(event.settlement().clone()),
                event.cursor().to_string(),
                event.party().to_string(),
                event.changes().iter().map(amount_fields).collect(),
            )
        }))
    }

    fn cursor(&self) -> BindingResult<Option<String>> {
        let buffer = self.0.get()?.buffer.borrow();
        Ok(buffer
            .end_cursor
            .as_ref()
            .filter(|_| buffer.items.is_empty())
            .or(buffer.cursor.as_ref())
            .map(Cursor::to_string))
    }

    fn is_closed(&self) -> BindingResult<bool> {
        let buffer = self.0.get()?.buffer.borrow();
        Ok(buffer.has_ended && buffer.items.is_empty())
    }

    fn close(&self) {
        let Ok(stream) = self.0.get() else { return };
        stream.reader_task.abort();
        stream.buffer.send_modify(|buffer| {
            buffer.end_cursor.take_if(|_| !buffer.items.is_empty());
            buffer.items.clear();
            buffer.has_ended = true;
        });
    }
}
