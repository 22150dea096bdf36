//! An in-memory ledger for tests. It runs the production code from end to end (validation, bundling, certification,
//! admission, application and commitments), and stores the state in plain maps.

use std::collections::BTreeMap;

use ledger::apply::{
    AdmittedBundle, BatchContext, BatchEffects, DecodedBundle, MemberResult, PolicyTable, apply,
    apply_bundle_with_policies,
};
use ledger::batch::BatchRecord;
use ledger::bundle::{BundleBuilder, BundleLayout};
use ledger::certificate::{Attested, ValidatorSet, VerdictBitmap};
use ledger::check::{LedgerIdentity, check_submissions};
use ledger::commitments::Commitments;
use ledger::entry::CertifiedBundle;
use ledger::history::KeptHistory;
use ledger::identifier::canonical_bytes;
use ledger::parallel::{Parallel, Serial};
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use ledger::transaction::ReceivedTransaction;
use ledger::view::{LedgerView, LiveOutput, Place, ViewFault};
use ledger::{
    AssetType, ClusterId, Contract, Hash, Limits, LogTime, Origin, OutputId, Party, RecordedOutcome, Rejection,
    Sequence, TermsId, Transaction, TransactionId,
};
use rayon::prelude::*;

/// Derives a deterministic signing key from `name`.
pub fn key(name: &str) -> SigningKey {
    SigningKey::from_seed(*hash_name(name).as_bytes())
}

fn hash_name(name: &str) -> Hash {
    ledger::merkle::leaf_hash(name.as_bytes())
}

pub fn party(name: &str) -> Party {
    key(name).party()
}

/// Returns the name of a test asset's issuer: `mint` for `GOLD`, and `bank` for all other assets.
pub fn issuer_of(symbol: &str) -> &'static str {
    if symbol == "GOLD" { "mint" } else { "bank" }
}

pub fn asset(symbol: &str) -> AssetType {
    AssetType { issuer: party(issuer_of(symbol)), symbol: symbol.parse().unwrap() }
}

pub fn identity() -> LedgerIdentity {
    LedgerIdentity { cluster: ClusterId::of_name("test"), group: 0 }
}

/// An executor that runs jobs on several threads and starts them in a shuffled order.
pub struct ShuffledExecutor;

impl Parallel for ShuffledExecutor {
    fn for_each(&self, count: usize, job: &(dyn Fn(usize) + Sync)) {
        let mut order: Vec<usize> = (0..count).collect();
        order.sort_by_key(|position| hash_name(&position.to_string()));
        order.into_par_iter().for_each(job);
    }
}

/// A submission to the test ledger: one transaction or one atomic group.
#[derive(Debug, Clone)]
pub struct TestSubmission {
    pub stamp: Sequence,
    pub members: Vec<Transaction>,
}

impl TestSubmission {
    pub fn new(members: Vec<Transaction>) -> Self {
        Self { stamp: Sequence::default(), members }
    }
}

/// The ledger state, stored in plain maps. It changes only when the effects of a batch are applied.
#[derive(Debug, Clone, Default)]
pub struct InMemoryLedgerState {
    pub unspent_outputs: BTreeMap<OutputId, LiveOutput>,
    pub spender_by_output: BTreeMap<OutputId, TransactionId>,
    pub outcomes: BTreeMap<TransactionId, (Sequence, RecordedOutcome)>,
    pub settled_terms: BTreeMap<TermsId, TransactionId>,
    pub log_roots: BTreeMap<Sequence, Hash>,
}

impl LedgerView for InMemoryLedgerState {
    fn live(&self, id: &OutputId) -> Result<Option<Place>, ViewFault> {
        Ok(self.unspent_outputs.get(id).map(|output| output.place))
    }

    fn spender(&self, id: &OutputId, _: &Origin) -> Result<Option<TransactionId>, ViewFault> {
        Ok(self.spender_by_output.get(id).copied())
    }

    fn outcome(&self, id: &TransactionId) -> Result<Option<(Sequence, RecordedOutcome)>, ViewFault> {
        Ok(self.outcomes.get(id).cloned())
    }

