//! Tests the conversion of synthetic Bitcoin blocks: for any transaction graph, every planned transaction is valid and
//! the totals balance.

use std::collections::{BTreeMap, BTreeSet};

use bitcoin::absolute::LockTime;
use bitcoin::block::{Header, Version};
use bitcoin::hashes::Hash as _;
use bitcoin::{
    Amount, Block, BlockHash, CompactTarget, OutPoint, ScriptBuf, Sequence, Transaction, TxIn, TxMerkleNode, TxOut,
    Txid, Witness, consensus, transaction,
};
use client::{Context, SignedTransaction};
use ledger::check::{LedgerIdentity, check_submissions};
use ledger::effects::Effects;
use ledger::transaction::ReceivedTransaction;
use ledger::{ClusterId, Contract, Limits, LogTime, OutputId, Quantity};
use proptest::prelude::*;
use seriatim_lab::block::{BlockPlan, parse, plan};

fn identity() -> LedgerIdentity {
    LedgerIdentity { cluster: ClusterId::of_name("block tests"), group: 0 }
}

fn context_generator() -> impl FnMut() -> Context {
    let mut nonce = 0;
    move || {
        nonce += 1;
        Context { identity: identity(), limits: Limits::V1, valid_until: LogTime::from_unix_millis(1_000), nonce }
    }
}

fn bitcoin_transaction(inputs: Vec<OutPoint>, values: &[u64]) -> Transaction {
    let input = |previous_output| TxIn {
        previous_output,
        script_sig: ScriptBuf::new(),
        sequence: Sequence::MAX,
        witness: Witness::new(),
    };
    let output = |(index, value): (usize, &u64)| TxOut {
        value: Amount::from_sat(*value),
        script_pubkey: ScriptBuf::from_bytes(vec![u8::try_from(index % 250).unwrap(); 3]),
    };
    Transaction {
        version: transaction::Version::TWO,
        lock_time: LockTime::ZERO,
        input: inputs.into_iter().map(input).collect(),
        output: values.iter().enumerate().map(output).collect(),
    }
}

fn external_outpoint(number: u32) -> OutPoint {
    OutPoint::new(Txid::from_byte_array([7; 32]), number)
}

fn block(transactions: Vec<Transaction>) -> Block {
    let header = Header {
        version: Version::TWO,
        prev_blockhash: BlockHash::all_zeros(),
        merkle_root: TxMerkleNode::all_zeros(),
        time: 0,
        bits: CompactTarget::from_consensus(0),
        nonce: 0,
    };
    let coinbase = bitcoin_transaction(vec![OutPoint::null()], &[50, 0]);
    let block = Block { header, txdata: std::iter::once(coinbase).chain(transactions).collect() };
    parse(&consensus::serialize(&block)).unwrap()
}

/// Applies the plan to a simple UTXO set, using the ledger's stateless validation. Returns the total quantity of the
/// unspent outputs.
fn apply_plan(plan: &BlockPlan) -> i128 {
    let mut unspent: BTreeMap<OutputId, Contract> = BTreeMap::new();
    let mut apply = |transaction: &SignedTransaction| {
        let received = [ReceivedTransaction::decode(transaction.bytes()).unwrap()];
        let verdicts = check_submissions(&[&received], &identity(), &Limits::V1);
        assert!(verdicts[0][0].is_ok(), "{:?}", verdicts[0][0].as_ref().err());
        let effects = Effects::of(&received[0].id(), &received[0].transaction().body);
        for (id, _) in &effects.consumed {
            assert!(unspent.remove(id).is_some(), "an input that does not exist");
        }
        unspent.extend(effects.created);
    };
    plan.funding_transactions.iter().for_each(&mut apply);
    for (index, planned) in plan.transactions.iter().enumerate() {
        assert!(planned.parents.iter().all(|parent| *parent < index), "a parent that comes later");
        apply(&planned.transaction);
    }
    unspent.values().filter_map(Contract::value).map(|(_, quantity)| quantity.minor_units()).sum()
}

fn plan_and_check_supply(transactions: Vec<Transaction>) -> BlockPlan {
    let plan = plan(&block(transactions), 1, context_generator()).unwrap();
    assert_eq!(Quantity::new(apply_plan(&plan)), plan.supply, "the unspent total equals the issued supply");
    plan
}

#[test]
fn a_block_with_only_a_coinbase_becomes_one_issuance() {
    let plan = plan_and_check_supply(Vec::new());
    assert_eq!((plan.shape.transactions, plan.shape.ledger_transactions), (1, 1));
    assert_eq!(plan.supply, Quantity::new(50));
}

