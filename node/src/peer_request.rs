//! The kinds of request that other nodes and validators send.
//!
//! [`Method`] cannot gain variants, so several kinds of request share [`Method::Status`] and begin with a
//! [prefix](crate::message_prefix). Only this module distinguishes them. A request with an unknown prefix is treated as
//! a plain probe, which is how a newer release detects that a peer does not support a feature.

use bytes::Bytes;
use seams::Method;
use sequencer::NodeId;

use crate::clocks::CLOCK_STEP_QUERY_PREFIX;
use crate::connectivity::{self, ConnectivityRequest};
use crate::disk_reserve::DISK_SURVEY_PREFIX;
use crate::integrity::{RepairPeerRequest, SURVEY};
use crate::leadership::{LEADERSHIP_OFFER_PREFIX, STALL_DIAGNOSIS_PREFIX, StallDiagnosisRequest, TRIAL_DATA_PREFIX};
use crate::network::TrafficClass;
use crate::peers::{Peers, REMOVAL_INQUIRY, strip_envelope};
use crate::restore_guard::LINEAGE_QUERY_PREFIX;
use crate::state_transfer::{GOVERNANCE_QUERY_MESSAGE, STATE_TRANSFER, StateRequest};

/// A decoded request from another node or a validator. A `None` payload means that the request kind is known, but its
/// body could not be decoded.
#[derive(Debug)]
pub(crate) enum PeerRequest {
    /// A Raft message, or a request for a read index.
    Sequencer(Method),
    ForwardBundle,
    ExchangeHead,
    ValidateBundle,
    AnnounceValidator,
    /// Asks which node listens at an address.
    Handshake,
    /// Asks whether the ledger has governors.
    GovernanceQuery,
    /// Asks for the nodes of this cluster, and of the clusters from whose backups it was restored.
    RestoreLineageQuery,
    /// Asks whether this node is ignoring a step of its clock.
    ClockStepQuery,
    /// Asks whether this node is below its disk reserve. The payload is whether the sender is.
    DiskSurvey(Option<bool>),
    /// Checks that a member responds.
    Probe,
    /// Asks which members this node can reach, or asks it to relay a call.
    Connectivity(Option<ConnectivityRequest>),
    StateTransfer(Option<StateRequest>),
    Repair(RepairPeerRequest),
    /// Asks whether this node can take over as leader. The payload is the leader's list of preferred leaders.
    OfferLeadershipToVoter(Option<Vec<NodeId>>),
    /// Asks this node to report the bundles that it could not deliver to the leader, or to test its replication speed.
    StallDiagnosis(Option<StallDiagnosisRequest>),
    /// Test data that another voter sends to measure replication speed. This node acknowledges the data after syncing
    /// its log.
    ReplicationTrialData,
    /// Asks for evidence that the sender was removed from the cluster. The payload is the number of the first
    /// governor-signed change to return.
    RemovalEvidenceQuery(Option<u64>),
}

impl PeerRequest {
    /// Decodes a message from its wire format, without verifying the sender's identity in the envelope.
    pub(crate) fn decode(method: Method, message: &Bytes) -> Self {
        match method {
            Method::RaftAppend
            | Method::RaftVote
            | Method::RaftSnapshotChunk
            | Method::RaftTransferLeader
            | Method::ReadIndex => Self::Sequencer(method),
            Method::Forward => Self::ForwardBundle,
            Method::ExchangeHead => Self::ExchangeHead,
            Method::Validate => Self::ValidateBundle,
            Method::AnnounceValidator => Self::AnnounceValidator,
            Method::Status if Peers::has_envelope(message) => Self::decode_prefixed(&strip_envelope(message.clone())),
            Method::Status if message == GOVERNANCE_QUERY_MESSAGE => Self::GovernanceQuery,
            Method::Status if LINEAGE_QUERY_PREFIX.matches(message) => Self::RestoreLineageQuery,
            Method::Status if CLOCK_STEP_QUERY_PREFIX.matches(message) => Self::ClockStepQuery,
            Method::Status => Self::Handshake,
        }
    }

