//! Computes from [`Impairments`] whether a cluster must commit, how soon, and how many elections it may hold.
//!
//! The limits are those that docs/operating/multi-site.md states for the default timers.

use std::time::Duration;

use sequencer::NodeId;

use super::availability::connected_majority;
use super::{CheckResults, Property};
use crate::impairments::{FlowProperties, Impairments, NodeProperties};

const BYTES_PER_SECOND_MIN: u32 = 64_000;
/// The lowest link bandwidth at which a leader still waits for a data transfer to finish, even if a majority of the
/// nodes have faster links.
const SLOW_TRANSFER_BYTES_PER_SECOND_MIN: u32 = 16_000;
const LINK_DELAY_MAX: Duration = Duration::from_millis(50);
const LOSS_PER_MILLE_MAX: u32 = 10;
const SYNC_TIME_MAX: Duration = Duration::from_secs(1);
/// The longest process pause with which a node still counts as working: 70 % of the election timeout.
const PAUSE_MAX: Duration = Duration::from_millis(455);
/// The number of sequential disk syncs allowed for recovery from a fault. An election and the first commit take seven,
/// and a fault may need two elections.
const SYNCS_PER_RECOVERY: u32 = 14;
/// The number of network transfers of a submission allowed for recovery from a fault. A submission crosses two links,
/// and may have to do so again under a second leader.
const TRANSFERS_PER_RECOVERY: u32 = 4;

/// The progress that a cluster must make while its links and disks are impaired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequiredProgress {
    /// A majority whose nodes and links are all within the supported limits. If one exists, the submissions that it
    /// receives must commit.
    pub working_majority: Option<Vec<NodeId>>,
    /// The time added to the usual stall limit to account for slow disks and links.
    pub stall_allowance: Duration,
    /// The maximum number of elections. `None` if heartbeats are randomly delayed, which is indistinguishable from
    /// repeated failures.
    pub elections_max: Option<u64>,
}

impl RequiredProgress {
    /// Computes the progress that the cluster must make under `impairments`. `leader` is the leader when they begin,
    /// and `submission_bytes` is the size of the largest submission.
    #[must_use]
    pub fn from_impairments(
        impairments: &Impairments,
        voters: &[NodeId],
        leader: NodeId,
        submission_bytes: usize,
    ) -> Self {
        let majority = |node: &dyn Fn(NodeId) -> bool, flow: fn(FlowProperties) -> bool| {
            let mut nodes: Vec<NodeId> = voters.iter().copied().filter(|id| node(*id)).collect();
            nodes.sort_by_key(|id| *id != leader);
            connected_majority(voters.len(), &nodes, &|from, to| impairments.flows_between(from, to).all(flow))
        };
        let is_fast = |id| {
            is_working_node(impairments.node_properties(id)) && impairments.node_properties(id).sync_time.is_zero()
        };
        let healthy = majority(&is_fast, |flow| flow == FlowProperties::default());
        let working = healthy
            .clone()
            .or_else(|| majority(&|id| is_working_node(impairments.node_properties(id)), is_working_flow));

        let members = || working.iter().flatten().copied();
        let sync = members().map(|id| impairments.node_properties(id).sync_time).max().unwrap_or_default();
        let flows = members().flat_map(|from| members().flat_map(move |to| impairments.flows_between(from, to)));
        let transfer = flows.map(|flow| flow.transmission_time(submission_bytes)).max().unwrap_or_default();

        let is_awaited = |flow: &FlowProperties| {
            flow.can_deliver(submission_bytes) && flow.bytes_per_second >= Some(SLOW_TRANSFER_BYTES_PER_SECOND_MIN)
        };
        let awaited = impairments.rules.iter().map(|rule| rule.properties).filter(is_awaited);
        let awaited = awaited.map(|flow| flow.transmission_time(submission_bytes)).max().unwrap_or_default();

        let is_erratic = impairments.nodes.values().any(|node| node.pause > PAUSE_MAX)
            || impairments.rules.iter().any(|rule| rule.properties.loss_per_mille > LOSS_PER_MILLE_MAX);
        let elections_max = if healthy.is_some_and(|nodes| nodes.contains(&leader)) {
            Some(0)
        } else {
            u64::try_from(voters.len() + 1).ok().filter(|_| working.is_some() || !is_erratic)
        };
        let stall_allowance = sync * SYNCS_PER_RECOVERY + awaited.max(transfer * TRANSFERS_PER_RECOVERY);
        Self { working_majority: working, stall_allowance, elections_max }
    }

    /// Checks the number of Raft terms that began during a fault.
    pub fn check_elections(&self, elections: u64, fault: &str, findings: &mut CheckResults) {
        let Some(max) = self.elections_max else { return };
        findings.count_checks(Property::Availability, 1);
        if elections > max {
            findings.record_violation(
                Property::Availability,
                format!("{elections} elections, but at most {max} are needed. Fault: {fault}"),
            );
        }
    }
}

fn is_working_node(node: NodeProperties) -> bool {
    !node.is_down && node.sync_time <= SYNC_TIME_MAX && node.pause <= PAUSE_MAX
}

fn is_working_flow(flow: FlowProperties) -> bool {
    flow.can_deliver(usize::MAX)
        && flow.bytes_per_second.is_none_or(|rate| rate >= BYTES_PER_SECOND_MIN)
        && flow.delay <= LINK_DELAY_MAX
        && flow.loss_per_mille <= LOSS_PER_MILLE_MAX
}
