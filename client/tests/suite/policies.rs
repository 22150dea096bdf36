//! Tests of signing policies: key rotation, quorums and key recovery.

mod accounts;

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use client::testkit::Mishap;
use client::{
    Account, ChangeOutcome, Client, Consistency, KeySigner, LedgerMismatch, PolicySigner, PolicyStatus, Prepared,
    Problem, ProblemKind, Signer, sign_policy_change,
};
use futures::future::BoxFuture;
use ledger::policy::{ChangeRefusal, P256Key, Policy, PublicKey, Quorum, SignedPolicyChange};
use ledger::{ClusterId, Party, Sequence, Signature};

use crate::support::{ClientFixture, describe_outcome, key, quantity, symbol};

const HOUR: Duration = Duration::from_secs(3_600);

fn public_key(seed: u8) -> PublicKey {
    key(seed).public_key()
}

fn key_signers(seeds: &[u8]) -> Vec<Arc<dyn KeySigner>> {
    seeds.iter().map(|seed| -> Arc<dyn KeySigner> { Arc::new(key(*seed)) }).collect()
}

/// Returns a signer that holds the keys with these `seeds`, for the party whose founding key has the seed `founder`.
pub(crate) fn policy_signer(client: &Client, founder: u8, seeds: &[u8]) -> Arc<dyn Signer> {
    Arc::new(PolicySigner::new(client, key(founder).party(), key_signers(seeds)))
}

async fn policy_status(client: &Client, founder: u8) -> PolicyStatus {
    client.policy(&key(founder).party(), Consistency::Linearizable).await.unwrap()
}

async fn sign_change(change: Result<SignedPolicyChange, ChangeRefusal>, seeds: &[u8]) -> SignedPolicyChange {
    let mut change = change.unwrap();
    for key in key_signers(seeds) {
        sign_policy_change(&mut change, &*key).await.unwrap();
    }
    change
}

async fn apply_change(client: &Client, change: &SignedPolicyChange) -> PolicyStatus {
    let outcome = client.change_policy(change).await;
    let ChangeOutcome::Applied(status) = outcome else { panic!("{outcome:?}") };
    status
}

async fn set_policy(client: &Client, founder: u8, policy: Policy, seeds: &[u8]) -> PolicyStatus {
    apply_change(client, &sign_change(policy_status(client, founder).await.set(policy), seeds).await).await
}

pub(crate) async fn rotate_key(client: &Client, founder: u8, old: u8, new: u8) -> PolicyStatus {
    set_policy(client, founder, Policy::single(public_key(new)), &[old, new]).await
}

/// Prepares a transaction in which the bank issues one unit to Alice.
async fn prepare_issuance(fixture: &ClientFixture, cosigner: Option<Party>) -> Prepared {
    let mut transaction = fixture.client.begin().await.unwrap();
    cosigner.into_iter().for_each(|party| _ = transaction.signer(party));
    transaction.issue(fixture.asset("USD"), fixture.alice.party(), quantity(1)).prepare().unwrap()
}

pub(crate) fn sign_under_policy(prepared: Prepared, status: &PolicyStatus, seeds: &[u8]) -> Prepared {
    let (party, id) = (status.party, status.id().unwrap());
    seeds.iter().fold(prepared, |prepared, &seed| {
        let signature = key(seed).signing_key().sign(&prepared.policy_message(&party, &id));
        prepared.add_policy_signature(party, id, public_key(seed), signature).unwrap()
    })
}

