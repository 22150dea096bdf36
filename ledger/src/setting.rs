//! Replicated settings that [`Configuration`](crate::entry::Configuration) has no field for.
//!
//! Log entries, records of batches and provers' evidence all have room for a [`ConfigurationChange`] and for nothing else. So a
//! setting travels in one that had no effect before: the removal of a prover whose key is no key, but a tag and the setting.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::entry::ConfigurationChange;
use crate::identifier::{Party, canonical_bytes};
use crate::protocol::Protocol;

/// The first half of the key. Finding a private key whose public key begins like this takes 2^128 attempts.
const TAG: &[u8; 16] = b"seriatim setting";

/// A change of a replicated setting. Like any change of the configuration, it is a batch and begins an epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub enum Setting {
    /// Sets how long references are remembered ([`crate::memory`]), in milliseconds of log time, at least
    /// [`KEEP_HISTORY_MS_MIN`](crate::entry::KEEP_HISTORY_MS_MIN); `None` remembers them for ever.
    KeepReferences(Option<u64>),
    /// From now on, nodes show a party only what concerns it ([`crate::pass`]). There is no way back, because that would show
    /// everybody what was settled in private.
    MakePrivate,
    /// Whether pruning may delete batches that the required provers have not attested. By default, it waits for them.
    PruneUnattested(bool),
}

impl Setting {
    /// The protocol version before which it has no effect.
    #[must_use]
    pub const fn protocol(&self) -> Protocol {
        match self {
            Self::KeepReferences(_) => Protocol::REFERENCES,
            Self::MakePrivate => Protocol::PRIVACY,
            Self::PruneUnattested(_) => Protocol::PRUNING_WAITS,
        }
    }

    /// The change in which it is ordered.
    #[must_use]
    pub fn change(&self) -> ConfigurationChange {
        ConfigurationChange::RemoveProvers(vec![self.key()])
    }

    /// The tag and the setting in the form of a key.
    pub(crate) fn key(&self) -> Party {
        let mut key = [0; 32];
        key.iter_mut().zip(TAG.iter().chain(&canonical_bytes(self))).for_each(|(slot, byte)| *slot = *byte);
        Party::from_bytes(key)
    }

    /// The inverse of [`Self::change`].
    #[must_use]
    pub fn of(change: &ConfigurationChange) -> Option<Self> {
        let ConfigurationChange::RemoveProvers(keys) = change else { return None };
        let setting = Self::deserialize(&mut keys.first()?.as_bytes().strip_prefix(TAG)?).ok()?;
        (setting.change() == *change).then_some(setting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::Configuration;

    #[test]
    fn a_setting_has_one_encoding_which_changes_no_other_configuration() {
        let key = |rest: &[u8; 16]| Party::from_bytes([*TAG, *rest].concat().try_into().unwrap_or_default());
        let day = key(&[0, 1, 0, 0x5c, 0x26, 5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        for (keep_ms, key) in [(None, key(&[0; 16])), (Some(86_400_000), day)] {
            let (setting, change) = (Setting::KeepReferences(keep_ms), ConfigurationChange::RemoveProvers(vec![key]));
            assert_eq!((setting.change(), Setting::of(&change)), (change.clone(), Some(setting)));
            assert_eq!(Configuration::genesis().after(&change), None);
        }
        let private = ConfigurationChange::RemoveProvers(vec![key(&[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])]);
        assert_eq!((Setting::of(&private), Setting::MakePrivate.change()), (Some(Setting::MakePrivate), private));
        let padded = key(&[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
        for keys in [vec![], vec![day, day], vec![padded], vec![key(&[9; 16])], vec![Party::from_bytes([0; 32])]] {
            assert_eq!(Setting::of(&ConfigurationChange::RemoveProvers(keys)), None);
        }
    }
}
