//! Tests that a lagging or joining node of a governed ledger accepts a state only if two members co-sign it, or its
//! operator supplies the hash.

use client::Consistency;
use ledger::governance::{GovernedChange, RestorePoint};
use ledger::{Hash, Party};
use node::api::status::Health;
use node::backup::{Backup, RestoreTarget, restore};
use node::config::NodeConfig;
use proto::wire;
use sequencer::NodeId;
use storage::{KvOptions, KvStore, RocksKv, Table, WriteOptions};

use crate::backups::{fetch_backup_parts, write_backup};
use crate::governors::{learner_request, signed_change, start_governed_cluster};
use crate::support::{TEST_CLUSTER_NAME, TestCluster, commit_sample_transaction, eventually, key, with_timeout};

async fn submit_signed_change(cluster: &TestCluster, through: NodeId, edit: impl Fn(&mut GovernedChange)) {
    let client = cluster.client_for_node(through);
    eventually(|| async { client.governance(Consistency::Linearizable).await.ok() }).await;
    eventually(|| async { client.submit_change(&signed_change(&client, &edit, &[71, 72]).await).await.ok() }).await;
}

/// Starts an empty node whose configured members are `member_ids`, and adds it as a learner with the governors'
/// approval.
async fn join_as_learner(
    cluster: &mut TestCluster,
    node: NodeId,
    member_ids: &[NodeId],
    edit: impl Fn(&mut NodeConfig),
) {
    let members: Vec<_> = member_ids.iter().map(|member| (*member, cluster.address(*member))).collect();
    let edit = |config: &mut NodeConfig| {
        config.members = members.iter().cloned().collect();
        edit(config);
    };
    cluster.spawn_node_with(node, edit).await;
    admit_learner(cluster, node, member_ids[0]).await;
}

async fn admit_learner(cluster: &TestCluster, node: NodeId, through: NodeId) {
    let newcomer = cluster.node(node).replica().public_key();
    submit_signed_change(cluster, through, |change| {
        change.after.voters.insert(node, newcomer);
        change.after.validators.keys.insert(newcomer);
    })
    .await;
    let (mut admin, request) = (cluster.admin_stub(through).await, learner_request(cluster, node));
    with_timeout(admin.add_learner(request)).await.unwrap();
}

async fn promote(cluster: &TestCluster, node: NodeId, through: NodeId) {
    let admin = cluster.admin_stub(through).await;
    eventually(|| async { admin.clone().promote(wire::NodeRequest { node }).await.ok() }).await;
}

/// Stops node `lagging`, restarts the others with small logs, and commits transactions until they have purged the
/// entries that `lagging` needs.
async fn make_node_lag(cluster: &mut TestCluster, lagging: NodeId, others: &[NodeId]) {
    let last = cluster.node(lagging).replica().sequencer().status().last_log_index.unwrap();
    cluster.stop_node(lagging).await;
    for node in others {
        cluster.stop_node(*node).await;
        cluster.spawn_node_with(*node, limit_log_size).await;
    }
    commit_until_log_purged_past(cluster, last + 10, others).await;
}

fn limit_log_size(config: &mut NodeConfig) {
    config.log_bytes_max = Some(4_000);
}

async fn commit_until_log_purged_past(cluster: &TestCluster, index: u64, nodes: &[NodeId]) {
    let client = cluster.client_for_node(nodes[0]);
    eventually(|| async {
        client.head(Consistency::Linearizable).await.ok()?;
        commit_sample_transaction(&client).await;
        nodes
            .iter()
            .all(|node| cluster.node(*node).replica().sequencer().status().purged_index > Some(index))
            .then_some(())
    })
    .await;
}

async fn make_leader(cluster: &TestCluster, node: NodeId) {
    let admin = cluster.admin_stub(node).await;
    eventually(|| async { admin.clone().transfer_leader(wire::NodeRequest { node }).await.ok() }).await;
}

fn restore_point(cluster: &TestCluster, node: NodeId) -> RestorePoint {
    cluster.node(node).replica().state().compute_restore_point(&|_| {}).unwrap()
}

/// Waits until `node` has the same head and state as `peer`, and asserts that it reports no warnings.
async fn wait_until_caught_up(cluster: &TestCluster, node: NodeId, peer: NodeId) {
    let head = |node| cluster.node(node).replica().state().head();
    eventually(|| async {
        (head(node) == head(peer) && restore_point(cluster, node) == restore_point(cluster, peer)).then_some(())
    })
    .await;
    assert_eq!(cluster.node(node).replica().warnings(), [""; 0]);
}

