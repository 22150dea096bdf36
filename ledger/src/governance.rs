//! Ledger governance. From protocol 8 on, a ledger can require m of n governor keys to sign every change to its
//! settings.
//!
//! A change contains all settings before and after it. A governor can therefore review it offline, and a client that
//! trusts the governors can learn the node and prover keys from it. A change is bound to one epoch of one incarnation,
//! and takes effect at most once.
//!
//! By design, governance cannot be disabled once it is enabled.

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
    /// The head at which the status was read.
    pub head: Head,
    /// The active settings.
    pub settings: GovernedSettings,
    /// The cluster's incarnation id, or all zeros if it has not been assigned yet.
    pub incarnation: [u8; 16],
    /// The number of governor-signed settings changes that have taken effect.
    pub changes: u64,
    /// The point to which the ledger was restored, while the restore awaits the governors' approval.
    pub restored: Option<RestorePoint>,
}

impl GovernanceStatus {
    /// Creates a status with no pending restore.
    #[must_use]
    pub const fn new(head: Head, settings: GovernedSettings, incarnation: [u8; 16], changes: u64) -> Self {
        Self { head, settings, incarnation, changes, restored: None }
    }

    /// Whether the ledger was restored and sequences no transactions until its governors approve the restore.
    #[must_use]
    pub fn awaits_governors(&self) -> bool {
        self.settings.has_governors() && self.settings.incarnation != self.incarnation
    }
}
