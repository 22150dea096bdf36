//! Tests of commands, desks and provers whose endpoints point to two different ledgers, or to a ledger that is
//! recreated while they run.

use std::path::Path;
use std::process::{Command, Output};

use client::{Addressee, Consistency, LedgerMismatch, Problem};
use ledger::ClusterId;
use proto::wire;
use proto::wire::admin_client::AdminClient;
use test_cluster::addresses::reserve_free_addresses;
use test_cluster::clients::connect;
use test_cluster::provers;

use super::clients::{commit_sample_transaction, eventually, key, with_timeout};
use super::process::NodeProcess;
use crate::fixtures::http::Request;
use crate::fixtures::process::TestProcess;

const ANY_LOCAL_PORT: &str = "127.0.0.1:0";

/// Starts a ledger, and returns its identity.
async fn start_ledger(directory: &Path, name: &str, listen: &str) -> (NodeProcess, Addressee) {
    let node = NodeProcess::start_for_ledger(directory, 1, name, listen).unwrap();
    let served = node.client().survey().await.unwrap().pop().unwrap().unwrap();
    assert!(served.incarnation().is_some());
    (node, served)
}

async fn run_seriatim(arguments: &[&str], endpoints: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seriatim"));
    command.args(arguments).args(["--endpoint", endpoints]).env_remove("SERIATIM_CLUSTER");
    with_timeout(tokio::task::spawn_blocking(move || command.output().unwrap())).await.unwrap()
}

async fn fetch_status(node: &NodeProcess, addressee: Option<Addressee>) -> Result<wire::NodeStatus, Problem> {
    let mut request = tonic::Request::new(wire::GetStatusRequest {});
    addressee.inspect(|addressee| addressee.name_in(request.metadata_mut()));
    let mut admin = AdminClient::connect(format!("http://{}", node.grpc_address)).await.unwrap();
    Ok(admin.get_status(request).await?.into_inner())
}

async fn fetch_metrics(node: &NodeProcess) -> String {
    Request::new(&node.http_address, "GET /metrics").fetch_text().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_refuses_calls_for_another_ledger_and_counts_them() {
    let directory = tempfile::tempdir().unwrap();
    let (node, identity) = start_ledger(directory.path(), "test", ANY_LOCAL_PORT).await;
    let rows = [
        (identity, None),
        (Addressee::new(identity.ledger(), None), None),
        (Addressee::new(ClusterId::of_name("other"), None), Some(LedgerMismatch::OtherLedger)),
        (Addressee::new(identity.ledger(), Some([7; 16])), Some(LedgerMismatch::OtherIncarnation)),
    ];
    for (addressee, expected) in rows {
        let api = client::node_at(&node.grpc_address, None).unwrap().addressed(addressee).unwrap();
        let problems = [
            api.get_head(wire::GetHeadRequest::default()).await.err(),
            api.submit_batches().await.err(),
            api.watch_updates(wire::WatchUpdatesRequest::default()).await.err(),
            api.get_proof_status(wire::GetProofStatusRequest::default()).await.err(),
            fetch_status(&node, Some(addressee)).await.err(),
        ];
        assert_eq!(problems.map(|problem| problem.map(|it| LedgerMismatch::of(&it).unwrap())), [expected; 5]);
    }
    assert!(fetch_metrics(&node).await.contains("\nseriatim_misaddressed_calls_total 10\n"));
    assert_eq!(node.process.log().matches("refused a client request for another ledger").count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_and_desks_refuse_mixed_endpoints_unless_the_ledger_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    let (other, _) = start_ledger(path("other").as_ref(), "other", ANY_LOCAL_PORT).await;
    let (venue, _) = start_ledger(path("venue").as_ref(), "venue", ANY_LOCAL_PORT).await;
    let (both, key_file, desk) = (format!("{},{}", other.grpc_address, venue.grpc_address), path("key"), path("desk"));
    key(1).save(key_file.as_ref()).unwrap();
    let (admin, wallet) = (["admin", "keep-history", "1h"], ["wallet", "--key", &key_file, "issue", "USD", "5"]);
    for command in [&admin[..], &wallet, &["desk", "--http-listen", ANY_LOCAL_PORT, "--data-dir", &desk]] {
        let refused = run_seriatim(command, &both).await;
        let errors = String::from_utf8(refused.stderr).unwrap();
        assert!(
            !refused.status.success() && errors.contains("\"other\"") && errors.contains("\"venue\""),
            "{errors}"
        );
    }
    for command in [&admin[..], &wallet] {
        let with_cluster = [command, &["--cluster", "venue"]].concat();
        assert!(!run_seriatim(&with_cluster, &other.grpc_address).await.status.success());
        let output = run_seriatim(&with_cluster, &both).await;
        assert!(output.status.success(), "{output:?}");
    }
    for (node, is_changed) in [(other, false), (venue, true)] {
        assert_eq!(fetch_status(&node, None).await.unwrap().keep_history_ms == Some(3_600_000), is_changed);
        assert_eq!(node.client().all_holdings(&key(1).party()).await.unwrap().len(), usize::from(is_changed));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_a_desk_and_a_prover_stop_when_their_ledger_has_a_new_incarnation() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let (node, _) = start_ledger(&path("first"), "test", &reserve_free_addresses(1)[0].to_string()).await;
    let (address, client) = (node.grpc_address.clone(), connect([&node.grpc_address]));
    commit_sample_transaction(&client).await;
    assert!(run_seriatim(&["admin", "add-prover", &key(7).party().to_string()], &address).await.status.success());
    let prover = provers::start(std::slice::from_ref(&address), 7, &path("prover"));
    provers::wait_until_attested(&client).await;
    let mut command = Command::new(env!("CARGO_BIN_EXE_seriatim"));
    command.args(["desk", "--attached", "--ready-json", "--http-listen", ANY_LOCAL_PORT, "--endpoints", &address]);
    command.arg("--data-dir").arg(path("desk"));
    let mut desk = TestProcess::spawn_and_read_addresses(&mut command, Some(&path("desk.log"))).unwrap();

    node.stop();
    let _second = start_ledger(&path("second"), "test", &address).await;
    let problem = client.head(Consistency::Local).await.unwrap_err();
    assert_eq!(LedgerMismatch::of(&problem), Some(LedgerMismatch::OtherIncarnation), "{problem}");
    assert!(eventually(|| async { prover.metrics().stuck_reason }).await.contains("restored from a backup"));
    assert!(!desk.wait_for_exit_status().await.success());
    let log = desk.log();
    assert!(log.contains("restored from a backup") && log.contains("--new-journal"), "{log}");
}
