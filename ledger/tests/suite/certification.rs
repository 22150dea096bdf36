//! Tests that bundles need valid certificates, and that a wrong certificate can do only limited harm.

use ledger::apply::{AdmittedBundle, BatchContext, MemberResult, apply};
use ledger::bundle::{BundleBuilder, BundleLayout};
use ledger::certificate::{Attested, Certificate, CertificateFault, ValidatorSet, VerdictBitmap};
use ledger::entry::{CertifiedBundle, Configuration, ConfigurationChange};
use ledger::history::KeptHistory;
use ledger::identifier::BundleDigest;
use ledger::parallel::Serial;
use ledger::protocol::Protocol;
use ledger::{
    AtomicGroupId, Body, Contract, Input, Intent, Limits, LogTime, Movements, Origin, Party, Position, Quantity,
    RecordedOutcome, Rejection, Sequence, SupplyChange, Transaction, TransactionId, Unlock,
};

use crate::support::{InMemoryLedgerState, TestLedger, TestSubmission, asset, identity, key, party};

fn transaction(movements: Movements, signer: &str) -> Transaction {
    let body = Body {
        cluster: identity().cluster,
        group: 0,
        valid_until: LogTime::from_unix_millis(10_000),
        nonce: 0,
        notes: Vec::new(),
        atomic: None,
        seen_head: None,
        signers: vec![party(signer)],
        intent: Intent::Movements(movements),
    };
    let signatures = vec![key(signer).sign_transaction(&body)];
    Transaction { body, signatures }
}

fn alice_position(quantity: i128) -> Contract {
    Contract::Position(Position { asset: asset("USD"), owner: party("alice"), quantity: Quantity::new(quantity) })
}

fn issuance(quantity: i128) -> Transaction {
    let change = SupplyChange { asset: asset("USD"), quantity: Quantity::new(quantity) };
    transaction(
        Movements { outputs: vec![alice_position(quantity)], supply: vec![change], ..Movements::default() },
        "bank",
    )
}

fn issuance_valid_until(valid_until: LogTime) -> Transaction {
    let body = Body { valid_until, ..issuance(1).body };
    let signatures = vec![key("bank").sign_transaction(&body)];
    Transaction { body, signatures }
}

fn atomic_group(members: &[Transaction]) -> Vec<Transaction> {
    let ids: Vec<TransactionId> = members.iter().map(Transaction::id).collect();
    let atomic = Some(AtomicGroupId::of(&ids));
    let with_group_id =
        |member: &Transaction| Transaction { body: Body { atomic, ..member.body.clone() }, ..member.clone() };
    members.iter().map(with_group_id).collect()
}

#[test]
fn a_duplicate_input_is_rejected_despite_a_wrong_certificate() {
    let mut ledger = TestLedger::new();
    let issued = issuance(10);
    ledger.apply_batch(LogTime::ZERO, &[TestSubmission::new(vec![issued.clone()])]);
    let input = Input {
        origin: Origin { transaction: issued.id(), index: 0 },
        contract: alice_position(10),
        unlock: Unlock::Owner,
    };
    let doubled = Movements { inputs: vec![input, input], outputs: vec![alice_position(20)], ..Movements::default() };
    let double_spend = transaction(doubled, "alice");
    let honest = Movements { inputs: vec![input], outputs: vec![alice_position(10)], ..Movements::default() };
    let submissions = [double_spend.clone(), transaction(honest, "alice")].map(|one| TestSubmission::new(vec![one]));
    let effects = ledger.apply_with_verdicts(&Serial, LogTime::ZERO, &submissions, &[true, true]);
    let output = input.output_id();
    let spent = Rejection::InputSpent { input: 1, output, winner: double_spend.id() };
    assert_eq!(effects.records[0].outcome, RecordedOutcome::Rejected(spent));
    assert!(effects.records[1].outcome.is_committed(), "what a rejected transaction named stays unspent");
}

#[test]
fn a_partly_certified_group_is_not_sequenced() {
    let mut ledger = TestLedger::new();
    let submission = TestSubmission::new(atomic_group(&[issuance(1), issuance(2)]));
    for verdicts in [[true, false], [false, true]] {
        let effects = ledger.apply_with_verdicts(&Serial, LogTime::ZERO, std::slice::from_ref(&submission), &verdicts);
        assert_eq!(effects.results, [MemberResult::Rejected, MemberResult::Rejected]);
        assert_eq!(effects.records, []);
    }
}

