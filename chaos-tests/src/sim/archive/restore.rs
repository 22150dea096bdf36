//! Restores a pruning ledger to an earlier batch, with a new repository that continues the old one. The provers have
//! lost their disks, and must recover from that repository.

use std::time::Duration;

use futures::FutureExt;
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use node::api::governance::Submitter;
use tokio::time::{Instant, sleep};

use super::nemesis::ArchiveNemesis;
use super::run::{await_progress, check_during};
use super::{ArchiveModel, RunMode, SimArchive};
use crate::check::Property;
use crate::sim::cluster::{ProverBehaviour, ProverKey, SimCluster};
use crate::sim::governors::prepare_change;
use crate::sim::network::SimNetwork;
use crate::sim::provers::Provers;

/// How long the restored node may take to become its own leader, and to accept the governors' approval.
const APPROVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Replaces a healthy ledger by a restored one, and checks that it attests, archives and prunes. Returns the restored
/// ledger's archive, or `None` if no restore is possible.
pub(super) async fn restore_and_check(old: &ArchiveNemesis, old_model: &mut ArchiveModel) -> Option<SimArchive> {
    let SimArchive { world, cluster: old_cluster, provers: old_provers, .. } = &old.archive;
    let (disk, log, state) = old_cluster.copy_state(old_cluster.random_running_node()?).await?;
    // The restore undoes these batches, some of which the old archive has stored.
    let lost_batches = async {
        for _ in 0..old.rng.between(0..=4) {
            add_batch(old).await;
            sleep(Duration::from_millis(old.rng.between(0..=1_500))).await;
        }
    };
    check_during(&old.archive, old_model, lost_batches.boxed_local()).await;
    let key = |index| old_provers.with_setup(index, |setup| setup.options.key.clone());
    let keys = (0..old_provers.count()).map(|index| ProverKey { key: key(index), behaviour: ProverBehaviour::Honest });
    let network = SimNetwork::new(world);
    let cluster = old_cluster.successor(&network, &state, keys.collect());
    let node = *cluster.all_nodes().last()?;
    node::backup::bootstrap_restored_cluster(&state, &*log, node, cluster.address(node), &old.rng).await.ok()?;
    old_provers.stop_all();
    old_cluster.shut_down();
    cluster.restore_as_single_node(node, &disk);
    cluster.start(node).await;
    world.tally(if cluster.has_governors() { "a governed ledger is restored" } else { "a ledger is restored" });

    let provers = Provers::new(world, &network, &cluster);
    let mut archive = SimArchive::new(world, &network, &cluster, &provers).await;
    archive.primary.previous = Some(old.archive.repository());
    for index in 0..provers.count() {
        let previous_key = old_provers.with_setup(index, |setup| setup.options.previous_key);
        provers.with_setup(index, |setup| {
            (setup.archive, setup.options.previous_key) = (Some(archive.repository()), previous_key);
        });
    }
    let nemesis = ArchiveNemesis { archive: archive.clone(), ..old.clone() };
    let result = async {
        let mut model = old_model.after_restore(&archive, &state)?;
        let work = async {
            approve_restore(&cluster).await;
            archive.primary.set_mode(RunMode::Continuous);
            provers.start_all().await;
            await_progress(&archive, async || add_batch(&nemesis).await).await;
        };
        check_during(&archive, &mut model, work.boxed_local()).await;
        if world.first_violation_at().is_some() { Ok(()) } else { model.audit(old.required_provers).await }
    };
    if let Err(message) = result.await {
        world.record_violation(Property::Attestations, format!("after a restore, {message}"));
    }
    Some(archive)
}

/// Adds a batch by changing the retention period slightly. The clients' model does not allow for lost transactions.
async fn add_batch(nemesis: &ArchiveNemesis) {
    let period_ms = KEEP_HISTORY_MS_MIN + nemesis.archive.cluster.observations().newest_batch();
    nemesis.configure(ConfigurationChange::KeepHistory(Some(period_ms))).await;
}

/// Has the governors, if any, make the restored node a validator and the only voter.
async fn approve_restore(cluster: &SimCluster) {
    let (deadline, replicas) = (Instant::now() + APPROVAL_TIMEOUT, cluster.replicas());
    let Some((governors, (id, replica))) = cluster.governors().zip(replicas.first()) else { return };
    while Instant::now() < deadline {
        let mut change = prepare_change(&replica.state().governance_status([]));
        change.after.voters = [(*id, replica.public_key())].into();
        change.after.validators.keys.insert(replica.public_key());
        if cluster.submit_change(governors.sign(change), Submitter::Operator).await.is_some() {
            return;
        }
        sleep(APPROVAL_TIMEOUT / 100).await;
    }
}
