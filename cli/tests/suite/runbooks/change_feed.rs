//! Runs the manual's recipe that loads the change feed into PostgreSQL, with a real server, and kills both ends.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use client::settle::{Account, Asset, Ledger, Legs};
use futures::future::try_join_all;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use tempfile::TempDir;

use super::clients::{eventually, key};
use super::runner::{RunbookRunner, stderr_text};

const PAGE: &str = include_str!("../../../../docs/applications/change-feed.md");
/// The user `nobody`. PostgreSQL refuses to run as root.
const UNPRIVILEGED_USER: u32 = 65_534;

fn code_block(language: &str) -> &str {
    PAGE.split_once(&format!("```{language}\n")).unwrap().1.split_once("```").unwrap().0
}

/// A server that listens only on a socket in its own directory.
struct Postgres(TempDir);

impl Postgres {
    fn create() -> Self {
        let server = Self(tempfile::tempdir().unwrap());
        fs::set_permissions(server.0.path(), Permissions::from_mode(0o777)).unwrap();
        assert!(server.administer("initdb --no-sync --username test --encoding UTF8"));
        server.start();
        server
    }

    fn start(&self) {
        assert!(self.administer(r#"pg_ctl start --log server.log -o "-c listen_addresses= -k $PWD""#));
    }

    /// Stops the server without a checkpoint, so that its next start is a crash recovery.
    fn crash(&self) -> bool {
        self.administer("pg_ctl stop --mode immediate")
    }

    fn administer(&self, script: &str) -> bool {
        let mut command = self.shell(script);
        if geteuid().is_root() {
            command.uid(UNPRIVILEGED_USER).gid(UNPRIVILEGED_USER);
        }
        command.env("PGDATA", "data").output().unwrap().status.success()
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-c", script]).current_dir(self.0.path());
        command.env("PGHOST", self.0.path()).envs([("PGUSER", "test"), ("PGDATABASE", "postgres"), ("PGPORT", "5432")]);
        command
    }

    fn query(&self, sql: &str) -> String {
        let output = self.shell(r#"psql -XAtc "$SQL""#).env("SQL", sql).output().unwrap();
        assert!(output.status.success(), "{}", stderr_text(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Starts the recipe in a process group of its own. The feed passes through the shell command `filter`.
    fn load(&self, endpoint: &str, filter: &str) -> Child {
        let script = format!("seriatim() {{ \"$PROGRAM\" \"$@\" | {filter}; }}\n{}", code_block("sh"));
        let variables = [("PROGRAM", env!("CARGO_BIN_EXE_seriatim")), ("SERIATIM_ENDPOINTS", endpoint)];
        self.shell(&script).envs(variables).process_group(0).spawn().unwrap()
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.crash();
    }
}

/// Makes an issue, a partial capture with a fee, a redemption and an open hold, under references that CSV would mangle.
async fn trade(accounts: &[Account], asset: &Asset, round: usize) {
    let ([bank, buyer, shop], amount) = (accounts.first_chunk().unwrap(), |text| asset.amount(text).unwrap());
    let reference = |step: &str| format!("{round} \"{step}\", \\. ü");
    bank.issue(&reference("issue"), buyer.party(), amount("12345678901234567890123.45")).await.unwrap();
    for step in ["sale", "open"] {
        buyer.hold(&reference(step), shop.party(), amount("40"), Duration::from_secs(3_600)).await.unwrap();
    }
    let legs = Legs::new().capture(buyer.party(), None, amount("30.01")).pay(shop, bank.party(), amount("1.50"));
    shop.transfer(&reference("sale"), &legs).await.unwrap();
    bank.redeem(&reference("redemption"), amount("1")).await.unwrap();
}

async fn wait_for_file(file: &Path) {
    eventually(|| async { fs::remove_file(file).ok() }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgresql"]
async fn postgresql_gets_every_change_exactly_once_although_both_ends_are_killed() {
    let (runner, database) = (RunbookRunner::new(PAGE), Postgres::create());
    let mut node = runner.start_single_node('a', "--id 1 --initialize").await;
    let endpoint = runner.grpc_address('a');
    let ledger =
        Ledger::builder("venue").endpoints([endpoint]).timeout(Duration::from_secs(300)).connect().await.unwrap();
    let accounts = try_join_all((1..=3).map(|number| ledger.account(key(number)))).await.unwrap();
    let asset = accounts[0].define_asset("USD", "US dollar", 2).await.unwrap();
    database.query(code_block("sql"));

    // The feed dies between the two parties of a settlement, within a line, and just before a line's end.
    for (round, filter) in ["head -n 3", "head -c 2000", "head -n 2 | head -c -1"].into_iter().enumerate() {
        trade(&accounts, &asset, round).await;
        database.load(endpoint, filter).wait().unwrap();
    }
    assert_eq!(database.query("SELECT count(*) FROM feed"), "5\n");

    // The loader or the database dies after it has received lines, but before the commit.
    for (round, is_database_killed) in [(3, false), (4, true)] {
        trade(&accounts, &asset, round).await;
        let mut loader = database.load(endpoint, "{ cat; touch sent; sleep 600; }");
        wait_for_file(&database.0.path().join("sent")).await;
        if is_database_killed {
            assert!(database.crash());
            database.start();
        }
        // Kill the database client first. Otherwise it might see the end of its input, and commit.
        assert!(database.shell(&format!("pkill -KILL -g {} -x psql || true", loader.id())).status().unwrap().success());
        kill_process_group(Pid::from_child(&loader), Signal::KILL).unwrap();
        loader.wait().unwrap();
        assert_eq!(database.query("SELECT count(*) FROM feed"), "5\n");
    }

    node.signal(Signal::KILL);
    node.wait_for_exit_status().await;
    let _node = runner.start_single_node('a', "--id 1").await;
    for _repeat in 0..2 {
        assert!(database.load(endpoint, "cat").wait().unwrap().success());
    }
    let end = ledger.cursor().await.unwrap();
    let balances = ledger.balances_at(accounts.iter().map(Account::party), &end).await.unwrap();
    let row = |(party, found): (&ledger::Party, &Vec<client::settle::Balance>)| {
        format!("{}|{asset}|{}", party.address(), found[0].total().minor_units())
    };
    let loaded = database.query("SELECT * FROM balances");
    assert_eq!(loaded.lines().map(str::to_owned).collect::<BTreeSet<_>>(), balances.iter().map(row).collect());
    assert_eq!(database.query(r#"SELECT count(*) FROM entries WHERE reference = '4 "redemption", \. ü'"#), "1\n");
}
