//! Tests that a prover can resume from a checkpoint after any attestation that it has sent, because each attestation
//! lets the ledger prune batches.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use chaos_tests::sim::access::SimNodeApi;
use chaos_tests::sim::clock::NodeClock;
use checker::Attestation;
use client::testkit::{Interceptor, NodeCall, ResponseFuture};
use client::{EvidenceStream, LedgerApi, Problem, ProblemKind};
use futures::future::FutureExt;
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use ledger::signature::SigningKey;
use proto::wire;
use prover::attester::{Attester, AttesterDependencies, AttesterOptions};
use seams::sync::Mutex;
use seams::{Address, TaskGroup};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{SECOND, Scenario, ScenarioResult, TICK, becomes_true_within, require, scenarios};

scenarios! {
    a_prover_that_ran_ahead_of_its_attestations_resumes, NeededCheckpointDeleted => "PositionUnavailable";
    a_prover_resumes_if_its_attestation_commits_during_the_restart, LateAttestationIgnored => "PositionUnavailable";
    a_prover_that_could_not_write_checkpoints_resumes, AttestedWithoutCheckpoint => "PositionUnavailable";
    a_prover_continues_without_a_restart_once_its_disk_recovers;
    a_new_prover_without_a_checkpoint_does_not_let_the_ledger_prune, AttestedWithoutCheckpoint => "without a checkpoint";
    delayed_attestations_do_not_fill_the_disk_with_checkpoints;
}

/// The number of batches in a retention period.
const RETENTION_BATCHES: u64 = KEEP_HISTORY_MS_MIN / 1_000;

/// Delays that a test puts between a prover and all nodes.
#[derive(Debug, Default)]
struct Delays {
    /// While this is `Some`, submitted attestations are collected here instead of reaching a node, and their submission
    /// fails.
    withheld_attestations: Mutex<Option<Vec<Bytes>>>,
    /// While this is true, the prover's requests for evidence are blocked.
    is_evidence_delayed: watch::Sender<bool>,
}

#[derive(Debug)]
struct DelayedNode {
    node: SimNodeApi,
    delays: Arc<Delays>,
}

impl Interceptor for DelayedNode {
    fn intercept<T: Send + 'static>(&self, _method: &'static str, call: impl NodeCall<T>) -> ResponseFuture<T> {
        call(&self.node)
    }

    fn supports(method: &str) -> bool {
        matches!(method, "get_attestation" | "list_attestations" | "get_proof_status")
    }

    fn watch_evidence(&self, request: wire::WatchEvidenceRequest) -> ResponseFuture<EvidenceStream> {
        let (node, mut is_delayed) = (self.node.clone(), self.delays.is_evidence_delayed.subscribe());
        async move {
            is_delayed.wait_for(|is_delayed| !is_delayed).await.map(drop).unwrap();
            node.watch_evidence(request).await
        }
        .boxed()
    }

    fn submit_attestation(
        &self,
        request: wire::SubmitAttestationRequest,
    ) -> ResponseFuture<wire::SubmitAttestationResponse> {
        match &mut *self.delays.withheld_attestations.lock() {
            Some(delayed) => delayed.push(request.attestation),
            None => return self.node.submit_attestation(request),
        }
        sleep(SECOND / 2).map(|()| Err(Problem::new(ProblemKind::BadRequest, "delayed by the test"))).boxed()
    }
}

/// A ledger with the shortest retention period, and its only prover.
struct LedgerWithProver {
    scenario: Scenario,
    delays: Arc<Delays>,
    prover: Option<(TaskGroup, Attester)>,
    directory: TempDir,
}

fn prover_key() -> SigningKey {
    SigningKey::from_seed([7; 32])
}

impl LedgerWithProver {
    /// Creates a ledger with a registered prover that has not run yet.
    async fn new(seed: u64) -> Self {
        let scenario = Scenario::begin(seed, |_| {}).await;
        let ledger = Self { scenario, delays: Arc::default(), prover: None, directory: tempfile::tempdir().unwrap() };
        ledger.configure(ConfigurationChange::AddProvers(vec![prover_key().party()])).await;
        ledger
    }

    /// Creates a ledger whose prover is running and whose pruning follows the attestations.
    async fn with_pruning(seed: u64) -> Result<Self, String> {
        let mut ledger = Self::new(seed).await;
        ledger.start_prover().await;
        ledger.add_batches(RETENTION_BATCHES + 5).await;
        ledger.await_catch_up().await?;
        Ok(ledger)
    }

