//! Tests that rotating a party's key revokes its read credentials on a private ledger.

use std::time::Duration;

use ledger::policy::ReadCredential;
use node::api::ReaderIdentity;
use node::api::updates::UpdateFilter;
use proto::convert::Consistency::{self, AtLeast, Linearizable, Local};
use proto::privacy::CredentialRefusal;
use proto::problem::Retry;
use tls::{Peer, Role};

use super::*;

async fn credential(cluster: &TestCluster, keys: &Keys) -> ReadCredential {
    let content = cluster.client().prepare_pass(party(ALICE), Duration::from_secs(600)).await.unwrap();
    let key = secret_key(keys.seeds[0]);
    match keys.policy {
        Some(id) => {
            ReadCredential::new(content, id, key.party().into(), key.sign(&ReadCredential::message(&content, &id)))
        }
        None => content.sign(&key).into(),
    }
}

async fn authenticate(api: &Api, credential: ReadCredential) -> Result<ReaderIdentity, Problem> {
    api.authenticate_reader(ReaderIdentity::from_peer(Peer::WithRole(Role::Client)), &[credential.encode().into()])
        .await
}

/// Reads Alice's holdings as `reader`, and returns the number of her unspent outputs.
async fn count_holdings(api: &Api, reader: &ReaderIdentity, consistency: Consistency) -> Result<usize, Problem> {
    Ok(api.holdings(reader, party(ALICE), Bytes::new(), 0, consistency).await?.outputs.len())
}

#[track_caller]
fn assert_invalid<T: std::fmt::Debug>(result: Result<T, Problem>) {
    let problem = result.unwrap_err();
    assert_eq!(CredentialRefusal::from_problem(&problem), Some(CredentialRefusal::Invalid), "{problem}");
}

#[tokio::test]
async fn cached_credentials_waiting_reads_and_open_streams_reveal_nothing_after_a_rotation() {
    let (cluster, mut keys) = (private_cluster(1).await, Keys::founding());
    let (api, state) = (api(&cluster), cluster.node(1).replica().state());
    for next in [21, 22] {
        let old = credential(&cluster, &keys).await;
        let admitted = authenticate(api, old).await.unwrap();
        let filter =
            UpdateFilter { from_batch: state.head().batch + 1, includes_outcome_records: true, ..Default::default() };
        let mut stream = api.watch_updates(&admitted, filter).await.unwrap();
        let record = keys.issue(&cluster).await;
        let update = with_timeout(stream.recv()).await.unwrap().unwrap().update;
        assert_eq!(update.records, std::slice::from_ref(&record));
        assert_eq!(api.receipt(&admitted, record.transaction).await.unwrap().record, record);

        let waiting = count_holdings(api, &admitted, AtLeast(update.head.size.plus(1)));
        let (read, rotated) = tokio::join!(waiting, keys.rotate(&cluster, next));
        keys = rotated;
        assert_invalid(read);
        assert_invalid(authenticate(api, old).await);
        let ended = with_timeout(stream.recv()).await.unwrap().unwrap_err();
        assert_eq!(
            CredentialRefusal::from_problem(&ended),
            Some(CredentialRefusal::StreamClosedBeforeBatch(update.head.batch + 1))
        );
    }
}

#[tokio::test]
async fn read_access_follows_the_current_policy_even_while_a_recovery_is_pending() {
    let cluster = private_cluster(1).await;
    let recovery = ledger::policy::Quorum::new(1, [public_key(23)]);
    let policy =
        Policy::single(public_key(21)).with_readers([public_key(22)]).with_recovery(recovery, Duration::from_secs(60));
    let (api, keys) = (api(&cluster), Keys::founding().set_policy(&cluster, policy, &[21, 22, 23]).await);
    let (_, future) = keys.prepare_policy(&cluster, Policy::single(public_key(21)), &[21]).await;
    for other in [keys.with_seeds(&[23]), keys.with_seeds(&[ALICE]), future] {
        assert_invalid(authenticate(api, credential(&cluster, &other).await).await);
    }
    let mut forged = credential(&cluster, &keys.with_seeds(&[9])).await;
    forged.policy_key = keys.policy.map(|id| (id, public_key(22)));
    assert_invalid(authenticate(api, forged).await);

    let read_only = authenticate(api, credential(&cluster, &keys.with_seeds(&[22])).await).await.unwrap();
    let from_batch = cluster.node(1).replica().state().head().batch + 1;
    let filter = UpdateFilter { from_batch, includes_outcome_records: true, ..Default::default() };
    let mut stream = api.watch_updates(&read_only, filter).await.unwrap();
    let start = PolicyAction::StartRecovery { attempt: 1, policy: Policy::single(public_key(24)) };
    let record = commit(&cluster, keys.with_seeds(&[23]).policy_change(&cluster, start, &[24]).await).await;
    assert!(api.transaction(&read_only, record.transaction, Local, false).await.unwrap().sequenced.is_some());
    assert_eq!(with_timeout(stream.recv()).await.unwrap().unwrap().update.records, [record]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_follower_serves_only_old_state_and_redirects_readers_with_new_credentials() {
    let (mut cluster, founding) = (private_cluster(3).await, Keys::founding());
    let (follower, before) = (cluster.follower().await, founding.issue(&cluster).await.sequence.plus(1));
    cluster.node(follower).api().await_freshness(AtLeast(before)).await.unwrap();
    cluster.node(follower).replica().state().snapshot().unwrap();
    cluster.stop_node(follower).await;
    let rotated = founding.rotate(&cluster, 21).await;
    rotated.issue(&cluster).await;
    let (old, new) = (credential(&cluster, &founding).await, credential(&cluster, &rotated).await);
    let others: Vec<_> = cluster.running_nodes().map(|(node, _)| node).collect();
    for node in &others {
        cluster.stop_node(*node).await;
    }

    cluster.spawn_node(follower).await;
    let api = &cluster.node(follower).api().clone();
    let admitted = authenticate(api, old).await.unwrap();
    assert_eq!(count_holdings(api, &admitted, Local).await, Ok(1));
    let lagging = authenticate(api, new).await.unwrap_err();
    assert_eq!((lagging.retry(), CredentialRefusal::from_problem(&lagging)), (Retry::Elsewhere, None), "{lagging}");

    for node in others {
        cluster.spawn_node(node).await;
    }
    let current =
        eventually(|| async { count_holdings(api, &authenticate(api, new).await.ok()?, Linearizable).await.ok() });
    assert_eq!(current.await, 2);
    assert_invalid(count_holdings(api, &admitted, Local).await);
}
