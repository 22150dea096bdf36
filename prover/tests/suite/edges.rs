//! Tests that the ledger, the checker and the solver agree on valid histories at the protocol's limits.

use std::collections::BTreeSet;

use checker::Chunk;
use checker::attestation::ProofStatistics;
use checker::collect::CHUNK_TRANSACTIONS_MAX;
use ledger::note::NOTES_MAX;
use ledger::{Intent, Limits, RecordedOutcome};
use proptest::prelude::*;
use prover::{Prover, ProverSettings};
use testing::edges::{EdgeCaseBuilder, edge_case_history};

use crate::history::Batch;
use crate::honest::config_with_cases;
use crate::{fixture, support};

const LIMITS: Limits = Limits::V1;

/// Applies a history to the real ledger, and requires the checker and the solver to accept it independently.
fn assert_proved(history: &[Batch], audit_every: u64) -> (Vec<Chunk>, ProofStatistics) {
    for batch in history {
        support::stateless_verdicts(&batch.submissions).into_iter().flatten().for_each(|verdict| verdict.unwrap());
    }
    let (chunks, _) = fixture::build_and_replay_chunks(&fixture::claims_of_history(history), CHUNK_TRANSACTIONS_MAX);
    let mut prover =
        Prover::new(ProverSettings { transactions_per_cache_audit: audit_every, ..ProverSettings::default() });
    let mut statistics = ProofStatistics::default();
    for batch in prover::group_by_batch(&chunks) {
        let report = prover.solve_batch(&batch, false);
        assert!(report.verdict.is_proved(), "batch {}: {}", batch[0].batch, report.verdict);
        statistics.add(&report.statistics);
    }
    assert_eq!(statistics.solver_unknown, 0, "no query needs a retry");
    (chunks, statistics)
}

fn assert_committed_and_proved(history: &[Batch], audit_every: u64) -> (Vec<Chunk>, ProofStatistics) {
    let (chunks, statistics) = assert_proved(history, audit_every);
    assert!(chunks.iter().flat_map(|chunk| &chunk.entries).all(|entry| entry.outcome.is_committed()));
    (chunks, statistics)
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 0, ..config_with_cases(20) })]

    #[test]
    fn every_valid_history_at_the_protocol_limits_is_proved(seed in any::<u64>()) {
        assert_proved(&edge_case_history(seed), 3);
    }
}

#[test]
#[ignore = "long"]
fn generated_edge_cases_cover_the_protocol_limits_and_stateful_rejections() {
    let (mut reached, mut codes) = (BTreeSet::new(), BTreeSet::new());
    for chunk in (0..120).flat_map(|seed| assert_proved(&edge_case_history(seed), 0).0) {
        let mut counts: Vec<_> =
            chunk.units().iter().map(|unit| ("members", unit.len(), LIMITS.group_members_max)).collect();
        for entry in &chunk.entries {
            let body = &entry.received.transaction().body;
            match (&entry.outcome, &body.intent) {
                (RecordedOutcome::Rejected(reason), _) => codes.extend([reason.code()]),
                (RecordedOutcome::Committed { chosen }, Intent::Command(command)) => counts.extend([
                    ("command inputs", chosen.len(), LIMITS.command_inputs_max),
                    ("command legs", checker::commands::legs(command).len(), LIMITS.legs_max),
                ]),
                (RecordedOutcome::Committed { .. }, Intent::Movements(movements)) => counts.extend([
                    ("signers", body.signers.len(), LIMITS.signers_max),
                    ("notes", body.notes.len(), NOTES_MAX),
                    ("inputs", movements.inputs.len(), LIMITS.inputs_max),
                    ("references", movements.references.len(), LIMITS.references_max),
                    ("outputs", movements.outputs.len(), LIMITS.outputs_max),
                    ("supply", movements.supply.len(), LIMITS.supply_max),
                    ("terms", movements.terms.len(), LIMITS.terms_max),
                    ("legs", movements.terms.first().map_or(0, |it| it.terms.legs.len()), LIMITS.legs_max),
                ]),
            }
        }
        reached.extend(counts.into_iter().filter(|(_, count, limit)| count == limit).map(|(name, ..)| name));
    }
    assert_eq!(reached.len(), 11, "{reached:?}");
    assert_eq!(codes, (202..=214).chain([200]).collect());
}

