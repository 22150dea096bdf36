//! The interface between nodes as of release 0.3.0, which applications do not need.
//!
//! [`Method`] and the traits that use it are frozen copies, so that the nodes' own list of methods can grow.
#![expect(deprecated, reason = "the deprecated items refer to each other")]

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use seams::BoxFuture;
pub use seams::transport::{Address, CallError, Duplex, Wire, duplex};

/// A request between nodes and validators.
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
    /// Compares heads.
    ExchangeHead = 17,
    /// Requests a node's status.
    Status = 18,
    /// Sends a bundle to a validator.
    Validate = 32,
    /// Announces a validator to a node.
    AnnounceValidator = 33,
}

impl Method {
    /// All methods.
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

    /// The number on the wire.
    #[must_use]
    #[expect(clippy::as_conversions, reason = "the enum is represented as u8")]
    pub const fn number(self) -> u8 {
        self as u8
    }

    /// The method with this number on the wire.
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
