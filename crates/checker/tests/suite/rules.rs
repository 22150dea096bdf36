//! Runs the rows of the ledger's rule tables through the checker. The checker must have a rule for every stateless
//! rejection, and must accept the log that each row produces.

use checker::{collect, rules};
use ledger::check::LedgerIdentity;
use ledger::transaction::ReceivedTransaction;
use ledger::{Limits, LogTime, Rejection};
use testing::fixture;
use testing::scenario::RuleTable;
use testing::support::{TestLedger, TestSubmission, identity};

const RULE_TABLES: [&str; 3] = [
    include_str!("../../../../ledger/tests/suite/rules/stateless.txt"),
    include_str!("../../../../ledger/tests/suite/rules/stateful.txt"),
    include_str!("../../../../ledger/tests/suite/rules/precedence.txt"),
];

#[test]
fn the_checker_agrees_with_the_ledger_on_every_rule_table_row() {
    let (mut rejected, mut accepted) = (0, 0);
    for table in RULE_TABLES.map(RuleTable::parse) {
        for row in &table.rows {
            let (mut ledger, mut replay) = (TestLedger::new(), fixture::genesis_replay());
            let (differences, _) = table.run_with_observer(row, &mut |log_time, submissions| {
                rejected += compare_stateless_verdicts(submissions);
                let effects = ledger.apply_batch(log_time, submissions);
                let batch_claims = fixture::claims_from_effects(*ledger.commitments.head(), &effects, submissions);
                for chunk in collect::chunks(&batch_claims, &replay) {
                    replay.accept(&chunk).unwrap();
                    accepted += chunk.entries.len();
                }
            });
            assert_eq!(differences, Vec::<String>::new(), "{}", row.description);
        }
    }
    assert!(rejected > 100 && accepted > 200, "{rejected} rejected, {accepted} accepted");
}

/// Checks that the checker's stateless rules agree with the ledger's. Returns the number of transactions that both
/// reject.
fn compare_stateless_verdicts(submissions: &[TestSubmission]) -> usize {
    let mut rejected = 0;
    let verdicts = testing::support::stateless_verdicts(submissions);
    // Use the latest possible log time, because the ledger checks the validity period only when it sequences a
    // transaction.
    let log_time = LogTime::from_unix_millis(u64::MAX);
    let LedgerIdentity { cluster, group } = identity();
    let context = rules::RuleContext { cluster, raft_group: group, limits: &Limits::V1, log_time };
    let members = submissions.iter().flat_map(|submission| &submission.members);
    for (member, verdict) in members.zip(verdicts.iter().flatten()) {
        let received = ReceivedTransaction::from(member.clone());
        let checker_result = rules::validate(&received, &context);
        match verdict {
            Ok(()) => assert_eq!(checker_result, Ok(()), "{member:?}"),
            // `rules::validate` does not report the next three kinds of rejection, because they depend on the
            // signatures or on the whole atomic group.
            Err(Rejection::SignatureInvalid { .. }) => {
                assert!(checker_result.is_ok() && !rules::signatures_are_valid(&received))
            }
            Err(Rejection::GroupIncomplete {} | Rejection::GroupMemberRejected { .. }) => {}
            Err(Rejection::TooMany { counted: ledger::rejection::Counted::GroupMembers, .. }) => {}
            Err(reason) => {
                assert!(checker_result.is_err(), "{reason} is no rule of the checker: {member:?}");
                rejected += 1;
            }
        }
    }
    rejected
}
