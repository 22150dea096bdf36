//! Tests that proof gaps (batches without the required proofs) are reported and then closed or acknowledged, and that
//! pruning waits for a valid copy in the archive, and that damage to the archive is repaired or survived.

use std::sync::Arc;

use backup::ArchiveReader;
use chaos_tests::sim::archive::{ArchiveModel, CopyCorruption, ObjectDamage, RunMode, SimArchive, StoreCondition};
use chaos_tests::sim::cluster::{ProverBehaviour, ProverKey};
use chaos_tests::sim::provers::Provers;
use client::archive::LogArchive;
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use ledger::protocol::Protocol;
use ledger::setting::Setting;
use ledger::signature::SigningKey;
use proto::wire;
use state::LedgerState;
use tokio::time::{Instant, sleep};

use super::{SECOND, Scenario, ScenarioResult, require, scenarios};

scenarios! {
    a_skipped_batch_holds_back_attestation_and_pruning, SkippedBatchesAttested => "counts as attested";
    a_pre_upgrade_proof_gap_is_closed_with_batches_from_the_nodes;
    a_pre_upgrade_proof_gap_is_closed_with_batches_from_the_archive;
    a_proof_gap_with_lost_batches_blocks_pruning_until_it_is_acknowledged;
    pruning_waits_until_a_late_archive_has_backfilled,
        UnarchivedBatchesPruned => "the archive does not have it", ArchiveGapConfirmed => "the archive does not have it";
    a_corrupt_copy_is_fetched_again_from_another_node, UnverifiedCopyArchived => "is corrupt";
    a_second_repository_never_lets_the_nodes_prune, SecondRepositoryConfirms => "the archive does not have it";
    damaged_objects_are_repaired_from_the_nodes, DamagedArchiveNotRepaired => "is not repaired";
    provers_recover_from_their_own_checkpoints_after_old_objects_are_lost;
    the_model_detects_pruning_that_ignores_the_archive;
    the_model_detects_a_false_archive_confirmation;
    a_replacement_prover_recovers_from_its_peer_during_an_archive_outage;
    a_long_attestation_interval_does_not_cap_throughput;
}

/// The number of batches in a retention period.
const RETENTION_BATCHES: u64 = KEEP_HISTORY_MS_MIN / 1_000;
/// The index of the first of the two provers. The ledger requires a proof from one of them.
const OLD_PROVER: usize = 0;
const NEW_PROVER: usize = 1;

struct ArchivedLedger {
    scenario: Scenario,
    provers: Provers,
    archive: SimArchive,
    model: ArchiveModel,
}

/// Runs a script on a ledger whose provers and backup process have not started yet.
async fn run_script(
    seed: u64,
    protocol: Protocol,
    steps: impl AsyncFnOnce(&mut ArchivedLedger) -> ScenarioResult,
) -> ScenarioResult {
    let keys = [7, 8].map(|it| ProverKey { key: SigningKey::from_seed([it; 32]), behaviour: ProverBehaviour::Honest });
    let scenario = Scenario::begin(seed, |options| (options.provers, options.protocol) = (keys.into(), protocol)).await;
    let (world, network, cluster) = (&scenario.fixture.simulation, &scenario.fixture.network, &scenario.cluster);
    let provers = Provers::new(world, network, cluster);
    let archive = SimArchive::new(world, network, cluster, &provers).await;
    let mut ledger = ArchivedLedger { scenario, provers, model: ArchiveModel::new(&archive), archive: archive.clone() };
    let verdict = archive.run_backup_during(Box::pin(steps(&mut ledger))).await;
    ledger.provers.stop_all();
    verdict.and(ledger.scenario.check_no_violation())
}

impl ArchivedLedger {
    fn state(&self) -> Arc<LedgerState> {
        Arc::clone(self.scenario.replica(1).state())
    }

    async fn configure(&self, change: ConfigurationChange) {
        self.scenario
            .run_on(1, async move |it| it.configure(change, Instant::now() + SECOND * 10).await)
            .await
            .unwrap();
    }

    /// Adds `count` batches without pausing between them.
    async fn add_burst(&self, count: u64) {
        let first = KEEP_HISTORY_MS_MIN + self.state().head().batch;
        for keep_ms in first..first + count {
            self.configure(ConfigurationChange::KeepHistory(Some(keep_ms))).await;
        }
    }

