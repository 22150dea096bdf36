//! JSON representations of the cluster, its nodes and its validators.

use ledger::Head;
use proto::convert::{ProofStatus, decode_canonical};
use proto::wire;
use serde::Serialize;
use utoipa::ToSchema;

use crate::outcomes::HeadView;
use crate::proofs::ProofStatusView;
use crate::to_views;

/// A node of the cluster.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Member)]
pub struct MemberView {
    node: u64,
    address: String,
    voter: bool,
    /// The key with which the node signs heads.
    key: Option<String>,
    http_address: Option<String>,
}

impl From<&wire::Member> for MemberView {
    fn from(member: &wire::Member) -> Self {
        Self {
            node: member.node,
            address: member.address.clone(),
            voter: member.voter,
            key: non_empty(hex::encode(&member.key)),
            http_address: non_empty(member.http_address.clone()),
        }
    }
}

/// The status of a validator instance, as seen by one node.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Validator)]
pub struct ValidatorView {
    address: String,
    state: String,
    in_flight: u32,
    bundles: u64,
    key: Option<String>,
}

impl From<&wire::ValidatorStatus> for ValidatorView {
    fn from(validator: &wire::ValidatorStatus) -> Self {
        Self {
            address: validator.address.clone(),
            state: validator.state.clone(),
            in_flight: validator.in_flight,
            bundles: validator.bundles,
            key: non_empty(hex::encode(&validator.key)),
        }
    }
}

/// The validators whose certificates are accepted.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ValidatorSet)]
pub struct ValidatorSetView {
    epoch: u64,
    required: u32,
    keys: Vec<String>,
    known: Vec<ValidatorView>,
}

impl From<&wire::ValidatorSetInfo> for ValidatorSetView {
    fn from(set: &wire::ValidatorSetInfo) -> Self {
        Self {
            epoch: set.epoch,
            required: set.required,
            keys: set.keys.iter().map(hex::encode).collect(),
            known: to_views(&set.known),
        }
    }
}

/// The limits on transactions and bundles.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Limits)]
pub struct LimitsView {
    transaction_bytes_max: u64,
    signers_max: u64,
    inputs_max: u64,
    references_max: u64,
    outputs_max: u64,
    supply_max: u64,
    terms_max: u64,
    legs_max: u64,
    group_members_max: u64,
    validity_ms_max: u64,
    command_inputs_max: u64,
    bundle_transactions_max: u64,
    bundle_bytes_max: u64,
}

impl From<&wire::Limits> for LimitsView {
    fn from(limits: &wire::Limits) -> Self {
        Self {
            transaction_bytes_max: limits.transaction_bytes_max,
            signers_max: limits.signers_max,
            inputs_max: limits.inputs_max,
            references_max: limits.references_max,
            outputs_max: limits.outputs_max,
            supply_max: limits.supply_max,
            terms_max: limits.terms_max,
            legs_max: limits.legs_max,
            group_members_max: limits.group_members_max,
            validity_ms_max: limits.validity_ms_max,
            command_inputs_max: limits.command_inputs_max,
            bundle_transactions_max: limits.bundle_transactions_max,
            bundle_bytes_max: limits.bundle_bytes_max,
        }
    }
}

/// The ledger's identity, cluster members, validators and limits, as reported by one node.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Cluster)]
pub struct ClusterView {
    /// The ledger's identifier, which every transaction contains.
    cluster: String,
    name: String,
    group: u32,
    protocol_version: u32,
    software_version: String,
    node: u64,
    log_time_ms: u64,
    leader: Option<u64>,
    members: Vec<MemberView>,
    validators: Option<ValidatorSetView>,
    limits: LimitsView,
    /// Whether each party can read only its own data.
    private: bool,
    /// The cluster's incarnation, to which read credentials are bound. Absent before protocol 6.
    incarnation: Option<String>,
}

impl From<&wire::ClusterInfo> for ClusterView {
    fn from(cluster: &wire::ClusterInfo) -> Self {
        Self {
            cluster: hex::encode(&cluster.cluster),
            name: cluster.cluster_name.clone(),
            group: cluster.group,
            protocol_version: cluster.protocol_version,
            software_version: cluster.software_version.clone(),
            node: cluster.node,
            log_time_ms: cluster.log_time_ms,
            leader: non_zero(cluster.leader),
            members: to_views(&cluster.members),
            validators: cluster.validators.as_ref().map(Into::into),
            limits: (&cluster.limits.unwrap_or_default()).into(),
            private: cluster.is_private,
            incarnation: non_empty(hex::encode(&cluster.incarnation)),
        }
    }
}

