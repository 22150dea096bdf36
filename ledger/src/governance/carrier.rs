//! Encodes a signed change as a [`ConfigurationChange`], for the log, batch records and prover evidence.
//!
//! Like a [`Setting`](crate::setting::Setting), a signed change is encoded as `RemoveProvers` with pseudo-keys. The
//! first holds a tag and a length. The rest hold the change's canonical bytes in 32-byte chunks, with the last chunk
//! padded with zeros.

use borsh::BorshDeserialize;

use super::SignedChange;
use crate::change::DecodedChange;
use crate::entry::ConfigurationChange;
use crate::identifier::{Party, canonical_bytes};

/// The prefix that marks the key list of a `RemoveProvers` change as an encoded governor-signed change. Its last byte
/// is the encoding version.
const SIGNED_CHANGE_TAG: &[u8; 16] = b"seriatim change1";

impl SignedChange {
    /// Encodes the signed change as the [`ConfigurationChange`] that is written to the log.
    ///
    /// # Panics
    /// Panics if the encoding has 2^32 bytes or more, which the limits on keys and signatures prevent.
    #[must_use]
    pub fn carrier(&self) -> ConfigurationChange {
        let bytes = canonical_bytes(self);
        let length = u32::try_from(bytes.len()).expect("a change is small");
        let header = [SIGNED_CHANGE_TAG.as_slice(), &length.to_le_bytes()].concat();
        let key = |piece: &[u8]| {
            let mut key = [0; 32];
            key.iter_mut().zip(piece).for_each(|(slot, byte)| *slot = *byte);
            Party::from_bytes(key)
        };
        ConfigurationChange::RemoveProvers([header.as_slice()].into_iter().chain(bytes.chunks(32)).map(key).collect())
    }

    /// Decodes a signed change that [`Self::carrier`] encoded, or returns `None` for any other change.
    #[must_use]
    pub fn of(change: &ConfigurationChange) -> Option<Self> {
        let ConfigurationChange::RemoveProvers(keys) = change else { return None };
        let (header, pieces) = keys.split_first()?;
        header.as_bytes().strip_prefix(SIGNED_CHANGE_TAG)?;
        let bytes: Vec<u8> = pieces.iter().flat_map(|piece| *piece.as_bytes()).collect();
        let signed = Self::deserialize(&mut bytes.as_slice()).ok()?;
        (signed.carrier() == *change).then_some(signed)
    }
}

/// Expands a governor-signed change into the equivalent ordinary configuration changes. Any other change is returned as
/// it is.
#[must_use]
pub fn plain_changes(change: &ConfigurationChange) -> Vec<ConfigurationChange> {
    match DecodedChange::decode_with_newest_protocol(change).into_signed_change() {
        Some(SignedChange { change, .. }) => change.before.changes_to(&change.after),
        None => vec![change.clone()],
    }
}
