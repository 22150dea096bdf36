//! How a signed change travels through the order, the records of batches and provers' evidence.
//!
//! Like a [`Setting`](crate::setting::Setting), it is a removal of provers whose keys are no keys: a tag and a length, and then its
//! canonical bytes in pieces of 32, the last one filled with zeros.

use borsh::BorshDeserialize;

use super::SignedChange;
use crate::change::DecodedChange;
use crate::entry::ConfigurationChange;
use crate::identifier::{Party, canonical_bytes};

/// The first half of the first key. It ends with the version of the encoding.
const TAG: &[u8; 16] = b"seriatim change1";

impl SignedChange {
    /// The change of the configuration in which it is ordered.
    ///
    /// # Panics
    /// If it has 2^32 bytes, which the limits of keys and signatures forbid.
    #[must_use]
    pub fn carrier(&self) -> ConfigurationChange {
        let bytes = canonical_bytes(self);
        let length = u32::try_from(bytes.len()).expect("a change is small");
        let header = [TAG.as_slice(), &length.to_le_bytes()].concat();
        let key = |piece: &[u8]| {
            let mut key = [0; 32];
            key.iter_mut().zip(piece).for_each(|(slot, byte)| *slot = *byte);
            Party::from_bytes(key)
        };
        ConfigurationChange::RemoveProvers([header.as_slice()].into_iter().chain(bytes.chunks(32)).map(key).collect())
    }

    /// The inverse of [`Self::carrier`].
    #[must_use]
    pub fn of(change: &ConfigurationChange) -> Option<Self> {
        let ConfigurationChange::RemoveProvers(keys) = change else { return None };
        let (header, pieces) = keys.split_first()?;
        header.as_bytes().strip_prefix(TAG)?;
        let bytes: Vec<u8> = pieces.iter().flat_map(|piece| *piece.as_bytes()).collect();
        let signed = Self::deserialize(&mut bytes.as_slice()).ok()?;
        (signed.carrier() == *change).then_some(signed)
    }
}

/// What a recorded change did, in the terms of a ledger without governors: the change itself, unless it carries a signed one.
#[must_use]
pub fn plain_changes(change: &ConfigurationChange) -> Vec<ConfigurationChange> {
    match DecodedChange::claimed(change).signed() {
        Some(SignedChange { change, .. }) => change.before.changes_to(&change.after),
        None => vec![change.clone()],
    }
}
