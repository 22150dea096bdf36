//! Tests that queries return the same results whether the rows are in memory or on disk.

use ledger::books::{AssetBalance, AssetBalances, add_to_balance, derive_change_events};
use ledger::transaction::{Reference, SupplyChange};
use ledger::view::LiveOutput;
use ledger::{
    Command, Contract, Grant, Intent, LogTime, Movements, Quantity, RecordedOutcome, Rejection, Sequence, SignedHead,
    Transaction,
};
use proptest::prelude::*;
use state::{BalanceScan, LedgerState};

use crate::support::{TestReplica, all_holdings, asset, identity, issue, key, pay, position, transaction, with_expiry};

#[derive(Debug, Clone)]
enum LedgerStep {
    Issue(u8, u16),
    Pay { from: u8, holding_index: usize, to: u8 },
    PayTwice { from: u8, holding_index: usize, to: u8 },
    Command { from: u8, to: u8, quantity: u16 },
    Flush,
    Crash,
}

fn ledger_step() -> impl Strategy<Value = LedgerStep> {
    let party = || 1_u8..5;
    prop_oneof![
        3 => (party(), 1_u16..1000).prop_map(|(owner, quantity)| LedgerStep::Issue(owner, quantity)),
        5 => (party(), any::<usize>(), party()).prop_map(|(from, holding_index, to)| LedgerStep::Pay { from, holding_index, to }),
        2 => (party(), any::<usize>(), party()).prop_map(|(from, holding_index, to)| LedgerStep::PayTwice { from, holding_index, to }),
        2 => (party(), party(), 1_u16..500).prop_map(|(from, to, quantity)| LedgerStep::Command { from, to, quantity }),
        2 => Just(LedgerStep::Flush),
        1 => Just(LedgerStep::Crash),
    ]
}

fn transactions_for_step(step: &LedgerStep, state: &LedgerState, nonce: u64) -> Vec<Transaction> {
    let held = |owner: u8, holding_index: usize| {
        let holdings = all_holdings(state, owner, 100);
        (!holdings.is_empty()).then(|| holdings[holding_index % holdings.len()])
    };
    match step {
        LedgerStep::Issue(owner, quantity) => vec![issue(nonce, *owner, i128::from(*quantity))],
        LedgerStep::Pay { from, holding_index, to } => {
            held(*from, *holding_index).map(|output| pay(nonce, *from, &output, *to)).into_iter().collect()
        }
        LedgerStep::PayTwice { from, holding_index, to } => match held(*from, *holding_index) {
            Some(output) => vec![pay(nonce, *from, &output, *to), pay(nonce + 1, *from, &output, *to)],
            None => Vec::new(),
        },
        LedgerStep::Command { from, to, quantity } if from != to => {
            let (from, to) = (key(*from), key(*to).party());
            let quantity = Quantity::new(i128::from(*quantity));
            let command = Command::Transfer { asset: asset(), from: from.party(), to, quantity };
            vec![transaction(nonce, Intent::Command(command), &[from])]
        }
        LedgerStep::Command { .. } | LedgerStep::Flush | LedgerStep::Crash => Vec::new(),
    }
}

fn sum_of_changes(state: &LedgerState, party: ledger::Party) -> AssetBalances {
    let mut sums = AssetBalances::new();
    for number in 1..=state.head().batch {
        let (batch, update) =
            (state.batch(number).unwrap().unwrap(), state.batch_output_changes(number).unwrap().unwrap());
        let events =
            derive_change_events(&batch.records, &update.created, update.consumed.iter().copied(), &update.events);
        for change in events.iter().flat_map(|event| &event.changes).filter(|change| change.party == party) {
            add_to_balance(&mut sums, change.asset, change.balance_change_at(LogTime::ZERO));
        }
    }
    sums
}

