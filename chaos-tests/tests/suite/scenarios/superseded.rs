//! Tests recovery after a prover wrongly reports a valid batch as invalid. A prover with a new key takes over while
//! provers and nodes crash.
//!
//! An audit must pass if and only if the new key has proved the batch and the old key has been removed.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use chaos_tests::sim::access::SimNodeApi;
use chaos_tests::sim::clock::NodeClock;
use client::{AuditOptions, AuditStart, Client, LedgerApi, TrustedNodes};
use ledger::batch::BatchRecord;
use ledger::entry::ConfigurationChange;
use ledger::signature::SigningKey;
use prover::attester::{Attester, AttesterDependencies, AttesterOptions};
use seams::{Address, TaskGroup};
use tokio::time::{Instant, sleep};

use super::{SECOND, SENTINEL_RETENTION_MS, Scenario, ScenarioResult, TICK, require, scenarios};

scenarios! {
    a_false_refutation_is_superseded_by_a_new_proof_and_then_key_removal, SupersededWithoutApproval => "before the recovery is complete";
    a_false_refutation_is_superseded_by_key_removal_and_then_a_new_proof;
}

const OLD_KEY_SEED: u8 = 71;
const NEW_KEY_SEED: u8 = 72;

#[derive(Clone, Copy)]
enum RecoveryStep {
    Prove,
    Remove,
}

async fn a_false_refutation_is_superseded_by_a_new_proof_and_then_key_removal(seed: u64) -> ScenarioResult {
    Box::pin(recover_from_false_refutation(seed, [RecoveryStep::Prove, RecoveryStep::Remove])).await
}

async fn a_false_refutation_is_superseded_by_key_removal_and_then_a_new_proof(seed: u64) -> ScenarioResult {
    Box::pin(recover_from_false_refutation(seed, [RecoveryStep::Remove, RecoveryStep::Prove])).await
}

async fn recover_from_false_refutation(seed: u64, steps: [RecoveryStep; 2]) -> ScenarioResult {
    let (scenario, directory) = (Scenario::begin(seed, |_| {}).await, tempfile::tempdir().unwrap());
    let [leader, survivor, _] = scenario.leader_and_followers;
    let configure = async |change| {
        let deadline = Instant::now() + SECOND * 30;
        scenario.run_on(survivor, async move |it| it.configure(change, deadline).await).await.unwrap();
    };
    let progress =
        |number| scenario.replica(survivor).state().proof_progress().progress_by_prover.remove(&key(number).party())?;
    configure(ConfigurationChange::AddProvers(vec![key(OLD_KEY_SEED).party(), key(NEW_KEY_SEED).party()])).await;
    scenario.commit_sentinel_write(survivor).await?;
    let old = start_prover(&scenario, OLD_KEY_SEED, directory.path()).await;
    scenario
        .require_eventually("no alarm is raised", || progress(OLD_KEY_SEED).is_some_and(|it| it.alarm.is_some()))
        .await?;
    let batch = progress(OLD_KEY_SEED).unwrap().last_attested_batch;
    crash_prover(old).await;
    for step in steps {
        require(!audit_passes(&scenario, batch).await, "an audit passes before the recovery is complete")?;
        match step {
            RecoveryStep::Remove => {
                configure(ConfigurationChange::RemoveProvers(vec![key(OLD_KEY_SEED).party()])).await
            }
            RecoveryStep::Prove => {
                let interrupted = start_prover(&scenario, NEW_KEY_SEED, directory.path()).await;
                sleep(TICK * u32::try_from(scenario.fixture.simulation.next_u64() % 8).unwrap()).await;
                scenario.cluster.crash(leader);
                crash_prover(interrupted).await;
                let new = start_prover(&scenario, NEW_KEY_SEED, directory.path()).await;
                scenario.cluster.start(leader).await;
                let is_proved = || progress(NEW_KEY_SEED).is_some_and(|it| it.last_proved_batch >= batch);
                scenario.require_eventually("the batch is never proved", is_proved).await?;
                crash_prover(new).await;
            }
        }
    }
    require(audit_passes(&scenario, batch).await, "the audit fails after the recovery")
}

fn key(number: u8) -> SigningKey {
    SigningKey::from_seed([number; 32])
}

/// Removes the test's retention change from the batch record that contains it, so that the prover finds that batch
/// invalid.
fn tamper_with_batch_record(record: Bytes) -> Bytes {
    let mut record: BatchRecord = borsh::from_slice(&record).unwrap();
    record.change.take_if(|change| *change == ConfigurationChange::KeepHistory(SENTINEL_RETENTION_MS));
    record.encode().into()
}

fn nodes(scenario: &Scenario, is_tampered: bool) -> Vec<(String, Arc<dyn LedgerApi>)> {
    let node = |id| -> (String, Arc<dyn LedgerApi>) {
        let api = SimNodeApi::new(&scenario.fixture.network, &scenario.cluster, &Address::new("prover:7600"), id);
        (
            format!("node-{id}"),
            Arc::new(if is_tampered { api.with_tampering(tamper_with_batch_record) } else { api }),
        )
    };
    scenario.cluster.nodes().into_iter().map(node).collect()
}

async fn start_prover(scenario: &Scenario, number: u8, directory: &Path) -> (TaskGroup, Attester) {
    let (world, group) = (&scenario.fixture.simulation, TaskGroup::new());
    let mut options = AttesterOptions::new(scenario.cluster.identity().cluster, key(number), directory.to_owned());
    options.previous_key = (number == NEW_KEY_SEED).then(|| key(OLD_KEY_SEED).party());
    let dependencies = AttesterDependencies {
        named_node_clients: nodes(scenario, number == OLD_KEY_SEED),
        clock: Arc::new(NodeClock::exact(world)),
        entropy: Arc::new(world.fork()),
        checks_synchronously: true,
        checkpoint_sources: Vec::new(),
        log_archive: None,
    };
    let attester = group.spawn(async move { Attester::start(options, dependencies) }).await.unwrap().unwrap();
    (group, attester)
}

async fn crash_prover((group, _attester): (TaskGroup, Attester)) {
    group.abort_all();
    sleep(TICK).await;
}

async fn audit_passes(scenario: &Scenario, batch: u64) -> bool {
    let world = &scenario.fixture.simulation;
    let builder = Client::builder().clock(Arc::new(NodeClock::exact(world))).entropy(Arc::new(world.fork()));
    let client = nodes(scenario, false).into_iter().fold(builder, |it, (_, node)| it.node(node)).connect().unwrap();
    let options = AuditOptions {
        nodes: TrustedNodes::named_by(&client.fetch_cluster().await.unwrap(), 1),
        provers: vec![key(OLD_KEY_SEED).party(), key(NEW_KEY_SEED).party()],
        required: 1,
        first_batch: 1,
        last_batch: Some(batch),
    };
    let report = Box::pin(client.audit_report(&options, AuditStart::Genesis, |_, _| {})).await.unwrap();
    let passes = report.audit.problems.is_empty() && report.audit.missing_batches == 0;
    assert_eq!(report.superseded.len(), usize::from(passes), "{:?}", report.audit.problems);
    passes
}
