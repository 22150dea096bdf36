//! Administrative changes to the cluster. The leader makes membership changes, and other nodes return the leader's
//! address.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use ledger::certificate::ValidatorSet;
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};
use seams::Address;
use seams::saturating;
use sequencer::{Leader, MemberFault, NodeId, RaftRole, Sequencer};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::lag::LAG_ENTRIES_MAX;
use super::{Api, faults};
use crate::gateway::ConfigureFault;
use crate::leadership::{HandoverReason, hand_over};
use crate::peers::JoiningNodeCompatibility;
use crate::replica::Replica;

/// The time limit for a membership or configuration change.
pub(crate) const CLUSTER_CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Pause between two checks for a leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for a learner to report its applied index.
const LEARNER_STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for an election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// A membership or leadership change, which only the leader can make.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a node that receives the log and does not vote.
    AddLearner {
        /// The learner's node id.
        node: NodeId,
        /// The learner's advertised address.
        address: Address,
    },
    /// Promotes a learner to a voter.
    Promote(NodeId),
    /// Removes a node. A leader that is to be removed first transfers leadership.
    Remove(NodeId),
    /// Transfers leadership to a node.
    TransferLeader(NodeId),
}

/// The result of a membership change request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChangeResult {
    /// The change was applied. Holds a summary for the operator.
    Applied(String),
    /// Another node is the leader, and the request must be sent to that node.
    Redirect(Leader),
}

/// The operations that edit a key set, so that validators and provers can share the same code. Also contains the
/// threshold's name for operator messages.
struct KeySetChangeConstructors {
    add_keys: fn(Vec<Party>) -> ConfigurationChange,
    set_threshold: fn(u16) -> ConfigurationChange,
    remove_keys: fn(Vec<Party>) -> ConfigurationChange,
    threshold_label: &'static str,
}

/// An operator's requested changes to the validator or prover keys and their threshold.
struct KeySetChange {
    keys_to_add: Vec<Party>,
    keys_to_remove: Vec<Party>,
    new_threshold: Option<u16>,
}

impl Api {
    /// Initializes a new cluster with these members.
    ///
    /// # Errors
    /// Fails if the cluster is already initialised.
    pub async fn initialize(&self, members: BTreeMap<NodeId, Address>) -> Result<String, Problem> {
        if members.is_empty() {
            return Err(Problem::bad_request("members", "missing"));
        }
        if self.replica()?.is_joining_governed_ledger().await {
            let reason = "this node's ledger already exists and has governors: add the node with `seriatim admin join`";
            return Err(Problem::new(ProblemKind::AlreadyInitialized, reason));
        }
        let count = members.len();
        self.replica()?.initialize(members).await.map_err(|fault| faults::from_initialize_fault(&fault))?;
        self.spawn(self.clone().activate_newest_protocol());
        Ok(format!("initialized with {count} members"))
    }

    /// Applies a membership change if this node is the leader, and otherwise redirects to the leader.
    ///
    /// # Errors
    /// Fails if the change would be unsafe, or there is no leader.
    pub async fn change_members(&self, change: &MemberChange) -> Result<MemberChangeResult, Problem> {
        self.require_initialized()?;
        let replica = self.replica()?;
        let sequencer = replica.sequencer();
        let deadline = Instant::now() + CLUSTER_CHANGE_TIMEOUT;
        loop {
            if let Some(leader) = remote_leader(sequencer).await? {
                return Ok(MemberChangeResult::Redirect(leader));
            }
            if *change == MemberChange::Remove(sequencer.id()) {
                self.refuse_unsigned_member_change(change).map_err(|fault| faults::from_member_fault(&fault))?;
                return step_down(replica).await;
            }
            let result = timeout_at(deadline, apply_member_change(self, replica, change)).await;
            match result.unwrap_or_else(|elapsed| Err(MemberFault::OutcomeUnknown(elapsed.to_string()))) {
                Ok(summary) => return Ok(MemberChangeResult::Applied(summary)),
                Err(MemberFault::NotLeader { leader: Some(leader) }) => {
                    return Ok(MemberChangeResult::Redirect(leader));
                }
                // Leadership is changing and the attempt had no effect, so retry.
                Err(MemberFault::NotLeader { leader: None }) if Instant::now() + LEADER_POLL_INTERVAL < deadline => {
                    sleep(LEADER_POLL_INTERVAL).await
                }
                Err(fault) => return Err(faults::from_member_fault(&fault)),
            }
        }
    }