/// A node's role, progress and disk usage.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = NodeStatus)]
pub struct NodeStatusView {
    node: u64,
    role: String,
    health: String,
    term: u64,
    last_log_index: u64,
    committed_index: u64,
    applied_index: u64,
    snapshot_index: u64,
    purged_index: u64,
    log_bytes: u64,
    ledger_bytes: u64,
    live_outputs: u64,
    earliest_batch: u64,
    /// The earliest batch whose record and attestations are retained for provers.
    earliest_evidence_batch: u64,
    /// Whether the ledger may prune batches that provers have not attested. Before protocol 10, pruning never waits for
    /// provers.
    prunes_unattested: bool,
    /// The last batch that the archive has confirmed. Absent if pruning does not wait for an archive.
    archived_batch: Option<u64>,
    queued_transactions: u32,
    keep_history_ms: Option<u64>,
    /// The reference retention period. References are retained at least as long as history. Absent if unlimited.
    keep_references_ms: Option<u64>,
    /// The first batch whose references are still retained. References from earlier batches have been pruned, and can
    /// therefore settle again. Absent if no reference has been pruned.
    references_forgotten_before_batch: Option<u64>,
    /// The log time up to which references may have been pruned. All references used after this time are retained.
    references_forgotten_until_ms: Option<u64>,
    protocol: u32,
    protocol_newest: u32,
    software_version: String,
    /// A random id, generated when the cluster was formed or restored. Absent before protocol 6.
    incarnation: Option<String>,
    /// The first batch of this incarnation. From this batch on, nodes refuse unknown peers and rolled-back disks.
    incarnation_first_batch: Option<u64>,
    /// Whether each party can read only its own data.
    private: bool,
    /// Whether the cluster was restored and remains closed to clients until an operator runs `admin resume`.
    restore_held: bool,
    /// The parties whose signing policy changes were lost in a restore. They are blocked until those changes commit
    /// again. At most 100 are listed.
    blocked_parties: Vec<String>,
    /// Problems that need an operator's attention.
    warnings: Vec<String>,
    leader: Option<u64>,
    head: Option<HeadView>,
    members: Vec<MemberView>,
    validators: Option<ValidatorSetView>,
    proofs: Option<ProofStatusView>,
    integrity: Option<IntegrityView>,
    round_trips: Vec<RoundTripView>,
}

/// The shortest recent network round-trip time to another cluster member.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = RoundTrip)]
struct RoundTripView {
    node: u64,
    micros: u64,
}

/// The corruption, repair and scrub status of a node's disk.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Integrity)]
struct IntegrityView {
    /// A description of each detected corruption that has not been repaired.
    findings: Vec<String>,
    /// The number of times that corruption was detected since the node's corruption warning was last cleared, including
    /// resolved cases.
    incidents: u64,
    /// The number of data repairs since the node's corruption warning was last cleared.
    repairs: u64,
    last_finding: Option<String>,
    repairing: bool,
    /// The time since the last complete scrub ended. Absent if no scrub has completed.
    last_scrub_age_ms: Option<u64>,
    /// The number of bytes verified by the running scrub, or by the last scrub if none is running.
    scrubbed_bytes: u64,
    scrub_total_bytes: u64,
    /// The error that prevented the last scrub from completing.
    scrub_error: Option<String>,
}

impl From<&wire::IntegrityStatus> for IntegrityView {
    fn from(status: &wire::IntegrityStatus) -> Self {
        Self {
            findings: status.findings.clone(),
            incidents: status.incidents,
            repairs: status.repairs,
            last_finding: non_empty(status.last_finding.clone()),
            repairing: status.is_repairing,
            last_scrub_age_ms: status.last_pass_age_ms,
            scrubbed_bytes: status.scrubbed_bytes,
            scrub_total_bytes: status.total_bytes,
            scrub_error: non_empty(status.scrub_error.clone()),
        }
    }
}

impl From<&wire::NodeStatus> for NodeStatusView {
    fn from(status: &wire::NodeStatus) -> Self {
        let coverage = status
            .coverage
            .as_ref()
            .and_then(|it| ledger::coverage::ProofCoverage::try_from(it).ok())
            .unwrap_or_default();
        Self {
            node: status.node,
            role: status.role.clone(),
            health: status.health.clone(),
            term: status.term,
            last_log_index: status.last_log_index,
            committed_index: status.committed_index,
            applied_index: status.applied_index,
            snapshot_index: status.snapshot_index,
            purged_index: status.purged_index,
            log_bytes: status.log_bytes,
            ledger_bytes: status.ledger_bytes,
            live_outputs: status.live_outputs,
            earliest_batch: status.earliest_batch,
            earliest_evidence_batch: match status.earliest_evidence_batch {
                0 => status.earliest_batch,
                batch => batch,
            },
            prunes_unattested: status.prunes_unattested,
            archived_batch: coverage.last_archived_batch,
            queued_transactions: status.queued_transactions,
            keep_history_ms: status.keep_history_ms,
            keep_references_ms: match status.protocol < u32::from(ledger::protocol::Protocol::REFERENCES.number()) {
                true => status.keep_history_ms,
                false => status.keep_references_ms,
            },
            references_forgotten_before_batch: status.forgotten_references.map(|pruned| pruned.before_batch),
            references_forgotten_until_ms: status.forgotten_references.map(|pruned| pruned.until_ms),
            protocol: status.protocol,
            protocol_newest: status.protocol_newest,
            private: status.is_private,
            restore_held: status.restore_hold.as_ref().is_some_and(|hold| hold.is_closed),
            blocked_parties: status.restore_hold.iter().flat_map(|hold| &hold.blocked).map(hex::encode).collect(),
            software_version: status.software_version.clone(),
            incarnation: non_empty(hex::encode(&status.incarnation)),
            incarnation_first_batch: non_zero(status.incarnation_first_batch),
            warnings: status.warnings.clone(),
            round_trips: status
                .round_trips
                .iter()
                .map(|it| RoundTripView { node: it.node, micros: it.micros })
                .collect(),
            integrity: status.integrity.as_ref().map(Into::into),
            leader: non_zero(status.leader),
            head: decode_canonical::<Head>("head", &status.head).ok().as_ref().map(Into::into),
            members: to_views(&status.members),
            validators: status.validators.as_ref().map(Into::into),
            proofs: status
                .proofs
                .as_ref()
                .and_then(|it| ProofStatus::try_from(it).ok())
                .map(|it| ProofStatusView::new(&it, &coverage)),
        }
    }
}

/// Converts 0, which means "absent" on the wire, to `None`. Node ids start at 1.
fn non_zero(number: u64) -> Option<u64> {
    (number != 0).then_some(number)
}

fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}
