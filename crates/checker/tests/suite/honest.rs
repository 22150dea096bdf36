//! Tests that the checker raises no false alarms: it must accept every history that the real ledger produces.

use checker::{Chunk, Finding, Replay};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::fixture;
use crate::history::{histories, histories_with_commands};

/// Returns a proptest configuration that runs `default` cases, unless the environment variable `SERIATIM_CHECK_CASES`
/// overrides the count.
pub(crate) fn proptest_cases(default: u32) -> ProptestConfig {
    let requested = std::env::var("SERIATIM_CHECK_CASES").ok().and_then(|cases| cases.parse().ok());
    ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(requested.unwrap_or(default)) }
}

fn assert_accepted(history: &[crate::history::Batch], transactions_max: usize) -> Result<(), TestCaseError> {
    let batch_claims = fixture::claims_of_history(history);
    let (chunks, replay) = fixture::build_and_replay_chunks(&batch_claims, transactions_max);
    prop_assert!(batch_claims.last().is_some_and(|last| replay.frontier().agrees_with(&last.head)));
    for chunk in &chunks {
        match Replay::claimed(chunk).accept(chunk) {
            Ok(accepted) => prop_assert!(accepted.conditional && accepted.after == chunk.after),
            Err(Finding::Inconclusive(reason)) => prop_assert!(reason.contains("a group with commands"), "{reason}"),
            Err(refuted) => return Err(TestCaseError::fail(refuted.to_string())),
        }
        let bytes = ledger::identifier::canonical_bytes(chunk);
        prop_assert_eq!(&borsh::from_slice::<Chunk>(&bytes)?, chunk);
    }
    Ok(())
}

/// The minimum number of random batches that the long-running test checks.
const BATCH_COUNT: usize = 10_000;

#[test]
#[ignore = "long"]
fn ten_thousand_honest_batches_are_accepted() {
    let (mut runner, mut batches) = (TestRunner::deterministic(), 0);
    let claims = (prop_oneof![histories(), histories_with_commands()], 1_usize..30);
    while batches < BATCH_COUNT {
        let (history, transactions_max) = claims.new_tree(&mut runner).unwrap().current();
        ledger::signature::verifying_once(|| assert_accepted(&history, transactions_max)).unwrap();
        batches += history.len();
    }
    assert!(batches >= BATCH_COUNT);
}

proptest! {
    #![proptest_config(proptest_cases(300))]

    #[test]
    fn every_history_of_the_ledger_is_accepted(history in histories(), transactions_max in 1_usize..20) {
        assert_accepted(&history, transactions_max)?;
    }

    #[test]
    fn every_history_with_commands_is_accepted(
        history in histories_with_commands(),
        transactions_max in 1_usize..20,
    ) {
        assert_accepted(&history, transactions_max)?;
    }
}

#[test]
fn a_record_that_does_not_match_its_bundle_is_refused() {
    use checker::collect::{BatchClaims, TestimonyFault};
    use ledger::batch::BatchRecord;

    let history = crate::sample_history::SampleHistory::new();
    let claims = &history.batches[0];
    let records: Vec<ledger::OutcomeRecord> = claims.transactions.iter().map(|line| line.record.clone()).collect();
    let mut bundle = ledger::bundle::BundleBuilder::new();
    for line in &claims.transactions {
        bundle.push(line.record.stamp, &[line.transaction.transaction().encode()]);
    }
    let bundle = bundle.finish();
    let positions: Vec<ledger::Sequence> =
        claims.transactions.iter().flat_map(|line| line.input_creation_log_positions.clone()).collect();
    let nothing_chosen: Vec<(ledger::Origin, ledger::view::Place, ledger::Contract)> = Vec::new();
    let change: Option<ledger::entry::ConfigurationChange> = None;
    let read = |bundle: &[u8], members: &[u32], positions: &[ledger::Sequence]| {
        let parts = (claims.head, bundle, &records, members, &nothing_chosen, positions, &change);
        let record: BatchRecord = borsh::from_slice(&ledger::identifier::canonical_bytes(&parts)).unwrap();
        BatchClaims::from_record(&record).map(|claims| claims.transactions.len())
    };
    let members: Vec<u32> = (0..).take(records.len()).collect();
    assert_eq!(read(&bundle, &members, &positions).unwrap(), records.len());
    assert!(matches!(read(&bundle, &[1, 0], &positions), Err(TestimonyFault::Member(_))));
    assert!(matches!(read(&bundle, &members[1..], &positions), Err(TestimonyFault::Member(_))));
    assert!(matches!(read(&bundle[1..], &members, &positions), Err(TestimonyFault::Bundle(_))));
    let more = [positions.as_slice(), &[ledger::Sequence::new(0)]].concat();
    assert!(matches!(read(&bundle, &members, &more), Err(TestimonyFault::Consumed)));
    let fewer = positions.split_last().map(|(_, fewer)| fewer);
    assert!(fewer.is_none_or(|fewer| matches!(read(&bundle, &members, fewer), Err(TestimonyFault::Consumed))));
}