    fn first_settled(&self, terms: &[(TermsId, Sequence)]) -> Result<Option<(TermsId, TransactionId)>, ViewFault> {
        Ok(terms.iter().filter_map(|(terms, _)| Some((*terms, *self.settled_terms.get(terms)?))).min())
    }

    fn log_root_at(&self, size: Sequence) -> Result<Option<Hash>, ViewFault> {
        Ok(self.log_roots.get(&size).copied())
    }

    fn positions(&self, owner: &Party, asset: &AssetType, limit: usize) -> Result<Vec<LiveOutput>, ViewFault> {
        let is_match = |output: &&LiveOutput| match output.contract {
            Contract::Position(position) => {
                position.owner == *owner && position.asset == *asset && position.quantity.is_positive()
            }
            Contract::Grant(_) | Contract::Allocation(_) => false,
        };
        Ok(self.unspent_outputs.values().filter(is_match).take(limit).copied().collect())
    }

    fn grant_count(&self, flag: &ledger::controls::Flag) -> Result<i128, ViewFault> {
        Ok(self.unspent_outputs.values().map(|output| i128::from(output.contract == flag.grant())).sum())
    }
}

/// An in-memory test ledger with one validator.
pub struct TestLedger {
    pub state: InMemoryLedgerState,
    pub commitments: Commitments,
    validators: ValidatorSet,
    pub history: KeptHistory,
    pub protocol: Protocol,
}

impl TestLedger {
    pub fn new() -> Self {
        let commitments = Commitments::genesis(identity().cluster, identity().group);
        let mut state = InMemoryLedgerState::default();
        state.log_roots.insert(Sequence::default(), commitments.head().log_root);
        let keys = [party("validator")].into();
        let validators = ValidatorSet { epoch: 7, required: 1, keys };
        Self { state, commitments, validators, history: KeptHistory::default(), protocol: Protocol::NEWEST }
    }

    pub fn next_sequence(&self) -> Sequence {
        self.commitments.head().size
    }

    /// Validates `submissions`, certifies them as one bundle, and applies the bundle as the next batch.
    pub fn apply_batch(&mut self, log_time: LogTime, submissions: &[TestSubmission]) -> BatchEffects {
        let verdicts: Vec<bool> = stateless_verdicts(submissions).iter().flatten().map(Result::is_ok).collect();
        self.apply_with_verdicts(&Serial, log_time, submissions, &verdicts)
    }

    /// Applies a batch with the given `verdicts`, without running stateless validation.
    pub fn apply_with_verdicts(
        &mut self,
        threads: &dyn Parallel,
        log_time: LogTime,
        submissions: &[TestSubmission],
        verdicts: &[bool],
    ) -> BatchEffects {
        let certified = self.certify(submissions.iter().map(|it| (it.stamp, &it.members)), verdicts);
        let admitted = AdmittedBundle::admit(&certified, &self.validators, &Limits::V1).unwrap();
        let effects = apply(&self.state, threads, &self.context(log_time), &admitted).unwrap();
        self.apply_effects(&effects, log_time);
        effects
    }

    /// Validates and applies a batch on a ledger that has the signing policies in `policies`. Accepts both the original
    /// transaction format and the format for signing policies.
    pub fn apply_batch_with_policies(
        &mut self,
        policies: &mut PolicyTable,
        log_time: LogTime,
        submissions: &[Vec<ReceivedTransaction>],
    ) -> BatchRecord {
        let members: Vec<_> = submissions.iter().map(Vec::as_slice).collect();
        let verdicts: Vec<bool> =
            check_submissions(&members, &identity(), &Limits::V1).iter().flatten().map(Result::is_ok).collect();
        let certified = self.certify(submissions.iter().map(|members| (self.next_sequence(), members)), &verdicts);
        let admitted = AdmittedBundle::admit(&certified, &self.validators, &Limits::V1).unwrap();
        let decoded = DecodedBundle::decode(&admitted, &Serial, self.protocol);
        let (effects, changes) =
            apply_bundle_with_policies(&self.state, policies, &Serial, &self.context(log_time), &decoded).unwrap();
        let in_parallel =
            apply_bundle_with_policies(&self.state, policies, &ShuffledExecutor, &self.context(log_time), &decoded);
        assert_eq!(in_parallel.unwrap().0, effects, "the number of threads changes no outcome");
        policies.apply_batch(log_time, &changes.records);
        self.apply_effects(&effects, log_time);
        BatchRecord::of_bundle(*self.commitments.head(), certified.bundle.clone(), effects).0
    }

