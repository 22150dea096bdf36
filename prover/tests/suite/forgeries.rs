//! Tests with randomly falsified evidence. The solver must prove a batch if and only if the naive model accepts it.

use std::collections::BTreeSet;

use checker::collect::BatchClaims;
use checker::rules;
use ledger::{RecordedOutcome, Rejection, Transaction};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::fixture;
use crate::forger::{self, Falsification, FalsifiedHistory};
use crate::history::histories;
use crate::honest::{config_with_cases, with_prover};

/// Checks that the solver proves the batch if and only if the naive model accepts it. Returns whether the model accepts
/// the batch, or `None` if only the replay can decide it.
fn compare_solver_with_model(
    falsified: &FalsifiedHistory,
    transactions_max: usize,
) -> Result<Option<bool>, TestCaseError> {
    let FalsifiedHistory { replay, model, earlier_transactions, last_batch_claims: claims } = falsified;
    // Skip batches that may repeat a transaction, a settlement or a note. Only the replay has the history to check
    // these, or to check a group that failed because a member was already sequenced.
    if forger::has_duplicates(claims, earlier_transactions) || may_repeat_terms_or_note(claims, earlier_transactions) {
        return Ok(None);
    }
    let is_true = forger::matches_model(model, claims, earlier_transactions);
    let chunks = forger::build_forged_chunks(claims, replay, transactions_max);
    let by_solver = with_prover(|prover| prover.solve_batch(&Vec::from_iter(&chunks), false).verdict);
    let proved = by_solver.is_proved();
    let has_partly_sequenced_group = claims.transactions.iter().any(|line| {
        matches!(
            line.record.outcome,
            ledger::RecordedOutcome::Rejected(ledger::Rejection::GroupMemberSequenced { .. })
        )
    });
    if has_partly_sequenced_group {
        prop_assert!(proved || !is_true, "{by_solver:?}");
        return Ok(None);
    } else {
        prop_assert_eq!(proved, is_true, "{:?}", by_solver);
    }
    let names_a_transaction = matches!(&by_solver, checker::Verdict::Refuted(found) if !found.transactions.is_empty());
    prop_assert!(proved || names_a_transaction, "{by_solver:?}");
    Ok(Some(is_true))
}

/// Returns whether the batch reuses terms or a note from an earlier batch, or rejects a transaction for such reuse.
fn may_repeat_terms_or_note(batch_claims: &BatchClaims, earlier_transactions: &[Transaction]) -> bool {
    let keys = |transaction: &Transaction| {
        let mut open = rules::proposed_or_settled_terms(&transaction.body.intent);
        open.extend(transaction.body.notes.iter().map(|note| (note.id().index_key(), true)));
        open
    };
    let settled: BTreeSet<_> =
        earlier_transactions.iter().flat_map(keys).filter(|(_, settles)| *settles).map(|(key, _)| key).collect();
    batch_claims.transactions.iter().any(|line| match line.record.outcome {
        RecordedOutcome::Rejected(Rejection::TermsSettled { winner, .. } | Rejection::NoteRepeated { winner, .. })
            if batch_claims.transactions.iter().all(|other| other.record.transaction != winner) =>
        {
            true
        }
        _ => keys(line.transaction.transaction()).keys().any(|key| settled.contains(key)),
    })
}

/// The number of forgeries that the long test generates.
const FORGERY_COUNT: usize = 10_000;

#[test]
fn the_solver_alone_refutes_a_sample_of_forgeries_and_no_harmless_change() {
    assert_random_forgeries_refuted(FORGERY_COUNT / 20);
}

#[test]
#[ignore = "long"]
fn the_solver_alone_refutes_ten_thousand_forgeries_and_no_harmless_change() {
    assert_random_forgeries_refuted(FORGERY_COUNT);
}

fn assert_random_forgeries_refuted(count: usize) {
    let (mut forgeries, mut harmless_changes) = (0, 0);
    let mut runner = TestRunner::deterministic();
    let changes = prop::collection::vec(prop::collection::vec(any::<Falsification>(), 1..3), 40);
    let claims = (histories(), changes, any::<usize>(), 1_usize..30);
    while forgeries < count {
        let (history, changes, victim, transactions_max) = claims.new_tree(&mut runner).unwrap().current();
        let honest = FalsifiedHistory::without_falsifications(&history, victim);
        for changes in changes {
            match compare_solver_with_model(&honest.with_falsifications(&changes), transactions_max).unwrap() {
                Some(true) => harmless_changes += 1,
                Some(false) => forgeries += 1,
                None => {}
            }
        }
    }
    assert!(
        forgeries >= count && harmless_changes > count / 100,
        "{forgeries} forgeries, {harmless_changes} truths"
    );
    println!("{forgeries} forgeries refuted, {harmless_changes} truths proved");
}

proptest! {
    #![proptest_config(config_with_cases(600))]

    #[test]
    fn evidence_with_flipped_bits_never_panics_or_proves_another_history(
        history in histories(),
        flips in prop::collection::vec((any::<prop::sample::Index>(), 0_u8..8), 1..4),
    ) {
        let testimonies = fixture::claims_of_history(&history);
        let (chunks, _) = fixture::build_and_replay_chunks(&testimonies, 8);
        let mut replay = fixture::genesis_replay();
        for chunk in &chunks {
            let mut bytes = ledger::identifier::canonical_bytes(chunk);
            for (at, bit) in &flips {
                let at = at.index(bytes.len());
                bytes[at] ^= 1 << bit;
            }
            if let Ok(changed) = borsh::from_slice::<checker::Chunk>(&bytes) {
                let report = with_prover(|prover| prover.check_chunk(&changed, &mut replay.clone()));
                let claims = |chunk: &checker::Chunk| -> Vec<_> {
                    chunk.entries.iter().map(|entry| (entry.sequence, entry.id(), entry.outcome.clone())).collect()
                };
                prop_assert!(!report.verdict.is_proved() || claims(&changed) == claims(chunk));
            }
            replay.accept(chunk).map_err(|finding| TestCaseError::fail(finding.to_string()))?;
        }
    }

    #[test]
    fn the_solver_proves_a_batch_exactly_if_the_model_accepts_it(
        history in histories(),
        changes in prop::collection::vec(any::<Falsification>(), 1..3),
        victim in any::<usize>(),
        transactions_max in 1_usize..30,
    ) {
        compare_solver_with_model(&FalsifiedHistory::new(&history, &changes, victim), transactions_max)?;
    }
}
