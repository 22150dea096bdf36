//! Several kinds of messages between nodes share [`seams::Method::Status`]. Each kind begins with its own prefix.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use ledger::identifier::append_canonical_bytes;

/// The byte prefix that identifies one kind of message between nodes, in both requests and responses. Its last byte is
/// the format version.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MessagePrefix(pub(crate) &'static [u8]);

impl MessagePrefix {
    pub(crate) fn matches(self, message: &[u8]) -> bool {
        message.starts_with(self.0)
    }

    pub(crate) fn encode(self, message: &impl BorshSerialize) -> Bytes {
        let mut bytes = self.0.to_vec();
        append_canonical_bytes(&mut bytes, message);
        bytes.into()
    }

    /// Decodes a message with this prefix. Returns `None` for any other message, such as the response of a release that
    /// does not support this kind.
    pub(crate) fn decode<T: BorshDeserialize>(self, message: &[u8]) -> Option<T> {
        T::try_from_slice(message.strip_prefix(self.0)?).ok()
    }
}
