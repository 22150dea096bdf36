//! Tests the recovery of provers that have lost their disks or fallen behind on a pruned ledger, and how
//! `seriatim doctor` reports them.

use std::fs;
use std::time::Duration;

use client::{Access, Client, Consistency};
use ledger::Party;
use ledger::coverage::ProofCoverage;
use serde_json::Value;
use test_cluster::addresses::reserve_free_addresses;

use super::clients::{build_signed_issuance, eventually, key, long_deadline_client};
use super::site::{Server, TestDeployment};

struct PrunedLedgerFixture {
    _node: Server,
    site: TestDeployment,
    endpoint: String,
    client: Client,
}

impl PrunedLedgerFixture {
    fn start() -> Self {
        let site = TestDeployment::new();
        let ([_node], endpoints) = site.cluster("");
        // Use a short validity period, because a transaction is pruned only after it has expired.
        let client =
            long_deadline_client(&Access::plain(endpoints.clone())).validity(Duration::from_secs(8)).connect().unwrap();
        Self { _node, site, endpoint: endpoints[0].clone(), client }
    }

    fn run_ok(&self, arguments: &str) -> String {
        let output = self.site.command("", arguments).env("SERIATIM_ENDPOINTS", &self.endpoint).output().unwrap();
        assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn register_prover(&self, name: &str) -> Party {
        let key = self.run_ok(&format!("key {name}.key"));
        self.run_ok(&format!("admin add-prover {key}"));
        key.parse().unwrap()
    }

    fn spawn_prover(&self, name: &str, options: &str) -> Server {
        self.site.spawn(&format!(
            "prover --nodes {} --data-dir {name} --key-file {name}.key --workers 1 {options}",
            self.endpoint
        ))
    }

    async fn commit_until(&self, condition: impl Fn(&ProofCoverage) -> bool) {
        eventually(|| async {
            drop(self.client.submit(&build_signed_issuance(&self.client, &key(1), key(2).party(), 1).await).await);
            // Pause between commits. Pruning depends on log time, so committing more batches would not speed it up.
            tokio::time::sleep(Duration::from_millis(200)).await;
            self.client.proof_coverage(Consistency::Linearizable).await.ok().filter(&condition)
        })
        .await;
    }

    async fn next_batch(&self) -> u64 {
        self.client.position(Consistency::Linearizable).await.unwrap().batch + 1
    }

    async fn prune_past_the_head(&self) {
        self.run_ok("admin keep-history 10s");
        let next = self.next_batch().await;
        self.commit_until(|coverage| coverage.earliest_batch_with_evidence > next).await;
    }

    /// Commits transactions until `prover` has proved a new batch and all earlier batches are proved.
    async fn wait_until_attesting(&self, prover: Party) {
        let next = self.next_batch().await;
        self.commit_until(|it| {
            it.proved_batches_by_prover.get(&prover).is_some_and(|batches| batches.last() >= Some(next))
                && it.proved_batches.first_missing(1) > next
        })
        .await;
    }

    async fn wait_for_doctor_verdict(&self, check: &str, verdict: &str, text: &str) {
        eventually(|| async {
            let output = self.site.run(&format!("doctor --json --offline . --endpoint {}", self.endpoint));
            let report: Value = serde_json::from_slice(&output.stdout).ok()?;
            let found = report["checks"].as_array()?.iter().find(|it| it["check"] == check).unwrap();
            println!("{found}");
            (found["verdict"] == verdict && found.to_string().contains(text)).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prover_that_fell_behind_pruning_or_lost_its_disk_resumes_from_a_peer() {
    let ledger = PrunedLedgerFixture::start();
    let [main_key, spare_key] = ["main", "spare"].map(|name| ledger.register_prover(name));
    let main = ledger.spawn_prover("main", "--peers '' --archive '' --archive-key-file '' --archive-env ''");
    let peers = format!("--peers {},{}", reserve_free_addresses(1)[0], main.process.http_address());
    let spare = ledger.spawn_prover("spare", &peers);
    ledger.wait_until_attesting(spare_key).await;
    spare.stop().await;
    ledger.prune_past_the_head().await;
    ledger.wait_for_doctor_verdict("attestation", "failed", &format!("{spare_key} has not reported")).await;
    ledger.wait_for_doctor_verdict("prover-recovery", "failed", "neither a peer nor an archive").await;
    let spare = ledger.spawn_prover("spare", &peers);
    ledger.wait_until_attesting(spare_key).await;

    drop(main);
    fs::remove_dir_all(ledger.site.path("main")).unwrap();
    let main = ledger.spawn_prover("main", &format!("--peers {}", spare.process.http_address()));
    ledger.wait_until_attesting(main_key).await;
    ledger.wait_for_doctor_verdict("attestation", "passed", "").await;
    for log in [spare.process.log(), main.process.log()] {
        assert!(log.contains("another prover's checkpoint"), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prover_without_peers_resumes_once_the_archive_is_readable() {
    let ledger = PrunedLedgerFixture::start();
    let key = ledger.register_prover("only");
    ledger.run_ok("key backup.key");
    ledger.run_ok("admin prune-unarchived deny");
    // Start the prover before its archive repository exists.
    let prover = ledger.spawn_prover("only", "--archive archive --archive-key-file backup.key");
    ledger.wait_until_attesting(key).await;
    let run = "backups run archive --key-file backup.key --keep-log forever --log-every 1s";
    let _backups = ledger.site.spawn(&format!("{run} --endpoint {}", ledger.endpoint));
    ledger.prune_past_the_head().await;
    for check in ["attestation", "archive", "offline-key", "prover-recovery"] {
        ledger.wait_for_doctor_verdict(check, "passed", "").await;
    }

    drop(prover);
    fs::remove_dir_all(ledger.site.path("only")).unwrap();
    let _prover = ledger.spawn_prover("only", "--archive archive --archive-key-file late.key");
    ledger.wait_for_doctor_verdict("attestation", "failed", "prover_stuck").await;
    ledger.wait_for_doctor_verdict("prover-recovery", "failed", "late.key").await;
    fs::copy(ledger.site.path("backup.key"), ledger.site.path("late.key")).unwrap();
    ledger.wait_until_attesting(key).await;
}
