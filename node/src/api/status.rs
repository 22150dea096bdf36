//! Reports the status of a node and its cluster.

use std::fmt;

use bytes::Bytes;
use ledger::identifier::canonical_bytes;
use ledger::{Limits, LogTime};
use proto::convert::{Member, limits_to_wire};
use proto::{Problem, wire};
use seams::Clock as _;
use seams::saturating;
use sequencer::{RaftRole, Status};
use state::{Incarnation, LedgerState};
use validator::ValidatorState;

use super::lag::LagDetector;
use super::proof_health::BatchConsumer;
use super::proofs::proof_status_to_wire;
use super::{Api, faults};
use crate::clocks::ClockJump;
use crate::replica::Replica;

/// The version of this binary.
pub(super) const SOFTWARE_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Whether clients should use this node, and if not, why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Health {
    /// The replica is starting.
    Starting,
    /// The node is replacing its corrupt tables. It passes the startup and liveness probes.
    Repairing,
    /// The node does not belong to a cluster yet.
    NotInitialized,
    /// The node knows no leader, or has not heard from it for a while.
    NoLeader,
    /// The node is lagging. The value is the number of committed entries that it has not applied.
    Lagging(u64),
    /// The cluster is new, and is still activating its protocol version and registering its members.
    FormingCluster,
    /// The node is waiting for the cluster to record its process start in the log.
    RegisteringProcessStart,
    /// The node is the only voter, and its clock is too far ahead.
    ClockJump(ClockJump),
    /// Another voter's ledger has diverged from this node's, and neither version has a majority.
    HeadDisputed,
    /// The ledger was restored, and its governors have not approved the restore.
    AwaitingRestoreApproval,
    /// The node does not vote yet.
    Learner,
    /// A failing health check prevents the node from serving clients. The value is the check's name.
    CheckFailing(&'static str),
    /// The node serves clients and is up to date.
    Ready,
    /// The node is shutting down.
    Stopping,
    /// The node has stopped after a failure. The value describes the cause.
    Stopped(String),
}

impl Health {
    /// The name of this state as a health condition; `None` if the node is ready.
    pub(super) const fn condition_name(&self) -> Option<&'static str> {
        Some(match self {
            Self::Starting => "starting",
            Self::Repairing => "repairing",
            Self::NotInitialized => "not_initialized",
            Self::NoLeader => "no_leader",
            Self::Lagging(_) => "lagging",
            Self::FormingCluster => "forming",
            Self::RegisteringProcessStart => "registering",
            Self::ClockJump(_) => "clock_leap",
            Self::HeadDisputed => "disputed",
            Self::AwaitingRestoreApproval => "awaiting_governors",
            Self::Learner => "learner",
            Self::CheckFailing(condition) => condition,
            Self::Ready => return None,
            Self::Stopping => "stopping",
            Self::Stopped(_) => "stopped",
        })
    }
}

impl fmt::Display for Health {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Starting => formatter.write_str("starting"),
            Self::Repairing => formatter.write_str("repairing"),
            Self::NotInitialized => formatter.write_str("not initialized"),
            Self::NoLeader => formatter.write_str("no leader"),
            Self::Lagging(entries) => write!(formatter, "lagging by {entries} entries"),
            Self::FormingCluster => formatter.write_str("forming the cluster"),
            Self::RegisteringProcessStart => formatter.write_str("registering its start"),
            Self::ClockJump(leap) => leap.fmt(formatter),
            Self::HeadDisputed => formatter.write_str("its ledger is disputed"),
            Self::AwaitingRestoreApproval => formatter.write_str("awaiting the governors"),
            Self::Learner => formatter.write_str("learner"),
            Self::CheckFailing(condition) => formatter.write_str(&condition.replace('_', " ")),
            Self::Ready => formatter.write_str("ready"),
            Self::Stopping => formatter.write_str("stopping"),
            Self::Stopped(reason) => write!(formatter, "stopped: {reason}"),
        }
    }
}

/// The name of a Raft role.
#[must_use]
pub const fn role_name(role: RaftRole) -> &'static str {
    match role {
        RaftRole::Learner => "learner",
        RaftRole::Follower => "follower",
        RaftRole::Candidate => "candidate",
        RaftRole::Leader => "leader",
        RaftRole::Stopped => "stopped",
    }
}

/// Formats a validator's state as text, including any reason that the state carries.
#[must_use]
pub fn format_validator_state(state: &ValidatorState) -> String {
    match state {
        ValidatorState::Healthy => "healthy".to_owned(),
        ValidatorState::Probation { failure_count: failures, reason } => {
            format!("probation after {failures} failures: {reason}")
        }
        ValidatorState::Faulty { reason } => format!("faulty: {reason}"),
        ValidatorState::UnknownKey => "unknown key".to_owned(),
    }
}

