//! Tests that Z3, without help from the replay, finds each kind of conflict between two transactions of a batch,
//! however far apart they are.

use checker::collect::{BatchClaims, CHUNK_TRANSACTIONS_MAX};
use checker::{Chunk, Fate, Invariant, Verdict};
use ledger::merkle::empty_root;
use ledger::transaction::SeenHead;
use ledger::{
    AtomicGroupId, Body, Contract, Input, Intent, Leg, Limits, LogTime, Movements, Note, Origin, Position, Quantity,
    RecordedOutcome, ReferenceTarget, Rejection, Sequence, SupplyChange, Terms, TermsAction, TermsEntry, Transaction,
    TransactionId, Unlock,
};
use prover::decomposition::Decomposition;
use prover::export::{SmtFile, batch_files};
use prover::{Prover, ProverSettings};

use crate::exported::assert_other_solvers_agree;
use crate::history::Batch;
use crate::support::{TestSubmission, asset, identity, key, party};
use crate::{fixture, forger};

const NOW: LogTime = LogTime::from_unix_millis(1_000);
const COMMITTED: RecordedOutcome = RecordedOutcome::Committed { chosen: Vec::new() };
/// The number of transactions to insert between two conflicting transactions so that they fall into different chunks.
const CROSS_CHUNK_DISTANCE: usize = CHUNK_TRANSACTIONS_MAX + 10;

fn one_dollar_position(owner: &str) -> Contract {
    Contract::Position(Position { asset: asset("USD"), owner: party(owner), quantity: Quantity::new(1) })
}

fn body(nonce: u64, movements: Movements) -> Body {
    let mut signers = vec![party("bank"), party("alice")];
    signers.sort_unstable();
    let (cluster, valid_until, intent) = (identity().cluster, NOW.plus_millis(1), Intent::Movements(movements));
    Body { cluster, group: 0, valid_until, nonce, seen_head: None, signers, intent, notes: Vec::new(), atomic: None }
}

fn issuance() -> Movements {
    let supply = vec![SupplyChange { asset: asset("USD"), quantity: Quantity::new(1) }];
    Movements { supply, outputs: vec![one_dollar_position("alice")], ..Movements::default() }
}

fn input_spending_output_of(creator: &Body) -> Input {
    Input {
        origin: Origin { transaction: creator.id(), index: 0 },
        contract: one_dollar_position("alice"),
        unlock: Unlock::Owner,
    }
}

fn spend(nonce: u64, creator: &Body) -> Body {
    body(
        nonce,
        Movements {
            inputs: vec![input_spending_output_of(creator)],
            outputs: vec![one_dollar_position("alice")],
            ..Movements::default()
        },
    )
}

/// Returns the transaction that issues one dollar to Alice. It is the only transaction before the batch under test.
fn funding_body() -> Body {
    body(0, issuance())
}

fn issuance_with_reference(nonce: u64) -> Body {
    let (reference, target) = ("INV-1".parse().unwrap(), ReferenceTarget::Payment(0));
    Body { notes: vec![Note::Reference { party: party("bank"), reference, target }], ..body(nonce, issuance()) }
}

fn settlement(nonce: u64) -> Body {
    let leg = |[payer, receiver]: [&str; 2]| Leg {
        payer: party(payer),
        receiver: party(receiver),
        asset: asset("USD"),
        quantity: Quantity::new(1),
    };
    let terms = Terms { legs: vec![leg(["alice", "bank"]), leg(["bank", "alice"])], nonce: 0 };
    body(nonce, Movements { terms: vec![TermsEntry { action: TermsAction::Settle, terms }], ..issuance() })
}

fn submission(members: &[Body]) -> TestSubmission {
    let atomic = (members.len() > 1).then(|| AtomicGroupId::of(&members.iter().map(Body::id).collect::<Vec<_>>()));
    let sign = |body: &Body| {
        let body = Body { atomic, ..body.clone() };
        let name = |signer| if signer == party("bank") { "bank" } else { "alice" };
        Transaction { signatures: body.signers.iter().map(|it| key(name(*it)).sign_transaction(&body)).collect(), body }
    };
    TestSubmission::new(members.iter().map(sign).collect())
}

/// A test case with two versions of a batch's evidence: the real ledger's, and a falsified version in which the first
/// and last transactions conflict.
struct Conflict {
    conflicting_ids: [TransactionId; 2],
    valid_chunks: Vec<Chunk>,
    falsified_chunks: Vec<Chunk>,
}

impl Conflict {
    fn from_submissions(submissions: Vec<TestSubmission>, falsify: impl FnOnce(&mut BatchClaims)) -> Self {
        let history =
            [vec![submission(&[funding_body()])], submissions].map(|submissions| Batch { log_time: NOW, submissions });
        let testimonies = fixture::claims_of_history(&history);
        let (mut claims, (_, replay)) =
            (testimonies[1].clone(), fixture::build_and_replay_chunks(&testimonies[..1], 1));
        let pair =
            [claims.transactions.first(), claims.transactions.last()].map(|line| line.unwrap().record.transaction);
        let valid = fixture::build_and_replay_chunks(&testimonies, CHUNK_TRANSACTIONS_MAX).0.split_off(1);
        falsify(&mut claims);
        Self {
            conflicting_ids: pair,
            valid_chunks: valid,
            falsified_chunks: forger::build_forged_chunks(&claims, &replay, CHUNK_TRANSACTIONS_MAX),
        }
    }

