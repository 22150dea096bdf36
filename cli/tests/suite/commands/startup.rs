//! Tests of scripts that start processes and use them without waiting for readiness.

use std::fs;
use std::process::Command;

use serde_json::Value;
use test_cluster::addresses::reserve_free_addresses;

use super::basics::seriatim;
use super::support::eventually;
use crate::fixtures::process::TestProcess;

#[tokio::test]
async fn a_command_waits_for_a_cluster_that_is_still_forming() {
    let (directory, addresses) = (tempfile::tempdir().unwrap(), reserve_free_addresses(2));
    let spawn = |name: &str, line: String| {
        let mut command = seriatim(&line.split(' ').collect::<Vec<_>>());
        TestProcess::spawn(command.current_dir(&directory), &directory.path().join(name), None)
    };
    let node = |id: usize| {
        let (members, listen) = (format!("1={},2={}", addresses[0], addresses[1]), addresses[id - 1]);
        let options = format!("--id {id} --data-dir {id} --members {members} --listen {listen}");
        spawn("nodes.log", format!("node --attached --initialize --http-listen 127.0.0.1:0 {options}"))
    };
    let _first = node(1);
    eventually(|| async { std::net::TcpStream::connect(addresses[0]).ok() }).await;
    let commands = [("references", "keep-references everything"), ("members", "members"), ("backup", "backup copy")];
    let commands =
        commands.map(|(log, line)| (log, spawn(log, format!("admin {line} --json --endpoint {}", addresses[0]))));
    let output = |log: &str| fs::read_to_string(directory.path().join(log)).unwrap();
    for (log, _) in &commands {
        eventually(|| async { output(log).find('\n') }).await;
        assert!(output(log).starts_with("waiting: 324 Starting"), "{}", output(log));
    }
    let _second = node(2);
    for (log, mut command) in commands {
        assert!(command.wait_for_exit_status().await.success(), "{}", output(log));
    }
    assert_eq!(output("members").matches(r#""key": ""#).count(), 2, "{}", output("members"));
}

/// Runs a script in a new network namespace, in which the default ports are free. `$0` is the binary.
fn run_with_free_ports(script: &str) -> std::process::Output {
    let directory = tempfile::tempdir().unwrap();
    // Run the script in its own PID namespace, so that all its processes are killed when it exits.
    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--kill-child", "--mount-proc", "bash", "-ec"]);
    command.arg(format!("ip link set lo up\n{script}")).arg(env!("CARGO_BIN_EXE_seriatim"));
    command.current_dir(&directory).env("TMPDIR", directory.path()).output().unwrap()
}

#[test]
#[ignore = "needs root"]
fn an_audit_does_not_warn_about_a_default_address_that_no_node_uses() {
    let output = run_with_free_ports(
        r#"exec 3< <("$0" dev --json --example --provers 0 2>/dev/null)
        head -n 1 <&3
        "$0" trust update --trust data/dev-trust.toml
        "$0" verify ledger --trust data/dev-trust.toml"#,
    );
    assert!(output.status.success() && !String::from_utf8_lossy(&output.stderr).contains("7400"), "{output:?}");
}

#[test]
#[ignore = "needs root"]
fn two_development_clusters_start_concurrently() {
    let output = run_with_free_ports(
        r#"exec 3< <("$0" dev --json --example --nodes 1) 4< <("$0" dev --json --example --nodes 1)
        head -n 1 <&3; head -n 1 <&4"#,
    );
    let clusters: Vec<Value> = serde_json::Deserializer::from_slice(&output.stdout).into_iter().flatten().collect();
    assert_eq!(clusters.len(), 2, "{output:?}");
    let has_default_ports = |cluster: &Value| {
        [cluster["endpoints"][0] == "127.0.0.1:7401", cluster["desk"].as_str().unwrap() == "127.0.0.1:7801"]
    };
    let mut found: Vec<_> = clusters.iter().map(has_default_ports).collect();
    found.sort_unstable();
    assert_eq!(found, [[false; 2], [true; 2]], "{clusters:?}");
}

#[test]
#[ignore = "needs root"]
fn a_second_example_cluster_keeps_the_trust_file_of_the_first() {
    let output = run_with_free_ports(
        r#"dev() { "$0" dev --json --example --nodes 1 --validators 0 --provers 0 --data-dir $1; }
        exec 3< <(dev first) && head -n 1 <&3
        exec 4< <(dev second) && head -n 1 <&4
        cmp first/trust.toml data/dev-trust.toml
        "$0" wallet --key data/desk/keys/alice.key transfer bob 1.00 USD --reference P
        "$0" wallet --key data/desk/keys/alice.key proof P --output proof
        "$0" verify proof proof --trust data/dev-trust.toml
        ! "$0" verify proof proof --trust second/trust.toml"#,
    );
    let reported = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && reported.contains("belongs to another running"), "{output:?}");
    assert!(reported.contains("the cluster that issued the proof"), "{reported}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_development_cluster_explains_that_it_cannot_replace_a_node() {
    let directory = tempfile::tempdir().unwrap();
    let arguments = ["--validators=0", "--provers=0", "--data-dir", directory.path().to_str().unwrap()];
    let dev = crate::fixtures::process::start_dev(&arguments).await;
    assert!(tokio::task::block_in_place(|| dev.interrupt()));
    fs::remove_dir_all(directory.path().join("node-2")).unwrap();
    let output = tokio::process::Command::from(seriatim(&["dev"])).args(arguments).output().await.unwrap();
    let reported = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && reported.contains("the data of node-2 is missing"), "{output:?}");
}

#[test]
fn list_settings_accept_arrays_in_every_role() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let addresses = "['a:1', 'b:2']";
    for (roles, key, array, joined) in [
        ("node", "members", "['1=a:1', '2=b:2']", "1=a:1,2=b:2"),
        ("node", "validators", "[]", ""),
        ("node", "preferred-leaders", "[2, '1']", "2,1"),
        ("validator prover", "nodes", addresses, "a:1,b:2"),
        ("desk", "endpoints", addresses, "a:1,b:2"),
        ("desk", "asset-strategies", "['A=serial', 'B=serial']", "A=serial,B=serial"),
        ("node validator prover desk", "accept-lost", "['key']", "key"),
    ] {
        fs::write(&file, format!("{key} = {array}")).unwrap();
        for role in roles.split(' ') {
            let output = seriatim(&[role, "--print-config", "--config"]).arg(file.path()).output().unwrap();
            assert!(String::from_utf8_lossy(&output.stdout).contains(&format!("{key} = {joined:?}")), "{output:?}");
        }
    }
}

#[test]
fn errors_shorten_oversized_arguments() {
    for (option, code) in [("--id", 2), ("--config", 1)] {
        let output = seriatim(&["node", option, &"z".repeat(100_000)]).output().unwrap();
        assert!(output.status.code() == Some(code) && output.stderr.len() < 2_000, "{option}");
    }
}
