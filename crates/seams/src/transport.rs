//! The network interface, which carries calls and streams of opaque bytes between processes.
//!
//! The caller uses [`Transport`], and the callee implements [`Service`]. Both are independent of the underlying
//! network, which is gRPC in production and a queue with injected faults in simulation. The network never retries,
//! because only the caller knows whether a request is safe to repeat. [`CallError::may_have_run`] reports whether the
//! failed attempt may have been executed.

use std::fmt::{self, Debug};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::mpsc;

/// The network address of a process, in the form `host:port`. The host name is resolved again on each reconnection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address(String);

impl Address {
    /// Wraps an address without validating it. The transport reports an invalid or unreachable address.
    pub fn new(address: impl Into<String>) -> Self {
        Address(address.into())
    }

    /// The address in the form `host:port`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

macro_rules! methods {
    ($($(#[$doc:meta])* $name:ident = $number:literal,)*) => {
        /// An RPC method that one cluster process can call on another. Method numbers are part of the protocol and are
        /// never reused.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum Method { $($(#[$doc])* $name = $number,)* }

        impl Method {
            /// Every method that processes can call on each other.
            pub const ALL: &[Method] = &[$(Method::$name,)*];

            /// Returns the number that identifies this method on the wire.
            #[must_use]
            pub const fn number(self) -> u8 {
                match self { $(Method::$name => $number,)* }
            }

            /// Returns the method that `number` identifies on the wire, or `None` if the number is unknown.
            #[must_use]
            pub const fn from_number(number: u8) -> Option<Self> {
                match number { $($number => Some(Method::$name),)* _ => None }
            }
        }
    };
}

methods! {
    /// The Raft leader sends log entries or heartbeats, in a single call or over a stream.
    RaftAppend = 1,
    /// Raft: a candidate asks for a vote.
    RaftVote = 2,
    /// The Raft leader sends one chunk of a snapshot.
    RaftSnapshotChunk = 3,
    /// Raft: the leader transfers leadership.
    RaftTransferLeader = 4,
    /// A follower asks the leader for a linearizable read position.
    ReadIndex = 5,
    /// A gateway forwards a bundle to the leader.
    Forward = 16,
    /// Two replicas exchange their ledger heads to detect divergence.
    ExchangeHead = 17,
    /// A node asks another for its status.
    Status = 18,
    /// A node's validator pool sends a bundle to a validator.
    Validate = 32,
    /// A validator announces itself to a node.
    AnnounceValidator = 33,
}

/// The reason why a network call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// No connection could be made, so the request was not sent.
    #[error("cannot be reached: {0}")]
    Unreachable(String),
    /// The connection broke after the request was sent.
    #[error("connection lost: {0}")]
    Lost(String),
    /// No response arrived before the timeout.
    #[error("no response in time")]
    Timeout,
    /// The peer refused the request, and guarantees that it has not executed it and never will.
    #[error("refused ({code}): {message}")]
    Refused {
        /// The error code, defined by the refusing service.
        code: u16,
        /// A human-readable explanation.
        message: String,
        /// How long to wait before another attempt, if the service knows.
        retry_after: Option<Duration>,
    },
}

impl CallError {
    /// Whether the request may have been executed despite the error. If so, repeat it only if it is idempotent.
    #[must_use]
    pub fn may_have_run(&self) -> bool {
        match self {
            CallError::Unreachable(_) | CallError::Refused { .. } => false,
            CallError::Lost(_) | CallError::Timeout => true,
        }
    }
}

/// One end of an ordered, bidirectional message stream. Dropping `outgoing` signals the end of the stream to the peer.
/// No messages follow once `incoming` yields an error or closes.
#[derive(Debug)]
pub struct Duplex {
    /// The channel for messages to the peer. Sending waits if the peer is slow to read.
    pub outgoing: mpsc::Sender<Bytes>,
    /// The channel for messages from the peer.
    pub incoming: mpsc::Receiver<Result<Bytes, CallError>>,
}

/// The transport's end of a [`Duplex`], through which it collects outgoing messages and delivers incoming messages.
#[derive(Debug)]
pub struct Wire {
    /// Messages that the user of the stream sent.
    pub outgoing: mpsc::Receiver<Bytes>,
    /// Messages and errors to deliver to the user of the stream.
    pub incoming: mpsc::Sender<Result<Bytes, CallError>>,
}

/// Creates both ends of a bidirectional stream, which buffers up to `messages_max` messages in each direction.
#[must_use]
pub fn duplex(messages_max: usize) -> (Duplex, Wire) {
    let (outgoing, wire_outgoing) = mpsc::channel(messages_max);
    let (wire_incoming, incoming) = mpsc::channel(messages_max);
    (Duplex { outgoing, incoming }, Wire { outgoing: wire_outgoing, incoming: wire_incoming })
}

/// The client side of the network interface, which sends requests and opens streams to other processes.
pub trait Transport: Send + Sync + Debug + 'static {
    /// Sends one request and waits up to `timeout` for the response.
    fn call(
        &self,
        to: &Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>>;

    /// Opens an ordered stream to the peer at `to`. This may succeed before the connection is established, in which
    /// case a connection error arrives as the first incoming message.
    fn open(&self, to: &Address, method: Method) -> BoxFuture<'static, Result<Duplex, CallError>>;

    /// Calls a node by its id, given its last known `address`. A transport that tracks node ids finds the node's
    /// current address, and accepts a response only from that node.
    fn call_node(
        &self,
        _node: u64,
        address: &Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.call(address, method, body, timeout)
    }

    /// Opens a stream to a node by its id. The node is located as in [`Self::call_node`].
    fn open_node(
        &self,
        _node: u64,
        address: &Address,
        method: Method,
    ) -> BoxFuture<'static, Result<Duplex, CallError>> {
        self.open(address, method)
    }
}

/// The server side of the network. The gRPC server or simulated network runs these methods in the task group of the
/// service's node, so that a crash of the node also aborts the work that a call started.
pub trait Service: Send + Sync + 'static {
    /// Handles one request and returns the response.
    fn handle(&self, method: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>>;

    /// Takes over a stream that the other side opened. Spawns the task that serves it and returns at once.
    fn accept(&self, method: Method, duplex: Duplex);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn method_numbers_round_trip() {
        for method in Method::ALL {
            assert_eq!(Method::from_number(method.number()), Some(*method));
        }
        assert_eq!(Method::from_number(0), None);
    }

    #[test]
    fn only_lost_and_timed_out_calls_may_have_run() {
        assert!(!CallError::Unreachable(String::new()).may_have_run());
        assert!(!CallError::Refused { code: 1, message: String::new(), retry_after: None }.may_have_run());
        assert!(CallError::Timeout.may_have_run());
        assert!(CallError::Lost(String::new()).may_have_run());
    }
}
