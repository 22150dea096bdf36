//! The state of a whole cluster, read through one of its nodes.

use ::node::api::status::Health;
use ledger::coverage::BatchSet;
use ledger::governance::GovernanceStatus;
use proto::convert::{self, Consistency};
use proto::{Problem, ProblemKind, wire};

use crate::cli::endpoints::{AdminConnection, Endpoints, LedgerConnection, map_unknown_outcome_to_unreachable};

#[derive(Debug, Clone)]
pub(in crate::cli) struct ClusterState {
    pub(in crate::cli) members: Vec<MemberState>,
    pub(in crate::cli) governance: GovernanceStatus,
}

#[derive(Debug, Clone)]
pub(in crate::cli) struct MemberState {
    pub(in crate::cli) node_id: u64,
    pub(super) is_voter: bool,
    /// The member's status, or the reason why it is unavailable.
    pub(super) status: Result<wire::NodeStatus, String>,
}

impl ClusterState {
    pub(in crate::cli) async fn read(endpoints: &Endpoints) -> Result<Self, Problem> {
        let send =
            |mut admin: AdminConnection| async move { admin.get_cluster_status(wire::GetStatusRequest {}).await };
        let cluster =
            endpoints.request(send).await.map_err(|problem| match problem.kind == ProblemKind::Unsupported {
                true => Problem::new(ProblemKind::Unsupported, "the nodes must run release 0.4.0 or later"),
                false => map_unknown_outcome_to_unreachable(problem),
            })?;
        let member = |reported: wire::MemberStatus| {
            let member = reported.member.unwrap_or_default();
            MemberState {
                node_id: member.node,
                is_voter: member.voter,
                status: reported.status.ok_or(reported.problem),
            }
        };
        let members: Vec<MemberState> = cluster.members.into_iter().map(member).collect();
        // Without a majority, fall back to the contacted node's local copy of the settings.
        let ready = members.iter().filter(|member| member.is_voter && member.unavailability_reason().is_none()).count();
        let has_majority = 2 * ready > members.iter().filter(|member| member.is_voter).count();
        let consistency = if has_majority { Consistency::Linearizable } else { Consistency::Local };
        let request = wire::GetGovernanceRequest { first_change: None, consistency: Some(consistency.into()) };
        let response =
            endpoints.request(|mut ledger: LedgerConnection| async move { ledger.get_governance(request).await });
        Ok(Self { members, governance: convert::decode_canonical("status", &response.await?.status)? })
    }

    /// The newest protocol version that every member supports, if it is not active yet.
    pub(in crate::cli) fn available_protocol_upgrade(&self) -> Option<u32> {
        let supported_versions =
            self.members.iter().map(|member| member.status.as_ref().map_or(0, |it| it.protocol_newest));
        supported_versions.min().filter(|newest| *newest > u32::from(self.governance.settings.protocol.number()))
    }

    /// Returns the status of the most up-to-date member, which is the member with the highest applied log index. A
    /// lagging member would report stale values.
    pub(super) fn newest_status(&self) -> Option<&wire::NodeStatus> {
        self.statuses().max_by_key(|status| status.applied_index)
    }

    /// The batches that provers and auditors can no longer get from the nodes.
    pub(super) fn pruned_batches(&self) -> BatchSet {
        let earliest = self.newest_status().map_or(0, |status| match status.earliest_evidence_batch {
            0 => status.earliest_batch,
            batch => batch,
        });
        (1..=earliest.saturating_sub(1)).into()
    }

    /// Whether the nodes still have every batch, and pruning is disabled.
    pub(super) fn retains_all_history(&self) -> bool {
        self.governance.settings.keep_history_ms.is_none() && self.pruned_batches().is_empty()
    }

    /// The statuses of the members that have responded.
    pub(in crate::cli) fn statuses(&self) -> impl Iterator<Item = &wire::NodeStatus> {
        self.members.iter().filter_map(|member| member.status.as_ref().ok())
    }
}

impl MemberState {
    /// Returns why the member cannot serve clients, as a phrase such as "is not ready (…)". Returns `None` if the
    /// member is ready.
    pub(in crate::cli) fn unavailability_reason(&self) -> Option<String> {
        match &self.status {
            Ok(status) if status.health == Health::Ready.to_string() => None,
            Ok(status) => Some(format!("is not ready ({})", status.health)),
            Err(reason) => Some(format!("is unreachable ({reason})")),
        }
    }
}
