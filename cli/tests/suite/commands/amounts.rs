//! Tests of how user-written amounts, limits and settings are interpreted, against a real node.

use std::io::Write;
use std::process::{Command, Stdio};

use client::{Account, Consistency, Key, UndescribedUse};
use ledger::Quantity;

use super::basics::{run, seriatim, stderr_text, stdout_text};
use super::getting_started::Wallets;
use super::support::{TestCluster, eventually};

/// Runs a command line in a pseudo-terminal and types `input`. Returns whether the command succeeded, and its output.
async fn run_in_terminal(line: String, input: &'static str) -> (bool, String) {
    let run = move || {
        let mut script = Command::new("script");
        script.args(["--quiet", "--return", "--command", &line, "/dev/null"]).env("SHELL", "/bin/sh");
        let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        stdin.write_all(input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        (output.status.success(), stdout_text(&output))
    };
    tokio::task::spawn_blocking(run).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs script"]
async fn the_wallet_prompts_in_a_terminal_before_reading_an_amount_as_minor_units() {
    let cluster = TestCluster::start(1).await;
    let wallets = Wallets::for_endpoint(cluster.address(1));
    wallets.run_ok("alice", &["keygen"]).await;
    let bob = wallets.run_ok("bob", &["keygen"]).await;
    wallets.run_ok("alice", &["describe", "USD", "dollar", "--decimals", "2"]).await;
    let scripted = wallets.run_command("alice", &["issue", "USD", "100000"]).await;
    assert!(
        scripted.status.success() && stderr_text(&scripted).contains("1000.00 USD"),
        "{}",
        stderr_text(&scripted)
    );
    let (binary, key, node) = (env!("CARGO_BIN_EXE_seriatim"), wallets.key_path("alice"), cluster.address(1));
    for (command, input, expects_prompt, expects_success) in [
        ("issue USD 1000", "n\n", true, false),
        ("redeem USD 1000", "\n", true, false),
        ("transfer BOB 1000 USD", "\u{4}", true, false),
        ("propose BOB 1.00 USD 1000 USD", "no\n", true, false),
        ("propose BOB 1000 USD 1 BOND@BOB", "1000\n", true, false),
        ("transfer BOB 1000 USD", "Y\n", true, true),
        ("transfer BOB 1000 USD --minor-units", "", false, true),
        ("transfer BOB 1000 USD --json", "", false, true),
        ("transfer BOB 10.00 USD", "", false, true),
        ("issue UNDESCRIBED 1000", "", false, true),
    ] {
        let line = format!("'{binary}' wallet --key '{key}' --endpoint {node} {}", command.replace("BOB", &bob));
        let (succeeded, screen) = run_in_terminal(line, input).await;
        assert_eq!(
            (screen.contains("Continue with 10.00 USD? [y/N]"), succeeded),
            (expects_prompt, expects_success),
            "{command}: {screen}"
        );
    }
    assert!(wallets.run_ok("bob", &["balance"]).await.contains("40.00"));
    assert!(wallets.run_ok("alice", &["balance"]).await.contains("960.00"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wallet_warns_with_both_interpretations_of_an_ambiguous_amount() {
    let cluster = TestCluster::start(1).await;
    let wallets = Wallets::for_endpoint(cluster.address(1));
    let alice = wallets.run_ok("alice", &["keygen"]).await;
    let bob = wallets.run_ok("bob", &["keygen"]).await;
    wallets.run_ok("alice", &["describe", "USD", "dollar", "--decimals", "2"]).await;
    wallets.run_ok("alice", &["describe", "SHARE", "share", "--decimals", "0"]).await;
    wallets.run_ok("bob", &["issue", "BOND", "50"]).await;
    let (offer, accepted, request) =
        (wallets.key_path("offer"), wallets.key_path("accepted"), wallets.key_path("request"));
    for (party, command, warns) in [
        ("alice", "issue USD 1000.00".to_owned(), false),
        ("alice", "issue SHARE 1000".to_owned(), false),
        ("alice", "issue UNDESCRIBED 1000".to_owned(), false),
        ("alice", "issue USD 1000".to_owned(), true),
        ("alice", "redeem USD 1000".to_owned(), true),
        ("alice", format!("transfer {bob} 1000 USD"), true),
        ("alice", format!("transfer {bob} 1000 USD --yes"), true),
        ("alice", format!("transfer {bob} 1000 USD --minor-units"), false),
        ("alice", format!("transfer {bob} 1000 USD --prepare {request}"), true),
        ("alice", format!("offer {bob} 1000 USD 1 BOND@{bob} -o {offer}"), true),
        ("bob", format!("countersign {offer} -o {accepted} --expect {alice} 1 BOND 1000 USD@{alice}"), true),
        ("alice", format!("submit {accepted} --expect {bob} 1000 USD 1 BOND@{bob}"), true),
        ("alice", format!("propose {bob} 1000 USD 1 BOND@{bob}"), true),
    ] {
        let output = wallets.run_command(party, &command.split(' ').chain(["--json"]).collect::<Vec<_>>()).await;
        let stderr = stderr_text(&output);
        assert!(output.status.success(), "{command}: {stderr}");
        let warning = "warning: 1000 USD is read as minor units, which is 10.00 USD. At a desk, the same number means 1000.00 USD";
        assert_eq!(
            (stderr.matches(warning).count(), stderr.contains("minor")),
            (usize::from(warns), warns),
            "{command}: {stderr}"
        );
        assert!(
            serde_json::from_str::<serde_json::Value>(&stdout_text(&output)).is_ok(),
            "{command}: {}",
            stdout_text(&output)
        );
    }
    assert!(wallets.run_ok("bob", &["balance"]).await.contains("40.00"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_client_tracks_history_retention_changes_and_undescribed_asset_use() {
    let cluster = TestCluster::start(1).await;
    let (client, node) = (cluster.client(), cluster.address(1).to_string());
    let bank = Account::open(&client, Key::from_seed([7; 32])).await.unwrap();
    let usd = bank.asset("USD".parse().unwrap());
    for (period, validity_ms) in [("10s", 10_000), ("90s", 90_000), ("30s", 30_000), ("everything", 86_400_000)] {
        assert!(run(&["admin", "keep-history", period, "--endpoint", &node]).await.status.success());
        let issued = bank.issue(usd.symbol, bank.party(), Quantity::new(5)).await.unwrap();
        assert!(issued.is_committed(), "{period}: {issued:?}");
        let has_learned =
            || async { (client.cluster().await.ok()?.limits.validity_ms_max == validity_ms).then_some(()) };
        eventually(has_learned).await;
    }
    assert_eq!(bank.wallet().balance(&bank.party(), &usd).free, Quantity::new(20));
    assert!(bank.describe(usd.symbol, "dollar".parse().unwrap(), 2).await.unwrap().is_committed());
    let status = client.asset_status(&usd, Consistency::Linearizable).await.unwrap();
    assert_eq!((status.undescribed_use, status.needs_decimal_point()), (UndescribedUse::Used, true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoint_lists_tolerate_quotes_byte_order_marks_and_empty_items() {
    let cluster = TestCluster::start(1).await;
    let node = cluster.address(1).to_string();
    for (name, value) in [
        ("SERIATIM_ENDPOINTS", format!("{node},")),
        ("SERIATIM_ENDPOINTS", format!("\u{feff}{node}")),
        ("\u{feff}SERIATIM_ENDPOINTS", format!("\" {node}, \"\r")),
    ] {
        let mut command = seriatim(&["admin", "status"]);
        command.env(name, &value);
        let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
        assert!(
            output.status.success() && stdout_text(&output).contains(&node),
            "{value:?}: {}",
            stderr_text(&output)
        );
    }
    assert!(run(&["admin", "status", "--endpoint", &format!(",{node},\r")]).await.status.success());
    let refused = run(&["admin", "status", "--endpoint", ","]).await;
    assert!(stderr_text(&refused).contains("an address is missing"), "{}", stderr_text(&refused));
}
