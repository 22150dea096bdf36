//! Tests that batches are retained as evidence until the required provers have proved them, and are pruned afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use checker::attestation::Findings;
use checker::{Attestation, Counterexample, Invariant, Verdict};
use ledger::coverage::BatchSet;
use ledger::entry::ConfigurationChange::{self, AddProvers, KeepHistory, RemoveProvers, RequireProvers};
use ledger::governance::{GovernedSettings, Quorum};
use ledger::identifier::canonical_bytes;
use ledger::protocol::Protocol;
use ledger::setting::Setting;
use ledger::{Hash, Party};
use proptest::prelude::*;
use state::{ArchiveClaim, ArchiveConfirmation, LedgerState, StateFault, StatePart};
use storage::Table;

use crate::attestations::{TestProver, join_findings};
use crate::exports::{compute_hashes, import};
use crate::governance::{set_governors, sign_change, try_configure, ungoverned_replica};
use crate::support::{TestReplica, issue, key, proptest_cases, restore_snapshot, with_expiry};

/// The number of batches to add so that log time advances by more than the tests' 10-second retention period.
const RETENTION_BATCHES: u64 = 12;

/// A test ledger with pruning enabled, whose mock provers can attest any batch with any verdict.
struct EvidenceFixture {
    replica: TestReplica,
    checker: TestProver,
    /// An unsigned attestation for each batch, in batch order.
    findings: Vec<Findings>,
    /// The earliest batch of the retained history at the time that each batch was applied, keyed by the applied batch.
    history_start_by_batch: BTreeMap<u64, u64>,
    /// The hash and last batch of the newest attestation in each prover's chain, keyed by the prover's key seed.
    chain_tip_by_prover: BTreeMap<u8, (Hash, u64)>,
}

fn parties(provers: &[u8]) -> Vec<Party> {
    provers.iter().map(|prover| key(*prover).party()).collect()
}

fn failing_verdicts() -> [Verdict; 2] {
    let refuted = Verdict::Refuted(Box::new(Counterexample::new(Invariant::Outcome, "wrong")));
    [refuted, Verdict::Inconclusive("timeout".to_owned())]
}

impl EvidenceFixture {
    fn new(protocol: Protocol, provers: &[u8]) -> Self {
        let (findings, history_starts, chains) = Default::default();
        let mut ledger = Self {
            replica: ungoverned_replica(protocol),
            checker: TestProver::new(1),
            findings,
            history_start_by_batch: history_starts,
            chain_tip_by_prover: chains,
        };
        ledger.try_configure(AddProvers(parties(provers)));
        ledger.try_configure(KeepHistory(Some(10_000)));
        ledger
    }

    fn state(&self) -> &LedgerState {
        self.replica.state()
    }

    fn newest_batch(&self) -> u64 {
        self.state().head().batch
    }

    fn attested_batch(&self) -> u64 {
        self.state().proof_progress().attested_through_batch
    }

    fn earliest_evidence_batch(&self) -> u64 {
        self.state().earliest_evidence_batch()
    }

    fn is_fully_pruned(&self) -> bool {
        self.earliest_evidence_batch() > 1 && self.earliest_evidence_batch() == self.state().earliest_batch()
    }

    fn replay_new_batches(&mut self) {
        for batch in (1..=self.newest_batch()).skip(self.findings.len()) {
            self.findings.push(self.checker.findings_up_to(self.replica.state(), batch, Verdict::Proved));
            self.history_start_by_batch.insert(batch, self.state().earliest_batch());
        }
    }

    fn try_configure(&mut self, change: ConfigurationChange) -> bool {
        let has_effect = try_configure(&mut self.replica, change);
        self.replay_new_batches();
        has_effect
    }

    fn add_batches(&mut self, batches: u64) {
        for _ in 0..batches {
            self.replica.submit(&[with_expiry(
                self.replica.now().plus_millis(5_000),
                &issue(self.newest_batch(), 1, 1),
                0,
            )]);
            self.replay_new_batches();
        }
    }

    fn attest(&mut self, prover: u8, batches: RangeInclusive<u64>, verdict: Verdict) {
        assert!(self.try_attest(prover, batches, verdict));
    }

