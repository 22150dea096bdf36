//! The wire format of swap messages: a 16-byte type tag, a version byte, and the canonical encoding of the content.

use std::io::{self, Read, Write};

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::identifier::canonical_bytes;
use ledger::policy::Authorization;
use ledger::{Limits, Signature};

use super::{SwapAcceptance, SwapFault, SwapOffer};

const BASE_FORMAT_VERSION: u8 = 1;
/// The format version of an acceptance that is signed under a signing policy instead of with the founding key.
const SIGNING_POLICY_FORMAT_VERSION: u8 = 2;
/// An always invalid signature that marks a Borsh-encoded swap acceptance as containing an [`Authorization`]. The
/// sentinel is needed because that encoding has no version field.
const AUTHORIZATION_FORMAT_MARKER: Signature = Signature::from_bytes([0xff; 64]);
/// The maximum size of a swap message. A message is at most slightly larger than the resulting transaction.
const MESSAGE_BYTES_MAX: usize = Limits::V1.transaction_bytes_max + 1_024;

#[derive(Clone, Copy, PartialEq, Eq)]
struct MessageKind {
    tag: &'static [u8; 16],
    name: &'static str,
    version_max: u8,
}

const OFFER_MESSAGE_KIND: MessageKind =
    MessageKind { tag: b"seriatim offer..", name: "an offer", version_max: BASE_FORMAT_VERSION };
const ACCEPTANCE_MESSAGE_KIND: MessageKind =
    MessageKind { tag: b"seriatim accept.", name: "an acceptance", version_max: SIGNING_POLICY_FORMAT_VERSION };

impl SwapOffer {
    /// Encodes the offer for delivery to the counterparty.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        OFFER_MESSAGE_KIND.encode(BASE_FORMAT_VERSION, self)
    }

    /// Decodes an offer that [`Self::encode`] produced.
    ///
    /// # Errors
    /// If the bytes are not exactly one offer of a known version.
    pub fn decode(bytes: &[u8]) -> Result<Self, SwapFault> {
        OFFER_MESSAGE_KIND.decode(bytes, |_, content| borsh::from_slice(content))
    }
}

impl SwapAcceptance {
    /// Encodes the acceptance for delivery to the offering party.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match &self.authorization {
            Authorization::FoundingKey(signature) => {
                ACCEPTANCE_MESSAGE_KIND.encode(BASE_FORMAT_VERSION, &(&self.body, signature))
            }
            Authorization::Policy { id, signatures } => {
                ACCEPTANCE_MESSAGE_KIND.encode(SIGNING_POLICY_FORMAT_VERSION, &(&self.body, id, signatures))
            }
        }
    }

    /// Decodes an acceptance that [`Self::encode`] produced.
    ///
    /// # Errors
    /// If the bytes are not exactly one acceptance of a known version.
    pub fn decode(bytes: &[u8]) -> Result<Self, SwapFault> {
        ACCEPTANCE_MESSAGE_KIND.decode(bytes, |version, content| {
            if version == BASE_FORMAT_VERSION {
                let (body, signature) = borsh::from_slice(content)?;
                return Ok(Self { body, authorization: Authorization::FoundingKey(signature) });
            }
            let (body, id, signatures) = borsh::from_slice(content)?;
            Ok(Self { body, authorization: Authorization::Policy { id, signatures } })
        })
    }
}

impl BorshSerialize for SwapAcceptance {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        if let Authorization::FoundingKey(signature) = &self.authorization
            && *signature != AUTHORIZATION_FORMAT_MARKER
        {
            return (&self.body, signature).serialize(writer);
        }
        (&self.body, AUTHORIZATION_FORMAT_MARKER, &self.authorization).serialize(writer)
    }
}

impl BorshDeserialize for SwapAcceptance {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        let (body, signature): (_, Signature) = BorshDeserialize::deserialize_reader(reader)?;
        if signature == AUTHORIZATION_FORMAT_MARKER {
            return Ok(Self { body, authorization: Authorization::deserialize_reader(reader)? });
        }
        Ok(Self { body, authorization: Authorization::FoundingKey(signature) })
    }
}

impl MessageKind {
    fn encode(self, version: u8, message: &impl BorshSerialize) -> Vec<u8> {
        canonical_bytes(&(self.tag, version, message))
    }

    fn decode<T>(self, bytes: &[u8], read: fn(u8, &[u8]) -> io::Result<T>) -> Result<T, SwapFault> {
        let Self { name, version_max, .. } = self;
        let reason = match bytes.strip_prefix(self.tag) {
            _ if bytes.len() > MESSAGE_BYTES_MAX => format!("{} bytes are too many for {name}", bytes.len()),
            Some([version, content @ ..]) if (BASE_FORMAT_VERSION..=version_max).contains(version) => {
                match read(*version, content) {
                    Ok(message) => return Ok(message),
                    Err(fault) => format!("this is {name} that was truncated or modified: {fault}"),
                }
            }
            Some([version, ..]) => {
                format!("this is {name} of version {version}, but this binary reads up to version {version_max}")
            }
            Some([]) => format!("this is {name} that was truncated"),
            None => {
                match [OFFER_MESSAGE_KIND, ACCEPTANCE_MESSAGE_KIND].iter().find(|other| bytes.starts_with(other.tag)) {
                    Some(other) => format!("this is {}, not {name}", other.name),
                    None => format!("this is not {name}"),
                }
            }
        };
        Err(SwapFault::Unreadable(reason))
    }
}
