//! Tests that a revoked key stays revoked after a restore from backup, and after a node loses a signing policy row.

use std::sync::Arc;
use std::time::Duration;

use chaos_tests::sim::clock::NodeClock;
use chaos_tests::sim::disk::{CorruptFile, Corruption, SimDisk};
use ledger::identifier::canonical_bytes;
use ledger::policy::{
    Authorization, Policy, PolicyAction, PolicyChange, PolicyId, Quorum, ReadCredential, SignedPolicyChange,
    authorization_message,
};
use ledger::read_credential::UnsignedPass;
use ledger::setting::Setting;
use ledger::signature::SigningKey;
use ledger::transaction::{ReceivedTransaction, SupplyChange};
use ledger::{AssetType, Body, ClusterId, Contract, Intent, LogTime, Movements, Position, Quantity};
use node::api::Api;
use node::api::admin::MemberChange;
use node::network::Channels;
use proto::convert::Decision;
use proto::wire;
use seams::traces::Arrival;
use seams::{Clock, TaskGroup};
use sequencer::NodeId;
use storage::{Table, WriteOptions};
use tokio::time::{Instant, sleep};

use super::{SECOND, Scenario, ScenarioResult, becomes_true_within, require, scenarios};

scenarios! {
    a_restore_revives_no_revoked_key, RestoredClusterOpensEarly => "a revoked key";
    conflicting_policy_changes_are_refused_and_an_operator_can_unblock_a_party;
    a_conflicting_or_missing_policy_change_keeps_the_party_blocked;
    a_node_with_a_deleted_policy_repairs_itself, StoredPoliciesOverlooked => "the policy is lost";
    peers_detect_policies_that_match_a_forged_digest;
}

const RECOVERY_DELAY: Duration = Duration::from_secs(60);
const TWO_DAYS_MS: i64 = 2 * 86_400_000;
const RECOVERY_KEY_SEED: u8 = 99;

fn key(number: u8) -> SigningKey {
    SigningKey::from_seed([number; 32])
}

fn policy(number: u8) -> Policy {
    Policy::single(key(number).party().into())
        .with_recovery(Quorum::new(1, [key(RECOVERY_KEY_SEED).party().into()]), RECOVERY_DELAY)
}

/// A signer that acts for a party with one key, under one version of the party's signing policy.
#[derive(Debug, Clone, Copy)]
struct KeyHolder {
    cluster: ClusterId,
    party_seed: u8,
    key_seed: u8,
    policy: Option<PolicyId>,
}

impl KeyHolder {
    fn with_founding_key(scenario: &Scenario, party: u8) -> Self {
        Self { cluster: scenario.cluster.identity().cluster, party_seed: party, key_seed: party, policy: None }
    }

    fn sign_change(self, action: PolicyAction, signers: &[u8]) -> SignedPolicyChange {
        let mut signed = SignedPolicyChange::from(PolicyChange::new(
            self.cluster,
            key(self.party_seed).party(),
            self.policy,
            action,
        ));
        let message = signed.change.message();
        signed.signatures = signers.iter().map(|it| (key(*it).party().into(), key(*it).sign(&message))).collect();
        signed
    }

    fn with_rotated_key(self, new: u8) -> Self {
        Self {
            key_seed: new,
            policy: Some(PolicyId::of(&key(self.party_seed).party(), self.policy, &policy(new))),
            ..self
        }
    }

    fn sign_rotation(self, new: u8) -> SignedPolicyChange {
        self.sign_change(PolicyAction::Set(policy(new)), &[self.key_seed, new, RECOVERY_KEY_SEED])
    }

    fn sign_recovery(self, new: u8) -> Vec<SignedPolicyChange> {
        let start = self
            .sign_change(PolicyAction::StartRecovery { attempt: 1, policy: policy(new) }, &[RECOVERY_KEY_SEED, new]);
        vec![start, self.sign_change(PolicyAction::CompleteRecovery { attempt: 1 }, &[])]
    }
}

/// A node's client and administration API, with its task group.
struct ApiNode(TaskGroup, Api);

