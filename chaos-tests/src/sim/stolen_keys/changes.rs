//! Changes of the settings that the governors have not signed, or not for this ledger, incarnation and epoch.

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
use crate::sim::governors::{ABSENT_NODE, prepare};

impl Attacker {
    /// Asks the leader to sequence an unsigned change, as on a ledger without governors.
    pub(super) async fn order_unsigned_change(&self) -> Option<()> {
        let own = self.own.party();
        let changes = [
            ConfigurationChange::AddValidators(vec![own]),
            ConfigurationChange::RequireCertificates(1),
            ConfigurationChange::RegisterNode { node: ABSENT_NODE, key: own },
            ConfigurationChange::RegisterNode { node: ABSENT_NODE + 1, key: own },
            ConfigurationChange::AddProvers(vec![own]),
            ConfigurationChange::KeepHistory(Some(1_000 * KEEP_HISTORY_MS_MIN)),
            Setting::KeepReferences(Some(1_000 * KEEP_HISTORY_MS_MIN)).change(),
        ];
        let request = ForwardRequest::Configure(self.dice.pick(&changes)?.clone());
        let leader = self.some_leader()?.id();
        self.forward(leader, request).await?;
        self.world.tally("an unsigned change is in the log");
        Some(())
    }

    /// Requests an unsigned change through a random node's administration API.
    pub(super) async fn administer(&self) -> Option<()> {
        let (own, choice) = (vec![self.own.party()], self.dice.between(0..=3));
        let ask = move |api: Api| match choice {
            0 => async move { api.configure_provers(own, Vec::new(), None).await }.boxed(),
            1 => {
                async move { api.keep_history(Some(Duration::from_millis(1_000 * KEEP_HISTORY_MS_MIN))).await }.boxed()
            }
            _ => async move { api.configure_validators(own, Vec::new(), Some(1)).await }.boxed(),
        };
        self.cluster.call(self.cluster.some_running()?, ask).await?.err()?;
        self.world.tally("an unsigned change is refused");
        Some(())
    }

    /// Builds a change that would let the attacker certify bundles alone.
    fn takeover(&self) -> Option<GovernedChange> {
        let mut change = prepare(&self.some_leader()?.state().governance([]));
        change.after.validators.keys.insert(self.own.party());
        change.after.validators.required = 1;
        change.before.has_governors().then_some(change)
    }

    /// Signs a takeover with all of the attacker's keys, and tries a random way to compensate for the missing governor
    /// signatures.
    pub(super) async fn forge_change(&self) -> Option<()> {
        let mut change = self.takeover()?;
        let (governors, itself) = (change.before.governors.clone(), Quorum::new(1, [self.own.party()]));
        let way = self.dice.between(0..=7);
        match way {
            0 => change.after.governors = itself,
            1 => (change.before.governors, change.after.governors) = (itself.clone(), itself),
            2 => (change.before.governors, change.after.governors) = (Quorum::default(), itself),
            3 => (change.before.governors.required, change.after.governors.required) = (1, 1),
            _ => {}
        }
        let mut signed = change.unsigned();
        match way {
            4 => {
                let signature = self.keys.last()?.sign(&signed.change.message());
                signed.signatures = governors.keys.into_iter().map(|governor| (governor, signature)).collect();
            }
            5 => signed.signatures = self.cluster.governors()?.some_signed()?.signatures,
            _ => {}
        }
        self.keys.iter().for_each(|key| signed.sign(key));
        self.deliver(signed).await?;
        self.world.tally("a forged change is delivered");
        Some(())
    }

    /// Replays a change that the governors really signed, either earlier or for another ledger or incarnation that they
    /// also govern.
    pub(super) async fn replay_change(&self) -> Option<()> {
        let governors = self.cluster.governors()?;
        let signed = if self.dice.chance(600) { governors.some_signed()? } else { governors.sign(self.elsewhere()?) };
        self.deliver(signed).await?;
        self.world.tally("a signed change is replayed");
        Some(())
    }

    /// Builds a takeover for the current epoch of another ledger or incarnation with the same settings.
    fn elsewhere(&self) -> Option<GovernedChange> {
        let mut change = self.takeover()?;
        match self.dice.between(0..=3) {
            0 => change.cluster = ClusterId::of_name("another"),
            1 => change.group += 1,
            2 => (change.before.incarnation, change.after.incarnation) = ([1; 16], [1; 16]),
            _ => {
                let head = self.some_leader()?.state().head();
                (change.after.incarnation, change.restored) = ([1; 16], Some(RestorePoint::new(head, head.log_root)));
            }
        }
        Some(change)
    }

    /// Submits a change through the API, or forwards it directly to the leader to bypass the API's checks.
    async fn deliver(&self, signed: SignedChange) -> Option<()> {
        if self.has(StolenKey::Node) && self.dice.chance(700) {
            let leader = self.some_leader()?.id();
            return self.forward(leader, ForwardRequest::Configure(signed.carrier())).await;
        }
        let submitter = if self.administers() { Submitter::Operator } else { Submitter::AnyClient };
        self.cluster.submit_change(signed, submitter).await;
        Some(())
    }
}