    /// Builds a test case in which `distance` expired copies of `last` separate `first` and `last`. The copies lengthen
    /// the history of the contested state, so that the prover splits it into windows.
    fn from_pair(first: Body, last: Body, distance: usize, falsify: impl FnOnce(&mut BatchClaims)) -> Self {
        let duplicates = (100..).take(distance).map(|nonce| Body { nonce, valid_until: NOW, ..last.clone() });
        Self::from_submissions(
            [first].into_iter().chain(duplicates).chain([last.clone()]).map(|it| submission(&[it])).collect(),
            falsify,
        )
    }

    fn edit_falsified_chunks(mut self, edit: impl FnOnce(&mut [Chunk], [TransactionId; 2])) -> Self {
        edit(&mut self.falsified_chunks, self.conflicting_ids);
        self
    }
}

fn mark_first_committed(claims: &mut BatchClaims) {
    claims.transactions[0].record.outcome = COMMITTED;
}

fn mark_last_committed(claims: &mut BatchClaims) {
    claims.transactions.last_mut().unwrap().record.outcome = COMMITTED;
}

fn conflicts(distance: usize) -> Vec<(&'static str, Invariant, Conflict)> {
    let (first, second) = (spend(1, &funding_body()), spend(2, &funding_body()));
    let contested = input_spending_output_of(&funding_body()).origin.output_id(&one_dollar_position("alice"));
    let pair = |first: &Body, last: &Body, falsify: &dyn Fn(&mut BatchClaims)| {
        Conflict::from_pair(first.clone(), last.clone(), distance, falsify)
    };
    let wrong_winner = |claims: &mut BatchClaims| {
        let lost = Rejection::InputSpent { input: 0, output: contested, winner: second.id() };
        claims.transactions[0].record.outcome = RecordedOutcome::Rejected(lost);
        mark_last_committed(claims);
    };
    let wrong_final_state = pair(&first, &second, &|_| ()).edit_falsified_chunks(|chunks, [_, loser]| {
        let listed = chunks.last_mut().unwrap().touched.iter_mut().find(|output| output.id == contested);
        listed.unwrap().after = Fate::Spent { by: loser };
    });
    // Hide the double spend by marking the output as unspent at the start of each later chunk, so that each chunk looks
    // valid on its own.
    let hidden_double_spend = pair(&first, &second, &mark_last_committed).edit_falsified_chunks(|chunks, _| {
        for output in chunks[1..].iter_mut().flat_map(|chunk| &mut chunk.touched).filter(|it| it.id == contested) {
            output.before = Fate::Live { created_at: Sequence::new(0) };
        }
    });
    let rejected = Body { valid_until: NOW, ..first.clone() };
    let passing = (100..).take(distance.min(Limits::V1.group_members_max - 2)).map(|nonce| body(nonce, issuance()));
    let members: Vec<Body> = [first.clone()].into_iter().chain(passing).chain([second.clone()]).collect();
    let head = SeenHead { size: Sequence::new(u64::try_from(distance).unwrap() + 3), log_root: empty_root() };
    let early = || pair(&Body { seen_head: Some(head), ..first.clone() }, &body(2, issuance()), &mark_first_committed);
    let confirmed = early().edit_falsified_chunks(|chunks, _| chunks[0].entries[0].observed_root = Some(head.log_root));
    let stamped =
        pair(&first, &second, &|_| ()).edit_falsified_chunks(|chunks, _| chunks[0].entries[0].invoked = head.size);
    let hidden = if distance == 0 { Invariant::Outcome } else { Invariant::PostState };
    vec![
        ("two spenders commit", Invariant::Outcome, pair(&first, &second, &mark_last_committed)),
        ("two spenders commit, each from an unspent state", hidden, hidden_double_spend),
        ("the wrong spender wins", Invariant::Outcome, pair(&first, &second, &wrong_winner)),
        (
            "a spend precedes the creation",
            Invariant::Outcome,
            pair(&spend(3, &first), &first, &mark_first_committed),
        ),
        (
            "a spend follows a rejected creator",
            Invariant::Outcome,
            pair(&rejected, &spend(3, &rejected), &mark_last_committed),
        ),
        (
            "half a group commits",
            Invariant::Group,
            Conflict::from_submissions(vec![submission(&members)], mark_first_committed),
        ),
        (
            "a reference commits twice",
            Invariant::Outcome,
            pair(&issuance_with_reference(1), &issuance_with_reference(2), &mark_last_committed),
        ),
        ("terms settle twice", Invariant::Outcome, pair(&settlement(1), &settlement(2), &mark_last_committed)),
        ("the final state is wrong", Invariant::PostState, wrong_final_state),
        ("the order contradicts a signed head", Invariant::RealTime, early()),
        ("the order contradicts a signed head that the evidence confirms", Invariant::RealTime, confirmed),
        ("the order contradicts a stamp", Invariant::RealTime, stamped),
    ]
}

