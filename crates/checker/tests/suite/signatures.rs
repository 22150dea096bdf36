//! Tests that every signature of every transaction in the log is verified, however the evidence reaches the replay.

use checker::collect::{self, CHUNK_TRANSACTIONS_MAX};
use checker::signatures::precheck_batches;
use checker::{Finding, Invariant, Replay};
use ledger::batch::BatchRecord;
use ledger::bundle::BundleBuilder;
use ledger::parallel::Serial;
use ledger::transaction::ReceivedTransaction;
use ledger::{
    Body, Contract, Head, Intent, LogTime, Movements, Position, Quantity, RecordedOutcome, Rejection, Signature,
    SupplyChange, Transaction, TransactionId,
};
use proptest::prelude::*;
use proptest::sample::Index;

use crate::fixture;
use crate::history::histories_with_commands;
use crate::honest::proptest_cases;
use crate::support::{TestLedger, TestSubmission, asset, identity, key, party};

fn signed_issuance(nonce: u64, signer: &str) -> Transaction {
    let (asset, quantity) = (asset("USD"), Quantity::new(1));
    let outputs = vec![Contract::Position(Position { asset, owner: party("alice"), quantity })];
    let body = Body {
        cluster: identity().cluster,
        group: 0,
        valid_until: LogTime::from_unix_millis(100_000),
        nonce,
        seen_head: None,
        signers: vec![party("bank")],
        intent: Intent::Movements(Movements {
            outputs,
            supply: vec![SupplyChange { asset, quantity }],
            ..Movements::default()
        }),
        notes: Vec::new(),
        atomic: None,
    };
    Transaction { signatures: vec![key(signer).sign_transaction(&body)], body }
}

/// Applies `transactions` in batches without stateless validation, as if a faulty validator had certified them all, and
/// returns the batch records.
fn unvalidated_batch_records(transactions: &[Transaction], batch_size: usize) -> Vec<BatchRecord> {
    let mut ledger = TestLedger::new();
    let record = |batch: &[Transaction]| {
        let submissions: Vec<_> = batch.iter().map(|it| TestSubmission::new(vec![it.clone()])).collect();
        let effects =
            ledger.apply_with_verdicts(&Serial, LogTime::from_unix_millis(1), &submissions, &vec![true; batch.len()]);
        let mut bundle = BundleBuilder::new();
        batch.iter().for_each(|it| bundle.push(ledger::Sequence::default(), &[it.encode()]));
        BatchRecord::of_bundle(Head { epoch: 0, ..*ledger.commitments.head() }, bundle.finish(), effects).0
    };
    transactions.chunks(batch_size).map(record).collect()
}

fn forged_transaction_id(found: Option<Finding>) -> Option<TransactionId> {
    let Finding::Refuted(found) = found? else { return None };
    (found.invariant == Invariant::Admission && found.words.contains("signature")).then(|| found.transactions[0].id)
}

#[test]
fn one_forgery_among_thousands_is_found_in_its_own_batch_only() {
    let honest: Vec<Transaction> = (0..4_200).map(|nonce| signed_issuance(nonce, "bank")).collect();
    // Put the forgery in the first and then in the last verification batch.
    for index in [1, 4_199] {
        let mut transactions = honest.clone();
        transactions[index] = signed_issuance(index.try_into().unwrap(), "attacker");
        let prechecked: Vec<_> =
            precheck_batches(&unvalidated_batch_records(&transactions, 300)).into_iter().map(Result::unwrap).collect();
        for (batch, prechecked) in prechecked.iter().enumerate() {
            let expected = if batch == index / 300 { Err(transactions[index].id()) } else { Ok(300) };
            assert_eq!(prechecked.verified_signature_count().map_err(|found| found.transactions[0].id), expected);
        }
        let mut replay = fixture::genesis_replay();
        let found = prechecked.into_iter().find_map(|prechecked| {
            prechecked.into_chunks(&replay).iter().find_map(|chunk| replay.accept_collected(chunk).err())
        });
        assert_eq!(
            forged_transaction_id(found),
            Some(transactions[index].id()),
            "a replay does not treat a failed precheck as successful"
        );
    }
}

