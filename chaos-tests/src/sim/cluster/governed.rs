//! Reconfigures a governed ledger as its operator would, by submitting signed changes through the nodes' API.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use ledger::governance::{GovernanceStatus, GovernedChange, GovernedSettings, SignedChange};
use node::api::Api;
use node::api::admin::{MemberChange, MemberChangeResult};
use node::api::governance::Submitter;
use proto::convert::Consistency;
use sequencer::NodeId;
use tokio::time::{sleep, timeout};

use super::SimCluster;
use crate::check::Property;
use crate::sim::governors::{AppointmentTime, Governors, prepare_change};

/// How long a caller waits for a node.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Pause before an operator tries again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The maximum number of attempts to appoint the governors while no fault is active.
const APPOINTMENT_ATTEMPTS: usize = 50;

impl SimCluster {
    /// Returns the ledger's governors, which may not have been appointed yet.
    pub(in crate::sim) fn governors(&self) -> Option<&Governors> {
        self.0.governors.as_ref()
    }

    /// Whether a running replica has applied the appointment of the governors.
    pub(in crate::sim) fn has_governors(&self) -> bool {
        self.replicas().iter().any(|(_, replica)| replica.state().governed_settings().is_some())
    }

    /// Calls a node's API. Returns `None` if the node does not respond in time. The node then drops the call, as it
    /// would after a broken connection.
    pub(in crate::sim) fn call<T, F>(&self, id: NodeId, call: impl FnOnce(Api) -> F) -> BoxFuture<'static, Option<T>>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let response = self.api(id).map(|(group, api)| group.spawn(timeout(CALL_TIMEOUT, call(api))));
        async move { timeout(CALL_TIMEOUT, response?).await.ok()?.ok()?.ok() }.boxed()
    }

    /// Picks a random node that is in service, running and not suspended.
    pub(in crate::sim) fn random_running_node(&self) -> Option<NodeId> {
        let running: Vec<NodeId> =
            self.replicas().into_iter().map(|(id, _)| id).filter(|id| !self.is_suspended(*id)).collect();
        self.0.world.pick(&running).copied()
    }

    /// Reads the governed settings from a random node, with linearizable consistency.
    pub(in crate::sim) async fn governance_status(&self) -> Option<GovernanceStatus> {
        let read = |api: Api| async move { api.governance_status_and_changes(None, Consistency::Linearizable).await };
        Some(self.call(self.random_running_node()?, read).await?.ok()?.0)
    }

    /// Submits a signed change to a random node. Returns `Some` if the node reports that the change took effect, and
    /// checks that report.
    pub(in crate::sim) async fn submit_change(&self, signed: SignedChange, submitter: Submitter) -> Option<()> {
        let change = signed.change.clone();
        let submit = move |api: Api| async move { api.submit_signed_change(&signed, submitter).await };
        let response = self.call(self.random_running_node()?, submit).await?.ok()?;
        self.0.world.count_checks(Property::Governors, 1);
        if self.0.observations.was_change_skipped(&change) {
            let message = format!("a node says \"{response}\" of a change that had no effect: {change:?}");
            self.0.world.record_violation(Property::Governors, message);
        }
        Some(())
    }

    /// Signs a change with the governors' keys and submits it after a short delay.
    pub(in crate::sim) async fn sign_and_submit(&self, change: GovernedChange) -> Option<()> {
        let governors = self.governors()?;
        let submitter = if change.before.has_governors() { Submitter::AnyClient } else { Submitter::Operator };
        let signed = governors.sign(change);
        sleep(Duration::from_millis(governors.rng.between(0..=40))).await;
        self.submit_change(signed, submitter).await?;
        self.0.world.tally("a signed change takes effect");
        Some(())
    }

    /// Makes one attempt to apply `edit` to the governed settings. Returns `None` if the attempt fails or there are no
    /// governors yet.
    pub(in crate::sim) async fn edit_governed_settings(
        &self,
        edit: impl FnOnce(&mut GovernedSettings) + Send,
    ) -> Option<()> {
        let mut change =
            prepare_change(&self.governance_status().await.filter(|status| status.settings.has_governors())?);
        edit(&mut change.after);
        if change.after == change.before { Some(()) } else { self.sign_and_submit(change).await }
    }

    /// Makes one attempt to appoint the initial governors, unless the ledger already has governors.
    pub(in crate::sim) async fn appoint_governors(&self) -> Option<()> {
        let mut change = prepare_change(&self.governance_status().await?);
        if change.before.has_governors() {
            return Some(());
        }
        change.after.governors = self.governors()?.initial_quorum();
        self.sign_and_submit(change).await
    }

    /// Appoints the governors if the cluster's options specify `AppointmentTime::AtStart`.
    pub async fn appoint_governors_at_start(&self) {
        if self.0.options.governor_appointment != Some(AppointmentTime::AtStart) {
            return;
        }
        for _ in 0..APPOINTMENT_ATTEMPTS {
            if self.appoint_governors().await.is_some() {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
        self.0.world.record_violation(Property::Recovery, "governors cannot be appointed");
    }

    /// Requests a membership change from one node. Returns whether the node reports that it made the change.
    pub(in crate::sim) async fn request_member_change(&self, id: NodeId, change: MemberChange) -> bool {
        let response = self.call(id, |api| async move { api.change_members(&change).await }).await;
        matches!(response, Some(Ok(MemberChangeResult::Applied(_))))
    }

    /// Submits `edit` as a signed change and then requests the membership change, and repeats both until the membership
    /// has changed. Governors may be appointed in the meantime.
    pub(in crate::sim) async fn change_signed_members(
        &self,
        edit: &(dyn Fn(&mut GovernedSettings) + Sync),
        change: impl Fn() -> MemberChange,
    ) {
        loop {
            self.edit_governed_settings(edit).await;
            for leader in self.leaders() {
                if self.request_member_change(leader, change()).await {
                    return;
                }
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns a settings edit that adds or removes a node as both a voter and a validator.
    pub(in crate::sim) fn membership_edit(
        &self,
        id: NodeId,
        is_member: bool,
    ) -> impl Fn(&mut GovernedSettings) + Send + Sync + use<> {
        let key = self.node_key(id).party();
        move |settings| {
            if is_member {
                settings.voters.insert(id, key);
                settings.validators.keys.insert(key);
            } else {
                settings.voters.remove(&id);
                settings.validators.keys.remove(&key);
            }
        }
    }

    /// Adds a running spare node as a learner. If the node is already a member, uses the address that the leader has
    /// for it.
    pub(in crate::sim) async fn admit_learner(&self, node: NodeId, edit: &(dyn Fn(&mut GovernedSettings) + Sync)) {
        let add = || {
            let leader = self.leaders().pop().and_then(|leader| self.replica(leader));
            let known_address =
                leader.and_then(|(_, leader)| leader.sequencer().status().members.address(node).cloned());
            MemberChange::AddLearner { node, address: known_address.unwrap_or_else(|| self.address(node)) }
        };
        self.change_signed_members(edit, add).await;
    }

    /// Periodically restarts the nodes that are waiting for `--accept-state`. Never returns.
    pub(in crate::sim) async fn accept_offered_states_periodically(self, interval: Duration) {
        loop {
            sleep(interval).await;
            self.accept_offered_states().await;
        }
    }

    /// Restarts each node that asks for `--accept-state`, passing the state hash from its warning. This is needed when
    /// one of three voters is lost while another needs a snapshot, so that no two members can co-sign the state.
    pub async fn accept_offered_states(&self) {
        for id in self.nodes() {
            let warnings = self.replica(id).into_iter().flat_map(|(_, replica)| replica.warnings());
            let advice: String = warnings.chain(self.integrity(id).and_then(|it| it.repair_status_message())).collect();
            let offered = advice.split_once("offers the state ").and_then(|(_, rest)| rest.get(..64)?.parse().ok());
            if offered.is_some() && self.crash(id) {
                self.machine(id).process().accepted_state = offered;
                self.0.world.tally("the operator accepts a state");
                self.start(id).await;
            }
        }
    }

    /// Replaces node `old` with `new` on a governed ledger. The governors approve the addition and the removal either
    /// together or as two separate changes.
    pub(super) async fn replace_under_governors(&self, old: NodeId, new: NodeId) {
        // Use two separate changes if an attacker has administrator rights. Otherwise the attacker could remove the old
        // node before the new node is a voter, leaving too few nodes for a majority.
        let is_one_change = self.0.world.chance(500) && !self.stolen_keys().iter().any(|key| key.can_administer());
        let (admit, withdraw) = (self.membership_edit(new, true), self.membership_edit(old, false));
        let first_edit = |settings: &mut GovernedSettings| {
            admit(settings);
            if is_one_change {
                withdraw(settings);
            }
        };
        self.admit_learner(new, &first_edit).await;
        self.change_signed_members(&first_edit, || MemberChange::Promote(new)).await;
        self.mark_leaving(old);
        self.change_signed_members(&withdraw, || MemberChange::Remove(old)).await;
        self.0.world.tally("a node is replaced");
    }
}
