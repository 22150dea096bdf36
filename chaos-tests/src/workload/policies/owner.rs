//! A party that changes its signing policy, and also sends every kind of invalid request that the ledger must refuse.
//!
//! No invalid change can become valid later, so a delayed request never alters the policy unexpectedly.

use std::sync::Arc;
use std::time::Duration;

use client::Consistency;
use ledger::policy::{
    Policy, PolicyAction, PolicyChange, PolicyId, PolicyState, PublicKey, Quorum, SignedPolicyChange,
};
use ledger::transaction::ReceivedTransaction;
use ledger::{AtomicGroupId, Body, Party};

use super::connection::PolicyConnection;
use super::keys::PartyKeys;

/// A sequence of requests that a policy owner runs as one workload step. No step leaves a key recovery pending.
#[derive(Debug, Clone, Copy)]
pub(crate) enum OwnerStep {
    InvalidChanges,
    InvalidSpends,
    Rotate,
    Duplicate,
    CoSign,
    Veto,
    Recover,
    Read,
}

impl OwnerStep {
    pub(crate) const ALL: [Self; 8] = [
        Self::InvalidChanges,
        Self::InvalidSpends,
        Self::Rotate,
        Self::Duplicate,
        Self::CoSign,
        Self::Veto,
        Self::Recover,
        Self::Read,
    ];
}

pub(crate) struct PolicyOwner {
    /// The key recovery delay of the signing policies that the owner creates from now on.
    pub(crate) recovery_delay: Duration,
    pub(super) party: Party,
    /// The pool of keys from which each new policy draws its three spend keys. The party's SDK account has every key in
    /// the pool.
    pub(super) spend_keys: Quorum,
    connection: Arc<PolicyConnection>,
    state: Option<PolicyState>,
    committed_changes: Vec<SignedPolicyChange>,
}

impl PolicyOwner {
    pub(crate) fn new(connection: &Arc<PolicyConnection>) -> Self {
        let ring = &connection.key_ring;
        // Generate a party id that sorts after the counterparty's. Signers are sorted by id, and the signer without a
        // policy must come first.
        let mut party = ring.new_party();
        while party < connection.counterparty.party {
            party = ring.new_party();
        }
        connection.used_keys.lock().push(PartyKeys::with_founding_key(party));
        Self {
            recovery_delay: Duration::from_secs(1),
            party,
            spend_keys: Quorum::new(3, (0..5).map(|_| ring.new_key())),
            connection: Arc::clone(connection),
            state: None,
            committed_changes: Vec::new(),
        }
    }

    /// Runs `step`, after setting the party's first signing policy if it has none.
    pub(crate) async fn run_step(&mut self, step: OwnerStep) {
        if self.state.is_none() {
            self.rotate().await;
        }
        match step {
            OwnerStep::InvalidChanges => self.send_invalid_changes().await,
            OwnerStep::InvalidSpends => self.send_invalid_spends().await,
            OwnerStep::Rotate => self.rotate().await,
            OwnerStep::Duplicate => self.send_duplicates().await,
            OwnerStep::CoSign => self.co_sign().await,
            OwnerStep::Veto => self.veto().await,
            OwnerStep::Recover => {
                self.start_recovery().await;
                self.complete_recovery().await;
            }
            OwnerStep::Read => self.read().await,
        }
    }

    /// Rotates the party's keys. The policy change shares a bundle with transactions that precede and follow it, signed
    /// under both the old and the new policy.
    pub(crate) async fn rotate(&mut self) {
        let (connection, old, policy) = (Arc::clone(&self.connection), self.spend_signers(), self.next_policy());
        let id = PolicyId::of(&self.party, old.policy, &policy);
        let new =
            PartyKeys { party: self.party, policy: Some(id), keys: connection.key_ring.choose_signers(&policy.spend) };
        let change = self.sign(PolicyAction::Set(policy), &self.policy().admin);
        connection.read_holdings(&old).await;
        connection.watch(&old).await;
        let mut bundle = Vec::from([&new, &old, &old, &new].map(|signer| connection.issuance(signer)));
        bundle.insert(2, connection.policy_change_transaction(&change));
        let batches = connection.send(bundle).await;
        if batches[2].is_some() && batches[2] == batches[4] {
            connection.increment_tally("old keys share a bundle with their rotation");
        }
        self.commit(change).await;
        connection.try_keys(&old).await;
        connection.increment_tally("a rotation commits");
    }

    pub(crate) async fn start_recovery(&mut self) {
        let action =
            PolicyAction::StartRecovery { attempt: self.recovery_attempt_count() + 1, policy: self.next_policy() };
        self.commit(self.sign(action, &self.recovery_quorum())).await;
    }

    /// Submits one request to complete the most recently started key recovery.
    pub(crate) async fn try_complete_recovery(&self) {
        self.connection.send(vec![self.connection.policy_change_transaction(&self.recovery_completion())]).await;
    }