/// Waits until the node reports a warning that contains `expected_text`, and checks that the node is running but not
/// ready.
async fn wait_for_warning(cluster: &TestCluster, node: NodeId, expected_text: &str) -> String {
    let api = cluster.node(node).api();
    let warnings =
        || async { api.node_status().await.ok()?.warnings.into_iter().find(|warning| warning.contains(expected_text)) };
    let warning = eventually(warnings).await;
    assert!(!matches!(api.health(), Health::Stopped(_) | Health::Ready));
    warning
}

/// Restarts `node` so that it accepts the state whose hash appears in `warning`. Repeats if the leader has meanwhile
/// taken a newer snapshot and offers that instead.
async fn accept_offered_state(cluster: &mut TestCluster, node: NodeId, warning: &str) {
    let hash_in = |warning: &str| warning.split([' ', '.']).find_map(|word| word.parse::<Hash>().ok());
    let (before, mut offered) = (cluster.node(node).replica().state().head(), hash_in(warning));
    while let Some(hash) = offered {
        cluster.stop_node(node).await;
        cluster.spawn_node_with(node, |config| config.trusted_snapshot_state_hash = Some(hash)).await;
        let replica = cluster.node(node).replica();
        offered = eventually(|| async {
            let newer = replica.warnings().iter().find_map(|it| hash_in(it)).filter(|it| *it != hash);
            (newer.is_some() || replica.state().head() != before).then_some(newer)
        })
        .await;
    }
}

/// Restarts a node with forged rows and makes it the leader, as an attacker with its key and certificate could.
async fn restart_with_forged_state(cluster: &mut TestCluster, node: NodeId, forgery: Forgery) {
    cluster.node(node).replica().state().flush().unwrap();
    cluster.stop_node(node).await;
    let (path, identity) = (cluster.config(node).data_dir.join("ledger"), format!("{TEST_CLUSTER_NAME} node {node}"));
    let kv = eventually(|| async { RocksKv::open(&path, identity.as_bytes(), KvOptions::default()).ok() }).await;
    let (table, prefix, edit) = forgery;
    let rows = kv.scan(table, prefix, &[], usize::MAX).unwrap();
    let forged: Vec<_> = rows.iter().map(|(key, value)| (key, edit(value))).collect();
    assert!(rows.iter().zip(&forged).any(|((_, value), (_, forged))| Some(&value[..]) != forged.as_deref()));
    let emit = |changes: &mut dyn storage::KvChanges| {
        for (key, value) in &forged {
            match value {
                Some(value) => changes.put(table, key, value),
                None => changes.delete(table, key),
            }
        }
    };
    kv.write(WriteOptions::default(), &emit).and_then(|()| kv.sync()).unwrap();
    drop(kv);
    cluster.spawn_node_with(node, limit_log_size).await;
    make_leader(cluster, node).await;
}

