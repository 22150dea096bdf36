//! Evaluates the node's health conditions (see docs/operating/health.md). New conditions belong in
//! [`Api::add_fault_conditions`].

use proto::{Problem, ProblemKind};
use service::health::{HealthMonitor, HealthReport, ProcessHealth};

use super::status::Health;
use super::{Api, faults};
use crate::clocks::ClusterClocks;
use crate::connectivity::{ConnectivityFault, ConnectivityFaults, FaultImpact};
use crate::integrity::IntegrityTracker;
use crate::replica::Replica;
use crate::restore_guard::RestoreBlockReason;

impl Api {
    /// Creates the monitor that evaluates the node's health conditions for the readiness probe, metrics and log.
    pub fn health_monitor(&self) -> HealthMonitor {
        let api = self.clone();
        HealthMonitor::new(self.process_health().clone(), move |report| {
            api.add_fault_conditions(report);
            api.add_proof_conditions(report);
            api.add_restore_hold_conditions(report);
            let state = api.lifecycle_health();
            if let Some(name) = state.condition_name() {
                report.add_not_ready_condition(name, Some(state.to_string()));
            }
            let notices = api.replica().map(|replica| api.cluster_warnings(replica)).unwrap_or_default();
            // Report only a generic summary here. The full warnings may contain heads and keys, so they appear only in
            // the node status.
            let summary = "the node has warnings about its cluster: `seriatim admin status` shows them";
            report.add_warning_condition("cluster_warning", (!notices.is_empty()).then(|| summary.to_owned()));
        })
    }

    /// The most important reason why the node is not ready, or [`Health::Ready`].
    pub fn health(&self) -> Health {
        match (self.lifecycle_health(), self.fault_report().active_not_ready_conditions().next()) {
            (state @ (Health::Repairing | Health::Stopping | Health::Stopped(_)), _) | (state, None) => state,
            (_, Some(condition)) => Health::CheckFailing(condition.name),
        }
    }

    /// Returns the warnings to include in the node's status.
    pub(super) fn warnings(&self) -> Vec<String> {
        let (node, mut warnings) =
            (self.info().node, self.replica().map(|it| self.cluster_warnings(it)).unwrap_or_default());
        warnings.extend(
            self.fault_report().active_conditions().map(|condition| format!("node {node}: {}", condition.message)),
        );
        // Add the ledger-wide conditions without a node id, so that the cluster status shows each of them only once.
        let mut ledger_wide_report = HealthReport::default();
        self.add_proof_conditions(&mut ledger_wide_report);
        self.add_restore_hold_conditions(&mut ledger_wide_report);
        warnings.extend(
            ledger_wide_report
                .active_conditions()
                .map(|condition| format!("{}: {}", condition.name, condition.message)),
        );
        warnings.extend(self.integrity_tracker().and_then(IntegrityTracker::repair_status_message));
        warnings
    }

    pub(crate) fn process_health(&self) -> &ProcessHealth {
        &self.0.process_health
    }

    /// Fails if this node cannot reach the leader but other nodes can, so that the client fails over immediately.
    pub(super) fn require_reachable_leader(&self) -> Result<(), Problem> {
        let fault = self
            .replica()?
            .connectivity()
            .faults()
            .leader_connection
            .filter(|fault| fault.impact == FaultImpact::LocalToNode);
        fault.map_or(Ok(()), |fault| Err(faults::no_leader_problem(fault.message)))
    }

    /// Refuses a submission if too few validators have been reachable for a sustained period. The submission would
    /// otherwise time out with an unknown outcome.
    pub(super) fn require_available_validators(&self) -> Result<(), Problem> {
        let replica = self.replica()?;
        let fault = replica.connectivity().faults().certificate_availability;
        let fault =
            fault.filter(|fault| fault.impact != FaultImpact::BypassedViaPeers && !replica.has_enough_validators());
        fault.map_or(Ok(()), |fault| Err(Problem::new(ProblemKind::NoValidators, fault.message)))
    }

    fn fault_report(&self) -> HealthReport {
        let mut report = self.process_health().report();
        self.add_fault_conditions(&mut report);
        report
    }

