//! Runs one seed with an archive: light traffic for several retention periods, and then an audit from the first batch.
//! Some seeds have governors, and some end with a restore.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{FutureExt, LocalBoxFuture, join};
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use ledger::protocol::Protocol;
use ledger::setting::Setting;
use ledger::signature::SigningKey;
use tokio::time::{Instant, sleep};

use super::nemesis::ArchiveNemesis;
use super::restore::restore_and_check;
use super::{ArchiveModel, RunMode, SimArchive};
use crate::check::Property;
use crate::sim::client::SimClient;
use crate::sim::clock::NodeClock;
use crate::sim::cluster::{ClusterOptions, ProverBehaviour, ProverKey, SimCluster};
use crate::sim::governors::AppointmentTime;
use crate::sim::nemesis::SimNemesis;
use crate::sim::network::SimNetwork;
use crate::sim::observations::Observations;
use crate::sim::options::SimulationOptions;
use crate::sim::provers::Provers;
use crate::sim::recorder::Recorder;
use crate::sim::replicas;
use crate::sim::run::{
    RECOVERY_TIMEOUT, RunArtifacts, SeedReport, TRANSACTION_VALIDITY_WITH_PRUNING, check_recovery,
    count_compacted_logs, draw_cluster_options,
};
use crate::sim::world::Simulation;
use crate::workload::WorkloadMarket;

/// The simulated duration of one step. With the default number of steps, a run lasts almost five retention periods.
const STEP_DURATION: Duration = Duration::from_millis(1_500);
const TICK: Duration = Duration::from_millis(1);
/// The pause between two calls of the client.
const THINK_TIME: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_millis(900);
/// The interval between proof checks (invariant 13), and the number of proof checks per retention check (invariant 14).
const INVARIANT_CHECK_SCHEDULE: (Duration, usize) = (Duration::from_millis(50), 10);
/// How long provers and pruning may take to catch up after the faults. Both the provers and the backup process back
/// off.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(360);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// The shares of seeds that have governors, and that end with a restore, in thousandths.
const GOVERNED_PER_MILLE: u32 = 300;
const RESTORED_PER_MILLE: u32 = 400;

pub(in crate::sim) async fn run(options: SimulationOptions, artifacts: &RunArtifacts) -> SeedReport {
    let world = artifacts.world.get_or_init(|| Simulation::new(options.seed, options.prints_trace));
    let (network, history) = (SimNetwork::new(world), Recorder::new(world, &artifacts.journal));
    let observations = Observations::new(world, &history);
    let cluster = SimCluster::new(world, &network, &observations, draw_pruning_cluster(world, &options));
    cluster.bootstrap().await;
    let provers = &Provers::new(world, &network, &cluster);
    let nemesis = set_up(SimArchive::new(world, &network, &cluster, provers).await).await;
    let ArchiveNemesis { archive, required_provers: required, .. } = &nemesis;
    let market = WorkloadMarket::new(world, Arc::new(NodeClock::exact(world)), cluster.identity());
    let market = market.for_protocol(Protocol::NEWEST).with_validity(TRANSACTION_VALIDITY_WITH_PRUNING);
    let client = SimClient::new(1, world, &network, &cluster, &history, &market, options.bug);
    client.prepare_market(Instant::now() + RECOVERY_TIMEOUT).await;

    let until = world.now() + STEP_DURATION * options.steps;
    let traffic = async {
        while world.now() < until {
            Box::pin(client.clone().run(world.now() + TICK)).await;
            sleep(world.duration_between(&THINK_TIME)).await;
        }
    };
    let faults = async {
        if options.injects_faults {
            let others = [&archive.primary.address, &archive.secondary.address, client.address()].map(Clone::clone);
            let others = [provers.addresses(), others.into()].concat();
            let cluster_nemesis =
                SimNemesis::new(world, &network, &cluster, provers, &others, &options, &artifacts.schedule);
            nemesis.run(cluster_nemesis, &options, &artifacts.schedule, until).await;
        }
        archive.primary.set_mode(RunMode::Continuous);
    };
    let work = async {
        join(traffic, faults).await;
        nemesis.configure(ConfigurationChange::KeepHistory(Some(KEEP_HISTORY_MS_MIN))).await;
        check_recovery(world, &cluster, std::slice::from_ref(&client), &history).await;
        await_progress(archive, async || client.submit_to_every_node(Instant::now() + RECOVERY_TIMEOUT).await).await;
    };
    let mut model = ArchiveModel::new(archive);
    check_during(archive, &mut model, work.boxed_local()).await;
    if world.first_violation_at().is_none() {
        model.audit(*required).await.unwrap_or_else(|message| world.record_violation(Property::Attestations, message));
        provers.check_replicas_agree().await;
        replicas::check(world, &cluster, &observations, &history.operations()).await;
    }
    let (compacted, stopped) = (count_compacted_logs(&cluster), cluster.stopped_nodes());
    if world.first_violation_at().is_none()
        && options.injects_faults
        && world.chance(RESTORED_PER_MILLE)
        && let Some(restored) = Box::pin(restore_and_check(&nemesis, &mut model)).await
    {
        restored.provers.stop_all();
        restored.cluster.shut_down();
    }
    provers.stop_all();
    cluster.shut_down();
    sleep(TICK).await;
    SeedReport {
        batch_count: observations.newest_batch(),
        compacted_log_count: compacted,
        stopped_nodes: stopped,
        ..SeedReport::from_artifacts(&options, artifacts)
    }
}