    /// Completes the pending recovery. The first attempts are made before the recovery delay has elapsed.
    pub(crate) async fn complete_recovery(&mut self) {
        let old = self.spend_signers();
        self.connection.watch(&old).await;
        self.commit(self.recovery_completion()).await;
        self.connection.try_keys(&old).await;
        self.connection.commit_issuance(&self.spend_signers()).await;
        self.connection.increment_tally("a recovery completes");
    }

    pub(crate) async fn try_founding_key(&self) {
        self.connection.try_keys(&PartyKeys::with_founding_key(self.party)).await;
    }

    /// Starts and vetoes a key recovery, resubmits both changes, and tries to complete the vetoed recovery after its
    /// delay.
    async fn veto(&mut self) {
        let connection = Arc::clone(&self.connection);
        self.start_recovery().await;
        let due_ms = self.state.as_ref().and_then(|state| state.pending.as_ref()).map_or(0, |it| it.due_ms);
        let veto = PolicyAction::Veto { attempt: self.recovery_attempt_count() };
        connection
            .send(vec![connection.policy_change_transaction(&self.sign(veto.clone(), &self.policy().spend))])
            .await;
        self.commit(self.sign(veto, &self.policy().admin)).await;
        let replays = self
            .committed_changes
            .iter()
            .rev()
            .take(2)
            .map(|change| connection.policy_change_transaction(change))
            .collect();
        connection.send(replays).await;
        while connection.read_policy(self.party, Consistency::Local).await.is_none_or(|(_, now_ms)| now_ms < due_ms) {
            connection.back_off("waiting for the recovery clock").await;
            connection.commit_issuance(&self.spend_signers()).await;
        }
        self.try_complete_recovery().await;
        connection.increment_tally("a recovery is vetoed");
    }

    async fn send_invalid_changes(&self) {
        let (connection, current, next) = (&self.connection, self.policy(), self.new_policy());
        let set = |policy: &Policy, quorum: &Quorum| self.sign(PolicyAction::Set(policy.clone()), quorum);
        let mut unreachable = next.clone();
        unreachable.spend.threshold = 4;
        let mut unproved = set(&next, &current.admin);
        unproved.signatures.retain(|key, _| !next.readers.contains(key));
        let mut outdated = set(&current, &current.admin);
        outdated.change.previous = None;
        outdated.signatures = connection
            .key_ring
            .sign_all(&connection.key_ring.choose_signers(&current.admin), &outdated.change.message());
        let mut forged = set(&current, &current.admin);
        forged.signatures.clone_from(&outdated.signatures);
        let recovery = PolicyAction::StartRecovery { attempt: self.recovery_attempt_count() + 1, policy: next.clone() };
        let changes = [
            set(&next, &current.spend),
            set(&next, &self.recovery_quorum()),
            set(&next, &Quorum::new(1, current.admin.keys.clone())),
            set(&unreachable, &current.admin),
            self.sign(recovery, &current.spend),
            unproved,
            outdated,
            forged,
        ];
        let replayed = connection.rng.pick(&self.committed_changes);
        let relays =
            changes.iter().chain(replayed).map(|change| connection.policy_change_transaction(change)).collect();
        connection.send(relays).await;
    }

    /// Sends invalid copies of two transactions, which must not block the valid copies that follow them.
    async fn send_invalid_spends(&self) {
        let (connection, valid) = (&self.connection, self.spend_signers());
        let (ring, other) = (&connection.key_ring, &connection.counterparty);
        let (single_signer, joint) =
            (connection.issuance_body(&[self.party]), connection.issuance_body(&[other.party, self.party]));
        let foreign = self.party_keys(vec![ring.new_key(), ring.new_key()]);
        let transactions = vec![
            ring.sign_transaction(&single_signer, &[&self.party_keys(vec![valid.keys[0]])]),
            ring.sign_transaction(&single_signer, &[&self.party_keys(ring.choose_signers(&self.policy().admin))]),
            ring.sign_transaction(&single_signer, &[&PartyKeys::with_founding_key(self.party)]),
            ReceivedTransaction::encode_authorized(single_signer.clone(), vec![ring.authorization(&joint, &valid)]).0,
            ring.sign_transaction(&joint, &[other, &foreign]),
            ring.sign_transaction(&single_signer, &[&valid]),
            ring.sign_transaction(&joint, &[other, &valid]),
        ];
        connection.send(transactions).await;
    }

    /// Resubmits a committed transaction with another subset of keys and with a foreign key, before and after a
    /// rotation.
    async fn send_duplicates(&mut self) {
        let connection = Arc::clone(&self.connection);
        let original = connection.commit_issuance(&self.spend_signers()).await;
        let signers = [self.spend_signers(), self.party_keys(vec![connection.key_ring.new_key()])];
        let mut copies =
            Vec::from(signers.map(|it| connection.key_ring.sign_transaction(&original.transaction().body, &[&it])));
        copies.push(original);
        connection.send(copies.clone()).await;
        self.rotate().await;
        connection.send(copies).await;
    }