    fn state(&self) -> Arc<state::LedgerState> {
        Arc::clone(self.scenario.replica(1).state())
    }

    fn attester(&self) -> &Attester {
        &self.prover.as_ref().unwrap().1
    }

    async fn configure(&self, change: ConfigurationChange) {
        self.scenario
            .run_on(1, async move |it| it.configure(change, Instant::now() + SECOND * 10).await)
            .await
            .unwrap();
    }

    /// Adds one batch per second.
    async fn add_batches(&self, count: u64) {
        for _ in 0..count {
            let keep_ms = KEEP_HISTORY_MS_MIN + self.state().head().batch;
            self.configure(ConfigurationChange::KeepHistory(Some(keep_ms))).await;
            sleep(SECOND).await;
        }
    }

    async fn start_prover(&mut self) {
        let Scenario { fixture: parts, cluster, .. } = &self.scenario;
        let node = |id| -> (String, Arc<dyn LedgerApi>) {
            let node = SimNodeApi::new(&parts.network, cluster, &Address::new("prover:7600"), id);
            (format!("node-{id}"), DelayedNode { node, delays: Arc::clone(&self.delays) }.into_node())
        };
        let dependencies = AttesterDependencies {
            named_node_clients: cluster.nodes().into_iter().map(node).collect(),
            clock: Arc::new(NodeClock::exact(&parts.simulation)),
            entropy: Arc::new(parts.simulation.fork()),
            checks_synchronously: true,
            checkpoint_sources: Vec::new(),
            log_archive: None,
        };
        let options = AttesterOptions::new(cluster.identity().cluster, prover_key(), self.directory.path().to_owned());
        let group = TaskGroup::new();
        let attester = group.spawn(async move { Attester::start(options, dependencies) }).await.unwrap().unwrap();
        self.prover = Some((group, attester));
    }

    async fn crash_prover(&mut self) {
        let (group, _attester) = self.prover.take().unwrap();
        group.abort_all();
        sleep(TICK).await;
    }

    fn delay_attestations(&self, is_delayed: bool) {
        *self.delays.withheld_attestations.lock() = is_delayed.then(Vec::new);
    }

    fn last_delayed_attestation(&self) -> Vec<u8> {
        self.delays.withheld_attestations.lock().as_ref().unwrap().last().unwrap().to_vec()
    }

    /// Withholds an attestation that covers more than one retention period, lets the prover check another period of
    /// batches, and then crashes the prover. Returns the withheld attestation.
    async fn crash_with_attestation_in_flight(&mut self) -> Vec<u8> {
        self.delay_attestations(true);
        self.add_batches(RETENTION_BATCHES + 5).await;
        let attestation = self.last_delayed_attestation();
        self.add_batches(RETENTION_BATCHES).await;
        self.crash_prover().await;
        self.delay_attestations(false);
        attestation
    }

    /// Commits `attestation`, and checks that the ledger then prunes beyond the previously attested batches.
    async fn commit_attestation(&self, attestation: Vec<u8>) -> ScenarioResult {
        let attested = self.state().proof_progress().attested_through_batch;
        self.scenario
            .run_on(1, async move |it| it.commit_attestation(attestation, Instant::now() + SECOND * 10).await)
            .await
            .unwrap();
        sleep(SECOND).await;
        require(
            self.state().earliest_evidence_batch() > attested + 1,
            "the attestation releases too little evidence",
        )
    }

    /// Makes the next checkpoint writes fail, by creating directories with the names of their temporary files. Returns
    /// those directories.
    fn block_checkpoint_writes(&self) -> Vec<PathBuf> {
        let path = |batch: u64| self.directory.path().join(format!("replay-{batch:020}.copy.partial"));
        let obstacles: Vec<_> = (1..=self.state().head().batch + 4 * RETENTION_BATCHES).map(path).collect();
        obstacles.iter().for_each(|path| fs::create_dir(path).unwrap());
        obstacles
    }

    fn checkpoint_count(&self) -> usize {
        let paths = fs::read_dir(self.directory.path()).unwrap().map(|entry| entry.unwrap().path());
        paths.filter(|path| path.extension().is_some_and(|it| it == "copy")).count()
    }