    fn context(&self, log_time: LogTime) -> BatchContext<'_> {
        BatchContext {
            next: self.next_sequence(),
            log_time,
            limits: &Limits::V1,
            validity_ms_max: Limits::V1.validity_ms_max,
            history: &self.history,
            protocol: self.protocol,
        }
    }

    fn certify<'a, T: borsh::BorshSerialize + 'a>(
        &self,
        submissions: impl Iterator<Item = (Sequence, &'a Vec<T>)>,
        verdicts: &[bool],
    ) -> CertifiedBundle {
        let mut builder = BundleBuilder::new();
        for (stamp, members) in submissions {
            let members: Vec<Vec<u8>> = members.iter().map(canonical_bytes).collect();
            assert!(builder.fits(&members, &Limits::V1));
            builder.push(stamp, &members);
        }
        let bundle = builder.finish();
        let digest = BundleLayout::read(&bundle, &Limits::V1).unwrap().digest();
        let attested = Attested { bundle: digest, verdicts: VerdictBitmap::of(verdicts), epoch: self.validators.epoch };
        CertifiedBundle { bundle, certificates: vec![attested.certify(&key("validator"))] }
    }

    fn apply_effects(&mut self, effects: &BatchEffects, log_time: LogTime) {
        let _tiles = self.commitments.advance(effects, log_time, self.validators.epoch);
        let spender = |position: Sequence| {
            effects.records.iter().find(|record| record.sequence == position).map(|record| record.transaction).unwrap()
        };
        for consumed in &effects.consumed {
            let id = consumed.output.id;
            let was_unspent = self.state.unspent_outputs.remove(&id).is_some();
            assert_ne!(
                was_unspent, consumed.born_in_batch,
                "the state holds exactly the inputs that earlier batches created"
            );
            let before = self.state.spender_by_output.insert(id, spender(consumed.spender));
            assert_eq!(before, None, "no output is consumed twice");
        }
        for created in &effects.created {
            let before = self.state.unspent_outputs.insert(created.id, *created);
            assert_eq!(before, None, "no output is created twice");
            assert!(!self.state.spender_by_output.contains_key(&created.id), "a new output is not already spent");
        }
        for record in &effects.records {
            let before = self.state.outcomes.insert(record.transaction, (record.sequence, record.outcome.clone()));
            assert_eq!(before, None, "a transaction has one outcome");
        }
        for (terms, position) in &effects.settled {
            assert_eq!(self.state.settled_terms.insert(*terms, spender(*position)), None, "terms settle once");
        }
        self.state.log_roots.insert(self.next_sequence(), self.commitments.head().log_root);
    }

    /// Returns the gateway's response for each transaction of a batch, or `None` for a transaction that was refused
    /// before sequencing.
    pub fn responses(effects: &BatchEffects) -> Vec<Option<(Sequence, RecordedOutcome)>> {
        let response = |result: &MemberResult| match result {
            MemberResult::Rejected | MemberResult::ValidityTooLong { .. } | MemberResult::Forgotten => None,
            MemberResult::Duplicate { sequence, outcome } => Some((*sequence, outcome.clone())),
            MemberResult::Sequenced(index) => {
                effects.records.get(*index).map(|record| (record.sequence, record.outcome.clone()))
            }
        };
        effects.results.iter().map(response).collect()
    }
}

/// Returns the results of stateless validation for each submission.
pub fn stateless_verdicts(submissions: &[TestSubmission]) -> Vec<Vec<Result<(), Rejection>>> {
    let received: Vec<Vec<ReceivedTransaction>> = submissions
        .iter()
        .map(|submission| submission.members.iter().cloned().map(ReceivedTransaction::from).collect())
        .collect();
    let members: Vec<&[ReceivedTransaction]> = received.iter().map(Vec::as_slice).collect();
    let verdicts = check_submissions(&members, &identity(), &Limits::V1);
    verdicts.into_iter().map(|members| members.into_iter().map(|verdict| verdict.map(|_| ())).collect()).collect()
}
