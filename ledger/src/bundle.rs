//! Bundles: many submissions in one log entry, so that the cost of consensus is paid once per bundle.
//!
//! ```text
//! version u8 = 1
//! submissions u32, then for each:
//!     stamp u64        transactions applied at the gateway when the submission arrived
//!     members u16      1 for a single transaction, more for an atomic group
//!     for each member: length u32, canonical transaction bytes
//! ```
//! Integers are little-endian. The layout can be read without decoding any transaction, so gateways, validators
//! and replicas share one buffer and decode in parallel.

mod packing;

use std::ops::Range;

use crate::identifier::BundleDigest;
use crate::limits::Limits;
use crate::quantity::Sequence;

pub use packing::{is_packed, pack, unpack, unpacked_bytes};

/// The version byte of the uncompressed bundle format.
const FORMAT_VERSION: u8 = 1;

/// Why bytes are not a valid bundle.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BundleFault {
    /// The bundle is truncated, has trailing bytes, or has an unknown version.
    #[error("not a bundle of version {FORMAT_VERSION}: {0}")]
    Malformed(&'static str),
    /// The bundle has more bytes or transactions than the limits allow.
    #[error("the bundle exceeds the limit of {0}")]
    TooLarge(&'static str),
}

/// One submission inside a bundle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Submission {
    /// The number of transactions that the gateway had applied when the submission arrived. The submission's log
    /// position is never lower, which keeps the log consistent with real time.
    pub stamp: Sequence,
    /// The submission's transactions, as indices into [`BundleLayout::members`].
    pub members: Range<usize>,
}

/// The positions of submissions and transactions in a bundle's bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BundleParts {
    submissions: Vec<Submission>,
    transaction_byte_ranges: Vec<Range<usize>>,
}

/// A bundle's digest, and the locations of the submissions and transactions in its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BundleLayout {
    digest: BundleDigest,
    parts: BundleParts,
}

impl BundleLayout {
    /// Reads the layout of `bytes` and hashes them.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid bundle, or exceed the limits.
    pub fn read(bytes: &[u8], limits: &Limits) -> Result<Self, BundleFault> {
        let parts = BundleParts::read(bytes, limits)?;
        Ok(Self { digest: BundleDigest::of(bytes), parts })
    }

    /// Returns the digest of the bundle's encoded bytes.
    #[must_use]
    pub const fn digest(&self) -> BundleDigest {
        self.digest
    }

    /// The submissions in order.
    #[must_use]
    pub fn submissions(&self) -> &[Submission] {
        self.parts.submissions()
    }

    /// Byte ranges of the transactions in order.
    #[must_use]
    pub fn members(&self) -> &[Range<usize>] {
        self.parts.members()
    }
}

impl BundleParts {
    /// Finds the submissions and transactions in `bytes`.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid bundle, or exceed the limits.
    pub fn read(bytes: &[u8], limits: &Limits) -> Result<Self, BundleFault> {
        if bytes.len() > limits.bundle_bytes_max {
            return Err(BundleFault::TooLarge("bytes"));
        }
        let mut cursor = Cursor { bytes, byte_offset: 0 };
        if cursor.take::<1>()? != [FORMAT_VERSION] {
            return Err(BundleFault::Malformed("unknown version"));
        }
        let submissions_count = u32::from_le_bytes(cursor.take()?);
        let mut submissions = Vec::new();
        let mut members = Vec::new();
        for _ in 0..submissions_count {
            let stamp = Sequence::new(u64::from_le_bytes(cursor.take()?));
            let first_member_index = members.len();
            for _ in 0..u16::from_le_bytes(cursor.take()?) {
                let length = u32::from_le_bytes(cursor.take()?);
                members.push(cursor.skip(usize::try_from(length).unwrap_or(usize::MAX))?);
            }
            if members.len() == first_member_index {
                return Err(BundleFault::Malformed("a submission without members"));
            }
            if members.len() > limits.bundle_transactions_max {
                return Err(BundleFault::TooLarge("transactions"));
            }
            submissions.push(Submission { stamp, members: first_member_index..members.len() });
        }
        if cursor.byte_offset != bytes.len() {
            return Err(BundleFault::Malformed("bytes after the last submission"));
        }
        Ok(Self { submissions, transaction_byte_ranges: members })
    }

