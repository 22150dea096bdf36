//! Tests that the checker detects a reordered history from the `seen_head` that a client signed, even if the nodes set
//! every stamp to zero.

use checker::{Finding, collect};
use ledger::transaction::{SeenHead, SupplyChange};
use ledger::{Body, Contract, Intent, LogTime, Movements, Position, Quantity, Sequence, Transaction};

use crate::fixture;
use crate::support::{TestLedger, TestSubmission, asset, identity, key, party};

const NOW: LogTime = LogTime::from_unix_millis(1_000);

/// Builds an issuance with a stamp of zero. Issuances do not conflict, so only a signed head constrains their relative
/// order.
fn issuance_submission(nonce: u64, seen_head: Option<SeenHead>) -> TestSubmission {
    let (asset, quantity) = (asset("USD"), Quantity::new(1));
    let movements = Movements {
        outputs: vec![Contract::Position(Position { asset, owner: party("alice"), quantity })],
        supply: vec![SupplyChange { asset, quantity }],
        ..Movements::default()
    };
    let body = Body {
        cluster: identity().cluster,
        group: identity().group,
        valid_until: NOW.plus_millis(1_000),
        nonce,
        seen_head,
        signers: vec![asset.issuer],
        notes: Vec::new(),
        intent: Intent::Movements(movements),
        atomic: None,
    };
    let signatures = vec![key("bank").sign_transaction(&body)];
    TestSubmission { stamp: Sequence::default(), members: vec![Transaction { body, signatures }] }
}

/// Runs the checker on a simulated faulty ledger, which commits `batches` and pretends that its log contains `head`.
fn check_faulty_history(batches: &[Vec<&TestSubmission>], head: SeenHead) -> Result<(), Finding> {
    let (mut ledger, mut replay) = (TestLedger::new(), fixture::genesis_replay());
    for batch in batches {
        let submissions: Vec<TestSubmission> = batch.iter().copied().cloned().collect();
        ledger.state.log_roots.insert(head.size, head.log_root);
        let effects = ledger.apply_batch(NOW, &submissions);
        assert!(effects.records.iter().all(|it| it.outcome.is_committed() && it.stamp == Sequence::default()));
        let mut batch_claims = fixture::claims_from_effects(*ledger.commitments.head(), &effects, &submissions);
        // Clear the `responded` field of every transaction, because evidence from a production ledger does not include
        // it.
        batch_claims.transactions.iter_mut().for_each(|line| line.response_stamp = None);
        for chunk in collect::chunks(&batch_claims, &replay) {
            replay.accept(&chunk)?;
        }
    }
    Ok(())
}

#[test]
fn a_reordering_that_contradicts_a_signed_head_is_refuted_even_if_all_stamps_are_zero() {
    let (first, unrelated, mut honest) =
        (issuance_submission(1, None), issuance_submission(2, None), TestLedger::new());
    honest.apply_batch(NOW, std::slice::from_ref(&first));
    let head = SeenHead { size: honest.next_sequence(), log_root: honest.commitments.head().log_root };
    for signed in [None, Some(head)] {
        let second = issuance_submission(3, signed);
        check_faulty_history(&[vec![&first], vec![&second]], head).unwrap();
        let reorderings = [
            vec![vec![&second], vec![&first]],
            vec![vec![&second, &first]],
            vec![vec![&unrelated], vec![&second], vec![&first]],
        ];
        for batches in reorderings {
            match (signed, check_faulty_history(&batches, head)) {
                (None, Ok(())) => {}
                (Some(_), Err(Finding::Refuted(found))) => {
                    assert!(found.to_string().contains("HeadUnknown"), "{found}")
                }
                unexpected => panic!("{unexpected:?}"),
            }
        }
    }
}