impl ApiNode {
    async fn call<F: Future<Output: Send> + Send + 'static>(&self, call: impl FnOnce(Api) -> F) -> F::Output {
        self.0.spawn(call(self.1.clone())).await.unwrap()
    }

    fn expiry(&self) -> LogTime {
        LogTime::from_unix_millis(self.1.replica().unwrap().clocks().unix_millis() + 30_000)
    }

    async fn try_commit(&self, bytes: Vec<u8>) -> bool {
        let submissions = vec![wire::Submission { tag: 0, transactions: vec![bytes.into()] }];
        let request = wire::SubmitRequest { submissions, timeout_ms: 0 };
        let results = self.call(async move |api| api.submit(None, request, &Arrival::default()).await).await;
        let mut responses = results.into_iter().flatten().flat_map(|result| result.answers).flatten();
        responses.any(|response| matches!(response.decision, Decision::Sequenced { .. }))
    }

    async fn try_commit_policy_change(&self, signed: SignedPolicyChange) -> bool {
        self.try_commit(ReceivedTransaction::encode_policy_change(signed, 0, self.expiry(), 0).1).await
    }

    async fn allows_issue(&self, holder: KeyHolder) -> bool {
        let (party, signer, quantity) = (key(holder.party_seed).party(), key(holder.key_seed), Quantity::new(1));
        let asset = AssetType { issuer: party, symbol: "X".parse().unwrap() };
        let outputs = vec![Contract::Position(Position { asset, owner: party, quantity })];
        let movements = Movements { outputs, supply: vec![SupplyChange { asset, quantity }], ..Movements::default() };
        let body = Body {
            cluster: holder.cluster,
            group: 0,
            valid_until: self.expiry(),
            nonce: holder.key_seed.into(),
            seen_head: None,
            signers: vec![party],
            notes: Vec::new(),
            intent: Intent::Movements(movements),
            atomic: None,
        };
        let authorization = holder.policy.map_or(Authorization::FoundingKey(signer.sign_transaction(&body)), |id| {
            let signature = signer.sign(&authorization_message(&body.id(), None, &party, &id));
            Authorization::Policy { id, signatures: [(signer.party().into(), signature)].into() }
        });
        self.try_commit(ReceivedTransaction::encode_authorized(body, vec![authorization]).1).await
    }

    async fn allows_read(&self, holder: KeyHolder) -> bool {
        let (registry, signer) = (self.1.replica().unwrap().state().disk_registry(), key(holder.key_seed));
        let incarnation = registry.map(|it| *it.incarnation.as_bytes()).unwrap_or_default();
        let content = UnsignedPass::new(holder.cluster, incarnation, key(holder.party_seed).party(), self.expiry());
        let credential = holder.policy.map_or(canonical_bytes(&content.sign(&signer)), |id| {
            ReadCredential::new(
                content,
                id,
                signer.party().into(),
                signer.sign(&ReadCredential::message(&content, &id)),
            )
            .encode()
        });
        self.call(async move |api| {
            let caller = node::api::ReaderIdentity::from_peer(tls::Peer::WithoutCertificate);
            api.authenticate_reader(caller, &[credential.into()]).await.is_ok()
        })
        .await
    }

    async fn check_keys_refused(&self, revoked: &[KeyHolder], context: &str) -> ScenarioResult {
        for holder in revoked.iter().copied() {
            let failure = |action| format!("a revoked key ({}) {action} {context}", holder.key_seed);
            require(!self.allows_issue(holder).await, &failure("issues"))?;
            require(!self.allows_read(holder).await, &failure("reads"))?;
            require(
                !self
                    .try_commit_policy_change(holder.sign_change(PolicyAction::Veto { attempt: 1 }, &[holder.key_seed]))
                    .await,
                &failure("vetoes"),
            )?;
            require(!self.try_commit_policy_change(holder.sign_rotation(66)).await, &failure("rotates"))?;
        }
        Ok(())
    }

    async fn check_key_accepted(&self, holder: KeyHolder) -> ScenarioResult {
        require(self.allows_issue(holder).await, &format!("the current key {} cannot issue", holder.key_seed))?;
        require(self.allows_read(holder).await, &format!("the current key {} cannot read", holder.key_seed))
    }

    async fn reapply(&self, changes: Vec<SignedPolicyChange>) -> wire::ReapplyResponse {
        self.call(async move |api| api.reapply_policy_changes(changes).await).await.unwrap()
    }

    async fn resume(&self, unblock: &[KeyHolder]) {
        let unblock = unblock.iter().map(|holder| key(holder.party_seed).party()).collect();
        self.call(async move |api| api.resume_after_restore(unblock).await).await.unwrap();
    }
}

impl Scenario {
    /// Sets a party's first signing policy, with test key `party + 1`, and returns the holder of that key.
    async fn set_first_policy(&self, party: u8) -> KeyHolder {
        let ((group, api), founder) =
            (self.cluster.api(self.leader_and_followers[0]).unwrap(), KeyHolder::with_founding_key(self, party));
        assert!(ApiNode(group, api).try_commit_policy_change(founder.sign_rotation(party + 1)).await);
        sleep(SECOND).await;
        founder.with_rotated_key(party + 1)
    }