#[tokio::test(start_paused = true)]
async fn a_rotated_issuer_keeps_its_assets_and_references() {
    let fixture = ClientFixture::funded().await;
    let (client, party, usd) = (&fixture.client, fixture.bank.party(), symbol("USD"));
    let bank = Account::open_for(client, policy_signer(client, 1, &[1, 11, 12])).await.unwrap();
    let referenced = |text: &str| bank.with_reference(text.parse().unwrap());
    assert_eq!(describe_outcome(&referenced("I-1").issue(usd, party, quantity(9)).await.unwrap()), "committed");

    rotate_key(&fixture.ledger.client(), 1, 1, 11).await;
    assert_eq!(describe_outcome(&referenced("R-1").redeem(usd, quantity(2)).await.unwrap()), "committed", "a group");
    rotate_key(&fixture.ledger.client(), 1, 11, 12).await;
    assert_eq!(describe_outcome(&bank.issue(usd, party, quantity(1)).await.unwrap()), "committed");
    assert_eq!(describe_outcome(&referenced("I-1").issue(usd, party, quantity(9)).await.unwrap()), "NoteRepeated");
    assert_eq!(fixture.free_balance(&bank, "USD"), 8);

    rotate_key(&fixture.ledger.client(), 1, 12, 13).await;
    let size = fixture.ledger.size();
    let refused = describe_outcome(&bank.issue(usd, party, quantity(1)).await.unwrap());
    assert!(refused.starts_with("refused: 320") && refused.contains("current keys"), "{refused}");
    assert_eq!(describe_outcome(&fixture.bank.issue(usd, party, quantity(1)).await.unwrap()), "SignatureInvalid");
    assert_eq!(fixture.ledger.size(), size);
}

#[tokio::test(start_paused = true)]
async fn a_grant_survives_the_rotation_of_its_issuer_and_its_holder() {
    let fixture = ClientFixture::new().await;
    let (client, usd, alice) = (&fixture.client, fixture.asset("USD"), fixture.alice.party());
    let commit = async |prepared: Prepared, signer: Arc<dyn Signer>| {
        let signed = client.sign_with(&*signer, prepared).await.unwrap().finish().unwrap();
        assert_eq!(describe_outcome(&client.submit(&signed).await), "committed");
    };
    let granting = client.begin().await.unwrap().grant(usd, alice).prepare().unwrap();
    let grant = granting.outputs()[0];
    commit(granting, policy_signer(client, 1, &[1])).await;
    rotate_key(client, 1, 1, 11).await;
    rotate_key(client, 2, 2, 12).await;

    let mut borrowing = client.begin().await.unwrap();
    borrowing.under_grant(&grant).transfer(alice, fixture.bob.party(), usd, quantity(5));
    commit(borrowing.prepare().unwrap(), policy_signer(client, 2, &[12])).await;
    commit(client.begin().await.unwrap().revoke(&grant).prepare().unwrap(), policy_signer(client, 1, &[11])).await;
}

#[tokio::test(start_paused = true)]
async fn without_a_policy_a_policy_signer_signs_like_the_founding_key() {
    let fixture = ClientFixture::new().await;
    let prepared = prepare_issuance(&fixture, None).await;
    let through_policy = policy_signer(&fixture.client, 1, &[11, 1]).add_signature(prepared.clone()).await.unwrap();
    assert_eq!(through_policy.finish(), prepared.sign(&key(1)).unwrap().finish());
}

#[tokio::test(start_paused = true)]
async fn a_transaction_commits_once_with_any_quorum_despite_earlier_attempts_without_a_quorum() {
    let fixture = ClientFixture::new().await;
    let (client, quorum) = (&fixture.client, Quorum::new(2, [11, 12, 13].map(public_key)));
    let status = set_policy(client, 1, Policy::new(quorum.clone(), quorum), &[1, 11, 12, 13]).await;
    let first_signer = (20..).map(key).find(|key| key.party() < status.party).unwrap();
    let prepared = prepare_issuance(&fixture, Some(first_signer.party())).await.sign(&first_signer).unwrap();
    let submit = async |seeds: &[u8]| {
        let signed = sign_under_policy(prepared.clone(), &status, seeds);
        let (size, signed) = (signed.size_bytes(), signed.finish().unwrap());
        assert_eq!(size, signed.bytes().len());
        client.submit(&signed).await
    };
    for seeds in [&[11][..], &[11, 11], &[11, 14], &[14, 15]] {
        assert!(!submit(seeds).await.is_definite(), "{seeds:?}");
    }
    let outcome = submit(&[11, 12]).await;
    assert!(outcome.is_committed(), "{outcome:?}");
    assert_eq!((submit(&[13, 11]).await, fixture.ledger.size()), (outcome, 2));
}

