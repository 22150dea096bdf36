//! Settings changes, other than membership changes, that the operator and the governors of a ledger make.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::join;
use ledger::Party;
use ledger::entry::KEEP_HISTORY_MS_MIN;
use ledger::governance::GovernedSettings;
use ledger::signature::SigningKey;
use node::api::admin::MemberChange;
use tokio::time::{sleep, timeout};

use super::Operator;
use crate::check::Property;
use crate::sim::governors::{ABSENT_NODE, prepare};

/// Time between two changes, in milliseconds.
const PAUSE_MILLIS: RangeInclusive<u64> = 100..=1_500;
/// How long the last changes may take, when no fault is active.
const FINAL_CHANGES_TIMEOUT: Duration = Duration::from_secs(30);

impl Operator {
    /// Appoints governors if there are none, and submits signed changes until the virtual time `until`, sometimes two
    /// concurrently.
    pub(in crate::sim) async fn govern_until(self, until: Duration) {
        if !self.cluster.has_governors() {
            sleep(self.dice.pause(&(Duration::ZERO..=until.saturating_sub(self.world.now()) / 2))).await;
        }
        while self.world.now() < until {
            if !self.cluster.has_governors() {
                self.cluster.appoint().await;
            } else if self.dice.chance(300) {
                join(self.change_something(), self.change_something()).await;
            } else {
                self.change_something().await;
            }
            sleep(Duration::from_millis(self.dice.between(PAUSE_MILLIS))).await;
        }
    }

    /// Removes a validator, or adds it again.
    pub(in crate::sim) async fn change_validators(self) -> Option<()> {
        let key = self.cluster.validator_key(*self.dice.pick(&self.cluster.removable_validators())?)?;
        self.cluster.govern(move |settings| toggle(&mut settings.validators.keys, key)).await?;
        self.world.count_fault("a change of the validators");
        Some(())
    }

    async fn change_something(&self) -> Option<()> {
        let governors = self.cluster.governors()?;
        match self.dice.between(0..=5) {
            0 => Box::pin(self.clone().change_validators()).await,
            1 => self.cluster.govern(|settings| toggle(&mut settings.provers.keys, governors.absent_prover)).await,
            2 => {
                self.cluster.govern(|settings| self.rotate(&governors.keys, settings)).await?;
                self.world.tally("a governor is replaced");
                Some(())
            }
            3 if self.cluster.forgets() => {
                let keep_ms = self.dice.chance(700).then_some(self.dice.between(1..=3) * KEEP_HISTORY_MS_MIN);
                self.cluster.govern(move |settings| settings.keep_references_ms = keep_ms).await
            }
            _ => self.sign_and_think_again().await,
        }
    }

    /// Replaces one governor with a candidate that is not a governor.
    fn rotate(&self, candidates: &[SigningKey], settings: &mut GovernedSettings) {
        let keys = &mut settings.governors.keys;
        let (inside, outside): (Vec<Party>, Vec<Party>) =
            candidates.iter().map(SigningKey::party).partition(|key| keys.contains(key));
        for key in [self.dice.pick(&inside), self.dice.pick(&outside)].into_iter().flatten() {
            toggle(keys, *key);
        }
    }

    /// Signs a change without submitting it, and then invalidates it by submitting an empty change.
    async fn sign_and_think_again(&self) -> Option<()> {
        let governors = self.cluster.governors()?;
        let void = prepare(&self.cluster.governance().await?);
        let mut withheld = void.clone();
        toggle(&mut withheld.after.provers.keys, governors.absent_prover);
        governors.sign(withheld);
        self.cluster.sign_and_submit(void).await
    }

    /// Checks that the ledger can be governed when faults are over, and that its members then are exactly the signed voters.
    pub(in crate::sim) async fn settle_voters(self) {
        let settle = async {
            while self.cluster.appoint().await.is_none() {
                sleep(Duration::from_millis(100)).await;
            }
            let withdraw = |settings: &mut GovernedSettings| settings.voters.retain(|node, _| *node != ABSENT_NODE);
            self.cluster.change_signed_members(&withdraw, || MemberChange::Remove(ABSENT_NODE)).await;
            loop {
                if let Some(status) = self.cluster.governance().await {
                    return status.settings.voters.into_keys().collect::<Vec<_>>();
                }
                sleep(Duration::from_millis(100)).await;
            }
        };
        self.world.count_checks(Property::Governors, 1);
        match timeout(FINAL_CHANGES_TIMEOUT, settle).await {
            Ok(signed) if signed == self.cluster.nodes() => {}
            Ok(signed) => {
                let what = format!("the nodes {:?} serve, and the signed voters are {signed:?}", self.cluster.nodes());
                self.world.violation(Property::Governors, what);
            }
            Err(_) => self.world.violation(Property::Recovery, "the governors change nothing after the last fault"),
        }
    }
}

fn toggle(keys: &mut BTreeSet<Party>, key: Party) {
    if !keys.remove(&key) {
        keys.insert(key);
    }
}