    /// Waits until every batch is attested and pruning has followed.
    async fn await_catch_up(&self) -> ScenarioResult {
        let (state, stuck) = (self.state(), || self.attester().metrics().stuck_reason);
        let has_ended = || state.proof_progress().attested_through_batch == state.head().batch || stuck().is_some();
        self.scenario.require_eventually("the prover does not catch up", has_ended).await?;
        stuck().map_or(Ok(()), Err)?;
        require(state.earliest_evidence_batch() > 1, "nothing is pruned")
    }
}

async fn a_prover_that_ran_ahead_of_its_attestations_resumes(seed: u64) -> ScenarioResult {
    let mut ledger = LedgerWithProver::with_pruning(seed).await?;
    let attestation = ledger.crash_with_attestation_in_flight().await;
    ledger.commit_attestation(attestation).await?;
    ledger.start_prover().await;
    ledger.await_catch_up().await
}

async fn a_prover_resumes_if_its_attestation_commits_during_the_restart(seed: u64) -> ScenarioResult {
    let mut ledger = LedgerWithProver::with_pruning(seed).await?;
    let attestation = ledger.crash_with_attestation_in_flight().await;
    ledger.delays.is_evidence_delayed.send_replace(true);
    ledger.start_prover().await;
    require(
        becomes_true_within(SECOND, || ledger.attester().metrics().is_key_configured).await,
        "the prover reads no status",
    )?;
    ledger.commit_attestation(attestation).await?;
    ledger.delays.is_evidence_delayed.send_replace(false);
    ledger.await_catch_up().await
}

async fn a_prover_that_could_not_write_checkpoints_resumes(seed: u64) -> ScenarioResult {
    let mut ledger = LedgerWithProver::with_pruning(seed).await?;
    let obstacles = ledger.block_checkpoint_writes();
    ledger.add_batches(2 * RETENTION_BATCHES).await;
    ledger.crash_prover().await;
    obstacles.iter().for_each(|path| fs::remove_dir(path).unwrap());
    ledger.add_batches(1).await;
    ledger.start_prover().await;
    ledger.await_catch_up().await
}

async fn a_prover_continues_without_a_restart_once_its_disk_recovers(seed: u64) -> ScenarioResult {
    let ledger = LedgerWithProver::with_pruning(seed).await?;
    let obstacles = ledger.block_checkpoint_writes();
    ledger.add_batches(3 * RETENTION_BATCHES).await;
    require(ledger.state().batch_count_held_for_provers() > 0, "pruning does not wait for the disk")?;
    obstacles.iter().for_each(|path| fs::remove_dir(path).unwrap());
    ledger.await_catch_up().await
}

/// A prover with a new key writes no checkpoint before its first attestation, because a restart would skip the batches
/// before that checkpoint.
async fn a_new_prover_without_a_checkpoint_does_not_let_the_ledger_prune(seed: u64) -> ScenarioResult {
    let mut ledger = LedgerWithProver::new(seed).await;
    ledger.delay_attestations(true);
    ledger.start_prover().await;
    let mut last_unpruned = 0;
    for _ in 0..2 * RETENTION_BATCHES {
        ledger.add_batches(1).await;
        if ledger.state().earliest_batch() == 1 {
            last_unpruned = ledger.state().head().batch;
        }
    }
    let attestation: Attestation = borsh::from_slice(&ledger.last_delayed_attestation()).unwrap();
    require(ledger.checkpoint_count() == 0, "a checkpoint precedes the first attestation")?;
    require(
        attestation.findings.statement.last_batch == last_unpruned,
        "pruning is allowed without a checkpoint",
    )?;
    ledger.delay_attestations(false);
    // Add two retention periods of batches, because the ledger retains a new prover's starting point for one extra
    // period.
    ledger.add_batches(2 * RETENTION_BATCHES).await;
    ledger.await_catch_up().await?;
    ledger.crash_prover().await;
    ledger.add_batches(1).await;
    ledger.start_prover().await;
    ledger.await_catch_up().await
}

async fn delayed_attestations_do_not_fill_the_disk_with_checkpoints(seed: u64) -> ScenarioResult {
    let ledger = LedgerWithProver::with_pruning(seed).await?;
    ledger.delay_attestations(true);
    ledger.add_batches(6 * RETENTION_BATCHES).await;
    require(ledger.checkpoint_count() == 9, &format!("there are {} checkpoints", ledger.checkpoint_count()))?;
    ledger.delay_attestations(false);
    ledger.await_catch_up().await?;
    ledger.add_batches(RETENTION_BATCHES).await;
    require(ledger.checkpoint_count() == 2, &format!("{} checkpoints remain", ledger.checkpoint_count()))
}
