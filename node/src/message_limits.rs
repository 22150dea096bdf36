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
use tokio::time::{Sleep, sleep};
use tonic::Status;

/// The largest client request, in bytes: a bundle of submissions (4 MiB) with room for hexadecimal.
pub const REQUEST_BYTES_MAX: usize = 9 * 1024 * 1024;
/// Memory for all incomplete messages together, in bytes.
pub(crate) const INCOMPLETE_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The bytes of each message that are exempt from the memory limit, enough for a few settlements.
const EXEMPT_BYTES: usize = 16 * 1024;
const _: () = assert!(
    REQUEST_BYTES_MAX > 2 * ledger::Limits::V1.bundle_bytes_max,
    "the largest group fits a request in hexadecimal"
);
const _: () = assert!(REQUEST_BYTES_MAX <= INCOMPLETE_BYTES_MAX, "the largest request can be collected");
/// A message that has begun must be complete within this time: 9 MiB at 8 Mbit/s.
pub(crate) const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Clients retry after this time if there is no room for their message.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The prefix of a gRPC message: a flag and the length in 4 bytes.
const PREFIX_BYTES: usize = 5;

/// Tracks the memory held by the incomplete messages of a process. Clones share the counter.
#[derive(Debug, Clone, Default)]
pub struct MessageLimits {
    held: Arc<AtomicUsize>,
}

impl MessageLimits {
    /// Meters a body that is a single message.
    pub fn whole<B>(&self, body: B) -> MeteredBody<B> {
        self.meter(body, None)
    }

    /// Meters a body that is a stream of messages in gRPC framing.
    pub fn framed<B>(&self, body: B) -> MeteredBody<B> {
        self.meter(body, Some(FramingState::default()))
    }

    /// Returns the total size of incomplete messages, excluding the exempt bytes of each.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.held.load(Ordering::Acquire)
    }

    fn release(&self, bytes: usize) {
        let held = self.held.fetch_sub(bytes, Ordering::AcqRel);
        assert!(held >= bytes, "a message releases only the bytes that it was charged");
    }

    fn meter<B>(&self, body: B, framing: Option<FramingState>) -> MeteredBody<B> {
        MeteredBody { body, framing, incomplete: 0, charged: 0, deadline: None, intake: self.clone() }
    }
}

/// The position in a stream of framed messages.
#[derive(Debug, Default)]
struct FramingState {
    prefix: Vec<u8>,
    /// Bytes missing from the current message.
    missing: usize,
}

impl FramingState {
    /// Reads further bytes. Returns how many bytes of the last message have arrived, or 0 if that message is complete.
    fn read(&mut self, mut incomplete: usize, mut bytes: &[u8]) -> usize {
        while !bytes.is_empty() {
            let wanted = if self.missing > 0 { self.missing } else { PREFIX_BYTES - self.prefix.len() };
            let (now, rest) = bytes.split_at(wanted.min(bytes.len()));
            bytes = rest;
            incomplete += now.len();
            if self.missing > 0 {
                self.missing -= now.len();
            } else {
                self.prefix.extend_from_slice(now);
                if let [_, length @ ..] = self.prefix.as_slice()
                    && let Ok(length) = <[u8; 4]>::try_from(length)
                {
                    self.missing = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
                    self.prefix.clear();
                }
            }
            if self.missing == 0 && self.prefix.is_empty() {
                incomplete = 0;
            }
        }
        incomplete
    }
}

/// An HTTP body that enforces the memory limit and the timeout for incomplete messages.
#[derive(Debug)]
pub struct MeteredBody<B> {
    body: B,
    framing: Option<FramingState>,
    /// The bytes received so far for the current message.
    incomplete: usize,
    /// The part of `incomplete_bytes` that counts towards the shared memory limit.
    charged: usize,
    deadline: Option<Pin<Box<Sleep>>>,
    intake: MessageLimits,
}

impl<B> MeteredBody<B> {
    /// Charges received bytes to the shared memory limit, and fails if the limit is exceeded.
    fn count(&mut self, bytes: &[u8]) -> Result<(), Status> {
        self.incomplete = match &mut self.framing {
            Some(framing) => framing.read(self.incomplete, bytes),
            None => self.incomplete + bytes.len(),
        };
        if self.incomplete == 0 {
            self.deadline = None;
        }
        let charge = self.incomplete.saturating_sub(EXEMPT_BYTES);
        if charge <= self.charged {
            self.intake.release(self.charged - charge);
            self.charged = charge;
            return Ok(());
        }
        let more = charge - self.charged;
        if self.intake.held.fetch_add(more, Ordering::AcqRel) + more > INCOMPLETE_BYTES_MAX {
            self.intake.release(more);
            let message = "too many large requests are being received at once".to_owned();
            return Err(Problem { message, ..Problem::overloaded(RETRY_AFTER) }.into());
        }
        self.charged = charge;
        Ok(())
    }
}

