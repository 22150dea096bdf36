//! Tests the gRPC and HTTP endpoints that serve batch evidence and attestations.

use checker::attestation::{Findings, ProofStatistics, Versions};
use checker::collect::{self, BatchClaims};
use checker::{Attestation, Chunk, Finding, Replay, Statement, Verdict};
use client::{Client, Consistency};
use futures::StreamExt;
use futures::future::join_all;
use ledger::batch::BatchRecord;
use ledger::identifier::canonical_bytes;
use ledger::{ClusterId, RecordedOutcome, Rejection};
use proto::{ProblemKind, wire};

use crate::provers::register_provers;
use crate::support::{TEST_CLUSTER_NAME, TestCluster, build_signed_issuance, commit, key, with_timeout};

async fn fetch_evidence(client: &Client, from: u64, to: u64) -> Vec<BatchRecord> {
    let mut stream = with_timeout(client.evidence(from)).await.unwrap();
    let mut records = Vec::new();
    for batch in from..=to {
        let record = with_timeout(stream.next()).await.unwrap().unwrap();
        assert_eq!(record.head.batch, batch);
        records.push(record);
    }
    records
}

fn genesis_replay() -> Replay {
    Replay::genesis(ClusterId::of_name(TEST_CLUSTER_NAME), 0, 1)
}

/// Splits the batch records into chunks, checks each chunk with `replay`, and returns the chunks.
fn replay_records(records: &[BatchRecord], replay: &mut Replay) -> Result<Vec<Chunk>, Finding> {
    let mut all = Vec::new();
    for record in records {
        for chunk in collect::chunks(&BatchClaims::from_record(record).unwrap(), replay) {
            replay.accept(&chunk)?;
            all.push(chunk);
        }
    }
    Ok(all)
}

/// Simulates a prover that receives no response, and resubmits its attestation to other nodes while the first request
/// is still in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_attestation_submitted_to_several_nodes_concurrently_is_committed_once() {
    let cluster = TestCluster::start(3).await;
    register_provers(&cluster, &[7], 0).await;
    let nodes = [1, 2, 3].map(|node| cluster.client_for_node(node));
    let (mut replay, mut predecessor) = (genesis_replay(), Attestation::NONE);
    for round in 1..=20 {
        let head = nodes[0].position(Consistency::Linearizable).await.unwrap();
        let records = fetch_evidence(&nodes[0], replay.frontier().batch + 1, head.batch).await;
        let mut findings = attestation(&replay_records(&records, &mut replay).unwrap(), 7).findings;
        findings.predecessor = predecessor;
        let attested = findings.sign(key(7).signing_key());
        predecessor = attested.hash();
        let submissions = nodes.iter().chain(&nodes).map(|node| node.submit_attestation(&attested));
        for result in with_timeout(join_all(submissions)).await {
            result.unwrap();
        }
        let status = nodes[0].proof_status(Consistency::Linearizable).await.unwrap();
        assert_eq!(status.attestations, round);
        commit(&nodes[0], &build_signed_issuance(&nodes[0], &key(1), key(2).party(), 1).await).await;
    }
}

