//! Memory limits and timeouts for incoming messages.
//!
//! A message has to be buffered before it can be checked. All incomplete messages of a process therefore share one
//! memory limit, and each must arrive within a timeout. The first bytes of each message are exempt, so that large
//! messages cannot starve small messages.

use std::error::Error;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::LengthLimitError;
use proto::{Problem, ProblemKind};
use seams::saturating;
use tokio::time::{Sleep, sleep};
use tonic::Status;

/// The maximum size of a client request, in bytes. It fits a full 4 MiB bundle of submissions in hexadecimal encoding.
pub const REQUEST_BYTES_MAX: usize = 9 * 1024 * 1024;
/// The total memory limit for all partially received messages, in bytes.
pub(crate) const INCOMPLETE_MESSAGES_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The bytes of each message that are exempt from the memory limit, enough for a few settlements.
const UNMETERED_BYTES_PER_MESSAGE: usize = 16 * 1024;
const _: () = assert!(
    REQUEST_BYTES_MAX > 2 * ledger::Limits::V1.bundle_bytes_max,
    "the largest group fits a request in hexadecimal"
);
const _: () = assert!(REQUEST_BYTES_MAX <= INCOMPLETE_MESSAGES_BYTES_MAX, "the largest request can be collected");
/// The timeout for receiving a whole message once it has begun. It allows for 9 MiB at 8 Mbit/s.
pub(crate) const MESSAGE_RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The retry delay returned to a client whose message is refused at the memory limit.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The size of a gRPC message prefix: a one-byte compression flag and a four-byte length.
const GRPC_PREFIX_BYTES: usize = 5;

/// Tracks the memory held by the incomplete messages of a process. Clones share the counter.
#[derive(Debug, Clone, Default)]
pub struct MessageLimits {
    buffered_bytes: Arc<AtomicUsize>,
}

impl MessageLimits {
    /// Wraps an HTTP body that contains a single message, to enforce the memory limit and the timeout.
    pub fn meter_single_message<B>(&self, body: B) -> MeteredBody<B> {
        self.meter(body, None)
    }

    /// Wraps an HTTP body that contains a stream of gRPC messages, to enforce the memory limit and the timeout for each
    /// message.
    pub fn meter_grpc_stream<B>(&self, body: B) -> MeteredBody<B> {
        self.meter(body, Some(FramingState::default()))
    }

    /// Returns the number of bytes of partially received messages that count towards the memory limit.
    pub fn buffered_bytes(&self) -> usize {
        self.buffered_bytes.load(Ordering::Acquire)
    }

    /// Counts a complete message towards the memory limit while it waits to be parsed.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<MemoryReservation, Problem> {
        self.charge(bytes).map(|()| MemoryReservation { limits: self.clone(), bytes })
    }

    fn charge(&self, bytes: usize) -> Result<(), Problem> {
        if self.buffered_bytes.fetch_add(bytes, Ordering::AcqRel) + bytes > INCOMPLETE_MESSAGES_BYTES_MAX {
            self.release(bytes);
            let message = "too many large requests are being received at once".to_owned();
            return Err(Problem { message, ..Problem::overloaded(RETRY_AFTER) });
        }
        Ok(())
    }

    fn release(&self, bytes: usize) {
        let held_bytes = self.buffered_bytes.fetch_sub(bytes, Ordering::AcqRel);
        assert!(held_bytes >= bytes, "a message releases only the bytes that it was charged");
    }

    fn meter<B>(&self, body: B, framing: Option<FramingState>) -> MeteredBody<B> {
        MeteredBody { body, framing, incomplete_bytes: 0, charged_bytes: 0, deadline: None, limits: self.clone() }
    }
}

/// Bytes that count towards the memory limit until this value is dropped.
#[derive(Debug)]
pub(crate) struct MemoryReservation {
    limits: MessageLimits,
    bytes: usize,
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.limits.release(self.bytes);
    }
}

/// The position in a stream of framed messages.
#[derive(Debug, Default)]
struct FramingState {
    partial_length_prefix: Vec<u8>,
    /// The number of bytes of the current message that have not arrived yet.
    missing_bytes: usize,
}