#[test]
fn a_group_member_certified_on_its_own_is_not_sequenced() {
    let mut ledger = TestLedger::new();
    let members = atomic_group(&[issuance(1), issuance(2)]);
    let effects =
        ledger.apply_with_verdicts(&Serial, LogTime::ZERO, &[TestSubmission::new(members[..1].to_vec())], &[true]);
    assert_eq!(effects.results, [MemberResult::Rejected]);
}

#[test]
fn duplicate_submissions_in_a_bundle_are_sequenced_once() {
    let mut ledger = TestLedger::new();
    let group = TestSubmission::new(atomic_group(&[issuance(1), issuance(3)]));
    let single = TestSubmission::new(vec![issuance(2)]);
    let submissions = [group.clone(), single.clone(), group, single];
    let effects = ledger.apply_with_verdicts(&Serial, LogTime::ZERO, &submissions, &[true; 6]);
    let expected = [0, 1, 2, 0, 1, 2].map(MemberResult::Sequenced);
    assert_eq!(effects.results, expected);
    assert!(effects.records.iter().all(|record| record.outcome.is_committed()));
}

#[test]
fn a_group_that_contains_a_transaction_twice_is_not_sequenced() {
    let mut ledger = TestLedger::new();
    let twice = TestSubmission::new(atomic_group(&[issuance(1), issuance(1)]));
    let effects = ledger.apply_with_verdicts(&Serial, LogTime::ZERO, &[twice], &[true; 2]);
    assert_eq!(effects.results, [MemberResult::Rejected, MemberResult::Rejected]);
}

#[test]
fn an_already_sequenced_member_keeps_its_outcome_and_fails_its_group() {
    let rejected_for_member = |member| RecordedOutcome::Rejected(Rejection::GroupMemberSequenced { member });
    let single = TestSubmission::new(vec![issuance(2)]);
    let group = TestSubmission::new(atomic_group(&[issuance(1), issuance(2), issuance(3)]));
    let overlapping = TestSubmission::new(atomic_group(&[issuance(3), issuance(4)]));
    let submissions = [single, group.clone(), overlapping];

    let mut one_batch = TestLedger::new();
    let effects = one_batch.apply_with_verdicts(&Serial, LogTime::ZERO, &submissions, &[true; 6]);
    let results = TestLedger::responses(&effects);
    let outcomes: Vec<RecordedOutcome> = results.into_iter().flatten().map(|(_, outcome)| outcome).collect();
    let committed = RecordedOutcome::Committed { chosen: Vec::new() };
    let expected = [
        committed.clone(),
        rejected_for_member(1),
        committed,
        rejected_for_member(1),
        rejected_for_member(1),
        rejected_for_member(0),
    ];
    assert_eq!(outcomes, expected);

    let mut separate_batches = TestLedger::new();
    let mut found = Vec::new();
    for submission in &submissions {
        let passed = vec![true; submission.members.len()];
        let effects =
            separate_batches.apply_with_verdicts(&Serial, LogTime::ZERO, std::slice::from_ref(submission), &passed);
        found.extend(TestLedger::responses(&effects).into_iter().flatten().map(|(_, outcome)| outcome));
    }
    assert_eq!(found, expected, "in one batch as in three");
    assert_eq!(separate_batches.commitments.head().unspent, one_batch.commitments.head().unspent);
}

#[test]
fn a_certified_transaction_that_does_not_decode_is_rejected() {
    let mut builder = BundleBuilder::new();
    builder.push(Sequence::default(), &[vec![1_u8, 2, 3]]);
    let certified = certified_bundle(builder.finish(), &[true]);
    let validators = validators(1, &["v1"]);
    let admitted = AdmittedBundle::admit(&certified, &validators, &Limits::V1).unwrap();
    let history = &KeptHistory::default();
    let context = BatchContext {
        next: Sequence::default(),
        log_time: LogTime::ZERO,
        limits: &Limits::V1,
        validity_ms_max: Limits::V1.validity_ms_max,
        history,
        protocol: Protocol::NEWEST,
    };
    let effects = apply(&InMemoryLedgerState::default(), &Serial, &context, &admitted).unwrap();
    assert_eq!(effects.results, [MemberResult::Rejected]);
}