impl Api {
    /// Returns the node's health as determined by its lifecycle and Raft state. [`Self::health`] also considers the
    /// other health checks.
    pub(super) fn lifecycle_health(&self) -> Health {
        if self.is_repairing() {
            return Health::Repairing;
        }
        if self.is_stopping() {
            return Health::Stopping;
        }
        let Ok(replica) = self.replica() else { return Health::Starting };
        if let Some(reason) = replica.sequencer().watch_fatal_fault().borrow().clone() {
            return Health::Stopped(reason.to_string());
        }
        if let Some(exclusion) = replica.peers().exclusion() {
            return Health::Stopped(exclusion.operator_advice(replica.id()));
        }
        if self.refuse_if_head_disputed().is_err() {
            return Health::HeadDisputed;
        }
        let (status, has_leader) = (replica.sequencer().status(), replica.sequencer().has_active_leader());
        let health = health_from_raft_status(&status, has_leader, &self.0.lag_detector.lock());
        if health == Health::Ready && self.is_forming() {
            return Health::FormingCluster;
        }
        if health == Health::Ready && !replica.peers().is_process_start_registered() {
            return Health::RegisteringProcessStart;
        }
        let health = if health == Health::Ready && replica.state().awaits_restore_approval() {
            Health::AwaitingRestoreApproval
        } else {
            health
        };
        replica.clock_jump().map_or(health, Health::ClockJump)
    }

    /// Returns warnings about membership and configuration problems that an operator must fix.
    pub(super) fn cluster_warnings(&self, replica: &Replica) -> Vec<String> {
        let (node, mut warnings) = (self.info().node, replica.peers().warnings());
        if self.info().forms_single_node_cluster
            && replica.sequencer().status().members.all().any(|(other, _)| other != node)
        {
            warnings.push(format!(
                "node {node} runs with --initialize and without --members. If it loses its disk, it will form a \
                 second ledger with the same name, and the two ledgers will accept each other's transactions. Start \
                 it with --members and without --initialize"
            ));
        }
        warnings.extend(replica.warnings());
        warnings.extend(replica.head_divergence().map(|difference| difference.message));
        warnings
    }

    /// Returns the cluster's identity, members, validators and limits.
    ///
    /// # Errors
    /// Fails while the node is starting.
    pub fn cluster_info(&self) -> Result<wire::ClusterInfo, Problem> {
        let info = self.info();
        let replica = self.replica()?;
        let status = replica.sequencer().status();
        Ok(wire::ClusterInfo {
            cluster: info.identity.cluster.as_bytes().to_vec().into(),
            cluster_name: info.cluster_name.clone(),
            group: u32::from(info.identity.group),
            protocol_version: u32::from(replica.state().configuration().protocol.number()),
            software_version: SOFTWARE_VERSION.to_owned(),
            node: info.node,
            leader: status.leader.as_ref().map_or(0, |leader| leader.id),
            members: self.members(&status),
            validators: Some(self.validators()?),
            limits: Some(limits_to_wire(&active_limits(replica.state()))),
            log_time_ms: self.log_time()?.unix_millis(),
            incarnation: self.incarnation_bytes(),
            is_private: replica.state().is_private(),
        })
    }

    /// Returns the log time that the next batch would get. The head's time is not enough, because it does not advance
    /// on an idle ledger.
    pub(crate) fn log_time(&self) -> Result<LogTime, Problem> {
        let replica = self.replica()?;
        let head = replica.state().head();
        // Ignore the local clock if it has jumped too far ahead, so that clients do not sign transactions for the wrong
        // time.
        let now = replica.clocks().next_log_time().map(|_| LogTime::from_unix_millis(replica.clocks().unix_millis()));
        Ok(now.unwrap_or(head.log_time).max(head.log_time))
    }

    /// This node's status.
    ///
    /// # Errors
    /// Fails while the node is starting, or if its disk fails.
    pub async fn node_status(&self) -> Result<wire::NodeStatus, Problem> {
        if let Some(status) = self.repair_status() {
            return Ok(status);
        }
        let replica = self.replica()?;
        let status = replica.sequencer().status();
        let state = replica.state();
        let disk = replica.disk_usage().await.map_err(faults::from_state_fault)?;
        let round_trip =
            |(node, rtt): (u64, std::time::Duration)| wire::RoundTrip { node, micros: saturating::micros(rtt) };
        Ok(wire::NodeStatus {
            node: status.id,
            role: role_name(status.role).to_owned(),
            term: status.term,
            leader: status.leader.as_ref().map_or(0, |leader| leader.id),
            last_log_index: status.last_log_index.unwrap_or_default(),
            committed_index: status.last_committed.map_or(0, |id| id.index),
            applied_index: status.last_applied.map_or(0, |id| id.index),
            snapshot_index: status.snapshot_index.unwrap_or_default(),
            purged_index: status.purged_index.unwrap_or_default(),
            head: canonical_bytes(&state.head()).into(),
            members: self.members(&status),
            validators: Some(self.validators()?),
            log_bytes: disk.log_bytes,
            ledger_bytes: disk.ledger_bytes,
            live_outputs: state.unspent_count(),
            queued_transactions: saturating::to_u32(replica.gateway().queued_transaction_count()),
            health: self.health().to_string(),
            earliest_batch: state.earliest_batch(),
            earliest_evidence_batch: state.earliest_evidence_batch(),
            restore_hold: state.restore_hold().as_deref().map(super::restore_hold::restore_hold_to_wire),
            prunes_unattested: state.may_prune_unattested_batches(),
            coverage: Some((&state.coverage()).into()),
            prover_reports: self.prover_reports(),
            keep_history_ms: state.configuration().keep_history_ms,
            keep_references_ms: state.reference_retention_ms(),
            forgotten_references: state.head_and_pruned_references().1.map(Into::into),
            proofs: Some((&proof_status_to_wire(&state.proof_progress())).into()),
            protocol: u32::from(state.configuration().protocol.number()),
            protocol_newest: u32::from(state.newest_supported_protocol().number()),
            software_version: SOFTWARE_VERSION.to_owned(),
            incarnation: self.incarnation_bytes(),
            incarnation_first_batch: state.disk_registry().map_or(0, |registry| registry.first_batch),
            warnings: self.warnings(),
            round_trips: replica.round_trips().by_member().into_iter().map(round_trip).collect(),
            integrity: Some(replica.integrity().status()),
            is_private: state.is_private(),
            health_details: Some(self.health_details()),
            backup: self.backup_report(),
            unattested_age_ms: self
                .oldest_pending_batch(BatchConsumer::Provers)
                .map_or(0, |(_, age)| super::diagnostics::duration_to_millis(age)),
        })
    }