    /// Starts a node of the restored cluster, two days after the backup.
    async fn start_restored(&self, id: NodeId, disk: &SimDisk) -> ApiNode {
        let clock = Arc::new(NodeClock::exact(&self.fixture.simulation));
        clock.jump(TWO_DAYS_MS, TWO_DAYS_MS);
        let (group, replica) = self.start_unmanaged_node_with_clock(id, disk, &[4], clock).await;
        let info = self.cluster.node_info(id);
        let api =
            group.scope(async { Api::new(info, Channels::default(), &self.cluster.replica_options(id).gateway) }).await;
        api.set_replica(replica);
        sleep(SECOND * 2).await;
        ApiNode(group, api)
    }

    async fn restart_restored(&self, node: ApiNode, disk: &SimDisk) -> ApiNode {
        let id = node.1.info().node;
        node.0.abort_all();
        self.fixture.network.leave(&self.cluster.address(id));
        disk.cut_power();
        self.start_restored(id, disk).await
    }

    /// Deletes a follower's signing policy rows and restarts it. With `forges_summary`, also rewrites the stored policy
    /// summary to hide the deletion.
    async fn restart_without_policies(&self, forges_summary: bool) -> NodeId {
        let id = self.leader_and_followers[1];
        let empty = self.replica(id).state().policy_summary();
        self.set_first_policy(10).await;
        self.replica(id).state().flush().unwrap();
        self.cluster.crash(id);
        let (_, kv) = self.cluster.disk(id).open();
        let rows = kv.scan(Table::Meta, b"policy/", &[], usize::MAX).unwrap();
        let written = kv.write(WriteOptions::default(), &|changes| {
            rows.iter().for_each(|(key, _)| changes.delete(Table::Meta, key));
            if forges_summary {
                changes.put(Table::Meta, b"policies", &canonical_bytes(&empty));
            }
        });
        written.and_then(|()| kv.sync()).unwrap();
        if !forges_summary {
            // Mark the disk as corrupt, because the simulator allows a repair only on a disk that it has corrupted
            // itself.
            self.cluster.disk(id).corrupt_tables(CorruptFile::SnapshotOnly, Corruption::Latent);
        }
        self.cluster.start(id).await;
        id
    }
}

/// Covers three key changes made after the backup: Alice rotates her key, Bob recovers and then rotates his key, and
/// Carol sets her first signing policy.
async fn a_restore_revives_no_revoked_key(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    scenario
        .run_on(1, async |it| it.configure(Setting::MakePrivate.change(), Instant::now() + SECOND).await.unwrap())
        .await;
    let (alice, bob) = (scenario.set_first_policy(10).await, scenario.set_first_policy(20).await);
    let (carol, recovered) = (KeyHolder::with_founding_key(&scenario, 30), bob.with_rotated_key(22));
    let (revoked, bob_changes) =
        ([alice, bob, recovered, carol], [vec![recovered.sign_rotation(23)], bob.sign_recovery(22)].concat());
    let disk = scenario.restore(4).await;
    scenario.cluster.shut_down();

    let first = scenario.start_restored(4, &disk).await;
    first.check_keys_refused(&revoked, "after the restore").await?;
    let second = scenario.start_restored(5, &SimDisk::new(&scenario.fixture.simulation, "empty", None)).await;
    let change = MemberChange::AddLearner { node: 5, address: scenario.cluster.address(5) };
    first.call(async move |api| api.change_members(&change).await).await.unwrap();
    second.check_keys_refused(&revoked, "on a joining node").await?;
    sleep(SECOND * 3).await;
    second.check_keys_refused(&revoked, "on a node that has joined").await?;
    for expected in [1, 0] {
        for changes in [vec![alice.sign_rotation(12)], bob_changes.clone(), vec![carol.sign_rotation(31)]] {
            let response = second.reapply(changes).await;
            require(response.applied == expected && response.refusal.is_empty(), &format!("reapply: {response:?}"))?;
        }
    }
    let first = scenario.restart_restored(first, &disk).await;
    require(!first.allows_issue(alice.with_rotated_key(12)).await, "a restart opens the cluster")?;

    second.resume(&[]).await;
    let first = scenario.restart_restored(first, &disk).await;
    for node in [&first, &second] {
        node.check_keys_refused(&revoked, "after the resume").await?;
        node.check_key_accepted(alice.with_rotated_key(12)).await?;
        node.check_key_accepted(carol.with_rotated_key(31)).await?;
    }
    require(first.reapply(bob_changes.clone()).await.is_blocked, "the recovery does not wait again")?;
    sleep(RECOVERY_DELAY).await;
    second.check_keys_refused(&revoked, "after the delay").await?;
    require(second.reapply(bob_changes).await.applied == 2, "the recovery does not complete")?;
    second.check_keys_refused(&revoked, "in the end").await?;
    second.check_key_accepted(recovered.with_rotated_key(23)).await?;
    require(first.1.replica().unwrap().state().restore_hold().is_none(), "the hold never ends")
}

