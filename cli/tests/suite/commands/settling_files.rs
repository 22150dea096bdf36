//! Tests of `seriatim wallet settle`.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use super::basics::{seriatim, stderr_text, stdout_text};
use super::support::TestCluster;

const TRADES_CSV: &str = include_str!("../../../../desk/trades/samples/trades.csv");

/// A directory with two wallets: Alice's, with 1000.00 USD, and Bob's, with 50 BOND.
struct TwoWallets<'a> {
    directory: &'a Path,
    endpoint: &'a str,
}

impl TwoWallets<'_> {
    fn command(&self, party: &str, arguments: &str) -> Command {
        let mut command = seriatim(&["wallet", "--key", &format!("{party}.key"), "--endpoint", self.endpoint]);
        command.args(arguments.split(' ')).current_dir(self.directory).stdin(Stdio::null());
        command
    }

    fn run_ok(&self, party: &str, arguments: &str) -> String {
        let output = self.command(party, arguments).output().unwrap();
        assert!(output.status.success(), "{arguments}: {}{}", stdout_text(&output), stderr_text(&output));
        stdout_text(&output)
    }

    fn run_failing(&self, party: &str, arguments: &str) -> Output {
        let output = self.command(party, arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{arguments}: {}{}", stdout_text(&output), stderr_text(&output));
        output
    }

    fn statuses(&self, party: &str, arguments: &str) -> Vec<String> {
        let status = |line: &str| serde_json::from_str::<Value>(line).unwrap()["status"].as_str().unwrap().to_owned();
        self.run_ok(party, &format!("{arguments} --json")).lines().map(status).collect()
    }
}

