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
use crate::sim::governors::{ABSENT_NODE_ID, prepare_change};

/// Time between two changes, in milliseconds.
const PAUSE_MILLIS: RangeInclusive<u64> = 100..=1_500;
/// The timeout for the governors' final settings changes, which are made after all faults have ended.
const FINAL_CHANGES_TIMEOUT: Duration = Duration::from_secs(30);

impl Operator {
    /// Appoints governors if there are none, and submits signed changes until the virtual time `until`, sometimes two
    /// concurrently.
    pub(in crate::sim) async fn govern_until(self, until: Duration) {
        if !self.cluster.has_governors() {
            sleep(self.rng.duration_between(&(Duration::ZERO..=until.saturating_sub(self.world.now()) / 2))).await;
        }
        while self.world.now() < until {
            if !self.cluster.has_governors() {
                self.cluster.appoint_governors().await;
            } else if self.rng.chance(300) {
                join(self.make_random_change(), self.make_random_change()).await;
            } else {
                self.make_random_change().await;
            }
            sleep(Duration::from_millis(self.rng.between(PAUSE_MILLIS))).await;
        }
    }

    /// Removes a validator, or adds it again.
    pub(in crate::sim) async fn change_validators(self) -> Option<()> {
        let key = self.cluster.validator_key(*self.rng.pick(&self.cluster.removable_validators())?)?;
        self.cluster.edit_governed_settings(move |settings| toggle_key(&mut settings.validators.keys, key)).await?;
        self.world.count_fault("a change of the validators");
        Some(())
    }

    async fn make_random_change(&self) -> Option<()> {
        let governors = self.cluster.governors()?;
        match self.rng.between(0..=5) {
            0 => Box::pin(self.clone().change_validators()).await,
            1 => {
                self.cluster
                    .edit_governed_settings(|settings| {
                        toggle_key(&mut settings.provers.keys, governors.absent_prover_key)
                    })
                    .await
            }
            2 => {
                self.cluster
                    .edit_governed_settings(|settings| self.replace_governor(&governors.keys, settings))
                    .await?;
                self.world.tally("a governor is replaced");
                Some(())
            }
            3 if self.cluster.prunes_history() => {
                let keep_ms = self.rng.chance(700).then_some(self.rng.between(1..=3) * KEEP_HISTORY_MS_MIN);
                self.cluster.edit_governed_settings(move |settings| settings.keep_references_ms = keep_ms).await
            }
            _ => self.sign_and_invalidate().await,
        }
    }

    /// Replaces one governor with a candidate that is not a governor.
    fn replace_governor(&self, candidates: &[SigningKey], settings: &mut GovernedSettings) {
        let keys = &mut settings.governors.keys;
        let (appointed, unappointed): (Vec<Party>, Vec<Party>) =
            candidates.iter().map(SigningKey::party).partition(|key| keys.contains(key));
        for key in [self.rng.pick(&appointed), self.rng.pick(&unappointed)].into_iter().flatten() {
            toggle_key(keys, *key);
        }
    }

    /// Signs a change without submitting it, and then invalidates it by submitting an empty change.
    async fn sign_and_invalidate(&self) -> Option<()> {
        let governors = self.cluster.governors()?;
        let empty_change = prepare_change(&self.cluster.governance_status().await?);
        let mut withheld = empty_change.clone();
        toggle_key(&mut withheld.after.provers.keys, governors.absent_prover_key);
        governors.sign(withheld);
        self.cluster.sign_and_submit(empty_change).await
    }

    /// Checks that the governors can change the settings after all faults have ended, and that the cluster's members
    /// are exactly the voters that they approved.
    pub(in crate::sim) async fn check_final_voters(self) {
        let final_voters = async {
            while self.cluster.appoint_governors().await.is_none() {
                sleep(Duration::from_millis(100)).await;
            }
            let withdraw = |settings: &mut GovernedSettings| settings.voters.retain(|node, _| *node != ABSENT_NODE_ID);
            self.cluster.change_signed_members(&withdraw, || MemberChange::Remove(ABSENT_NODE_ID)).await;
            loop {
                if let Some(status) = self.cluster.governance_status().await {
                    return status.settings.voters.into_keys().collect::<Vec<_>>();
                }
                sleep(Duration::from_millis(100)).await;
            }
        };
        self.world.count_checks(Property::Governors, 1);
        match timeout(FINAL_CHANGES_TIMEOUT, final_voters).await {
            Ok(signed) if signed == self.cluster.nodes() => {}
            Ok(signed) => {
                let message =
                    format!("the nodes {:?} serve, and the signed voters are {signed:?}", self.cluster.nodes());
                self.world.record_violation(Property::Governors, message);
            }
            Err(_) => {
                self.world.record_violation(Property::Recovery, "the governors change nothing after the last fault")
            }
        }
    }
}

fn toggle_key(keys: &mut BTreeSet<Party>, key: Party) {
    if !keys.remove(&key) {
        keys.insert(key);
    }
}
