//! The text forms of a party: 64 hexadecimal digits, or an address whose checksum detects every single-character error.

use std::str::FromStr;

use bech32::primitives::decode::CheckedHrpstring;
use bech32::{Bech32m, Hrp};
use curve25519_dalek::edwards::CompressedEdwardsY;

use crate::identifier::{IdentifierSyntax, Party, parse_hex_id};

/// The Bech32m human-readable prefix of an address, which precedes the separator `1`.
const ADDRESS_PREFIX: Hrp = Hrp::parse_unchecked("party");

impl Party {
    /// Formats the party id as a Bech32m address (BIP 350), whose checksum detects up to four wrong characters. An
    /// address is accepted wherever a party id is parsed.
    #[must_use]
    #[expect(clippy::missing_panics_doc, reason = "it is short enough")]
    pub fn address(&self) -> String {
        bech32::encode::<Bech32m>(ADDRESS_PREFIX, self.as_bytes()).expect("32 bytes are within the limit of the code")
    }
}

impl FromStr for Party {
    type Err = IdentifierSyntax;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let bytes = if text.get(..6).is_some_and(|prefix| prefix.eq_ignore_ascii_case("party1")) {
            let syntax_error = || IdentifierSyntax::new("a valid party address (check for typing errors)", text);
            let address = CheckedHrpstring::new::<Bech32m>(text).map_err(|_fault| syntax_error())?;
            let bytes: Vec<u8> = address.byte_iter().collect();
            bytes.try_into().map_err(|_other| syntax_error())?
        } else {
            let syntax_error =
                |_syntax| IdentifierSyntax::new("64 hexadecimal digits, or an address that begins with party1", text);
            parse_hex_id(text).map_err(syntax_error)?
        };
        if !is_usable_key(bytes) {
            return Err(IdentifierSyntax::new("a party's public key (check for a mistyped digit)", text));
        }
        Ok(Self::from_bytes(bytes))
    }
}

/// Whether the bytes are a valid Ed25519 public key that is not of small order. Funds paid to an invalid key (about
/// half of all 32-byte values) would be lost, and anyone can sign for a small-order key.
pub(crate) fn is_usable_key(bytes: [u8; 32]) -> bool {
    CompressedEdwardsY(bytes).decompress().is_some_and(|key| !key.is_small_order())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

    use super::*;
    use crate::signature::SigningKey;

    #[test]
    fn a_party_parses_in_both_forms_but_not_with_a_mistyped_address() {
        for seed in 0..8 {
            let party = SigningKey::from_seed([seed; 32]).party();
            let address = party.address();
            assert_eq!(address.parse::<Party>().unwrap(), party);
            assert_eq!(format!(" {}\n", address.to_uppercase()).parse::<Party>().unwrap(), party);
            assert_eq!(party.to_string().parse::<Party>().unwrap(), party);
            for index in 0..address.len() {
                for wrong in "0123456789abcdefghijklmnopqrstuvwxyz".chars() {
                    let mut typed: Vec<char> = address.chars().collect();
                    if std::mem::replace(&mut typed[index], wrong) != wrong {
                        let typed: String = typed.into_iter().collect();
                        assert!(typed.parse::<Party>().is_err(), "{typed} for {address}");
                    }
                }
                let mut short = address.clone();
                short.remove(index);
                assert!(short.parse::<Party>().is_err(), "{short} for {address}");
            }
        }
    }

    #[test]
    fn bytes_that_are_not_a_public_key_do_not_parse_as_a_party() {
        let digits = SigningKey::from_seed([1; 32]).party().to_string();
        let mistyped = (0..64).filter(|index| {
            let mut typed = digits.clone().into_bytes();
            typed[*index] = if typed[*index] == b'7' { b'8' } else { b'7' };
            String::from_utf8(typed).unwrap().parse::<Party>().is_err()
        });
        assert!(mistyped.count() > 16, "about half of all numbers are no keys");
        for text in ["party", "", &"0".repeat(64), &format!("01{}", "0".repeat(62))] {
            assert!(text.parse::<Party>().is_err(), "{text}");
        }
    }
}
