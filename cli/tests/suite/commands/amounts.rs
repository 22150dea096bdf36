//! Tests of how user-written amounts, limits and settings are interpreted, against a real node.

use std::io::Write;
use std::process::{Command, Stdio};

use client::{Account, Consistency, Key, UndescribedUse};
use ledger::Quantity;

use super::basics::{errors, run, seriatim, text};
use super::getting_started::Wallets;
use super::support::{TestCluster, eventually};

/// Runs a command line in a pseudo-terminal and types `input`. Returns whether the command succeeded, and its output.
async fn at_a_terminal(line: String, typed: &'static str) -> (bool, String) {
    let run = move || {
        let mut script = Command::new("script");
        script.args(["--quiet", "--return", "--command", &line, "/dev/null"]).env("SHELL", "/bin/sh");
        let mut running = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut keyboard = running.stdin.take().unwrap();
        keyboard.write_all(typed.as_bytes()).unwrap();
        let done = running.wait_with_output().unwrap();
        (done.status.success(), text(&done))
    };
    tokio::task::spawn_blocking(run).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs script"]
async fn the_wallet_asks_at_a_terminal_before_it_counts_minor_units() {
    let cluster = TestCluster::start(1).await;
    let wallets = Wallets::at(cluster.address(1));
    wallets.run_ok("alice", &["keygen"]).await;
    let bob = wallets.run_ok("bob", &["keygen"]).await;
    wallets.run_ok("alice", &["describe", "USD", "dollar", "--decimals", "2"]).await;
    let scripted = wallets.any("alice", &["issue", "USD", "100000"]).await;
    assert!(scripted.status.success() && errors(&scripted).contains("1000.00 USD"), "{}", errors(&scripted));
    let (program, key, node) = (env!("CARGO_BIN_EXE_seriatim"), wallets.key("alice"), cluster.address(1));
    for (command, typed, is_asked, happens) in [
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
        let line = format!("'{program}' wallet --key '{key}' --endpoint {node} {}", command.replace("BOB", &bob));
        let (succeeded, shown) = at_a_terminal(line, typed).await;
        assert_eq!(
            (shown.contains("Continue with 10.00 USD? [y/N]"), succeeded),
            (is_asked, happens),
            "{command}: {shown}"
        );
    }
    assert!(wallets.run_ok("bob", &["balance"]).await.contains("40.00"));
    assert!(wallets.run_ok("alice", &["balance"]).await.contains("960.00"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wallet_warns_with_both_readings_unless_an_amount_is_explicit() {
    let cluster = TestCluster::start(1).await;
    let wallets = Wallets::at(cluster.address(1));
    let alice = wallets.run_ok("alice", &["keygen"]).await;
    let bob = wallets.run_ok("bob", &["keygen"]).await;
    wallets.run_ok("alice", &["describe", "USD", "dollar", "--decimals", "2"]).await;
    wallets.run_ok("alice", &["describe", "SHARE", "share", "--decimals", "0"]).await;
    wallets.run_ok("bob", &["issue", "BOND", "50"]).await;
    let (offer, accepted, request) = (wallets.key("offer"), wallets.key("accepted"), wallets.key("request"));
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
        let done = wallets.any(party, &command.split(' ').chain(["--json"]).collect::<Vec<_>>()).await;
        let said = errors(&done);
        assert!(done.status.success(), "{command}: {said}");
        let warning = "warning: 1000 USD is read as minor units, which is 10.00 USD. At a desk, the same number means 1000.00 USD";
        assert_eq!(
            (said.matches(warning).count(), said.contains("minor")),
            (usize::from(warns), warns),
            "{command}: {said}"
        );
        assert!(serde_json::from_str::<serde_json::Value>(&text(&done)).is_ok(), "{command}: {}", text(&done));
    }
    assert!(wallets.run_ok("bob", &["balance"]).await.contains("40.00"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_client_follows_the_period_of_history_and_learns_how_assets_were_used() {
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
async fn endpoints_are_read_as_files_of_variables_leave_them() {
    let cluster = TestCluster::start(1).await;
    let node = cluster.address(1).to_string();
    for (name, value) in [
        ("SERIATIM_ENDPOINTS", format!("{node},")),
        ("SERIATIM_ENDPOINTS", format!("\u{feff}{node}")),
        ("\u{feff}SERIATIM_ENDPOINTS", format!("\" {node}, \"\r")),
    ] {
        let mut command = seriatim(&["admin", "status"]);
        command.env(name, &value);
        let done = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
        assert!(done.status.success() && text(&done).contains(&node), "{value:?}: {}", errors(&done));
    }
    assert!(run(&["admin", "status", "--endpoint", &format!(",{node},\r")]).await.status.success());
    let refused = run(&["admin", "status", "--endpoint", ","]).await;
    assert!(errors(&refused).contains("an address is missing"), "{}", errors(&refused));
}