    fn decode_prefixed(body: &[u8]) -> Self {
        if connectivity::CONNECTIVITY_PREFIX.matches(body) {
            Self::Connectivity(connectivity::CONNECTIVITY_PREFIX.decode(body))
        } else if STATE_TRANSFER.matches(body) {
            Self::StateTransfer(STATE_TRANSFER.decode(body))
        } else if SURVEY.matches(body) {
            Self::Repair(SURVEY.decode(body).unwrap_or(RepairPeerRequest::GetReport))
        } else if LEADERSHIP_OFFER_PREFIX.matches(body) {
            Self::OfferLeadershipToVoter(LEADERSHIP_OFFER_PREFIX.decode(body))
        } else if STALL_DIAGNOSIS_PREFIX.matches(body) {
            Self::StallDiagnosis(STALL_DIAGNOSIS_PREFIX.decode(body))
        } else if TRIAL_DATA_PREFIX.matches(body) {
            Self::ReplicationTrialData
        } else if DISK_SURVEY_PREFIX.matches(body) {
            Self::DiskSurvey(DISK_SURVEY_PREFIX.decode(body))
        } else if REMOVAL_INQUIRY.matches(body) {
            Self::RemovalEvidenceQuery(REMOVAL_INQUIRY.decode(body))
        } else {
            Self::Probe
        }
    }

    /// Whether the request needs an envelope, the header that identifies its sender as a member. Validators have no
    /// node id and new nodes do not know their cluster yet, so their requests are exempt.
    pub(crate) const fn needs_envelope(&self) -> bool {
        !matches!(
            self,
            Self::ValidateBundle
                | Self::AnnounceValidator
                | Self::Handshake
                | Self::GovernanceQuery
                | Self::RestoreLineageQuery
                | Self::ClockStepQuery
        )
    }

    /// Whether the request may hold log entries or a bundle.
    pub(crate) const fn may_carry_log_entries(&self) -> bool {
        matches!(
            self,
            Self::Sequencer(Method::RaftAppend)
                | Self::ForwardBundle
                | Self::Connectivity(Some(ConnectivityRequest::Relay(_)))
        )
    }

    /// Returns the traffic class, which selects the connection, for sending this request as a unary call.
    pub(crate) const fn traffic_class(&self) -> TrafficClass {
        if matches!(
            self,
            Self::Sequencer(Method::RaftSnapshotChunk) | Self::StateTransfer(Some(StateRequest::GetChunk { .. }))
        ) {
            TrafficClass::Bulk
        } else if matches!(self, Self::ReplicationTrialData) {
            TrafficClass::Replication
        } else {
            TrafficClass::Control
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_message_prefixes_are_recognised_only_inside_an_envelope() {
        for (body, expected) in [
            (b"".as_slice(), "Probe"),
            (b"\xffunknown\x01", "Probe"),
            (b"\xffvouch\xff\x01\x02", "StateTransfer(Some(ExportOfferedSnapshot))"),
            (b"\xffvouch\xff\x01\x63", "StateTransfer(None)"),
            (b"\xffrepair\xff\x01\x01\x07\0\0\0\0\0\0\0", "Repair(AcquireLease(7))"),
            (b"\xfflead?\xff\x01\x01\0\0\0\x07\0\0\0\0\0\0\0", "OfferLeadershipToVoter(Some([7]))"),
            (b"\xffremoved?\x01\x07\0\0\0\0\0\0\0", "RemovalEvidenceQuery(Some(7))"),
        ] {
            let request = PeerRequest::decode_prefixed(body);
            assert_eq!(format!("{request:?}"), expected);
            assert_eq!((request.needs_envelope(), request.traffic_class()), (true, TrafficClass::Control));
            assert!(matches!(PeerRequest::decode(Method::Status, &Bytes::from_static(body)), PeerRequest::Handshake));
        }
    }

    #[test]
    fn queries_from_outside_the_cluster_need_no_envelope() {
        for (body, expected) in [
            (b"\xffgoverned?\x01".as_slice(), "GovernanceQuery"),
            (b"\xfflineage?\x01", "RestoreLineageQuery"),
            (b"\xffclock?\xff\x01", "ClockStepQuery"),
        ] {
            let request = PeerRequest::decode(Method::Status, &Bytes::from_static(body));
            assert_eq!((format!("{request:?}").as_str(), request.needs_envelope()), (expected, false));
        }
    }

    #[test]
    fn snapshots_and_rows_use_the_bulk_connection() {
        let rows = PeerRequest::decode_prefixed(&[STATE_TRANSFER.0, &[5], &[0; 25]].concat());
        let snapshot = PeerRequest::decode(Method::RaftSnapshotChunk, &Bytes::new());
        assert_eq!([rows.traffic_class(), snapshot.traffic_class()], [TrafficClass::Bulk; 2]);
    }
}
