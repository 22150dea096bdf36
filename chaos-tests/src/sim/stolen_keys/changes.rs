//! The attacker's attempts to change the settings without valid governor signatures for this ledger, incarnation and
//! epoch.

use std::time::Duration;

use futures::FutureExt as _;
use ledger::ClusterId;
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use ledger::governance::{GovernedChange, Quorum, RestorePoint, SignedChange};
use ledger::setting::Setting;
use node::api::Api;
use node::api::governance::Submitter;
use node::gateway::ForwardRequest;

use super::{Attacker, StolenKey};
use crate::sim::governors::{ABSENT_NODE_ID, prepare_change};

impl Attacker {
    /// Asks the leader to sequence an unsigned change, as on a ledger without governors.
    pub(super) async fn sequence_unsigned_change(&self) -> Option<()> {
        let attacker_key = self.own_key.party();
        let changes = [
            ConfigurationChange::AddValidators(vec![attacker_key]),
            ConfigurationChange::RequireCertificates(1),
            ConfigurationChange::RegisterNode { node: ABSENT_NODE_ID, key: attacker_key },
            ConfigurationChange::RegisterNode { node: ABSENT_NODE_ID + 1, key: attacker_key },
            ConfigurationChange::AddProvers(vec![attacker_key]),
            ConfigurationChange::KeepHistory(Some(1_000 * KEEP_HISTORY_MS_MIN)),
            Setting::KeepReferences(Some(1_000 * KEEP_HISTORY_MS_MIN)).change(),
        ];
        let request = ForwardRequest::Configure(self.rng.pick(&changes)?.clone());
        let leader = self.random_leader()?.id();
        self.forward(leader, request).await?;
        self.world.tally("an unsigned change is in the log");
        Some(())
    }

    /// Requests an unsigned change through a random node's administration API.
    pub(super) async fn request_unsigned_change(&self) -> Option<()> {
        let (attacker_keys, choice) = (vec![self.own_key.party()], self.rng.between(0..=3));
        let request = move |api: Api| match choice {
            0 => async move { api.configure_provers(attacker_keys, Vec::new(), None).await }.boxed(),
            1 => {
                async move { api.set_history_retention(Some(Duration::from_millis(1_000 * KEEP_HISTORY_MS_MIN))).await }
                    .boxed()
            }
            _ => async move { api.configure_validators(attacker_keys, Vec::new(), Some(1)).await }.boxed(),
        };
        self.cluster.call(self.cluster.random_running_node()?, request).await?.err()?;
        self.world.tally("an unsigned change is refused");
        Some(())
    }

    /// Builds a change that would let the attacker certify bundles alone.
    fn takeover_change(&self) -> Option<GovernedChange> {
        let mut change = prepare_change(&self.random_leader()?.state().governance_status([]));
        change.after.validators.keys.insert(self.own_key.party());
        change.after.validators.required = 1;
        change.before.has_governors().then_some(change)
    }

    /// Submits a settings change that would let the attacker certify bundles alone. The change is signed with all of
    /// the attacker's keys, and a random trick tries to make up for the missing governor signatures.
    pub(super) async fn forge_change(&self) -> Option<()> {
        let mut change = self.takeover_change()?;
        let (governors, attacker_quorum) = (change.before.governors.clone(), Quorum::new(1, [self.own_key.party()]));
        let variant = self.rng.between(0..=7);
        match variant {
            0 => change.after.governors = attacker_quorum,
            1 => (change.before.governors, change.after.governors) = (attacker_quorum.clone(), attacker_quorum),
            2 => (change.before.governors, change.after.governors) = (Quorum::default(), attacker_quorum),
            3 => (change.before.governors.required, change.after.governors.required) = (1, 1),
            _ => {}
        }
        let mut signed = change.unsigned();
        match variant {
            4 => {
                let signature = self.keys.last()?.sign(&signed.change.message());
                signed.signatures = governors.keys.into_iter().map(|governor| (governor, signature)).collect();
            }
            5 => signed.signatures = self.cluster.governors()?.random_signed_change()?.signatures,
            _ => {}
        }
        self.keys.iter().for_each(|key| signed.sign(key));
        self.deliver_change(signed).await?;
        self.world.tally("a forged change is delivered");
        Some(())
    }

    /// Replays a change that the governors really signed, either earlier or for another ledger or incarnation that they
    /// also govern.
    pub(super) async fn replay_change(&self) -> Option<()> {
        let governors = self.cluster.governors()?;
        let signed = if self.rng.chance(600) {
            governors.random_signed_change()?
        } else {
            governors.sign(self.takeover_for_other_ledger()?)
        };
        self.deliver_change(signed).await?;
        self.world.tally("a signed change is replayed");
        Some(())
    }

    /// Builds a change that would let the attacker certify bundles alone, but addressed to another ledger or
    /// incarnation with the same epoch and settings.
    fn takeover_for_other_ledger(&self) -> Option<GovernedChange> {
        let mut change = self.takeover_change()?;
        match self.rng.between(0..=3) {
            0 => change.cluster = ClusterId::of_name("another"),
            1 => change.group += 1,
            2 => (change.before.incarnation, change.after.incarnation) = ([1; 16], [1; 16]),
            _ => {
                let head = self.random_leader()?.state().head();
                (change.after.incarnation, change.restored) = ([1; 16], Some(RestorePoint::new(head, head.log_root)));
            }
        }
        Some(change)
    }

    /// Submits a change through the API, or forwards it directly to the leader to bypass the API's checks.
    async fn deliver_change(&self, signed: SignedChange) -> Option<()> {
        if self.has_stolen(StolenKey::Node) && self.rng.chance(700) {
            let leader = self.random_leader()?.id();
            return self.forward(leader, ForwardRequest::Configure(signed.carrier())).await;
        }
        let submitter = if self.can_administer() { Submitter::Operator } else { Submitter::AnyClient };
        self.cluster.submit_change(signed, submitter).await;
        Some(())
    }
}
