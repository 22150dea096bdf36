//! Property tests that compare the ledger with a naive model, and check its invariants on randomly generated histories.

use std::collections::{BTreeMap, BTreeSet};

use ledger::apply::BatchEffects;
use ledger::dependency::Dependencies;
use ledger::digest::UnspentDigest;
use ledger::effects::Effects;
use ledger::identifier::canonical_bytes;
use ledger::parallel::{Parallel, Serial};
use ledger::{
    AssetType, Intent, Limits, LogTime, OutputId, RecordedOutcome, Rejection, Sequence, Transaction, TransactionId,
};
use proptest::prelude::*;

use crate::history::{Batch, histories, histories_with_commands};
use crate::model::{Model, ModelOutput};
use crate::support::{ShuffledExecutor, TestLedger, TestSubmission, stateless_verdicts};

type MemberOutcome = Option<(Sequence, RecordedOutcome)>;

/// The results of executing a history.
struct Execution {
    ledger: TestLedger,
    effects: Vec<BatchEffects>,
    results: Vec<Vec<MemberOutcome>>,
}

fn execute_history(history: &[Batch], threads: &dyn Parallel) -> Execution {
    let mut run = Execution { ledger: TestLedger::new(), effects: Vec::new(), results: Vec::new() };
    for batch in history {
        let passed: Vec<bool> = stateless_verdicts(&batch.submissions).iter().flatten().map(Result::is_ok).collect();
        let effects = run.ledger.apply_with_verdicts(threads, batch.log_time, &batch.submissions, &passed);
        run.results.push(TestLedger::responses(&effects));
        run.effects.push(effects);
    }
    run
}

fn unspent_outputs(ledger: &TestLedger) -> BTreeMap<OutputId, ModelOutput> {
    let to_model = |output: &ledger::view::LiveOutput| ModelOutput {
        origin: output.origin,
        contract: output.contract,
        created_at: output.place.sequence,
    };
    ledger.state.unspent_outputs.iter().map(|(id, output)| (*id, to_model(output))).collect()
}

fn assert_matches_model(history: &[Batch]) {
    let run = execute_history(history, &Serial);
    let mut model = Model::new(ledger::protocol::Protocol::NEWEST);
    for (batch, results) in history.iter().zip(&run.results) {
        let passed =
            stateless_verdicts(&batch.submissions).into_iter().map(|members| members.iter().all(Result::is_ok));
        let submissions: Vec<(TestSubmission, bool)> = batch.submissions.iter().cloned().zip(passed).collect();
        assert_eq!(&model.apply_batch(batch.log_time, &submissions), results);
    }
    let records: Vec<_> = run.effects.iter().flat_map(|effects| effects.records.clone()).collect();
    assert_eq!(model.ordered_records(), records);
    assert_eq!(model.unspent_outputs, unspent_outputs(&run.ledger));
    assert_eq!(model.spender_by_output, run.ledger.state.spender_by_output);
}

fn assert_parallel_matches_serial(history: &[Batch]) {
    let (serial, parallel) = (execute_history(history, &Serial), execute_history(history, &ShuffledExecutor));
    assert_eq!(serial.effects, parallel.effects);
    assert_eq!(canonical_bytes(&serial.ledger.commitments), canonical_bytes(&parallel.ledger.commitments));
}

/// Splits each batch in two, at the indices in `cuts`.
fn split_batches(history: &[Batch], cuts: &[usize]) -> Vec<Batch> {
    let halves = history.iter().zip(cuts.iter().cycle()).flat_map(|(batch, cut)| {
        let (first, second) = batch.submissions.split_at(cut % batch.submissions.len());
        [first, second].map(|half| Batch { log_time: batch.log_time, submissions: half.to_vec() })
    });
    halves.collect()
}

fn assert_split_changes_nothing(history: &[Batch], cuts: &[usize]) {
    let (unsplit, parts) = (execute_history(history, &Serial), execute_history(&split_batches(history, cuts), &Serial));
    let results = |run: &Execution| run.results.concat();
    assert_eq!(results(&unsplit), results(&parts));
    assert_eq!(unsplit.ledger.state.unspent_outputs, parts.ledger.state.unspent_outputs);
    assert_eq!(unsplit.ledger.state.spender_by_output, parts.ledger.state.spender_by_output);
    let head = |run: &Execution| {
        let head = *run.ledger.commitments.head();
        (head.size, head.log_root, head.unspent, head.log_time)
    };
    assert_eq!(head(&unsplit), head(&parts));
}

