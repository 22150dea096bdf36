//! Tests the pruning runbook. History is pruned under load while the nodes are killed one after another.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use client::{Client, Consistency, ProblemKind, SignedTransaction};
use futures::StreamExt;
use proto::convert::{Decision, SubmissionResult};
use proto::wire;
use proto::wire::ledger_client::LedgerClient;
use seams::sync::Mutex;
use tokio::task::JoinHandle;

use super::clients::{asset, build_signed_issuance, eventually, key, with_timeout};
use super::load::{AcknowledgedOutcomes, assert_outcomes_unchanged, assert_same_ledger, balance_and_output_count};
use super::pace::LoadThrottle;
use super::roles::{INITIAL_HOSTS, ensure_key_file, last_attested_batch, prover, run_ok, wait_for_node_keys};
use super::runner::{LEDGER_NAME, RunbookRunner, run, stderr_text};
use super::single::has_warning;
use crate::fixtures::process::TestProcess;

const PAGE: &str = include_str!("../../../../docs/runbooks/pruning.md");
const TESTED_SECTIONS: &[&str] =
    &["Set the retention period", "References", "Effects on clients", "Audits and provers", "Backups"];
const PROVER_OUTAGE_SECTIONS: &[&str] = &["Pruning waits for provers"];
/// The history retention period, used instead of the runbook's 30 days.
const HISTORY_RETENTION: &str = "20s";
/// The validity period of transactions, which is shorter than the history retention period and longer than an election.
const TRANSACTION_VALIDITY: Duration = Duration::from_secs(15);

/// A load that submits one transaction after another. A transaction that expires while a node is down has no effect,
/// and is not resubmitted.
struct IssueLoad {
    results: Arc<Mutex<IssueResults>>,
    throttle: LoadThrottle,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct IssueResults {
    committed: AcknowledgedOutcomes,
    unknown_outcome_count: usize,
}

impl IssueLoad {
    fn start(client: Client) -> Self {
        let results = Arc::<Mutex<IssueResults>>::default();
        let shared_results = Arc::clone(&results);
        let throttle = LoadThrottle::default();
        let task_throttle = throttle.clone();
        let task = tokio::spawn(async move {
            loop {
                task_throttle.tick().await;
                let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 1).await;
                let outcome = client.submit(&transaction).await;
                let mut results = shared_results.lock();
                if outcome.is_committed() {
                    results.committed.push((transaction, outcome));
                } else if matches!(outcome, client::Outcome::Unknown { .. }) {
                    results.unknown_outcome_count += 1;
                }
            }
        });
        Self { results, throttle, task }
    }

    async fn wait_for_progress(&self) {
        let count = || self.results.lock().committed.len();
        self.throttle.wait_for_progress(5, count).await;
    }

    /// Stops the load, and returns its results. The transaction in flight is counted as having an unknown outcome.
    async fn stop(self) -> IssueResults {
        self.task.abort();
        drop(self.task.await);
        let mut results = std::mem::take(&mut *self.results.lock());
        results.unknown_outcome_count += 1;
        results
    }
}

/// The first batch of a node's history.
async fn earliest_batch(runner: &RunbookRunner, letter: char) -> u64 {
    runner.status(letter).await["earliest_batch"].as_u64().unwrap()
}

/// The first batch that a node retains for provers.
async fn earliest_evidence_batch(runner: &RunbookRunner, letter: char) -> u64 {
    runner.status(letter).await["earliest_evidence_batch"].as_u64().unwrap()
}

async fn wait_until_pruned(runner: &RunbookRunner, letter: char, batch: u64) -> u64 {
    eventually(|| async { Some(earliest_batch(runner, letter).await).filter(|earliest| *earliest > batch) }).await
}

