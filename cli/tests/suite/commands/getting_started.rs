//! Tests of the commands that new users try first.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use bench::proofs::{AttestationArrivalTimes, audit_proofs};
use bench::report::Report;
use client::{AuditOptions, TrustedNodes};
use ledger::Party;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_cluster::clients::connect;

use super::basics::{run, seriatim, stderr_text, stdout_text};
use super::support::{TestCluster, commit_sample_transaction, eventually, with_timeout};
use crate::fixtures::process::{TestProcess, start_dev};

/// Runs wallet commands with keys in a directory.
pub(super) struct Wallets {
    directory: tempfile::TempDir,
    endpoint: String,
}

impl Wallets {
    pub(super) fn for_endpoint(endpoint: impl ToString) -> Self {
        Self { directory: tempfile::tempdir().unwrap(), endpoint: endpoint.to_string() }
    }

    pub(super) fn key_path(&self, name: &str) -> String {
        self.directory.path().join(name).to_str().unwrap().to_owned()
    }

    pub(super) async fn run_command(&self, name: &str, command: &[&str]) -> Output {
        run(&[&["wallet", "--key", &self.key_path(name), "--endpoint", &self.endpoint][..], command].concat()).await
    }

    pub(super) async fn run_ok(&self, name: &str, command: &[&str]) -> String {
        let output = self.run_command(name, command).await;
        assert!(output.status.success(), "{command:?}: {}", stderr_text(&output));
        stdout_text(&output).trim().to_owned()
    }

    /// Runs a command that must fail. Returns its error message.
    async fn run_failing(&self, name: &str, command: &[&str]) -> String {
        let output = self.run_command(name, command).await;
        assert!(!output.status.success(), "{command:?}: {}", stdout_text(&output));
        stderr_text(&output)
    }

