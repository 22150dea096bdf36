//! Tests of basic commands, run as subprocesses the way users run them.

use std::process::{Command, Output};
use std::time::{Duration, Instant};

use ledger::ClusterId;
use serde_json::Value;

use super::support::{TEST_CLUSTER_NAME, TestCluster, build_signed_issuance, commit, eventually, key};

pub(crate) fn seriatim(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seriatim"));
    command.args(arguments);
    command
}

pub(crate) fn stdout_text(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

pub(crate) fn stderr_text(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

pub(crate) async fn run(arguments: &[&str]) -> Output {
    let mut command = seriatim(arguments);
    tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

#[test]
fn generated_reference_pages_are_up_to_date() {
    for (flag, page) in [("--all", "errors.md"), ("--settings", "configuration.md"), ("--limits", "limits.md")] {
        let generated = stdout_text(&seriatim(&["explain", flag, "--markdown"]).output().unwrap());
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference").join(page);
        let checked_in = std::fs::read_to_string(path).unwrap_or_default();
        assert_eq!(generated, checked_in, "run: seriatim explain {flag} --markdown > docs/reference/{page}");
    }
}

#[test]
fn every_role_has_its_settings_listed() {
    let listed = seriatim(&["explain", "--settings", "--json"]).output().unwrap();
    let listed: Vec<serde_json::Value> = serde_json::from_slice(&listed.stdout).unwrap();
    let keys = |role: &str| listed.iter().filter(|each| each["role"] == role).count();
    assert!(keys("node") > 10 && keys("validator") > 5 && keys("prover") > 5, "{listed:?}");
}

#[test]
fn errors_are_explained_by_number_or_name() {
    let by_number = seriatim(&["explain", "206"]).output().unwrap();
    assert_eq!(stdout_text(&by_number), stdout_text(&seriatim(&["explain", "inputspent"]).output().unwrap()));
    let wrong = seriatim(&["explain", "9999"]).output().unwrap();
    assert!(!wrong.status.success() && stderr_text(&wrong).contains("explain --all"));
}

#[test]
fn a_flag_overrides_the_environment_which_overrides_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("node.toml");
    std::fs::write(&file, "cluster = \"file\"\nid = 3").unwrap();
    let file = file.to_str().unwrap();
    let config = ["--config", file];
    for (flag, environment, with_file, expected) in [
        (Some("flag"), Some("environment"), true, Some("flag")),
        (None, Some("environment"), true, Some("environment")),
        (None, None, true, Some("file")),
        (Some("flag"), None, false, Some("flag")),
        (None, None, false, None),
    ] {
        let mut command = seriatim(&["node", "--print-config"]);
        command.env_remove("SERIATIM_CLUSTER");
        if with_file {
            command.args(config);
        }
        if let Some(flag) = flag {
            command.args(["--cluster", flag]);
        }
        if let Some(environment) = environment {
            command.env("SERIATIM_CLUSTER", environment);
        }
        let printed: toml::Table = stdout_text(&command.output().unwrap()).parse().unwrap();
        assert_eq!(printed.get("cluster").and_then(|cluster| cluster.as_str()), expected);
        assert_eq!(printed.contains_key("id"), with_file);
    }
}

#[test]
fn contradictory_settings_are_refused_with_advice() {
    let refused = seriatim(&["node", "--id", "4", "--members", "1=a:1,2=b:2"]).output().unwrap();
    assert!(!refused.status.success() && stderr_text(&refused).contains("does not list this node"));
    let refused = seriatim(&["validator", "--listen", "0.0.0.0:0"]).output().unwrap();
    assert!(!refused.status.success() && stderr_text(&refused).contains("--advertise"));
}

#[test]
fn completions_are_generated_for_every_shell() {
    for shell in ["bash", "zsh", "fish"] {
        assert!(stdout_text(&seriatim(&["completions", shell]).output().unwrap()).contains("seriatim"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_commands_show_the_cluster_status_and_change_its_configuration() {
    let cluster = TestCluster::start(3).await;
    let endpoint = cluster.address(cluster.follower().await);
    let endpoint_flags = ["--endpoint", "127.0.0.1:1", "--endpoint", endpoint.as_str()];
    // Wait until all nodes are ready and the cluster has an incarnation id. A node is ready before that id is assigned,
    // but then becomes unready until it has registered its start.
    eventually(|| async {
        let shown = stdout_text(&run(&[&["admin", "status"][..], &endpoint_flags].concat()).await);
        let ready = shown.lines().filter(|line| line.contains("ready")).count();
        (ready == 3 && shown.contains("active from batch")).then_some(())
    })
    .await;
    let members_output = run(&[&["admin", "members", "--json"][..], &endpoint_flags].concat()).await;
    let members: Value = serde_json::from_str(&stdout_text(&members_output)).unwrap();
    assert_eq!(members["members"].as_array().unwrap().len(), 3);
    let validator = key(7).party().to_string();
    let added = run(&[&["admin", "add-validator", &validator][..], &endpoint_flags].concat()).await;
    assert_eq!(stdout_text(&added), "1 added\n");
    let refused = run(&[&["admin", "require-certificates", "50", "--json"][..], &endpoint_flags].concat()).await;
    let problem: Value = serde_json::from_str(&stdout_text(&refused)).unwrap();
    assert!(!refused.status.success() && problem["code"] == 310 && stderr_text(&refused).contains("What to do:"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_reports_its_health_and_joins_in_one_step() {
    let mut cluster = TestCluster::start(3).await;
    cluster.spawn_node(4).await;
    let http = cluster.http_url(4).trim_start_matches("http://").to_owned();
    let probe_health = |probe: &'static str, http: String| async move {
        let output = run(&["health", probe, "--http", &http]).await;
        (output.status.code(), stdout_text(&output).trim().to_owned())
    };
    for (probe, code) in [("live", 0), ("startup", 0), ("ready", 1)] {
        assert_eq!(probe_health(probe, http.clone()).await, (Some(code), "not initialized".to_owned()), "{probe}");
    }
    let (endpoint, address) = (cluster.address(1), cluster.address(4));
    let join = ["admin", "join", "4", address.as_str(), "--endpoint", endpoint.as_str()];
    for _again in 0..2 {
        let joined = run(&join).await;
        assert_eq!(stdout_text(&joined), "node 4 votes\n", "{}", stderr_text(&joined));
    }
    eventually(|| async { (probe_health("ready", http.clone()).await == (Some(0), "ready".to_owned())).then_some(()) })
        .await;
    let unreachable = run(&["health", "--http", "127.0.0.1:1"]).await;
    assert!(
        unreachable.status.code() == Some(1)
            && stderr_text(&unreachable).contains("no HTTP server responds at 127.0.0.1:1")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_file_is_created_once_and_can_register_a_validator_or_prover() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("keys/validator.key");
    let file = file.to_str().unwrap();
    let generated = stdout_text(&run(&["key", file]).await);
    assert_eq!((generated.len(), generated == stdout_text(&run(&["key", file]).await)), (65, true));

    let cluster = TestCluster::start(1).await;
    let endpoint = cluster.address(1);
    for (set, expected) in
        [("add-validator", "1 added\n"), ("add-validator", "nothing to change\n"), ("add-prover", "1 added\n")]
    {
        let admitted = run(&["admin", set, "--key-file", file, "--endpoint", endpoint.as_str()]).await;
        assert_eq!(stdout_text(&admitted), expected, "{}", stderr_text(&admitted));
    }
    let configured = cluster.node(1).replica().state().configuration();
    let party = generated.trim().parse().unwrap();
    assert!(configured.validators.keys.contains(&party) && configured.provers.keys.contains(&party));
    let missing = run(&["admin", "add-validator", "--key-file", "/nowhere", "--endpoint", endpoint.as_str()]).await;
    assert!(!missing.status.success() && stderr_text(&missing).contains("/nowhere"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receipt_is_verified_offline_in_every_form() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 100).await;
    commit(&client, &transaction).await;
    let keys = cluster.node_keys();
    let receipt = eventually(|| async {
        let receipt = client.receipt(&transaction.id()).await.unwrap();
        receipt.verify(&ClusterId::of_name(TEST_CLUSTER_NAME), &keys, 3).is_ok().then_some(receipt)
    })
    .await;
    drop(cluster);

    let directory = tempfile::tempdir().unwrap();
    let bytes = ledger::identifier::canonical_bytes(&receipt);
    let forms: [(&str, Vec<u8>); 3] = [
        ("bytes", bytes.clone()),
        ("hex", hex::encode(&bytes).into_bytes()),
        ("json", json::receipt(&receipt).to_string().into_bytes()),
    ];
    let keys: Vec<String> = keys.iter().map(ToString::to_string).collect();
    for (name, content) in forms {
        let file = directory.path().join(name);
        std::fs::write(&file, content).unwrap();
        let file = file.to_str().unwrap();
        let verify = [
            "verify",
            "receipt",
            file,
            "--cluster",
            TEST_CLUSTER_NAME,
            "--node-key",
            &keys.join(","),
            "--require",
            "3",
        ];
        let proved = run(&verify).await;
        assert!(
            proved.status.success() && stdout_text(&proved).contains(&transaction.id().to_string()),
            "{}",
            stderr_text(&proved)
        );
        let other = ["verify", "receipt", file, "--cluster", "another", "--node-key", &keys[0], "--json"];
        let refused = run(&other).await;
        let verdict: Value = serde_json::from_str(&stdout_text(&refused)).unwrap();
        assert!(!refused.status.success() && verdict["valid"] == false);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alice_and_bob_swap_from_the_command_line() {
    let cluster = TestCluster::start(1).await;
    let directory = tempfile::tempdir().unwrap();
    let endpoint = cluster.address(1);
    let wallet = async |name: &str, command: &[&str]| {
        let file = directory.path().join(name);
        let begin = ["wallet", "--key", file.to_str().unwrap(), "--endpoint", endpoint.as_str()];
        let output = run(&[&begin[..], command].concat()).await;
        assert!(output.status.success(), "{command:?}: {}", stderr_text(&output));
        stdout_text(&output).trim().to_owned()
    };
    let (alice, bob) = (wallet("alice", &["keygen"]).await, wallet("bob", &["keygen"]).await);
    assert_eq!(wallet("alice", &["address"]).await, alice);
    wallet("alice", &["issue", "CASH", "1000"]).await;
    wallet("bob", &["issue", "BOND", "50"]).await;
    let (cash, bond) = (format!("CASH@{alice}"), format!("BOND@{bob}"));
    wallet("alice", &["propose", &bob, "100", "CASH", "5", &bond]).await;
    let proposals: Value = serde_json::from_str(&wallet("bob", &["list-proposals", "--json"]).await).unwrap();
    let terms = proposals[0]["terms"]["id"].as_str().unwrap();
    wallet("bob", &["accept", terms]).await;
    wallet("alice", &["propose", &bob, "900", "CASH", "5", &bond]).await;
    let proposals: Value = serde_json::from_str(&wallet("alice", &["proposals", "--json"]).await).unwrap();
    wallet("alice", &["withdraw", proposals[0]["terms"]["id"].as_str().unwrap()]).await;
    wallet("bob", &["transfer", &alice, "30", &cash]).await;

    let balance: Value = serde_json::from_str(&wallet("alice", &["balance", "--json"]).await).unwrap();
    let free = |asset: &str| {
        let rows = balance.as_array().unwrap();
        rows.iter().find(|row| row["asset"] == asset).unwrap()["free"].clone()
    };
    assert_eq!((free(&cash), free(&bond)), ("930".into(), "5".into()));
    let history: Value = serde_json::from_str(&wallet("alice", &["history", "--json"]).await).unwrap();
    let net = |line: &Value| {
        let mut moved = line["net"].as_array().unwrap().iter();
        moved.find(|moved| moved["asset"] == cash).unwrap()["quantity"].as_str().unwrap().to_owned()
    };
    let nets: Vec<String> = history.as_array().unwrap().iter().map(net).collect();
    // Alice's net cash changes are, in order: issuance, proposal, settlement, second proposal, its withdrawal, and a
    // payment from Bob.
    assert_eq!(nets, ["1000", "0", "-100", "0", "0", "30"]);
}

/// In a container the command runs as process 1, for which the kernel ignores `SIGTERM` unless a handler is installed.
#[test]
#[ignore = "needs root"]
fn a_command_running_as_process_1_exits_on_sigterm() {
    let mut unshare = Command::new("unshare");
    unshare.args(["--pid", "--fork", "--kill-child", env!("CARGO_BIN_EXE_seriatim")]);
    let waiting = unshare.args(["health", "ready", "--http", "127.0.0.1:1", "--within", "10min"]).spawn();
    let mut unshare_process = waiting.expect("this test needs unshare");
    let parent = procfs::process::Process::new(unshare_process.id().try_into().unwrap()).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    let mut was_signalled = false;
    while unshare_process.try_wait().unwrap().is_none() {
        if let Ok(children) = parent.task_main_thread().and_then(|task| task.children())
            && let Some(child) = children.first().map(u32::to_string)
        {
            // A signal that arrives before the command installs its handler is lost, so keep sending it.
            was_signalled = Command::new("kill").args(["-TERM", &child]).status().unwrap().success() || was_signalled;
        }
        if Instant::now() > deadline {
            unshare_process.kill().unwrap();
            panic!("the command did not exit");
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(was_signalled, "this test needs the right to make a process namespace");
}

#[test]
fn a_process_that_may_use_only_one_core_starts_without_a_warning() {
    // Pin this thread to one core, so that the child process inherits that CPU affinity.
    let mut cores = rustix::thread::CpuSet::new();
    cores.set(rustix::thread::sched_getcpu());
    rustix::thread::sched_setaffinity(None, &cores).unwrap();
    let output = seriatim(&["explain", "206"]).output().unwrap();
    assert_eq!((output.status.success(), stderr_text(&output).as_str()), (true, ""));
}

#[test]
fn the_version_output_shows_the_commit_the_protocol_and_the_build_type() {
    let printed = stdout_text(&seriatim(&["--version"]).output().unwrap());
    let start = format!("seriatim {} (commit ", env!("CARGO_PKG_VERSION"));
    let (commit, rest) = printed.strip_prefix(&start).and_then(|rest| rest.split_once(", ")).expect(&printed);
    assert_eq!(commit, env!("SERIATIM_COMMIT"));
    let build = if cfg!(debug_assertions) { ", quick build" } else { "" };
    assert_eq!(rest, format!("protocol {}{build})\n", ledger::protocol::Protocol::NEWEST));
}
