//! Tests that a trading process that is killed repeatedly recovers the outcome of every pending transaction after each
//! restart.

use std::collections::BTreeSet;
use std::env;
use std::fs::File;
use std::future::ready;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use client::strategy::{Outbox, Request, Strategy, StrategyOptions, open};
use client::{Client, Consistency};
use futures::future::join_all;
use ledger::{AssetType, Contract, Leg, Quantity, Terms};
use test_cluster::clients::connect;
use tokio::time::sleep;

use super::clients::{asset, commit, eventually, key, with_timeout};
use super::process::NodeProcess;
use crate::fixtures::process::TestProcess;

/// The environment variable that makes a test process act as the trader, and passes the node's address and the
/// strategy. The trader stores its files in its working directory.
const TRADER_VARIABLE: &str = "SERIATIM_TEST_TRADER";
/// The seller's strategies for handling UTXO contention. Each run of the trading process uses the next strategy.
const STRATEGIES: [&str; 7] =
    ["serial", "batching:5", "per-position:1", "bookkeeping:5", "shards:8:2", "p99:8:2", "split"];
/// The number of settlements in flight at once.
const CONCURRENCY: usize = 6;
/// The minimum number of settlements that each trading process completes before it is killed.
const SETTLEMENTS_PER_RUN_MIN: usize = 20;
const INITIAL_HOLDING: i128 = 1_000_000;

const ACKNOWLEDGED_SETTLEMENTS_FILE: &str = "told";
const RECOVERED_SETTLEMENTS_FILE: &str = "found";

fn cash() -> AssetType {
    asset(&key(1))
}

fn stock() -> AssetType {
    asset(&key(2))
}

/// Appends a line without buffering, so that the line survives if the process is killed.
fn append_line(file: &Path, line: &str) {
    let mut file = File::options().create(true).append(true).open(file).unwrap();
    file.write_all(format!("{line}\n").as_bytes()).unwrap();
}

fn read_unique_lines(path: &Path) -> BTreeSet<String> {
    File::open(path).map(|file| BufReader::new(file).lines().map(Result::unwrap).collect()).unwrap_or_default()
}

/// Finds the outcomes of transactions that an earlier process left pending, and records the settlements among them.
async fn recover(client: &Client, outbox: &Outbox, directory: &Path) {
    for (transaction, outcome) in outbox.recover(client).await.unwrap() {
        assert!(outcome.is_definite(), "{outcome:?}");
        for terms in transaction.settles().into_iter().filter(|_| outcome.is_committed()) {
            append_line(&directory.join(RECOVERED_SETTLEMENTS_FILE), &terms.to_string());
        }
    }
}

/// Settles until the process is killed.
async fn trade(node: &str, strategy: &str) {
    let client = connect([node]);
    let outbox = Outbox::open("outbox").unwrap();
    recover(&client, &outbox, Path::new("")).await;
    let options = StrategyOptions { outbox: Some(outbox), ..StrategyOptions::default() };
    let (buyer, seller) = (key(3), key(4));
    let (buys, sells) = (buyer.party(), seller.party());
    let buying: Arc<dyn Strategy> = open(&client, buyer, &"shards:16:5".parse().unwrap(), &options).await.unwrap();
    let selling: Arc<dyn Strategy> = open(&client, seller, &strategy.parse().unwrap(), &options).await.unwrap();
    let leg = |payer, receiver, asset| Leg { payer, receiver, asset, quantity: Quantity::new(1) };
    let traders = (0..CONCURRENCY).map(async |_| {
        loop {
            let terms =
                Terms { legs: vec![leg(buys, sells, cash()), leg(sells, buys, stock())], nonce: client.nonce() };
            let (id, expires_at) = (terms.id(), client.now().plus_millis(3_600_000));
            let proposed = buying.settle(Request::Propose { terms, expires_at }).await.unwrap();
            let settled = selling.settle(Request::Settle(proposed.proposal.unwrap())).await.unwrap();
            append_line(Path::new(ACKNOWLEDGED_SETTLEMENTS_FILE), &id.to_string());
            drop(settled);
        }
    });
    join_all(traders).await;
}

async fn buyer_stock_balance(client: &Client) -> usize {
    let (mut sum, mut after) = (0, None);
    loop {
        let page =
            with_timeout(client.holdings(&key(3).party(), after.as_ref(), 1_000, Consistency::Linearizable)).await;
        let page = page.unwrap();
        let stock_quantities = page.outputs.iter().filter_map(|output| match &output.contract {
            Contract::Position(position) if position.asset == stock() => Some(position.quantity.minor_units()),
            Contract::Position(_) | Contract::Grant(_) | Contract::Allocation(_) => None,
        });
        sum += stock_quantities.sum::<i128>();
        after = page.next;
        if after.is_none() {
            return usize::try_from(sum).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_trader_recovers_the_outcome_of_every_pending_settlement() {
    if let Ok(reported) = env::var(TRADER_VARIABLE) {
        let (node, strategy) = reported.split_once(' ').unwrap();
        return trade(node, strategy).await;
    }
    let (data, directory) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let node = NodeProcess::start(data.path(), 1).unwrap();
    let client = node.client();
    for (issuer, owner) in [(key(1), key(3)), (key(2), key(4))] {
        let mut builder = client.begin().await.unwrap();
        builder
            .issue(asset(&issuer), owner.party(), Quantity::new(INITIAL_HOLDING))
            .grant(asset(&issuer), owner.party());
        commit(&client, &builder.prepare().unwrap().sign(&issuer).unwrap().finish().unwrap()).await;
    }
    let file = |name: &str| -> PathBuf { directory.path().join(name) };
    for (run, strategy) in (0_u64..).zip(STRATEGIES) {
        let before = read_unique_lines(&file(ACKNOWLEDGED_SETTLEMENTS_FILE)).len();
        let mut command = Command::new(env::current_exe().unwrap());
        command
            .args(["a_killed_trader_recovers", "--nocapture"])
            .env(TRADER_VARIABLE, format!("{} {strategy}", node.grpc_address))
            .current_dir(directory.path());
        let mut trader = TestProcess::spawn(&mut command, &file(&format!("{run}.log")), None);
        eventually(|| {
            assert!(trader.try_wait().is_none(), "{strategy}: {}", trader.log());
            ready(
                (read_unique_lines(&file(ACKNOWLEDGED_SETTLEMENTS_FILE)).len() >= before + SETTLEMENTS_PER_RUN_MIN)
                    .then_some(()),
            )
        })
        .await;
        // Vary the delay, so that each trading process is killed at a different point in its work.
        sleep(Duration::from_millis(3 * run)).await;
    }

    let outbox = Outbox::open(file("outbox")).unwrap();
    recover(&client, &outbox, directory.path()).await;
    let mut settled = read_unique_lines(&file(ACKNOWLEDGED_SETTLEMENTS_FILE));
    let reported = settled.len();
    settled.extend(read_unique_lines(&file(RECOVERED_SETTLEMENTS_FILE)));
    let stock_balance = buyer_stock_balance(&client).await;
    println!(
        "{reported} settlements were acknowledged, {} were recovered, {stock_balance} happened",
        settled.len() - reported
    );
    assert!(settled.len() > reported, "no settlement was pending at a kill");
    assert_eq!(settled.len(), stock_balance, "every settlement was acknowledged or recovered");
    node.stop();
}
