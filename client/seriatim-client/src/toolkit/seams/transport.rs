//! The node-to-node transport interface of release 0.3.0, retained for backward compatibility. Applications do not need
//! it.
//!
//! [`Method`] and the traits that use it are frozen copies of internal types, so that new node-to-node methods do not
//! change the SDK's API.
#![expect(deprecated, reason = "the deprecated items refer to each other")]

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use seams::BoxFuture;
pub use seams::transport::{Address, CallError, Duplex, Wire, duplex};

/// The RPC methods that nodes and validators call on each other.
#[deprecated(
    since = "0.4.0",
    note = "the SDK does not use this interface: implement `LedgerApi` for a custom connection"
)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Method {
    /// Replicates log entries.
    RaftAppend = 1,
    /// Requests a vote.
    RaftVote = 2,
    /// Sends part of a snapshot.
    RaftSnapshotChunk = 3,
    /// Transfers leadership.
    RaftTransferLeader = 4,
    /// Requests a linearizable read position.
    ReadIndex = 5,
    /// Forwards a bundle to the leader.
    Forward = 16,
    /// Exchanges ledger heads, so that nodes can compare their state.
    ExchangeHead = 17,
    /// Requests a node's status.
    Status = 18,
    /// Sends a bundle to a validator.
    Validate = 32,
    /// Announces a validator to a node.
    AnnounceValidator = 33,
}

impl Method {
    /// A list of every RPC method.
    pub const ALL: &[Method] = &[
        Self::RaftAppend,
        Self::RaftVote,
        Self::RaftSnapshotChunk,
        Self::RaftTransferLeader,
        Self::ReadIndex,
        Self::Forward,
        Self::ExchangeHead,
        Self::Status,
        Self::Validate,
        Self::AnnounceValidator,
    ];

    /// Returns the number that identifies this method in the wire protocol.
    #[must_use]
    #[expect(clippy::as_conversions, reason = "the enum is represented as u8")]
    pub const fn number(self) -> u8 {
        self as u8
    }

    /// Returns the RPC method that `number` identifies in the wire protocol, or `None` if the number is unknown.
    #[must_use]
    pub const fn from_number(number: u8) -> Option<Self> {
        let mut remaining = Self::ALL;
        while let [method, rest @ ..] = remaining {
            if method.number() == number {
                return Some(*method);
            }
            remaining = rest;
        }
        None
    }
}

/// The client side of a connection.
#[deprecated(
    since = "0.4.0",
    note = "the SDK does not use this interface: implement `LedgerApi` for a custom connection"
)]
pub trait Transport: Send + Sync + Debug + 'static {
    /// Sends one request and waits for the response.
    fn call(
        &self,
        to: &Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>>;

    /// Opens an ordered stream.
    fn open(&self, to: &Address, method: Method) -> BoxFuture<'static, Result<Duplex, CallError>>;

    /// Calls the node with this id at its last known address.
    fn call_node(
        &self,
        _node: u64,
        at: &Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.call(at, method, body, timeout)
    }

    /// Opens a stream to the node with this id at its last known address.
    fn open_node(&self, _node: u64, at: &Address, method: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
        self.open(at, method)
    }
}

/// The server side of a connection.
#[deprecated(
    since = "0.4.0",
    note = "the SDK does not use this interface: implement `LedgerApi` for a custom connection"
)]
pub trait Service: Send + Sync + 'static {
    /// Responds to one request.
    fn handle(&self, method: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>>;

    /// Spawns a task that serves an incoming stream.
    fn accept(&self, method: Method, duplex: Duplex);
}