#[tokio::test(start_paused = true)]
async fn a_transaction_signed_by_retired_keys_is_unknown_until_signed_again_or_expired() {
    let fixture = ClientFixture::new().await;
    let (client, status) = (&fixture.client, rotate_key(&fixture.client, 1, 1, 11).await);
    let (replaced, alone) = (prepare_issuance(&fixture, None).await, prepare_issuance(&fixture, None).await);
    let joint = prepare_issuance(&fixture, Some(key(2).party())).await.sign(&key(2)).unwrap();
    let tokens = [replaced.clone(), alone, joint].map(|it| it.sign(&key(1)).unwrap().finish().unwrap().unresolved());
    for token in &tokens {
        assert!(!client.resolve(token).await.is_definite());
    }
    assert!(client.submit(&sign_under_policy(replaced, &status, &[11]).finish().unwrap()).await.is_committed());
    fixture.ledger.clock().advance(HOUR);
    for (token, expected) in tokens.iter().rev().zip(["Expired", "Expired", "committed"]) {
        assert_eq!(describe_outcome(&client.resolve(token).await), expected);
    }
}

/// A faulty key signer that counts its calls. Seed 11 returns an error, seed 12 hangs, and any other seed returns an
/// invalid signature.
#[derive(Debug)]
struct BrokenKey(u8, Arc<AtomicUsize>);

impl KeySigner for BrokenKey {
    fn public_key(&self) -> PublicKey {
        public_key(self.0)
    }