#[test]
fn converting_a_chain_of_spends_preserves_its_depth_and_total_value() {
    let first = bitcoin_transaction(vec![external_outpoint(0)], &[100, 20]);
    let second = bitcoin_transaction(vec![OutPoint::new(first.compute_txid(), 0)], &[90]);
    let third = bitcoin_transaction(vec![OutPoint::new(second.compute_txid(), 0), external_outpoint(1)], &[200]);
    let plan = plan_and_check_supply(vec![first, second, third]);
    assert_eq!((plan.shape.in_block_spends, plan.shape.depth, plan.shape.width), (2, 3, 2));
    // The plan issues 120 to fund the first transaction, 110 to fund the third, and 50 for the coinbase.
    assert_eq!(plan.supply, Quantity::new(280));
}

#[test]
fn zero_value_outputs_are_omitted_from_the_converted_block() {
    let first = bitcoin_transaction(vec![external_outpoint(0)], &[0, 5]);
    let from_nothing = bitcoin_transaction(vec![OutPoint::new(first.compute_txid(), 0)], &[0]);
    let only_data = bitcoin_transaction(vec![external_outpoint(1)], &[0, 0]);
    let plan = plan_and_check_supply(vec![first, from_nothing, only_data]);
    assert_eq!(plan.shape.outputs_without_value, 5);
    assert_eq!(plan.shape.ledger_transactions, 3);
}

#[test]
fn a_transaction_that_exceeds_the_ledger_limits_is_split() {
    let wide = bitcoin_transaction((0..1_000).map(external_outpoint).collect(), &vec![3; 2_500]);
    let child = bitcoin_transaction(vec![OutPoint::new(wide.compute_txid(), 2_400)], &[3]);
    let plan = plan_and_check_supply(vec![wide, child]);
    assert!(plan.shape.ledger_transactions > 6);
    let largest = plan.transactions.iter().map(|planned| planned.transaction.bytes().len()).max().unwrap();
    assert!(largest < Limits::V1.transaction_bytes_max, "{largest}");
}

#[test]
fn converting_a_block_with_different_run_ids_gives_distinct_transactions() {
    let block = block(vec![bitcoin_transaction(vec![external_outpoint(0)], &[5])]);
    let ids = |run| -> BTreeSet<_> {
        let plan = plan(&block, run, context_generator()).unwrap();
        plan.transactions.iter().map(|planned| planned.transaction.id()).collect()
    };
    assert!(ids(1).is_disjoint(&ids(2)));
}

#[test]
fn bytes_that_are_not_a_block_are_refused() {
    let bytes = consensus::serialize(&block(Vec::new()));
    assert!(parse(&bytes[..bytes.len() - 1]).is_err());
    assert!(parse(b"0000").is_err());
    assert!(parse(&[bytes.as_slice(), &[0]].concat()).is_err());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn the_totals_balance_for_any_transaction_graph(
        shapes in proptest::collection::vec((proptest::collection::vec(any::<u16>(), 1..5), proptest::collection::vec(0_u64..100, 1..6)), 1..30)
    ) {
        let mut unspent: Vec<(OutPoint, u64)> = Vec::new();
        let mut transactions = Vec::new();
        for (number, (picks, requested_values)) in (0_u32..).zip(&shapes) {
            let mut from_outside = false;
            let mut available = 0;
            let inputs: Vec<OutPoint> = (0_u32..).zip(picks).map(|(input_index, pick)| {
                let choice = usize::from(*pick) % (unspent.len() + 2);
                if choice < unspent.len() {
                    let (outpoint, value) = unspent.swap_remove(choice);
                    available += value;
                    outpoint
                } else {
                    from_outside = true;
                    external_outpoint(number * 100 + input_index)
                }
            }).collect();
            // A transaction must not spend more than its inputs. Inputs from earlier blocks are assumed to be large
            // enough.
            let values: Vec<u64> = requested_values.iter().map(|value| {
                let value = if from_outside { *value } else { available.min(*value) };
                available = available.saturating_sub(value);
                value
            }).collect();
            let generated = bitcoin_transaction(inputs, &values);
            let id = generated.compute_txid();
            unspent.extend((0_u32..).zip(values).map(|(index, value)| (OutPoint::new(id, index), value)));
            transactions.push(generated);
        }
        plan_and_check_supply(transactions);
    }
}