    /// The cluster's incarnation; `None` before protocol 6, and while the node is starting.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.replica().ok()?.peers().incarnation()
    }

    /// Returns the cluster's incarnation in wire format, or empty bytes if it is unknown.
    pub(super) fn incarnation_bytes(&self) -> Bytes {
        self.incarnation().map(|incarnation| Bytes::copy_from_slice(incarnation.as_bytes())).unwrap_or_default()
    }

    fn members(&self, status: &Status) -> Vec<wire::Member> {
        let keys = self.replica().map(|replica| replica.state().configuration().nodes).unwrap_or_default();
        let voters = status.members.voters.iter().map(|(id, address)| (id, address, true));
        let learners = status.members.learners.iter().map(|(id, address)| (id, address, false));
        let member = |(id, address, voter): (&u64, &seams::Address, bool)| Member {
            node: *id,
            address: address.as_str().to_owned(),
            voter,
            key: keys.get(id).copied(),
            http_address: self.replica().ok().and_then(|replica| replica.peers().http_address_of(*id)),
        };
        voters.chain(learners).map(member).map(|member| wire::Member::from(&member)).collect()
    }

    fn validators(&self) -> Result<wire::ValidatorSetInfo, Problem> {
        let replica = self.replica()?;
        let set = replica.state().configuration().validators;
        let validator_statuses = replica.validator_pool().status().into_iter().map(|validator| wire::ValidatorStatus {
            address: validator.address.as_str().to_owned(),
            key: validator.key.map(|key| key.as_bytes().to_vec().into()).unwrap_or_default(),
            state: format_validator_state(&validator.state),
            in_flight: saturating::to_u32(validator.in_flight_bundle_count),
            bundles: validator.certified_bundle_count,
        });
        Ok(wire::ValidatorSetInfo {
            epoch: set.epoch,
            required: u32::from(set.required),
            keys: set.keys.iter().map(|key| key.as_bytes().to_vec().into()).collect(),
            known: validator_statuses.collect(),
        })
    }
}

fn health_from_raft_status(status: &Status, has_leader: bool, lag_detector: &LagDetector) -> Health {
    if status.role == RaftRole::Stopped {
        return Health::Stopped("the node no longer participates in consensus".to_owned());
    }
    if status.members.voters.is_empty() {
        return Health::NotInitialized;
    }
    if !has_leader {
        return Health::NoLeader;
    }
    if status.role == RaftRole::Learner {
        return Health::Learner;
    }
    lag_detector.excessive_lag(status).map_or(Health::Ready, Health::Lagging)
}

/// The limits that currently apply to transactions.
fn active_limits(state: &LedgerState) -> Limits {
    let limits = state.limits();
    Limits { validity_ms_max: state.configuration().validity_ms_max(limits), ..*limits }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use seams::Address;
    use sequencer::{EntryId, Members};

    use super::*;
    use crate::api::lag::LAG_ENTRIES_MAX;

    #[test]
    fn a_voter_is_not_ready_after_downtime_until_it_has_caught_up() {
        let members = Members { voters: [(1, Address::new("a:1"))].into(), ..Members::default() };
        let local_entry = EntryId { term: 1, node: 1, index: 10 };
        let status_after_downtime = |cluster_committed| Status {
            role: RaftRole::Follower,
            last_committed: Some(local_entry),
            last_applied: Some(local_entry),
            leader_commit_index: cluster_committed,
            members: Arc::new(members.clone()),
            ..Status::default()
        };
        let health =
            |committed| health_from_raft_status(&status_after_downtime(committed), true, &LagDetector::default());
        assert_eq!(health(Some(10)), Health::Ready);
        assert_eq!(health(Some(11 + LAG_ENTRIES_MAX)), Health::Lagging(LAG_ENTRIES_MAX + 1));
    }
}