fn certified_bundle(bundle: Vec<u8>, verdicts: &[bool]) -> CertifiedBundle {
    let bundle_digest = BundleLayout::read(&bundle, &Limits::V1).unwrap().digest();
    CertifiedBundle { bundle, certificates: vec![certificate("v1", bundle_digest, verdicts, 5)] }
}

fn certificate(validator: &str, bundle: BundleDigest, verdicts: &[bool], epoch: u64) -> Certificate {
    Attested { bundle, verdicts: VerdictBitmap::of(verdicts), epoch }.certify(&key(validator))
}

fn validators(required: u16, names: &[&str]) -> ValidatorSet {
    ValidatorSet { epoch: 5, required, keys: names.iter().map(|name| party(name)).collect() }
}

#[test]
fn certificates_must_match_the_bundle_epoch_validator_set_and_quorum() {
    let (bundle, other) = (BundleDigest::of(b"one"), BundleDigest::of(b"two"));
    let set = validators(2, &["v1", "v2", "v3"]);
    let signed_by = |validator: &str| certificate(validator, bundle, &[true, false], 5);
    let admit = |certificates: &[Certificate]| set.admit(&bundle, 2, certificates).map(|verdicts| verdicts.passed(0));

    assert_eq!(admit(&[signed_by("v1"), signed_by("v3")]), Ok(Some(true)));
    assert_eq!(admit(&[]), Err(CertificateFault::TooFew { found: 0, required: 2 }));
    assert_eq!(admit(&[signed_by("v1"), signed_by("v1")]), Err(CertificateFault::TooFew { found: 1, required: 2 }));
    assert_eq!(admit(&[signed_by("v1"), signed_by("v9")]), Err(CertificateFault::NotAValidator(party("v9"))));
    let for_other_bundle = certificate("v2", other, &[true, false], 5);
    assert_eq!(admit(&[signed_by("v1"), for_other_bundle]), Err(CertificateFault::OtherBundle));
    let longer = certificate("v2", bundle, &[true, false, true], 5);
    assert_eq!(admit(&[signed_by("v1"), longer]), Err(CertificateFault::OtherBundle));
    let old = certificate("v2", bundle, &[true, false], 4);
    assert_eq!(admit(&[signed_by("v1"), old]), Err(CertificateFault::OtherEpoch { found: 4, current: 5 }));
    let contrary = certificate("v2", bundle, &[false, true], 5);
    assert_eq!(admit(&[signed_by("v1"), contrary]), Err(CertificateFault::Disagreement));
    let mut forged = signed_by("v2");
    forged.attested.verdicts = VerdictBitmap::of(&[true, true]);
    assert_eq!(admit(&[forged, signed_by("v1")]), Err(CertificateFault::FalseSignature(party("v2"))));
    let renamed = Certificate { validator: party("v2"), ..signed_by("v1") };
    assert_eq!(admit(&[signed_by("v1"), renamed]), Err(CertificateFault::FalseSignature(party("v2"))));
    assert!(validators(0, &["v1"]).admit(&bundle, 2, &[]).is_err(), "no certificate is never enough");
}

#[test]
fn an_already_verified_certificate_skips_only_the_signature_check() {
    let bundle = ledger::bundle::BundleBuilder::new().finish();
    let right = certificate("v1", BundleDigest::of(&bundle), &[], 5);
    let forged = Certificate { validator: party("v2"), ..right.clone() };
    let admit = |set: &ValidatorSet, ordered: &Certificate, verified: &Certificate| {
        let certified = ledger::entry::CertifiedBundle { bundle: bundle.clone(), certificates: vec![ordered.clone()] };
        AdmittedBundle::admit_knowing(&certified, set, &Limits::V1, std::slice::from_ref(verified)).err()
    };
    let set = validators(1, &["v1", "v2"]);
    assert_eq!(admit(&set, &forged, &forged), None);
    assert_eq!(admit(&set, &forged, &right), Some(CertificateFault::FalseSignature(party("v2")).into()));
    let without = validators(1, &["v2"]);
    assert_eq!(admit(&without, &right, &right), Some(CertificateFault::NotAValidator(party("v1")).into()));
    let later = ValidatorSet { epoch: 6, ..set };
    assert_eq!(admit(&later, &right, &right), Some(CertificateFault::OtherEpoch { found: 5, current: 6 }.into()));
}