/// Returns an attestation that declares `chunks` proved, signed by test key `number`. No solver is run.
fn attestation(chunks: &[Chunk], number: u8) -> Attestation {
    let findings = Findings {
        statement: Statement::of(chunks).unwrap(),
        verdict: Verdict::Proved,
        versions: Versions { checker: 1, encoder: 1, solver: "none".to_owned() },
        patterns: Vec::new(),
        statistics: ProofStatistics::default(),
        predecessor: Attestation::NONE,
    };
    findings.sign(key(number).signing_key())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_serve_the_same_evidence_from_any_batch() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client();
    for quantity in 1..6 {
        commit(&client, &build_signed_issuance(&client, &key(1), key(2).party(), quantity).await).await;
    }
    let head = client.position(Consistency::Linearizable).await.unwrap();
    let records = fetch_evidence(&cluster.client_for_node(1), 1, head.batch).await;
    for node in 2..=3 {
        assert_eq!(fetch_evidence(&cluster.client_for_node(node), 1, head.batch).await, records);
        assert_eq!(fetch_evidence(&cluster.client_for_node(node), 4, head.batch).await, records[3..]);
    }
    let mut replay = genesis_replay();
    replay_records(&records, &mut replay).unwrap();
    assert!(replay.frontier().agrees_with(&head));

    // after a restart, the node reads the evidence from disk instead of memory
    cluster.stop_node(2).await;
    cluster.start_node(2).await;
    assert_eq!(fetch_evidence(&cluster.client_for_node(2), 1, head.batch).await, records);
    // a stream that starts after the last batch returns the batches that follow
    let mut stream = cluster.client_for_node(2).evidence(head.batch + 1).await.unwrap();
    let batch = commit(&client, &build_signed_issuance(&client, &key(1), key(2).party(), 9).await).await;
    let mut last = head.batch;
    while last < batch {
        let record = with_timeout(stream.next()).await.unwrap().unwrap();
        assert_eq!(record.head.batch, last + 1);
        last += 1;
        replay_records(&[record], &mut replay).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn falsified_evidence_is_refuted_without_corrupting_the_replay() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let issued = build_signed_issuance(&client, &key(1), key(2).party(), 5).await;
    let batch = commit(&client, &issued).await;
    let records = fetch_evidence(&client, 1, batch).await;
    let mut replay = genesis_replay();
    let (last, before) = records.split_last().unwrap();
    replay_records(before, &mut replay).unwrap();
    let mut wrong = last.clone();
    let log_time = wrong.head.log_time;
    wrong.records[0].outcome = RecordedOutcome::Rejected(Rejection::Expired { log_time });
    match replay_records(&[wrong], &mut replay) {
        Err(Finding::Refuted(counterexample)) => {
            assert!(counterexample.transactions.iter().any(|named| named.id == issued.id()), "{counterexample}");
        }
        other => panic!("{other:?}"),
    }
    let mut another_head = last.clone();
    another_head.head.unspent = ledger::digest::UnspentDigest::default();
    assert!(matches!(replay_records(&[another_head], &mut replay), Err(Finding::Refuted(_))));
    replay_records(std::slice::from_ref(last), &mut replay).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn valid_attestations_can_be_listed_and_watched_and_invalid_ones_are_refused() {
    let cluster = TestCluster::start(3).await;
    let follower = cluster.follower().await;
    let client = cluster.client_for_node(follower);
    let chunks = {
        let head = client.position(Consistency::Linearizable).await.unwrap();
        replay_records(&fetch_evidence(&client, 1, head.batch).await, &mut genesis_replay()).unwrap()
    };
    let attested = attestation(&chunks, 7);
    let refused = client.submit_attestation(&attested).await.unwrap_err();
    assert_eq!(refused.kind, ProblemKind::AttestationRefused);
    assert!(refused.message.contains("not a trusted prover"), "{refused}");

    let mut watched = client.watch_attestations(0).await.unwrap();
    let add = vec![key(7).party().as_bytes().to_vec().into()];
    let request = wire::ConfigureProversRequest { add, ..Default::default() };
    with_timeout(cluster.admin_stub(follower).await.configure_provers(request)).await.unwrap();
    with_timeout(client.submit_attestation(&attested)).await.unwrap();
    with_timeout(client.submit_attestation(&attested)).await.expect("a repetition changes nothing");
    let mut other = attested.findings.clone();
    other.statistics.chunks += 1;
    let again = client.submit_attestation(&other.sign(key(7).signing_key())).await.unwrap_err();
    assert_eq!(again.kind, ProblemKind::AttestationRefused);

    assert_eq!(with_timeout(watched.next()).await.unwrap().unwrap().attestation, attested);
    let listed = client.attestations(1).await.unwrap();
    assert_eq!(listed.iter().map(|it| (it.number, &it.attestation)).collect::<Vec<_>>(), [(1, &attested)]);
    assert_eq!(client.attestations_of(1).await.unwrap()[0].attestation, attested);
    let last_batch = attested.findings.statement.last_batch;
    assert!(client.attestations_of(last_batch + 1).await.unwrap().is_empty());
    for (node, _) in cluster.running_nodes() {
        let status = cluster.client_for_node(node).proof_status(Consistency::Linearizable).await.unwrap();
        assert_eq!((status.attestations, status.attested_batch, status.required), (1, last_batch, 1));
        assert_eq!(status.prover(&key(7).party()).unwrap().last, Some(attested.hash()));
    }
    let url = format!("{}/v1/attestations?from=1", cluster.http_url(follower));
    let (code, view) = crate::http::get(url).await;
    assert_eq!((code, view["attestations"][0]["verdict"].as_str()), (200, Some("PROVED")));
    assert_eq!(view["attestations"][0]["canonical"], hex::encode(canonical_bytes(&attested)));
    let url = format!("{}/v1/evidence/1", cluster.http_url(follower));
    let (code, view) = crate::http::get(url).await;
    let record: BatchRecord = borsh::from_slice(&hex::decode(view["canonical"].as_str().unwrap()).unwrap()).unwrap();
    assert_eq!((code, record), (200, fetch_evidence(&client, 1, 1).await.remove(0)));
    let (code, _) = crate::http::get(format!("{}/v1/evidence/99999", cluster.http_url(follower))).await;
    assert_eq!(code, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attestations_do_not_depend_on_the_number_of_prover_workers() {
    let cluster = TestCluster::start(1).await;
    let (client, directory) = (cluster.client(), tempfile::tempdir().unwrap());
    register_provers(&cluster, &[1, 2, 4], 3).await;
    crate::provers::commit_transactions(&client, 30).await;
    let _provers = [1, 2, 4].map(|workers| {
        let mut options = crate::provers::options(workers, &directory.path().join(workers.to_string()));
        (options.worker_count, options.prover_settings.transactions_per_cache_audit) =
            (usize::from(workers).try_into().unwrap(), 7);
        crate::provers::start_with(options, &crate::provers::node_addresses(&cluster))
    });
    let (newest, mut attestations) =
        (crate::provers::wait_until_attested(&client).await, std::collections::BTreeMap::new());
    for batch in 1..=newest {
        attestations
            .extend(client.attestations_of(batch).await.unwrap().into_iter().map(|it| (it.number, it.attestation)));
    }
    // Merge each prover's attestations before comparing them, because their batch ranges depend on timing.
    let [one, two, four] = [1, 2, 4].map(|number| {
        let (mut evidence, mut patterns, mut total) =
            (Vec::new(), std::collections::BTreeSet::new(), ProofStatistics::default());
        for Attestation { findings, .. } in attestations.values().filter(|it| it.prover == key(number).party()) {
            evidence.extend(findings.statement.evidence.clone());
            patterns.extend(findings.patterns.clone());
            total.add(&ProofStatistics { solver_us: 0, total_us: 0, ..findings.statistics });
        }
        (evidence, patterns, total)
    });
    assert_eq!((one.2.transactions, one.2.audits), (30, 4 * 5), "each audited transaction has five obligations");
    assert_eq!([&two, &four], [&one; 2]);
}
