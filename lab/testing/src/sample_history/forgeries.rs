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
/// transactions that the finding must name, and whether the solver must also detect the violation.
pub struct Forgery {
    pub name: &'static str,
    pub tell: fn(&SampleHistory) -> Vec<Chunk>,
    pub invariant: Invariant,
    pub names: &'static [&'static str],
    pub seen_by_solver: bool,
}

/// Returns every forgery that the checker and the prover must detect.
pub fn forgeries() -> Vec<Forgery> {
    [
        about_races(),
        about_observations(),
        about_rules(),
        about_signatures(),
        about_order(),
        about_chunks(),
        about_states(),
        about_groups(),
        about_the_ledger(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn lie(
    name: &'static str,
    invariant: Invariant,
    names: &'static [&'static str],
    seen_by_solver: bool,
    tell: fn(&SampleHistory) -> Vec<Chunk>,
) -> Forgery {
    Forgery { name, tell, invariant, names, seen_by_solver }
}

/// Forgeries of the outcomes of conflicting or dependent transactions.
fn about_races() -> Vec<Forgery> {
    vec![
        lie("two outcomes swapped", Outcome, &["winner", "loser"], true, |scene| {
            scene.lie("winner", |claims, line| {
                let won = claims.lines[line].record.outcome.clone();
                claims.lines[line].record.outcome = claims.lines[line + 1].record.outcome.clone();
                claims.lines[line + 1].record.outcome = won;
            })
        }),
        lie("both spenders of one output committed", Outcome, &["loser", "winner"], true, |scene| {
            scene.committed("loser")
        }),
        lie("the wrong spender won", Outcome, &["winner", "loser"], true, |scene| {
            let (output, winner) = (scene.output("usd", 0), scene.id("loser"));
            scene.lie("winner", |claims, line| {
                let reason = Rejection::InputSpent { input: 0, output, winner };
                claims.lines[line].record.outcome = RecordedOutcome::Rejected(reason);
                claims.lines[line + 1].record.outcome = RecordedOutcome::Committed { chosen: Vec::new() };
            })
        }),
        lie("spending an output that was never created", Outcome, &["last*"], true, |scene| {
            let mut never = scene.names["euros"].clone();
            never.body.nonce = 99;
            scene.replaced_by(
                "last",
                TransactionDraft::signed_by(&["bob"]).spend(&never, 0).pay("bob", 50, "EUR").sign(34),
            )
        }),
        lie("spending before the creation", Outcome, &["chained", "winner"], true, |scene| {
            scene.lie("winner", |claims, line| claims.lines.swap(line, line + 2))
        }),
        lie("spending from a rejected creator", Outcome, &["orphan", "loser"], true, |scene| {
            scene.committed("orphan")
        }),
        lie("a committed transaction reported rejected", Outcome, &["chained"], true, |scene| {
            let (output, winner) = (scene.output("winner", 0), scene.id("orphan"));
            scene.rejected("chained", Rejection::InputSpent { input: 0, output, winner })
        }),
        lie("a rejection that names the wrong input", Outcome, &["loser"], true, |scene| {
            let (output, winner) = (scene.output("usd", 0), scene.id("winner"));
            scene.rejected("loser", Rejection::InputSpent { input: 1, output, winner })
        }),
        lie("a rejection that names the wrong winner", Outcome, &["loser", "winner"], true, |scene| {
            let (output, winner) = (scene.output("usd", 0), scene.id("chained"));
            scene.rejected("loser", Rejection::InputSpent { input: 0, output, winner })
        }),
        lie("spent said to be unknown", Outcome, &["loser", "winner"], true, |scene| {
            scene.rejected("loser", Rejection::InputUnknown { input: 0, output: scene.output("usd", 0) })
        }),
    ]
}

/// Forgeries of a transaction's timing, or of the output states that it read.
fn about_observations() -> Vec<Forgery> {
    vec![
        lie("order against real time", RealTime, &["chained", "loser"], true, |scene| {
            scene.chunk_with("chained", |chunk, entry| {
                // Claim that this transaction responded before its predecessor in the log was invoked.
                let place = chunk.entries[entry - 1].sequence;
                chunk.entries[entry - 1].invoked = place;
                chunk.entries[entry].responded = Some(Sequence::new(place.get() - 1));
                forger::recompute_commitments(chunk);
            })
        }),
        lie("an observation of something else", Observation, &["chained"], true, |scene| {
            scene.chunk_with("chained", |chunk, entry| chunk.entries[entry].observations[0] = Some(Fate::Absent))
        }),
        lie("a forged read: another creator's place", Observation, &["chained"], true, |scene| {
            scene.chunk_with("chained", |chunk, entry| {
                chunk.entries[entry].observations[0] = Some(Fate::Live { created_at: Sequence::new(0) });
            })
        }),
    ]
}

/// Forgeries that report a transaction as committed although it breaks a ledger rule.
fn about_rules() -> Vec<Forgery> {
    vec![
        lie("value created", Conservation, &["last*"], true, |scene| {
            scene.last(|draft| draft.pay("bob", 51, "EUR"))
        }),
        lie("value destroyed", Conservation, &["last*"], true, |scene| {
            scene.last(|draft| draft.pay("bob", 49, "EUR"))
        }),
        lie("another asset's value used", Conservation, &["last*"], true, |scene| {
            scene.last(|draft| draft.pay("bob", 50, "USD"))
        }),
        lie("minting by overflow", Conservation, &["last*"], true, |scene| {
            scene.last(|draft| draft.pay("bob", i128::MAX, "EUR").pay("bob", i128::MAX, "EUR").pay("bob", 52, "EUR"))
        }),
        lie("a negative constrained position", Constraint, &["last*"], true, |scene| {
            scene.last(|draft| draft.pay("bob", 60, "EUR").pay("bob", -10, "EUR"))
        }),
        lie("a bookkeeping pair without its grant", Constraint, &["late booking*"], true, |scene| {
            let draft = TransactionDraft::signed_by(&["carol"]).pay("carol", 5, "USD").pay("carol", -5, "USD");
            scene.replaced_by("late booking", draft.sign(20))
        }),
        lie("a bookkeeping pair after the revocation", Outcome, &["late booking", "revocation"], true, |scene| {
            scene.committed("late booking")
        }),
        lie("an allocation returned twice", Outcome, &["again", "returned"], true, |scene| {
            scene.committed("again")
        }),
        lie("an allocation settled after its expiry", Outcome, &["late settlement"], true, |scene| {
            scene.lie("late settlement", |claims, line| {
                claims.lines[line].record.outcome = RecordedOutcome::Committed { chosen: Vec::new() };
            })
        }),
        lie("an allocation settled under other terms", Admission, &["settlement*"], true, |scene| {
            let other = terms(77);
            let draft = TransactionDraft::signed_by(&["bob"]).unlock(&scene.names["proposal"], 0, Unlock::Settle);
            let draft = draft.spend(&scene.names["eur"], 0).pay("bob", 40, "USD").pay("alice", 50, "EUR");
            scene.replaced_by("settlement", draft.reveal(TermsAction::Settle, &other).sign(17))
        }),
        lie("a silent party paid less than its due", Admission, &["settlement*"], true, |scene| {
            let draft = TransactionDraft::signed_by(&["bob"]).unlock(&scene.names["proposal"], 0, Unlock::Settle);
            let draft =
                draft.spend(&scene.names["eur"], 0).pay("bob", 40, "USD").pay("alice", 49, "EUR").pay("bob", 1, "EUR");
            scene.replaced_by("settlement", draft.reveal(TermsAction::Settle, &terms(1)).sign(17))
        }),
        lie("a right that nobody signed for", Admission, &["last*"], true, |scene| {
            let draft = TransactionDraft::signed_by(&["carol"]).spend(&scene.names["euros"], 0);
            scene.replaced_by("last", draft.pay("carol", 50, "EUR").sign(34))
        }),
    ]
}

/// Forgeries in which a logged transaction has an invalid signature. Heads and outcomes are unchanged.
fn about_signatures() -> Vec<Forgery> {
    vec![
        lie("a payment signed by another key than the owner's", Admission, &["winner"], false, |scene| {
            resigned(scene, "winner", |transaction| key("carol").sign_transaction(&transaction.body))
        }),
        lie("a signature with one bit changed", Admission, &["last"], false, |scene| {
            resigned(scene, "last", |transaction| {
                let mut bytes = *transaction.signatures[0].as_bytes();
                bytes[40] ^= 1;
                Signature::from_bytes(bytes)
            })
        }),
        lie("the owner's signature of another transaction", Admission, &["proposal"], false, |scene| {
            resigned(scene, "proposal", |_| scene.names["winner"].signatures[0])
        }),
        lie("a forged signature on a rejected transaction", Admission, &["loser"], false, |scene| {
            resigned(scene, "loser", |_| Signature::from_bytes([0; 64]))
        }),
        lie("a member of a group that was signed outside of it", Admission, &["whole two"], false, |scene| {
            resigned(scene, "whole two", |transaction| {
                key("bob").sign_transaction(&ledger::Body { atomic: None, ..transaction.body.clone() })
            })
        }),
        lie("a forged signature in a group that failed", Admission, &["failed one"], false, |scene| {
            resigned(scene, "failed one", |transaction| key("bob").sign_transaction(&transaction.body))
        }),
    ]
}

/// Returns the genuine history with the first signature of the transaction `name` replaced.
fn resigned(scene: &SampleHistory, name: &str, signature: impl FnOnce(&Transaction) -> Signature) -> Vec<Chunk> {
    scene.chunk_with(name, |chunk, entry| {
        let mut transaction = scene.names[name].clone();
        transaction.signatures[0] = signature(&transaction);
        chunk.entries[entry].received = ReceivedTransaction::from(transaction);
    })
}

/// Forgeries that omit, repeat or reorder transactions, or add transactions that do not belong in the log.
fn about_order() -> Vec<Forgery> {
    vec![
        lie("a missing transaction", Commitment, &[], false, |scene| {
            scene.lie_under_the_real_head("last", |claims, line| drop(claims.lines.remove(line)))
        }),
        lie("a missing transaction, leaving a gap", Order, &["chained"], false, |scene| {
            scene.chunk_with("chained", |chunk, entry| drop(chunk.entries.remove(entry - 1)))
        }),
        lie("a repeated transaction", Order, &["last"], true, |scene| {
            scene.lie("last", |claims, line| {
                let repeated: TransactionClaims = claims.lines[line].clone();
                claims.lines.push(repeated);
            })
        }),
        lie("a grant given twice by one transaction", Order, &["grant"], true, |scene| {
            let (_, place) = scene.place("grant");
            let mut chunks = scene.lie("grant", |claims, line| {
                let repeated: TransactionClaims = claims.lines[line].clone();
                claims.lines.push(repeated);
            });
            // Mark the output as unspent since the first occurrence, so that only the repetition reveals the forgery.
            let (first, output) = (Sequence::new(u64::try_from(place).unwrap()), scene.output("grant", 0));
            let last = chunks.last_mut().unwrap();
            let touched = last.touched.iter_mut().find(|touched| touched.id == output).unwrap();
            touched.after = Fate::Live { created_at: first };
            forger::recompute_commitments(last);
            chunks
        }),
        lie("a transaction that is valid for longer than may be", Admission, &["last*"], true, |scene| {
            let mut body =
                TransactionDraft::signed_by(&["bob"]).spend(&scene.names["euros"], 0).pay("bob", 50, "EUR").body(34);
            body.valid_until = LogTime::from_unix_millis(3 * Limits::V1.validity_ms_max);
            scene.replaced_by("last", sign(body, &["bob"]))
        }),
        lie("a transaction of another ledger", Admission, &["last*"], true, |scene| {
            let mut body =
                TransactionDraft::signed_by(&["bob"]).spend(&scene.names["euros"], 0).pay("bob", 50, "EUR").body(34);
            body.cluster = ClusterId::of_name("another");
            scene.replaced_by("last", sign(body, &["bob"]))
        }),
        lie("a transaction that the log does not have", Commitment, &[], false, |scene| {
            let foreign =
                TransactionDraft::signed_by(&["bob"]).spend(&scene.names["euros"], 0).pay("carol", 50, "EUR").sign(35);
            let received = ReceivedTransaction::from(foreign);
            scene.lie_under_the_real_head("last", |claims, line| {
                claims.lines[line].record.transaction = received.id();
                claims.lines[line].received = received;
            })
        }),
        lie("transactions reordered inside a chunk", Commitment, &[], false, |scene| {
            scene.lie_under_the_real_head("last", |claims, line| claims.lines.swap(line, line - 1))
        }),
    ]
}

/// Forgeries in which chunks are inconsistent with each other or with the heads.
fn about_chunks() -> Vec<Forgery> {
    vec![
        lie("chunks reordered", Composition, &[], false, |scene| {
            let mut chunks = scene.honest();
            chunks.swap(2, 3);
            chunks
        }),
        lie("a chunk dropped", Composition, &[], false, |scene| {
            let mut chunks = scene.honest();
            chunks.remove(2);
            chunks
        }),
        lie("a chunk repeated", Composition, &[], false, |scene| {
            let mut chunks = scene.honest();
            let repeated = chunks[2].clone();
            chunks.insert(2, repeated);
            chunks
        }),
        lie("a stale frontier", Composition, &[], false, |scene| {
            let mut chunks = scene.honest();
            chunks[3].before = chunks[2].before;
            chunks
        }),
        lie("a foreign frontier after", Commitment, &[], false, |scene| {
            let mut chunks = scene.honest();
            chunks[2].after.unspent = chunks[1].after.unspent;
            chunks
        }),
        lie("a head of other outcomes", Commitment, &[], false, |scene| {
            let mut chunks = scene.honest();
            let head = chunks[1].head.unwrap();
            let last = chunks.last_mut().unwrap();
            last.head = Some(ledger::Head { log_root: head.log_root, ..last.head.unwrap() });
            chunks
        }),
        lie("an epoch that nobody began", Commitment, &[], false, |scene| {
            let mut chunks = scene.honest();
            let last = chunks.last_mut().unwrap();
            last.head = Some(ledger::Head { epoch: 1, ..last.head.unwrap() });
            last.after.epoch = 1;
            chunks
        }),
        lie("a part of a batch at another log time", Composition, &[], false, |scene| {
            let mut chunks = scene.honest();
            let inside = chunks.iter().position(|chunk| chunk.before.standing == Standing::InsideBatch).unwrap();
            chunks[inside].log_time = LogTime::from_unix_millis(chunks[inside].log_time.unix_millis() + 1);
            chunks
        }),
    ]
}

/// Forgeries of the states of outputs before or after a chunk.
fn about_states() -> Vec<Forgery> {
    vec![
        lie("an output told live before its creation", PreState, &["winner", "chained"], true, |scene| {
            let mut chunks = scene.committed("loser");
            let at = chunks.iter().position(|chunk| chunk.entries.iter().any(|entry| entry.id() == scene.id("winner")));
            chunks.truncate(at.unwrap());
            let mut forged = scene.chunk_with("chained", |_, _| {}).pop().unwrap();
            let output = scene.output("winner", 0);
            let touched = forged.touched.iter_mut().find(|touched| touched.id == output).unwrap();
            touched.before = Fate::Live { created_at: Sequence::new(0) };
            forger::recompute_commitments(&mut forged);
            chunks.push(forged);
            chunks
        }),
        lie("a forged read across batches", PreState, &["returned"], false, |scene| {
            scene.chunk_with("last", |chunk, _| {
                let output = chunk.touched.iter_mut().find(|touched| touched.before.is_live()).unwrap();
                output.before = Fate::Live { created_at: Sequence::new(1) };
                let consumer = chunk.entries.iter_mut().flat_map(|entry| &mut entry.observations);
                consumer.for_each(|observation| *observation = None);
            })
        }),
        lie("a wrong state after", PostState, &["last"], true, |scene| {
            scene.chunk_with("last", |chunk, entry| {
                let id = chunk.entries[entry].id();
                let own = chunk.touched.iter_mut().find(|touched| touched.origin.transaction == id).unwrap();
                own.after = Fate::Absent;
                forger::recompute_commitments(chunk);
            })
        }),
        lie("an output that nobody names changed", PostState, &[], true, |scene| {
            scene.chunk_with("last", |chunk, _| {
                let (origin, contract) = output(&scene.names["settlement"], 0);
                let before = Fate::Live { created_at: Sequence::new(13) };
                let touched =
                    checker::Touched { id: origin.output_id(&contract), origin, contract, before, after: Fate::Absent };
                chunk.touched.push(touched);
                forger::recompute_commitments(chunk);
            })
        }),
        lie("a created output left out", Completeness, &["last"], true, |scene| {
            scene.chunk_with("last", |chunk, entry| {
                let id = chunk.entries[entry].id();
                chunk.touched.retain(|touched| touched.origin.transaction != id);
                forger::recompute_commitments(chunk);
            })
        }),
    ]
}

/// Forgeries in which an atomic group is split, or is rejected for a false reason.
fn about_groups() -> Vec<Forgery> {
    vec![
        lie("half a group", Group, &["whole two"], true, |scene| {
            scene.lie("whole one", |claims, line| drop(claims.lines.remove(line)))
        }),
        lie("half of a group committed", Outcome, &["failed one"], true, |scene| scene.committed("failed one")),
        lie("a group blamed on the wrong member", Group, &["failed one"], true, |scene| {
            let (output, winner) = (scene.output("chained", 0), scene.id("whole one"));
            scene.lie("failed one", |claims, line| {
                let reason = Rejection::InputSpent { input: 0, output, winner };
                let others = Rejection::GroupMemberRejected { member: 0, code: 206 };
                claims.lines[line].record.outcome = RecordedOutcome::Rejected(reason);
                claims.lines[line + 1].record.outcome = RecordedOutcome::Rejected(others);
            })
        }),
        lie("a group member's reason with another number", Outcome, &["failed one"], true, |scene| {
            scene.rejected("failed one", Rejection::GroupMemberRejected { member: 1, code: 205 })
        }),
        lie("a group said to be barred that was not", Group, &["failed one"], true, |scene| {
            scene.lie("failed one", |claims, line| {
                let barred = RecordedOutcome::Rejected(Rejection::GroupMemberSequenced { member: 0 });
                claims.lines[line].record.outcome = barred.clone();
                claims.lines[line + 1].record.outcome = barred;
            })
        }),
    ]
}

/// Forgeries that present evidence from another ledger.
fn about_the_ledger() -> Vec<Forgery> {
    vec![lie("evidence of another ledger", Composition, &[], true, |scene| {
        let mut chunks = scene.honest();
        chunks[2].cluster = ClusterId::of_name("another");
        chunks
    })]
}