#[test]
fn a_transaction_that_may_have_been_pruned_is_not_sequenced_again() {
    let mut ledger = TestLedger::new();
    let hour = 3_600_000;
    let at = |hours: u64| LogTime::from_unix_millis(hours * hour);
    for hours in 0..=60 {
        let batch = (hours + 2, Sequence::new(5), at(hours));
        ledger.history.advance(batch, at(hours + 24), Some(30 * hour));
    }
    // Expect every pruned transaction to expire by about hour 54: the retained history begins at about hour 30, and
    // transactions are valid for at most a day.
    let pruned_until = ledger.history.beginning().expired_by;
    assert!(at(50) < pruned_until && pruned_until <= at(60), "{pruned_until}");
    let until = |valid_until: LogTime| TestSubmission::new(vec![issuance_valid_until(valid_until)]);
    let [pruned, expired, valid] = [pruned_until, pruned_until.plus_millis(1), at(60).plus_millis(1)].map(until);
    let effects = ledger.apply_batch(at(60), &[pruned.clone(), expired, valid]);
    let kinds = [MemberResult::Forgotten, MemberResult::Sequenced(0), MemberResult::Sequenced(1)];
    assert_eq!(effects.results, kinds);
    assert_eq!(effects.records[0].outcome, RecordedOutcome::Rejected(Rejection::Expired { log_time: at(60) }));
    assert!(effects.records[1].outcome.is_committed());
    // If any member of a group may have been pruned, no member is sequenced.
    let [first] = <[Transaction; 1]>::try_from(pruned.members).unwrap();
    let group = TestSubmission::new(atomic_group(&[first, issuance_valid_until(at(61))]));
    let effects = ledger.apply_with_verdicts(&Serial, at(60), &[group], &[true, true]);
    assert_eq!(effects.results, [MemberResult::Forgotten, MemberResult::Forgotten]);
}

/// Applies 1,000 changes to the validator set. Returns the indices of the changes after which a certificate from an
/// earlier epoch is still accepted.
fn changes_accepting_stale_certificates() -> Vec<usize> {
    let bundle = BundleDigest::of(b"one");
    let mut configuration = Configuration::genesis();
    let all: Vec<Party> = (0..4).map(|number| party(&format!("v{number}"))).collect();
    let mut survived = Vec::new();
    let mut earlier: Vec<Certificate> = Vec::new();
    for number in 0..1_000_usize {
        let changed_keys = vec![all[number / 2 % all.len()]];
        let change = match number % 2 {
            0 => ConfigurationChange::AddValidators(changed_keys),
            _ => ConfigurationChange::RemoveValidators(changed_keys),
        };
        let Some(next) = configuration.after(&change) else { continue };
        configuration = next;
        let set = &configuration.validators;
        let admits = |certificate: &Certificate| set.admit(&bundle, 1, std::slice::from_ref(certificate)).is_ok();
        if earlier.iter().any(admits) {
            survived.push(number);
        }
        let names = (0..4).map(|number| format!("v{number}")).filter(|name| set.keys.contains(&party(name)));
        let new_certificates: Vec<Certificate> =
            names.map(|name| certificate(&name, bundle, &[true], set.epoch)).collect();
        assert!(new_certificates.iter().all(admits), "what the validators in force certify is admitted");
        earlier.extend(new_certificates);
        let recent = earlier.len().saturating_sub(8);
        earlier.drain(..recent);
    }
    survived
}

#[test]
fn no_certificate_survives_a_change_of_the_validators() {
    assert_eq!(changes_accepting_stale_certificates(), Vec::<usize>::new());
}

/// Checks that the validator change test detects the injected bug `OldEpochAccepted`.
#[cfg(feature = "injected-bugs")]
#[test]
fn injected_bugs_are_detected() {
    let bug = injected_bugs::InjectedBug::OldEpochAccepted;
    injected_bugs::inject(Some(bug));
    let survived = changes_accepting_stale_certificates();
    injected_bugs::inject(None);
    let first = survived.first().expect("it is found: only the validators in force admit");
    let by = "authority (only the validators in force admit)";
    println!(
        "| `{bug}` | {} | `ledger/tests/suite/certification.rs` | {by} | case {} |",
        bug.sentence(),
        first + 1
    );
    assert_eq!(changes_accepting_stale_certificates(), Vec::<usize>::new(), "without it nothing is found");
}