    /// Rotates the party's keys, and then submits a transaction and an atomic group co-signed with the counterparty,
    /// first with the old keys and then with the new keys.
    async fn co_sign(&mut self) {
        let (connection, old) = (Arc::clone(&self.connection), self.spend_signers());
        let (ring, other) = (&connection.key_ring, &connection.counterparty);
        let joint = connection.issuance_body(&[other.party, self.party]);
        let members = [other.party, self.party].map(|party| connection.issuance_body(&[party]));
        let atomic = Some(AtomicGroupId::of(&members.each_ref().map(Body::id)));
        let [first, second] = members.map(|body| Body { atomic, ..body });
        self.rotate().await;
        for owner_keys in [old, self.spend_signers()] {
            let transactions = vec![
                ring.sign_transaction(&joint, &[other, &owner_keys]),
                ring.sign_transaction(&first, &[other]),
                ring.sign_transaction(&second, &[&owner_keys]),
            ];
            if connection.send(transactions).await.iter().all(Option::is_some) {
                connection.increment_tally("a rotated co-signer signs again");
            }
        }
    }

    async fn read(&self) {
        let (connection, policy) = (&self.connection, self.policy());
        connection.read_holdings(&self.party_keys(connection.key_ring.choose_signers(&self.recovery_quorum()))).await;
        for keys in [policy.readers, policy.admin.keys] {
            let reader = self.party_keys(Vec::from_iter(keys));
            while connection.read_holdings(&reader).await.is_none() {
                connection.back_off("a read with a current credential").await;
            }
        }
        while connection.read_policy_change(self.party, connection.rng.between(1..=self.revision())).await.is_none() {
            connection.back_off("a read of a policy change and its statement").await;
        }
    }

    /// Resubmits a policy change until a linearizable read shows that it has committed.
    async fn commit(&mut self, change: SignedPolicyChange) {
        let connection = &self.connection;
        self.state = loop {
            connection.send(vec![connection.policy_change_transaction(&change)]).await;
            let read = connection.read_policy(self.party, Consistency::Linearizable).await;
            if let Some((state, _)) = read.filter(|(state, _)| state.revision > self.revision()) {
                break Some(state);
            }
            connection.back_off("a policy change").await;
            connection.advance_log_time().await;
        };
        connection.used_keys.lock().push(self.spend_signers());
        self.committed_changes.push(change);
    }

    /// Signs a policy change with just enough keys of `quorum`. If `action` contains a new policy, its added keys and
    /// its admin quorum also sign.
    fn sign(&self, action: PolicyAction, quorum: &Quorum) -> SignedPolicyChange {
        let ring = &self.connection.key_ring;
        let mut keys = ring.choose_signers(quorum);
        if let Some(new) = action.policy() {
            keys.extend(new.keys().difference(&self.policy().keys()));
            keys.extend(ring.choose_signers(&new.admin));
        }
        let (cluster, previous) = (self.connection.context.identity.cluster, self.state.as_ref().map(|it| it.id));
        let mut signed = SignedPolicyChange::from(PolicyChange::new(cluster, self.party, previous, action));
        signed.signatures = ring.sign_all(&keys, &signed.change.message());
        signed
    }

    fn recovery_completion(&self) -> SignedPolicyChange {
        self.sign(PolicyAction::CompleteRecovery { attempt: self.recovery_attempt_count() }, &Quorum::new(0, []))
    }

    /// A policy with new admin, recovery and read-only keys.
    fn new_policy(&self) -> Policy {
        let ring = &self.connection.key_ring;
        Policy::new(
            Quorum::new(2, ring.choose_signers(&self.spend_keys)),
            Quorum::new(2, [ring.new_key(), ring.new_key()]),
        )
        .with_recovery(Quorum::new(1, [ring.new_key()]), self.recovery_delay)
        .with_readers([ring.new_key()])
    }

    /// Builds the next policy. It sometimes keeps the admin keys, so that the signatures of a replayed change would
    /// still suffice.
    fn next_policy(&self) -> Policy {
        let mut next = self.new_policy();
        if self.state.is_some() && self.connection.rng.chance(500) {
            next.admin = self.policy().admin;
        }
        next
    }

    fn spend_signers(&self) -> PartyKeys {
        self.party_keys(self.connection.key_ring.choose_signers(&self.policy().spend))
    }

    fn party_keys(&self, keys: Vec<PublicKey>) -> PartyKeys {
        PartyKeys { party: self.party, policy: self.state.as_ref().map(|state| state.id), keys }
    }

    fn policy(&self) -> Policy {
        self.state.as_ref().map_or_else(|| Policy::single(self.party.into()), |state| state.policy.clone())
    }

    fn recovery_quorum(&self) -> Quorum {
        self.policy().recovery.expect("the owner has set a policy, which always has recovery keys").quorum
    }

    fn recovery_attempt_count(&self) -> u64 {
        self.state.as_ref().map_or(0, |state| state.attempts)
    }

    fn revision(&self) -> u64 {
        self.state.as_ref().map_or(0, |state| state.revision)
    }
}
