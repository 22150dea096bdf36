//! Forged versions of the sample history, which the checker and the prover must detect.

use checker::Invariant::{
    Admission, Commitment, Completeness, Composition, Conservation, Constraint, Group, Observation, Order, Outcome,
    PostState, PreState, RealTime,
};
use checker::collect::TransactionClaims;
use checker::evidence::Fate;
use checker::frontier::Standing;
use checker::{Chunk, Invariant};
use ledger::transaction::ReceivedTransaction;
use ledger::{
    ClusterId, Limits, LogTime, RecordedOutcome, Rejection, Sequence, Signature, TermsAction, Transaction, Unlock,
};

use super::{SampleHistory, TransactionDraft, output, sign, terms};
use crate::forger;
use crate::support::key;

/// A test case that falsifies the sample history. It specifies the forged chunks, the invariant that they violate, the
/// transactions that the checker must report, and whether the solver must also detect the violation.
pub struct Forgery {
    pub name: &'static str,
    pub forge: fn(&SampleHistory) -> Vec<Chunk>,
    pub invariant: Invariant,
    pub blamed_transactions: &'static [&'static str],
    pub is_detected_by_solver: bool,
}

/// Returns every forgery that the checker and the prover must detect.
pub fn forgeries() -> Vec<Forgery> {
    [
        race_forgeries(),
        observation_forgeries(),
        rule_forgeries(),
        signature_forgeries(),
        log_forgeries(),
        chunk_forgeries(),
        state_forgeries(),
        group_forgeries(),
        foreign_ledger_forgeries(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn forgery(
    name: &'static str,
    invariant: Invariant,
    blamed_transactions: &'static [&'static str],
    is_detected_by_solver: bool,
    forge: fn(&SampleHistory) -> Vec<Chunk>,
) -> Forgery {
    Forgery { name, forge, invariant, blamed_transactions, is_detected_by_solver }
}

/// Forgeries of the outcomes of conflicting or dependent transactions.
fn race_forgeries() -> Vec<Forgery> {
    vec![
        forgery("two outcomes swapped", Outcome, &["winner", "loser"], true, |history| {
            history.forge_batch("winner", |claims, line| {
                let winner_outcome = claims.transactions[line].record.outcome.clone();
                claims.transactions[line].record.outcome = claims.transactions[line + 1].record.outcome.clone();
                claims.transactions[line + 1].record.outcome = winner_outcome;
            })
        }),
        forgery("both spenders of one output committed", Outcome, &["loser", "winner"], true, |history| {
            history.forge_commit("loser")
        }),
        forgery("the wrong spender won", Outcome, &["winner", "loser"], true, |history| {
            let (output, winner) = (history.output_id("usd", 0), history.id("loser"));
            history.forge_batch("winner", |claims, line| {
                let reason = Rejection::InputSpent { input: 0, output, winner };
                claims.transactions[line].record.outcome = RecordedOutcome::Rejected(reason);
                claims.transactions[line + 1].record.outcome = RecordedOutcome::Committed { chosen: Vec::new() };
            })
        }),
        forgery("spending an output that was never created", Outcome, &["last*"], true, |history| {
            let mut never_submitted = history.transactions_by_name["euros"].clone();
            never_submitted.body.nonce = 99;
            history.forge_replacement(
                "last",
                TransactionDraft::signed_by(&["bob"]).spend(&never_submitted, 0).pay("bob", 50, "EUR").sign(34),
            )
        }),
        forgery("spending before the creation", Outcome, &["chained", "winner"], true, |history| {
            history.forge_batch("winner", |claims, line| claims.transactions.swap(line, line + 2))
        }),
        forgery("spending from a rejected creator", Outcome, &["orphan", "loser"], true, |history| {
            history.forge_commit("orphan")
        }),
        forgery("a committed transaction reported rejected", Outcome, &["chained"], true, |history| {
            let (output, winner) = (history.output_id("winner", 0), history.id("orphan"));
            history.forge_rejection("chained", Rejection::InputSpent { input: 0, output, winner })
        }),
        forgery("a rejection that names the wrong input", Outcome, &["loser"], true, |history| {
            let (output, winner) = (history.output_id("usd", 0), history.id("winner"));
            history.forge_rejection("loser", Rejection::InputSpent { input: 1, output, winner })
        }),
        forgery("a rejection that names the wrong winner", Outcome, &["loser", "winner"], true, |history| {
            let (output, winner) = (history.output_id("usd", 0), history.id("chained"));
            history.forge_rejection("loser", Rejection::InputSpent { input: 0, output, winner })
        }),
        forgery("spent said to be unknown", Outcome, &["loser", "winner"], true, |history| {
            history.forge_rejection("loser", Rejection::InputUnknown { input: 0, output: history.output_id("usd", 0) })
        }),
    ]
}

/// Forgeries of a transaction's timing, or of the output states that it read.
fn observation_forgeries() -> Vec<Forgery> {
    vec![
        forgery("order against real time", RealTime, &["chained", "loser"], true, |history| {
            history.forge_chunk("chained", |chunk, entry| {
                // Forge a real-time order violation: report that this transaction completed before its predecessor in
                // the log was submitted.
                let position = chunk.entries[entry - 1].sequence;
                chunk.entries[entry - 1].invoked = position;
                chunk.entries[entry].responded = Some(Sequence::new(position.get() - 1));
                forger::recompute_commitments(chunk);
            })
        }),
        forgery("an observation of something else", Observation, &["chained"], true, |history| {
            history.forge_chunk("chained", |chunk, entry| chunk.entries[entry].observations[0] = Some(Fate::Absent))
        }),
        forgery("a forged read: another creator's place", Observation, &["chained"], true, |history| {
            history.forge_chunk("chained", |chunk, entry| {
                chunk.entries[entry].observations[0] = Some(Fate::Live { created_at: Sequence::new(0) });
            })
        }),
    ]
}

/// Forgeries that report a transaction as committed although it breaks a ledger rule.
fn rule_forgeries() -> Vec<Forgery> {
    vec![
        forgery("value created", Conservation, &["last*"], true, |history| {
            history.forge_last_transaction(|draft| draft.pay("bob", 51, "EUR"))
        }),
        forgery("value destroyed", Conservation, &["last*"], true, |history| {
            history.forge_last_transaction(|draft| draft.pay("bob", 49, "EUR"))
        }),
        forgery("another asset's value used", Conservation, &["last*"], true, |history| {
            history.forge_last_transaction(|draft| draft.pay("bob", 50, "USD"))
        }),
        forgery("minting by overflow", Conservation, &["last*"], true, |history| {
            history.forge_last_transaction(|draft| {
                draft.pay("bob", i128::MAX, "EUR").pay("bob", i128::MAX, "EUR").pay("bob", 52, "EUR")
            })
        }),
        forgery("a negative constrained position", Constraint, &["last*"], true, |history| {
            history.forge_last_transaction(|draft| draft.pay("bob", 60, "EUR").pay("bob", -10, "EUR"))
        }),
        forgery("a bookkeeping pair without its grant", Constraint, &["late booking*"], true, |history| {
            let draft = TransactionDraft::signed_by(&["carol"]).pay("carol", 5, "USD").pay("carol", -5, "USD");
            history.forge_replacement("late booking", draft.sign(20))
        }),
        forgery(
            "a bookkeeping pair after the revocation",
            Outcome,
            &["late booking", "revocation"],
            true,
            |history| history.forge_commit("late booking"),
        ),
        forgery("an allocation returned twice", Outcome, &["again", "returned"], true, |history| {
            history.forge_commit("again")
        }),
        forgery("an allocation settled after its expiry", Outcome, &["late settlement"], true, |history| {
            history.forge_batch("late settlement", |claims, line| {
                claims.transactions[line].record.outcome = RecordedOutcome::Committed { chosen: Vec::new() };
            })
        }),
        forgery("an allocation settled under other terms", Admission, &["settlement*"], true, |history| {
            let other_terms = terms(77);
            let draft = TransactionDraft::signed_by(&["bob"]).spend_with_unlock(
                &history.transactions_by_name["proposal"],
                0,
                Unlock::Settle,
            );
            let draft =
                draft.spend(&history.transactions_by_name["eur"], 0).pay("bob", 40, "USD").pay("alice", 50, "EUR");
            history.forge_replacement("settlement", draft.add_terms(TermsAction::Settle, &other_terms).sign(17))
        }),
        forgery("a silent party paid less than its due", Admission, &["settlement*"], true, |history| {
            let draft = TransactionDraft::signed_by(&["bob"]).spend_with_unlock(
                &history.transactions_by_name["proposal"],
                0,
                Unlock::Settle,
            );
            let draft = draft
                .spend(&history.transactions_by_name["eur"], 0)
                .pay("bob", 40, "USD")
                .pay("alice", 49, "EUR")
                .pay("bob", 1, "EUR");
            history.forge_replacement("settlement", draft.add_terms(TermsAction::Settle, &terms(1)).sign(17))
        }),
        forgery("a right that nobody signed for", Admission, &["last*"], true, |history| {
            let draft = TransactionDraft::signed_by(&["carol"]).spend(&history.transactions_by_name["euros"], 0);
            history.forge_replacement("last", draft.pay("carol", 50, "EUR").sign(34))
        }),
    ]
}

/// Forgeries in which a logged transaction has an invalid signature. Heads and outcomes are unchanged.
fn signature_forgeries() -> Vec<Forgery> {
    vec![
        forgery("a payment signed by another key than the owner's", Admission, &["winner"], false, |history| {
            with_replaced_signature(history, "winner", |transaction| key("carol").sign_transaction(&transaction.body))
        }),
        forgery("a signature with one bit changed", Admission, &["last"], false, |history| {
            with_replaced_signature(history, "last", |transaction| {
                let mut bytes = *transaction.signatures[0].as_bytes();
                bytes[40] ^= 1;
                Signature::from_bytes(bytes)
            })
        }),
        forgery("the owner's signature of another transaction", Admission, &["proposal"], false, |history| {
            with_replaced_signature(history, "proposal", |_| history.transactions_by_name["winner"].signatures[0])
        }),
        forgery("a forged signature on a rejected transaction", Admission, &["loser"], false, |history| {
            with_replaced_signature(history, "loser", |_| Signature::from_bytes([0; 64]))
        }),
        forgery("a member of a group that was signed outside of it", Admission, &["whole two"], false, |history| {
            with_replaced_signature(history, "whole two", |transaction| {
                key("bob").sign_transaction(&ledger::Body { atomic: None, ..transaction.body.clone() })
            })
        }),
        forgery("a forged signature in a group that failed", Admission, &["failed one"], false, |history| {
            with_replaced_signature(history, "failed one", |transaction| key("bob").sign_transaction(&transaction.body))
        }),
    ]
}

/// Returns the genuine history with the first signature of the transaction `name` replaced.
fn with_replaced_signature(
    history: &SampleHistory,
    name: &str,
    signature: impl FnOnce(&Transaction) -> Signature,
) -> Vec<Chunk> {
    history.forge_chunk(name, |chunk, entry| {
        let mut transaction = history.transactions_by_name[name].clone();
        transaction.signatures[0] = signature(&transaction);
        chunk.entries[entry].received = ReceivedTransaction::from(transaction);
    })
}

/// Forgeries that omit, repeat or reorder transactions, or add transactions that do not belong in the log.
fn log_forgeries() -> Vec<Forgery> {
    vec![
        forgery("a missing transaction", Commitment, &[], false, |history| {
            history.forge_batch_with_original_head("last", |claims, line| drop(claims.transactions.remove(line)))
        }),
        forgery("a missing transaction, leaving a gap", Order, &["chained"], false, |history| {
            history.forge_chunk("chained", |chunk, entry| drop(chunk.entries.remove(entry - 1)))
        }),
        forgery("a repeated transaction", Order, &["last"], true, |history| {
            history.forge_batch("last", |claims, line| {
                let repeated: TransactionClaims = claims.transactions[line].clone();
                claims.transactions.push(repeated);
            })
        }),
        forgery("a grant given twice by one transaction", Order, &["grant"], true, |history| {
            let (_, position) = history.locate_transaction("grant");
            let mut chunks = history.forge_batch("grant", |claims, line| {
                let repeated: TransactionClaims = claims.transactions[line].clone();
                claims.transactions.push(repeated);
            });
            // Attribute the grant output to the first copy of the transaction, so that the duplicate is the only
            // inconsistency in the evidence.
            let (first, output) = (Sequence::new(u64::try_from(position).unwrap()), history.output_id("grant", 0));
            let last = chunks.last_mut().unwrap();
            let touched = last.touched.iter_mut().find(|touched| touched.id == output).unwrap();
            touched.after = Fate::Live { created_at: first };
            forger::recompute_commitments(last);
            chunks
        }),
        forgery("a transaction that is valid for longer than may be", Admission, &["last*"], true, |history| {
            let mut body = TransactionDraft::signed_by(&["bob"])
                .spend(&history.transactions_by_name["euros"], 0)
                .pay("bob", 50, "EUR")
                .body(34);
            body.valid_until = LogTime::from_unix_millis(3 * Limits::V1.validity_ms_max);
            history.forge_replacement("last", sign(body, &["bob"]))
        }),
        forgery("a transaction of another ledger", Admission, &["last*"], true, |history| {
            let mut body = TransactionDraft::signed_by(&["bob"])
                .spend(&history.transactions_by_name["euros"], 0)
                .pay("bob", 50, "EUR")
                .body(34);
            body.cluster = ClusterId::of_name("another");
            history.forge_replacement("last", sign(body, &["bob"]))
        }),
        forgery("a transaction that the log does not have", Commitment, &[], false, |history| {
            let foreign = TransactionDraft::signed_by(&["bob"])
                .spend(&history.transactions_by_name["euros"], 0)
                .pay("carol", 50, "EUR")
                .sign(35);
            let received = ReceivedTransaction::from(foreign);
            history.forge_batch_with_original_head("last", |claims, line| {
                claims.transactions[line].record.transaction = received.id();
                claims.transactions[line].transaction = received;
            })
        }),
        forgery("transactions reordered inside a chunk", Commitment, &[], false, |history| {
            history.forge_batch_with_original_head("last", |claims, line| claims.transactions.swap(line, line - 1))
        }),
    ]
}

/// Forgeries in which chunks are inconsistent with each other or with the heads.
fn chunk_forgeries() -> Vec<Forgery> {
    vec![
        forgery("chunks reordered", Composition, &[], false, |history| {
            let mut chunks = history.honest_chunks();
            chunks.swap(2, 3);
            chunks
        }),
        forgery("a chunk dropped", Composition, &[], false, |history| {
            let mut chunks = history.honest_chunks();
            chunks.remove(2);
            chunks
        }),
        forgery("a chunk repeated", Composition, &[], false, |history| {
            let mut chunks = history.honest_chunks();
            let repeated = chunks[2].clone();
            chunks.insert(2, repeated);
            chunks
        }),
        forgery("a stale frontier", Composition, &[], false, |history| {
            let mut chunks = history.honest_chunks();
            chunks[3].before = chunks[2].before;
            chunks
        }),
        forgery("a foreign frontier after", Commitment, &[], false, |history| {
            let mut chunks = history.honest_chunks();
            chunks[2].after.unspent = chunks[1].after.unspent;
            chunks
        }),
        forgery("a head of other outcomes", Commitment, &[], false, |history| {
            let mut chunks = history.honest_chunks();
            let head = chunks[1].head.unwrap();
            let last = chunks.last_mut().unwrap();
            last.head = Some(ledger::Head { log_root: head.log_root, ..last.head.unwrap() });
            chunks
        }),
        forgery("an epoch that nobody began", Commitment, &[], false, |history| {
            let mut chunks = history.honest_chunks();
            let last = chunks.last_mut().unwrap();
            last.head = Some(ledger::Head { epoch: 1, ..last.head.unwrap() });
            last.after.epoch = 1;
            chunks
        }),
        forgery("a part of a batch at another log time", Composition, &[], false, |history| {
            let mut chunks = history.honest_chunks();
            let mid_batch_chunk =
                chunks.iter().position(|chunk| chunk.before.standing == Standing::InsideBatch).unwrap();
            chunks[mid_batch_chunk].log_time =
                LogTime::from_unix_millis(chunks[mid_batch_chunk].log_time.unix_millis() + 1);
            chunks
        }),
    ]
}

/// Forgeries of the states of outputs before or after a chunk.
fn state_forgeries() -> Vec<Forgery> {
    vec![
        forgery("an output told live before its creation", PreState, &["winner", "chained"], true, |history| {
            let mut chunks = history.forge_commit("loser");
            let winner_chunk =
                chunks.iter().position(|chunk| chunk.entries.iter().any(|entry| entry.id() == history.id("winner")));
            chunks.truncate(winner_chunk.unwrap());
            let mut forged = history.forge_chunk("chained", |_, _| {}).pop().unwrap();
            let output = history.output_id("winner", 0);
            let touched = forged.touched.iter_mut().find(|touched| touched.id == output).unwrap();
            touched.before = Fate::Live { created_at: Sequence::new(0) };
            forger::recompute_commitments(&mut forged);
            chunks.push(forged);
            chunks
        }),
        forgery("a forged read across batches", PreState, &["returned"], false, |history| {
            history.forge_chunk("last", |chunk, _| {
                let output = chunk.touched.iter_mut().find(|touched| touched.before.is_live()).unwrap();
                output.before = Fate::Live { created_at: Sequence::new(1) };
                let consumer = chunk.entries.iter_mut().flat_map(|entry| &mut entry.observations);
                consumer.for_each(|observation| *observation = None);
            })
        }),
        forgery("a wrong state after", PostState, &["last"], true, |history| {
            history.forge_chunk("last", |chunk, entry| {
                let id = chunk.entries[entry].id();
                let created_output = chunk.touched.iter_mut().find(|touched| touched.origin.transaction == id).unwrap();
                created_output.after = Fate::Absent;
                forger::recompute_commitments(chunk);
            })
        }),
        forgery("an output that nobody names changed", PostState, &[], true, |history| {
            history.forge_chunk("last", |chunk, _| {
                let (origin, contract) = output(&history.transactions_by_name["settlement"], 0);
                let before = Fate::Live { created_at: Sequence::new(13) };
                let touched =
                    checker::Touched { id: origin.output_id(&contract), origin, contract, before, after: Fate::Absent };
                chunk.touched.push(touched);
                forger::recompute_commitments(chunk);
            })
        }),
        forgery("a created output left out", Completeness, &["last"], true, |history| {
            history.forge_chunk("last", |chunk, entry| {
                let id = chunk.entries[entry].id();
                chunk.touched.retain(|touched| touched.origin.transaction != id);
                forger::recompute_commitments(chunk);
            })
        }),
    ]
}

/// Forgeries in which an atomic group is split, or is rejected for a false reason.
fn group_forgeries() -> Vec<Forgery> {
    vec![
        forgery("half a group", Group, &["whole two"], true, |history| {
            history.forge_batch("whole one", |claims, line| drop(claims.transactions.remove(line)))
        }),
        forgery("half of a group committed", Outcome, &["failed one"], true, |history| {
            history.forge_commit("failed one")
        }),
        forgery("a group blamed on the wrong member", Group, &["failed one"], true, |history| {
            let (output, winner) = (history.output_id("chained", 0), history.id("whole one"));
            history.forge_batch("failed one", |claims, line| {
                let reason = Rejection::InputSpent { input: 0, output, winner };
                let group_rejection = Rejection::GroupMemberRejected { member: 0, code: 206 };
                claims.transactions[line].record.outcome = RecordedOutcome::Rejected(reason);
                claims.transactions[line + 1].record.outcome = RecordedOutcome::Rejected(group_rejection);
            })
        }),
        forgery("a group member's reason with another number", Outcome, &["failed one"], true, |history| {
            history.forge_rejection("failed one", Rejection::GroupMemberRejected { member: 1, code: 205 })
        }),
        forgery("a group said to be barred that was not", Group, &["failed one"], true, |history| {
            history.forge_batch("failed one", |claims, line| {
                let barred = RecordedOutcome::Rejected(Rejection::GroupMemberSequenced { member: 0 });
                claims.transactions[line].record.outcome = barred.clone();
                claims.transactions[line + 1].record.outcome = barred;
            })
        }),
    ]
}

/// Forgeries that present evidence from another ledger.
fn foreign_ledger_forgeries() -> Vec<Forgery> {
    vec![forgery("evidence of another ledger", Composition, &[], true, |history| {
        let mut chunks = history.honest_chunks();
        chunks[2].cluster = ClusterId::of_name("another");
        chunks
    })]
}
