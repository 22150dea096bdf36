//! A harness for signing policy tests that applies batches to the real ledger, and checks each with a replay and a
//! prover. Test keys are numbered: keys below 100 use Ed25519, and the rest use P-256.

use std::sync::LazyLock;

use checker::collect::{self, BatchClaims, TransactionClaims};
use checker::state::Snapshot;
use checker::{Chunk, Replay, Verdict};
use ledger::apply::{BatchEffects, PolicyTable};
use ledger::batch::BatchRecord;
use ledger::entry::ConfigurationChange;
use ledger::identifier::canonical_bytes;
use ledger::policy::{
    Authorization, KeySignatures, P256Key, Policy, PolicyAction, PolicyChange, PolicyId, PolicyState, PublicKey,
    Quorum, SignedPolicyChange, authorization_message,
};
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use ledger::transaction::ReceivedTransaction;
use ledger::{
    AssetType, Body, Contract, Grant, Head, Intent, LogTime, Movements, OutcomeRecord, Party, RecordedOutcome,
};

use crate::honest::with_prover;
use crate::support::{TestLedger, identity, key};
use crate::{fixture, forger};

pub(super) const HOUR_MS: u64 = 3_600_000;
/// The names of the parties in random histories. Test keys 0 to 4 are derived from these names, and are the parties'
/// founding keys.
const PARTY_NAMES: [&str; 5] = ["alice", "bob", "carol", "bank", "mint"];
const FIRST_P256_KEY_NUMBER: usize = 100;

static ED25519_KEYS: LazyLock<Vec<SigningKey>> = LazyLock::new(|| {
    (0..FIRST_P256_KEY_NUMBER).map(|number| key(PARTY_NAMES.get(number).unwrap_or(&&*number.to_string()))).collect()
});
static P256_KEYS: LazyLock<Vec<P256Key>> =
    LazyLock::new(|| (0..8).map(|seed| P256Key::from_seed([seed; 32])).collect());

pub(super) fn party(number: usize) -> Party {
    ED25519_KEYS[number].party()
}

pub(super) fn public_key(number: usize) -> PublicKey {
    number
        .checked_sub(FIRST_P256_KEY_NUMBER)
        .map_or_else(|| party(number).into(), |index| P256_KEYS[index].public_key())
}

pub(super) fn key_number(key: &PublicKey) -> usize {
    (0..FIRST_P256_KEY_NUMBER + P256_KEYS.len()).find(|number| public_key(*number) == *key).unwrap()
}

pub(super) fn quorum(threshold: u8, keys: &[usize]) -> Quorum {
    Quorum::new(threshold, keys.iter().copied().map(public_key))
}

pub(super) fn set_single_key_policy(key: usize) -> PolicyAction {
    PolicyAction::Set(Policy::single(public_key(key)))
}

pub(super) fn signatures(keys: &[usize], message: &[u8; 48]) -> KeySignatures {
    let sign = |number: usize| {
        ED25519_KEYS
            .get(number)
            .map_or_else(|| P256_KEYS[number - FIRST_P256_KEY_NUMBER].sign(message), |it| it.sign(message))
    };
    keys.iter().map(|number| (public_key(*number), sign(*number))).collect()
}

/// Builds a party's authorisation of `body`. Without a policy id, the founding key signs instead of `keys`.
pub(super) fn authorization(body: &Body, party: Party, id: Option<PolicyId>, keys: &[usize]) -> Authorization {
    let Some(id) = id else {
        return Authorization::FoundingKey(ED25519_KEYS[key_number(&party.into())].sign_transaction(body));
    };
    let message = authorization_message(&body.id(), body.atomic.as_ref(), &party, &id);
    Authorization::Policy { id, signatures: signatures(keys, &message) }
}

pub(super) fn signed_change(
    party: Party,
    previous: Option<PolicyId>,
    action: PolicyAction,
    keys: &[usize],
) -> SignedPolicyChange {
    let mut signed = SignedPolicyChange::from(PolicyChange::new(identity().cluster, party, previous, action));
    signed.signatures = signatures(keys, &signed.change.message());
    signed
}

