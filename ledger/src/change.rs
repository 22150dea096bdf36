//! Decodes the settings and governor-signed changes that are embedded in a [`ConfigurationChange`].
//!
//! [`ConfigurationChange`] cannot gain variants without breaking compatibility, so settings and governor-signed changes
//! are encoded inside its `RemoveProvers` variant. Match on [`DecodedChange`] to avoid mistaking them for prover
//! removals.
//!
//! This module is internal to the workspace, and is not covered by the compatibility promise.

use crate::entry::ConfigurationChange;
use crate::governance::SignedChange;
use crate::protocol::Protocol;
use crate::setting::Setting;

/// A [`ConfigurationChange`] whose embedded setting or governor-signed change, if any, has been decoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DecodedChange<'a> {
    /// An ordinary change, with no embedded setting or signed change.
    Ordinary(&'a ConfigurationChange),
    /// A change to a replicated setting.
    Setting(Setting),
    /// A change that governors have signed.
    GovernorSigned(Box<SignedChange>),
}

impl<'a> DecodedChange<'a> {
    /// Decodes a configuration change under the active `protocol`. An embedded setting or signed change that this
    /// protocol does not support yet is treated as an ordinary `RemoveProvers`.
    #[must_use]
    pub fn decode(protocol: Protocol, change: &'a ConfigurationChange) -> Self {
        if let Some(signed) = SignedChange::of(change).filter(|_| protocol >= Protocol::GOVERNORS) {
            return Self::GovernorSigned(Box::new(signed));
        }
        Setting::of(change)
            .filter(|setting| protocol >= setting.protocol())
            .map_or(Self::Ordinary(change), Self::Setting)
    }

    /// Decodes a configuration change under the newest protocol, regardless of the active version. This is correct for
    /// any change that has already taken effect and is recorded in a batch.
    #[must_use]
    pub fn decode_with_newest_protocol(change: &'a ConfigurationChange) -> Self {
        Self::decode(Protocol::NEWEST, change)
    }

    /// Returns the governor-signed change, or `None` for any other kind of change.
    #[must_use]
    pub fn into_signed_change(self) -> Option<SignedChange> {
        if let Self::GovernorSigned(signed) = self { Some(*signed) } else { None }
    }

    /// Returns the setting, or `None` for any other kind of change.
    #[must_use]
    pub fn into_setting(self) -> Option<Setting> {
        if let Self::Setting(setting) = self { Some(setting) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_not_decoded_until_its_protocol_version_is_active() {
        let change = Setting::MakePrivate.change();
        assert_eq!(DecodedChange::decode(Protocol::REFERENCES, &change), DecodedChange::Ordinary(&change));
        assert_eq!(DecodedChange::decode(Protocol::PRIVACY, &change), DecodedChange::Setting(Setting::MakePrivate));
    }
}
