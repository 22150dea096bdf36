//! `chaos check`: runs the workloads and the checks against an existing cluster, into which the user injects faults.
//!
//! ```text
//! preflight ─► visibility ─► workloads ─► visibility ─► logs, receipts, attestations ─► report
//!           └► a follower copies each node's log ────┘
//! ```
//! The check cannot know whether the faults have ended, so a failure to recover is reported as undecided, not as a
//! violation.

mod preflight;
mod visibility;
mod follower;
mod logs;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::{Access, Client, Consistency};
use futures::future::join_all;
use ledger::{Head, Party};
use proto::problem::Retry;
use proto::{Problem, ProblemKind};
use seams::{Clock, OsEntropy, SystemClock, next_u64};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::clients::{CALL_TIMEOUT, ClientContext, ClientWorkload};
use super::read_back::{self, ReportedBatch, ReportedLog};
use super::watch::StatusWatcher;
use super::workloads::{RunningWorkloads, write_histories};
use super::{LiveRunError, ProgressLog, cli_name};
use crate::check::{CheckResults, Property, attestations, registers};
use crate::history::Journal;
use crate::report::{LiveReport, RunSettings};
use crate::rng::SeededRng;
use crate::workload::WorkloadMarket;
use follower::LogFollower;
use preflight::InitialClusterState;

/// Time between two attempts to reach a node.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum timeout for finishing the workloads and for reading the logs, even if `--wait` is shorter.
const STEP_TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// The options of `chaos check`.
#[derive(Debug, Clone)]
pub struct DeploymentOptions {
    /// The connection settings, with one address for each node.
    pub access: Access,
    /// The name that the cluster must have.
    pub cluster: String,
    /// How long the workloads run.
    pub duration: Duration,
    /// How long to wait for unavailable nodes before and after the workloads.
    pub recovery_timeout: Duration,
    /// Number of concurrent clients.
    pub client_count: usize,
    /// The limit on the average number of calls per second.
    pub calls_per_second_max: u32,
    /// The clients' workloads.
    pub workloads: Vec<ClientWorkload>,
    /// An existing directory to which the history files are written.
    pub directory: PathBuf,
    /// The command that repeats the check.
    pub command: String,
}

/// Checks a running cluster, and writes the history files. The workloads end early if the `stop` future completes.
/// `stop` is not polled until the workloads have started.
///
/// # Errors
/// If the workloads cannot start, or the histories cannot be written. Violations are in the report instead.
pub async fn check_deployment(
    options: &DeploymentOptions,
    stop: impl Future<Output = ()>,
    progress: ProgressLog<'_>,
) -> Result<LiveReport, LiveRunError> {
    let start = preflight::inspect(options, progress).await?;
    for node in &start.unlisted_nodes {
        progress(&format!("warning: node {node} is not among the endpoints, so its log will not be checked"));
    }
    Ok(Box::pin(DeploymentCheck::new(options, start, progress).run(stop)).await?)
}

struct DeploymentCheck<'a> {
    options: &'a DeploymentOptions,
    progress: ProgressLog<'a>,
    initial_state: InitialClusterState,
    context: Arc<ClientContext>,
    followers: Vec<Arc<LogFollower>>,
    follower_tasks: JoinSet<()>,
    findings: CheckResults,
    skipped_checks: Vec<String>,
}

impl<'a> DeploymentCheck<'a> {
    fn new(options: &'a DeploymentOptions, initial_state: InitialClusterState, progress: ProgressLog<'a>) -> Self {
        // Seed the generator from the operating system, because the parties' keys derive from the seed and must differ
        // from those of earlier runs.
        let rng = SeededRng::new(next_u64(&OsEntropy));
        let market = WorkloadMarket::new(&rng, Arc::new(SystemClock), initial_state.identity)
            .for_running_ledger(&initial_state.head, &initial_state.settings);
        let context =
            ClientContext::new(Instant::now(), &market, &rng, &options.workloads, Some(options.calls_per_second_max));
        let first_batch = if initial_state.head.size.get() == 0 { 1 } else { initial_state.head.batch };
        let follower = |address: &String| Arc::new(LogFollower::new(&context, &options.access, address, first_batch));
        let followers: Vec<_> = options.access.addresses.iter().map(follower).collect();
        let follower_tasks = followers.iter().cloned().map(LogFollower::run).collect();
        let mut skipped_checks = vec![
            "identity, soundness, availability, governors and privacy: these checks need control of the cluster's processes"
                .to_owned(),
        ];
        skipped_checks.extend(
            initial_state
                .unlisted_nodes
                .iter()
                .map(|node| format!("the log of node {node}: it is not among the endpoints")),
        );
        if options.workloads.contains(&ClientWorkload::Strategies) && !market.has_references {
            skipped_checks.push(format!(
                "swaps in one transaction: protocol {} has no references",
                initial_state.settings.protocol
            ));
        }
        if initial_state.settings.is_private {
            skipped_checks.push("commands with several signers: a private ledger refuses them".to_owned());
        }
        Self {
            options,
            progress,
            initial_state,
            context,
            followers,
            follower_tasks,
            findings: CheckResults::default(),
            skipped_checks,
        }
    }