async fn with_wallets(test: fn(&TwoWallets<'_>)) {
    let cluster = TestCluster::start(1).await;
    let endpoint = cluster.address(1);
    let run = move || {
        let directory = tempfile::tempdir().unwrap();
        let wallets = TwoWallets { directory: directory.path(), endpoint: endpoint.as_str() };
        for (party, symbol, decimals, quantity) in [("alice", "USD", 2, "1000.00"), ("bob", "BOND", 0, "50")] {
            let key = wallets.run_ok(party, "keygen");
            wallets.run_ok(party, &format!("name {party} {}", key.trim()));
            wallets.run_ok(party, &format!("name {symbol}@{party}"));
            wallets.run_ok(party, &format!("describe {symbol} {symbol} --decimals {decimals}"));
            wallets.run_ok(party, &format!("issue {symbol} {quantity}"));
        }
        fs::write(directory.path().join("trades.csv"), TRADES_CSV).unwrap();
        test(&wallets);
    };
    tokio::task::spawn_blocking(run).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_wallets_settle_a_file_once() {
    with_wallets(|wallets| {
        let shown = wallets.run_ok("alice", "settle trades.csv --dry-run");
        assert!(shown.contains("understood  T-1001  bob delivers 5 BOND to alice against 502.50 USD"), "{shown}");
        assert_eq!(wallets.statuses("alice", "settle trades.csv"), ["open", "open", "open", "not due"]);
        for party in ["bob", "alice"] {
            let statuses = wallets.statuses(party, "settle trades.csv --output answer.csv");
            assert_eq!(statuses, ["settled", "settled", "settled", "not due"]);
        }
        let response = fs::read_to_string(wallets.directory.join("answer.csv")).unwrap();
        assert_eq!(response.matches(",settled,").count(), 3, "{response}");
        let input = File::open(wallets.directory.join("answer.csv")).unwrap();
        assert_eq!(stdout_text(&wallets.command("alice", "settle - -o -").stdin(input).output().unwrap()), response);
        assert!(wallets.run_ok("alice", "balance").contains("196.65"));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ambiguous_file_a_failed_line_or_an_invalid_output_path_fails_the_command() {
    with_wallets(|wallets| {
        fs::write(wallets.directory.join("pay.csv"), "ref;to;amount\nP-1;bob;1,500 USD\nP-2;nobody;1 USD\n").unwrap();
        let question = stderr_text(&wallets.run_failing("alice", "settle pay.csv --output answer.csv"));
        assert!(question.contains("line 2") && question.contains("1.5  (--decimal-mark comma)"), "{question}");
        let question: Value =
            serde_json::from_slice(&wallets.run_failing("alice", "settle pay.csv --json").stdout).unwrap();
        let question = &question["detail"];
        assert_eq!(
            (question["code"].as_u64(), question["violations"][0]["field"].as_str()),
            (Some(431), Some("decimal_mark"))
        );
        assert!(!wallets.directory.join("answer.csv").exists());
        for output in ["./pay.csv", "alice.key", "bob.key", "address-book.toml", "missing/answer.csv"] {
            wallets.run_failing("alice", &format!("settle pay.csv --decimal-mark comma --output {output}"));
        }
        assert!(wallets.run_ok("alice", "balance").contains("1000.00"));
        let listed = stdout_text(&wallets.run_failing("alice", "settle pay.csv --decimal-mark comma"));
        assert!(listed.contains("alice pays 1.50 USD to bob") && listed.contains("[307 BadRequest]"), "{listed}");
        assert!(wallets.run_ok("alice", "balance").contains("998.50"));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wallet_saves_and_reuses_column_mappings() {
    with_wallets(|wallets| {
        fs::write(wallets.directory.join("pay.csv"), "ref,to,amount,Bank Fee\nP-1,bob,1.00 USD,0.25\n").unwrap();
        let question = stderr_text(&wallets.run_failing("alice", "settle pay.csv"));
        assert!(question.contains("(--columns bank_fee:ignore)"), "{question}");
        wallets.run_ok("alice", "settle pay.csv --dry-run --columns bank_fee:ignore --save-mapping bank");
        let listed = stderr_text(&wallets.command("alice", "settle pay.csv").output().unwrap());
        assert!(listed.contains("Not read: Bank Fee. Mapping: bank.") && listed.contains("1 settled"), "{listed}");
        assert!(wallets.run_ok("alice", "settle pay.csv --json").contains("\"not_read\":[\"Bank Fee\"]"));
        assert!(wallets.run_ok("alice", "balance").contains("999.00"));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_is_fully_settled_after_standard_output_is_closed() {
    with_wallets(|wallets| {
        let rows: String = (0..5_000).map(|number| format!("P-{number},bob,0.01 USD\n")).collect();
        fs::write(wallets.directory.join("pay.csv"), format!("ref,to,amount\n{rows}")).unwrap();
        let mut child = wallets.command("alice", "settle pay.csv").stdout(Stdio::piped()).spawn().unwrap();
        drop(child.stdout.take());
        assert!(child.wait().unwrap().success());
        assert!(wallets.run_ok("alice", "balance").contains("950.00"));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_interrupted_file_is_reported_as_incomplete_and_finished_by_the_next_run() {
    with_wallets(|wallets| {
        let rows: String = (0..20_000).map(|number| format!("P-{number},bob,0.01 USD\n")).collect();
        fs::write(wallets.directory.join("pay.csv"), format!("ref,to,amount\n{rows}")).unwrap();
        let mut command = wallets.command("alice", "settle pay.csv");
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // Leave the rest of the output unread, which blocks the command.
        let mut listing = child.stdout.take().unwrap();
        listing.read_exact(&mut [0]).unwrap();
        assert!(stderr_text(&wallets.run_failing("alice", "settle pay.csv")).contains("another file is being settled"));
        assert!(Command::new("kill").args(["-INT", &child.id().to_string()]).status().unwrap().success());
        let output = child.wait_with_output().unwrap();
        assert!(output.status.code() == Some(130) && stderr_text(&output).contains("incomplete"), "{output:?}");
        wallets.run_ok("alice", "settle pay.csv");
        assert!(wallets.run_ok("alice", "balance").contains("800.00"));
    })
    .await;
}
