//! Messages between pools and validators. Each begins with a version byte.
//!
//! ```text
//! request       version u8 = 1, epoch u64 little-endian, then the bundle's bytes to the end
//!               version u8 = 3 instead if the bundle has a transaction of format 2, or 4 if it has a forced one
//!               from protocol 6 on prefixed by: version u8 = 2, the ledger's cluster, its group u16 little-endian
//! reply         version u8 = 1, borsh of ValidateReply
//! announcement  version u8 = 1, borsh of Announcement
//! its reply     version u8 = 1, borsh of AnnounceReply
//! ```
//! These are not canonical encodings of the ledger, because they are never stored.

use std::io;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{BufMut, Bytes, BytesMut};
use ledger::certificate::{Certificate, VerdictBitmap};
use ledger::check::LedgerIdentity;
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::signature::{SignatureClaim, SigningKey, message};
use ledger::{ClusterId, Party, Rejection, Signature};
use seams::Address;
use seams::saturating;

/// The default version byte of the messages in this module.
const DEFAULT_FORMAT_VERSION: u8 = 1;

/// The version byte of a request that is prefixed with its ledger's identity.
const FORMAT_VERSION_WITH_LEDGER_ID: u8 = 2;
/// Length in bytes of a request's ledger prefix: the version byte and the ledger's identity.
const LEDGER_PREFIX_BYTES: usize = 35;

/// The length of a request's header (version byte and epoch), in bytes.
const REQUEST_HEADER_BYTES: usize = 9;

/// The maximum length of an announced address, in bytes: a 253-byte host name, a colon and a port.
const ADDRESS_BYTES_MAX: usize = 259;

/// The refusal code with which a validator reports that it is at its limit of concurrent bundles. The caller should
/// retry later.
pub const REFUSED_OVERLOADED: u16 = 1;
/// The refusal code for a message or bundle that cannot be decoded.
pub const REFUSED_MALFORMED: u16 = 2;
/// The refusal code for a method that validators do not serve.
pub const REFUSED_UNSUPPORTED_METHOD: u16 = 3;
/// The refusal code for an announcement that has an invalid signature, is for another ledger, is stale, or exceeds the
/// pool's limits on keys or instances.
pub const REFUSED_ANNOUNCEMENT: u16 = 4;
/// The refusal code for a request that is meant for a different ledger from the validator's.
pub const REFUSED_OTHER_LEDGER: u16 = 5;

/// Why a message cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum MessageFault {
    /// The message is empty.
    #[error("the message is empty")]
    Empty,
    /// The message has an unsupported version.
    #[error("the message has version {0}, but this binary supports version {DEFAULT_FORMAT_VERSION}")]
    UnsupportedVersion(u8),
    /// The message body is invalid.
    #[error("not a message of version {DEFAULT_FORMAT_VERSION}: {0}")]
    Malformed(#[source] io::Error),
}

/// The newest feature that a bundle uses. It determines the request's version, so that an older validator refuses the
/// request instead of wrongly rejecting its transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BundleFormat {
    /// Every validator supports the bundle.
    Plain,
    /// A transaction uses signing policies (transaction format 2), which need release 0.4.0.
    Policies,
    /// A transaction is forced by an issuer, which needs release 0.6.0.
    Force,
}

impl BundleFormat {
    const fn version(self) -> u8 {
        match self {
            Self::Plain => DEFAULT_FORMAT_VERSION,
            Self::Policies => 3,
            Self::Force => 4,
        }
    }

    /// The feature's name, for messages.
    #[must_use]
    pub const fn feature(self) -> &'static str {
        match self {
            Self::Plain => "ordinary transactions",
            Self::Policies => "signing policies",
            Self::Force => "forced transfers",
        }
    }
}

/// A pool's request for verdicts on a bundle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidateRequest {
    /// The epoch of the validator set that the certificate is for.
    pub epoch: u64,
    /// The encoded bundle ([`ledger::bundle`]), which may be compressed.
    pub bundle: Bytes,
    /// The newest feature that the bundle uses.
    pub format: BundleFormat,
}