fn draw_pruning_cluster(world: &Simulation, options: &SimulationOptions) -> ClusterOptions {
    let prover = |_| ProverKey { key: SigningKey::from_seed(world.key_seed()), behaviour: ProverBehaviour::Honest };
    let mut cluster = ClusterOptions {
        keep_history_ms: Some(KEEP_HISTORY_MS_MIN),
        protocol: Protocol::NEWEST,
        governor_appointment: world.chance(GOVERNED_PER_MILLE).then_some(AppointmentTime::AtStart),
        provers: (0..=u8::from(world.chance(700))).map(prover).collect(),
        ..draw_cluster_options(world, options)
    };
    // send heartbeats less often, because they would otherwise make up most of a long run's messages
    cluster.heartbeat *= 2;
    // flush more often, because only a flush deletes attestations
    cluster.flush_size.row_count /= 10;
    cluster
}

/// Makes pruning wait for the archive, and starts the provers. A prover beyond the required number may have no archive
/// access, and must then recover from its peer.
async fn set_up(archive: SimArchive) -> ArchiveNemesis {
    let (provers, rng) = (archive.provers.clone(), archive.world.fork());
    let required = 1 + u16::from(provers.count() > 1 && rng.chance(500));
    for number in 0..provers.count() {
        provers.with_setup(number, |setup| {
            setup.archive = (number < usize::from(required) || rng.chance(500)).then(|| archive.repository());
            setup.has_peers = setup.archive.is_none() || rng.chance(600);
            setup.options.attestation_interval *= if rng.chance(500) { 12 } else { 1 };
        });
    }
    let nemesis = ArchiveNemesis { archive, required_provers: required.into(), rng };
    nemesis.configure(ConfigurationChange::RequireProvers(required)).await;
    nemesis.configure(Setting::PruneUnarchived(false).change()).await;
    nemesis.archive.cluster.appoint_governors_at_start().await;
    provers.start_all().await;
    nemesis
}

/// Runs `work` and the backup processes. Stops as soon as a batch counts as attested without its proofs, or pruned
/// history is missing from the archive.
pub(super) async fn check_during(archive: &SimArchive, model: &mut ArchiveModel, work: LocalBoxFuture<'_, ()>) {
    tokio::select! {
        biased;
        (property, message) = first_violation(model) => archive.world.record_violation(property, message),
        () = archive.run_backup_during(work) => {}
    }
}

async fn first_violation(model: &mut ArchiveModel) -> (Property, String) {
    loop {
        for _ in 0..INVARIANT_CHECK_SCHEDULE.1 {
            sleep(INVARIANT_CHECK_SCHEDULE.0).await;
            if let Err(message) = model.check_proofs() {
                return (Property::GaplessProofs, message);
            }
        }
        if let Err(message) = model.check_retention().await {
            return (Property::CompleteHistory, message);
        }
    }
}

/// Checks that pruning and proving resume after the faults. Adds batches until all existing batches are pruned and
/// every prover makes progress, then waits until the newest batch is attested and the archive is reported as complete.
pub(super) async fn await_progress(archive: &SimArchive, add_batch: impl AsyncFn()) {
    let SimArchive { world, cluster, provers, primary, .. } = archive;
    let (batch_after_faults, deadline) = (cluster.observations().newest_batch(), Instant::now() + PROGRESS_TIMEOUT);
    world.count_checks(Property::Recovery, provers.count() + 1);
    while world.first_violation_at().is_none() {
        let (replicas, newest) = (cluster.replicas(), cluster.observations().newest_batch());
        let states = || replicas.iter().map(|(_, replica)| replica.state());
        let metrics: Vec<_> = (0..provers.count()).map(|number| provers.metrics(number).unwrap_or_default()).collect();
        let has_resumed = states().all(|state| state.earliest_evidence_batch() > batch_after_faults)
            && metrics.iter().all(|it| {
                it.last_attested_batch > batch_after_faults
                    && it.stuck_reason.is_none()
                    && it.faults_by_node_address.is_empty()
            });
        let backup = primary.metrics();
        let is_complete = backup.missing_batch_count == 0 && !backup.is_ignored_as_archive;
        if has_resumed && is_complete && states().all(|state| state.proof_progress().attested_through_batch == newest) {
            return;
        }
        if Instant::now() > deadline {
            let coverage = states().next().map(|state| state.coverage());
            let message = format!(
                "attestation or pruning does not resume after batch {batch_after_faults}: {coverage:?} {metrics:?} {backup:?}"
            );
            return world.record_violation(Property::Recovery, message);
        }
        if !has_resumed {
            add_batch().await;
        }
        sleep(PROGRESS_INTERVAL).await;
    }
}
