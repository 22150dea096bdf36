//! Governors: m of n keys whose signatures every change of a ledger's settings needs, from protocol 8 on.
//!
//! A change states all settings before and after it. So a governor reads offline what it does, and whoever knows the governors
//! learns the keys of nodes and provers from it. It is bound to one epoch of one incarnation, and takes effect at most once.
//!
//! Deliberately absent: a way back to a ledger without governors.

mod carrier;
mod change;
mod settings;

pub use carrier::plain_changes;
pub use change::{ChangeFault, GovernedChange, RestorePoint, SIGNATURES_MAX, SignedChange};
pub use settings::{GovernedSettings, KEYS_MAX, Quorum};

use crate::head::Head;

/// A ledger's settings at one head, as a node reports them.
#[derive(Debug, Clone, PartialEq, Eq, borsh::BorshSerialize, borsh::BorshDeserialize)]
#[non_exhaustive]
pub struct GovernanceStatus {
    /// The head that it reflects.
    pub head: Head,
    /// The active settings.
    pub settings: GovernedSettings,
    /// The cluster's incarnation. Zeros until it has one.
    pub incarnation: [u8; 16],
    /// The number of signed changes that have taken effect.
    pub changes: u64,
    /// What was restored, while that waits for the governors' approval.
    pub restored: Option<RestorePoint>,
}

impl GovernanceStatus {
    /// The status with these parts.
    #[must_use]
    pub const fn new(head: Head, settings: GovernedSettings, incarnation: [u8; 16], changes: u64) -> Self {
        Self { head, settings, incarnation, changes, restored: None }
    }

    /// Whether the ledger was restored, and orders no transaction until its governors have approved that.
    #[must_use]
    pub fn awaits_governors(&self) -> bool {
        self.settings.has_governors() && self.settings.incarnation != self.incarnation
    }
}
