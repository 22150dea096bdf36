//! The requests that a leader uses to collect the voters' delays, and to test which voters could commit entries in its
//! place.
//!
//! In a *replication trial*, every voter rehearses a commit without writing a log entry. The voter sends test data to
//! each peer on the replication connection, and the peer syncs its log before it responds. A node on release 0.4.0
//! responds to the data, but reports no result.

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use futures::future::{join, join_all};
use seams::saturating;
use seams::{Method, Transport};
use sequencer::NodeId;
use tokio::time::timeout;

use super::Leadership;
use super::decision::{ReplicationTrialPlan, ReplicationTrialResult, ReplicationTrialResults, TRIAL_PAYLOAD_BYTES_MAX};
use crate::message_prefix::MessagePrefix;

/// The prefix of a [`StallDiagnosisRequest`] and of its response.
pub(crate) const STALL_DIAGNOSIS_PREFIX: MessagePrefix = MessagePrefix(b"\xffprogress\x01");
/// The message prefix of the test data that voters exchange to measure replication speed.
pub(crate) const TRIAL_DATA_PREFIX: MessagePrefix = MessagePrefix(b"\xfftrial\xff\x01");
/// The padding added to the replication test data, to account for the headers and certificates that accompany a real
/// bundle.
const TRIAL_PADDING_BYTES: usize = 512;

#[derive(Debug, Clone, Copy, BorshSerialize, BorshDeserialize)]
pub(crate) enum StallDiagnosisRequest {
    /// Asks for a [`DelayReport`].
    ReportDelays { leader: NodeId },
    /// Asks the voter to replicate test data to the other voters, and to respond with its [`ReplicationTrialResult`].
    RunReplicationTrial { bytes: u32, time_limit_ms: u32 },
}

/// A voter's report of the bundles that it could not deliver to the leader, how long it has been disconnected, and
/// where its log ends.
#[derive(Debug, Clone, Copy, Default, BorshSerialize, BorshDeserialize)]
pub(super) struct DelayReport {
    pub(super) undelivered_age_ms: u32,
    pub(super) undelivered_bytes: u32,
    pub(super) disconnected_ms: u32,
    /// Whether the voter is sending data at a useful rate.
    pub(super) is_sending_data: bool,
    /// The index of the voter's last log entry. The leader's match index is lower if responses are lost.
    pub(super) last_log_index: Option<u64>,
}

impl DelayReport {
    pub(super) fn measure(leadership: &Leadership, leader: NodeId) -> Self {
        let (time, bytes) = leadership.bundle_deliveries.backlog_age_and_bytes();
        Self {
            undelivered_age_ms: saturating_millis(time),
            undelivered_bytes: saturating::to_u32(bytes),
            disconnected_ms: saturating_millis(leadership.connectivity.unreachable_duration(leader)),
            is_sending_data: leadership.link_activity.is_active(),
            last_log_index: leadership.sequencer.status().last_log_index,
        }
    }

    pub(super) async fn fetch(leadership: &Leadership, node: NodeId, time_limit: Duration) -> Option<Self> {
        let request =
            STALL_DIAGNOSIS_PREFIX.encode(&StallDiagnosisRequest::ReportDelays { leader: leadership.sequencer.id() });
        Some(
            STALL_DIAGNOSIS_PREFIX.decode(&call_peer(leadership, node, request, time_limit).await?).unwrap_or_default(),
        )
    }
}

/// Responds to a progress request. The response to an unknown request is empty.
pub(crate) async fn respond_to_stall_diagnosis(
    leadership: &Leadership,
    request: Option<StallDiagnosisRequest>,
) -> Bytes {
    match request {
        Some(StallDiagnosisRequest::ReportDelays { leader }) => {
            STALL_DIAGNOSIS_PREFIX.encode(&DelayReport::measure(leadership, leader))
        }
        Some(StallDiagnosisRequest::RunReplicationTrial { bytes, time_limit_ms }) => {
            let plan =
                ReplicationTrialPlan { payload_bytes: bytes, time_limit: Duration::from_millis(time_limit_ms.into()) };
            STALL_DIAGNOSIS_PREFIX.encode(&run_local_trial(leadership, plan).await)
        }
        None => Bytes::new(),
    }
}

/// Makes all responsive voters replicate test data to each other concurrently, and collects their results.
pub(super) async fn run_on_all_voters(leadership: &Leadership, plan: ReplicationTrialPlan) -> ReplicationTrialResults {
    let (sequencer, time_limit_ms) = (&leadership.sequencer, saturating_millis(plan.time_limit));
    let request = STALL_DIAGNOSIS_PREFIX
        .encode(&StallDiagnosisRequest::RunReplicationTrial { bytes: plan.payload_bytes, time_limit_ms });
    // Allow extra time for collecting the results, because this node's own links may be slow.
    let time_limit = plan.time_limit * 3 + sequencer.options().vote_timeout();
    let request_result = async |node: NodeId| {
        if node == leadership.sequencer.id() {
            return Some((node, run_local_trial(leadership, plan).await));
        }
        let response = call_peer(leadership, node, request.clone(), time_limit).await?;
        Some((node, STALL_DIAGNOSIS_PREFIX.decode(&response)?))
    };
    let members = sequencer.status().members;
    let responsive_voters = members.voters.keys().copied().filter(|node| !sequencer.is_unresponsive(*node));
    ReplicationTrialResults(join_all(responsive_voters.map(request_result)).await.into_iter().flatten().collect())
}

async fn run_local_trial(leadership: &Leadership, plan: ReplicationTrialPlan) -> ReplicationTrialResult {
    let mut data = TRIAL_DATA_PREFIX.0.to_vec();
    data.resize(
        usize::try_from(plan.payload_bytes.min(TRIAL_PAYLOAD_BYTES_MAX)).unwrap_or_default() + TRIAL_PADDING_BYTES,
        0,
    );
    let data = Bytes::from(data);
    let store = async |node: NodeId| {
        if node == leadership.sequencer.id() {
            return timeout(plan.time_limit, leadership.sequencer.persist_commit_index()).await.ok().map(|()| node);
        }
        let send = |request| call_peer(leadership, node, request, plan.time_limit);
        // Also send an empty request, to test the separate connection that carries heartbeats.
        let (stored, received) = join(send(data.clone()), send(Bytes::new())).await;
        stored.and(received).map(|_| node)
    };
    let members = leadership.sequencer.status().members;
    ReplicationTrialResult {
        acknowledging_voters: join_all(members.voters.keys().copied().map(store)).await.into_iter().flatten().collect(),
        is_demoted: leadership.demotion.is_active(),
        is_corrupt: (leadership.has_corruption)() || leadership.head_exchange.last_divergence().is_some(),
    }
}

/// Calls a peer with a fixed time limit, which transfer progress does not extend.
async fn call_peer(leadership: &Leadership, node: NodeId, request: Bytes, time_limit: Duration) -> Option<Bytes> {
    let address = leadership.peers.address_of(node)?;
    timeout(time_limit, leadership.peers.call_node(node, &address, Method::Status, request, time_limit))
        .await
        .ok()?
        .ok()
}

fn saturating_millis(time: Duration) -> u32 {
    saturating::to_u32(time.as_millis())
}