impl ValidateRequest {
    /// Encodes the message.
    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(REQUEST_HEADER_BYTES + self.bundle.len());
        bytes.put_u8(self.format.version());
        bytes.put_u64_le(self.epoch);
        bytes.put_slice(&self.bundle);
        bytes.freeze()
    }

    /// Prefixes an encoded request with the ledger's identity. Without the prefix, a validator of another ledger would
    /// certify transactions that are not meant for this ledger, and reject all others.
    #[must_use]
    pub fn with_ledger_prefix(identity: &LedgerIdentity, request: &[u8]) -> Bytes {
        [&ledger_prefix(identity), request].concat().into()
    }

    /// Returns whether an encoded request is addressed to a ledger other than `identity`.
    #[must_use]
    pub fn is_for_other_ledger(body: &[u8], identity: &LedgerIdentity) -> bool {
        body.first() == Some(&FORMAT_VERSION_WITH_LEDGER_ID)
            && body.len() > LEDGER_PREFIX_BYTES
            && !body.starts_with(&ledger_prefix(identity))
    }

    /// Decodes a request. The bundle shares the message's buffer, and is not checked here.
    ///
    /// # Errors
    /// The message has another version or is too short.
    pub fn decode(body: &Bytes) -> Result<Self, MessageFault> {
        let names_ledger = body.first() == Some(&FORMAT_VERSION_WITH_LEDGER_ID) && body.len() > LEDGER_PREFIX_BYTES;
        let body = &body.slice(if names_ledger { LEDGER_PREFIX_BYTES } else { 0 }..);
        let newer =
            [BundleFormat::Policies, BundleFormat::Force].into_iter().find(|it| body.first() == Some(&it.version()));
        let mut header = if newer.is_some() { &body[1..] } else { strip_version(body)? };
        let epoch = u64::deserialize(&mut header).map_err(MessageFault::Malformed)?;
        Ok(Self { epoch, bundle: body.slice(REQUEST_HEADER_BYTES..), format: newer.unwrap_or(BundleFormat::Plain) })
    }
}

/// A validator's reply to a [`ValidateRequest`]: its certificate, and the reasons for any rejections.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ValidateReply {
    /// The validator's signed verdicts.
    pub certificate: Certificate,
    /// The index and reason of every rejected transaction, in ascending order. The reasons are unsigned, because they
    /// are only reported to clients; replicas need only the certificate.
    pub rejections: Vec<(u32, Rejection)>,
}

impl ValidateReply {
    /// Encodes the message.
    pub fn encode(&self) -> Bytes {
        encode_with_version(self)
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// The message has another version or is not a valid reply.
    pub fn decode(body: &[u8]) -> Result<Self, MessageFault> {
        Self::try_from_slice(strip_version(body)?).map_err(MessageFault::Malformed)
    }

    /// Whether there is exactly one reason for each rejected transaction, and the bitmap is encoded exactly as by
    /// [`VerdictBitmap::of`].
    pub fn is_consistent(&self) -> bool {
        let mut validity_flags = vec![true; self.certificate.attested.verdicts.len()];
        let mut next = 0;
        for (index, _) in &self.rejections {
            let Some(verdict) = validity_flags.get_mut(saturating::to_usize(*index)).filter(|_| *index >= next) else {
                return false;
            };
            *verdict = false;
            next = index.saturating_add(1);
        }
        VerdictBitmap::of(&validity_flags) == self.certificate.attested.verdicts
    }

    /// Splits the reply into the certificate and the rejection reasons, each with its transaction's index in the
    /// bundle.
    #[must_use]
    pub fn into_parts(self) -> (Certificate, Vec<(usize, Rejection)>) {
        let rejections =
            self.rejections.into_iter().map(|(index, reason)| (saturating::to_usize(index), reason)).collect();
        (self.certificate, rejections)
    }
}

/// A validator's announcement of its address.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Announcement {
    cluster: ClusterId,
    raft_group: u16,
    address: String,
    validator: Party,
    announced_unix_ms: u64,
    signature: Signature,
}

/// A node's reply to a valid announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct AnnounceReply {
    /// Whether the validator's key is in the active validator set, as far as the node knows.
    pub is_in_validator_set: bool,
}

impl AnnounceReply {
    /// Encodes the message.
    pub fn encode(&self) -> Bytes {
        encode_with_version(self)
    }

    /// Decodes the message.
    ///
    /// # Errors
    /// The message cannot be decoded.
    pub fn decode(body: &[u8]) -> Result<Self, MessageFault> {
        Self::try_from_slice(strip_version(body)?).map_err(MessageFault::Malformed)
    }
}