    async fn run(mut self, stop: impl Future<Output = ()>) -> anyhow::Result<LiveReport> {
        let DeploymentOptions { access, client_count: clients, workloads, directory, .. } = self.options;
        let watcher = StatusWatcher::start(&self.context, access.addresses.iter().cloned().zip(access.each()));
        self.check_visibility().await.context("the cluster is unavailable. Check it with `seriatim admin status`")?;
        let (mut load_period, mut finished) = (Duration::ZERO..Duration::ZERO, None);
        let mut coverage = CheckResults::default();
        if self.context.findings().is_violated() {
            self.skipped_checks.push("the workloads: the endpoints had diverged before the start".to_owned());
        } else {
            let running = RunningWorkloads::start(&self.context, access, *clients, workloads, None).await?;
            load_period.start = self.context.start_counting_commits();
            tokio::select! {
                () = self.show_progress() => {}
                // `show_progress` is safe to cancel, because it only sleeps and prints.
                () = stop => {}
            }
            load_period.end = self.context.now();
            coverage = self.context.commit_activity().check(load_period.end);
            finished = self.finish(running).await?;
        }
        self.context.ignore_responses();
        let fully_read = self.catch_up().await;
        let tracks = watcher.stop();
        self.findings.extend(self.context.findings());
        self.findings.mark_undecided(Property::Recovery);
        let journal = self.context.take_journal();
        write_histories(directory, &journal, &self.context.market)?;
        let log = self.check_logs(&fully_read, &journal, finished.as_ref()).await?;
        self.findings.extend(registers::check(journal.operations(), &self.context.market.registers()));
        self.findings.mark_undecided(Property::Recovery);
        self.findings.extend(coverage);
        let batches = logs::batches_after(&log, &self.initial_state.head).len();
        Ok(LiveReport::new(
            self.settings(),
            &journal,
            Vec::new(),
            tracks,
            &load_period,
            &self.findings,
            batches,
        ))
    }

    async fn check_visibility(&self) -> anyhow::Result<()> {
        retry(self.options.recovery_timeout, self.progress, || {
            visibility::check(&self.context, &self.options.access)
        })
        .await
    }

    /// Prints progress until the duration has passed.
    async fn show_progress(&self) {
        let (started_at, duration) = (Instant::now(), self.options.duration);
        (self.progress)(&format!("the workloads are running for {} s: inject faults now", duration.as_secs()));
        while started_at.elapsed() < duration {
            sleep_until(started_at + duration.min(started_at.elapsed() + PROGRESS_INTERVAL)).await;
            let stalled = self.context.now().saturating_sub(self.context.last_committed_submission_at()).as_secs();
            let state = if stalled < 2 { String::new() } else { format!(", no commit for {stalled} s") };
            (self.progress)(&format!(
                "{} of {} s: {} calls{state}",
                started_at.elapsed().as_secs(),
                duration.as_secs(),
                self.context.call_count()
            ));
        }
    }

    /// Stops the workloads and waits for the cluster to recover. Returns the workloads if they finished normally.
    async fn finish(&mut self, mut workloads: RunningWorkloads) -> anyhow::Result<Option<RunningWorkloads>> {
        (self.progress)("the workloads have ended: waiting until every node is available and every outcome is known");
        self.context.stop();
        self.findings.count_checks(Property::Recovery, self.followers.len());
        if let Err(fault) = self.check_visibility().await {
            let reason = format!("{fault:#}. End the faults before the workloads end, or raise --wait");
            self.findings.record_undecided(Property::Recovery, reason);
            return Ok(None);
        }
        // After a violation, do not wait for the clients to finish. The SDK's contention strategies do not recover from
        // a rollback, so waiting would only delay the verdict.
        if self.context.findings().is_violated() {
            return Ok(None);
        }
        let (limit, is_pruned) = (
            self.options.recovery_timeout.max(STEP_TIMEOUT_MIN),
            self.initial_state.settings.keep_history_ms.is_some(),
        );
        let Ok(result) = timeout(limit, workloads.finish(is_pruned, &mut self.findings)).await else {
            self.findings.record_undecided(
                Property::Recovery,
                format!(
                    "the clients did not finish within {limit:?}. If faults were still active, raise --wait above that"
                ),
            );
            return Ok(None);
        };
        result.map(|()| Some(workloads))
    }