/// The id of the policy that a transaction sets.
pub(super) fn policy_id_after(received: &ReceivedTransaction) -> Option<PolicyId> {
    let change = &received.policy_change()?.change;
    Some(PolicyId::of(&change.party, change.previous, change.action.policy()?))
}

pub(super) struct ProvedLedger {
    pub(super) ledger: TestLedger,
    pub(super) policies: PolicyTable,
    pub(super) replay: Replay,
    /// The log time of the next batch.
    pub(super) now: LogTime,
    pub(super) chunk_size: usize,
    nonce: std::cell::Cell<u64>,
}

impl ProvedLedger {
    pub(super) fn without_policy_support() -> Self {
        let mut ledger = TestLedger::new();
        ledger.protocol = Protocol::PRUNING_WAITS;
        let replay =
            restore(&Snapshot { protocol: ledger.protocol, ..fixture::genesis_replay().snapshot().unwrap() }).unwrap();
        Self {
            ledger,
            policies: PolicyTable::default(),
            replay,
            now: LogTime::from_unix_millis(500),
            chunk_size: 200,
            nonce: 0.into(),
        }
    }

    pub(super) fn new() -> Self {
        let mut ledger = Self::without_policy_support();
        ledger.configure(ConfigurationChange::RaiseProtocol(Protocol::POLICIES));
        ledger
    }

    pub(super) fn configure(&mut self, change: ConfigurationChange) {
        let _tiles =
            self.ledger.commitments.advance(&BatchEffects::default(), self.now, self.replay.frontier().epoch + 1);
        self.policies.apply_batch(self.now, &[]);
        if let ConfigurationChange::RaiseProtocol(protocol) = change {
            (self.ledger.protocol, self.policies.recovery_clock.elapsed_ms) = (protocol, 0);
        }
        self.prove(&BatchRecord::of_configuration(*self.ledger.commitments.head(), change));
    }

    pub(super) fn advance_time(&mut self, millis: u64) {
        self.now = self.now.plus_millis(millis);
    }

    /// Applies and proves a batch.
    pub(super) fn submit(&mut self, submissions: &[Vec<ReceivedTransaction>]) -> Vec<Chunk> {
        let mut record = self.ledger.apply_batch_with_policies(&mut self.policies, self.now, submissions);
        record.head.epoch = self.replay.frontier().epoch;
        self.prove(&record)
    }

    /// Applies and proves `transactions` as one batch, asserts that they all commit, and returns the batch's chunks.
    pub(super) fn commit(&mut self, transactions: &[ReceivedTransaction]) -> Vec<Chunk> {
        let chunks = self.submit(&transactions.iter().map(|it| vec![it.clone()]).collect::<Vec<_>>());
        let committed = chunks.iter().flat_map(|chunk| &chunk.entries).filter(|entry| entry.outcome.is_committed());
        assert_eq!(committed.count(), transactions.len());
        chunks
    }

    fn prove(&mut self, record: &BatchRecord) -> Vec<Chunk> {
        let chunks =
            collect::build_chunks_with_limit(&BatchClaims::from_record(record).unwrap(), &self.replay, self.chunk_size);
        assert_eq!(borsh::from_slice::<Vec<Chunk>>(&canonical_bytes(&chunks)).unwrap(), chunks);
        let report = with_prover(|prover| prover.check_batch(&Vec::from_iter(&chunks), &mut self.replay));
        assert_eq!((report.verdict, report.statistics.solver_unknown), (Verdict::Proved, 0));
        if let Some(policies) = self.replay.policies() {
            assert_eq!(policies.clock_ms(), self.policies.recovery_clock.elapsed_ms);
            assert!(
                policies.states().eq(self
                    .policies
                    .states_by_party
                    .iter()
                    .map(|(party, state)| (*party, PolicyState::clone(state))))
            );
        }
        chunks
    }

    /// Returns the evidence that a faulty ledger would produce if it committed `transactions` as its next batch without
    /// checking them. The real ledger is not changed.
    pub(super) fn force_commit(&self, transactions: &[ReceivedTransaction]) -> Vec<Chunk> {
        self.force_outcome(transactions, &RecordedOutcome::Committed { chosen: Vec::new() })
    }