    /// The submissions in order.
    #[must_use]
    pub fn submissions(&self) -> &[Submission] {
        &self.submissions
    }

    /// Byte ranges of the transactions in order.
    #[must_use]
    pub fn members(&self) -> &[Range<usize>] {
        &self.transaction_byte_ranges
    }
}

/// Builds an encoded bundle by appending submissions.
#[derive(Debug)]
pub struct BundleBuilder {
    bytes: Vec<u8>,
    submission_count: u32,
    transaction_count: usize,
}

impl BundleBuilder {
    /// An empty bundle.
    #[must_use]
    pub fn new() -> Self {
        let mut bytes = vec![FORMAT_VERSION];
        bytes.extend_from_slice(&0_u32.to_le_bytes());
        Self { bytes, submission_count: 0, transaction_count: 0 }
    }

    /// Encoded size so far, in bytes.
    #[must_use]
    pub fn bytes_len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the number of transactions added so far.
    #[must_use]
    pub const fn transactions(&self) -> usize {
        self.transaction_count
    }

    /// Returns the number of bytes that a submission with these transactions adds to a bundle.
    #[must_use]
    pub fn submission_bytes<B: AsRef<[u8]>>(members: &[B]) -> usize {
        members.iter().fold(10, |sum: usize, member| sum.saturating_add(4).saturating_add(member.as_ref().len()))
    }

    /// Whether the submission still fits within the limits.
    #[must_use]
    pub fn fits<B: AsRef<[u8]>>(&self, members: &[B], limits: &Limits) -> bool {
        self.bytes.len().saturating_add(Self::submission_bytes(members)) <= limits.bundle_bytes_max
            && self.transaction_count.saturating_add(members.len()) <= limits.bundle_transactions_max
    }

    /// Appends a submission.
    ///
    /// # Panics
    /// Panics if the submission is empty or too large to encode. Callers must check [`Self::fits`] first.
    pub fn push<B: AsRef<[u8]>>(&mut self, stamp: Sequence, members: &[B]) {
        assert!(!members.is_empty(), "a submission has members");
        let count = u16::try_from(members.len()).expect("the limits keep groups below 2^16 members");
        self.bytes.extend_from_slice(&stamp.get().to_le_bytes());
        self.bytes.extend_from_slice(&count.to_le_bytes());
        for member in members {
            let length = u32::try_from(member.as_ref().len()).expect("the limits keep transactions below 2^32 bytes");
            self.bytes.extend_from_slice(&length.to_le_bytes());
            self.bytes.extend_from_slice(member.as_ref());
        }
        self.submission_count = self.submission_count.checked_add(1).expect("the limits keep bundles small");
        self.transaction_count = self.transaction_count.saturating_add(members.len());
    }

    /// Finishes the bundle and returns its encoded bytes.
    #[must_use]
    pub fn finish(mut self) -> Vec<u8> {
        if let Some(count) = self.bytes.get_mut(1..5) {
            count.copy_from_slice(&self.submission_count.to_le_bytes());
        }
        self.bytes
    }
}

impl Default for BundleBuilder {
    fn default() -> Self {
        Self::new()
    }
}

struct Cursor<'a> {
    bytes: &'a [u8],
    byte_offset: usize,
}

impl Cursor<'_> {
    fn skip(&mut self, length: usize) -> Result<Range<usize>, BundleFault> {
        let start = self.byte_offset;
        let end = start.checked_add(length).filter(|end| *end <= self.bytes.len());
        self.byte_offset = end.ok_or(BundleFault::Malformed("unexpected end of data"))?;
        Ok(start..self.byte_offset)
    }

    fn take<const N: usize>(&mut self) -> Result<[u8; N], BundleFault> {
        let range = self.skip(N)?;
        let array = self.bytes.get(range).and_then(|bytes| bytes.try_into().ok());
        array.ok_or(BundleFault::Malformed("unexpected end of data"))
    }
}
