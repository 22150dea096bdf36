//! A reference model of signing policies, which stores a list of each party's policy changes. It shares only data
//! types, identifiers and signature verification with the ledger.

use std::collections::{BTreeMap, BTreeSet};

use ledger::entry::ConfigurationChange;
use ledger::governance::plain_changes;
use ledger::policy::{
    Authorization, KeySignatures, PendingRecovery, Policy, PolicyAction, PolicyId, PolicyRecord, PolicyState,
    PublicKey, Quorum, SignedPolicyChange, authorization_message,
};
use ledger::protocol::Protocol;
use ledger::signature::transaction_message;
use ledger::transaction::ReceivedTransaction;
use ledger::{LogTime, OutcomeRecord, Party, Sequence};

use crate::check::OrderedBatch;

const HOUR_MS: u64 = 3_600_000;

/// Tracks each party's signing policy at every replayed log position.
#[derive(Debug, Default)]
pub struct PolicyModel {
    changes: BTreeMap<Party, Vec<PolicyRecord>>,
    /// The clock that measures key recovery delays, in milliseconds, at each batch since signing policies were
    /// activated.
    recovery_clock_ms_by_batch: BTreeMap<u64, u64>,
    log_time: LogTime,
}

impl PolicyModel {
    /// Replays the next batch, which may omit unrelated transactions. Does not verify signatures.
    ///
    /// # Errors
    /// Describes the first transaction that should not have been sequenced.
    pub fn apply(&mut self, batch: &OrderedBatch) -> Result<(), String> {
        let activates = |change| matches!(change, ConfigurationChange::RaiseProtocol(to) if to >= Protocol::POLICIES);
        let gap_ms = batch.head.log_time.unix_millis().saturating_sub(self.log_time.unix_millis());
        let clock_ms = match self.recovery_clock_ms_by_batch.last_key_value() {
            Some((_, before)) => Some(before + gap_ms.min(HOUR_MS)),
            None => batch.change.iter().flat_map(plain_changes).any(activates).then_some(0),
        };
        self.recovery_clock_ms_by_batch.extend(clock_ms.map(|now| (batch.head.batch, now)));
        self.log_time = batch.head.log_time;
        batch.transactions.iter().zip(&batch.records).try_for_each(|(received, record)| {
            self.apply_transaction(received, record, clock_ms)
                .map_err(|reason| format!("{} has log position {}, but {reason}", received.id(), record.sequence))
        })
    }

    /// The parties that have a policy.
    pub fn parties(&self) -> impl Iterator<Item = &Party> {
        self.changes.keys()
    }

    /// Returns the party's policy changes, oldest first.
    #[must_use]
    pub fn changes(&self, party: &Party) -> &[PolicyRecord] {
        self.changes.get(party).map_or(&[], Vec::as_slice)
    }

    /// Returns the party's policy state that applies to the transaction at `position`.
    #[must_use]
    pub fn state_at(&self, party: &Party, position: Sequence) -> Option<&PolicyState> {
        self.changes(party).iter().rfind(|change| change.sequence < position).map(|change| &change.state)
    }

    pub(super) fn recovery_clock_ms_at(&self, batch: u64) -> u64 {
        self.recovery_clock_ms_by_batch.get(&batch).copied().unwrap_or_default()
    }

    /// Checks that every signer of the transaction satisfied the signing policy that was in force at `position`.
    pub(super) fn check_signers(&self, received: &ReceivedTransaction, position: Sequence) -> Result<(), String> {
        let mut authorizations = received.authorizations();
        for (index, party) in received.transaction().body.signers.iter().enumerate() {
            let verdict = match (authorizations.next().as_deref(), self.state_at(party, position)) {
                (None | Some(Authorization::FoundingKey(_)), None) => Ok(()),
                (None | Some(Authorization::FoundingKey(_)), Some(_)) => Err("its founding key is retired".to_owned()),
                (Some(Authorization::Policy { id, signatures }), Some(state)) if *id == state.id => {
                    let spend = &state.policy.spend;
                    require(signatures.keys().all(|key| spend.keys.contains(key)), "a key is not a spend key")
                        .and_then(|()| check_quorum(spend, "spend", signatures))
                }
                (Some(Authorization::Policy { .. }), _) => {
                    Err("it signed under a policy that is not in force".to_owned())
                }
            };
            verdict.map_err(|reason| format!("signer {index} has not authorised it: {reason}"))?;
        }
        Ok(())
    }

    fn apply_transaction(
        &mut self,
        received: &ReceivedTransaction,
        record: &OutcomeRecord,
        clock_ms: Option<u64>,
    ) -> Result<(), String> {
        let Some(clock_ms) = clock_ms else { return require(!received.uses_policies(), "policies are not active") };
        let Some(signed) = received.policy_change() else { return self.check_signers(received, record.sequence) };
        require(self.log_time < received.transaction().body.valid_until, "it has expired")?;
        let state = self.state_after(signed, record.sequence, clock_ms)?;
        let change =
            PolicyRecord { sequence: record.sequence, log_time: self.log_time, signed_change: signed.clone(), state };
        self.changes.entry(signed.change.party).or_default().push(change);
        Ok(())
    }

