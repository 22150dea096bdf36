//! The text format in which a governor sends a public key to the operator: the key's checksummed address, a dot, and a
//! signature made with the key.
//!
//! The signature proves possession of the private key, so a mistyped key or a pasted private key cannot become a
//! governor. Keys without a signature, as earlier releases printed them, are accepted with a warning.

use std::fmt;
use std::str::FromStr;

use client::Key;
use ledger::policy::PublicKey;
use ledger::{Party, Signature};

/// The message that a governor signs to prove possession of a key. Its first 16 bytes differ from those of every
/// message that the ledger accepts.
const PROOF_OF_POSSESSION_MESSAGE: &[u8; 48] = b"seriatim possess: this governor holds the secret";
const KEY_FORMAT_ADVICE: &str =
    "Use the whole output of `seriatim key --governor FILE`, not the name or the content of the file";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GovernorKey {
    pub(super) party: Party,
    possession_proof: Option<Signature>,
}

/// A list of governors' public keys, parsed from text in which commas, semicolons or white space separate the keys.
#[derive(Debug, Clone)]
pub(super) struct GovernorKeys(pub(super) Vec<GovernorKey>);

impl GovernorKey {
    pub(super) fn from_key(key: &Key) -> Self {
        Self { party: key.party(), possession_proof: Some(key.signing_key().sign(PROOF_OF_POSSESSION_MESSAGE)) }
    }

    /// Returns the governor's public key, and prints a warning if it came without a proof of possession.
    pub(super) fn public_key_with_possession_warning(&self) -> Party {
        if self.possession_proof.is_none() {
            eprintln!(
                "warning: nothing proves that a governor holds {}, so it may be mistyped, or be a key file's secret content. \
                 Use the output of `seriatim key --governor FILE`, or have that governor sign the appointment too",
                self.party
            );
        }
        self.party
    }
}

impl FromStr for GovernorKey {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (key, proof) = text.trim().split_once('.').map_or((text.trim(), None), |(key, proof)| (key, Some(proof)));
        let party: Party = key.parse().map_err(|fault| format!("{fault}. {KEY_FORMAT_ADVICE}"))?;
        let verify = |digits| {
            let signature = hex::decode(digits).ok().and_then(|bytes| bytes.try_into().ok()).map(Signature::from_bytes);
            let valid =
                signature.filter(|signature| PublicKey::from(party).verifies(PROOF_OF_POSSESSION_MESSAGE, signature));
            valid.ok_or_else(|| format!("the signature after {key} is mistyped or incomplete. {KEY_FORMAT_ADVICE}"))
        };
        Ok(Self { party, possession_proof: proof.map(verify).transpose()? })
    }
}

impl FromStr for GovernorKeys {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // Try the whole text as one key first, because a key may be written in space-separated groups.
        text.parse().map(|key| Self(vec![key])).or_else(|fault| {
            let items = text.split(|it: char| it.is_whitespace() || ",;".contains(it)).filter(|item| !item.is_empty());
            let keys: Vec<_> = items.map(str::parse).collect::<Result<_, _>>()?;
            if keys.is_empty() { Err(fault) } else { Ok(Self(keys)) }
        })
    }
}

impl fmt::Display for GovernorKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.possession_proof {
            Some(proof) => write!(formatter, "{}.{}", self.party.address(), hex::encode(proof.as_bytes())),
            None => write!(formatter, "{}", self.party),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_key_or_a_mismatched_possession_proof_is_refused() {
        let [key, other] = [1, 2].map(|seed| GovernorKey::from_key(&Key::from_seed([seed; 32])));
        let text = key.to_string();
        assert_eq!(format!("{text}\r\n{other}; ").parse().map(|GovernorKeys(keys)| keys), Ok(vec![key, other]));
        for (index, character) in text.char_indices() {
            for typo in ["", if character == '8' { "3" } else { "8" }] {
                assert!(
                    format!("{}{typo}{}", &text[..index], &text[index + 1..]).parse::<GovernorKey>().is_err(),
                    "{index}"
                );
            }
        }
        assert!(
            GovernorKey { possession_proof: other.possession_proof, ..key }.to_string().parse::<GovernorKey>().is_err()
        );
    }
}
