//! Tests with randomly falsified evidence. The checker must accept a chunk if and only if its claims match the naive
//! model.

use checker::{Finding, Replay, collect};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::fixture;
use crate::forger::{self, Falsification, FalsifiedHistory};
use crate::history::{histories, histories_with_commands};
use crate::honest::cases;

/// Checks that the checker and the model reach the same verdict on a falsified batch. Returns whether they accept the
/// batch.
fn agrees_with_the_model(falsified: &FalsifiedHistory, transactions_max: usize) -> Result<bool, TestCaseError> {
    let FalsifiedHistory { replay, model, earlier_transactions: known, claims } = falsified;
    let is_true = !forger::has_duplicates(claims, known) && forger::matches_model(model, claims, known);
    prop_assert_eq!(verdict_if_collected(claims, replay), verdict_if_received(claims, replay));
    let verdict = accept_all(claims, &mut replay.clone(), transactions_max);
    prop_assert_eq!(verdict.is_ok(), is_true, "{:?}", verdict);
    if let Err(Finding::Refuted(counterexample)) = verdict {
        prop_assert!(!counterexample.transactions.is_empty(), "no transaction is named: {}", counterexample);
    }
    Ok(is_true)
}

/// The minimum number of forgeries that the long-running test generates.
const FORGERIES: usize = 10_000;

#[test]
#[ignore = "long"]
fn the_checker_refutes_ten_thousand_forgeries_and_no_harmless_change() {
    let (mut forgeries, mut harmless_changes) = (0, 0);
    let mut runner = TestRunner::deterministic();
    let changes = prop::collection::vec(prop::collection::vec(any::<Falsification>(), 1..3), 40);
    let histories = prop_oneof![histories(), histories_with_commands()];
    let claims = (histories, changes, any::<usize>(), 1_usize..30);
    while forgeries < FORGERIES {
        let (history, changes, victim, transactions_max) = claims.new_tree(&mut runner).unwrap().current();
        let honest = FalsifiedHistory::honest(&history, victim);
        ledger::signature::verifying_once(|| {
            for changes in changes {
                match agrees_with_the_model(&honest.with_changes(&changes), transactions_max).unwrap() {
                    true => harmless_changes += 1,
                    false => forgeries += 1,
                }
            }
        });
    }
    assert!(
        forgeries >= FORGERIES && harmless_changes > FORGERIES / 100,
        "{forgeries} forgeries, {harmless_changes} truths"
    );
    println!("{forgeries} forgeries refuted, {harmless_changes} truths accepted");
}

fn accept_all(claims: &collect::BatchClaims, replay: &mut Replay, transactions_max: usize) -> Result<(), Finding> {
    forger::chunks(claims, replay, transactions_max).iter().try_for_each(|chunk| replay.accept(chunk).map(|_| ()))
}

/// Returns the verdict on a batch's chunks when they are treated as built by this process, so that their hashes are not
/// recomputed.
fn verdict_if_collected(claims: &collect::BatchClaims, replay: &Replay) -> Result<(), Finding> {
    let (chunks, mut replay) = (collect::collect_chunks(claims.clone(), replay), replay.clone());
    chunks.iter().try_for_each(|chunk| replay.accept_collected(chunk).map(|_| ()))
}

/// Returns the verdict on a batch's chunks when they are treated as received from another process, so that their hashes
/// are recomputed.
fn verdict_if_received(claims: &collect::BatchClaims, replay: &Replay) -> Result<(), Finding> {
    let (chunks, mut replay) = (collect::chunks(claims, replay), replay.clone());
    chunks.iter().try_for_each(|chunk| replay.accept(chunk).map(|_| ()))
}

proptest! {
    #![proptest_config(cases(600))]

    #[test]
    fn evidence_with_flipped_bits_is_never_accepted_as_another_history(
        history in histories_with_commands(),
        flips in prop::collection::vec((any::<prop::sample::Index>(), 0_u8..8), 1..4),
    ) {
        let testimonies = fixture::claims_of_history(&history);
        let (chunks, _) = fixture::chunks(&testimonies, 8);
        let mut replay = fixture::genesis();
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
        agrees_with_the_model(&FalsifiedHistory::new(&history, &changes, victim), transactions_max)?;
    }

    #[test]
    fn the_checker_agrees_with_the_model_on_commands(
        history in histories_with_commands(),
        changes in prop::collection::vec(any::<Falsification>(), 1..3),
        victim in any::<usize>(),
        transactions_max in 1_usize..30,
    ) {
        agrees_with_the_model(&FalsifiedHistory::new(&history, &changes, victim), transactions_max)?;
    }
}