    /// Starts a snapshot of this node's state.
    ///
    /// # Errors
    /// Fails if the node has stopped, or its disk is so full that the snapshot would stop it.
    pub async fn trigger_snapshot(&self) -> Result<String, Problem> {
        if !self.replica()?.disk_reserve().has_room_for_flush() {
            let message = "this node's disk has no room for a snapshot: free some space";
            return Err(Problem::new(ProblemKind::Overloaded, message));
        }
        let trigger_result = self.replica()?.sequencer().trigger_snapshot().await;
        trigger_result.map_err(|reason| Problem::new(ProblemKind::ShuttingDown, reason))?;
        Ok(
            "a snapshot is being taken; `admin status --json` shows its `snapshot_index` when it is finished"
                .to_owned(),
        )
    }

    /// Adds and removes validators, and sets how many certificates a bundle needs. Safe to repeat.
    ///
    /// # Errors
    /// Fails if the required number of certificates would exceed the number of validators, or no leader confirms the
    /// change.
    pub async fn configure_validators(
        &self,
        add: Vec<Party>,
        remove: Vec<Party>,
        required: Option<u16>,
    ) -> Result<String, Problem> {
        self.require_initialized()?;
        self.await_freshness(Consistency::Linearizable).await?;
        let set = self.validator_set()?;
        let kind = KeySetChangeConstructors {
            add_keys: ConfigurationChange::AddValidators,
            set_threshold: ConfigurationChange::RequireCertificates,
            remove_keys: ConfigurationChange::RemoveValidators,
            threshold_label: "certificates required",
        };
        self.commit_key_set_change(
            &kind,
            &set.keys,
            set.required,
            KeySetChange { keys_to_add: add, keys_to_remove: remove, new_threshold: required },
        )
        .await
    }

    /// Sets the history retention period, which also limits how long transactions may be valid. `None` retains history
    /// indefinitely.
    ///
    /// # Errors
    /// Fails if the period is too short, or no leader confirms the change.
    pub async fn set_history_retention(&self, keep: Option<Duration>) -> Result<String, Problem> {
        self.require_initialized()?;
        self.refuse_if_clock_jumped()?;
        let keep_ms = keep.map(saturating::millis);
        if keep_ms.is_some_and(|keep| keep < KEEP_HISTORY_MS_MIN) {
            let shortest = humantime::format_duration(Duration::from_millis(KEEP_HISTORY_MS_MIN));
            return Err(Problem::bad_request("keep_ms", format!("is below {shortest}: choose a longer period")));
        }
        self.ensure_setting_committed(ConfigurationChange::KeepHistory(keep_ms)).await?;
        let retention_text = keep.map_or("ever".to_owned(), |keep| humantime::format_duration(keep).to_string());
        let limits = self.replica()?.state().limits();
        let valid = Duration::from_millis(limits.validity_ms_max.min(keep_ms.unwrap_or(u64::MAX)));
        let valid = humantime::format_duration(valid);
        Ok(format!("history is kept for {retention_text}; transactions may be valid for {valid}"))
    }