fn assert_assets_conserved(history: &[Batch]) {
    let run = execute_history(history, &Serial);
    let mut supply: BTreeMap<AssetType, i128> = BTreeMap::new();
    let transactions = history.iter().flat_map(|batch| &batch.submissions).flat_map(|one| &one.members);
    let by_id: BTreeMap<TransactionId, &Transaction> = transactions.map(|member| (member.id(), member)).collect();
    for record in run.effects.iter().flat_map(|effects| &effects.records) {
        if let (true, Intent::Movements(movements)) =
            (record.outcome.is_committed(), &by_id[&record.transaction].body.intent)
        {
            for change in &movements.supply {
                *supply.entry(change.asset).or_default() += change.quantity.minor_units();
            }
        }
    }
    let mut held: BTreeMap<AssetType, i128> = BTreeMap::new();
    for (asset, quantity) in run.ledger.state.unspent_outputs.values().filter_map(|output| output.contract.value()) {
        *held.entry(asset).or_default() += quantity.minor_units();
    }
    supply.retain(|_, total| *total != 0);
    held.retain(|_, total| *total != 0);
    assert_eq!(supply, held);
}

fn assert_outputs_spent_once_after_creation(history: &[Batch]) {
    let run = execute_history(history, &Serial);
    let mut consumed = BTreeSet::new();
    for output in run.effects.iter().flat_map(|effects| &effects.consumed) {
        assert!(consumed.insert(output.output.id), "consumed twice");
        assert!(output.output.place.sequence < output.spender, "consumed before its creation");
        assert_eq!(output.output.origin.output_id(&output.output.contract), output.output.id);
    }
}

fn assert_groups_atomic(history: &[Batch]) {
    let run = execute_history(history, &Serial);
    let mut sequenced = BTreeSet::new();
    let submission_results = history.iter().zip(&run.results).flat_map(|(batch, results)| {
        let mut results = results.iter();
        let submissions = batch.submissions.iter();
        submissions.map(move |it| (it, results.by_ref().take(it.members.len()).collect::<Vec<_>>()))
    });
    for (submission, results) in submission_results {
        let members = submission.members.iter().map(Transaction::id).zip(results);
        let (before, new_members): (Vec<_>, Vec<_>) = members.partition(|(id, _)| sequenced.contains(id));
        let outcomes: Vec<_> =
            new_members.iter().map(|(_, result)| result.as_ref().map(|(_, outcome)| outcome)).collect();
        let committed: BTreeSet<_> =
            outcomes.iter().map(|outcome| outcome.map(RecordedOutcome::is_committed)).collect();
        assert!(committed.len() <= 1, "a group commits whole or not at all: {outcomes:?}");
        if !before.is_empty() {
            let is_group_rejection = |outcome: &&RecordedOutcome| {
                matches!(outcome, RecordedOutcome::Rejected(Rejection::GroupMemberSequenced { .. }))
            };
            assert!(outcomes.iter().flatten().all(is_group_rejection), "the rest of a broken group: {outcomes:?}");
        }
        sequenced.extend(new_members.iter().filter(|(_, result)| result.is_some()).map(|(id, _)| *id));
    }
}

fn is_valid_for_too_long(submission: &TestSubmission, log_time: LogTime) -> bool {
    let latest = log_time.plus_millis(Limits::V1.validity_ms_max);
    submission.members.iter().any(|member| member.body.valid_until > latest)
}

fn assert_resubmission_idempotent(history: &[Batch]) {
    let mut run = execute_history(history, &Serial);
    let (state, size) = (run.ledger.state.clone(), run.ledger.next_sequence());
    let last = history.last().unwrap().log_time;
    for (batch, results) in history.iter().zip(&run.results) {
        let mut results = results.iter().cloned();
        let mut submissions = Vec::new();
        let mut expected = Vec::new();
        for submission in &batch.submissions {
            let results: Vec<_> = results.by_ref().take(submission.members.len()).collect();
            if !is_valid_for_too_long(submission, batch.log_time) {
                submissions.push(submission.clone());
                expected.extend(results);
            }
        }
        let effects = run.ledger.apply_batch(last.plus_millis(50_000), &submissions);
        assert_eq!(TestLedger::responses(&effects), expected);
        assert!(effects.records.is_empty() && effects.created.is_empty() && effects.consumed.is_empty());
    }
    let after = run.ledger.state.clone();
    assert_eq!(
        (state.unspent_outputs, state.spender_by_output, size),
        (after.unspent_outputs, after.spender_by_output, run.ledger.next_sequence())
    );
}

