//! Wire conversions for individual fields: identifiers, canonical encodings and numbers.

use std::fmt::Display;
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use ledger::identifier::canonical_bytes;
use ledger::{AtomicGroupId, ClusterId, Hash, OutputId, Party, TermsId, TransactionId};

use super::{ConversionFault, Doubt};

/// A 32-byte identifier type, such as a transaction id, a party id or a hash.
pub trait Identifier: Copy {
    /// Creates an identifier from its 32 bytes.
    fn from_array(bytes: [u8; 32]) -> Self;
    /// Returns the identifier's 32 bytes.
    fn bytes(&self) -> &[u8; 32];
}

macro_rules! identifiers {
    ($($name:ident),+) => {$(
        impl Identifier for $name {
            fn from_array(bytes: [u8; 32]) -> Self {
                Self::from_bytes(bytes)
            }

            fn bytes(&self) -> &[u8; 32] {
                self.as_bytes()
            }
        }
    )+};
}

identifiers!(AtomicGroupId, ClusterId, Hash, OutputId, Party, TermsId, TransactionId);

/// Decodes a 32-byte identifier from a message field.
///
/// # Errors
/// If the field is missing or is not 32 bytes long.
pub fn identifier<T: Identifier>(field: &'static str, bytes: &[u8]) -> Result<T, ConversionFault> {
    if bytes.is_empty() {
        return Err(ConversionFault::missing(field));
    }
    let wrong_length = |_| ConversionFault::new(field, Doubt::Length { expected: 32, found: bytes.len() });
    Ok(T::from_array(bytes.try_into().map_err(wrong_length)?))
}

/// Decodes a value from its canonical encoding in a message field.
///
/// # Errors
/// If the field is missing, or is not exactly one canonical encoding.
pub fn decode_canonical<T: BorshDeserialize>(field: &'static str, bytes: &[u8]) -> Result<T, ConversionFault> {
    if bytes.is_empty() {
        return Err(ConversionFault::missing(field));
    }
    T::try_from_slice(bytes).map_err(|fault| ConversionFault::new(field, Doubt::NotCanonical(fault.to_string())))
}

/// Parses a value from a text field.
///
/// # Errors
/// If the text is not a valid value of type `T`.
pub fn parse_field<T: FromStr<Err: Display>>(field: &'static str, text: &str) -> Result<T, ConversionFault> {
    text.parse().map_err(|fault: T::Err| ConversionFault::new(field, Doubt::NotCanonical(fault.to_string())))
}

/// Returns the canonical encoding of a value, for use in a Protobuf field.
pub(super) fn encode_canonical<T: BorshSerialize>(value: &T) -> Bytes {
    canonical_bytes(value).into()
}

/// Copies the bytes of an identifier, for use in a Protobuf field.
pub(super) fn id_to_bytes<T: Identifier>(value: &T) -> Bytes {
    Bytes::copy_from_slice(value.bytes())
}

/// Returns the value of a required field, or an error if the field is missing.
pub(super) fn require_field<T>(field: &'static str, value: Option<T>) -> Result<T, ConversionFault> {
    value.ok_or(ConversionFault::missing(field))
}

/// Converts a number to a narrower type.
pub(super) fn narrow_integer<T: TryFrom<u64>>(field: &'static str, number: u64) -> Result<T, ConversionFault> {
    T::try_from(number).map_err(|_too_large| ConversionFault::new(field, Doubt::OutOfRange(number)))
}
