//! On-demand scrubbing and corruption reporting, including during a repair, when the node has no replica.

use ledger::identifier::canonical_bytes;
use proto::{Problem, ProblemKind, wire};
use service::health::HealthReport;

use super::Api;
use super::status::{Health, SOFTWARE_VERSION};
use crate::integrity::IntegrityTracker;
use crate::peers::AppliedCluster;

impl Api {
    /// Sets the disk's integrity monitor, which supplies corruption reports and responds to peers' probes during a
    /// repair.
    ///
    /// # Panics
    /// Panics if called twice.
    pub fn set_integrity_tracker(&self, integrity: IntegrityTracker) {
        assert!(self.0.integrity_tracker.set(integrity).is_ok(), "a node has one disk");
    }

    /// Starts a disk scrub or, if the request sets `clear_warning`, clears the `suspect_disk` health warning.
    ///
    /// # Errors
    /// Fails while the node is starting or repairing, or if its disk fails.
    pub async fn scrub(&self, request: wire::ScrubRequest) -> Result<wire::ScrubResponse, Problem> {
        let replica = self.replica()?;
        if !request.clear_warning {
            return Ok(wire::ScrubResponse { pass: replica.integrity().request_scrub() });
        }
        let clear_result = replica.integrity().clear_resolved_corruption_warning(replica.compute()).await;
        clear_result.map_err(|fault| Problem::new(ProblemKind::StorageFailed, fault.to_string()))?;
        Ok(wire::ScrubResponse::default())
    }

    pub(crate) fn integrity_tracker(&self) -> Option<&IntegrityTracker> {
        self.0.integrity_tracker.get()
    }

    /// Whether a repair is running, or is about to start because the replica has failed.
    pub(super) fn is_repairing(&self) -> bool {
        let failure = || self.0.replica.get()?.sequencer().watch_fatal_fault().borrow().clone();
        self.integrity_tracker()
            .is_some_and(|it| it.is_repairing() || failure().is_some_and(|reason| it.can_repair(&(&reason).into())))
    }

    /// Reports corruption as warnings only, because the node can still serve most requests.
    pub(super) fn add_integrity_conditions(&self, report: &mut HealthReport) {
        report.add_warning_condition(
            "corrupt_tables",
            self.integrity_tracker().and_then(IntegrityTracker::table_corruption_warning),
        );
        report.add_warning_condition(
            "corrupt_log",
            self.integrity_tracker().and_then(IntegrityTracker::log_corruption_warning),
        );
        report.add_warning_condition(
            "startup_files",
            self.integrity_tracker().and_then(IntegrityTracker::startup_files_warning),
        );
        report.add_warning_condition(
            "suspect_disk",
            self.integrity_tracker().and_then(IntegrityTracker::suspect_disk_warning),
        );
        report
            .add_warning_condition("scrub_failed", self.integrity_tracker().and_then(IntegrityTracker::scrub_warning));
    }

    /// Builds the node's status during a repair from the last saved cluster configuration. Returns `None` if no repair
    /// is running.
    pub(super) fn repair_status(&self) -> Option<wire::NodeStatus> {
        let integrity = self.integrity_tracker().filter(|_| self.is_repairing())?;
        let cluster = integrity.stored_cluster().unwrap_or_else(|| AppliedCluster::genesis(&self.info().identity));
        let members = cluster.members.all().map(|(node, address)| wire::Member {
            node,
            address: address.to_string(),
            voter: cluster.members.voters.contains_key(&node),
            key: cluster.keys_by_node.get(&node).map(|key| key.as_bytes().to_vec().into()).unwrap_or_default(),
            ..wire::Member::default()
        });
        let settings = &cluster.governance.settings;
        Some(wire::NodeStatus {
            node: self.info().node,
            role: "stopped".to_owned(),
            health: Health::Repairing.to_string(),
            head: canonical_bytes(&AppliedCluster::genesis(&self.info().identity).governance.head).into(),
            members: members.collect(),
            protocol: u32::from(cluster.protocol.number()),
            protocol_newest: u32::from(cluster.protocol.number()),
            software_version: SOFTWARE_VERSION.to_owned(),
            incarnation: cluster.incarnation().map(|it| it.as_bytes().to_vec().into()).unwrap_or_default(),
            incarnation_first_batch: cluster.disk_registry.as_ref().map_or(0, |registry| registry.first_batch),
            keep_history_ms: settings.keep_history_ms,
            keep_references_ms: settings.keep_references_ms,
            is_private: settings.is_private,
            prunes_unattested: settings.prunes_unattested,
            warnings: self.warnings(),
            integrity: Some(integrity.status()),
            health_details: Some(self.health_details()),
            ..wire::NodeStatus::default()
        })
    }
}