    /// Submits an attestation that continues the prover's chain, or a backfill if the batches precede the end of the
    /// chain. Returns whether it was accepted.
    fn try_attest(&mut self, prover: u8, batches: RangeInclusive<u64>, verdict: Verdict) -> bool {
        let is_backfill = self.next_batch_of(prover) > Some(*batches.start());
        let [first, last] = [batches.start(), batches.end()].map(|batch| usize::try_from(*batch).unwrap());
        let predecessor =
            self.chain_tip_by_prover.get(&prover).filter(|_| !is_backfill).map_or(Attestation::NONE, |(hash, _)| *hash);
        let attestation =
            Findings { verdict, predecessor, ..join_findings(&self.findings, first..=last) }.sign(&key(prover));
        let is_accepted = self.replica.attest(&canonical_bytes(&attestation)).is_ok();
        if is_accepted && !is_backfill {
            self.chain_tip_by_prover.insert(prover, (attestation.hash(), *batches.end()));
        }
        is_accepted
    }

    fn confirm_archive(&mut self, batches: RangeInclusive<u64>, last_attestation: u64) {
        let (first_batch, last_batch) = batches.into_inner();
        self.replica.apply_bytes(
            &ArchiveConfirmation { first_batch, last_batch, last_attestation_number: last_attestation }.encode(None),
        );
    }

    fn next_batch_of(&self, prover: u8) -> Option<u64> {
        self.chain_tip_by_prover.get(&prover).map(|(_, last)| last + 1)
    }

    fn attest_remaining_batches(&mut self, prover: u8) {
        self.attest(
            prover,
            self.next_batch_of(prover).unwrap_or(self.earliest_evidence_batch())..=self.newest_batch(),
            Verdict::Proved,
        );
    }

    /// Adds and attests two retention periods of batches, so that pruning can advance behind the prover.
    fn run_with_prover(&mut self, prover: u8) {
        for _ in 0..2 {
            self.add_batches(RETENTION_BATCHES);
            self.attest_remaining_batches(prover);
        }
    }

    /// Flushes, compacts and restarts the replica, so that only unexpired rows on disk remain.
    fn restart(&mut self) {
        self.state().flush().unwrap();
        self.replica.compact();
        self.replica.crash_and_recover();
    }
}

fn assert_serves_evidence(state: &LedgerState, first: u64) {
    assert_eq!(state.earliest_evidence_batch(), first);
    assert!(first == 1 || matches!(state.batch_bytes(first - 1), Err(StateFault::Pruned { .. })));
    for batch in first..=state.head().batch {
        let head = state.batch_for_provers(batch).unwrap().unwrap().head;
        assert_eq!(state.consistency_proof(head.size, state.head().size).unwrap().old_root, head.log_root);
        state.attestations_for_batch(batch).unwrap();
    }
}

#[test]
fn a_long_prover_outage_loses_no_evidence_and_disk_space_is_freed_afterwards() {
    let mut ledger = EvidenceFixture::new(Protocol::NEWEST, &[10]);
    ledger.run_with_prover(10);
    assert!(ledger.is_fully_pruned());
    assert_eq!((ledger.state().batch_count_held_for_provers(), ledger.state().oldest_unattested_batch()), (0, None));
    let (first, attested) = (ledger.earliest_evidence_batch(), ledger.attested_batch());
    let (_directory, redone) = restore_snapshot(&*ledger.state().snapshot().unwrap());
    ledger.add_batches(600);
    ledger.restart();
    assert_serves_evidence(ledger.state(), first);
    assert_eq!(ledger.state().oldest_unattested_batch(), Some(attested + 1));
    assert_eq!(ledger.state().batch_count_held_for_provers(), ledger.state().earliest_batch() - attested - 1);
    (attested + 1..=ledger.newest_batch())
        .for_each(|batch| redone.replay_batch(&ledger.state().batch_for_provers(batch).unwrap().unwrap()).unwrap());
    assert_serves_evidence(&redone, first);

    // Check that a replica that imports the exported state has the same evidence and the same state hashes.
    let export_of =
        |state: &LedgerState| state.export_current_state().map(|()| state.retained_exports().pop().unwrap()).unwrap();
    let (export, receiver) = (export_of(ledger.state()), TestReplica::new());
    import(receiver.state(), &export, &StatePart::ALL).unwrap();
    assert_eq!(compute_hashes(&export_of(receiver.state())), compute_hashes(&export));
    receiver.compact();
    assert_serves_evidence(receiver.state(), first);
    assert_eq!(receiver.state().attestations_for_batch(attested).unwrap().len(), 1);
    drop(export);
    ledger.state().drop_exports();

    ledger.attest(10, attested + 1..=300, Verdict::Proved);
    assert!((250..=ledger.history_start_by_batch[&300]).contains(&ledger.earliest_evidence_batch()));
    ledger.attest_remaining_batches(10);
    ledger.restart();
    assert!(ledger.is_fully_pruned() && ledger.replica.rows(Table::Batches).len() < 20);
    // the hash that governors sign does not depend on attestations
    assert_eq!(
        ledger.state().compute_restore_point(&|_| {}).unwrap(),
        redone.compute_restore_point(&|_| {}).unwrap()
    );
}