proptest! {
    #![proptest_config(crate::support::proptest_cases(24))]

    #[test]
    fn a_balance_read_across_batches_equals_the_outputs_and_the_sum_of_changes(steps in proptest::collection::vec(ledger_step(), 1..60)) {
        let (mut replica, party) = (TestReplica::new(), key(1).party());
        replica.submit(&Vec::from_iter((1..6).map(|nonce| issue(nonce, 1, 100))));
        let mut scan = BalanceScan::new(&party, None, LogTime::ZERO);
        for (number, step) in (1..).zip(&steps) {
            let transactions = transactions_for_step(step, replica.state(), 10 * number);
            if !transactions.is_empty() {
                replica.submit(&transactions);
            }
            if scan.scan_next_page(replica.state(), 1).unwrap().is_some() {
                let mut held = AssetBalances::new();
                for output in all_holdings(replica.state(), 1, 100) {
                    add_to_balance(&mut held, asset(), AssetBalance::from_contract(&output.contract, LogTime::ZERO));
                }
                prop_assert_eq!(scan.balances(), &held);
                prop_assert_eq!(sum_of_changes(replica.state(), party), held);
                scan = BalanceScan::new(&party, Some(&asset()), LogTime::ZERO);
            }
        }
    }

    /// One replica never flushes; the other flushes, crashes and recovers at random. Both must give the same results.
    #[test]
    fn flushing_and_crashing_change_nothing(steps in proptest::collection::vec(ledger_step(), 1..60)) {
        let (mut unflushed, mut flushing) = (TestReplica::new(), TestReplica::new());
        for (number, step) in steps.iter().enumerate() {
            match step {
                LedgerStep::Flush => flushing.state().flush().unwrap(),
                LedgerStep::Crash => flushing.crash_and_recover(),
                LedgerStep::Issue(..) | LedgerStep::Pay { .. } | LedgerStep::PayTwice { .. } | LedgerStep::Command { .. } => {}
            }
            let nonce = 10 * u64::try_from(number).unwrap();
            let transactions = transactions_for_step(step, unflushed.state(), nonce);
            if !transactions.is_empty() {
                prop_assert_eq!(unflushed.submit(&transactions), flushing.submit(&transactions));
            }
            prop_assert_eq!(unflushed.state().head(), flushing.state().head());
        }
        for owner in 1..5 {
            prop_assert_eq!(all_holdings(unflushed.state(), owner, 100), all_holdings(flushing.state(), owner, 3));
        }
        prop_assert_eq!(unflushed.state().unspent_count(), flushing.state().unspent_count());
        let held: usize = (1..5).map(|owner| all_holdings(flushing.state(), owner, 7).len()).sum();
        prop_assert_eq!(u64::try_from(held).unwrap(), flushing.state().unspent_count());
        for batch in 1..=unflushed.state().head().batch {
            prop_assert_eq!(unflushed.state().batch_output_changes(batch).unwrap(), flushing.state().batch_output_changes(batch).unwrap());
        }
    }
}

#[test]
fn a_double_spend_rejection_names_the_spender_stored_on_disk() {
    let mut replica = TestReplica::new();
    replica.submit(&[issue(1, 1, 100)]);
    let output = all_holdings(replica.state(), 1, 10)[0];
    let winner = pay(2, 1, &output, 2);
    replica.submit(std::slice::from_ref(&winner));
    replica.state().flush().unwrap();
    replica.crash_and_recover();
    let outcomes = replica.submit(&[pay(3, 1, &output, 3)]);
    let expected = Rejection::InputSpent { input: 0, output: output.id, winner: winner.id() };
    assert_eq!(outcomes, [RecordedOutcome::Rejected(expected)]);
}

#[test]
fn the_spender_of_each_output_of_a_large_transaction_is_recorded_separately() {
    let mut replica = TestReplica::new();
    let movements = Movements {
        outputs: vec![position(key(1).party(), 2); 600],
        supply: vec![SupplyChange { asset: asset(), quantity: Quantity::new(1_200) }],
        ..Movements::default()
    };
    replica.submit(&[transaction(1, Intent::Movements(movements), &[key(0)])]);
    let mut outputs = all_holdings(replica.state(), 1, 100);
    outputs.sort_by_key(|output| output.origin.index);
    let spent = || (2_u64..).zip([0, 255, 256, 300, 599]).map(|(nonce, index)| (nonce, outputs[index]));
    let payments: Vec<Transaction> = spent().map(|(nonce, output)| pay(nonce, 1, &output, 2)).collect();
    replica.submit(&payments);
    for flushed in [false, true] {
        if flushed {
            replica.state().flush().unwrap();
            replica.crash_and_recover();
        }
        for ((nonce, output), winner) in spent().zip(&payments) {
            let nonce = if flushed { nonce + 200 } else { nonce + 100 };
            let expected = Rejection::InputSpent { input: 0, output: output.id, winner: winner.id() };
            assert_eq!(replica.submit(&[pay(nonce, 1, &output, 3)]), [RecordedOutcome::Rejected(expected)]);
        }
    }
    let left = pay(500, 1, &outputs[1], 2);
    assert!(replica.submit(&[left])[0].is_committed(), "its neighbours' spenders are not its own");
}

