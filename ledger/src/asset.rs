//! Asset types: an issuer and a symbol.

use std::fmt;
use std::io::{self, Read, Write};
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::identifier::Party;

/// The maximum length of an asset symbol, in bytes. It fits an ISIN (12 bytes) or a currency pair with a suffix.
pub const SYMBOL_BYTES_MAX: usize = 16;

/// An asset's short name under its issuer: 1 to [`SYMBOL_BYTES_MAX`] ASCII letters, digits, `.`, `-` or `_`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Symbol {
    // The symbol's text, padded with zero bytes. No symbol contains a zero byte, so the arrays sort in the same order
    // as the texts.
    bytes: [u8; SYMBOL_BYTES_MAX],
}

/// The error returned when text is not a valid asset symbol.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a symbol is 1 to 16 ASCII letters, digits, '.', '-' or '_', found {invalid_text:?}")]
pub struct SymbolSyntax {
    invalid_text: String,
}

impl Symbol {
    /// The symbol as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        // The conversion cannot fail, because the constructor accepts only ASCII.
        std::str::from_utf8(self.unpadded_bytes()).unwrap_or_default()
    }

    fn unpadded_bytes(&self) -> &[u8] {
        let length = self.bytes.iter().position(|byte| *byte == 0).unwrap_or(SYMBOL_BYTES_MAX);
        self.bytes.get(..length).unwrap_or_default()
    }

    /// The symbol as [`SYMBOL_BYTES_MAX`] bytes, padded with zeros.
    #[must_use]
    pub const fn padded(&self) -> &[u8; SYMBOL_BYTES_MAX] {
        &self.bytes
    }
}

fn is_symbol(text: &[u8]) -> bool {
    (1..=SYMBOL_BYTES_MAX).contains(&text.len())
        && text.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
}

impl FromStr for Symbol {
    type Err = SymbolSyntax;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if !is_symbol(text.as_bytes()) {
            return Err(SymbolSyntax { invalid_text: text.chars().take(40).collect() });
        }
        let mut bytes = [0_u8; SYMBOL_BYTES_MAX];
        for (slot, byte) in bytes.iter_mut().zip(text.bytes()) {
            *slot = byte;
        }
        Ok(Self { bytes })
    }
}

impl fmt::Display for Symbol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl fmt::Debug for Symbol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), formatter)
    }
}

// A symbol is encoded as one length byte followed by its text. Decoding accepts only this canonical form.
impl BorshSerialize for Symbol {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        let text = self.unpadded_bytes();
        let length = u8::try_from(text.len()).expect("a symbol has at most 16 bytes");
        writer.write_all(&[length])?;
        writer.write_all(text)
    }
}

impl BorshDeserialize for Symbol {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        let length = usize::from(u8::deserialize_reader(reader)?);
        let mut bytes = [0_u8; SYMBOL_BYTES_MAX];
        let text = bytes
            .get_mut(..length)
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a symbol has at most 16 bytes"))?;
        reader.read_exact(text)?;
        if !is_symbol(text) {
            let found = String::from_utf8_lossy(text).into_owned();
            return Err(io::Error::new(io::ErrorKind::InvalidData, SymbolSyntax { invalid_text: found }));
        }
        Ok(Self { bytes })
    }
}

/// An asset, identified by its issuer and symbol. `USD` from two different issuers is two asset types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize)]
pub struct AssetType {
    /// The party that issues and redeems the asset.
    pub issuer: Party,
    /// The asset's name, unique for its issuer.
    pub symbol: Symbol,
}

impl fmt::Display for AssetType {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}@{}", self.symbol, self.issuer)
    }
}