#[test]
fn received_evidence_cannot_add_rows_to_the_history() {
    let mut ledger = EvidenceFixture::new(Protocol::NEWEST, &[10]);
    ledger.add_batches(2 * RETENTION_BATCHES);
    ledger.state().export_current_state().unwrap();
    let (export, receiver) = (ledger.state().retained_exports().pop().unwrap(), TestReplica::new());
    compute_hashes(&export);
    let newest = ledger.newest_batch().to_be_bytes();
    for (table, row) in [(Table::Batches, newest.to_vec()), (Table::Heads, [1_u64.to_be_bytes(), newest].concat())] {
        let import = receiver.state().begin_import().unwrap();
        for part in StatePart::ALL {
            (0..)
                .map_while(|number| export.chunk(part, number).unwrap())
                .for_each(|it| import.add_chunk(part, &it).unwrap());
        }
        import.add_chunk(StatePart::Proofs, &canonical_bytes(&(table.name(), vec![(row, vec![0_u8; 32])]))).unwrap();
        assert!(matches!(receiver.state().complete_import(&import), Err(StateFault::ImportRefused(_))));
    }
}

#[test]
fn pruning_waits_for_proofs_only_with_provers_and_protocol_10_or_later() {
    let mut old = EvidenceFixture::new(Protocol::PRIVACY, &[10]);
    assert!(!old.try_configure(Setting::PruneUnattested(true).change()));
    old.restart();
    assert!(old.replica.rows(Table::Meta).iter().all(|(key, _)| key != "evidence" && key != "prune-unattested"));
    let upgraded = (old, ConfigurationChange::RaiseProtocol(Protocol::PRUNING_WAITS));
    for (mut ledger, change) in [upgraded, (EvidenceFixture::new(Protocol::NEWEST, &[]), AddProvers(parties(&[10])))] {
        ledger.add_batches(2 * RETENTION_BATCHES);
        assert!(ledger.try_configure(change) && ledger.is_fully_pruned());
        let first = ledger.earliest_evidence_batch();
        ledger.add_batches(2 * RETENTION_BATCHES);
        ledger.attest_remaining_batches(10);
        ledger.restart();
        // The evidence must still be retained, because the new prover may not have saved a checkpoint yet.
        assert_serves_evidence(ledger.state(), first);
        ledger.try_configure(RemoveProvers(parties(&[10])));
        ledger.add_batches(RETENTION_BATCHES);
        assert!(ledger.is_fully_pruned());
    }
}

#[test]
fn removing_the_only_prover_before_adding_its_replacement_loses_no_evidence() {
    let mut ledger = EvidenceFixture::new(Protocol::NEWEST, &[10]);
    ledger.run_with_prover(10);
    let first = ledger.earliest_evidence_batch();
    ledger.add_batches(2 * RETENTION_BATCHES);
    ledger.try_configure(RemoveProvers(parties(&[10])));
    ledger.restart();
    ledger.add_batches(RETENTION_BATCHES / 2);
    ledger.try_configure(AddProvers(parties(&[11])));
    ledger.add_batches(2 * RETENTION_BATCHES);
    assert_serves_evidence(ledger.state(), first);
}

#[test]
fn key_rotation_does_not_delay_pruning() {
    let mut ledger = EvidenceFixture::new(Protocol::NEWEST, &[10]);
    ledger.run_with_prover(10);
    ledger.try_configure(AddProvers(parties(&[11])));
    ledger.attest(11, ledger.newest_batch()..=ledger.newest_batch(), Verdict::Proved);
    ledger.try_configure(RemoveProvers(parties(&[10])));
    for _ in 0..RETENTION_BATCHES {
        ledger.add_batches(1);
        ledger.attest_remaining_batches(11);
        assert!(ledger.attested_batch() == ledger.newest_batch() && ledger.is_fully_pruned());
    }
}

