//! Tests signing policies on real nodes. The tests encode transactions directly, because the SDK would refuse to send
//! most of them.

mod credentials;
mod reads;
mod responses;
mod upgrade;

use bytes::Bytes;
use ledger::policy::{
    Authorization, Policy, PolicyAction, PolicyChange, PolicyId, PublicKey, SignedPolicyChange, authorization_message,
};
use ledger::signature::SigningKey;
use ledger::transaction::ReceivedTransaction;
use ledger::{Body, ClusterId, OutcomeRecord, Party, Quantity, Rejection};
use node::api::Api;
use proto::convert::Decision;
use proto::{Problem, ProblemKind, wire};
use seams::traces::Arrival;

use crate::support::{TEST_CLUSTER_NAME, TestCluster, asset, eventually, key, with_timeout};

/// The seed of Alice's founding key. Most tests rotate Alice's keys.
pub(crate) const ALICE: u8 = 20;
const BOB: u8 = 30;
const RETIRED_KEY_REJECTION: Decision = Decision::Rejected(Rejection::SignatureInvalid { signer: 0 });

fn secret_key(number: u8) -> SigningKey {
    SigningKey::from_seed([number; 32])
}

fn party(number: u8) -> Party {
    secret_key(number).party()
}

fn public_key(number: u8) -> PublicKey {
    party(number).into()
}

/// The keys that sign for Alice, and the id of the policy under which they sign.
#[derive(Debug, Clone)]
pub(crate) struct Keys {
    pub(crate) policy: Option<PolicyId>,
    seeds: Vec<u8>,
}

impl Keys {
    pub(crate) fn founding() -> Self {
        Self { policy: None, seeds: vec![ALICE] }
    }

    /// Returns a different set of keys that signs under the same policy id.
    fn with_seeds(&self, seeds: &[u8]) -> Self {
        Self { policy: self.policy, seeds: seeds.to_vec() }
    }

    /// Signs for Alice with these keys, and for any other signer with its founding key.
    fn sign(&self, body: &Body) -> Bytes {
        let authorize = |signer: &Party| match self.policy.filter(|_| *signer == party(ALICE)) {
            Some(id) => {
                let message = authorization_message(&body.id(), body.atomic.as_ref(), signer, &id);
                let signatures =
                    self.seeds.iter().map(|it| (public_key(*it), secret_key(*it).sign(&message))).collect();
                Authorization::Policy { id, signatures }
            }
            None => {
                let founding = (0..=u8::MAX).map(secret_key).find(|key| key.party() == *signer).unwrap();
                Authorization::FoundingKey(founding.sign_transaction(body))
            }
        };
        ReceivedTransaction::encode_authorized(body.clone(), body.signers.iter().map(authorize).collect()).1.into()
    }

    /// Returns an encoded transaction that applies `action` to Alice's policy, signed by the keys in `self` and the
    /// keys derived from `new_seeds`.
    async fn policy_change(&self, cluster: &TestCluster, action: PolicyAction, new_seeds: &[u8]) -> Bytes {
        let change = PolicyChange::new(ClusterId::of_name(TEST_CLUSTER_NAME), party(ALICE), self.policy, action);
        let (message, mut signed) = (change.message(), SignedPolicyChange::from(change));
        signed
            .signatures
            .extend(self.seeds.iter().chain(new_seeds).map(|it| (public_key(*it), secret_key(*it).sign(&message))));
        let valid_until = cluster.client().context().await.unwrap().valid_until;
        ReceivedTransaction::encode_policy_change(signed, 0, valid_until, 0).1.into()
    }

    /// Returns a transaction that sets Alice's policy to `policy`, and the keys that sign for her once it has
    /// committed.
    async fn prepare_policy(&self, cluster: &TestCluster, policy: Policy, new_seeds: &[u8]) -> (Bytes, Self) {
        let next = Self { policy: Some(PolicyId::of(&party(ALICE), self.policy, &policy)), seeds: new_seeds.to_vec() };
        (self.policy_change(cluster, PolicyAction::Set(policy), new_seeds).await, next)
    }

    async fn set_policy(&self, cluster: &TestCluster, policy: Policy, new_seeds: &[u8]) -> Self {
        let (change, next) = self.prepare_policy(cluster, policy, new_seeds).await;
        commit(cluster, change).await;
        next
    }

    pub(crate) async fn rotate(&self, cluster: &TestCluster, new_seed: u8) -> Self {
        self.set_policy(cluster, Policy::single(public_key(new_seed)), &[new_seed]).await
    }

    /// Commits an issuance by Alice to herself.
    pub(crate) async fn issue(&self, cluster: &TestCluster) -> OutcomeRecord {
        commit(cluster, self.sign(&issuance(cluster, &[ALICE]).await)).await
    }
}

/// Returns the body of a new transaction in which each of `issuers` issues five units to Alice.
async fn issuance(cluster: &TestCluster, issuers: &[u8]) -> Body {
    let mut builder = cluster.client().begin().await.unwrap();
    for issuer in issuers {
        builder.issue(asset(&key(*issuer)), party(ALICE), Quantity::new(5));
    }
    builder.prepare().unwrap().body().clone()
}

/// Returns the API of the cluster's first running node.
fn api(cluster: &TestCluster) -> &Api {
    cluster.running_nodes().next().unwrap().1.api()
}

async fn private_cluster(nodes: u64) -> TestCluster {
    let cluster = TestCluster::start_with_tls(nodes).await;
    eventually(|| async { api(&cluster).make_private(false).await.ok() }).await;
    cluster
}

/// Submits `groups` in one request, and returns the decision for each transaction. On a single-threaded runtime, all
/// groups are placed in the same bundle.
async fn submit_groups(cluster: &TestCluster, groups: Vec<Vec<Bytes>>) -> Result<Vec<Decision>, Problem> {
    let submissions = groups.into_iter().map(|transactions| wire::Submission { tag: 0, transactions }).collect();
    let request = wire::SubmitRequest { submissions, timeout_ms: 30_000 };
    let mut decisions = Vec::new();
    for result in with_timeout(api(cluster).submit(None, request, &Arrival::default())).await? {
        decisions.extend(result.answers?.into_iter().map(|response| response.decision));
    }
    Ok(decisions)
}

async fn submit(cluster: &TestCluster, transaction: Bytes) -> Decision {
    submit_groups(cluster, vec![vec![transaction]]).await.unwrap().remove(0)
}

async fn commit(cluster: &TestCluster, transaction: Bytes) -> OutcomeRecord {
    expect_committed(&submit(cluster, transaction).await)
}

#[track_caller]
fn expect_committed(decision: &Decision) -> OutcomeRecord {
    let Decision::Sequenced { record, .. } = decision else { panic!("not sequenced: {decision:?}") };
    assert!(record.outcome.is_committed(), "{record:?}");
    record.clone()
}

#[track_caller]
fn assert_forbidden(decision: &Decision, expected_text: &str) {
    let Decision::Unknown(problem) = decision else { panic!("a definite response: {decision:?}") };
    assert!(problem.kind == ProblemKind::Forbidden && problem.message.contains(expected_text), "{problem}");
}
