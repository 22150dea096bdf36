//! Wire conversions for the cluster information that clients receive: identity, limits and members.

use ledger::check::LedgerIdentity;
use ledger::{ClusterId, Limits, Party};

use super::fields::{id_to_bytes, identifier, narrow_integer, require_field};
use super::{ConversionFault, Doubt};
use crate::wire;

/// Information about a cluster, as reported to clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    /// The ledger's identity, which every transaction contains.
    pub identity: LedgerIdentity,
    /// The ledger's name.
    pub name: String,
    /// The limits that the ledger currently enforces on transactions and bundles.
    pub limits: Limits,
    /// The nodes that belong to the cluster.
    pub members: Vec<Member>,
}

/// A cluster member, as reported to clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The node id.
    pub node: u64,
    /// The address of the node's gRPC server.
    pub address: String,
    /// Whether the node is a Raft voter.
    pub voter: bool,
    /// The key with which the node signs heads, if known.
    pub key: Option<Party>,
    /// The address of the node's HTTP server, if known.
    pub http_address: Option<String>,
}

impl TryFrom<&wire::ClusterInfo> for Cluster {
    type Error = ConversionFault;

    fn try_from(wire: &wire::ClusterInfo) -> Result<Self, ConversionFault> {
        let cluster: ClusterId = identifier("cluster", &wire.cluster)?;
        if cluster != ClusterId::of_name(&wire.cluster_name) {
            return Err(ConversionFault::new("cluster", Doubt::Contradicts("cluster_name")));
        }
        Ok(Self {
            identity: LedgerIdentity { cluster, group: narrow_integer("group", u64::from(wire.group))? },
            name: wire.cluster_name.clone(),
            limits: limits(require_field("limits", wire.limits.as_ref())?)?,
            members: wire.members.iter().map(Member::try_from).collect::<Result<_, _>>()?,
        })
    }
}

impl TryFrom<&wire::Member> for Member {
    type Error = ConversionFault;

    fn try_from(wire: &wire::Member) -> Result<Self, ConversionFault> {
        let key = if wire.key.is_empty() { None } else { Some(identifier("key", &wire.key)?) };
        Ok(Self {
            node: wire.node,
            address: wire.address.clone(),
            voter: wire.voter,
            key,
            http_address: Some(wire.http_address.clone()).filter(|address| !address.is_empty()),
        })
    }
}

impl From<&Member> for wire::Member {
    fn from(member: &Member) -> Self {
        Self {
            node: member.node,
            address: member.address.clone(),
            voter: member.voter,
            key: member.key.as_ref().map(id_to_bytes).unwrap_or_default(),
            http_address: member.http_address.clone().unwrap_or_default(),
        }
    }
}

macro_rules! limit_fields {
    ($($field:ident),+) => {
        /// Decodes limits from their wire form. Every limit is required, and zero counts as missing.
        ///
        /// # Errors
        /// If a limit is missing, or does not fit its integer type on this platform.
        pub fn limits(wire: &wire::Limits) -> Result<Limits, ConversionFault> {
            Ok(Limits { $($field: decode_limit(stringify!($field), wire.$field)?,)+ })
        }

        /// Converts limits to their wire form.
        #[must_use]
        pub fn limits_to_wire(limits: &Limits) -> wire::Limits {
            wire::Limits { $($field: u64::try_from(limits.$field).unwrap_or(u64::MAX),)+ }
        }
    };
}

limit_fields!(
    transaction_bytes_max,
    signers_max,
    inputs_max,
    references_max,
    outputs_max,
    supply_max,
    terms_max,
    legs_max,
    group_members_max,
    validity_ms_max,
    command_inputs_max,
    bundle_transactions_max,
    bundle_bytes_max
);

fn decode_limit<T: TryFrom<u64>>(field: &'static str, number: u64) -> Result<T, ConversionFault> {
    if number == 0 {
        return Err(ConversionFault::missing(field));
    }
    narrow_integer(field, number)
}