#[test]
fn a_proof_gap_cannot_be_skipped_and_stays_auditable_after_it_is_closed() {
    for (protocol, verdict) in [Protocol::PRIVACY, Protocol::POLICIES, Protocol::NEWEST]
        .into_iter()
        .flat_map(|it| failing_verdicts().map(|verdict| (it, verdict)))
    {
        let mut ledger = EvidenceFixture::new(protocol, &[10, 11]);
        ledger.run_with_prover(10);
        ledger.add_batches(2);
        let gap = ledger.newest_batch() - 1;
        ledger.attest(10, gap..=gap, verdict);
        ledger.attest(11, gap + 1..=gap + 1, Verdict::Proved);
        ledger.try_configure(RemoveProvers(parties(&[10])));
        assert_eq!(ledger.attested_batch() > gap, protocol == Protocol::PRIVACY);
        // Upgrade a protocol 9 ledger only to `POLICIES`. Protocol 9 does not record the first batch that a prover
        // attested, so after a refutation protocol 12 would count that batch as unproved too.
        ledger.replica.raise_protocol_to(if protocol == Protocol::PRIVACY {
            Protocol::POLICIES
        } else {
            Protocol::NEWEST
        });
        let first = ledger.earliest_evidence_batch();
        ledger.run_with_prover(11);
        assert_eq!(ledger.attested_batch(), gap - 1);

        ledger.try_configure(RemoveProvers(parties(&[11])));
        ledger.add_batches(RETENTION_BATCHES);
        ledger.try_configure(AddProvers(parties(&[12])));
        ledger.attest(12, gap..=ledger.newest_batch(), Verdict::Proved);
        ledger.add_batches(RETENTION_BATCHES / 2);
        ledger.attest_remaining_batches(12);
        ledger.restart();
        assert_eq!(
            (ledger.attested_batch(), ledger.state().attestations_for_batch(gap).unwrap().len()),
            (ledger.newest_batch(), 2)
        );
        assert_serves_evidence(ledger.state(), first);
        ledger.run_with_prover(12);
        assert!(ledger.is_fully_pruned());
    }
}

#[test]
fn a_spare_prover_that_keeps_failing_does_not_stop_pruning() {
    let mut ledger = EvidenceFixture::new(Protocol::NEWEST, &[10, 11]);
    for _ in 0..RETENTION_BATCHES {
        ledger.add_batches(1);
        ledger.attest(11, ledger.newest_batch()..=ledger.newest_batch(), failing_verdicts()[1].clone());
        ledger.attest_remaining_batches(10);
    }
    assert!(ledger.is_fully_pruned());
}

#[test]
fn only_governors_can_allow_pruning_of_unattested_batches_on_a_governed_ledger() {
    let mut ledger = EvidenceFixture::new(Protocol::NEWEST, &[10]);
    assert!(ledger.try_configure(sign_change(&ledger.replica, set_governors, &[71, 72]).carrier()));
    ledger.add_batches(2 * RETENTION_BATCHES);
    let [too_few, enough] = [&[71][..], &[71, 72]]
        .map(|signers| sign_change(&ledger.replica, |it| it.after.prunes_unattested = true, signers));
    assert!(!ledger.try_configure(Setting::PruneUnattested(true).change()) && !ledger.try_configure(too_few.carrier()));
    assert_eq!(ledger.earliest_evidence_batch(), 1);
    assert!(ledger.try_configure(enough.carrier()) && ledger.is_fully_pruned());
    ledger.restart();
    assert!(ledger.state().may_prune_unattested_batches());

    // Check that earlier releases can still decode the settings. They read the `prunes_unattested` flag as an extra
    // prover key.
    type ReleasedSettingsLayout =
        ([u8; 16], Quorum, BTreeMap<u64, Party>, Quorum, Quorum, Option<u64>, Option<u64>, u8);
    let bytes = canonical_bytes(&enough.change.after);
    assert_eq!(borsh::from_slice::<ReleasedSettingsLayout>(&bytes).unwrap().4.keys.len(), 2);
    assert_eq!(borsh::from_slice::<GovernedSettings>(&bytes).unwrap(), enough.change.after);
}