fn chunk_refs(chunks: &[Chunk]) -> Vec<&Chunk> {
    chunks.iter().collect()
}

fn assert_conflict_found(
    name: &str,
    invariant: Invariant,
    Conflict { conflicting_ids: pair, valid_chunks: valid, falsified_chunks: falsified }: &Conflict,
) {
    let settings = ProverSettings { transactions_per_cache_audit: 0, ..ProverSettings::default() };
    let (cold, mut warm) = (Prover::new(settings), Prover::new(settings));
    assert_eq!(warm.solve_batch(&chunk_refs(valid), false).verdict, Verdict::Proved, "{name}");
    assert_eq!(
        Decomposition::from_chunks(&chunk_refs(falsified), true, 0).evidence_error,
        None,
        "{name}: only Z3 may object"
    );
    for mut prover in [cold, warm] {
        let report = prover.solve_batch(&chunk_refs(falsified), true);
        let Verdict::Refuted(found) = report.verdict else { panic!("{name}: {}", report.verdict) };
        assert!(report.queries.last().is_some_and(|query| !query.is_proved), "{name}");
        assert_eq!(found.invariant, invariant, "{name}: {found}");
        assert!(pair.iter().all(|id| found.transactions.iter().any(|named| named.id == *id)), "{name}: {found}");
    }
}

#[test]
fn z3_finds_each_conflict_and_names_both_transactions_with_a_cold_and_a_warm_cache() {
    for distance in [0, CROSS_CHUNK_DISTANCE] {
        for (name, invariant, conflict) in conflicts(distance) {
            assert_eq!(
                conflict.falsified_chunks.len() > 1,
                distance == CROSS_CHUNK_DISTANCE && invariant != Invariant::Group,
                "{name}"
            );
            assert_conflict_found(name, invariant, &conflict);
        }
    }
}

#[test]
fn a_double_spend_is_found_in_a_full_bundle_without_extra_patterns() {
    let race = |distance| {
        Conflict::from_pair(spend(1, &funding_body()), spend(2, &funding_body()), distance, mark_last_committed)
    };
    let (short, longest) = (race(CROSS_CHUNK_DISTANCE), race(Limits::V1.bundle_transactions_max - 2));
    assert_conflict_found("the longest history", Invariant::Outcome, &longest);
    let [few, many] =
        [&short, &longest].map(|it| Decomposition::from_chunks(&chunk_refs(&it.valid_chunks), true, 0).patterns.len());
    assert_eq!(few, many);
    // Enable audits, so that the solver also proves the output's whole history in one query instead of in windows.
    let audited = Prover::new(ProverSettings { transactions_per_cache_audit: 2, ..ProverSettings::default() })
        .solve_batch(&chunk_refs(&longest.valid_chunks), true);
    assert_eq!((audited.verdict, audited.statistics.solver_unknown), (Verdict::Proved, 0));
}

fn export_smt_file(chunks: &[Chunk]) -> SmtFile {
    batch_files(&chunk_refs(chunks), &|_, _| ()).unwrap().proof
}

#[test]
fn an_smt_export_lists_both_spenders_and_is_refuted_if_both_commit() {
    let Conflict { conflicting_ids: [winner, loser], valid_chunks: valid, .. } = conflicts(0).remove(0).2;
    let SmtFile { name, text } = export_smt_file(&valid);
    assert_eq!(name, "batch-2");
    for expected in [
        format!(
            "; tx1 is transaction {winner}: committed\n; tx2 is transaction {loser}: InputSpent, lost to {winner}\n"
        ),
        ";   tx1 spends it (committed)\n;   tx2 spends it (InputSpent)\n".to_owned(),
    ] {
        assert!(text.contains(&expected), "{expected} is missing from:\n{text}");
    }
    for (honest, edited) in [
        ("(assert (not tx2_commits))", "(assert tx2_commits)"),
        ("(assert (= tx2_result 206))", "(assert (= tx2_result 0))"),
    ] {
        assert_eq!(
            crate::exported::solve_with_linked_z3(&SmtFile { name: name.clone(), text: text.replace(honest, edited) }),
            "sat",
            "{edited}"
        );
    }
}

fn assert_other_solvers_find_conflicts(distance: usize) {
    for (name, _, Conflict { valid_chunks: valid, falsified_chunks: falsified, .. }) in conflicts(distance) {
        println!("{name}");
        assert_other_solvers_agree(&[export_smt_file(&valid), export_smt_file(&falsified)], &["unsat", "sat"]);
    }
}

#[test]
#[ignore = "needs second-solver"]
fn other_solvers_find_each_conflict() {
    assert_other_solvers_find_conflicts(0);
}

#[test]
#[ignore = "long; needs second-solver"]
fn other_solvers_find_each_conflict_across_chunks() {
    assert_other_solvers_find_conflicts(CROSS_CHUNK_DISTANCE);
}
