//! 32-byte identifiers. Each kind has its own type, so that they cannot be mixed up.
//!
//! An identifier that is derived from content is BLAKE3 over a domain tag of [`DOMAIN_BYTES`] bytes and the
//! canonical encoding. The tag keeps different kinds of content from having the same hash.

use std::fmt;
use std::io::{self, Read, Write};
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};

/// Length of a domain tag, in bytes.
pub const DOMAIN_BYTES: usize = 16;

/// The error for text that is not a valid identifier.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected {expected_format}, found {invalid_text:?}")]
pub struct IdentifierSyntax {
    expected_format: &'static str,
    invalid_text: String,
}

impl IdentifierSyntax {
    pub(crate) fn new(expected: &'static str, found: &str) -> Self {
        Self { expected_format: expected, invalid_text: found.to_owned() }
    }
}

macro_rules! identifier {
    ($(#[$meta:meta])* $name:ident) => {
        $(#[$meta])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize)]
        pub struct $name([u8; 32]);

        impl $name {
            /// Wraps 32 bytes. The caller makes sure that they are an identifier of this kind.
            #[must_use]
            pub const fn from_bytes(bytes: [u8; 32]) -> Self {
                Self(bytes)
            }

            /// Returns the identifier's raw bytes.
            #[must_use]
            pub const fn as_bytes(&self) -> &[u8; 32] {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str(&hex::encode(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                let text = hex::encode(self.0);
                write!(formatter, "{}({}…)", stringify!($name), text.get(..8).unwrap_or(&text))
            }
        }

    };
}

macro_rules! hexadecimal {
    ($($name:ident),+) => {$(
        impl FromStr for $name {
            type Err = IdentifierSyntax;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                parse_hex_id(text).map(Self)
            }
        }
    )+};
}

/// Parses 64 hexadecimal digits.
pub(crate) fn parse_hex_id(text: &str) -> Result<[u8; 32], IdentifierSyntax> {
    let mut bytes = [0_u8; 32];
    let read = hex::decode_to_slice(text.trim(), &mut bytes);
    read.map_err(|_fault| IdentifierSyntax::new("64 hexadecimal digits", text)).map(|()| bytes)
}

identifier!(
    /// A party's permanent id, which is its first Ed25519 public key (32 bytes, encoded as in RFC 8032).
    Party
);
identifier!(
    /// BLAKE3 of a transaction's canonical body. Signatures are not part of it and cannot change it.
    TransactionId
);
identifier!(
    /// BLAKE3 of (creating transaction, index, contract), so that an output's identifier commits to its content.
    OutputId
);
identifier!(
    /// The id of a set of settlement terms, which is their BLAKE3 hash.
    TermsId
);
identifier!(
    /// A note's id: the BLAKE3 hash of the party and its reference, or of the asset that the note describes.
    NoteId
);
identifier!(
    /// A ledger's permanent id. Every transaction contains this id, so it cannot be replayed on another ledger.
    ClusterId
);
identifier!(
    /// BLAKE3 of the identifiers of an atomic group's members, in their order.
    AtomicGroupId
);
identifier!(
    /// BLAKE3 of a bundle's bytes.
    BundleDigest
);
identifier!(
    /// A node of the Merkle log, a log root or another plain BLAKE3 hash.
    Hash
);

hexadecimal!(TransactionId, OutputId, TermsId, ClusterId, AtomicGroupId, BundleDigest, Hash);

impl ClusterId {
    /// The identifier of the ledger called `name`.
    #[must_use]
    pub fn of_name(name: &str) -> Self {
        Self(tagged_hash(b"seriatim cluster", &[name.as_bytes()]))
    }
}

impl BundleDigest {
    /// The digest of a bundle's encoded bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(tagged_hash(b"seriatim bundle.", &[bytes]))
    }
}

/// BLAKE3 over a domain tag and the concatenated parts. Callers make sure that the parts' encoding is
/// self-delimiting.
#[must_use]
pub fn tagged_hash(domain: &[u8; DOMAIN_BYTES], parts: &[&[u8]]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(domain);
    for part in parts {
        hasher.update(part);
    }
    *hasher.finalize().as_bytes()
}

/// The size of the stack buffer in which [`tagged_hash_of_value`] assembles its input, in bytes. It is large enough to
/// hash any output without allocating.
const STACK_BUFFER_BYTES: usize = 320;

/// BLAKE3 over a domain tag, the parts, and a value's canonical encoding.
#[must_use]
pub(crate) fn tagged_hash_of_value<T: BorshSerialize>(
    domain: &[u8; DOMAIN_BYTES],
    parts: &[&[u8]],
    value: &T,
) -> [u8; 32] {
    let mut message = [0; STACK_BUFFER_BYTES];
    let mut unwritten = message.as_mut_slice();
    let write_result =
        unwritten.write_all(domain).and_then(|()| parts.iter().try_for_each(|part| unwritten.write_all(part)));
    if write_result.and_then(|()| value.serialize(&mut unwritten)).is_ok() {
        let length = STACK_BUFFER_BYTES.saturating_sub(unwritten.len());
        return *blake3::hash(message.get(..length).unwrap_or_default()).as_bytes();
    }
    let content = canonical_bytes(value);
    let parts: Vec<&[u8]> = parts.iter().copied().chain([content.as_slice()]).collect();
    tagged_hash(domain, &parts)
}

/// The canonical encoding of a value (borsh).
///
/// # Panics
/// Panics if a list has 2^32 items or more, which is impossible for a list that was decoded or is within the limits.
#[must_use]
pub fn canonical_bytes<T: BorshSerialize>(value: &T) -> Vec<u8> {
    let mut bytes = allocate_encoding_buffer(value);
    append_canonical_bytes(&mut bytes, value);
    bytes
}

/// Returns an empty buffer with exactly the capacity needed to encode `value`. Measuring the encoding first is cheaper
/// than growing the buffer.
pub(crate) fn allocate_encoding_buffer<T: BorshSerialize>(value: &T) -> Vec<u8> {
    Vec::with_capacity(borsh::object_length(value).unwrap_or_default())
}

/// Appends the canonical encoding of `value` to `bytes`. For a large value, this lets the caller reserve the buffer
/// first.
///
/// # Panics
/// Panics under the same conditions as [`canonical_bytes`].
pub fn append_canonical_bytes<T: BorshSerialize>(bytes: &mut Vec<u8>, value: &T) {
    value.serialize(bytes).expect("encoding into memory cannot fail: every length fits in 32 bits");
}

/// Deserialises a Borsh-encoded `Vec<u8>` without first zeroing its buffer, which is faster for large vectors.
pub(crate) fn read_bytes<R: Read>(reader: &mut R) -> io::Result<Vec<u8>> {
    const INITIAL_CAPACITY_MAX: u32 = 1 << 20;
    let length = u32::deserialize_reader(reader)?;
    let mut bytes = Vec::with_capacity(usize::try_from(length.min(INITIAL_CAPACITY_MAX)).unwrap_or_default());
    let read = reader.take(length.into()).read_to_end(&mut bytes)?;
    if u32::try_from(read).ok() != Some(length) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{read} bytes of {length}")));
    }
    Ok(bytes)
}

/// Deserialises a Borsh-encoded `Vec<T>`, preallocating space for up to 256 items.
pub(crate) fn read_list<T: BorshDeserialize, R: Read>(reader: &mut R) -> io::Result<Vec<T>> {
    const INITIAL_CAPACITY_MAX: u32 = 256;
    let length = u32::deserialize_reader(reader)?;
    let mut list = Vec::with_capacity(usize::try_from(length.min(INITIAL_CAPACITY_MAX)).unwrap_or_default());
    for _ in 0..length {
        list.push(T::deserialize_reader(reader)?);
    }
    Ok(list)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_round_trips_through_its_encoding() {
        for length in [0, 1, 256, 257, 1_000] {
            let list = vec![(7_u16, true); length];
            let encoded = canonical_bytes(&list);
            assert_eq!(read_list(&mut encoded.as_slice()).ok(), Some(list));
            let cut = encoded.len().saturating_sub(1);
            assert!(read_list::<(u16, bool), _>(&mut encoded.get(..cut).unwrap_or_default()).is_err(), "{length}");
        }
    }

    #[test]
    fn bytes_are_read_whole_or_not_at_all() {
        for length in [0, 1, 31, 32, 33, 5_000] {
            let bytes = vec![7; length];
            let encoded = canonical_bytes(&bytes);
            assert_eq!(read_bytes(&mut encoded.as_slice()).ok(), Some(bytes));
            for cut in 0..encoded.len() {
                assert!(read_bytes(&mut encoded.get(..cut).unwrap_or_default()).is_err(), "{cut} of {}", encoded.len());
            }
        }
        assert!(read_bytes(&mut [255; 8].as_slice()).is_err());
    }
}
