//! Tests with randomly falsified evidence. The checker must accept a chunk if and only if its claims match the naive
//! model.

use checker::{Finding, Replay, collect};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::fixture;
use crate::forger::{self, Falsification, FalsifiedHistory};
use crate::history::{histories, histories_with_commands};
use crate::honest::proptest_cases;

/// Checks that the checker and the model reach the same verdict on a falsified batch. Returns whether they accept the
/// batch.
fn check_against_model(falsified: &FalsifiedHistory, transactions_max: usize) -> Result<bool, TestCaseError> {
    let FalsifiedHistory { replay, model, earlier_transactions: known, last_batch_claims: claims } = falsified;
    let is_true = !forger::has_duplicates(claims, known) && forger::matches_model(model, claims, known);
    prop_assert_eq!(verdict_on_local_chunks(claims, replay), verdict_on_received_chunks(claims, replay));
    let verdict = replay_batch(claims, &mut replay.clone(), transactions_max);
    prop_assert_eq!(verdict.is_ok(), is_true, "{:?}", verdict);
    if let Err(Finding::Refuted(counterexample)) = verdict {
        prop_assert!(!counterexample.transactions.is_empty(), "no transaction is named: {}", counterexample);
    }
    Ok(is_true)
}

/// The minimum number of forgeries that the long-running test generates.
const FORGERY_COUNT: usize = 10_000;

#[test]
#[ignore = "long"]
fn the_checker_refutes_ten_thousand_forgeries_and_no_harmless_change() {
    let (mut forgeries, mut harmless_changes) = (0, 0);
    let mut runner = TestRunner::deterministic();
    let changes = prop::collection::vec(prop::collection::vec(any::<Falsification>(), 1..3), 40);
    let histories = prop_oneof![histories(), histories_with_commands()];
    let claims = (histories, changes, any::<usize>(), 1_usize..30);
    while forgeries < FORGERY_COUNT {
        let (history, changes, victim, transactions_max) = claims.new_tree(&mut runner).unwrap().current();
        let honest = FalsifiedHistory::without_falsifications(&history, victim);
        ledger::signature::verifying_once(|| {
            for changes in changes {
                match check_against_model(&honest.with_falsifications(&changes), transactions_max).unwrap() {
                    true => harmless_changes += 1,
                    false => forgeries += 1,
                }
            }
        });
    }
    assert!(
        forgeries >= FORGERY_COUNT && harmless_changes > FORGERY_COUNT / 100,
        "{forgeries} forgeries, {harmless_changes} truths"
    );
    println!("{forgeries} forgeries refuted, {harmless_changes} truths accepted");
}

fn replay_batch(claims: &collect::BatchClaims, replay: &mut Replay, transactions_max: usize) -> Result<(), Finding> {
    forger::build_forged_chunks(claims, replay, transactions_max)
        .iter()
        .try_for_each(|chunk| replay.accept(chunk).map(|_| ()))
}

/// Returns the verdict on a batch's chunks when they are treated as built by this process, so that their hashes are not
/// recomputed.
fn verdict_on_local_chunks(claims: &collect::BatchClaims, replay: &Replay) -> Result<(), Finding> {
    let (chunks, mut replay) = (collect::collect_chunks(claims.clone(), replay), replay.clone());
    chunks.iter().try_for_each(|chunk| replay.accept_collected(chunk).map(|_| ()))
}

/// Returns the verdict on a batch's chunks when they are treated as received from another process, so that their hashes
/// are recomputed.
fn verdict_on_received_chunks(claims: &collect::BatchClaims, replay: &Replay) -> Result<(), Finding> {
    let (chunks, mut replay) = (collect::chunks(claims, replay), replay.clone());
    chunks.iter().try_for_each(|chunk| replay.accept(chunk).map(|_| ()))
}

proptest! {
    #![proptest_config(proptest_cases(600))]

    #[test]
    fn evidence_with_flipped_bits_is_never_accepted_as_another_history(
        history in histories_with_commands(),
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
                let alone = Replay::claimed(&changed).accept(&changed);
                let claims = |chunk: &checker::Chunk| -> Vec<_> {
                    chunk.entries.iter().map(|entry| (entry.sequence, entry.id(), entry.outcome.clone())).collect()
                };
                if replay.clone().accept(&changed).is_ok() {
                    prop_assert_eq!(claims(&changed), claims(chunk));
                    prop_assert!(alone.is_ok() || matches!(alone, Err(Finding::Inconclusive(_))), "{alone:?}");
                }
            }
            replay.accept(chunk).map_err(|finding| TestCaseError::fail(finding.to_string()))?;
        }
    }

    #[test]
    fn the_checker_agrees_with_the_model(
        history in histories(),
        changes in prop::collection::vec(any::<Falsification>(), 1..3),
        victim in any::<usize>(),
        transactions_max in 1_usize..30,
    ) {
        check_against_model(&FalsifiedHistory::new(&history, &changes, victim), transactions_max)?;
    }

    #[test]
    fn the_checker_agrees_with_the_model_on_commands(
        history in histories_with_commands(),
        changes in prop::collection::vec(any::<Falsification>(), 1..3),
        victim in any::<usize>(),
        transactions_max in 1_usize..30,
    ) {
        check_against_model(&FalsifiedHistory::new(&history, &changes, victim), transactions_max)?;
    }
}
