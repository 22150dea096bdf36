//! Decodes a [`ConfigurationChange`] into what it means.
//!
//! That enum is released and cannot get new variants, so settings and governors' changes are encoded as `RemoveProvers`. Match on
//! [`DecodedChange`] instead of the raw change, which would show them as removed provers.
//!
//! This module is internal to the workspace, and is not covered by the compatibility promise.

use crate::entry::ConfigurationChange;
use crate::governance::SignedChange;
use crate::protocol::Protocol;
use crate::setting::Setting;

/// The meaning of a configuration change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DecodedChange<'a> {
    /// The change means what its variant says.
    Plain(&'a ConfigurationChange),
    /// It changes a replicated setting.
    Setting(Setting),
    /// It carries a change that governors have signed.
    Signed(Box<SignedChange>),
}

impl<'a> DecodedChange<'a> {
    /// Decodes a change under the active protocol. Before the protocol that introduced an encoding, its bytes are a plain removal.
    #[must_use]
    pub fn under(protocol: Protocol, change: &'a ConfigurationChange) -> Self {
        if let Some(signed) = SignedChange::of(change).filter(|_| protocol >= Protocol::GOVERNORS) {
            return Self::Signed(Box::new(signed));
        }
        Setting::of(change).filter(|setting| protocol >= setting.protocol()).map_or(Self::Plain(change), Self::Setting)
    }

    /// Decodes what a change claims to be, whichever protocol is active. A recorded change has taken effect in this sense.
    #[must_use]
    pub fn claimed(change: &'a ConfigurationChange) -> Self {
        Self::under(Protocol::NEWEST, change)
    }

    /// The signed change, if it is one.
    #[must_use]
    pub fn signed(self) -> Option<SignedChange> {
        if let Self::Signed(signed) = self { Some(*signed) } else { None }
    }

    /// The setting, if it is one.
    #[must_use]
    pub fn setting(self) -> Option<Setting> {
        if let Self::Setting(setting) = self { Some(setting) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_a_plain_removal_before_its_protocol() {
        let change = Setting::MakePrivate.change();
        assert_eq!(DecodedChange::under(Protocol::REFERENCES, &change), DecodedChange::Plain(&change));
        assert_eq!(DecodedChange::under(Protocol::PRIVACY, &change), DecodedChange::Setting(Setting::MakePrivate));
    }
}
