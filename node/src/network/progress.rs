//! Timeouts that expire only when a transfer stops making progress.
//!
//! A sender cannot observe its own progress, because sockets and proxies buffer megabytes. While a stream or a large
//! call is open, the receiver therefore reports how many bytes have arrived. The reports also suppress HTTP/2 pings,
//! which would time out behind the data and close the connection. A peer on release 0.4.0 sends no reports, so calls to
//! it have fixed timeouts.
//!
//! The transport signals progress to the local reader of a stream with empty messages, which are never sent over the
//! network.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use injected_bugs::{InjectedBug, is_injected};
use proto::wire::ConnectionProgress;
use proto::wire::internal_client::InternalClient;
use seams::saturating;
use seams::sync::Mutex;
use seams::{CallError, Duplex};
use service::connections::Caller;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::shared_link_transfer_time;

/// The interval between progress reports. Several reports fit into the shortest timeout, and into the caller's ping
/// interval.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between the caller's keep-alive messages, which is shorter than the server's ping interval.
const CALLER_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// The minimum number of reported bytes that counts as progress. Fewer bytes may be only HTTP/2 control frames.
const PROGRESS_BYTES_MIN: u64 = 256;
/// The longest time that a link counts as active after a fast transfer, which is enough to cover a retransmission.
const LINK_ACTIVE_PERIOD_MAX: Duration = Duration::from_millis(1_600);

/// Tracks whether a node's outgoing connections are transferring data at a useful rate. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct LinkActivity(Arc<Mutex<Option<Instant>>>);

impl LinkActivity {
    /// Records that a connection has carried `bytes`, and marks the link as active for their transfer time at the
    /// slowest supported rate. Occasional small messages are therefore not mistaken for a transfer.
    pub fn record_transferred_bytes(&self, bytes: u64) {
        let (mut until, now) = (self.0.lock(), Instant::now());
        *until =
            Some((until.unwrap_or(now).max(now) + shared_link_transfer_time(bytes)).min(now + LINK_ACTIVE_PERIOD_MAX));
    }

    pub(crate) fn is_active(&self) -> bool {
        *self.0.lock() > Some(Instant::now())
    }
}

/// The time at which a transfer last made progress. Clones share the value.
#[derive(Debug, Clone, Default)]
pub struct TransferProgress(Arc<Mutex<Option<Instant>>>);

impl TransferProgress {
    /// Records that the transfer has just made progress.
    pub fn record_progress(&self) {
        if !is_injected(InjectedBug::TimeoutIgnoresProgress) {
            *self.0.lock() = Some(Instant::now());
        }
    }

    /// Waits for `call`, with a timeout that starts at `began` and restarts whenever the transfer makes progress.
    ///
    /// # Errors
    /// Returns [`CallError::Timeout`] if the transfer makes no progress for `time_limit`.
    pub async fn wait_with_idle_timeout<T>(
        &self,
        mut began: Instant,
        time_limit: Duration,
        call: impl Future<Output = T>,
    ) -> Result<T, CallError> {
        let mut call = pin!(call);
        loop {
            if let Ok(response) = timeout_at(began + time_limit, &mut call).await {
                return Ok(response);
            }
            began = self.last_progress_at().filter(|moved| *moved > began).ok_or(CallError::Timeout)?;
        }
    }

    fn last_progress_at(&self) -> Option<Instant> {
        *self.0.lock()
    }
}

/// Calls `on_progress` whenever the peer reports that it has received data. Start polling this future before sending
/// the data.
pub(super) async fn watch_progress_reports(
    channel: Channel,
    activity: LinkActivity,
    on_progress: impl Fn(),
) -> Infallible {
    // The connection owns the request stream, so use a drop guard to end that stream when this future is dropped.
    let (_drop_guard, dropped) = oneshot::channel::<()>();
    let requests = ticks(CALLER_KEEP_ALIVE_INTERVAL).map(|()| ConnectionProgress::default()).take_until(dropped);
    if let Ok(mut reports) = InternalClient::new(channel).progress(requests).await {
        while let Ok(Some(report)) = reports.get_mut().message().await {
            if report.bytes >= PROGRESS_BYTES_MIN {
                activity.record_transferred_bytes(report.bytes);
                on_progress();
            }
        }
    }
    std::future::pending().await
}

/// Returns a stream of progress reports, which ends when the caller closes its request stream.
pub(super) fn stream_progress_reports(
    caller: Caller,
    mut requests: Streaming<ConnectionProgress>,
) -> BoxStream<'static, Result<ConnectionProgress, Status>> {
    let requests_closed = async move { while let Ok(Some(_)) = requests.message().await {} };
    received_bytes_per_interval(caller)
        .map(|bytes| Ok(ConnectionProgress { bytes }))
        .take_until(requests_closed)
        .boxed()
}

/// Calls `on_progress` whenever data has arrived from a caller.
pub(super) async fn watch_received_data(caller: Option<Caller>, on_progress: impl Fn()) -> Infallible {
    let mut arrivals = pin!(stream::iter(caller).flat_map(received_bytes_per_interval));
    while let Some(bytes) = arrivals.next().await {
        if bytes >= PROGRESS_BYTES_MIN {
            on_progress();
        }
    }
    std::future::pending().await
}

/// Receives the next message from `stream`, skipping the empty messages that signal transfer progress.
pub(crate) async fn next_message(stream: &mut Duplex) -> Option<Result<Bytes, CallError>> {
    loop {
        let message = stream.incoming.recv().await?;
        if !message.as_ref().is_ok_and(Bytes::is_empty) {
            return Some(message);
        }
    }
}

/// Returns a stream that yields the number of bytes received from `caller` during each [`REPORT_INTERVAL`].
fn received_bytes_per_interval(caller: Caller) -> impl Stream<Item = u64> {
    let mut previous_total = caller.received_bytes();
    ticks(REPORT_INTERVAL).map(move |()| {
        let current_total = caller.received_bytes();
        saturating::to_u64(current_total.wrapping_sub(std::mem::replace(&mut previous_total, current_total)))
    })
}

fn ticks(interval: Duration) -> impl Stream<Item = ()> {
    stream::repeat(interval).then(sleep)
}