impl FramingState {
    /// Advances the framing state over `bytes`. Returns how many bytes of the last message have arrived, or 0 if that
    /// message is complete.
    fn advance(&mut self, mut incomplete_bytes: usize, mut bytes: &[u8]) -> usize {
        while !bytes.is_empty() {
            let needed_bytes = if self.missing_bytes > 0 {
                self.missing_bytes
            } else {
                GRPC_PREFIX_BYTES - self.partial_length_prefix.len()
            };
            let (consumed, rest) = bytes.split_at(needed_bytes.min(bytes.len()));
            bytes = rest;
            incomplete_bytes += consumed.len();
            if self.missing_bytes > 0 {
                self.missing_bytes -= consumed.len();
            } else {
                self.partial_length_prefix.extend_from_slice(consumed);
                if let [_, length @ ..] = self.partial_length_prefix.as_slice()
                    && let Ok(length) = <[u8; 4]>::try_from(length)
                {
                    self.missing_bytes = saturating::to_usize(u32::from_be_bytes(length));
                    self.partial_length_prefix.clear();
                }
            }
            if self.missing_bytes == 0 && self.partial_length_prefix.is_empty() {
                incomplete_bytes = 0;
            }
        }
        incomplete_bytes
    }
}

/// An HTTP body that enforces the memory limit and the timeout for incomplete messages.
#[derive(Debug)]
pub struct MeteredBody<B> {
    body: B,
    framing: Option<FramingState>,
    /// The bytes received so far for the current message.
    incomplete_bytes: usize,
    /// The part of `incomplete_bytes` that counts towards the shared memory limit.
    charged_bytes: usize,
    deadline: Option<Pin<Box<Sleep>>>,
    limits: MessageLimits,
}

impl<B> MeteredBody<B> {
    /// Charges received bytes to the shared memory limit, and fails if the limit is exceeded.
    fn charge_bytes(&mut self, bytes: &[u8]) -> Result<(), Status> {
        self.incomplete_bytes = match &mut self.framing {
            Some(framing) => framing.advance(self.incomplete_bytes, bytes),
            None => self.incomplete_bytes + bytes.len(),
        };
        if self.incomplete_bytes == 0 {
            self.deadline = None;
        }
        let charge = self.incomplete_bytes.saturating_sub(UNMETERED_BYTES_PER_MESSAGE);
        if charge <= self.charged_bytes {
            self.limits.release(self.charged_bytes - charge);
            self.charged_bytes = charge;
            return Ok(());
        }
        self.limits.charge(charge - self.charged_bytes)?;
        self.charged_bytes = charge;
        Ok(())
    }
}

impl<B> Drop for MeteredBody<B> {
    fn drop(&mut self) {
        self.limits.release(self.charged_bytes);
    }
}