    /// Waits for the tasks that copy the nodes' logs to catch up, then stops them. Returns the addresses of the nodes
    /// whose logs were read completely.
    async fn catch_up(&mut self) -> Vec<String> {
        (self.progress)("reading the rest of every node's log");
        let limit = self.options.recovery_timeout.max(STEP_TIMEOUT_MIN);
        // Do not wait a second time for a node that has not recovered.
        let wait = if self.findings.violations().is_empty() { self.options.recovery_timeout } else { Duration::ZERO };
        let results = join_all(
            self.followers.iter().map(|follower| retry(wait, self.progress, move || follower.catch_up(limit))),
        )
        .await;
        self.follower_tasks.shutdown().await;
        let mut fully_read = Vec::new();
        for (address, result) in self.options.access.addresses.iter().zip(results) {
            match result {
                Ok(()) => fully_read.push(address.clone()),
                Err(fault) => self.findings.record_undecided(
                    Property::EqualReplicas,
                    format!("the log of {address} cannot be read to its end: {fault:#}"),
                ),
            }
        }
        fully_read
    }

    /// Runs the checks that need the log, and returns the log. `fully_read` lists the nodes whose logs were read
    /// completely.
    async fn check_logs(
        &mut self,
        fully_read: &[String],
        journal: &Journal,
        workloads: Option<&RunningWorkloads>,
    ) -> anyhow::Result<ReportedLog> {
        (self.progress)("checking the history");
        let copied: Vec<_> =
            self.followers.iter().map(|follower| (follower.address.clone(), follower.take_log())).collect();
        let interference = copied.iter().find_map(|(_, copy)| copy.first_interfering_batch);
        let mut copies: Vec<_> = copied.into_iter().map(|(address, copy)| (address, copy.batches)).collect();
        let log = read_back::compare_logs(&copies, &mut self.findings);
        read_back::check_log_time(&log, &mut self.findings);
        let skip_reason = if self.findings.is_violated() {
            "a violation was found first".to_owned()
        } else if fully_read.is_empty() {
            "no node's log could be read to its end".to_owned()
        } else if let Some(gap) = logs::first_missing_batch(&log, &self.initial_state.head) {
            format!("batch {gap} was pruned before it could be read. Set a retention period longer than any outage")
        } else if let Some(batch) = interference {
            format!("in batch {batch}, another client changed the holdings of this run's parties. Repeat the check")
        } else {
            drop(copies);
            // Check receipts and attestations first, because the ledger may soon prune the data that these checks read.
            self.check_receipts(fully_read, &log).await?;
            self.check_attestations(&log).await?;
            logs::replay(&log, &self.initial_state, journal, &mut self.findings);
            let resolved = logs::resolve_unknown_outcomes(&log, journal, self.context.now(), &mut self.findings);
            match workloads {
                Some(workloads) => workloads.check(&resolved, &mut self.findings),
                None => self
                    .skipped_checks
                    .push("the results of the SDK's strategies: the clients did not finish".to_owned()),
            }
            if !logs::is_complete_log(&log) {
                self.skipped_checks.push("Merkle roots, UTXO digests and other clients' transactions: the model replays only the transactions of this run".to_owned());
            }
            return Ok(log);
        };
        copies.retain(|(address, _)| fully_read.contains(address));
        logs::report_lost_transactions(&copies, &self.initial_state.head, journal, &mut self.findings);
        self.findings.record_undecided(Property::Outcomes, format!("the log was not replayed: {skip_reason}"));
        self.skipped_checks.push(
            "invariants 1 to 4, 7 to 9 and 11, reads, receipts and the SDK's strategies: the log was not replayed"
                .to_owned(),
        );
        Ok(log)
    }