/// Builds a ledger on which a replacement prover skipped three batches while `protocol` was active. Returns the ledger
/// and the range of skipped batches.
fn ledger_with_skipped_batches(protocol: Protocol) -> (EvidenceFixture, RangeInclusive<u64>) {
    let mut ledger = EvidenceFixture::new(protocol, &[10, 11]);
    ledger.run_with_prover(10);
    let gap = ledger.newest_batch() + 1..=ledger.newest_batch() + 3;
    ledger.add_batches(4);
    ledger.attest(11, gap.end() + 1..=ledger.newest_batch(), Verdict::Proved);
    ledger.try_configure(RemoveProvers(parties(&[10])));
    ledger.run_with_prover(11);
    assert_eq!(ledger.earliest_evidence_batch() > *gap.end(), protocol < Protocol::COVERAGE);
    ledger.replica.raise_protocol();
    ledger.replay_new_batches();
    ledger.restart();
    let boundary = ledger.earliest_evidence_batch();
    ledger.run_with_prover(11);
    assert_eq!((ledger.attested_batch(), ledger.earliest_evidence_batch()), (gap.start() - 1, boundary));
    assert_eq!(ledger.state().coverage().proof_gaps, gap.clone().into());
    (ledger, gap)
}

#[test]
fn skipped_batches_are_a_gap_until_they_are_proved_even_if_an_earlier_protocol_pruned_them() {
    for protocol in [Protocol::POLICIES, Protocol::COVERAGE] {
        let (mut ledger, gap) = ledger_with_skipped_batches(protocol);
        assert!(
            !ledger.try_attest(11, *gap.start()..=gap.end() + 1, Verdict::Proved),
            "a key attests no batch twice"
        );
        ledger.attest(11, gap, Verdict::Proved);
        assert_eq!(
            (ledger.attested_batch(), ledger.state().coverage().proof_gaps),
            (ledger.newest_batch(), BatchSet::default())
        );
        ledger.run_with_prover(11);
        assert!(ledger.is_fully_pruned());
    }
}

#[test]
fn a_prover_that_replaces_its_key_does_not_count_twice() {
    let mut ledger = EvidenceFixture::new(Protocol::NEWEST, &[10, 11, 12]);
    ledger.try_configure(RequireProvers(2));
    ledger.attest_remaining_batches(10);
    ledger.try_configure(RemoveProvers(parties(&[10])));
    ledger.attest_remaining_batches(11);
    assert_eq!(ledger.attested_batch(), 0);
    ledger.attest_remaining_batches(12);
    assert_eq!(ledger.attested_batch(), ledger.newest_batch());
}

#[test]
fn only_governors_can_acknowledge_a_proof_gap_and_the_acknowledgement_is_permanent() {
    let (mut ledger, gap) = ledger_with_skipped_batches(Protocol::POLICIES);
    let setting = |last_batch| Setting::AcknowledgeGap { first_batch: *gap.start(), last_batch }.change();
    assert!(
        !ledger.try_configure(setting(ledger.newest_batch())),
        "batches within the retention period cannot be acknowledged"
    );
    assert!(ledger.try_configure(sign_change(&ledger.replica, set_governors, &[71, 72]).carrier()));
    assert!(!ledger.try_configure(setting(*gap.end())));
    assert!(ledger.try_configure(
        sign_change(&ledger.replica, |it| it.after.acknowledged_gaps.insert(gap.clone()), &[71, 72]).carrier()
    ));
    assert!(!ledger.try_configure(
        sign_change(&ledger.replica, |it| it.after.acknowledged_gaps = BatchSet::default(), &[71, 72]).carrier()
    ));
    ledger.restart();
    ledger.run_with_prover(11);
    let coverage = ledger.state().coverage();
    assert_eq!((coverage.proof_gaps, coverage.acknowledged_gaps), (BatchSet::default(), gap.into()));
    assert!(ledger.is_fully_pruned() && ledger.attested_batch() == ledger.newest_batch());
}

