//! The production network: opaque calls and streams over the gRPC service `Internal`.
//!
//! [`GrpcTransport`] is the client and [`InternalServer`] is the server. Both use tonic, and handle only opaque bytes
//! and a [`seams::Method`]. Neither retries a call, because only the caller knows whether a retry is safe.

mod channels;
mod progress;
mod refusal;
mod server;
mod transport;
mod validator_lists;

use std::time::Duration;

use seams::Method;
use seams::traces::{Call, Parent, Span, SpanKind};

pub use channels::{Channels, TrafficClass};
pub(crate) use progress::next_message;
pub use progress::{LinkActivity, TransferProgress};
pub use server::InternalServer;
pub use transport::GrpcTransport;

/// The maximum size of a message between the cluster's processes, in bytes. It fits the largest snapshot piece and the
/// largest log entry (17 MiB), with room for those limits to grow.
pub const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The minimum supported bandwidth between two nodes, in bytes per second.
const BYTES_PER_SECOND_MIN: u32 = 64_000;

/// Returns the time needed to transfer `bytes` on the slowest supported link.
pub(crate) fn slowest_link_transfer_time(bytes: impl TryInto<u32>) -> Duration {
    Duration::from_secs(bytes.try_into().unwrap_or(u32::MAX).into()) / BYTES_PER_SECOND_MIN
}

/// Returns the time needed to transfer `bytes` when connections to four peers share the slowest supported link.
pub(crate) fn shared_link_transfer_time(bytes: impl TryInto<u32>) -> Duration {
    slowest_link_transfer_time(bytes) * 4
}

/// The HTTP/2 flow-control window of a stream. It fits several log entries, without letting one stream starve the
/// others.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// The largest HTTP/2 frame that servers accept, in bytes. Bundles are megabytes long and each frame has a fixed cost,
/// but every connection can make a server buffer one incomplete frame.
pub(crate) const FRAME_BYTES_MAX: u32 = 256 * 1024;
/// The HTTP/2 flow-control window that all streams of a connection share.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 32 * 1024 * 1024;
const _: () = assert!(
    FRAME_BYTES_MAX <= STREAM_WINDOW_BYTES && STREAM_WINDOW_BYTES < CONNECTION_WINDOW_BYTES,
    "one stream cannot starve the others"
);

/// Creates the tracing span for a call made on behalf of a transaction. All calls use the same gRPC method, so the span
/// is named after `method` instead.
fn call_span(method: Method, kind: SpanKind, trace: &Parent) -> Span {
    let span = match method {
        Method::Validate => Span::child("validate", kind, trace),
        Method::Forward => Span::child("forward", kind, trace),
        Method::RaftAppend
        | Method::RaftVote
        | Method::RaftSnapshotChunk
        | Method::RaftTransferLeader
        | Method::ReadIndex
        | Method::ExchangeHead
        | Method::AnnounceValidator
        | Method::Status => Span::default(),
    };
    span.name_call(Call::Grpc("seriatim.v1.Internal/Call"));
    span
}
