//! A partial replay skips other clients' transactions and allows for pruning, but still finds wrong outcomes.

use chaos_tests::check::replay::LogReplay;
use chaos_tests::check::{CheckResults, OrderedBatch, Property, order};
use ledger::entry::Configuration;
use ledger::governance::GovernedSettings;
use ledger::protocol::Protocol;
use ledger::transaction::ReceivedTransaction;
use ledger::{Limits, RecordedOutcome, Rejection};

use super::recorded_run::RecordedRun;

const HOUR_MS: u64 = 3_600_000;

/// A replay that starts after the first batch, which holds only another client's transaction.
fn replay_after_first_batch(batches: &[OrderedBatch], keep_history_ms: Option<u64>) -> LogReplay {
    let configuration = Configuration { keep_history_ms, protocol: Protocol::NEWEST, ..Configuration::genesis() };
    LogReplay::starting_after(batches[0].head, &GovernedSettings::ungoverned(&configuration, [0; 16], [], None))
}

#[tokio::test]
async fn a_lost_transaction_is_detected_despite_traffic_from_other_clients() {
    let RecordedRun { mut batches, journal, .. } = RecordedRun::record_with_other_client(7, 150).await;
    let violated = |batches: &[OrderedBatch]| {
        let mut findings = CheckResults::default();
        order::check_with_model(
            replay_after_first_batch(batches, None),
            &batches[1..],
            journal.operations(),
            &Limits::V1,
            &mut findings,
        );
        Vec::from_iter(findings.violations().iter().map(|violation| violation.property))
    };
    assert_eq!(violated(&batches), []);
    // Another client's transaction takes the log position of an acknowledged one.
    let last = batches.iter_mut().rfind(|batch| !batch.records.is_empty()).unwrap();
    (last.records, last.transactions) = Default::default();
    assert!(violated(&batches).contains(&Property::Acknowledgements));
}

#[tokio::test]
async fn replay_allows_an_unknown_input_only_after_the_retention_period_and_never_a_double_spend() {
    let RecordedRun { batches, .. } = RecordedRun::record_with_other_client(7, 150).await;
    let lost_race = |(index, batch): (usize, &OrderedBatch)| {
        let [record] = batch.records.as_slice() else { return None };
        let RecordedOutcome::Rejected(Rejection::InputSpent { input, output, .. }) = record.outcome else {
            return None;
        };
        Some((index, RecordedOutcome::Rejected(Rejection::InputUnknown { input, output })))
    };
    let (index, unknown) = batches.iter().enumerate().find_map(lost_race).unwrap();
    let (spent, committed) = (&batches[index].records[0].outcome, RecordedOutcome::Committed { chosen: Vec::new() });
    for (keep_ms, delay_ms, outcome, expected) in [
        (Some(2 * HOUR_MS), 3 * HOUR_MS, &unknown, None),
        (Some(2 * HOUR_MS), 3 * HOUR_MS, spent, None),
        (Some(2 * HOUR_MS), 3 * HOUR_MS, &committed, Some(Property::SingleSpend)),
        (Some(2 * HOUR_MS), HOUR_MS, &unknown, Some(Property::Outcomes)),
        (None, 3 * HOUR_MS, &unknown, Some(Property::Outcomes)),
    ] {
        let mut replay = replay_after_first_batch(&batches, keep_ms);
        batches[1..index].iter().for_each(|batch| replay.apply(batch, &Limits::V1).unwrap());
        let mut late = batches[index].clone();
        let (mut transaction, record) = (late.transactions[0].transaction().clone(), &mut late.records[0]);
        late.head.log_time = late.head.log_time.plus_millis(delay_ms);
        transaction.body.valid_until = late.head.log_time.plus_millis(1);
        (record.transaction, record.log_time, record.outcome) = (transaction.id(), late.head.log_time, outcome.clone());
        late.transactions[0] = ReceivedTransaction::encode(transaction).0;
        let found = replay.apply(&late, &Limits::V1).err().map(|violation| violation.property);
        assert_eq!(found, expected, "{keep_ms:?}, {delay_ms}, {outcome:?}");
    }
}
