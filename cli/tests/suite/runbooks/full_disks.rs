//! Tests the runbook for full disks, with three nodes on small volumes of their own.

use std::fs;
use std::time::Duration;

use client::{Client, Outcome, ProblemKind};
use ledger::identifier::tagged_hash;
use ledger::{Party, Quantity};

use super::clients::{asset, commit_sample_transaction, eventually, key};
use super::load::{AcknowledgedOutcomes, assert_same_ledger};
use super::runner::RunbookRunner;
use super::single::{has_pruned, has_warning};
use crate::resilience::disks::SmallDisk;

const PAGE: &str = include_str!("../../../../docs/runbooks/full-disks.md");
/// The free space with which the disks start: the reserve of a [`SmallDisk`], and room for a few large transactions.
const FREE_BYTES: u64 = 36 << 20;

/// Commits large transactions until one is refused for lack of space.
async fn commit_until_refused(runner: &RunbookRunner) -> AcknowledgedOutcomes {
    let endpoints = "abc".chars().map(|host| runner.grpc_address(host));
    let builder = Client::builder().endpoints(endpoints).deadline(Duration::from_secs(3));
    let client = builder.validity(Duration::from_secs(8)).connect().unwrap();
    let mut acknowledged = Vec::new();
    for round in 0_u64..2_000 {
        let mut builder = client.begin().await.unwrap();
        for index in 0_u64..500 {
            let holder = tagged_hash(b"seriatim filling", &[&round.to_le_bytes(), &index.to_le_bytes()]);
            builder.issue(asset(&key(1)), Party::from_bytes(holder), Quantity::new(1));
        }
        let transaction = builder.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
        match client.submit(&transaction).await {
            Outcome::Refused { problem, .. } if problem.message.contains("disks are nearly full") => {
                assert_eq!(problem.kind, ProblemKind::Overloaded);
                return acknowledged;
            }
            outcome @ Outcome::Committed { .. } => acknowledged.push((transaction, outcome)),
            Outcome::Rejected { .. } | Outcome::Refused { .. } | Outcome::Unknown { .. } => {}
        }
    }
    panic!("no submission was refused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; needs root"]
async fn full_disks_stop_only_writes_and_the_runbook_commands_work() {
    let disks = [(); 3].map(|()| SmallDisk::mount());
    let mut runner = RunbookRunner::new(PAGE);
    runner.replacements.push(("12h", "10s".to_owned()));
    for (host, disk) in "abc".chars().zip(&disks) {
        runner.hosts.get_mut(&host).unwrap().data_dir = disk.path().join("data");
    }
    let [_a, _b, c] = runner.start_cluster(&[]).await;
    let fillers = disks.each_ref().map(|disk| disk.fill(FREE_BYTES));
    let acknowledged = commit_until_refused(&runner).await;

    drop(c);
    let _c = runner.start_initial_node(3).await;
    for (transaction, outcome) in &acknowledged {
        let status = runner.client("c").transaction(&transaction.id(), client::Consistency::Linearizable, false).await;
        assert!(status.unwrap().sequenced.is_some(), "{outcome:?} is lost");
    }
    // Stay below the reserve, whatever the restart and the nodes' snapshots have freed.
    let refill = || disks.iter().for_each(|disk| drop(disk.fill(20 << 20)));
    let status_command = "seriatim admin status --endpoint a:7400,b:7400,c:7400";
    let is_refusing = |shown: &str| {
        refill();
        shown.contains("submissions are refused")
    };
    runner.retry_until(status_command, is_refusing).await;
    runner.run_ok("seriatim backup create /backups/before-pruning --endpoint b:7400").await;
    let last_batch = runner.client("a").position(client::Consistency::Linearizable).await.unwrap().batch;
    runner.run_ok("seriatim admin keep-history 12h --endpoint a:7400,b:7400,c:7400").await;
    eventually(|| async {
        refill();
        has_pruned(&runner.status('b').await, last_batch).then_some(())
    })
    .await;

    fillers.iter().for_each(|filler| fs::remove_file(filler).unwrap());
    commit_sample_transaction(&runner.client_with_validity("abc", Duration::from_secs(8))).await;
    eventually(|| async { (!has_warning(&runner.status('a').await, "disk")).then_some(()) }).await;
    assert_same_ledger(&runner, "abc").await;
    runner.assert_all_ran();
}
