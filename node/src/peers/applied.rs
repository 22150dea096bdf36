//! The cluster's members, their keys and their registered disks, as of this replica's last applied log entry.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use ledger::check::LedgerIdentity;
use ledger::commitments::Commitments;
use ledger::entry::Configuration;
use ledger::governance::{GovernanceStatus, GovernedSettings, SignedChange};
use ledger::protocol::Protocol;
use sequencer::{AppliedPosition, Members, NodeId};
use state::{DiskRecord, DiskRegistry, DiskStartupHistory, Incarnation, LedgerState, NodeStart};

use super::refusal::Exclusion;

/// The cluster's membership, keys and settings as of an applied log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedCluster {
    /// The active protocol version.
    pub protocol: Protocol,
    /// The cluster's voters and learners.
    pub members: Members,
    /// The key of every node that has ever been a member.
    pub keys_by_node: BTreeMap<NodeId, Party>,
    /// The cluster's incarnation and the members' registered disks, from protocol 6 on.
    pub disk_registry: Option<DiskRegistry>,
    /// The index of the log entry that set the members.
    pub membership_index: Option<u64>,
    /// The ledger's governance status, including the settings that need the governors' signatures on a governed ledger.
    pub governance: GovernanceStatus,
    encoded_applied_position: Option<Vec<u8>>,
}

/// The on-disk form of an [`AppliedCluster`].
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct StoredCluster {
    protocol: u8,
    encoded_applied_position: Option<Vec<u8>>,
    keys_by_node: BTreeMap<NodeId, Party>,
    disk_registry: Option<DiskRegistry>,
    governance: GovernanceStatus,
}

impl AppliedCluster {
    /// Reads the cluster configuration from a ledger state. Returns `None` if the state's log position cannot be
    /// decoded.
    pub(crate) fn from_state(state: &LedgerState) -> Option<Self> {
        Self::from_stored(StoredCluster {
            protocol: state.protocol().number(),
            encoded_applied_position: state.applied_raft_position().map(Vec::from),
            keys_by_node: state.configuration().nodes,
            disk_registry: state.disk_registry(),
            governance: state.governance_status([]),
        })
    }

    /// Returns the empty configuration of a node that has not applied any entry.
    pub(crate) fn genesis(identity: &LedgerIdentity) -> Self {
        let head = *Commitments::genesis(identity.cluster, identity.group).head();
        let settings = GovernedSettings::ungoverned(&Configuration::genesis(), [0; 16], [], None);
        let governance = GovernanceStatus::new(head, settings, [0; 16], 0);
        Self::from_stored(StoredCluster {
            protocol: Protocol::FIRST.number(),
            encoded_applied_position: None,
            keys_by_node: BTreeMap::new(),
            disk_registry: None,
            governance,
        })
        .expect("there is no position to decode")
    }

    pub(crate) fn from_stored(stored: StoredCluster) -> Option<Self> {
        let StoredCluster {
            protocol,
            encoded_applied_position: position,
            keys_by_node: keys,
            disk_registry: registry,
            governance,
        } = stored;
        let (members, membership_index) = match &position {
            Some(position) => {
                let applied_position = AppliedPosition::decode(&position.clone().into())?;
                (applied_position.members()?, applied_position.membership_index())
            }
            None => (Members::default(), None),
        };
        Some(Self {
            protocol: Protocol::new(protocol)?,
            members,
            keys_by_node: keys,
            disk_registry: registry,
            membership_index,
            governance,
            encoded_applied_position: position,
        })
    }

    pub(crate) fn to_stored(&self) -> StoredCluster {
        let Self {
            encoded_applied_position: position, keys_by_node: keys, disk_registry: registry, governance, ..
        } = self.clone();
        StoredCluster {
            protocol: self.protocol.number(),
            encoded_applied_position: position,
            keys_by_node: keys,
            disk_registry: registry,
            governance,
        }
    }

    pub(crate) fn incarnation(&self) -> Option<Incarnation> {
        self.disk_registry.as_ref().map(|registry| registry.incarnation)
    }

    pub(crate) fn registered_disk(&self, node: NodeId) -> Option<DiskRecord> {
        self.disk_registry.as_ref()?.disks_by_node.get(&node).copied()
    }

    pub(crate) fn registered_process_start(&self, node: NodeId) -> Option<NodeStart> {
        self.registered_disk(node).map(|record| record.latest_start)
    }

    /// Whether `node` is a former member. Its node id is never reused.
    pub(crate) fn has_removed(&self, node: NodeId) -> bool {
        self.keys_by_node.contains_key(&node)
            && self.members.address(node).is_none()
            && !is_injected(InjectedBug::RemovedNodeAccepted)
    }

    /// Returns the reason, if any, why a process with this node id and disk must be excluded.
    pub(crate) fn exclusion_reason(&self, node: NodeId, disk: &DiskStartupHistory) -> Option<Exclusion> {
        if self.has_removed(node) {
            return Some(Exclusion::Removed);
        }
        self.registered_disk(node)?.check_not_rolled_back(disk).err().map(Exclusion::StaleDisk)
    }
}

/// Applies signed changes to the settings, stopping at the first change that is invalid or out of sequence. Settings
/// without governors are returned unchanged, because any key can sign the appointment of the first governors.
pub(crate) fn apply_signed_changes(mut status: GovernanceStatus, changes: &[SignedChange]) -> GovernanceStatus {
    for signed in changes {
        let change = &signed.change;
        let is_successor = status.settings.has_governors()
            && (change.cluster, change.group) == (status.head.cluster, status.head.group)
            && change.epoch >= status.head.epoch
            && change.before == status.settings;
        if !is_successor || signed.verify().is_err() {
            break;
        }
        (status.settings, status.head.epoch) = (change.after.clone(), change.epoch.saturating_add(1));
        status.changes += 1;
    }
    status
}
