//! Tests that the example trading service settles every trade exactly once, even if it is killed repeatedly.

use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use client::{Consistency, Key};
use ledger::Contract;
use tokio::time::sleep;

use super::support::{TestCluster, with_timeout};

const TRADE_COUNT: i128 = 600;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_that_is_killed_settles_every_trade_once() {
    let cluster = TestCluster::start(1).await;
    let directory = tempfile::tempdir().unwrap();
    let start = || -> Child {
        let binary = Path::new(env!("CARGO_BIN_EXE_seriatim")).with_file_name("examples").join("trading_service");
        let mut command = Command::new(binary);
        command.arg(directory.path()).arg(TRADE_COUNT.to_string()).arg(cluster.address(1).as_str()).spawn().unwrap()
    };
    let journal_lines =
        || std::fs::read_to_string(directory.path().join("journal")).unwrap_or_default().lines().count();
    let mut kills = 0;
    for lines_before_kill in [1, 60, 150, 250] {
        let (before, mut service) = (journal_lines(), start());
        // Kill the service in the middle of its work, at a later point each time.
        while journal_lines() < before + lines_before_kill && service.try_wait().unwrap().is_none() {
            sleep(Duration::from_millis(2)).await;
        }
        kills += u32::from(service.try_wait().unwrap().is_none());
        service.kill().unwrap();
        service.wait().unwrap();
    }
    assert!(kills > 1, "it was killed in the middle of its work");
    let mut last = start();
    assert!(with_timeout(tokio::task::spawn_blocking(move || last.wait().unwrap())).await.unwrap().success());

    let buyer = Key::load(&directory.path().join("buyer.key")).unwrap().party();
    let (client, mut stock, mut after) = (cluster.client(), 0, None);
    loop {
        let page = client.holdings(&buyer, after.as_ref(), 1_000, Consistency::Linearizable).await.unwrap();
        for output in &page.outputs {
            assert!(!matches!(output.contract, Contract::Allocation(_)), "nothing stays locked");
            let (asset, quantity) = output.contract.value().unwrap();
            stock += if asset.symbol.as_str() == "STOCK" { quantity.minor_units() } else { 0 };
        }
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(stock, 2 * TRADE_COUNT);
}