    /// Adds `count` batches, one per second. From protocol 12 on, checks after each batch that no unproved batch counts
    /// as attested (invariant 13).
    async fn add_batches(&mut self, count: u64) -> ScenarioResult {
        for _ in 0..count {
            self.add_burst(1).await;
            sleep(SECOND).await;
            let result = self.model.check_proofs();
            if self.state().protocol() >= Protocol::COVERAGE {
                result?;
            }
        }
        Ok(())
    }

    /// Creates a proof gap, and returns the skipped batch. Removes the old prover's key, and starts the new prover from
    /// a checkpoint that is ahead of the attestations. Afterwards the old prover is down and the archive is unreadable.
    async fn create_proof_gap(&mut self) -> Result<u64, String> {
        self.provers.start(OLD_PROVER).await;
        self.add_batches(RETENTION_BATCHES + 5).await?;
        let stolen = self.provers.with_setup(OLD_PROVER, |setup| setup.options.key.party());
        self.configure(ConfigurationChange::RemoveProvers(vec![stolen])).await;
        sleep(SECOND).await;
        self.provers.stop(OLD_PROVER).await;
        let (skipped, checkpoint) = (self.state().head().batch, self.provers.newest_checkpoint(OLD_PROVER));
        self.provers.with_setup(NEW_PROVER, |setup| {
            setup.replace_disk(checkpoint);
            (setup.has_peers, setup.archive) = (true, Some(self.archive.repository()));
        });
        self.archive.primary.set_storage_condition(StoreCondition::Refusing);
        self.provers.start(NEW_PROVER).await;
        self.add_batches(1).await.map(|()| skipped)
    }

    /// Checks that the unproved batch wrongly counts as attested (invariant 13), activates protocol 12, and checks that
    /// the batch is then reported as a proof gap.
    async fn upgrade_and_check_gap(&mut self, gap: u64) -> ScenarioResult {
        expect_model_error(self.model.check_proofs(), &format!("batch {gap} counts as attested"))?;
        self.configure(ConfigurationChange::RaiseProtocol(Protocol::COVERAGE)).await;
        sleep(SECOND).await;
        self.check_gap_reported(gap)
    }

    fn has_proof_gap_warning(&self) -> bool {
        self.scenario
            .cluster
            .api(1)
            .unwrap()
            .1
            .health_monitor()
            .report()
            .active_conditions()
            .any(|it| it.name == "proof_gap")
    }

    fn check_gap_reported(&mut self, batch: u64) -> ScenarioResult {
        self.model.check_proofs()?;
        let gaps = self.state().coverage().proof_gaps;
        require(gaps == (batch..=batch).into(), &format!("the gaps are {gaps} instead of batch {batch}"))?;
        require(self.has_proof_gap_warning(), "the gap raises no warning")
    }

    /// Waits until the latest batch is attested, and checks that it is pruned after the retention period.
    async fn check_pruning_resumes(&mut self) -> ScenarioResult {
        let state = self.state();
        let is_attested = || state.proof_progress().attested_through_batch == state.head().batch;
        self.scenario.require_eventually("attestation does not reach the head", is_attested).await?;
        let head = state.head().batch;
        self.add_batches(RETENTION_BATCHES + 5).await?;
        require(!self.has_proof_gap_warning(), "the warning remains")?;
        require(state.earliest_evidence_batch() > head, "pruning does not resume")
    }

    /// Waits until the backup process has reread its whole repository, and has had time for a repair.
    async fn wait_for_next_scrub(&self) {
        let metrics = || self.archive.primary.metrics();
        let (now, deadline) = (metrics().last_log_backup_started_at, Instant::now() + SECOND * 900);
        while metrics().last_scrub_started_at <= now && Instant::now() < deadline {
            sleep(SECOND).await;
        }
        sleep(SECOND * 10).await;
    }

    /// Makes pruning wait for an archive that has not started, for longer than the retention period.
    async fn make_pruning_wait_for_archive(&mut self) -> ScenarioResult {
        self.configure(Setting::PruneUnarchived(false).change()).await;
        self.provers.start(OLD_PROVER).await;
        self.add_batches(RETENTION_BATCHES + 5).await?;
        self.model.check_retention().await
    }
}

fn expect_model_error(result: ScenarioResult, expected_message: &str) -> ScenarioResult {
    require(
        result.as_ref().is_err_and(|message| message.contains(expected_message)),
        &format!("the model reports {result:?}"),
    )
}

