//! A reference model of governance. Replays the configuration changes in the log to determine which settings and
//! members a replica may have.
//!
//! The model shares only the encoding of changes with the ledger, and verifies every signature itself.

use std::collections::BTreeMap;

use ledger::Head;
use ledger::entry::{Configuration, ConfigurationChange};
use ledger::governance::{GovernedChange, GovernedSettings, SignedChange};
use ledger::signature::SignatureClaim;
use sequencer::{Members, NodeId};

/// The settings and changes that the governors have signed in the replayed part of the log.
#[derive(Debug, Default)]
pub struct GovernanceModel {
    head: Option<Head>,
    /// The signed settings, keyed by the epoch in which they took effect.
    settings: BTreeMap<u64, GovernedSettings>,
    /// The changes that took effect, keyed by the epoch for which they were signed.
    changes: BTreeMap<u64, GovernedChange>,
    /// The first log index at which each node was observed as a voter on the governed ledger.
    first_log_index_by_voter: BTreeMap<NodeId, u64>,
}

impl GovernanceModel {
    /// Creates a model that starts at `head`, with `settings` already signed by the governors.
    #[must_use]
    pub fn starting_at(head: Head, settings: GovernedSettings) -> Self {
        Self { head: Some(head), settings: BTreeMap::from([(head.epoch, settings)]), ..Self::default() }
    }

    /// Returns whether governors have been appointed in the replayed part of the log.
    pub fn has_governors(&self) -> bool {
        !self.settings.is_empty()
    }

    /// Replays one batch. `incarnation` identifies the cluster that applied the batch.
    ///
    /// # Errors
    /// Returns the reason if the governors did not authorise the batch.
    pub fn apply(
        &mut self,
        head: &Head,
        change: Option<&ConfigurationChange>,
        incarnation: [u8; 16],
    ) -> Result<(), String> {
        let before = self.head.replace(*head);
        if let Some((signed, before)) = change.and_then(SignedChange::of).zip(before) {
            self.check_signed_change(&signed, &before, incarnation)
                .map_err(|reason| format!("a change took effect that {reason}"))?;
            self.settings.insert(head.epoch, signed.change.after.clone());
            self.changes.insert(before.epoch, signed.change);
            return Ok(());
        }
        let Some(settings) = self.settings.values().next_back() else { return Ok(()) };
        match change {
            _ if settings.incarnation != incarnation => {
                Err("the batch was applied before the governors approved the restore".to_owned())
            }
            None => Ok(()),
            Some(ConfigurationChange::RegisterNode { node, key }) if settings.voters.get(node) == Some(key) => Ok(()),
            Some(change) => Err(format!("a change took effect that no governor has signed: {change:?}")),
        }
    }

    fn check_signed_change(&self, signed: &SignedChange, before: &Head, incarnation: [u8; 16]) -> Result<(), String> {
        let change = &signed.change;
        let active = self.settings.values().next_back();
        let message = change.message();
        // Require signatures from both the current and the new governors. The first appointment has no current
        // governors, so only the new governors sign it.
        for governors in active.into_iter().chain([&change.after]).map(|settings| &settings.governors) {
            let is_valid = |(&signer, &signature): (&_, &_)| {
                governors.keys.contains(&signer) && SignatureClaim { signer, message, signature }.holds()
            };
            let valid_count = signed.signatures.iter().filter(|signature| is_valid(*signature)).count();
            if valid_count < usize::from(governors.required.max(1)) {
                return Err(format!("{valid_count} of the {} required governors have signed", governors.required));
            }
        }
        let is_restore = active.is_some_and(|active| active.incarnation != incarnation);
        if (change.cluster, change.group) != (before.cluster, before.group) {
            Err("was signed for another ledger".to_owned())
        } else if change.after.incarnation != incarnation {
            Err("was signed for another incarnation".to_owned())
        } else if change.epoch != before.epoch {
            Err(format!("was signed for epoch {}, in epoch {}", change.epoch, before.epoch))
        } else if active.is_some_and(|active| *active != change.before) {
            Err("misstated the ledger's previous settings to its signers".to_owned())
        } else if change.restored.map(|point| point.head) != is_restore.then_some(*before) {
            Err("does not specify the log position to which the ledger was restored".to_owned())
        } else {
            Ok(())
        }
    }

    /// Returns whether the epoch for which `change` was signed has ended without that change taking effect.
    #[must_use]
    pub fn is_superseded(&self, change: &GovernedChange) -> bool {
        self.has_reached_epoch(change.epoch + 1) && self.changes.get(&change.epoch) != Some(change)
    }

    fn has_reached_epoch(&self, epoch: u64) -> bool {
        self.head.is_some_and(|head| head.epoch >= epoch)
    }

    fn settings_in_epoch(&self, epoch: u64) -> Option<&GovernedSettings> {
        self.settings.range(..=epoch).next_back().map(|(_, settings)| settings)
    }

    /// Checks a replica's active configuration and stored governed settings against the signed settings. Epochs that
    /// have not been replayed yet are not checked.
    ///
    /// # Errors
    /// Returns a description of the mismatch.
    pub fn check_settings(&self, active: &Configuration, stored: Option<&GovernedSettings>) -> Result<(), String> {
        let Configuration { validators, provers, keep_history_ms, protocol, .. } = active;
        let signed = self.settings_in_epoch(validators.epoch);
        let is_active = |signed: &GovernedSettings| {
            (validators.required, &validators.keys) == (signed.validators.required, &signed.validators.keys)
                && (provers.required, &provers.keys) == (signed.provers.required, &signed.provers.keys)
                && (*keep_history_ms, *protocol) == (signed.keep_history_ms, signed.protocol)
        };
        if self.has_reached_epoch(validators.epoch) && (stored != signed || !signed.is_none_or(is_active)) {
            return Err(format!(
                "has active settings {active:?} and stored settings {stored:?}, but the governors signed {signed:?}"
            ));
        }
        Ok(())
    }

    /// Checks the Raft membership that a replica has applied at a log index. Every member must have been approved by
    /// the governors at some time, and a voter must remain a voter while they approve it. Epochs that have not been
    /// replayed yet are not checked.
    ///
    /// # Errors
    /// Returns a message that identifies the wrongly admitted or removed node.
    pub fn check_members(&mut self, epoch: u64, index: u64, members: &Members) -> Result<(), String> {
        let Some(signed) = self.settings_in_epoch(epoch).filter(|_| self.has_reached_epoch(epoch)) else {
            return Ok(());
        };
        let was_signed = |node: &NodeId| self.settings.range(..=epoch).any(|(_, it)| it.voters.contains_key(node));
        if let Some(node) = members.voters.keys().chain(members.learners.keys()).find(|node| !was_signed(node)) {
            return Err(format!("admitted node {node} against the governors' signed membership"));
        }
        let has_voted = |node: &NodeId| self.first_log_index_by_voter.get(node).is_some_and(|since| *since <= index);
        if let Some(node) = signed.voters.keys().find(|node| has_voted(node) && !members.voters.contains_key(node)) {
            return Err(format!("removed node {node} from the voters against the governors' signed membership"));
        }
        for node in members.voters.keys() {
            self.first_log_index_by_voter.entry(*node).and_modify(|since| *since = index.min(*since)).or_insert(index);
        }
        Ok(())
    }
}