    async fn check_receipts(&mut self, nodes: &[String], log: &[ReportedBatch]) -> anyhow::Result<()> {
        for address in nodes {
            // Sample only transactions that are far from being pruned.
            let oldest_ms = self
                .initial_state
                .settings
                .keep_history_ms
                .map_or(0, |keep_ms| SystemClock.unix_millis().saturating_sub(keep_ms / 2));
            let recent = &log[log.partition_point(|(head, ..)| head.log_time.unix_millis() < oldest_ms)..];
            if recent.iter().all(|(_, records, _)| records.is_empty()) {
                self.skipped_checks
                    .push(format!("the receipts of {address}: the transactions of this run are about to be pruned"));
            }
            read_back::verify_receipts(&connect(&self.options.access.only(address))?, recent, &mut self.findings).await;
        }
        Ok(())
    }

    async fn check_attestations(&mut self, log: &[ReportedBatch]) -> anyhow::Result<()> {
        let provers: Vec<Party> = self.initial_state.settings.provers.keys.iter().copied().collect();
        if provers.is_empty() {
            self.skipped_checks.push("invariant 11: the cluster has no prover".to_owned());
            return Ok(());
        }
        (self.progress)("checking the provers' attestations");
        let (client, name) = (connect(&self.options.access)?, &self.options.cluster);
        let last = log.last().map_or(0, |(head, ..)| head.batch);
        let has_caught_up = retry(self.options.recovery_timeout, self.progress, || async {
            let attested = client.proof_status(Consistency::Linearizable).await?.attested_batch;
            anyhow::ensure!(attested >= last, "the provers have attested {attested} of {last} batches");
            Ok(())
        })
        .await
        .is_ok();
        let is_reconfigured = log.last().is_some_and(|(head, ..)| head.epoch != self.initial_state.head.epoch);
        if has_caught_up
            && logs::is_complete_log(log)
            && self.initial_state.settings.keep_history_ms.is_none()
            && !is_reconfigured
        {
            self.findings.extend(attestations::check(&client, name, &provers, None).await);
        } else {
            let heads: Vec<Head> =
                logs::batches_after(log, &self.initial_state.head).iter().map(|(head, ..)| *head).collect();
            self.findings.extend(attestations::check_heads(&client, name, &heads).await);
            self.skipped_checks.push("replay of prover evidence: attestations were only compared with signed heads. Run `seriatim verify ledger` for a full replay".to_owned());
        }
        Ok(())
    }

    fn settings(&self) -> RunSettings {
        RunSettings {
            command: self.options.command.clone(),
            seed: None,
            cluster: Some(self.options.cluster.clone()),
            nodes: self.initial_state.voter_count,
            validators: self.initial_state.settings.validators.keys.len(),
            prover: !self.initial_state.settings.provers.keys.is_empty(),
            clients: self.options.client_count,
            workloads: self.options.workloads.iter().map(cli_name).collect(),
            network: if self.options.access.tls.is_some() { "external, with TLS" } else { "external" }.to_owned(),
            skipped: self.skipped_checks.clone(),
        }
    }
}

/// A client that reports unreachable nodes quickly, so that [`retry`] can show progress.
fn connect(access: &Access) -> anyhow::Result<Client> {
    Ok(access.client().deadline(CALL_TIMEOUT).contact(Duration::from_secs(1)).connect()?)
}

/// Calls `attempt` until it succeeds, fails permanently, or the time limit expires. Periodically prints the latest
/// error.
async fn retry<T, F: Future<Output = anyhow::Result<T>>>(
    wait: Duration,
    progress: ProgressLog<'_>,
    attempt: impl Fn() -> F,
) -> anyhow::Result<T> {
    let (started_at, mut next_message) = (Instant::now(), Duration::ZERO);
    loop {
        let fault = match attempt().await {
            Ok(result) => return Ok(result),
            Err(fault) => fault,
        };
        let is_permanent = fault.is::<client::ConfigurationFault>()
            || fault.downcast_ref::<Problem>().is_some_and(|problem| {
                problem.retry() == Retry::Never || problem.kind == ProblemKind::CertificateRefused
            });
        if is_permanent || started_at.elapsed() >= wait {
            return Err(fault);
        }
        if started_at.elapsed() >= next_message {
            progress(&format!(
                "waiting for up to {} s more: {fault:#}",
                wait.saturating_sub(started_at.elapsed()).as_secs()
            ));
            next_message = started_at.elapsed() + PROGRESS_INTERVAL;
        }
        sleep(RETRY_INTERVAL).await;
    }
}