/// A way to tamper with a node's stored state: a table, a key prefix, and a function that replaces or deletes each
/// matching value.
type Forgery = (Table, &'static [u8], fn(&[u8]) -> Option<Vec<u8>>);

fn replace_party(value: &[u8], old: Party) -> Vec<u8> {
    let mut value = value.to_vec();
    if let Some(at) = value.windows(32).position(|window| window == old.as_bytes()) {
        value[at..at + 32].copy_from_slice(key(66).party().as_bytes());
    }
    value
}

const CHANGED_OWNER_FORGERY: Forgery = (Table::Unspent, b"", |value| Some(replace_party(value, key(2).party())));
const DELETED_TRANSACTIONS_FORGERY: Forgery = (Table::Transactions, b"", |_| None);
/// Lowers the number of required governor signatures, which is stored after the 16-byte incarnation, to one.
const ONE_GOVERNOR_FORGERY: Forgery =
    (Table::Meta, b"governance", |value| Some([&value[..16], &[1], &value[17..]].concat()));
const NO_GOVERNORS_FORGERY: Forgery = (Table::Meta, b"governance", |_| None);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_lagging_member_trusts_voters_that_the_governors_added_while_it_was_offline() {
    let mut cluster = start_governed_cluster().await;
    join_as_learner(&mut cluster, 4, &[1, 2], |_| {}).await;
    promote(&cluster, 4, 1).await;
    make_node_lag(&mut cluster, 3, &[1, 2, 4]).await;
    // Replace voters 2 and 4 while node 3 is offline, so that node 1 is the only remaining peer that node 3 knows.
    for (old, new) in [(2, 5), (4, 6)] {
        join_as_learner(&mut cluster, new, &[1, old], limit_log_size).await;
        promote(&cluster, new, 1).await;
        submit_signed_change(&cluster, 1, |change| _ = change.after.voters.remove(&old)).await;
        let admin = cluster.admin_stub(1).await;
        eventually(|| async { admin.clone().remove(wire::NodeRequest { node: old }).await.ok() }).await;
        cluster.stop_node(old).await;
    }
    cluster.spawn_node(3).await;
    wait_until_caught_up(&cluster, 3, 1).await;
    commit_sample_transaction(&cluster.client_for_node(3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_member_refuses_a_forged_state_and_keeps_running() {
    assert_refused(CHANGED_OWNER_FORGERY, "signed different states").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_lagging_member_refuses_a_state_with_deleted_transactions_or_forged_governors() {
    for (forgery, expected_text) in [
        (DELETED_TRANSACTIONS_FORGERY, "signed different states"),
        (ONE_GOVERNOR_FORGERY, "signed different states"),
        (NO_GOVERNORS_FORGERY, "does not report a ledger with governors"),
    ] {
        assert_refused(forgery, expected_text).await;
    }
}

async fn assert_refused(forgery: Forgery, expected_text: &str) {
    let mut cluster = start_governed_cluster().await;
    let before = commit_sample_transaction(&cluster.client()).await;
    make_node_lag(&mut cluster, 3, &[1, 2]).await;
    restart_with_forged_state(&mut cluster, 1, forgery).await;
    cluster.spawn_node(3).await;
    wait_for_warning(&cluster, 3, expected_text).await;
    assert!(cluster.node(3).replica().state().head().batch <= before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_node_installs_the_state_of_two_honest_members_despite_a_byzantine_leader() {
    let mut cluster = start_governed_cluster().await;
    commit_sample_transaction(&cluster.client()).await;
    wait_until_caught_up(&cluster, 1, cluster.leader().await).await;
    restart_with_forged_state(&mut cluster, 1, CHANGED_OWNER_FORGERY).await;
    join_as_learner(&mut cluster, 4, &[1, 2, 3], |_| {}).await;
    wait_until_caught_up(&cluster, 4, 2).await;
    assert_ne!(restore_point(&cluster, 4).state, restore_point(&cluster, 1).state);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_node_catches_up_although_all_members_have_changed_address() {
    let mut cluster = start_governed_cluster().await;
    let members = [1, 2, 3].map(|node| (node, cluster.address(node)));
    let edit = |config: &mut NodeConfig| {
        (config.members, config.expects_governed_ledger) = (members.iter().cloned().collect(), true);
    };
    cluster.spawn_node_with(4, edit).await;
    for node in 1..=3 {
        cluster.stop_node(node).await;
    }
    cluster.assign_new_addresses(&[1, 2, 3], true);
    for node in 1..=3 {
        cluster.spawn_node(node).await;
    }
    admit_learner(&cluster, 4, 1).await;
    wait_until_caught_up(&cluster, 4, 1).await;
}

/// Checks that an empty node cannot be tricked into running without governors. A new ledger has no governors, so a
/// Byzantine leader could send a log that omits their appointment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_node_refuses_the_log_of_a_leader_that_reports_no_governors() {
    let mut cluster = start_governed_cluster().await;
    join_as_learner(&mut cluster, 4, &[2], |_| {}).await;
    wait_for_warning(&cluster, 4, "of the trusted members [2], only").await;
    let alone = [(4, cluster.address(4))].into();
    assert!(cluster.node(4).api().initialize(alone).await.unwrap_err().message.contains("has governors"));
    restart_with_forged_state(&mut cluster, 1, NO_GOVERNORS_FORGERY).await;
    // node 4 learns of the governors from node 2 in the first case, and from its operator in the second
    for (listed, expects_governors) in [(&[1, 2][..], false), (&[1], true)] {
        cluster.stop_node(4).await;
        let members: Vec<_> = listed.iter().map(|member| (*member, cluster.address(*member))).collect();
        let edit = |config: &mut NodeConfig| {
            (config.members, config.expects_governed_ledger) = (members.iter().cloned().collect(), expects_governors);
        };
        cluster.spawn_node_with(4, edit).await;
        wait_for_warning(&cluster, 4, "does not report a ledger with governors").await;
        assert_eq!(cluster.node(4).replica().sequencer().status().last_log_index, None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_second_cosigner_the_operator_accepts_the_leaders_state_by_hash() {
    let mut cluster = start_governed_cluster().await;
    make_node_lag(&mut cluster, 3, &[1, 2]).await;
    make_leader(&cluster, 1).await;
    cluster.stop_node(2).await;
    cluster.spawn_node(3).await;
    let warning = wait_for_warning(&cluster, 3, "--accept-state").await;
    accept_offered_state(&mut cluster, 3, &warning).await;
    wait_until_caught_up(&cluster, 3, 1).await;
    commit_sample_transaction(&cluster.client_for_node(3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_lagging_member_does_not_wait_for_a_cosigner_that_also_lags() {
    let mut cluster = start_governed_cluster().await;
    join_as_learner(&mut cluster, 4, &[1, 2], |_| {}).await;
    wait_until_caught_up(&cluster, 4, 1).await;
    cluster.stop_node(4).await;
    make_node_lag(&mut cluster, 3, &[1, 2]).await;
    make_leader(&cluster, 1).await;
    cluster.stop_node(2).await;
    for node in [3, 4] {
        cluster.spawn_node(node).await;
    }
    let warning = wait_for_warning(&cluster, 3, "Nodes [4] are at a different log entry").await;
    accept_offered_state(&mut cluster, 3, &warning).await;
    for node in [3, 4] {
        wait_until_caught_up(&cluster, node, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_members_join_a_restored_ledger_from_the_state_that_its_governors_signed() {
    let (directory, mut cluster) = (tempfile::tempdir().unwrap(), start_governed_cluster().await);
    commit_sample_transaction(&cluster.client()).await;
    let mut backups = Vec::new();
    for node in [1, 2] {
        wait_until_caught_up(&cluster, node, cluster.leader().await).await;
        write_backup(&directory.path().join(node.to_string()), fetch_backup_parts(&cluster, node).await).unwrap();
        backups.push(Backup::open(&directory.path().join(node.to_string())).unwrap());
    }
    cluster.spawn_node(4).await;
    let party = cluster.node(4).replica().public_key();
    for node in 1..=4 {
        cluster.stop_node(node).await;
    }
    let data_dir = directory.path().join("restored");
    let successor =
        RestoreTarget { node: 4, address: cluster.address(4), data_dir: data_dir.clone(), force_restore_hold: false };
    let state = restore(&backups[0], &successor, &|_, _| {}).unwrap().contents.state_hash;
    let verified_state = backups[1].verify(None, None, &|_, _| {}).unwrap().state_hash.unwrap();
    assert_eq!(state, Some(verified_state));

    cluster.spawn_node_with(4, |config| config.data_dir.clone_from(&data_dir)).await;
    wait_for_warning(&cluster, 4, &verified_state.to_string()).await;
    eventually(|| async { (cluster.node(4).api().health() == Health::AwaitingRestoreApproval).then_some(()) }).await;
    submit_signed_change(&cluster, 4, |change| {
        assert_eq!(change.restored.map(|restored| restored.state), state);
        change.after.voters = [(4, party)].into();
        change.after.validators.keys.insert(party);
    })
    .await;
    commit_sample_transaction(&cluster.client_for_node(4)).await;

    join_as_learner(&mut cluster, 5, &[4], |config| {
        config.trusted_snapshot_state_hash = Some(Hash::from_bytes([1; 32]))
    })
    .await;
    wait_for_warning(&cluster, 5, &format!("node 4 offers the state {verified_state}")).await;
    wait_for_warning(&cluster, 5, &format!("--accept-state is {}, but node 4", Hash::from_bytes([1; 32]))).await;
    cluster.stop_node(5).await;
    let first = [(4, cluster.address(4))];
    let edit = |config: &mut NodeConfig| {
        (config.members, config.trusted_snapshot_state_hash) = (first.iter().cloned().collect(), state)
    };
    cluster.spawn_node_with(5, edit).await;
    promote(&cluster, 5, 4).await;
    join_as_learner(&mut cluster, 6, &[4, 5], |_| {}).await;
    promote(&cluster, 6, 4).await;
    commit_sample_transaction(&cluster.client_for_node(6)).await;
    wait_until_caught_up(&cluster, 6, 4).await;
}