#[test]
fn replaying_a_batch_as_one_chunk_is_atomic_and_reaches_the_same_state() {
    let size = CHUNK_TRANSACTIONS_MAX + 1;
    let transactions: Vec<Transaction> = (0..).take(size).map(|nonce| signed_issuance(nonce, "bank")).collect();
    let honest = unvalidated_batch_records(&transactions, size).remove(0);
    let mut wrong = honest.clone();
    wrong.records[size - 1].outcome = RecordedOutcome::Rejected(Rejection::Expired { log_time: wrong.head.log_time });
    let accepts = |record: &BatchRecord, replay: &mut Replay| {
        let single_chunk = precheck_batches([record]).remove(0).unwrap().into_single_chunk(replay);
        single_chunk.iter().all(|chunk| replay.accept_collected(chunk).is_ok())
    };
    let mut replay = fixture::genesis_replay();
    let chunks = precheck_batches([&honest]).remove(0).unwrap().into_chunks(&replay);
    assert!(!accepts(&wrong, &mut replay) && accepts(&honest, &mut replay));
    assert_eq!((chunks.len(), replay.frontier()), (2, &chunks[1].chunk().after));
}

proptest! {
    #![proptest_config(proptest_cases(100))]

    #[test]
    fn any_changed_bit_of_any_signature_is_refuted_with_its_transaction(
        history in histories_with_commands(),
        (victim, signer, bit) in (any::<Index>(), any::<Index>(), 0_usize..512),
    ) {
        let mut testimonies = fixture::claims_of_history(&history);
        let lines = testimonies.iter_mut().flat_map(|testimony| &mut testimony.transactions);
        let mut signed: Vec<_> = lines.filter(|line| !line.transaction.transaction().signatures.is_empty()).collect();
        prop_assume!(!signed.is_empty());
        let line = signed.swap_remove(victim.index(signed.len()));
        let mut transaction = line.transaction.transaction().clone();
        let signature = signer.get_mut(&mut transaction.signatures);
        let mut bytes = *signature.as_bytes();
        bytes[bit / 8] ^= 1 << (bit % 8);
        *signature = Signature::from_bytes(bytes);
        line.transaction = ReceivedTransaction::from(transaction);
        let (id, mut replay) = (line.record.transaction, fixture::genesis_replay());
        let found = testimonies.into_iter().find_map(|testimony| {
            collect::collect_chunks(testimony, &replay).iter().find_map(|chunk| replay.accept_collected(chunk).err())
        });
        prop_assert_eq!(forged_transaction_id(found), Some(id));
    }
}

#[test]
fn prechecking_changes_neither_the_evidence_nor_the_verdict() {
    let mistakes: [fn(&mut Body); 4] = [
        |_| {},
        |body| body.group = 1,
        |body| body.cluster = ledger::ClusterId::of_name("another"),
        |body| {
            if let Intent::Movements(movements) = &mut body.intent {
                movements.supply.clear();
            }
        },
    ];
    for (number, mistake) in mistakes.into_iter().enumerate() {
        let mut transactions: Vec<Transaction> = (0..300).map(|nonce| signed_issuance(nonce, "bank")).collect();
        let last = transactions.last_mut().unwrap();
        mistake(&mut last.body);
        last.signatures = vec![key("bank").sign_transaction(&last.body)];
        let record = unvalidated_batch_records(&transactions, 300).remove(0);
        let (mut plain, mut prechecked_replay) = (fixture::genesis_replay(), fixture::genesis_replay());
        let chunks = collect::chunks(&collect::BatchClaims::from_record(&record).unwrap(), &plain);
        let prechecked = precheck_batches([&record]).remove(0).unwrap().into_chunks(&prechecked_replay);
        assert!(prechecked.iter().map(collect::Collected::chunk).eq(&chunks));
        let verdicts: Vec<_> = prechecked.iter().map(|chunk| prechecked_replay.accept_collected(chunk)).collect();
        assert_eq!(verdicts, Vec::from_iter(chunks.iter().map(|chunk| plain.accept(chunk))));
        assert_eq!(Vec::from_iter(verdicts.iter().map(Result::is_ok)), [true, number == 0]);
    }
}