/// Checks that commands skip negative positions when they select inputs, because a party with a grant can accumulate
/// any number of negative positions.
#[test]
fn commands_choose_only_positive_positions_in_memory_and_on_disk() {
    let mut replica = TestReplica::new();
    let (debtor, creditor) = (key(1).party(), key(2).party());
    let contract = Contract::Grant(Grant { asset: asset(), owner: debtor });
    let grant = Movements { outputs: vec![contract], ..Movements::default() };
    replica.submit(&[transaction(1, Intent::Movements(grant), &[key(0)])]);
    let reference = Reference { origin: all_holdings(replica.state(), 1, 10)[0].origin, contract };
    let command = |nonce, quantity| {
        let command =
            Command::Transfer { asset: asset(), from: debtor, to: creditor, quantity: Quantity::new(quantity) };
        transaction(nonce, Intent::Command(command), &[key(1)])
    };
    for round in 0_u64..4 {
        let debts = (0..100).flat_map(|_| [position(debtor, -1), position(creditor, 1)]);
        let owe = Movements { references: vec![reference], outputs: debts.collect(), ..Movements::default() };
        let owe = transaction(10 + round, Intent::Movements(owe), &[key(1)]);
        assert!(replica.submit(&[owe])[0].is_committed());
        let outcomes = replica.submit(&[issue(20 + round, 1, 5), issue(30 + round, 1, 5), command(40 + round, 10)]);
        let chosen = matches!(&outcomes[2], RecordedOutcome::Committed { chosen } if chosen.len() == 2);
        assert!(chosen, "{outcomes:?}");
        let available = Rejection::InsufficientFunds { party: debtor, asset: asset(), available: Quantity::ZERO };
        assert_eq!(replica.submit(&[command(50 + round, 1)]), [RecordedOutcome::Rejected(available)]);
        match round {
            1 => replica.state().flush().unwrap(),
            2 => replica.crash_and_recover(),
            _ => {}
        }
    }
    assert_eq!(all_holdings(replica.state(), 1, 7).len(), 1 + 400);
}

#[test]
fn a_forged_output_with_a_spent_origin_is_rejected_as_unknown() {
    let mut replica = TestReplica::new();
    replica.submit(&[issue(1, 1, 100)]);
    let output = all_holdings(replica.state(), 1, 10)[0];
    replica.submit(&[pay(2, 1, &output, 2)]);
    let forged_contract = position(key(1).party(), 1_000_000);
    let forged = LiveOutput { contract: forged_contract, id: output.origin.output_id(&forged_contract), ..output };
    let outcomes = replica.submit(&[pay(3, 1, &forged, 3)]);
    assert_eq!(outcomes, [RecordedOutcome::Rejected(Rejection::InputUnknown { input: 0, output: forged.id })]);
}

#[test]
fn receipts_of_old_and_new_transactions_verify_against_any_later_head() {
    let mut replica = TestReplica::new();
    let mut ids = Vec::new();
    for nonce in 0..600 {
        let transaction = issue(nonce, 1, 5);
        ids.push(transaction.id());
        replica.submit(&[transaction]);
        if nonce % 170 == 0 {
            replica.state().flush().unwrap();
        }
    }
    replica.crash_and_recover();
    let node = key(7);
    let head = replica.state().head();
    let head = SignedHead { head, signatures: vec![head.sign(&node)] };
    for id in ids.iter().step_by(37) {
        let receipt = replica.state().receipt(id, &head).unwrap().unwrap();
        receipt.verify(&identity().cluster, &[node.party()], 1).unwrap();
    }
    let proof = replica.state().consistency_proof(Sequence::new(123), head.head.size).unwrap();
    assert_eq!(proof.new_root, head.head.log_root);
}

#[test]
fn a_duplicate_is_detected_in_memory_and_on_disk_whatever_its_expiry() {
    let (mut replica, mut sequenced) = (TestReplica::new(), Vec::new());
    for (nonce, minute) in (0..).zip([10, 20, 20, 15, 30, 5, 40, 50]) {
        sequenced.push(with_expiry(LogTime::from_unix_millis(minute * 60_000), &issue(nonce, 1, 100), 0));
        // Submit the latest transaction at each stage of storage: new, unflushed, flushed but still in memory, and only
        // on disk.
        for step in 0..5 {
            match step {
                2 | 3 => replica.state().flush().unwrap(),
                4 => replica.crash_and_recover(),
                _ => {}
            }
            replica.submit(&sequenced);
            assert_eq!(replica.state().head().size.get(), nonce + 1, "step {step}");
        }
    }
}
