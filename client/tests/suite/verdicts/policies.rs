//! Proof test vectors for a payer whose 2-of-3 signing policy has both Ed25519 and P-256 keys.

use client::InvalidProof;
use client::verdict::{KeySource, ProofFile};
use ledger::check::LedgerIdentity;
use ledger::policy::{
    Authorization, Policy, PolicyId, PolicyState, PolicyStatement, PublicKey, Quorum, Recovery, SignedPolicyStatement,
    authorization_message,
};
use ledger::transaction::ReceivedTransaction;
use ledger::{Body, ClusterId, Sequence, Signature};

use super::log::*;

const ED25519_SEEDS: [u8; 2] = [31, 32];
/// The placeholder for the P-256 key in lists of key seeds.
const P256_PLACEHOLDER: u8 = 0;
// ECDSA is randomised, so the P-256 signature of `payment` is hard-coded, in its low-S and high-S forms. OpenSSL
// generated it with the private scalar 7.
const P256_KEY: &str = "p256:028e533b6fa0bf7b4625bb30667c01fb607ef9f8b8a80fef5b300628703187b2a3";
const SIGNATURE_R: &str = "b95fbfa7d0102371f5cc03f493ba8ad2219b942d80d6f9b46fe02565a5f9765f";
const LOW_S: &str = "3c56e88548374087d9b5ba3116e17a3cf2961b647f2288fa611b8a1eb6dc3b30";
const HIGH_S: &str = "c3a91779b7c8bf79264a45cee91e85c2ca50df4927f5158a929e40a44586ea21";

fn payment() -> Body {
    transfer(ALICE, "P-1", asset("USD", BANK), 2_500)
}

fn public_key(name: u8) -> PublicKey {
    if name == P256_PLACEHOLDER { P256_KEY.parse().unwrap() } else { party(name).into() }
}

fn policy() -> Policy {
    Policy::new(
        Quorum::new(2, [ED25519_SEEDS[0], ED25519_SEEDS[1], P256_PLACEHOLDER].map(public_key)),
        Quorum::new(1, [public_key(33)]),
    )
    .with_recovery(Quorum::new(1, [public_key(34)]), Recovery::DEFAULT_DELAY)
}

fn first_policy_id() -> PolicyId {
    PolicyId::of(&party(ALICE), None, &policy())
}

/// Builds a proof of the payment, signed by `signers` under policy `id`. The policy statement is edited by `change` and
/// then signed by `nodes`.
fn payment_proof(signers: &[u8], id: PolicyId, nodes: &[u8], change: fn(&mut PolicyStatement)) -> ProofFile {
    let message = authorization_message(&payment().id(), None, &party(ALICE), &id);
    let sign = |&name: &u8| match name {
        P256_PLACEHOLDER => {
            Signature::from_bytes(hex::decode([SIGNATURE_R, LOW_S].concat()).unwrap().try_into().unwrap())
        }
        _ => key(name).sign(&message),
    };
    let signatures = signers.iter().map(|name| (public_key(*name), sign(name))).collect();
    let mut file = proof_file(payment_id(ALICE, "P-1"), &[payment()]);
    file.transactions[0].transaction =
        ReceivedTransaction::encode_authorized(payment(), vec![Authorization::Policy { id, signatures }]).1;
    let state = PolicyState {
        id: first_policy_id(),
        policy: policy(),
        since: Sequence::new(2),
        revision: 1,
        attempts: 0,
        pending: None,
    };
    let identity = LedgerIdentity { cluster: ClusterId::of_name(LEDGER_NAME), group: 0 };
    let mut statement = PolicyStatement::new(identity, party(ALICE), &state, Sequence::new(4));
    change(&mut statement);
    let signatures = nodes.iter().map(|node| statement.sign(&key(*node))).collect();
    file.with_policies(vec![SignedPolicyStatement::new(statement, signatures)])
}

fn proof_signed_by(signers: &[u8]) -> ProofFile {
    payment_proof(signers, first_policy_id(), &NODE_SEEDS, |_| ())
}

pub(super) fn valid_vectors() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    vec![(
        "paid-under-a-policy",
        "settled",
        proof_signed_by(&[ED25519_SEEDS[0], P256_PLACEHOLDER]).to_json().into(),
    )]
}

pub(super) fn invalid_vectors() -> Vec<(&'static str, &'static str, &'static str, Vec<u8>)> {
    let with_statement_change = |change| payment_proof(&ED25519_SEEDS, first_policy_id(), &NODE_SEEDS, change);
    let unauthorized = [
        ("policy-missing", proof_signed_by(&ED25519_SEEDS).with_policies(Vec::new())),
        ("policy-short-quorum", proof_signed_by(&[P256_PLACEHOLDER])),
        ("policy-foreign-key", proof_signed_by(&[ED25519_SEEDS[0], MALLORY])),
        (
            "policy-other-version",
            payment_proof(
                &ED25519_SEEDS,
                PolicyId::of(&party(ALICE), Some(first_policy_id()), &policy()),
                &NODE_SEEDS,
                |_| (),
            ),
        ),
        (
            "policy-stated-by-one-node",
            payment_proof(&ED25519_SEEDS, first_policy_id(), &[NODE_SEEDS[0], NODE_SEEDS[0], MALLORY], |_| ()),
        ),
        ("policy-retired", with_statement_change(|it| it.until = Sequence::new(3))),
        ("policy-set-later", with_statement_change(|it| it.since = Sequence::new(3))),
        ("policy-of-another-party", with_statement_change(|it| it.party = party(MALLORY))),
        ("policy-of-another-ledger", with_statement_change(|it| it.cluster = ClusterId::of_name("another"))),
    ];
    let mut substituted = proof_signed_by(&[MALLORY]);
    substituted.policies[0].statement.policy = Policy::single(public_key(MALLORY));
    let high_s = proof_signed_by(&[ED25519_SEEDS[0], P256_PLACEHOLDER]).to_json().replace(LOW_S, HIGH_S);
    let mut vectors = Vec::from(unauthorized.map(|(name, file)| (name, "3.7", "does not show", file.to_json().into())));
    vectors.push(("policy-substituted", "3.7", "signature of the policy", substituted.to_json().into()));
    vectors.push(("policy-high-s", "3.3", "signatures of its signers", high_s.into()));
    vectors
}

#[test]
fn a_proof_signed_under_a_policy_verifies_only_with_a_policy_statement() {
    let file = proof_signed_by(&ED25519_SEEDS);
    let proof = &file.transactions[0];
    let nodes = trusted_keys().nodes_for(&proof.receipt.head).unwrap();
    assert_eq!(proof.verify(&nodes, &[]).unwrap_err(), InvalidProof::Unauthorized(party(ALICE)));
    assert_eq!(proof.verify_with_policies(&nodes, &[], &file.policies).unwrap().transaction.id(), payment().id());
    assert_eq!(ProofFile::read(file.to_json().as_bytes()), Ok(file));
}
