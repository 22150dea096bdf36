//! Notes: metadata that a transaction can carry from protocol version 5 on.
//!
//! A note transfers no value. It either attaches a party's reference to a payment or terms, or describes an asset.
//!
//! Invariant: no two committed notes that the ledger retains ([`crate::reference_retention`]) have the same [`NoteId`].
//! A party's reference therefore identifies one settlement, no matter how often or by whom it is submitted.

use std::fmt;
use std::io::{self, Read, Write};
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::asset::AssetType;
use crate::identifier::{NoteId, Party, TermsId, tagged_hash_of_value};

/// The maximum length of a reference in bytes, which matches the remittance information field of ISO 20022.
pub const REFERENCE_BYTES_MAX: usize = 140;
/// Longest name of an asset, in bytes.
pub const ASSET_NAME_BYTES_MAX: usize = 64;
/// The maximum number of decimals of an asset. With more, a single whole unit would overflow a quantity.
pub const DECIMALS_MAX: u8 = 38;
/// The maximum number of notes in a transaction. Each note costs every replica one lookup.
pub const NOTES_MAX: usize = 1_024;

const _: () = assert!(REFERENCE_BYTES_MAX <= 255 && ASSET_NAME_BYTES_MAX <= 255, "the length of a text is one byte");

/// One line of 1 to `BYTES_MAX` bytes of UTF-8, without control characters, and without a space at either end.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShortText<const BYTES_MAX: usize>(Box<str>);

/// A party's own case-sensitive identifier for a settlement, such as a trade number.
pub type SettlementReference = ShortText<REFERENCE_BYTES_MAX>;
/// The human-readable name of an asset.
pub type AssetName = ShortText<ASSET_NAME_BYTES_MAX>;

/// The reason why text is not a valid reference or asset name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ShortTextSyntax {
    /// The text is empty.
    #[error("is empty")]
    Empty,
    /// The text exceeds the length limit.
    #[error("has {bytes} bytes, but the limit is {bytes_max}")]
    TooLong {
        /// The length of the text in bytes.
        bytes: usize,
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// The text contains a control character (Unicode category Cc).
    #[error("has a control character, such as a tab or a line break")]
    Control,
    /// The text begins or ends with a space, which makes it look identical to the trimmed text.
    #[error("begins or ends with a space")]
    Padded,
}

impl<const BYTES_MAX: usize> ShortText<BYTES_MAX> {
    /// Returns the text as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl<const BYTES_MAX: usize> TryFrom<String> for ShortText<BYTES_MAX> {
    type Error = ShortTextSyntax;

    fn try_from(text: String) -> Result<Self, ShortTextSyntax> {
        if text.is_empty() {
            Err(ShortTextSyntax::Empty)
        } else if text.len() > BYTES_MAX {
            Err(ShortTextSyntax::TooLong { bytes: text.len(), bytes_max: BYTES_MAX })
        } else if text.contains(char::is_control) {
            Err(ShortTextSyntax::Control)
        } else if text.starts_with(' ') || text.ends_with(' ') {
            Err(ShortTextSyntax::Padded)
        } else {
            Ok(Self(text.into()))
        }
    }
}

impl<const BYTES_MAX: usize> FromStr for ShortText<BYTES_MAX> {
    type Err = ShortTextSyntax;

    fn from_str(text: &str) -> Result<Self, ShortTextSyntax> {
        text.to_owned().try_into()
    }
}

impl<const BYTES_MAX: usize> fmt::Display for ShortText<BYTES_MAX> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&self.0)
    }
}

// The encoding is one length byte followed by the text. Decoding applies the same validation as the constructor.
impl<const BYTES_MAX: usize> BorshSerialize for ShortText<BYTES_MAX> {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        u8::try_from(self.0.len()).map_err(io::Error::other)?.serialize(writer)?;
        writer.write_all(self.0.as_bytes())
    }
}

impl<const BYTES_MAX: usize> BorshDeserialize for ShortText<BYTES_MAX> {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        let mut bytes = vec![0; usize::from(u8::deserialize_reader(reader)?)];
        reader.read_exact(&mut bytes)?;
        let text = String::from_utf8(bytes).map_err(|fault| io::Error::new(io::ErrorKind::InvalidData, fault))?;
        text.try_into().map_err(|fault| io::Error::new(io::ErrorKind::InvalidData, fault))
    }
}

