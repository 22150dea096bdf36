//! Tests restoring a governed ledger, as described in the backup and restore runbook.

use serde_json::Value;

use super::clients::{commit_sample_transaction, eventually};
use super::governors::{public_key, run_admin_ok, sign};
use super::load::assert_same_ledger;
use super::runner::{LEDGER_NAME, RunbookRunner, http_get, run_seriatim, stderr_text};

const PAGE: &str = include_str!("../../../../docs/runbooks/backup-and-restore.md");
const TESTED_SECTIONS: &[&str] = &["Restore a ledger with governors"];

async fn run_line(line: String) -> String {
    let output = run_seriatim(line.split(' ').map(str::to_owned).collect()).await;
    assert!(output.status.success(), "{line}: {}", stderr_text(&output));
    String::from_utf8(output.stdout).unwrap()
}

fn addresses(runner: &RunbookRunner, hosts: [char; 3]) -> String {
    hosts.map(|host| runner.grpc_address(host)).join(",")
}

/// Starts a governed cluster, backs it up from two different nodes, and kills it. Returns the paths of the backup
/// directory and the backup repository.
///
/// As in a package deployment, the nodes are the only validators, and two validator certificates are required.
async fn back_up_and_kill_cluster(runner: &RunbookRunner) -> [String; 2] {
    let _old = runner.start_cluster(&["--validators", &addresses(runner, ['a', 'b', 'c'])]).await;
    let governors = [public_key(runner, "ann.key").await, public_key(runner, "bob.key").await].join(",");
    run_admin_ok(runner, &format!("appoint-governors {governors} --required 2 --prepare appoint.txt")).await;
    run_admin_ok(runner, "require-certificates 2 --prepare appoint.txt").await;
    sign(runner, "appoint.txt", &["ann", "bob"]).await;
    run_admin_ok(runner, "submit appoint.txt").await;
    commit_sample_transaction(&runner.client("abc")).await;
    assert_same_ledger(runner, "abc").await;
    let [plain, repository] = ["plain", "repository"].map(|name| runner.path(name).display().to_string());
    run_line(format!("admin backup {plain} --endpoint {}", runner.grpc_address('b'))).await;
    run_line(format!("backups run {repository} --once --endpoint {}", runner.grpc_address('c'))).await;
    [plain, repository]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_runbook_commands_restore_a_governed_ledger() {
    let mut runner = RunbookRunner::new(PAGE);
    for file in ["ann.key", "bob.key", "restore.txt"] {
        runner.replacements.push((file, runner.path(file).display().to_string()));
    }
    let [plain, repository] = back_up_and_kill_cluster(&runner).await;
    let verified: Value = serde_json::from_str(&run_line(format!("verify backup {plain} --json")).await).unwrap();
    let state = verified["state"].as_str().unwrap().to_owned();
    assert!(run_line(format!("verify backup {repository}")).await.contains(&state));

    let d = runner.hosts[&'d'].clone();
    let node =
        format!("--cluster {LEDGER_NAME} --id 4 --advertise {} --data-dir {}", d.grpc_address, d.data_dir.display());
    assert!(run_line(format!("restore {repository} {node} --hold")).await.contains(&format!("--accept-state {state}")));
    let validators = addresses(&runner, ['d', 'e', 'f']);
    let line =
        format!("node {node} --validators {validators} --listen {} --http-listen {}", d.grpc_address, d.http_address);
    let _d = runner.spawn("d", line.split(' ').map(str::to_owned).collect());
    eventually(|| async { (runner.http_status('d').await["health"] == "awaiting the governors").then_some(()) }).await;
    assert!(http_get(&d.http_address, "/health/ready").is_none());

    runner.replacements.push(("STATE", state.to_uppercase()));
    let _others = [('e', "5 --members 4=d:7400 --accept-state STATE"), ('f', "6 --members 4=d:7400,5=e:7400 --governed")].map(
        |(host, settings)| {
            let line = format!(
                "seriatim node --cluster venue --id {settings} --data-dir /var/lib/seriatim --listen 0.0.0.0:7400 --http-listen \
                 0.0.0.0:7480 --advertise {host}:7400 --validators d:7400,e:7400,f:7400"
            );
            runner.spawn_runbook_command(host, &line)
        },
    );
    for host in ['e', 'f'] {
        runner.http_status(host).await;
    }
    let without_join = format!(
        "admin approve-restore --prepare {} --endpoint {}",
        runner.path("restore.txt").display(),
        d.grpc_address
    );
    let refused = stderr_text(&run_seriatim(without_join.split(' ').map(str::to_owned).collect()).await);
    assert!(refused.contains("requires 2 validator keys, but only 1") && refused.contains("--join"), "{refused}");
    let description = runner
        .run_ok("seriatim admin approve-restore --join 5=e:7400,6=f:7400 --prepare restore.txt --endpoint d:7400")
        .await;
    assert!(description.contains(&state), "{description}");
    // Check that `join --prepare` can still add a node to a prepared restore approval, as in earlier releases.
    let file = runner.path("extended.txt").display().to_string();
    run_line(format!(
        "admin approve-restore --join 5={} --prepare {file} --endpoint {}",
        runner.grpc_address('e'),
        d.grpc_address
    ))
    .await;
    let extended =
        run_line(format!("admin join 6 {} --prepare {file} --endpoint {}", runner.grpc_address('f'), d.grpc_address))
            .await;
    assert!(extended.contains("node 5") && extended.contains("node 6"), "{extended}");
    for line in [
        "sign restore.txt --key-file ann.key",
        "sign restore.txt --key-file bob.key",
        "submit restore.txt --endpoint d:7400",
        "join 5 e:7400 --endpoint d:7400",
        "join 6 f:7400 --endpoint d:7400",
    ] {
        runner.run_ok(&format!("seriatim admin {line}")).await;
    }
    let log = std::fs::read_to_string(runner.path("d.log")).unwrap();
    assert!(log.contains("approves a restore to batch") && !log.contains("RemoveProvers"), "{log}");
    runner.wait_for_leader("def").await;
    assert_eq!(runner.status('f').await["restore_held"], true);
    run_line(format!("admin resume --endpoint {}", runner.grpc_address('e'))).await;
    commit_sample_transaction(&runner.client("ef")).await;
    assert_same_ledger(&runner, "def").await;
    runner.assert_all_ran_in(TESTED_SECTIONS);
}