async fn a_skipped_batch_holds_back_attestation_and_pruning(seed: u64) -> ScenarioResult {
    run_script(seed, Protocol::NEWEST, async |ledger| {
        let gap = ledger.create_proof_gap().await?;
        ledger.add_batches(2 * RETENTION_BATCHES).await?;
        ledger.check_gap_reported(gap)?;
        require(ledger.state().earliest_evidence_batch() <= gap, "the gap is pruned")?;
        ledger.provers.start(OLD_PROVER).await;
        ledger.check_pruning_resumes().await
    })
    .await
}

async fn a_pre_upgrade_proof_gap_is_closed_with_batches_from_the_nodes(seed: u64) -> ScenarioResult {
    run_script(seed, Protocol::POLICIES, async |ledger| {
        let gap = ledger.create_proof_gap().await?;
        ledger.upgrade_and_check_gap(gap).await?;
        // Restart the old prover only so that it serves an earlier checkpoint. It cannot attest, because its key is
        // removed.
        ledger.provers.start(OLD_PROVER).await;
        ledger.check_pruning_resumes().await
    })
    .await
}

async fn a_pre_upgrade_proof_gap_is_closed_with_batches_from_the_archive(seed: u64) -> ScenarioResult {
    run_script(seed, Protocol::POLICIES, async |ledger| {
        ledger.archive.primary.set_mode(RunMode::Continuous);
        let gap = ledger.create_proof_gap().await?;
        ledger.archive.primary.set_storage_condition(StoreCondition::Healthy);
        ledger.add_batches(RETENTION_BATCHES + 5).await?;
        require(ledger.state().earliest_evidence_batch() > gap, "the hole is not pruned")?;
        expect_model_error(ledger.model.audit(1).await, &format!("lacks proofs of batch {gap}:"))?;
        ledger.archive.primary.set_storage_condition(StoreCondition::Refusing);
        ledger.upgrade_and_check_gap(gap).await?;
        ledger.configure(Setting::PruneUnarchived(false).change()).await;
        ledger.archive.primary.set_storage_condition(StoreCondition::Healthy);
        ledger.check_pruning_resumes().await?;
        ledger.model.check_retention().await?;
        ledger.model.audit(1).await
    })
    .await
}

async fn a_proof_gap_with_lost_batches_blocks_pruning_until_it_is_acknowledged(seed: u64) -> ScenarioResult {
    run_script(seed, Protocol::POLICIES, async |ledger| {
        let gap = ledger.create_proof_gap().await?;
        ledger.add_batches(RETENTION_BATCHES + 5).await?;
        ledger.upgrade_and_check_gap(gap).await?;
        let boundary = ledger.state().earliest_evidence_batch();
        require(boundary > gap, "the hole is not pruned")?;
        ledger.add_batches(2 * RETENTION_BATCHES).await?;
        ledger.check_gap_reported(gap)?;
        require(ledger.state().earliest_evidence_batch() == boundary, "pruning ignores the gap")?;
        let (group, api) = ledger.scenario.cluster.api(1).unwrap();
        group.spawn(async move { api.acknowledge_gap(gap, gap).await }).await.unwrap().map_err(|it| it.message)?;
        ledger.check_pruning_resumes().await?;
        require(ledger.state().coverage().acknowledged_gaps == (gap..=gap).into(), "the gap is no longer listed")
    })
    .await
}

async fn pruning_waits_until_a_late_archive_has_backfilled(seed: u64) -> ScenarioResult {
    run_script(seed, Protocol::NEWEST, async |ledger| {
        ledger.make_pruning_wait_for_archive().await?;
        ledger.archive.primary.set_mode(RunMode::Continuous);
        // Check the invariants frequently. The backup process archives the batches after its first snapshot before it
        // backfills the earlier batches, and it could be killed at any time.
        for _ in 0..100 {
            ledger.add_burst(2).await;
            sleep(SECOND / 100).await;
            ledger.model.check_proofs()?;
            ledger.model.check_retention().await?;
        }
        ledger.check_pruning_resumes().await?;
        ledger.model.check_retention().await?;
        ledger.model.audit(1).await
    })
    .await
}

async fn a_corrupt_copy_is_fetched_again_from_another_node(seed: u64) -> ScenarioResult {
    run_script(seed, Protocol::NEWEST, async |ledger| {
        ledger.make_pruning_wait_for_archive().await?;
        // The backup process reads from node 1 first.
        ledger.archive.corrupt_copies(Some((1, CopyCorruption::RandomBits)));
        ledger.archive.primary.set_mode(RunMode::Continuous);
        ledger.add_batches(2 * RETENTION_BATCHES).await?;
        ledger.model.check_retention().await?;
        ledger.check_pruning_resumes().await?;
        ledger.model.check_retention().await?;
        ledger.model.audit(1).await
    })
    .await
}