#[test]
fn batches_and_attestations_are_pruned_only_after_the_archive_has_confirmed_them() {
    let mut ledger = EvidenceFixture::new(Protocol::POLICIES, &[10]);
    assert!(!ledger.try_configure(Setting::PruneUnarchived(false).change()));
    ledger.replica.raise_protocol();
    assert!(ledger.try_configure(Setting::PruneUnarchived(false).change()));
    assert!(ledger.try_configure(Setting::PruneUnattested(true).change()));
    ledger.attest_remaining_batches(10);
    ledger.run_with_prover(10);
    for unconnected in [2..=ledger.newest_batch(), 1..=ledger.newest_batch() + 1] {
        ledger.confirm_archive(unconnected, 0);
    }
    assert!(ledger.earliest_evidence_batch() == 1 && ledger.state().batch_count_held_for_archive() > 0);
    for (last_attestation, is_first_retained) in [(0, true), (1, false)] {
        ledger.add_batches(1);
        ledger.confirm_archive(1..=ledger.newest_batch(), last_attestation);
        ledger.restart();
        ledger.restart();
        assert!(ledger.is_fully_pruned());
        assert_eq!(ledger.state().encoded_attestation_page(1, 1).unwrap()[0].0 == 1, is_first_retained);
    }
    ledger.run_with_prover(10);
    assert!(!ledger.is_fully_pruned());
    assert!(ledger.try_configure(Setting::PruneUnarchived(true).change()) && ledger.is_fully_pruned());
}

#[test]
fn only_the_recorded_archive_or_its_replacement_confirms_batches() {
    let mut ledger = EvidenceFixture::new(Protocol::NEWEST, &[10]);
    assert!(ledger.try_configure(Setting::PruneUnarchived(false).change()));
    let claim = |archive_id, replaced_archive_id| Some(ArchiveClaim { archive_id, replaced_archive_id });
    for (claim, is_accepted, archive_id) in [
        (None, true, None),
        (claim(1, None), true, Some(1)),
        (None, false, Some(1)),
        (claim(2, None), false, Some(1)),
        (claim(2, Some(3)), false, Some(1)),
        (claim(1, None), true, Some(1)),
        (claim(2, Some(1)), true, Some(2)),
        (claim(1, None), false, Some(2)),
    ] {
        ledger.add_batches(1);
        let last_batch = ledger.newest_batch();
        ledger
            .replica
            .apply_bytes(&ArchiveConfirmation { first_batch: 1, last_batch, last_attestation_number: 0 }.encode(claim));
        ledger.restart();
        let coverage = ledger.state().coverage();
        assert_eq!(
            (coverage.last_archived_batch == Some(last_batch), coverage.archive_id),
            (is_accepted, archive_id),
            "{claim:?}"
        );
    }
}

#[derive(Debug, Clone)]
enum EvidenceStep {
    AddBatches(u64),
    /// Makes a prover attest a range of batches. A prover usually continues its chain. A new prover, and occasionally
    /// an existing prover, starts at an offset from the earliest retained evidence instead.
    Attest {
        prover: u8,
        start_offset: u64,
        batch_count_max: u64,
        verdict: Verdict,
    },
    Configure(ConfigurationChange),
    Restart,
}

fn evidence_step() -> impl Strategy<Value = EvidenceStep> {
    let verdict = prop_oneof![9 => Just(Verdict::Proved), 1 => prop::sample::select(failing_verdicts().to_vec())];
    let change = prop_oneof![
        (10..14_u8).prop_map(|prover| AddProvers(parties(&[prover]))),
        (10..14_u8).prop_map(|prover| RemoveProvers(parties(&[prover]))),
        (1..3_u16).prop_map(RequireProvers),
        prop::bool::weighted(0.3).prop_map(|is_allowed| Setting::PruneUnattested(is_allowed).change()),
    ];
    prop_oneof![
        6 => (1..RETENTION_BATCHES).prop_map(EvidenceStep::AddBatches),
        14 => (10..14_u8, 0..40_u64, 1..40_u64, verdict)
            .prop_map(|(prover, skip, count, verdict)| EvidenceStep::Attest { prover, start_offset: skip, batch_count_max: count, verdict }),
        5 => change.prop_map(EvidenceStep::Configure),
        1 => Just(EvidenceStep::Restart),
    ]
}

/// A naive model of proof coverage that tracks every batch separately.
#[derive(Default)]
struct ProofModel {
    /// The provers that have proved each batch. A prover's proofs are ignored after its first failure.
    provers_by_batch: BTreeMap<u64, BTreeSet<Party>>,
    failed_keys: BTreeSet<Party>,
    /// The retained batches that a prover failed to prove and that do not yet have the required number of proofs.
    disputed_batches: BTreeSet<u64>,
    /// The batches that have had the required number of proofs.
    proved_batches: BTreeSet<u64>,
}