    pub(super) async fn run_json(&self, name: &str, command: &[&str]) -> Value {
        serde_json::from_str(&self.run_ok(name, &[command, &["--json"]].concat()).await).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_proposes_and_accepts_after_history_was_pruned() {
    let cluster = TestCluster::start(1).await;
    let wallets = Wallets::for_endpoint(cluster.address(1));
    let endpoint = wallets.endpoint.as_str();
    assert!(run(&["admin", "keep-history", "10s", "--endpoint", endpoint]).await.status.success());
    let alice = wallets.run_ok("alice", &["keygen"]).await;
    // Refer to Bob by his address instead of his hexadecimal key, to test both forms.
    let bob = wallets.run_json("bob", &["keygen"]).await["address"].as_str().unwrap().to_owned();
    wallets.run_ok("alice", &["issue", "CASH", "1_000"]).await;
    wallets.run_ok("bob", &["issue", "BOND", "50"]).await;
    let proposed = wallets
        .run_json("alice", &["propose", &bob, "100", "CASH", "5", &format!("BOND@{bob}"), "--expires-in", "2h"])
        .await;
    let terms = proposed["terms"]["id"].as_str().unwrap();
    let batch = cluster.node(1).replica().state().head().batch;
    eventually(|| async {
        commit_sample_transaction(&cluster.client()).await;
        (cluster.node(1).replica().state().earliest_batch() > batch).then_some(())
    })
    .await;
    assert!(wallets.run_ok("bob", &["proposals"]).await.contains(&format!("terms {terms}")));
    wallets.run_ok("bob", &["accept", terms]).await;
    for party in ["alice", "bob"] {
        assert_eq!(wallets.run_json(party, &["proposals"]).await, Value::Array(Vec::new()));
    }
    let repeat_error = wallets.run_failing("bob", &["accept", terms]).await;
    assert!(
        repeat_error.contains(&format!("{terms} are settled")) && repeat_error.contains("wallet transaction"),
        "{repeat_error}"
    );

    let history = wallets.run_command("alice", &["history"]).await;
    assert!(stderr_text(&history).contains("history before batch "), "{}", stderr_text(&history));
    let shown = stdout_text(&history);
    let bob = wallets.run_ok("bob", &["party"]).await;
    assert!(
        shown.contains(&format!("+5 BOND@{bob} from {bob}")) && shown.contains(&format!("-100 CASH@{alice} to {bob}")),
        "{shown}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_wallet_input_is_refused_with_its_cause() {
    let cluster = TestCluster::start(1).await;
    let wallets = Wallets::for_endpoint(cluster.address(1));
    let (alice, bob) = (wallets.run_ok("alice", &["keygen"]).await, wallets.run_ok("bob", &["keygen"]).await);
    wallets.run_ok("alice", &["issue", "CASH", "1000", "--to", &bob]).await;
    for (command, cause) in [
        (&["redeem", "CASH", "--", "-5"][..], "above zero"),
        (&["redeem", "CASH", "-5"], "above zero"),
        (&["issue", "CASH", "0"], "above zero"),
        (&["issue", "CASH", "1,000"], "commas are ambiguous"),
        (&["issue", "CASH", "1.5"], "without points and commas"),
        (&["transfer", &bob[1..], "1", "CASH"], "64 hexadecimal digits"),
        (&["transfer", &bob, "1", "CAHS"], "check the symbol"),
        (&["transfer", &bob, "1.00", "CAHS"], "the asset CAHS is unknown"),
    ] {
        let reported = wallets.run_failing("alice", command).await;
        assert!(reported.contains(cause), "{command:?}: {reported}");
    }
    assert!(wallets.run_failing("missing/alice", &["balance"]).await.contains("its directory does not exist"));
    // `CASH` without an issuer means an asset issued by the payer. Bob holds only Alice's `CASH`, so the transfer
    // fails.
    let reported = wallets.run_failing("bob", &["transfer", &alice, "1", "CASH"]).await;
    let remedy = format!("For its CASH from another issuer, write CASH@{alice} (400 Insufficient)");
    assert_eq!(
        reported,
        format!("seriatim: the party cannot pay 1 CASH@{bob}, because it has 0 available. {remedy}\n")
    );
    let failed = wallets.run_command("bob", &["transfer", &alice, "1", "CASH", "--json"]).await;
    let reported: Value = serde_json::from_str(&stdout_text(&failed)).unwrap();
    assert!(!failed.status.success() && reported["outcome"] == "failed", "{reported}");
    assert!(reported["detail"]["message"].as_str().unwrap().contains("this party has CASH@"), "{reported}");
    assert!(reported["detail"]["code"] == 400 && reported["detail"]["advice"].is_string(), "{reported}");
    // Errors that the wallet detects before sending anything also have the ledger's error codes.
    let cash = format!("CASH@{alice}");
    let with_oneself = ["propose", &bob, "1", &cash, "1", &cash, "--json"];
    let reported: Value = serde_json::from_str(&stdout_text(&wallets.run_command("bob", &with_oneself).await)).unwrap();
    assert!(reported["detail"]["code"] == 110 && reported["detail"]["advice"].is_string(), "{reported}");

    let largest_quantity = i128::MAX.to_string();
    for _ in 0..2 {
        wallets.run_ok("bob", &["issue", "MUCH", &largest_quantity]).await;
    }
    let balance = wallets.run_json("bob", &["balance"]).await;
    let large_balance =
        balance.as_array().unwrap().iter().find(|row| row["asset"].as_str().unwrap().starts_with("MUCH@"));
    assert_eq!(large_balance.unwrap()["free"], "340282366920938463463374607431768211454");

    // Check that a transaction lookup needs no key file, and that `--json` may precede the subcommand.
    let issued = wallets.run_json("bob", &["issue", "MORE", "1"]).await;
    let transaction = issued["detail"]["transaction"].as_str().unwrap();
    let endpoints = format!(" {}, 127.0.0.1:1", wallets.endpoint);
    let mut command = seriatim(&["--json", "wallet", "transaction", transaction]);
    command.env("SERIATIM_ENDPOINTS", endpoints).env("SERIATIM_KEY", "/nowhere");
    let found = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    assert!(found.status.success() && stdout_text(&found).contains(transaction), "{}", stderr_text(&found));
}

#[tokio::test]
async fn a_command_reports_an_endpoint_at_which_nothing_listens() {
    let wallets = Wallets::for_endpoint("127.0.0.1:1");
    wallets.run_ok("alice", &["keygen"]).await;
    let reported = with_timeout(wallets.run_failing("alice", &["balance"])).await;
    assert!(
        reported.contains("127.0.0.1:1: connection refused") && reported.contains("What to do:"),
        "{reported}"
    );
    assert!(!reported.contains("ConnectError"), "{reported}");
    let failed = wallets.run_command("alice", &["issue", "X", "1", "--json"]).await;
    assert_eq!(serde_json::from_str::<Value>(&stdout_text(&failed)).unwrap()["detail"]["code"], 317);
}

#[test]
fn a_command_exits_quietly_when_its_output_is_closed() {
    for command in [&["explain", "--all", "--markdown"][..], &["explain", "--settings"], &["completions", "bash"]] {
        let mut child = seriatim(command).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        drop(child.stdout.take());
        let exit = child.wait_with_output().unwrap();
        assert!(exit.status.success() && exit.stderr.is_empty(), "{command:?}: {exit:?}");
    }
}

#[test]
fn windows_line_ends_in_settings_are_ignored() {
    let mut command = seriatim(&["node", "--print-config"]);
    command.envs([("SERIATIM_CLUSTER", "venue\r"), ("SERIATIM_ID", "3\r\n"), ("SERIATIM_MEMBERS", "3=a:1\r")]);
    let printed: toml::Table = stdout_text(&command.output().unwrap()).parse().unwrap();
    assert_eq!((printed["cluster"].as_str(), printed["id"].as_integer()), (Some("venue"), Some(3)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_development_cluster_restarts_on_its_data_when_its_ports_are_taken() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().to_str().unwrap();
    let endpoints = |dev: &TestProcess| -> Vec<String> {
        let listed = dev.announcement["endpoints"].as_array().unwrap();
        listed.iter().map(|endpoint| endpoint.as_str().unwrap().to_owned()).collect()
    };
    let mut wallets = Wallets::for_endpoint("127.0.0.1:1");
    wallets.run_ok("alice", &["keygen"]).await;
    // Occupy the fourth default port, so that this cluster chooses other ports. The test later binds the cluster's
    // ports, and binding the default ports could break another test's cluster.
    let _default_port = TcpListener::bind("127.0.0.1:7404");
    let mut occupied_ports = Vec::new();
    for (number, expected_balance) in [(0, "1"), (1, "2"), (2, "3")] {
        let dev = start_dev(&["--nodes", "4", "--validators", "1", "--data-dir", data]).await;
        wallets.endpoint = endpoints(&dev).join(",");
        wallets.run_ok("alice", &["issue", "GOLD", "1"]).await;
        let balance = wallets.run_json("alice", &["balance"]).await;
        assert_eq!(balance[0]["free"], expected_balance);
        let addresses = endpoints(&dev);
        assert!(tokio::task::spawn_blocking(|| dev.interrupt()).await.unwrap());
        // After the first run, occupy the cluster's ports, so that it must choose other ports when it restarts.
        if number == 0 {
            occupied_ports.extend(addresses.iter().filter_map(|address| TcpListener::bind(address).ok()));
        }
    }
    assert!(!occupied_ports.is_empty());
}

async fn start_single_node_dev() -> TestProcess {
    start_dev(&["--nodes", "1", "--validators", "0"]).await
}

/// `seriatim dev` verifies the retained history before it exits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_development_cluster_with_pruned_history_stops_successfully() {
    let dev = start_single_node_dev().await;
    let endpoint = dev.announcement["endpoints"][0].as_str().unwrap().to_owned();
    assert!(run(&["admin", "keep-history", "10s", "--endpoint", &endpoint]).await.status.success());
    let wallets = Wallets::for_endpoint(&endpoint);
    wallets.run_ok("alice", &["keygen"]).await;
    eventually(|| async {
        wallets.run_ok("alice", &["issue", "GOLD", "1"]).await;
        let status = run(&["admin", "status", "--json", "--endpoint", &endpoint]).await;
        let status: Value = serde_json::from_str(&stdout_text(&status)).ok()?;
        (status["nodes"][0]["earliest_batch"].as_u64()? > 20).then_some(())
    })
    .await;
    assert!(tokio::task::spawn_blocking(|| dev.interrupt()).await.unwrap());
}

/// The final audit must pass even if the prover's checkpoint already covers the last batch, which leaves nothing to
/// replay.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_final_verification_accepts_a_checkpoint_at_the_last_batch() {
    let dev = start_single_node_dev().await;
    let endpoint = dev.announcement["endpoints"][0].as_str().unwrap().to_owned();
    let wallets = Wallets::for_endpoint(&endpoint);
    wallets.run_ok("alice", &["keygen"]).await;
    wallets.run_ok("alice", &["issue", "GOLD", "1"]).await;
    let client = connect([endpoint]);
    let provers: Vec<Party> = vec![dev.announcement["prover_keys"][0].as_str().unwrap().parse().unwrap()];
    let nodes = TrustedNodes::named_by(&client.fetch_cluster().await.unwrap(), 1);
    let options = AuditOptions { nodes, provers: provers.clone(), required: 1, first_batch: 1, last_batch: None };
    let (_, checkpoint) = client.audit(&options, None, |_, _| {}).await.unwrap();
    let mut report = Report::default();
    audit_proofs(&client, &provers, Some(checkpoint), &AttestationArrivalTimes::default(), |_, _| {}, &mut report)
        .await;
    assert_eq!(report.problems, [""; 0]);
    assert_eq!(report.proofs.unwrap().attested_transactions, 0);
    assert!(tokio::task::spawn_blocking(|| dev.interrupt()).await.unwrap());
}

/// Stops each command during startup, as soon as its cluster has a directory.
#[test]
fn a_temporary_cluster_leaves_nothing_behind_however_it_is_stopped() {
    let is_empty = |directory: &Path| std::fs::read_dir(directory).unwrap().next().is_none();
    for (command, signal) in
        [(&["dev"][..], Signal::TERM), (&["demo"], Signal::INT), (&["bench", "load"], Signal::TERM)]
    {
        let directory = tempfile::tempdir().unwrap();
        let mut started = seriatim(command);
        let started = started.env("TMPDIR", directory.path()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut started = started.spawn().unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while is_empty(directory.path()) {
            assert!(Instant::now() < deadline, "{command:?} does not start");
            std::thread::sleep(Duration::from_millis(20));
        }
        kill_process(Pid::from_child(&started), signal).unwrap();
        let exit = started.wait().unwrap();
        assert!(is_empty(directory.path()) && exit.code() == Some(130), "{command:?}: {exit}");
    }
}

#[test]
fn error_messages_state_each_cause_once_and_give_advice() {
    let printed = |arguments: &[&str]| {
        let output = seriatim(arguments).output().unwrap();
        stdout_text(&output) + &stderr_text(&output)
    };
    assert_eq!(printed(&["wallet", "--key", "no-such.key", "party"]).matches("os error").count(), 1);
    let unreachable = printed(&["admin", "status", "--endpoint", "127.0.0.1:1,127.0.0.1:2"]);
    assert!(unreachable.contains("127.0.0.1:1: ") && unreachable.contains("127.0.0.1:2: "), "{unreachable}");
    assert!(printed(&["explain", "126"]).contains("sign the 48 bytes"));
    let too_long = printed(&["explain", "201"]);
    assert!(too_long.contains("did not enter the log") && !too_long.contains("final"), "{too_long}");
}

#[test]
fn a_panic_in_a_tool_prints_its_cause() {
    const PANIC_VARIABLE: &str = "SERIATIM_TEST_PANICS";
    if std::env::var_os(PANIC_VARIABLE).is_some() {
        let _code = ::seriatim::run(
            &mut tokio::runtime::Builder::new_current_thread(),
            Box::pin(async { panic!("the cause") }),
        );
    }
    let mut this_test = std::process::Command::new(std::env::current_exe().unwrap());
    // Any core dump is written to this directory.
    let directory = tempfile::tempdir().unwrap();
    let exit = this_test
        .args(["a_panic_in_a_tool", "--nocapture"])
        .env(PANIC_VARIABLE, "1")
        .current_dir(&directory)
        .output()
        .unwrap();
    assert!(exit.status.code().is_none() && stderr_text(&exit).contains("the cause\nThis is a bug"), "{exit:?}");
}

#[tokio::test]
async fn a_demo_left_running_exits_successfully_on_interrupt() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut command = seriatim(&["demo", "--keep", "--seconds", "6", "--pairs", "2", "--provers", "0"]);
    let mut demo = TestProcess::spawn(&mut command, log.path(), None);
    eventually(|| async { std::fs::read_to_string(&log).unwrap().find("gRPC") }).await;
    demo.signal(Signal::INT);
    assert!(demo.wait_for_exit_status().await.success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wallet_accepts_and_shows_names_decimals_and_references() {
    let cluster = TestCluster::start(1).await;
    let wallets = Wallets::for_endpoint(cluster.address(1));
    for name in ["alice", "bob"] {
        let address = wallets.run_ok(name, &["keygen", "--address"]).await;
        wallets.run_ok(name, &["name", name, &address]).await;
    }
    wallets.run_ok("alice", &["name", "USD@alice"]).await;
    assert!(wallets.run_failing("alice", &["issue", "USD", "1.50"]).await.contains("not described"));
    wallets.run_ok("alice", &["describe", "USD", "US dollar", "--decimals", "2"]).await;
    wallets.run_ok("alice", &["issue", "USD", "2000.00"]).await;
    wallets.run_ok("bob", &["issue", "BOND", "50"]).await;
    // An amount without a decimal point is in minor units, as existing scripts expect.
    wallets.run_ok("alice", &["transfer", "bob", "100", "USD"]).await;
    assert_eq!(wallets.run_json("alice", &["balance"]).await[0]["free"], "199900");
    assert!(wallets.run_failing("alice", &["transfer", "bbo", "1", "USD"]).await.contains("unknown name"));

    let propose = ["propose", "bob", "1000.50", "USD", "5", "BOND@bob", "--reference", "T-1"];
    let terms = wallets.run_json("alice", &propose).await["terms"]["id"].as_str().unwrap().to_owned();
    assert!(wallets.run_failing("alice", &propose).await.contains("214"));
    let listed = wallets.run_ok("bob", &["proposals"]).await;
    assert!(listed.contains("alice pays bob 1000.50 of USD") && listed.contains("\"T-1\" of alice"), "{listed}");
    let settled = wallets.run_json("bob", &["accept", &terms, "--reference", "B-1"]).await;
    assert!(wallets.run_ok("bob", &["balance"]).await.contains("1001.50  USD "));
    let history = wallets.run_ok("bob", &["history"]).await;
    assert!(history.contains("+1000.50 USD from alice") && history.contains("\"B-1\" of bob"), "{history}");
    assert_eq!(wallets.run_json("bob", &["find", "T-1", "--of", "alice"]).await["status"], "settled");

    let file = wallets.key_path("receipt");
    wallets
        .run_ok("bob", &["receipt", settled["transaction"].as_str().unwrap(), "--with-transaction", "-o", &file])
        .await;
    let node = cluster.node_keys()[0].to_string();
    let verify = async || {
        run(&["verify", "receipt", &file, "--cluster", super::support::TEST_CLUSTER_NAME, "--node-key", &node]).await
    };
    assert!(stdout_text(&verify().await).contains("reference \"B-1\""));
    let forged = std::fs::read_to_string(&file).unwrap().replace(&hex::encode("\x03B-1"), &hex::encode("\x03B-2"));
    std::fs::write(&file, forged).unwrap();
    assert!(stderr_text(&verify().await).contains("does not match the proved transaction id"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wallet_treats_lookalike_names_and_references_as_equal() {
    let cluster = TestCluster::start(1).await;
    let wallets = Wallets::for_endpoint(cluster.address(1));
    let bank = wallets.run_ok("Société Générale.key", &["keygen", "--address"]).await;
    wallets.run_ok("alice", &["keygen"]).await;
    assert!(wallets.run_failing("alice", &["keygen"]).await.contains("never replaced"));
    wallets.run_ok("alice", &["name", "Société Générale", &bank]).await;
    let issue = |reference| ["issue", "USD", "1", "--to", "SOCIÉTÉ GÉNÉRALE", "--reference", reference];
    wallets.run_ok("alice", &issue("INV\u{2013}2\u{a0}")).await;
    assert!(wallets.run_failing("alice", &issue("INV-2")).await.contains("214"));
    assert!(wallets.run_failing("alice", &issue("INV-\u{202e}3")).await.contains("U+202E"));

    // Store references without normalising them, as the SDK and earlier releases do.
    let key = client::Key::load(Path::new(&wallets.key_path("alice"))).unwrap();
    let account = client::Account::open(&cluster.client(), key).await.unwrap();
    for (stored, shown) in [("INV-\u{202e}4", "INV-<U+202E>4"), ("INV-5\u{3164}", "INV-5<U+3164>")] {
        let account = account.with_reference(stored.parse().unwrap());
        let issued =
            account.issue("USD".parse().unwrap(), bank.trim().parse().unwrap(), ledger::Quantity::new(1)).await;
        assert!(issued.unwrap().is_committed());
        assert!(wallets.run_failing("alice", &issue(stored)).await.contains("214"));
        assert!(wallets.run_ok("alice", &["find", stored]).await.contains(shown));
    }

    std::fs::remove_file(wallets.key_path("Société Générale.key")).unwrap();
    for command in ["keygen", "balance"] {
        assert!(stderr_text(&wallets.run_command("Société Générale.key", &[command]).await).contains(&bank));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_commands_explain_a_short_period_and_an_unknown_log_target() {
    let cluster = TestCluster::start(1).await;
    let endpoint = cluster.address(1).to_string();
    let refused = stderr_text(&run(&["admin", "keep-history", "9s", "--endpoint", &endpoint]).await);
    assert_eq!(refused, "seriatim: the period is below 10s: choose a longer period\n");
    let dev = start_dev(&["--nodes=1", "--validators=0", "--provers=0"]).await;
    let endpoint = dev.announcement["endpoints"][0].as_str().unwrap();
    let changed = run(&["admin", "log-level", "nodes=debug", "--endpoint", endpoint]).await;
    assert!(
        changed.status.success() && stderr_text(&changed).contains("no log target starts with `nodes`"),
        "{changed:?}"
    );
    assert!(tokio::task::block_in_place(|| dev.interrupt()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_status_and_the_wallet_explain_a_lost_quorum() {
    let mut cluster = TestCluster::start(3).await;
    let wallets = Wallets::for_endpoint(cluster.address(1));
    wallets.run_ok("alice", &["keygen"]).await;
    for (node, verdict) in [(3, "available, but DEGRADED: 2 of 3 voting nodes up"), (2, "may be UNAVAILABLE: 1 of 3")] {
        cluster.stop_node(node).await;
        eventually(|| async { stdout_text(&run(&["status", "--endpoint", &wallets.endpoint]).await).find(verdict) })
            .await;
    }
    let mut issue =
        tokio::process::Command::from(seriatim(&["wallet", "issue", "CASH", "1", "--endpoint", &wallets.endpoint]));
    let reported = stderr_text(&issue.args(["--key", &wallets.key_path("alice")]).output().await.unwrap());
    assert!(
        reported.starts_with("waiting: ") && reported.contains("so nothing was read or submitted"),
        "{reported}"
    );
}