    /// Adds this node's fault conditions, such as stalled replication or a slow disk, to `report`.
    ///
    /// Conditions are added in priority order, because the first one that fails readiness is shown as the node's
    /// health. Active conditions also appear as warnings, but never fail the liveness or startup probe.
    fn add_fault_conditions(&self, report: &mut HealthReport) {
        let replica = self.replica().ok();
        report.add_not_ready_condition(
            "replication_stalled",
            self.replication_stall_reason().map(|stall| stall.to_string()),
        );
        report.add_warning_condition("wrong_key", replica.and_then(wrong_node_key_message));
        add_connectivity_conditions(replica, report);
        report.add_warning_condition("outdated_validators", replica.and_then(outdated_validators_message));
        report.add_warning_condition("high_rtt", replica.and_then(Replica::round_trip_warning));
        let clocks = replica.map(Replica::clocks);
        let ignored_step = clocks.and_then(ClusterClocks::ignored_step);
        report.add_warning_condition("clock_step", ignored_step.map(|step| step.to_string()));
        report.add_warning_condition("log_time_ahead", clocks.and_then(ClusterClocks::log_time_lead_warning));
        report.add_warning_condition("disk_reserve", replica.and_then(|replica| replica.disk_reserve().warning()));
        let leadership = replica.map(Replica::leadership);
        report.add_warning_condition("slow_disk", leadership.and_then(crate::leadership::slow_disk_warning));
        report.add_warning_condition("leader_demoted", leadership.and_then(|leadership| leadership.demotion.warning()));
        report.add_warning_condition(
            "unknown_preferred_leader",
            leadership.and_then(crate::leadership::preferred_leaders_warning),
        );
        let restore = replica.and_then(Replica::restore_block_reason);
        let message =
            |is_checking| restore.as_ref().filter(|it| (**it == RestoreBlockReason::CheckInProgress) == is_checking);
        report.add_not_ready_condition("checking_restore", message(true).map(ToString::to_string));
        report.add_not_ready_condition("conflicting_restore", message(false).map(ToString::to_string));
        self.add_integrity_conditions(report);
    }
}

fn add_connectivity_conditions(replica: Option<&Replica>, report: &mut HealthReport) {
    let ConnectivityFaults { leader_connection: leader, certificate_availability: certificates } =
        replica.map(|replica| replica.connectivity().faults()).unwrap_or_default();
    let message = |fault: &Option<ConnectivityFault>, impact| {
        fault.as_ref().filter(|fault| fault.impact == impact).map(|fault| fault.message.clone())
    };
    report.add_not_ready_condition("leader_unreachable", message(&leader, FaultImpact::LocalToNode));
    report.add_not_ready_condition(
        "no_validator",
        replica.and_then(no_validator_message).or_else(|| message(&certificates, FaultImpact::LocalToNode)),
    );
    report.add_warning_condition(
        "cannot_settle",
        message(&leader, FaultImpact::PossiblyClusterWide)
            .or_else(|| message(&certificates, FaultImpact::PossiblyClusterWide)),
    );
    report.add_warning_condition("leader_relayed", message(&leader, FaultImpact::BypassedViaPeers));
    report.add_warning_condition("standby_validators", message(&certificates, FaultImpact::BypassedViaPeers));
}

fn outdated_validators_message(replica: &Replica) -> Option<String> {
    let outdated = replica.validator_pool().outdated_validators(&replica.state().configuration().validators);
    let addresses: Vec<&str> = outdated.iter().map(|(address, _)| address.as_str()).collect();
    outdated.iter().map(|(_, format)| format).max().map(|format| {
        let (addresses, feature) = (addresses.join(", "), format.feature());
        format!("the validators at {addresses} do not support {feature}, and get only other bundles. Upgrade them")
    })
}

fn wrong_node_key_message(replica: &Replica) -> Option<String> {
    let registered_key = replica.state().configuration().nodes.get(&replica.id()).copied()?;
    (registered_key != replica.public_key()).then(|| {
        "the key file does not hold the key that the cluster has registered for this node, so its signatures are ignored. \
         Restore the original key file, or replace the node"
            .to_owned()
    })
}

/// Reports that bundles cannot be validated. A node normally validates them itself when no validator is available, but
/// cannot do so with an unregistered key.
fn no_validator_message(replica: &Replica) -> Option<String> {
    wrong_node_key_message(replica)?;
    let set = &replica.state().configuration().validators;
    (!set.keys.contains(&replica.public_key()) && !replica.has_enough_validators()).then(|| {
        "writes cannot be validated, because this node's key is not admitted and no validator is available. Start a \
         validator, or admit the key with `seriatim admin add-validator --key-file FILE`"
            .to_owned()
    })
}