/// Before protocol 13, only the markers in the repositories tell which of them is the archive.
async fn a_second_repository_never_lets_the_nodes_prune(seed: u64) -> ScenarioResult {
    let protocol = if seed.is_multiple_of(2) { Protocol::NEWEST } else { Protocol::COVERAGE };
    run_script(seed, protocol, async |ledger| {
        ledger.make_pruning_wait_for_archive().await?;
        let SimArchive { primary, secondary, .. } = ledger.archive.clone();
        secondary.set_mode(RunMode::Once);
        ledger.add_batches(RETENTION_BATCHES).await?;
        ledger.model.check_retention().await?;
        primary.set_mode(RunMode::Continuous);
        ledger.check_pruning_resumes().await?;
        primary.set_mode(RunMode::Stopped);
        secondary.set_mode(RunMode::Continuous);
        ledger.add_batches(2 * RETENTION_BATCHES).await?;
        ledger.model.check_retention().await?;
        require(secondary.metrics().is_ignored_as_archive, "the second repository raises no condition")?;
        primary.set_mode(RunMode::Continuous);
        ledger.check_pruning_resumes().await?;
        ledger.model.check_retention().await
    })
    .await
}

async fn damaged_objects_are_repaired_from_the_nodes(seed: u64) -> ScenarioResult {
    run_script(seed, Protocol::NEWEST, async |ledger| {
        // No prover runs, so the nodes prune nothing.
        ledger.archive.primary.set_mode(RunMode::Continuous);
        ledger.add_batches(40).await?;
        let head = ledger.state().head().batch;
        for (batches, damage) in
            [(head - 30..=head - 25, ObjectDamage::Lost), (head - 15..=head - 10, ObjectDamage::Corrupt)]
        {
            require(!ledger.archive.primary.damage_log(batches, damage).await.is_empty(), "no object is damaged")?;
        }
        ledger.wait_for_next_scrub().await;
        let reader = ArchiveReader::new(ledger.archive.repository());
        for batch in 1..=head {
            let found = reader.read_batches_from(batch).await.unwrap_or_default();
            let expected = ledger.state().batch_for_provers(batch).unwrap();
            require(found.first() == expected.as_deref(), &format!("batch {batch} is not repaired"))?;
        }
        require(ledger.archive.primary.metrics().missing_batch_count == 0, "the condition remains")
    })
    .await
}

async fn provers_recover_from_their_own_checkpoints_after_old_objects_are_lost(seed: u64) -> ScenarioResult {
    run_script(seed, Protocol::NEWEST, async |ledger| {
        ledger.configure(ConfigurationChange::RequireProvers(2)).await;
        ledger.configure(Setting::PruneUnarchived(false).change()).await;
        ledger.archive.primary.set_mode(RunMode::Continuous);
        ledger.provers.start_all().await;
        ledger.add_batches(7 * RETENTION_BATCHES).await?;
        let lost = ledger.archive.primary.damage_log(1..=3 * RETENTION_BATCHES, ObjectDamage::Lost).await;
        for prover in [OLD_PROVER, NEW_PROVER] {
            ledger.provers.stop(prover).await;
            ledger.provers.with_setup(prover, |setup| {
                setup.replace_disk(None);
                setup.archive = Some(ledger.archive.repository());
            });
        }
        ledger.provers.start_all().await;
        ledger.add_batches(2).await?;
        ledger.check_pruning_resumes().await?;
        // A key without a predecessor must not adopt another prover's checkpoint, because both provers must agree.
        let key = SigningKey::from_seed([9; 32]);
        ledger.configure(ConfigurationChange::AddProvers(vec![key.party()])).await;
        ledger.provers.stop(NEW_PROVER).await;
        ledger.provers.with_setup(NEW_PROVER, |setup| {
            setup.replace_disk(None);
            setup.options.key = key;
        });
        ledger.provers.start(NEW_PROVER).await;
        ledger.wait_for_next_scrub().await;
        let metrics = ledger.provers.metrics(NEW_PROVER).unwrap();
        require(metrics.stuck_reason.is_some() && metrics.attestation_count == 0, "a foreign checkpoint is used")?;
        let reported = ledger.archive.primary.metrics().missing_batch_count;
        require(
            reported == lost.count() && reported > 0,
            &format!("{reported} batches are reported instead of {lost}"),
        )
    })
    .await
}