async fn conflicting_policy_changes_are_refused_and_an_operator_can_unblock_a_party(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let (alice, bob) = (scenario.set_first_policy(10).await, scenario.set_first_policy(20).await);
    let disk = scenario.restore(4).await;
    scenario.cluster.shut_down();
    let node = scenario.start_restored(4, &disk).await;
    let mut forged = alice.sign_rotation(12);
    forged.signatures.values_mut().for_each(|signature| *signature = key(66).sign(&[0; 48]));
    for (changes, expected_message) in [
        (vec![alice.sign_rotation(12), alice.sign_rotation(66)], "conflicting"),
        (vec![alice.with_rotated_key(12).sign_rotation(13)], "does not continue"),
        (
            vec![KeyHolder { cluster: ClusterId::of_name("other"), ..alice }.sign_rotation(12)],
            "another ledger",
        ),
        (vec![forged], "signature"),
    ] {
        let response = node.reapply(changes).await;
        require(
            response.applied == 0 && response.refusal.contains(expected_message),
            &format!("{expected_message}: {response:?}"),
        )?;
    }
    node.reapply(alice.sign_recovery(12)).await;
    node.reapply(bob.sign_recovery(22)).await;
    node.resume(&[alice]).await;
    require(
        !node.reapply(alice.sign_recovery(12)).await.is_blocked,
        "an operator blocks a party that has access",
    )?;
    node.check_key_accepted(alice).await?;
    sleep(RECOVERY_DELAY).await;
    require(
        node.try_commit_policy_change(bob.sign_recovery(22).remove(1)).await,
        "a blocked party cannot complete its recovery",
    )?;
    node.check_key_accepted(bob.with_rotated_key(22)).await
}

async fn a_conflicting_or_missing_policy_change_keeps_the_party_blocked(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    scenario
        .run_on(1, async |it| it.configure(Setting::MakePrivate.change(), Instant::now() + SECOND).await.unwrap())
        .await;
    let (alice, bob) = (scenario.set_first_policy(10).await, scenario.set_first_policy(20).await);
    let carol = KeyHolder::with_founding_key(&scenario, 30);
    let disk = scenario.restore(4).await;
    scenario.cluster.shut_down();
    let node = scenario.start_restored(4, &disk).await;
    for changes in
        [vec![alice.sign_rotation(12), alice.sign_rotation(66)], vec![bob.with_rotated_key(22).sign_rotation(23)]]
    {
        require(node.reapply(changes).await.is_blocked, "a refusal does not block the party")?;
    }
    node.reapply(vec![KeyHolder { cluster: ClusterId::of_name("other"), ..carol }.sign_rotation(31)]).await;
    node.resume(&[]).await;
    node.check_keys_refused(&[alice, bob], "after its changes were refused").await?;
    node.reapply(vec![carol.sign_rotation(31), carol.sign_rotation(66)]).await;
    node.check_key_accepted(carol).await?;
    node.reapply(vec![alice.sign_rotation(12)]).await;
    node.resume(&[alice]).await;
    node.check_key_accepted(alice.with_rotated_key(12)).await?;
    node.check_keys_refused(&[alice, bob], "after another party was unblocked").await
}

async fn a_node_with_a_deleted_policy_repairs_itself(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_purged_logs(seed, |_| {}).await;
    let id = scenario.restart_without_policies(false).await;
    let has_returned = becomes_true_within(SECOND * 60, || scenario.cluster.replica(id).is_some()).await;
    require(has_returned, &format!("the node is not repaired: {:?}", scenario.cluster.stopped_nodes()))?;
    require(
        scenario.replica(id).state().policies(&[key(10).party()]).unwrap().0[0].is_some(),
        "the policy is lost",
    )
}

async fn peers_detect_policies_that_match_a_forged_digest(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let id = scenario.restart_without_policies(true).await;
    sleep(SECOND * 10).await;
    let stopped = scenario.cluster.stopped_nodes();
    let is_detected = stopped.get(&id).is_some_and(|reason| reason.contains("signing policies differ"));
    require(is_detected && stopped.len() == 1, &format!("stopped nodes: {stopped:?}"))
}