/// Why an announcement is refused.
#[derive(Debug, thiserror::Error)]
pub enum AnnouncementFault {
    /// The announcement cannot be decoded.
    #[error(transparent)]
    Message(#[from] MessageFault),
    /// The announced address is empty or too long.
    #[error("the announced address is empty or longer than {ADDRESS_BYTES_MAX} bytes")]
    InvalidAddress,
    /// The announcement is for another ledger.
    #[error("the announcement is for another ledger")]
    OtherLedger,
    /// The signature was not made by the announced key.
    #[error("the announcement from {0} has an invalid signature")]
    InvalidSignature(Party),
    /// The announced key is not in the validator set, and the pool already tracks the maximum number of such keys.
    #[error("{0} is not a validator, and too many other unknown keys have announced themselves")]
    TooManyUnknownKeys(Party),
    /// The pool already tracks the maximum number of instances of this validator.
    #[error("too many instances of validator {0} have announced themselves")]
    TooManyInstances(Party),
    /// The announcement is much older than those from other instances of this validator.
    #[error("this announcement from validator {0} is too old: it was replayed, or the validator's clock is behind")]
    Stale(Party),
}

impl Announcement {
    /// Creates a signed announcement that the validator with `key` listens at `address`. `announced_unix_ms` comes from
    /// the validator's clock.
    #[must_use]
    pub fn new(identity: &LedgerIdentity, address: &Address, announced_unix_ms: u64, key: &SigningKey) -> Self {
        let mut announcement = Self {
            cluster: identity.cluster,
            raft_group: identity.group,
            address: address.as_str().to_owned(),
            validator: key.party(),
            announced_unix_ms,
            signature: Signature::from_bytes([0; 64]),
        };
        announcement.signature = key.sign(&announcement.signed_message());
        announcement
    }

    /// Encodes the message.
    pub fn encode(&self) -> Bytes {
        encode_with_version(self)
    }

    /// Decodes an announcement for this ledger and verifies its signature.
    ///
    /// # Errors
    /// The announcement cannot be decoded, is for another ledger, or was not signed by the announced key.
    pub fn decode(body: &[u8], identity: &LedgerIdentity) -> Result<Self, AnnouncementFault> {
        let announcement = Self::try_from_slice(strip_version(body)?).map_err(MessageFault::Malformed)?;
        if !(1..=ADDRESS_BYTES_MAX).contains(&announcement.address.len()) {
            return Err(AnnouncementFault::InvalidAddress);
        }
        if (announcement.cluster, announcement.raft_group) != (identity.cluster, identity.group) {
            return Err(AnnouncementFault::OtherLedger);
        }
        let message = announcement.signed_message();
        let claim = SignatureClaim { signer: announcement.validator, message, signature: announcement.signature };
        if claim.holds() { Ok(announcement) } else { Err(AnnouncementFault::InvalidSignature(announcement.validator)) }
    }

    /// The address at which the validator listens.
    pub fn address(&self) -> Address {
        Address::new(self.address.clone())
    }

    /// The validator's key.
    pub const fn validator(&self) -> Party {
        self.validator
    }

    /// Returns the announcement's timestamp on the validator's clock. It is used only to order announcements.
    pub const fn announced_unix_ms(&self) -> u64 {
        self.announced_unix_ms
    }

    fn signed_message(&self) -> [u8; 48] {
        let signed_fields = (self.cluster, self.raft_group, &self.address, self.validator, self.announced_unix_ms);
        let statement = tagged_hash(b"seriatim annstmt", &[&canonical_bytes(&signed_fields)]);
        message(b"seriatim announc", &statement)
    }
}

fn encode_with_version<T: BorshSerialize>(value: &T) -> Bytes {
    let mut bytes = vec![DEFAULT_FORMAT_VERSION];
    bytes.extend_from_slice(&canonical_bytes(value));
    bytes.into()
}

fn ledger_prefix(identity: &LedgerIdentity) -> Vec<u8> {
    canonical_bytes(&(FORMAT_VERSION_WITH_LEDGER_ID, identity.cluster, identity.group))
}

fn strip_version(body: &[u8]) -> Result<&[u8], MessageFault> {
    match body.split_first() {
        Some((&DEFAULT_FORMAT_VERSION, rest)) => Ok(rest),
        Some((version, _)) => Err(MessageFault::UnsupportedVersion(*version)),
        None => Err(MessageFault::Empty),
    }
}
