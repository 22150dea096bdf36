//! Pruning waits for a prover that is down, and the nodes warn about the proof service without becoming unready.

use std::sync::Arc;

use chaos_tests::check::pruning::check_evidence;
use chaos_tests::sim::cluster::{ProverBehaviour, ProverKey};
use chaos_tests::sim::provers::Provers;
use checker::attestation::Findings;
use checker::{Counterexample, Invariant};
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use ledger::identifier::canonical_bytes;
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use state::BatchRecord;
use tokio::time::{Instant, sleep};

use super::{SECOND, Scenario, ScenarioResult, require, scenarios};

scenarios! {
    a_prover_catches_up_from_repaired_nodes_after_a_long_outage, UnattestedBatchesPruned => "the provers still need batch";
    an_idle_ledger_warns_about_an_old_unattested_batch;
    a_failed_proof_warning_persists_after_the_prover_key_is_removed;
}

fn prover_key() -> SigningKey {
    SigningKey::from_seed([7; 32])
}

impl Scenario {
    /// A cluster with one prover, which is not running yet.
    async fn with_prover(seed: u64, protocol: Protocol) -> (Self, Provers) {
        let provers = vec![ProverKey { key: prover_key(), behaviour: ProverBehaviour::Honest }];
        let scenario =
            Self::with_purged_logs(seed, |options| (options.provers, options.protocol) = (provers, protocol)).await;
        let provers = Provers::new(&scenario.fixture.simulation, &scenario.fixture.network, &scenario.cluster);
        (scenario, provers)
    }

    pub(super) async fn change_setting(&self, change: ConfigurationChange) {
        self.run_on(1, async move |it| it.configure(change, Instant::now() + SECOND * 10).await).await.unwrap();
        sleep(SECOND).await;
    }

    /// Adds one batch per second under a short retention period, and checks every replica after each.
    async fn add_batches(&self, count: usize, log: &mut Vec<Arc<BatchRecord>>) -> ScenarioResult {
        for _ in 0..count {
            let state = Arc::clone(self.replica(1).state());
            self.change_setting(ConfigurationChange::KeepHistory(Some(KEEP_HISTORY_MS_MIN + state.head().batch))).await;
            log.extend((1..=state.head().batch).skip(log.len()).map(|batch| state.batch(batch).unwrap().unwrap()));
            self.cluster.replicas().iter().try_for_each(|(_, it)| check_evidence(it.state(), log))?;
        }
        Ok(())
    }

    async fn await_full_attestation(&self) -> ScenarioResult {
        let is_attested =
            |state: &state::LedgerState| state.proof_progress().attested_through_batch == state.head().batch;
        self.require_eventually("the prover does not catch up", || is_attested(self.replica(1).state())).await
    }

    /// Waits until every node is ready and has exactly these warnings about proofs and pruning.
    async fn await_warnings(&self, expected: &[&str]) -> ScenarioResult {
        let has_expected_warnings = |id| {
            let report = self.cluster.api(id).unwrap().1.health_monitor().report();
            let names = report.active_conditions().map(|condition| condition.name);
            let names: Vec<_> =
                names.filter(|name| name.starts_with("proof_") || name.starts_with("pruning_")).collect();
            report.is_ready() && names == expected
        };
        self.require_eventually(&format!("the warnings are not {expected:?}"), || {
            self.leader_and_followers.into_iter().all(has_expected_warnings)
        })
        .await
    }
}

async fn a_prover_catches_up_from_repaired_nodes_after_a_long_outage(seed: u64) -> ScenarioResult {
    let ((scenario, provers), mut log) = (Scenario::with_prover(seed, Protocol::NEWEST).await, Vec::new());
    provers.start_all().await;
    scenario.add_batches(15, &mut log).await?;
    scenario.await_warnings(&[]).await?;
    provers.stop_all();
    scenario.add_batches(40, &mut log).await?;
    scenario.purge_logs().await;
    for id in scenario.leader_and_followers {
        scenario.restart_with_corrupt_tables(id).await;
        scenario.require_eventually("a node is not repaired", || scenario.cluster.is_intact(id)).await?;
        scenario.await_warnings(&["pruning_held_back"]).await?;
    }
    scenario.add_batches(1, &mut log).await?;
    provers.start_all().await;
    scenario.await_full_attestation().await?;
    scenario.await_warnings(&[]).await?;
    provers.stop_all();
    let replica = scenario.replica(1);
    require(
        replica.state().earliest_evidence_batch() == replica.state().earliest_batch(),
        "pruning does not resume",
    )
}

async fn an_idle_ledger_warns_about_an_old_unattested_batch(seed: u64) -> ScenarioResult {
    let (scenario, provers) = Scenario::with_prover(seed, Protocol::NEWEST).await;
    scenario.await_warnings(&[]).await?;
    scenario.leader_and_followers.into_iter().for_each(|id| scenario.cluster.clock(id).jump(290_000, 290_000));
    scenario.await_warnings(&["proof_overdue"]).await?;
    provers.start_all().await;
    let verdict = scenario.await_warnings(&[]).await;
    provers.stop_all();
    verdict
}

/// The test records the failed proof before protocol 10 is activated, as an earlier release would have recorded it.
async fn a_failed_proof_warning_persists_after_the_prover_key_is_removed(seed: u64) -> ScenarioResult {
    let (scenario, provers) = Scenario::with_prover(seed, Protocol::PRIVACY).await;
    provers.start_all().await;
    scenario.await_full_attestation().await?;
    provers.stop_all();
    let (condition, verdict) = match seed % 2 {
        0 => (
            "proof_refuted",
            checker::Verdict::Refuted(Box::new(Counterexample::new(Invariant::Outcome, "wrong"))),
        ),
        _ => ("proof_inconclusive", checker::Verdict::Inconclusive("timeout".to_owned())),
    };
    let [faulty, successor] = [8, 9].map(|number| SigningKey::from_seed([number; 32]));
    let (_, proof) = scenario.replica(1).state().attestations_for_batch(1).unwrap().remove(0);
    let attest = async |findings: Findings, key: &SigningKey| {
        let bytes = canonical_bytes(&findings.sign(key));
        scenario
            .run_on(1, async move |it| it.commit_attestation(bytes, Instant::now() + SECOND * 10).await)
            .await
            .unwrap();
    };
    scenario.change_setting(ConfigurationChange::AddProvers(vec![faulty.party(), successor.party()])).await;
    scenario.change_setting(ConfigurationChange::RequireProvers(2)).await;
    attest(Findings { verdict, ..proof.findings.clone() }, &faulty).await;
    scenario.await_warnings(&[condition]).await?;
    let status = scenario.cluster.api(1).unwrap().1.proof_status(client::Consistency::Local).await.unwrap();
    require(matches!(status.prover(&faulty.party()).unwrap().alarm, Some((1, _))), "the prover has no alarm")?;
    scenario.change_setting(ConfigurationChange::RaiseProtocol(Protocol::PRUNING_WAITS)).await;
    scenario.change_setting(ConfigurationChange::RemoveProvers(vec![faulty.party()])).await;
    scenario.await_warnings(&[condition]).await?;
    attest(proof.findings, &successor).await;
    scenario.await_warnings(&[]).await
}