impl ProofModel {
    fn apply_step(&mut self, ledger: &mut EvidenceFixture, step: EvidenceStep) {
        match step {
            EvidenceStep::AddBatches(batches) => ledger.add_batches(batches),
            EvidenceStep::Configure(change) => drop(ledger.try_configure(change)),
            EvidenceStep::Restart => ledger.restart(),
            EvidenceStep::Attest { prover, start_offset: skip, batch_count_max: count, verdict } => {
                let (party, first) = (
                    key(prover).party(),
                    ledger
                        .next_batch_of(prover)
                        .filter(|_| skip % 4 > 0)
                        .unwrap_or(ledger.earliest_evidence_batch() + skip),
                );
                let batches = first..=ledger.newest_batch().min(first + count - 1);
                if batches.is_empty() || !ledger.state().configuration().provers.keys.contains(&party) {
                    return;
                }
                let is_new = batches
                    .clone()
                    .all(|batch| self.provers_by_batch.get(&batch).is_none_or(|keys| !keys.contains(&party)));
                let is_allowed =
                    ledger.next_batch_of(prover) <= Some(first) || (is_new && !self.failed_keys.contains(&party));
                assert_eq!(ledger.try_attest(prover, batches.clone(), verdict.clone()), is_allowed);
                if !is_allowed {
                    return;
                }
                if !verdict.is_proved() {
                    self.failed_keys.insert(party);
                    self.disputed_batches.extend(batches.clone());
                } else if !self.failed_keys.contains(&party) {
                    batches.clone().for_each(|batch| self.provers_by_batch.entry(batch).or_default().extend([party]));
                }
            }
        }
    }

    /// Updates the model, and returns the highest batch up to which every batch is proved. `boundary` is the first
    /// retained batch.
    fn attested_batch(&mut self, state: &LedgerState, boundary: u64) -> u64 {
        let set = state.configuration().provers;
        let required = usize::from(set.required);
        let has_reached =
            |key: &Party, batch: u64| self.provers_by_batch.range(batch..).any(|(_, keys)| keys.contains(key));
        let is_reached =
            |batch: u64| required == 1 || set.keys.iter().filter(|key| has_reached(key, batch)).count() >= required;
        self.proved_batches.extend(
            self.provers_by_batch
                .iter()
                .filter(|(batch, keys)| keys.len() >= required && is_reached(**batch))
                .map(|(batch, _)| *batch),
        );
        self.disputed_batches.retain(|batch| *batch >= boundary && !self.proved_batches.contains(batch));
        (1..).take_while(|batch| self.proved_batches.contains(batch)).last().unwrap_or(0)
    }
}

proptest! {
    #![proptest_config(proptest_cases(32))]

    #[test]
    fn evidence_is_eventually_pruned_but_never_before_it_is_attested(
        steps in prop::collection::vec(evidence_step(), 40..80),
    ) {
        let (mut ledger, mut model) = (EvidenceFixture::new(Protocol::NEWEST, &[10, 11]), ProofModel::default());
        for step in steps {
            let (before, was_overridden) = (ledger.earliest_evidence_batch(), ledger.state().may_prune_unattested_batches());
            let had_provers = !ledger.state().proof_progress().progress_by_prover.is_empty();
            model.apply_step(&mut ledger, step);
            let (state, after) = (ledger.state(), ledger.earliest_evidence_batch());
            let needed = ledger.history_start_by_batch.get(&model.attested_batch(state, before)).copied().unwrap_or(1);
            let has_provers = had_provers && !state.proof_progress().progress_by_prover.is_empty();
            if was_overridden || state.may_prune_unattested_batches() {
                prop_assert_eq!(after, state.earliest_batch());
            } else if has_provers || !model.disputed_batches.is_empty() {
                prop_assert!((before..=before.max(needed)).contains(&after), "{before}, {needed}, {after}");
            }
            prop_assert_eq!(ledger.attested_batch(), model.attested_batch(state, after));
        }
        ledger.restart();
        assert_serves_evidence(ledger.state(), ledger.earliest_evidence_batch());
        ledger.try_configure(AddProvers(parties(&[20])));
        ledger.try_configure(RequireProvers(1));
        ledger.attest(20, 1..=ledger.newest_batch(), Verdict::Proved);
        ledger.run_with_prover(20);
        prop_assert!(ledger.is_fully_pruned() && ledger.attested_batch() == ledger.newest_batch());
    }
}