    fn state_after(&self, signed: &SignedPolicyChange, since: Sequence, clock_ms: u64) -> Result<PolicyState, String> {
        let (change, signatures) = (&signed.change, &signed.signatures);
        let current = self.state_at(&change.party, since);
        require(change.previous == current.map(|state| state.id), "it changes a policy that is not in force")?;
        let old = current
            .map_or_else(|| Policy::single(checker::controls::founding_key(signed)), |state| state.policy.clone());
        let mut involved = policy_keys(&old);
        if let Some(new) = change.action.policy() {
            check_limits(new)?;
            for key in policy_keys(new) {
                require(!involved.insert(key) || signatures.contains_key(&key), "a new key has not signed")?;
            }
            check_quorum(&new.admin, "new admin", signatures)?;
        }
        require(signatures.keys().all(|key| involved.contains(key)), "an unrelated key has signed")?;

        let revision = current.map_or(0, |state| state.revision) + 1;
        let activated = |policy: &Policy| {
            let id = PolicyId::of(&change.party, change.previous, policy);
            PolicyState { id, policy: policy.clone(), since, revision, attempts: 0, pending: None }
        };
        let pending = |attempt: u64| {
            let state = current.filter(|state| state.attempts == attempt);
            state.and_then(|state| state.pending.as_ref()).ok_or("the recovery is not pending")
        };
        match (&change.action, current) {
            (PolicyAction::Set(policy), _) => check_quorum(&old.admin, "admin", signatures).map(|()| activated(policy)),
            (PolicyAction::StartRecovery { attempt, policy }, Some(state)) => {
                let recovery = old.recovery.ok_or("the party has no recovery keys")?;
                require(*attempt == state.attempts + 1, "the recovery does not have the next number")?;
                check_quorum(&recovery.quorum, "recovery", signatures)?;
                let due_ms = clock_ms + recovery.delay_ms;
                let pending = Some(PendingRecovery { policy: policy.clone(), started_at: self.log_time, due_ms });
                Ok(PolicyState { revision, attempts: *attempt, pending, ..state.clone() })
            }
            (PolicyAction::Veto { attempt }, Some(state)) => {
                pending(*attempt)?;
                check_quorum(&old.admin, "admin", signatures)?;
                Ok(PolicyState { revision, pending: None, ..state.clone() })
            }
            (PolicyAction::CompleteRecovery { attempt }, _) => {
                let recovery = pending(*attempt)?;
                require(signatures.is_empty(), "a completion must have no signatures")?;
                require(clock_ms >= recovery.due_ms, "the recovery delay has not elapsed")?;
                Ok(activated(&recovery.policy))
            }
            _ => Err("the action is unknown, or the party has no policy".to_owned()),
        }
    }
}

/// Whether every signer has signed, and every signature is valid for the key that the transaction supplies.
pub(in crate::check) fn has_valid_signatures(received: &ReceivedTransaction) -> bool {
    let all_valid = |all: &KeySignatures, message| all.iter().all(|(key, signature)| key.verifies(&message, signature));
    if let Some(signed) = received.policy_change() {
        return all_valid(&signed.signatures, signed.change.message());
    }
    let body = &received.transaction().body;
    let (transaction, group) = (body.id(), body.atomic.as_ref());
    received.authorizations().count() == body.signers.len()
        && body.signers.iter().zip(received.authorizations()).all(|(party, authorization)| match &*authorization {
            Authorization::FoundingKey(signature) => {
                PublicKey::from(*party).verifies(&transaction_message(&transaction, group), signature)
            }
            Authorization::Policy { id, signatures } => {
                all_valid(signatures, authorization_message(&transaction, group, party, id))
            }
        })
}

fn require(condition: bool, message: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(message.to_owned()) }
}

fn check_quorum(quorum: &Quorum, role: &str, signatures: &KeySignatures) -> Result<(), String> {
    let signed = signatures.keys().filter(|key| quorum.keys.contains(key)).count();
    if signed >= quorum.threshold.into() { Ok(()) } else { Err(format!("too few {role} keys have signed")) }
}

fn check_limits(policy: &Policy) -> Result<(), String> {
    for quorum in quorums(policy) {
        require(
            quorum.threshold > 0 && quorum.keys.len() >= quorum.threshold.into(),
            "a threshold is zero or unreachable",
        )?;
        require(quorum.keys.len().max(policy.readers.len()) <= 16, "a role has too many keys")?;
    }
    let delays_ms = 1_000..=365 * 24 * HOUR_MS;
    require(
        policy.recovery.iter().all(|recovery| delays_ms.contains(&recovery.delay_ms)),
        "the delay is out of range",
    )
}

fn quorums(policy: &Policy) -> impl Iterator<Item = &Quorum> {
    [&policy.spend, &policy.admin].into_iter().chain(policy.recovery.iter().map(|recovery| &recovery.quorum))
}

fn policy_keys(policy: &Policy) -> BTreeSet<PublicKey> {
    quorums(policy).flat_map(|quorum| &quorum.keys).chain(&policy.readers).copied().collect()
}