    /// Adds and removes provers, and sets how many must agree on a batch. Safe to repeat.
    ///
    /// # Errors
    /// Fails if the required number of provers would exceed the number configured, or no leader confirms the change.
    pub async fn configure_provers(
        &self,
        add: Vec<Party>,
        remove: Vec<Party>,
        required: Option<u16>,
    ) -> Result<String, Problem> {
        self.require_initialized()?;
        self.await_freshness(Consistency::Linearizable).await?;
        let set = self.replica()?.state().configuration().provers;
        let kind = KeySetChangeConstructors {
            add_keys: ConfigurationChange::AddProvers,
            set_threshold: ConfigurationChange::RequireProvers,
            remove_keys: ConfigurationChange::RemoveProvers,
            threshold_label: "must agree",
        };
        self.commit_key_set_change(
            &kind,
            &set.keys,
            set.required,
            KeySetChange { keys_to_add: add, keys_to_remove: remove, new_threshold: required },
        )
        .await
    }

    /// Applies a change to the validator or prover keys, and returns a summary. Keys are added first and removed last,
    /// so that the threshold can be met at every step.
    async fn commit_key_set_change(
        &self,
        kind: &KeySetChangeConstructors,
        keys: &BTreeSet<Party>,
        required: u16,
        change: KeySetChange,
    ) -> Result<String, Problem> {
        let mut summary = Vec::new();
        let add: Vec<Party> = change.keys_to_add.into_iter().filter(|key| !keys.contains(key)).collect();
        if !add.is_empty() {
            summary.push(format!("{} added", add.len()));
            self.commit_configuration_change((kind.add_keys)(add)).await?;
        }
        if let Some(required) = change.new_threshold.filter(|requested| *requested != required) {
            summary.push(format!("{required} {}", kind.threshold_label));
            self.commit_configuration_change((kind.set_threshold)(required)).await?;
        }
        let remove: Vec<Party> = change.keys_to_remove.into_iter().filter(|key| keys.contains(key)).collect();
        if !remove.is_empty() {
            summary.push(format!("{} removed", remove.len()));
            self.commit_configuration_change((kind.remove_keys)(remove)).await?;
        }
        if summary.is_empty() {
            summary.push("nothing to change".to_owned());
        }
        Ok(summary.join(", "))
    }

    fn validator_set(&self) -> Result<ValidatorSet, Problem> {
        Ok(self.replica()?.state().configuration().validators)
    }

    /// Commits a change that sets a configuration value. Succeeds if the value is already set.
    pub(super) async fn ensure_setting_committed(&self, change: ConfigurationChange) -> Result<(), Problem> {
        self.refuse_unsigned_change()?;
        match self.replica()?.configure(change, Instant::now() + CLUSTER_CHANGE_TIMEOUT).await {
            Ok(()) => Ok(()),
            // The value may already be set, or governors may have been appointed concurrently and blocked the change.
            // Check for governors again before reporting success.
            Err(ConfigureFault::NoEffect) => {
                self.await_freshness(Consistency::Linearizable).await?;
                self.refuse_unsigned_change()
            }
            Err(fault @ ConfigureFault::Unconfirmed) => Err(faults::from_configure_fault(&fault)),
        }
    }

    pub(super) async fn commit_configuration_change(&self, change: ConfigurationChange) -> Result<(), Problem> {
        self.refuse_if_clock_jumped()?;
        self.refuse_unsigned_change()?;
        let deadline = Instant::now() + CLUSTER_CHANGE_TIMEOUT;
        self.replica()?.configure(change, deadline).await.map_err(|fault| faults::from_configure_fault(&fault))
    }
}

/// Returns the leader if it is another node. Waits for an election if there is no leader.
async fn remote_leader(sequencer: &Sequencer) -> Result<Option<Leader>, Problem> {
    let mut watch = sequencer.watch_status();
    let wait_result = timeout(ELECTION_TIMEOUT, watch.wait_for(|status| status.leader.is_some())).await;
    let Ok(Ok(status)) = wait_result else { return Err(faults::no_leader_problem("the cluster has no leader")) };
    let is_leader = status.role == RaftRole::Leader;
    Ok(status.leader.clone().filter(|leader| !is_leader && leader.id != status.id))
}