    fn sign_message(&self, message: [u8; 48]) -> BoxFuture<'_, Result<Signature, Problem>> {
        self.1.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move {
            match self.0 {
                11 => Err(Problem::new(ProblemKind::Unreachable, "the token is unplugged")),
                12 => pending().await,
                _ => Ok(key(99).signing_key().sign(&message)),
            }
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_quorum_is_collected_from_the_keys_that_work() {
    let (fixture, calls) = (ClientFixture::new().await, Arc::new(AtomicUsize::new(0)));
    let (client, p256) = (&fixture.client, Arc::new(P256Key::from_seed([1; 32])));
    let quorum = Quorum::new(2, [11, 12, 13, 14].map(public_key).into_iter().chain([p256.public_key()]));
    let mut change =
        sign_change(policy_status(client, 1).await.set(Policy::new(quorum.clone(), quorum)), &[1, 11, 12, 13, 14])
            .await;
    sign_policy_change(&mut change, &*p256).await.unwrap();
    let party = apply_change(client, &change).await.party;
    let broken = |seed| -> Arc<dyn KeySigner> { Arc::new(BrokenKey(seed, Arc::clone(&calls))) };
    let signer =
        PolicySigner::new(client, party, vec![broken(11), broken(12), broken(13), p256.clone(), Arc::new(key(14))]);
    for _ in 0..3 {
        let signed = signer.add_signature(prepare_issuance(&fixture, None).await).await.unwrap();
        assert_eq!(describe_outcome(&client.submit(&signed.finish().unwrap()).await), "committed");
    }
    assert_eq!(calls.load(Ordering::Relaxed), 3, "the working keys are preferred");
    let short = PolicySigner::new(client, party, vec![p256.clone(), p256, broken(11)]);
    assert_eq!(
        short.add_signature(prepare_issuance(&fixture, None).await).await.unwrap_err().message,
        "the token is unplugged"
    );
}

#[tokio::test(start_paused = true)]
async fn a_recovery_needs_its_whole_delay_and_no_veto() {
    let fixture = ClientFixture::new().await;
    let (client, clock) = (&fixture.client, fixture.ledger.clock());
    let policy = Policy::single(public_key(11)).with_recovery(Quorum::new(1, [public_key(12)]), 3 * HOUR);
    let start = async |status: PolicyStatus| {
        sign_change(status.start_recovery(Policy::single(public_key(13))), &[12, 13]).await
    };
    let first = start(set_policy(client, 1, policy, &[1, 11, 12]).await).await;
    let started = apply_change(client, &first).await;
    assert_eq!(started.pending_recovery().unwrap().remaining, 3 * HOUR);
    let vetoed = apply_change(client, &sign_change(started.veto(), &[11]).await).await;
    assert_eq!(apply_change(client, &first).await.pending_recovery(), None, "a replay starts nothing");
    let complete = apply_change(client, &start(vetoed).await).await.complete_recovery().unwrap();
    let after_veto = client.change_policy(&started.complete_recovery().unwrap()).await;
    assert_eq!(after_veto, ChangeOutcome::Refused(ChangeRefusal::NotPending));
    for (leap, remaining_ms) in [(Duration::ZERO, 10_800_000), (100 * HOUR, 7_200_000)] {
        clock.advance(leap);
        assert_eq!(
            client.change_policy(&complete).await,
            ChangeOutcome::Refused(ChangeRefusal::TooEarly { remaining_ms })
        );
    }
    let idle = async {
        for _ in 0..13 {
            clock.advance(HOUR / 6);
            tokio::time::sleep(HOUR / 6).await;
        }
    };
    let (outcome, ()) = tokio::join!(tokio::time::timeout(3 * HOUR, client.change_policy_when_due(&complete)), idle);
    assert!(matches!(outcome, Ok(ChangeOutcome::Applied(_))), "{outcome:?}");
    assert_eq!(apply_change(client, &complete).await.policy(), Some(&Policy::single(public_key(13))));
    assert_eq!(client.policy_changes(&started.party).await.unwrap().len(), 5);
}

#[tokio::test(start_paused = true)]
async fn a_policy_change_is_applied_once_or_refused_with_a_reason() {
    let ledger = ClientFixture::new().await.ledger;
    let node = ledger.node();
    let client = &ledger.client_builder().node(node.clone()).connect().unwrap();
    let before = policy_status(client, 1).await;
    let change = async |new, seeds: &[u8]| sign_change(before.set(Policy::single(public_key(new))), seeds).await;
    let valid = change(11, &[1, 11]).await;
    let (mut foreign, mut forged) = (valid.clone(), valid.clone());
    foreign.change.cluster = ClusterId::of_name("other");
    forged.signatures.insert(public_key(1), valid.signatures[&public_key(11)]);
    for (change, refusal) in [
        (change(11, &[1]).await, ChangeRefusal::UnprovedKey(public_key(11))),
        (foreign, ChangeRefusal::OtherLedger),
        (forged, ChangeRefusal::FalseSignature(public_key(1))),
    ] {
        assert_eq!(client.change_policy(&change).await, ChangeOutcome::Refused(refusal));
    }
    node.plan([Mishap::LoseRequest, Mishap::LoseAnswer]);
    let (one, other) = tokio::join!(apply_change(client, &valid), apply_change(client, &valid));
    assert_eq!((one.revision(), other.revision()), (1, 1));
    assert_eq!(
        client.change_policy(&change(12, &[1, 12]).await).await,
        ChangeOutcome::Refused(ChangeRefusal::OtherPolicy)
    );
    rotate_key(client, 1, 11, 12).await;
    assert_eq!(apply_change(client, &valid).await.revision(), 2);

    let statement = async |sequence| client.policy_statement(&before.party, Sequence::new(sequence)).await.unwrap();
    let found = statement(1).await.unwrap();
    assert!(found.statement.is_signed(&found.signatures[0]) && statement(0).await.is_none());
    assert_eq!(Some(found.statement.id), one.id());
}

#[tokio::test(start_paused = true)]
async fn a_client_reports_a_rolled_back_policy() {
    let ledger = client::testkit::LocalLedger::new("rollback");
    ledger.set_incarnation([1; 16]);
    let (client, backup) = (ledger.client(), ledger.backup());
    let party = rotate_key(&client, 1, 1, 11).await.party;
    ledger.restore(&backup);
    // simulate a rollback of all disks, which leaves the incarnation unchanged
    ledger.set_incarnation([1; 16]);
    let problem = client.policy(&party, Consistency::Local).await.unwrap_err();
    assert!(LedgerMismatch::of(&problem).is_some() && problem.message.contains("rolled back"), "{problem}");
}

#[tokio::test(start_paused = true)]
async fn a_client_and_its_signers_are_freed() {
    let (client, shared_key) = (client::testkit::LocalLedger::new("cycles").client(), Arc::new(key(1)));
    client.read_for(Arc::new(PolicySigner::new(&client, shared_key.party(), vec![shared_key.clone()])));
    tokio::time::sleep(Duration::from_secs(15)).await;
    drop(client);
    assert_eq!(Arc::strong_count(&shared_key), 1);
}