    /// Like [`Self::force_commit`], but gives every transaction this outcome.
    pub(super) fn force_outcome(&self, transactions: &[ReceivedTransaction], outcome: &RecordedOutcome) -> Vec<Chunk> {
        let (frontier, log_time) = (self.replay.frontier(), self.now);
        let line = |received: &ReceivedTransaction| {
            let (sequence, outcome) = (frontier.next, outcome.clone());
            let inputs =
                if let Intent::Movements(it) = &received.transaction().body.intent { &it.inputs[..] } else { &[] };
            let created_at = |it: &ledger::Input| {
                self.ledger.state.unspent_outputs[&it.origin.output_id(&it.contract)].place.sequence
            };
            let record = OutcomeRecord { sequence, transaction: received.id(), stamp: sequence, log_time, outcome };
            TransactionClaims {
                record,
                transaction: received.clone(),
                response_stamp: None,
                input_creation_log_positions: inputs.iter().map(created_at).collect(),
                ledger_selected_inputs: Vec::new(),
            }
        };
        let head =
            Head { batch: frontier.batch + 1, epoch: frontier.epoch, log_time, ..*self.ledger.commitments.head() };
        let batch_claims = BatchClaims {
            head,
            transactions: transactions.iter().map(line).collect(),
            atomic_groups: Vec::new(),
            configuration_change: None,
        };
        forger::build_forged_chunks(&batch_claims, &self.replay, self.chunk_size)
    }

    /// Checks `chunks` with the replay and with the solver separately, and returns both verdicts in that order. The
    /// solver's verdict does not rely on stateless validation.
    pub(super) fn verdicts(&self, chunks: &[Chunk]) -> [Verdict; 2] {
        let mut replay = self.replay.clone();
        let by_replay = chunks.iter().find_map(|chunk| replay.accept(chunk).err()).map(Verdict::from);
        [
            by_replay.unwrap_or(Verdict::Proved),
            with_prover(|prover| prover.solve_batch(&Vec::from_iter(chunks), true).verdict),
        ]
    }

    pub(super) fn policy_id(&self, owner: usize) -> Option<PolicyId> {
        self.policies.states_by_party.get(&party(owner)).map(|state| state.id)
    }

    /// Returns a unique transaction body that has no inputs, and therefore commits whenever `signers` authorise it.
    pub(super) fn body(&self, mut signers: Vec<Party>) -> Body {
        signers.sort_unstable();
        let grant =
            Grant { asset: AssetType { issuer: signers[0], symbol: "USD".parse().unwrap() }, owner: signers[0] };
        Body {
            cluster: identity().cluster,
            group: 0,
            valid_until: self.now.plus_millis(60_000),
            nonce: self.nonce.replace(self.nonce.get() + 1),
            seen_head: None,
            signers,
            notes: Vec::new(),
            intent: Intent::Movements(Movements { outputs: vec![Contract::Grant(grant)], ..Movements::default() }),
            atomic: None,
        }
    }

    pub(super) fn spend(&self, owner: usize, id: Option<PolicyId>, keys: &[usize]) -> ReceivedTransaction {
        let body = self.body(vec![party(owner)]);
        let authorization = authorization(&body, party(owner), id, keys);
        ReceivedTransaction::encode_authorized(body, vec![authorization]).0
    }

    pub(super) fn policy_change(&self, owner: usize, action: PolicyAction, keys: &[usize]) -> ReceivedTransaction {
        self.transaction_for_change(signed_change(party(owner), self.policy_id(owner), action, keys))
    }

    pub(super) fn transaction_for_change(&self, signed: SignedPolicyChange) -> ReceivedTransaction {
        let nonce = self.nonce.replace(self.nonce.get() + 1);
        ReceivedTransaction::encode_policy_change(signed, 0, self.now.plus_millis(60_000), nonce).0
    }
}

pub(super) fn restore(snapshot: &Snapshot) -> Result<Replay, checker::state::SnapshotFault> {
    Replay::from_snapshot(identity().cluster, identity().group, snapshot, 1)
}

pub(super) fn is_refuted_with(verdict: &Verdict, expected_text: &str) -> bool {
    matches!(verdict, Verdict::Refuted(found) if found.words.contains(expected_text))
}
