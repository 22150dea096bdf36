//! Tests that the prover raises no false alarms. Every history that the real ledger produces must be proved, both by
//! the solver alone and together with the replay.

use checker::Replay;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use prover::{Prover, ProverSettings};

use crate::fixture;
use crate::history::{Batch, histories, histories_with_commands};

/// Returns a proptest configuration that runs `default` cases, unless the environment variable `SERIATIM_CHECK_CASES`
/// overrides the number.
pub(crate) fn config_with_cases(default: u32) -> ProptestConfig {
    let requested = std::env::var("SERIATIM_CHECK_CASES").ok().and_then(|cases| cases.parse().ok());
    ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(requested.unwrap_or(default)) }
}

/// Calls `use_prover` with a thread-local prover, so that test cases share its cache of proved patterns.
pub(crate) fn with_prover<R>(use_prover: impl FnOnce(&mut Prover) -> R) -> R {
    thread_local! {
        static PROVER: std::cell::RefCell<Option<Prover>> = const { std::cell::RefCell::new(None) };
    }
    let create = || Prover::new(ProverSettings { transactions_per_cache_audit: 23, ..ProverSettings::default() });
    PROVER.with_borrow_mut(|prover| use_prover(prover.get_or_insert_with(create)))
}

fn assert_proved(history: &[Batch], transactions_max: usize) -> Result<(), TestCaseError> {
    let testimonies = fixture::claims_of_history(history);
    let (chunks, _) = fixture::build_and_replay_chunks(&testimonies, transactions_max);
    let mut replay: Replay = fixture::genesis_replay();
    for batch in prover::group_by_batch(&chunks) {
        let report = with_prover(|prover| prover.check_batch(&batch, &mut replay));
        prop_assert!(report.solver_verdict.is_proved(), "{}", report.solver_verdict);
        prop_assert!(report.verdict.is_proved(), "{}", report.verdict);
        prop_assert_eq!(report.statistics.undecided, 0);
    }
    Ok(())
}

/// The total number of random batches that the long test proves.
const BATCH_COUNT: usize = 10_000;

#[test]
#[ignore = "long"]
fn ten_thousand_honest_batches_are_proved() {
    let (mut runner, mut batches) = (TestRunner::deterministic(), 0);
    let claims = (prop_oneof![histories(), histories_with_commands()], 1_usize..30);
    while batches < BATCH_COUNT {
        let (history, transactions_max) = claims.new_tree(&mut runner).unwrap().current();
        assert_proved(&history, transactions_max).unwrap();
        batches += history.len();
    }
    assert!(batches >= BATCH_COUNT);
}

proptest! {
    #![proptest_config(config_with_cases(150))]

    #[test]
    fn every_history_of_the_ledger_is_proved(history in histories(), transactions_max in 1_usize..30) {
        assert_proved(&history, transactions_max)?;
    }

    #[test]
    fn every_history_with_commands_is_proved(
        history in histories_with_commands(),
        transactions_max in 1_usize..30,
    ) {
        assert_proved(&history, transactions_max)?;
    }
}