/// Requests pruned batch 1 from a node and asserts that the node refuses. Returns the earliest retained batch, as
/// reported in the error.
async fn earliest_batch_in_refusal(runner: &RunbookRunner, letter: char) -> u64 {
    let error = match with_timeout(runner.client(&letter.to_string()).evidence(1)).await {
        Ok(mut evidence) => with_timeout(evidence.next()).await.unwrap().unwrap_err(),
        Err(problem) => problem,
    };
    assert_eq!(error.kind, ProblemKind::PositionUnavailable, "{error}");
    assert_eq!(error.kind.entry().code, 308);
    error.earliest_batch.unwrap()
}

/// Resubmits a transaction to one node, and returns the node's decision.
async fn resubmit(runner: &RunbookRunner, letter: char, transaction: &SignedTransaction) -> Decision {
    let mut ledger = LedgerClient::connect(format!("http://{}", runner.grpc_address(letter))).await.unwrap();
    let submission = wire::Submission { tag: 1, transactions: vec![transaction.bytes().clone()] };
    let request = wire::SubmitRequest { submissions: vec![submission], timeout_ms: 0 };
    let response = with_timeout(ledger.submit(request)).await.unwrap().into_inner();
    SubmissionResult::try_from(&response.results[0]).unwrap().answers.unwrap().remove(0).decision
}

/// Kills and restarts each node while its history is being pruned, the leader first. The other nodes prune further
/// while the node is down.
async fn kill_each_during_pruning(
    runner: &RunbookRunner,
    issuing: &IssueLoad,
    nodes: &mut BTreeMap<char, TestProcess>,
) {
    let leader = runner.wait_for_leader(INITIAL_HOSTS).await;
    let others = INITIAL_HOSTS.chars().filter(|letter| *letter != leader);
    for letter in [leader].into_iter().chain(others) {
        let before = earliest_batch(runner, letter).await;
        let moved = wait_until_pruned(runner, letter, before).await;
        drop(nodes.remove(&letter).unwrap());
        let mut pruned = moved;
        for other in nodes.keys() {
            pruned = wait_until_pruned(runner, *other, moved).await;
        }
        issuing.wait_for_progress().await;
        nodes.insert(letter, runner.start_initial_node(INITIAL_HOSTS.find(letter).unwrap() + 1).await);
        wait_until_pruned(runner, letter, pruned).await;
    }
}

/// Checks that every node refuses to serve pruned batch 1, and reports its earliest retained batch instead.
async fn check_pruned_reads_are_refused(runner: &mut RunbookRunner) {
    for letter in INITIAL_HOSTS.chars() {
        eventually(|| async { (earliest_evidence_batch(runner, letter).await > 1).then_some(()) }).await;
    }
    let refused = runner.run_on('d', "seriatim proof show 1 --cluster venue --endpoint a:7400").await;
    assert_eq!(refused.status.code(), Some(1));
    let reason = stderr_text(&refused);
    assert!(reason.contains("308 PositionUnavailable: the earliest retained batch is "), "{reason}");
    for letter in INITIAL_HOSTS.chars() {
        let before = earliest_evidence_batch(runner, letter).await;
        let offered_batch = earliest_batch_in_refusal(runner, letter).await;
        let after = earliest_batch(runner, letter).await;
        assert!(
            before > 1 && (before..=after).contains(&offered_batch),
            "{letter}: {before}, {offered_batch}, {after}"
        );
    }
    let explained = runner.run_ok("seriatim explain 308").await;
    assert!(explained.starts_with("308 PositionUnavailable"), "{explained}");
}