/// The payment or terms within a transaction to which a reference is attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum ReferenceTarget {
    /// A payment by the party, identified by the index of the position that it creates. For a transfer command, the
    /// index is always 0.
    Payment(u16),
    /// Terms that the transaction proposes or settles, identified by their index in the transaction. For a settle
    /// command, the index is always 0.
    Terms(u16),
}

/// An asset's name and number of decimals, as declared by its issuer. The first description of an asset is permanent.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct AssetDescription {
    /// The described asset, whose issuer must sign the transaction.
    pub asset: AssetType,
    /// The asset's display name, such as `US dollar`.
    pub name: AssetName,
    /// The number of decimal digits, so that one whole unit is `10^decimals` minor units. At most [`DECIMALS_MAX`].
    pub decimals: u8,
}

/// Metadata attached to a transaction: a party's reference, or an asset's name and decimals.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum Note {
    /// Attaches a party's reference to a payment or terms.
    Reference {
        /// The party that owns the reference. It must sign the transaction and, if the target is terms, be a party to
        /// them.
        party: Party,
        /// The party's own identifier for the payment or terms.
        reference: SettlementReference,
        /// The payment or terms to which the reference is attached.
        target: ReferenceTarget,
    },
    /// Declares an asset's name and decimals on behalf of its issuer.
    Description(AssetDescription),
}

impl Note {
    /// Returns the note's uniqueness key, which is derived from the party and reference, or from the described asset.
    #[must_use]
    pub fn id(&self) -> NoteId {
        match self {
            Self::Reference { party, reference, .. } => NoteId::of_reference(party, reference),
            Self::Description(description) => {
                NoteId::from_bytes(tagged_hash_of_value(b"seriatim asset..", &[], &description.asset))
            }
        }
    }

    /// Returns the party that must sign a transaction with this note: the reference's owner, or the asset's issuer.
    #[must_use]
    pub const fn author(&self) -> Party {
        match self {
            Self::Reference { party, .. } => *party,
            Self::Description(description) => description.asset.issuer,
        }
    }
}

impl NoteId {
    /// Returns the note id for `party`'s `reference`. The id does not depend on the payment or terms that the reference
    /// is attached to.
    #[must_use]
    pub fn of_reference(party: &Party, reference: &SettlementReference) -> Self {
        Self::from_bytes(tagged_hash_of_value(b"seriatim ref....", &[party.as_bytes()], reference))
    }

    /// Returns the key under which the note is stored for duplicate detection. Notes and settled terms share one index,
    /// and domain separation prevents their keys from colliding.
    #[must_use]
    pub const fn index_key(&self) -> TermsId {
        TermsId::from_bytes(*self.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identifier::canonical_bytes;

    #[test]
    fn decoding_and_parsing_accept_the_same_references() {
        let longest = "é".repeat(70);
        for (text, expected) in [
            ("T-1", Ok(())),
            ("trade 7/a <b>", Ok(())),
            (&longest, Ok(())),
            (&format!("{longest}x"), Err(ShortTextSyntax::TooLong { bytes: 141, bytes_max: 140 })),
            ("", Err(ShortTextSyntax::Empty)),
            ("a\nb", Err(ShortTextSyntax::Control)),
            ("a\u{9b}b", Err(ShortTextSyntax::Control)),
            ("T-1 ", Err(ShortTextSyntax::Padded)),
            (" T-1", Err(ShortTextSyntax::Padded)),
        ] {
            let parsed = text.parse::<SettlementReference>();
            assert_eq!(parsed.clone().map(drop), expected, "{text:?}");
            let bytes = [&[u8::try_from(text.len()).unwrap_or_default()], text.as_bytes()].concat();
            assert_eq!(SettlementReference::try_from_slice(&bytes).ok(), parsed.clone().ok(), "{text:?}");
            assert!(parsed.iter().all(|parsed| canonical_bytes(parsed) == bytes));
        }
        assert!(SettlementReference::try_from_slice(&[1, 0xFF]).is_err());
    }
}
