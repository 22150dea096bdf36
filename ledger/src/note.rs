//! Notes: statements that a transaction carries beside its intent, from protocol version 5 on.
//!
//! A note moves nothing. It gives a payment or terms the reference under which a party knows them, or it describes an asset.
//!
//! Invariant: no two committed notes that the ledger remembers ([`crate::memory`]) have the same [`NoteId`]. So a party's
//! reference stands for one settlement, however often and by whomever it is sent.

use std::fmt;
use std::io::{self, Read, Write};
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::asset::AssetType;
use crate::identifier::{NoteId, Party, TermsId, tagged_hash_of};

/// Longest reference, in bytes: as long as the remittance information of ISO 20022.
pub const REFERENCE_BYTES_MAX: usize = 140;
/// Longest name of an asset, in bytes.
pub const ASSET_NAME_BYTES_MAX: usize = 64;
/// Most decimals of an asset. With more, not one whole unit would fit in a quantity.
pub const DECIMALS_MAX: u8 = 38;
/// Most notes of one transaction. Each costs every replica a look-up.
pub const NOTES_MAX: usize = 1_024;

const _: () = assert!(REFERENCE_BYTES_MAX <= 255 && ASSET_NAME_BYTES_MAX <= 255, "the length of a text is one byte");

/// One line of 1 to `BYTES_MAX` bytes of UTF-8, without control characters, and without a space at either end.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShortText<const BYTES_MAX: usize>(Box<str>);

/// A party's own name for a settlement, such as the number of a trade. Letter case matters.
pub type SettlementReference = ShortText<REFERENCE_BYTES_MAX>;
/// The name of an asset, for people.
pub type AssetName = ShortText<ASSET_NAME_BYTES_MAX>;

/// Why a text is no reference or name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ShortTextSyntax {
    /// It has no characters.
    #[error("is empty")]
    Empty,
    /// It is too long.
    #[error("has {bytes} bytes, but the limit is {bytes_max}")]
    TooLong {
        /// Its length in bytes.
        bytes: usize,
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// It has a character of the Unicode category Cc.
    #[error("has a control character, such as a tab or a line break")]
    Control,
    /// People could not tell it from the same text without the space.
    #[error("begins or ends with a space")]
    Padded,
}

impl<const BYTES_MAX: usize> ShortText<BYTES_MAX> {
    /// The text.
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

// One length byte, then the text. Nothing decodes that the constructor refuses.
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

/// The part of its transaction that a reference names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum ReferenceTarget {
    /// The output with this index, a position: the party pays it. A transfer command has only payment 0.
    Payment(u16),
    /// The terms with this index, which the transaction proposes or settles. A settle command has only terms 0.
    Terms(u16),
}

/// What an issuer says about its asset. The first description of an asset stays for ever.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct AssetDescription {
    /// The asset. Its issuer signs.
    pub asset: AssetType,
    /// Its name, such as `US dollar`.
    pub name: AssetName,
    /// One whole unit is ten to this power minor units. At most [`DECIMALS_MAX`].
    pub decimals: u8,
}

/// A statement that a transaction carries.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum Note {
    /// A party gives a payment or terms its reference.
    Reference {
        /// The party whose reference it is. It signs, and it is a party to the terms.
        party: Party,
        /// The reference.
        reference: SettlementReference,
        /// The payment or the terms.
        target: ReferenceTarget,
    },
    /// An issuer describes its asset.
    Description(AssetDescription),
}

impl Note {
    /// The identifier of what can be said only once: the party's reference, or the asset.
    #[must_use]
    pub fn id(&self) -> NoteId {
        match self {
            Self::Reference { party, reference, .. } => NoteId::of_reference(party, reference),
            Self::Description(description) => {
                NoteId::from_bytes(tagged_hash_of(b"seriatim asset..", &[], &description.asset))
            }
        }
    }

    /// The party that has to sign the note.
    #[must_use]
    pub const fn author(&self) -> Party {
        match self {
            Self::Reference { party, .. } => *party,
            Self::Description(description) => description.asset.issuer,
        }
    }
}

impl NoteId {
    /// The identifier of every note with this reference of this party.
    #[must_use]
    pub fn of_reference(party: &Party, reference: &SettlementReference) -> Self {
        Self::from_bytes(tagged_hash_of(b"seriatim ref....", &[party.as_bytes()], reference))
    }

    /// Its key in the index of settled terms, which has committed notes too. The hashes' domains keep the two apart.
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
    fn a_reference_decodes_only_if_it_can_be_typed() {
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
            let typed = text.parse::<SettlementReference>();
            assert_eq!(typed.clone().map(drop), expected, "{text:?}");
            let bytes = [&[u8::try_from(text.len()).unwrap_or_default()], text.as_bytes()].concat();
            assert_eq!(SettlementReference::try_from_slice(&bytes).ok(), typed.clone().ok(), "{text:?}");
            assert!(typed.iter().all(|typed| canonical_bytes(typed) == bytes));
        }
        assert!(SettlementReference::try_from_slice(&[1, 0xFF]).is_err());
    }
}