fn assert_digest_matches_unspent_outputs(history: &[Batch]) {
    let run = execute_history(history, &Serial);
    let mut backwards = UnspentDigest::default();
    run.ledger.state.unspent_outputs.keys().rev().for_each(|id| backwards.insert(id));
    assert_eq!(backwards, run.ledger.commitments.head().unspent);
}

/// Asserts that executing ungrouped transactions by their level in the dependency graph gives the same results as
/// executing them in log order.
fn assert_level_order_matches_log_order(history: &[Batch]) {
    let single = |submission: &&TestSubmission| submission.members.len() == 1;
    let mut seen = BTreeSet::new();
    let in_order: Vec<Batch> = history
        .iter()
        .map(|batch| {
            let submissions = batch.submissions.iter().filter(single);
            let fresh = submissions.filter(|submission| seen.insert(submission.members[0].id()));
            Batch { log_time: batch.log_time, submissions: fresh.cloned().collect() }
        })
        .collect();
    let by_level: Vec<Batch> = in_order
        .iter()
        .map(|batch| {
            let order = dependencies_of(batch).execution_order();
            let submissions = order.into_iter().map(|index| batch.submissions[index].clone()).collect();
            Batch { log_time: batch.log_time, submissions }
        })
        .collect();
    let (in_order, by_level) = (execute_history(&in_order, &Serial), execute_history(&by_level, &ShuffledExecutor));
    let outcomes = |run: &Execution| -> BTreeMap<TransactionId, RecordedOutcome> {
        run.ledger.state.outcomes.iter().map(|(id, (_, outcome))| (*id, outcome.clone())).collect()
    };
    assert_eq!(outcomes(&in_order), outcomes(&by_level));
    assert_eq!(in_order.ledger.commitments.head().unspent, by_level.ledger.commitments.head().unspent);
}

fn dependencies_of(batch: &Batch) -> Dependencies {
    let members = batch.submissions.iter().flat_map(|submission| &submission.members);
    let effects: Vec<(TransactionId, Effects)> =
        members.map(|member| (member.id(), Effects::of(&member.id(), &member.body))).collect();
    let named: Vec<(TransactionId, &Effects)> = effects.iter().map(|(id, effects)| (*id, effects)).collect();
    Dependencies::of(&named)
}

/// Asserts that each batch's dependency graph is correct. If a transaction creates or spends an output that another
/// uses, a path must connect the two. Each transaction must be one level above its highest predecessor.
fn assert_dependencies_match_definition(history: &[Batch]) {
    for batch in history {
        let dependencies = dependencies_of(batch);
        let members: Vec<&Transaction> = batch.submissions.iter().flat_map(|one| &one.members).collect();
        let count = members.len();
        let mut reaches = vec![vec![false; count]; count];
        for (earlier, later) in dependencies.edges() {
            assert!(earlier < later);
            for row in &mut reaches {
                row[later] |= row[earlier];
            }
            reaches[earlier][later] = true;
        }
        let level = |index: usize| dependencies.levels().iter().position(|level| level.contains(&index)).unwrap();
        for later in 0..count {
            let predecessors = dependencies.edges().into_iter().filter(|edge| edge.1 == later).map(|edge| edge.0);
            assert_eq!(level(later), predecessors.map(|index| level(index) + 1).max().unwrap_or(0));
            for earlier in 0..later {
                if transactions_conflict(members[earlier], members[later]) {
                    assert!(reaches[earlier][later], "{earlier} and {later} conflict and are not linked");
                }
            }
        }
        let path = dependencies.critical_path();
        assert_eq!(path.len(), dependencies.levels().len());
        let edges: BTreeSet<(usize, usize)> = dependencies.edges().into_iter().collect();
        assert!(path.iter().zip(path.iter().skip(1)).all(|(a, b)| edges.contains(&(*a, *b))));
    }
}