impl<B: Body<Data = Bytes, Error: fmt::Display> + Unpin> Body for MeteredBody<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Ready(Some(Ok(frame))) => {
                let charge_result = frame.data_ref().map_or(Ok(()), |bytes| self.charge_bytes(bytes));
                Poll::Ready(Some(charge_result.map(|()| frame)))
            }
            Poll::Ready(Some(Err(error))) => Poll::Ready(Some(Err(Status::cancelled(error.to_string())))),
            Poll::Ready(None) => Poll::Ready(None),
            Poll::Pending if self.incomplete_bytes == 0 && self.framing.is_some() => Poll::Pending,
            Poll::Pending => {
                let deadline = self.deadline.get_or_insert_with(|| Box::pin(sleep(MESSAGE_RECEIVE_TIMEOUT)));
                deadline.as_mut().poll(context).map(|()| Some(Err(timeout_status())))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

fn timeout_status() -> Status {
    Problem::bad_request("message", format!("was not received completely within {MESSAGE_RECEIVE_TIMEOUT:?}")).into()
}

/// Converts a failure to receive a message into a `Problem`, searching the error's source chain for the cause.
#[must_use]
pub fn to_problem(fault: &(dyn Error + 'static)) -> Problem {
    let mut next = Some(fault);
    while let Some(reason) = next {
        if let Some(status) = reason.downcast_ref::<Status>() {
            return Problem::from(status);
        }
        if reason.is::<LengthLimitError>() {
            let message = format!("the request is larger than {REQUEST_BYTES_MAX} bytes");
            return Problem::new(ProblemKind::MessageTooLarge, message);
        }
        next = reason.source();
    }
    Problem::bad_request("body", fault.to_string())
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::convert::Infallible;

    use futures::{StreamExt, stream};
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    /// Returns a body in chunks of `chunk_bytes` bytes, which never ends if `stays_open` is set.
    fn chunked_body(
        bytes: &[u8],
        chunk_bytes: usize,
        stays_open: bool,
    ) -> impl Body<Data = Bytes, Error = Infallible> + Unpin + use<> {
        let pieces: Vec<_> =
            bytes.chunks(chunk_bytes).map(|chunk_bytes| Ok(Frame::data(Bytes::copy_from_slice(chunk_bytes)))).collect();
        let rest = if stays_open { stream::pending().boxed() } else { stream::empty().boxed() };
        StreamBody::new(stream::iter(pieces).chain(rest))
    }

    fn framed_message(length: u32) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend_from_slice(&length.to_be_bytes());
        bytes.resize(GRPC_PREFIX_BYTES + usize::try_from(length).unwrap(), 7);
        bytes
    }

    #[tokio::test]
    async fn complete_messages_hold_no_memory_however_they_are_split() {
        let stream = [framed_message(0), framed_message(100_000), framed_message(3)].concat();
        for chunk_bytes in [1, 7, 4_096, 1 << 20] {
            let limits = MessageLimits::default();
            let mut metered = limits.meter_grpc_stream(chunked_body(&stream, chunk_bytes, false));
            let mut peak = 0;
            while let Some(frame) = metered.frame().await {
                frame.unwrap();
                peak = peak.max(limits.buffered_bytes.load(Ordering::Acquire));
            }
            assert_eq!(limits.buffered_bytes.load(Ordering::Acquire), 0);
            assert!(peak < 100_000 - UNMETERED_BYTES_PER_MESSAGE + GRPC_PREFIX_BYTES, "{peak}");
            assert_eq!(peak > 0, chunk_bytes < 1 << 20);
        }
    }

    #[tokio::test]
    async fn a_dropped_body_releases_its_memory() {
        let limits = MessageLimits::default();
        let mut metered = limits.meter_single_message(chunked_body(&[1; 50_000], 50_000, true));
        metered.frame().await.unwrap().unwrap();
        assert_eq!(limits.buffered_bytes.load(Ordering::Acquire), 50_000 - UNMETERED_BYTES_PER_MESSAGE);
        drop(metered);
        assert_eq!(limits.buffered_bytes.load(Ordering::Acquire), 0);
    }

    #[tokio::test]
    async fn only_large_messages_are_refused_at_the_memory_limit() {
        let limits = MessageLimits { buffered_bytes: Arc::new(AtomicUsize::new(INCOMPLETE_MESSAGES_BYTES_MAX)) };
        let refused =
            limits.meter_grpc_stream(chunked_body(&framed_message(30_000), 8_000, false)).collect().await.unwrap_err();
        assert_eq!(Problem::from(refused).kind, ProblemKind::Overloaded);
        limits.meter_grpc_stream(chunked_body(&framed_message(10_000), 1_000, false)).collect().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_message_times_out_but_an_idle_stream_does_not() {
        let half = framed_message(10);
        let stalled =
            MessageLimits::default().meter_grpc_stream(chunked_body(&half[..9], 3, true)).collect().await.unwrap_err();
        assert_eq!(Problem::from(stalled).kind, ProblemKind::BadRequest);
        let mut idle = MessageLimits::default().meter_grpc_stream(chunked_body(&half, 3, true));
        let ended =
            tokio::time::timeout(MESSAGE_RECEIVE_TIMEOUT * 10, async { while idle.frame().await.is_some() {} }).await;
        assert!(ended.is_err());
    }
}
