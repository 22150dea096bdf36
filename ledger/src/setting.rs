//! Replicated settings that [`Configuration`](crate::entry::Configuration) has no field for.
//!
//! The formats of log entries, batch records and prover evidence can hold only a [`ConfigurationChange`]. A setting is
//! therefore encoded as a change that previously had no effect: `RemoveProvers` with a pseudo-key that consists of a
//! tag and the setting.

use std::io;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::coverage::BatchSet;
use crate::entry::ConfigurationChange;
use crate::identifier::{Party, canonical_bytes};
use crate::protocol::Protocol;

/// The prefix that marks a 32-byte key as an encoded setting instead of a real public key. Finding a real key with this
/// prefix takes 2^128 attempts.
const SETTING_TAG: &[u8; 16] = b"seriatim setting";
/// The maximum number of separate proof gaps that a ledger can acknowledge. Each gap is encoded as a 32-byte dummy key
/// in governor-signed changes.
#[doc(hidden)]
pub const ACKNOWLEDGED_GAPS_MAX: usize = 128;
/// The largest batch number that a setting can encode. Batch numbers take 7 bytes, so that two fit in the 32-byte dummy
/// key that carries the setting.
const BATCH_NUMBER_MAX: u64 = (1 << 56) - 1;

/// A change to a replicated setting. Like any configuration change, it is applied as its own batch and starts a new
/// epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub enum Setting {
    /// Sets the reference retention period ([`crate::reference_retention`]) in milliseconds of log time, at least
    /// [`KEEP_HISTORY_MS_MIN`](crate::entry::KEEP_HISTORY_MS_MIN). `None` retains references indefinitely.
    KeepReferences(Option<u64>),
    /// Makes the ledger private, so that each party can read only the data that involves it
    /// ([`crate::read_credential`]). This is irreversible, because reverting it would expose private settlements.
    MakePrivate,
    /// Whether pruning may delete batches that the required provers have not attested. By default, it waits for them.
    PruneUnattested(bool),
    /// Whether pruning may delete batches that the archive has not stored. By default, it may.
    PruneUnarchived(bool),
    /// Lets attestation and pruning continue past unproved batches. This cannot be undone.
    AcknowledgeGap {
        /// The first batch of the unproved range.
        #[borsh(serialize_with = "write_batch_number", deserialize_with = "read_batch_number")]
        first_batch: u64,
        /// The last batch of the unproved range. It must be below 2^56.
        #[borsh(serialize_with = "write_batch_number", deserialize_with = "read_batch_number")]
        last_batch: u64,
    },
}

fn write_batch_number<W: io::Write>(batch: &u64, writer: &mut W) -> io::Result<()> {
    let [bytes @ .., _] = BATCH_NUMBER_MAX.min(*batch).to_le_bytes();
    writer.write_all(&bytes)
}

fn read_batch_number<R: io::Read>(reader: &mut R) -> io::Result<u64> {
    let mut bytes = [0; 8];
    let [low @ .., _] = &mut bytes;
    reader.read_exact(low)?;
    Ok(u64::from_le_bytes(bytes))
}

impl Setting {
    /// Returns the first protocol version in which the setting takes effect.
    #[must_use]
    pub const fn protocol(&self) -> Protocol {
        match self {
            Self::KeepReferences(_) => Protocol::REFERENCES,
            Self::MakePrivate => Protocol::PRIVACY,
            Self::PruneUnattested(_) => Protocol::PRUNING_WAITS,
            Self::PruneUnarchived(_) | Self::AcknowledgeGap { .. } => Protocol::COVERAGE,
        }
    }

    /// Encodes the setting as the [`ConfigurationChange`] that is written to the log.
    #[must_use]
    pub fn change(&self) -> ConfigurationChange {
        ConfigurationChange::RemoveProvers(vec![self.encode_as_dummy_public_key()])
    }

    /// Returns one [`Self::AcknowledgeGap`] setting for each range of unproved batches in `gaps`.
    pub(crate) fn gap_acknowledgements(gaps: &BatchSet) -> impl Iterator<Item = Self> {
        gaps.ranges().map(|gap| Self::AcknowledgeGap { first_batch: *gap.start(), last_batch: *gap.end() })
    }

    /// Encodes the setting as a 32-byte dummy key, so that it can be carried in a list of keys. The key is a fixed
    /// prefix followed by the setting's bytes.
    pub(crate) fn encode_as_dummy_public_key(&self) -> Party {
        let mut key = [0; 32];
        key.iter_mut().zip(SETTING_TAG.iter().chain(&canonical_bytes(self))).for_each(|(slot, byte)| *slot = *byte);
        Party::from_bytes(key)
    }

    /// Decodes a setting that [`Self::change`] encoded, or returns `None` for any other change.
    #[must_use]
    pub fn of(change: &ConfigurationChange) -> Option<Self> {
        let ConfigurationChange::RemoveProvers(keys) = change else { return None };
        let setting = Self::deserialize(&mut keys.first()?.as_bytes().strip_prefix(SETTING_TAG)?).ok()?;
        (setting.change() == *change).then_some(setting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::Configuration;

    #[test]
    fn a_setting_has_a_unique_encoding_and_leaves_the_configuration_unchanged() {
        let key = |rest: &[u8; 16]| Party::from_bytes([*SETTING_TAG, *rest].concat().try_into().unwrap_or_default());
        let day = key(&[0, 1, 0, 0x5c, 0x26, 5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        for (keep_ms, key) in [(None, key(&[0; 16])), (Some(86_400_000), day)] {
            let (setting, change) = (Setting::KeepReferences(keep_ms), ConfigurationChange::RemoveProvers(vec![key]));
            assert_eq!((setting.change(), Setting::of(&change)), (change.clone(), Some(setting)));
            assert_eq!(Configuration::genesis().after(&change), None);
        }
        let private = ConfigurationChange::RemoveProvers(vec![key(&[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])]);
        assert_eq!((Setting::of(&private), Setting::MakePrivate.change()), (Some(Setting::MakePrivate), private));
        let gap = Setting::AcknowledgeGap { first_batch: 0x102, last_batch: BATCH_NUMBER_MAX };
        assert_eq!(
            gap.encode_as_dummy_public_key(),
            key(&[4, 2, 1, 0, 0, 0, 0, 0, 255, 255, 255, 255, 255, 255, 255, 0])
        );
        assert_eq!(Setting::of(&gap.change()), Some(gap));
        let padded = key(&[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
        for keys in [vec![], vec![day, day], vec![padded], vec![key(&[9; 16])], vec![Party::from_bytes([0; 32])]] {
            assert_eq!(Setting::of(&ConfigurationChange::RemoveProvers(keys)), None);
        }
    }
}
