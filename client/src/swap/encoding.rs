//! The messages of a swap as bytes: a tag of 16 bytes, a version, and the canonical encoding.

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::Limits;
use ledger::identifier::canonical_bytes;

use super::{SwapAcceptance, SwapFault, SwapOffer};

const VERSION: u8 = 1;
/// No message is much longer than the transaction that it leads to.
const BYTES_MAX: usize = Limits::V1.transaction_bytes_max + 1_024;

#[derive(Clone, Copy, PartialEq, Eq)]
struct MessageKind {
    tag: &'static [u8; 16],
    name: &'static str,
}

const OFFER: MessageKind = MessageKind { tag: b"seriatim offer..", name: "an offer" };
const ACCEPTANCE: MessageKind = MessageKind { tag: b"seriatim accept.", name: "an acceptance" };

impl SwapOffer {
    /// The bytes for the channel.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        OFFER.encode(self)
    }

    /// Reads what [`Self::encode`] wrote.
    ///
    /// # Errors
    /// If the bytes are not exactly one offer of a known version.
    pub fn decode(bytes: &[u8]) -> Result<Self, SwapFault> {
        OFFER.decode(bytes)
    }
}

impl SwapAcceptance {
    /// The bytes for the channel.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        ACCEPTANCE.encode(self)
    }

    /// Reads what [`Self::encode`] wrote.
    ///
    /// # Errors
    /// If the bytes are not exactly one acceptance of a known version.
    pub fn decode(bytes: &[u8]) -> Result<Self, SwapFault> {
        ACCEPTANCE.decode(bytes)
    }
}

impl MessageKind {
    fn encode(self, message: &impl BorshSerialize) -> Vec<u8> {
        canonical_bytes(&(self.tag, VERSION, message))
    }

    fn decode<T: BorshDeserialize>(self, bytes: &[u8]) -> Result<T, SwapFault> {
        let name = self.name;
        let why = match bytes.strip_prefix(self.tag) {
            _ if bytes.len() > BYTES_MAX => format!("{} bytes are too many for {name}", bytes.len()),
            Some([VERSION, content @ ..]) => match borsh::from_slice(content) {
                Ok(message) => return Ok(message),
                Err(fault) => format!("this is {name} that was truncated or modified: {fault}"),
            },
            Some([version, ..]) => {
                format!("this is {name} of version {version}, but this binary reads version {VERSION}")
            }
            Some([]) => format!("this is {name} that was truncated"),
            None => match [OFFER, ACCEPTANCE].iter().find(|other| bytes.starts_with(other.tag)) {
                Some(other) => format!("this is {}, not {name}", other.name),
                None => format!("this is not {name}"),
            },
        };
        Err(SwapFault::Unreadable(why))
    }
}