fn transactions_conflict(earlier: &Transaction, later: &Transaction) -> bool {
    let effects = [earlier, later].map(|it| Effects::of(&it.id(), &it.body));
    let named = |effects: &Effects| -> BTreeSet<OutputId> {
        effects.changed().copied().chain(effects.referenced.iter().map(|(id, _)| *id)).collect()
    };
    let [first, second] = &effects;
    earlier.id() != later.id()
        && (first.changed().any(|id| named(second).contains(id))
            || second.changed().any(|id| named(first).contains(id)))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn applying_equals_the_model(history in histories()) {
        assert_matches_model(&history);
    }

    #[test]
    fn applying_commands_equals_the_model(history in histories_with_commands()) {
        assert_matches_model(&history);
    }

    #[test]
    fn splitting_a_batch_anywhere_changes_nothing(history in histories(), cuts in prop::collection::vec(0_usize..20, 4)) {
        assert_split_changes_nothing(&history, &cuts);
    }

    #[test]
    fn splitting_a_batch_of_commands_changes_nothing(
        history in histories_with_commands(),
        cuts in prop::collection::vec(0_usize..20, 4),
    ) {
        assert_split_changes_nothing(&history, &cuts);
    }

    #[test]
    fn parallel_execution_gives_the_same_bytes_as_serial(
        history in prop_oneof![3 => histories().boxed(), 1 => histories_with_commands().boxed()],
    ) {
        assert_parallel_matches_serial(&history);
    }

    #[test]
    fn invariants_hold_of_every_history(
        history in prop_oneof![histories().boxed(), histories_with_commands().boxed()],
    ) {
        assert_assets_conserved(&history);
        assert_outputs_spent_once_after_creation(&history);
        assert_groups_atomic(&history);
        assert_digest_matches_unspent_outputs(&history);
    }

    #[test]
    fn resubmitting_everything_returns_the_same_outcomes_and_changes_nothing(
        history in prop_oneof![3 => histories().boxed(), 1 => histories_with_commands().boxed()],
    ) {
        assert_resubmission_idempotent(&history);
    }

    #[test]
    fn executing_by_dependency_level_equals_executing_in_log_order(history in histories()) {
        assert_level_order_matches_log_order(&history);
    }

    #[test]
    fn dependencies_follow_from_their_definition(history in histories()) {
        assert_dependencies_match_definition(&history);
    }
}

/// Checks that the generated histories contain commits and every kind of conflict, without which the property tests
/// would prove little.
#[test]
fn generated_histories_contain_commits_and_every_kind_of_conflict() {
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;

    let mut runner = TestRunner::deterministic();
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for strategy in [histories().boxed(), histories_with_commands().boxed()] {
        for _ in 0..150 {
            let history = strategy.new_tree(&mut runner).unwrap().current();
            for record in execute_history(&history, &Serial).effects.iter().flat_map(|effects| &effects.records) {
                let name = match &record.outcome {
                    RecordedOutcome::Committed { chosen } => {
                        if chosen.is_empty() {
                            "Committed"
                        } else {
                            "CommandCommitted"
                        }
                    }
                    RecordedOutcome::Rejected(reason) => reason.name(),
                };
                *counts.entry(name.to_owned()).or_default() += 1;
            }
        }
    }
    let required = [
        "Committed",
        "CommandCommitted",
        "Expired",
        "HeadUnknown",
        "NotYetExpired",
        "AllocationExpired",
        "InputUnknown",
        "InputSpent",
        "ReferenceUnknown",
        "ReferenceSpent",
        "GroupMemberRejected",
        "GroupMemberSequenced",
        "InsufficientFunds",
        "TermsSettled",
        "NoteRepeated",
    ];
    let missing: Vec<&str> = required.into_iter().filter(|name| !counts.contains_key(*name)).collect();
    assert!(missing.is_empty(), "never ended as {missing:?}: {counts:?}");
    let (committed, all) = (counts["Committed"] + counts["CommandCommitted"], counts.values().sum::<usize>());
    assert!(committed * 2 > all, "most of a history commits: {counts:?}");
}