/// Transfers leadership, so that the next leader can remove this node.
async fn step_down(replica: &Replica) -> Result<MemberChangeResult, Problem> {
    hand_over(replica.leadership(), HandoverReason::Removal)
        .await
        .map_err(|fault| faults::from_member_fault(&fault))?;
    remote_leader(replica.sequencer())
        .await?
        .map(MemberChangeResult::Redirect)
        .ok_or_else(|| faults::no_leader_problem("leadership was not transferred"))
}

async fn apply_member_change(api: &Api, replica: &Replica, change: &MemberChange) -> Result<String, MemberFault> {
    let sequencer = replica.sequencer();
    let unchecked_note = refuse_node_of_other_cluster(api, replica, change).await?;
    let settings_guard = match change {
        MemberChange::TransferLeader(_) => None,
        MemberChange::AddLearner { .. } | MemberChange::Promote(_) | MemberChange::Remove(_) => {
            Some(replica.lock_governed_settings().await?)
        }
    };
    let leader_since = settings_guard.as_ref().map(|(_, barrier)| *barrier);
    api.refuse_unsigned_member_change(change)?;
    match change {
        MemberChange::AddLearner { node, address } => {
            refuse_reused_id(replica, *node)?;
            sequencer.add_learner_if_leader_since(*node, address.clone(), leader_since).await?;
            Ok(format!("node {node} is a member at {address}; it votes once it is promoted{unchecked_note}"))
        }
        MemberChange::Promote(node) => {
            refuse_unregistered_learner(replica, *node)?;
            refuse_lagging_learner(api, sequencer, *node).await?;
            sequencer.promote_if_leader_since(*node, leader_since).await?;
            Ok(format!("node {node} votes"))
        }
        MemberChange::Remove(node) => {
            let was_member = sequencer.status().members.address(*node).is_some();
            sequencer.remove_if_leader_since(*node, leader_since).await?;
            if !was_member && !replica.state().configuration().nodes.contains_key(node) {
                return Ok(format!("nothing was removed: node {node} is not a member, and has never registered a key"));
            }
            let key_note = remove_validator_key(replica, *node).await?;
            Ok(format!("node {node} is no longer a member. Never reuse its id{key_note}"))
        }
        MemberChange::TransferLeader(node) => match sequencer.transfer_leader(*node, ELECTION_TIMEOUT).await? {
            leader if leader == *node => Ok(format!("leadership was transferred to node {node}")),
            other => {
                Err(MemberFault::Refused(format!("node {node} did not take over: node {other} is the leader now")))
            }
        },
    }
}

/// Refuses to add a node whose disk contains another cluster's data. If the node does not respond and so cannot be
/// checked, accepts it and returns a warning for the operator.
async fn refuse_node_of_other_cluster(
    api: &Api,
    replica: &Replica,
    change: &MemberChange,
) -> Result<&'static str, MemberFault> {
    let MemberChange::AddLearner { node, address } = change else { return Ok("") };
    if replica.sequencer().status().members.address(*node).is_some() || is_injected(InjectedBug::JoinUnchecked) {
        return Ok("");
    }
    refuse_reused_id(replica, *node)?;
    let reason = match replica.peers().check_joining_node(*node, address).await {
        JoiningNodeCompatibility::Compatible => return Ok(""),
        JoiningNodeCompatibility::Unresponsive => {
            return Ok(
                ". It is not responding yet, so its data could not be checked: start it with an empty data directory",
            );
        }
        JoiningNodeCompatibility::OtherCluster => {
            "has a different history, such as a restored backup or a cluster of its own. Start it with a \
            new, empty data directory and without --initialize"
                .to_owned()
        }
        JoiningNodeCompatibility::OtherLedger => format!(
            "belongs to another ledger. Start it with --cluster {} and a new, empty data directory",
            api.info().cluster_name
        ),
        JoiningNodeCompatibility::OpeningDataDirectory => {
            "is still opening its data, so its history cannot be checked. Wait until it has started".to_owned()
        }
    };
    Err(MemberFault::Refused(format!(
        "node {node} at {address} {reason}, then repeat the command. The membership is unchanged"
    )))
}