#[test]
fn a_command_whose_inputs_exceed_the_largest_quantity_is_proved() {
    let mut writer = EdgeCaseBuilder::default();
    let half = writer.position(0, 1, 1 << 126);
    writer.spend(Vec::new(), vec![half]);
    writer.spend(Vec::new(), vec![half]);
    writer.transfer(0, (1 << 126) + 1);
    assert_committed_and_proved(&[writer.take_batch(1)], 1);
}

#[test]
fn a_group_that_fills_a_bundle_needs_no_more_solver_calls_than_a_small_one() {
    let solver_calls = |members: usize, payments: usize| {
        let (mut writer, mut change) = (EdgeCaseBuilder::default(), Vec::new());
        for _ in 0..members {
            let outputs = vec![writer.position(0, 1, 1); payments];
            change = writer.spend(change, outputs).split_off(payments - 1);
        }
        assert_committed_and_proved(&[writer.take_batch(members)], 0).1.solver_checks
    };
    assert_eq!(solver_calls(LIMITS.group_members_max, 770), solver_calls(2, 2));
}

#[test]
fn a_chunk_with_more_than_65535_outputs_is_proved() {
    let (mut writer, mut history) = (EdgeCaseBuilder::default(), Vec::new());
    for asset in 0..32 {
        let outputs = vec![writer.position(asset, 1, 1); LIMITS.outputs_max];
        writer.spend(Vec::new(), outputs);
        history.push(writer.take_batch(1));
    }
    // Put all 256 commands into one chunk. A batch of 400 transactions is normally split after 200, but the first chunk
    // is extended to the end of the fourth atomic group.
    (0..256).for_each(|command| writer.transfer(command % 32, 256));
    let filler = writer.position(32, 1, 1);
    (256..400).for_each(|_| drop(writer.spend(Vec::new(), vec![filler])));
    history.push(writer.take_batch(LIMITS.group_members_max));
    assert!(assert_committed_and_proved(&history, 0).0.iter().any(|chunk| chunk.touched.len() > 65_535));
}

#[test]
fn the_largest_transaction_passes_an_audit() {
    let mut writer = EdgeCaseBuilder::default();
    let unit = writer.position(0, 1, 1);
    let inputs = writer.spend(Vec::new(), vec![unit; 753]);
    writer.spend(inputs, vec![unit; LIMITS.outputs_max]);
    let (chunks, _) = assert_committed_and_proved(&[writer.take_batch(1)], 1);
    assert!(chunks[0].entries[1].received.encoded_bytes() + 300 > LIMITS.transaction_bytes_max);
}

#[test]
fn the_longest_chain_that_fits_in_a_bundle_is_proved() {
    let mut writer = EdgeCaseBuilder::default();
    let all = writer.position(0, 1, i128::MAX);
    (0..LIMITS.bundle_transactions_max).fold(Vec::new(), |inputs, _| writer.spend(inputs, vec![all]));
    assert_eq!(assert_committed_and_proved(&[writer.take_batch(1)], 0).1.pattern_misses, 9);
}

#[test]
fn a_bundle_whose_inputs_claim_different_amounts_for_the_same_outputs_is_proved() {
    let mut writer = EdgeCaseBuilder::default();
    let genuine = writer.position(0, 1, 32);
    let issued = writer.spend(Vec::new(), vec![genuine; LIMITS.inputs_max]);
    for amount in 1..=32 {
        let contract = writer.position(0, 1, amount);
        writer.spend(issued.iter().map(|input| ledger::Input { contract, ..*input }).collect(), Vec::new());
    }
    let (chunks, _) = assert_proved(&[writer.take_batch(1)], 0);
    let committed = chunks[0].entries.iter().filter(|entry| entry.outcome.is_committed());
    assert_eq!(committed.map(|entry| entry.sequence.get()).collect::<Vec<_>>(), [0, 32]);
}