impl<B> Drop for MeteredBody<B> {
    fn drop(&mut self) {
        self.intake.release(self.charged);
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
                let counted = frame.data_ref().map_or(Ok(()), |bytes| self.count(bytes));
                Poll::Ready(Some(counted.map(|()| frame)))
            }
            Poll::Ready(Some(Err(error))) => Poll::Ready(Some(Err(Status::cancelled(error.to_string())))),
            Poll::Ready(None) => Poll::Ready(None),
            Poll::Pending if self.incomplete == 0 && self.framing.is_some() => Poll::Pending,
            Poll::Pending => {
                let deadline = self.deadline.get_or_insert_with(|| Box::pin(sleep(MESSAGE_TIMEOUT)));
                deadline.as_mut().poll(context).map(|()| Some(Err(too_slow())))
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

fn too_slow() -> Status {
    Problem::bad_request("message", format!("was not received completely within {MESSAGE_TIMEOUT:?}")).into()
}

/// Converts a failure to receive a message into a `Problem`, searching the error's source chain for the cause.
#[must_use]
pub fn problem(fault: &(dyn Error + 'static)) -> Problem {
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
    fn body(bytes: &[u8], piece: usize, open: bool) -> impl Body<Data = Bytes, Error = Infallible> + Unpin + use<> {
        let pieces: Vec<_> = bytes.chunks(piece).map(|piece| Ok(Frame::data(Bytes::copy_from_slice(piece)))).collect();
        let rest = if open { stream::pending().boxed() } else { stream::empty().boxed() };
        StreamBody::new(stream::iter(pieces).chain(rest))
    }

    fn message(length: u32) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend_from_slice(&length.to_be_bytes());
        bytes.resize(PREFIX_BYTES + usize::try_from(length).unwrap(), 7);
        bytes
    }

    #[tokio::test]
    async fn complete_messages_hold_no_memory_however_they_are_split() {
        let stream = [message(0), message(100_000), message(3)].concat();
        for piece in [1, 7, 4_096, 1 << 20] {
            let intake = MessageLimits::default();
            let mut metered = intake.framed(body(&stream, piece, false));
            let mut peak = 0;
            while let Some(frame) = metered.frame().await {
                frame.unwrap();
                peak = peak.max(intake.held.load(Ordering::Acquire));
            }
            assert_eq!(intake.held.load(Ordering::Acquire), 0);
            assert!(peak < 100_000 - EXEMPT_BYTES + PREFIX_BYTES, "{peak}");
            assert_eq!(peak > 0, piece < 1 << 20);
        }
    }

    #[tokio::test]
    async fn a_dropped_body_releases_its_memory() {
        let intake = MessageLimits::default();
        let mut metered = intake.whole(body(&[1; 50_000], 50_000, true));
        metered.frame().await.unwrap().unwrap();
        assert_eq!(intake.held.load(Ordering::Acquire), 50_000 - EXEMPT_BYTES);
        drop(metered);
        assert_eq!(intake.held.load(Ordering::Acquire), 0);
    }

    #[tokio::test]
    async fn only_large_messages_are_refused_at_the_memory_limit() {
        let intake = MessageLimits { held: Arc::new(AtomicUsize::new(INCOMPLETE_BYTES_MAX)) };
        let refused = intake.framed(body(&message(30_000), 8_000, false)).collect().await.unwrap_err();
        assert_eq!(Problem::from(refused).kind, ProblemKind::Overloaded);
        intake.framed(body(&message(10_000), 1_000, false)).collect().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_message_times_out_but_an_idle_stream_does_not() {
        let half = message(10);
        let cut = MessageLimits::default().framed(body(&half[..9], 3, true)).collect().await.unwrap_err();
        assert_eq!(Problem::from(cut).kind, ProblemKind::BadRequest);
        let mut quiet = MessageLimits::default().framed(body(&half, 3, true));
        let ended = tokio::time::timeout(MESSAGE_TIMEOUT * 10, async { while quiet.frame().await.is_some() {} }).await;
        assert!(ended.is_err());
    }
}