async fn the_model_detects_pruning_that_ignores_the_archive(seed: u64) -> ScenarioResult {
    run_script(seed, Protocol::NEWEST, async |ledger| {
        ledger.make_pruning_wait_for_archive().await?;
        ledger.configure(Setting::PruneUnarchived(true).change()).await;
        expect_model_error(ledger.model.check_retention().await, "batch 1 is pruned")
    })
    .await
}

async fn the_model_detects_a_false_archive_confirmation(seed: u64) -> ScenarioResult {
    run_script(seed, Protocol::NEWEST, async |ledger| {
        ledger.make_pruning_wait_for_archive().await?;
        // The ledger ignores the first confirmation, because that one does not start at batch 1.
        for first_batch in [2, 1] {
            ledger.model.check_retention().await?;
            let (incarnation, last_batch) = (ledger.state().coverage().incarnation.into(), ledger.state().head().batch);
            let request = wire::ConfirmArchiveRequest { incarnation, first_batch, last_batch, ..Default::default() };
            let (group, api) = ledger.scenario.cluster.api(1).unwrap();
            group.spawn(async move { api.confirm_archive(&request).await }).await.unwrap().map_err(|it| it.message)?;
        }
        expect_model_error(ledger.model.check_retention().await, "batch 1 is pruned")
    })
    .await
}

/// A replacement prover must recover from the other prover, because its predecessor's key, attestations and disk are
/// all gone.
async fn a_replacement_prover_recovers_from_its_peer_during_an_archive_outage(seed: u64) -> ScenarioResult {
    run_script(seed, Protocol::NEWEST, async |ledger| {
        ledger.provers.start_all().await;
        ledger.add_batches(2).await?;
        ledger.provers.stop(OLD_PROVER).await;
        let (old, key) = (
            ledger.provers.with_setup(OLD_PROVER, |setup| setup.options.key.party()),
            SigningKey::from_seed([9; 32]),
        );
        ledger.configure(ConfigurationChange::RemoveProvers(vec![old])).await;
        ledger.configure(ConfigurationChange::AddProvers(vec![key.party()])).await;
        ledger.add_batches(2 * RETENTION_BATCHES).await?;
        for id in ledger.scenario.leader_and_followers {
            // Trigger a snapshot, so that its flush deletes the pruned attestations from disk.
            ledger.scenario.run_on(id, async |it| it.sequencer().trigger_snapshot().await.unwrap()).await;
        }
        sleep(SECOND).await;
        ledger.provers.with_setup(OLD_PROVER, |setup| {
            setup.replace_disk(None);
            (setup.options.key, setup.options.previous_key) = (key, Some(old));
            (setup.has_peers, setup.archive) = (true, Some(ledger.archive.repository()));
        });
        ledger.archive.primary.set_storage_condition(StoreCondition::Unavailable);
        ledger.provers.start(OLD_PROVER).await;
        ledger.add_batches(3).await?;
        ledger.provers.stop(NEW_PROVER).await;
        ledger.check_pruning_resumes().await
    })
    .await
}

async fn a_long_attestation_interval_does_not_cap_throughput(seed: u64) -> ScenarioResult {
    /// The number of batches after which a prover attests without waiting for its interval.
    const ATTESTATION_BATCHES_MAX: u64 = 256;
    run_script(seed, Protocol::NEWEST, async |ledger| {
        ledger.provers.with_setup(OLD_PROVER, |setup| setup.options.attestation_interval = SECOND * 3_600);
        ledger.provers.start(OLD_PROVER).await;
        // Add batches that set long retention periods. With a short period, the prover would attest early in order to
        // write checkpoints.
        for days in 1..=3 * ATTESTATION_BATCHES_MAX {
            ledger.configure(ConfigurationChange::KeepHistory(Some(days * 86_400_000))).await;
        }
        sleep(SECOND).await;
        let (status, head) = (ledger.state().proof_progress(), ledger.state().head().batch);
        require(
            head - status.attested_through_batch < ATTESTATION_BATCHES_MAX,
            &format!("{} of {head} batches are attested", status.attested_through_batch),
        )?;
        require(
            status.attestation_count <= 4,
            &format!("{} attestations ignore the interval", status.attestation_count),
        )
    })
    .await
}