/// Verifies the ledger from a prover checkpoint, which is required because the first batches are pruned.
async fn verify_from_checkpoint(runner: &mut RunbookRunner, node_keys: &str, prover_key: &str) {
    let without =
        ["verify", "ledger", "--cluster", LEDGER_NAME, "--endpoint", runner.grpc_address('a'), "--node-key", node_keys];
    let refused = run(&[&without[..], &["--prover-key", prover_key]].concat()).await;
    let reason = stderr_text(&refused);
    assert!(reason.contains("has pruned its first batches") && reason.contains("--replay-copy FILE"), "{reason}");
    let trust = runner.path("trust.toml").display().to_string();
    runner.replacements.push(("trust.toml", trust.clone()));
    // Retry with a newer checkpoint on failure, because a checkpoint becomes unusable once the ledger prunes the
    // batches after it.
    with_timeout(async {
        loop {
            runner.download("curl -fsS http://prover:7680/v1/replay-copy >replay.copy").await;
            drop(fs::remove_file(&trust));
            run_ok(&["trust", "init", "--trust", &trust, "--endpoint", runner.grpc_address('a')]).await;
            let line = "seriatim verify ledger --trust trust.toml --endpoint a:7400 --replay-copy replay.copy";
            let verified = runner.run_on('d', line).await;
            if verified.status.success() {
                let printed = String::from_utf8(verified.stdout).unwrap();
                assert!(printed.contains("started: after batch") && printed.contains("attested: "), "{printed}");
                return;
            }
            println!("once more, with a newer copy: {}", stderr_text(&verified));
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_is_pruned_under_load_while_nodes_are_killed() {
    let mut runner = RunbookRunner::new(PAGE);
    fs::create_dir(runner.path("keys")).unwrap();
    let mut nodes: BTreeMap<char, TestProcess> = INITIAL_HOSTS.chars().zip(runner.start_cluster(&[]).await).collect();
    let node_keys = wait_for_node_keys(&runner).await.join(",");
    let (prover_file, prover_key) = ensure_key_file(&runner, "prover.key").await;
    let proving_at = runner.hosts[&'f'].http_address.clone();
    runner.replacements.extend([("30days", HISTORY_RETENTION.to_owned()), ("prover:7680", proving_at.clone())]);
    run_ok(&["admin", "add-prover", &prover_key, "--endpoint", runner.grpc_address('a')]).await;
    let _prover = prover(&runner, "prover", &prover_file, runner.path("proving").to_str().unwrap(), &proving_at).await;
    let issuing = IssueLoad::start(runner.client_with_validity(INITIAL_HOSTS, TRANSACTION_VALIDITY));
    issuing.wait_for_progress().await;
    let (endpoint, early) = (runner.grpc_address('a').to_owned(), runner.path("early.copy").display().to_string());
    let verify = ["verify", "ledger", "--cluster", LEDGER_NAME, "--endpoint", &endpoint, "--node-key", &node_keys];
    run_ok(&[&verify[..], &["--to", "1", "--save-checkpoint", &early]].concat()).await;

    let shown = runner.run_ok("seriatim admin status --endpoint a:7400").await;
    assert!(shown.contains("history: from batch 1, retained for ever"), "{shown}");
    let printed = runner.run_ok("seriatim admin keep-history 30days --endpoint a:7400,b:7400,c:7400").await;
    assert_eq!(
        printed,
        format!("history is kept for {HISTORY_RETENTION}; transactions may be valid for {HISTORY_RETENTION}\n")
    );
    kill_each_during_pruning(&runner, &issuing, &mut nodes).await;
    let shown = runner.run_ok("seriatim admin status --endpoint a:7400").await;
    assert!(
        shown.contains(&format!(", retained for {HISTORY_RETENTION}")) && !shown.contains("from batch 1,"),
        "{shown}"
    );
    issuing.wait_for_progress().await;
    assert_same_ledger(&runner, INITIAL_HOSTS).await;

    check_pruned_reads_are_refused(&mut runner).await;
    let pruned_until = earliest_batch_in_refusal(&runner, 'a').await;
    eventually(|| async {
        last_attested_batch(&runner.status('a').await, &prover_key).filter(|batch| *batch > pruned_until)
    })
    .await;
    let reason = stderr_text(&run(&[&verify[..], &["--checkpoint", &early]].concat()).await);
    assert!(reason.contains("the checkpoint at batch 1 is too old"), "{reason}");
    verify_from_checkpoint(&mut runner, &node_keys, &prover_key).await;
    runner.run_ok("seriatim backup create /backups/monday --endpoint b:7400").await;
    let verified = runner.run_ok("seriatim backup verify /backups/monday --cluster venue").await;
    assert!(
        verified.contains("history from batch ") && !verified.contains("history from batch 1\n"),
        "{verified}"
    );
    wait_until_pruned(&runner, 'a', pruned_until).await;

    let refused = run(&["admin", "keep-references", "10years", "--endpoint", runner.grpc_address('a')]).await;
    assert!(
        stderr_text(&refused).contains("is PAID AGAIN") && !refused.status.success(),
        "{}",
        stderr_text(&refused)
    );
    let printed = runner.run_ok("seriatim admin keep-references 10years --allow-repeats --endpoint a:7400").await;
    assert!(printed.starts_with("references are retained for 10years: "), "{printed}");
    let printed = runner.run_ok("seriatim admin keep-references everything --endpoint a:7400").await;
    assert_eq!(printed, "references are retained for ever\n");

    // Unlimited retention must stop further pruning. It does not restore batches that are already pruned.
    let printed = runner.run_ok("seriatim admin keep-history everything --endpoint a:7400,b:7400,c:7400").await;
    assert_eq!(printed, "history is kept for ever; transactions may be valid for 1day\n");
    let client = runner.client(INITIAL_HOSTS);
    let history_start = async || {
        let head = with_timeout(client.head(Consistency::Linearizable)).await.unwrap().head;
        (earliest_batch(&runner, 'a').await, head.log_time)
    };
    let (first, time) = history_start().await;
    assert!(first > pruned_until, "{first}: until then it moved on, from {pruned_until}");
    // Wait for two seconds of log time, which is long enough for another pruning step if pruning were still enabled.
    eventually(|| async { (history_start().await.1 > time.plus_millis(2_000)).then_some(()) }).await;
    let results = issuing.stop().await;
    assert_same_ledger(&runner, INITIAL_HOSTS).await;
    for letter in INITIAL_HOSTS.chars() {
        eventually(|| async { (earliest_evidence_batch(&runner, letter).await == first).then_some(()) }).await;
        assert_eq!(
            (earliest_batch_in_refusal(&runner, letter).await, earliest_batch(&runner, letter).await),
            (first, first),
            "{letter}"
        );
    }

    // Check that pruning has neither lost nor duplicated any unspent output.
    let balance = balance_and_output_count(&client, &key(2).party(), asset(&key(1))).await;
    let committed = results.committed.len();
    assert!(
        (committed..=committed + results.unknown_outcome_count).contains(&balance.1),
        "{balance:?} of {committed}"
    );
    assert_eq!(balance.0, i128::try_from(balance.1).unwrap());
    // a pruned transaction is never committed again, whichever node receives it
    for letter in INITIAL_HOSTS.chars() {
        let again = resubmit(&runner, letter, &results.committed[0].0).await;
        assert!(matches!(again, Decision::Unknown(_)), "{letter}: {again:?}");
    }
    assert_eq!(balance_and_output_count(&client, &key(2).party(), asset(&key(1))).await, balance);
    let newest = results.committed.into_iter().rev().take(10).collect();
    assert_outcomes_unchanged(&client, &newest).await;
    println!(
        "{committed} transactions, {} unknown; history from batch {first}",
        results.unknown_outcome_count - 1
    );
    runner.assert_all_ran_in(TESTED_SECTIONS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pruning_waits_for_a_killed_prover_until_the_operator_overrides_it() {
    let mut runner = RunbookRunner::new(PAGE);
    fs::create_dir(runner.path("keys")).unwrap();
    let _nodes = runner.start_cluster(&[]).await;
    let (prover_file, prover_key) = ensure_key_file(&runner, "prover.key").await;
    run_ok(&["admin", "add-prover", &prover_key, "--endpoint", runner.grpc_address('a')]).await;
    run_ok(&["admin", "keep-history", "10s", "--endpoint", runner.grpc_address('a')]).await;
    let directory = runner.path("proving").display().to_string();
    let start_prover = || prover(&runner, "prover", &prover_file, &directory, &runner.hosts[&'f'].http_address);
    let held_back =
        || eventually(|| async { Some(runner.status('a').await).filter(|it| has_warning(it, "pruning_held_back")) });
    let running = start_prover().await;
    let issuing = IssueLoad::start(runner.client_with_validity(INITIAL_HOSTS, Duration::from_secs(6)));
    eventually(|| async { (earliest_evidence_batch(&runner, 'a').await > 1).then_some(()) }).await;

    // dropping a process sends SIGKILL, so the prover writes no final checkpoint
    drop(running);
    held_back().await;
    runner.wait_until_ready('a').await;
    let (retained, history) = (earliest_batch_in_refusal(&runner, 'a').await, earliest_batch(&runner, 'a').await);
    assert!(retained < history, "{retained}, {history}");
    run_ok(&["admin", "backup", runner.path("held").to_str().unwrap(), "--endpoint", runner.grpc_address('a')]).await;
    run_ok(&["verify", "backup", runner.path("held").to_str().unwrap(), "--cluster", LEDGER_NAME]).await;
    let running = start_prover().await;
    eventually(|| async { (earliest_evidence_batch(&runner, 'a').await >= history).then_some(()) }).await;

    drop(running);
    let last_attested = last_attested_batch(&held_back().await, &prover_key).unwrap();
    runner.run_ok("seriatim admin prune-unattested allow --endpoint a:7400").await;
    let status =
        eventually(|| async { Some(runner.status('a').await).filter(|it| has_warning(it, "proof_gap")) }).await;
    assert!(!has_warning(&status, "pruning_held_back"), "{status}");
    assert!(earliest_batch_in_refusal(&runner, 'a').await > last_attested + 1);
    runner.run_ok("seriatim admin prune-unattested deny --endpoint a:7400").await;
    eventually(|| async { has_warning(&runner.status('a').await, "pruning_held_back").then_some(()) }).await;
    assert!(has_warning(&runner.status('a').await, "proof_gap"), "the prover is still stranded");
    issuing.stop().await;
    runner.assert_all_ran_in(PROVER_OUTAGE_SECTIONS);
}

/// When the retention period is shortened, the ledger prunes all older batches at once. A prover must therefore write a
/// new checkpoint, or it could not resume after a crash.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prover_writes_a_new_checkpoint_when_a_shorter_retention_would_invalidate_the_last() {
    let runner = RunbookRunner::new(PAGE);
    fs::create_dir(runner.path("keys")).unwrap();
    let _nodes = runner.start_cluster(&[]).await;
    let (prover_file, prover_key) = ensure_key_file(&runner, "prover.key").await;
    run_ok(&["admin", "add-prover", &prover_key, "--endpoint", runner.grpc_address('a')]).await;
    let directory = runner.path("proving");
    let _prover =
        prover(&runner, "prover", &prover_file, directory.to_str().unwrap(), &runner.hosts[&'f'].http_address).await;
    let client = runner.client(INITIAL_HOSTS);
    let attest_all = async || {
        let newest = with_timeout(client.position(Consistency::Linearizable)).await.unwrap().batch;
        eventually(|| async {
            last_attested_batch(&runner.status('a').await, &prover_key).filter(|batch| *batch >= newest)
        })
        .await
    };
    let has_checkpoint = |batch: u64| directory.join(format!("replay-{batch:020}.copy")).exists();
    for _ in 0..30 {
        assert!(client.submit(&build_signed_issuance(&client, &key(1), key(2).party(), 1).await).await.is_committed());
    }
    attest_all().await;
    run_ok(&["admin", "keep-history", "1day", "--endpoint", runner.grpc_address('a')]).await;
    let before = attest_all().await;

    // Wait until the prover's checkpoint is older than a third of the retention period that is set next. No batch is
    // committed in the meantime.
    tokio::time::sleep(Duration::from_secs(4)).await;
    run_ok(&["admin", "keep-history", "10s", "--endpoint", runner.grpc_address('a')]).await;
    let after = attest_all().await;
    assert!((before + 1..=after).any(has_checkpoint), "no checkpoint after batch {before}, up to {after}");
}