/// Removes a former node's key from the validator set, unless too few validators would remain or governors must sign
/// the change. Returns a sentence to append to the operator's message.
async fn remove_validator_key(replica: &Replica, node: NodeId) -> Result<&'static str, MemberFault> {
    let configuration = replica.state().configuration();
    let certifies = |key: &&Party| configuration.validators.keys.contains(key);
    let Some(key) = configuration.nodes.get(&node).filter(certifies) else { return Ok("") };
    if replica.state().governed_settings().is_some() {
        return Ok(". Its key remains in the validator set until the governors remove it");
    }
    let change = ConfigurationChange::RemoveValidators(vec![*key]);
    if configuration.after(&change).is_none() {
        return Ok(
            ". Its key remains in the validator set, because too few validators would be left: add a validator, then \
             remove the node again",
        );
    }
    match replica.configure(change, Instant::now() + CLUSTER_CHANGE_TIMEOUT).await {
        Ok(()) | Err(ConfigureFault::NoEffect) => Ok(". Its key no longer certifies transactions"),
        Err(ConfigureFault::Unconfirmed) => Err(MemberFault::OutcomeUnknown(format!(
            "node {node} is removed; whether its key was retired is not known"
        ))),
    }
}

/// Refuses the id of a removed node, because log entries refer to that id and votes were cast under it.
fn refuse_reused_id(replica: &Replica, node: NodeId) -> Result<(), MemberFault> {
    let members = replica.sequencer().status().members;
    let is_member = members.voters.contains_key(&node) || members.learners.contains_key(&node);
    if !is_member && replica.state().configuration().nodes.contains_key(&node) {
        let reason = format!("node id {node} belonged to a node that was removed: choose an id that was never used");
        return Err(MemberFault::Refused(reason));
    }
    Ok(())
}

/// Refuses to promote a learner whose key is not registered yet. A node needs a registered key to detect that its disk
/// was lost.
fn refuse_unregistered_learner(replica: &Replica, node: NodeId) -> Result<(), MemberFault> {
    let is_learner = replica.sequencer().status().members.learners.contains_key(&node);
    if is_learner && !replica.state().configuration().nodes.contains_key(&node) {
        let signed = replica.state().governed_settings().and_then(|settings| settings.voters.get(&node).copied());
        let signed =
            signed.map(|key| format!(" with the key {key} that the governors have signed")).unwrap_or_default();
        let reason = format!(
            "node {node} has not registered its key yet: check that it is running{signed}, and that no other process \
             uses its address (`seriatim admin status`)"
        );
        return Err(MemberFault::Refused(reason));
    }
    Ok(())
}

/// Refuses to promote a learner that has not applied the log. The leader knows only how much the learner has stored, so
/// it requests the learner's status.
async fn refuse_lagging_learner(api: &Api, sequencer: &Sequencer, node: NodeId) -> Result<(), MemberFault> {
    let status = sequencer.status();
    let Some(address) = status.members.learners.get(&node) else { return Ok(()) };
    let Ok(Ok(learner)) = timeout(LEARNER_STATUS_TIMEOUT, api.fetch_member_status(node)).await else {
        return Err(MemberFault::Refused(format!("node {node} does not respond at {address}")));
    };
    check_apply_lag(node, learner.applied_index, status.last_log_index.unwrap_or_default())
}

fn check_apply_lag(node: NodeId, applied_index: u64, last_log_index: u64) -> Result<(), MemberFault> {
    match last_log_index.saturating_sub(applied_index) {
        0..=LAG_ENTRIES_MAX => Ok(()),
        lag => Err(MemberFault::Refused(format!("node {node} lags by {lag} entries; the limit is {LAG_ENTRIES_MAX}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_learner_that_has_stored_but_not_applied_the_log_is_not_promoted() {
        assert!(check_apply_lag(5, 722, 4_000).is_err_and(|fault| fault.to_string().contains("lags by 3278")));
        assert!(check_apply_lag(5, 3_000, 4_000).is_ok());
    }
}
