//! Tests the solver against brute force, and on gridlocks whose optimum is known.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::cell::Cell;

use gridlock::{Gridlock, GridlockResolution, SearchBudget, TradeLeg, WeightedTrade};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng};

const ACCOUNT_COUNT: usize = 5;

fn payment(from: usize, to: usize, amount: u128) -> WeightedTrade {
    WeightedTrade {
        legs: vec![TradeLeg { payer_account: from, receiver_account: to, amount }],
        weight: u64::try_from(amount).unwrap_or(u64::MAX),
    }
}

fn resolve(gridlock: &Gridlock, trades_max: usize) -> GridlockResolution {
    gridlock.resolve(SearchBudget::for_trades(gridlock.trades.len(), trades_max), &|| false)
}

/// Returns the total weight of the trades whose indices are in `set`, or `None` if settling them overdraws an account.
/// This check shares no code with the solver.
fn feasible_weight(gridlock: &Gridlock, set: &[usize]) -> Option<u128> {
    let legs = || set.iter().flat_map(|index| &gridlock.trades[*index].legs);
    let is_covered = |(account, balance): (usize, &u128)| {
        let received: u128 = legs().filter(|leg| leg.receiver_account == account).map(|leg| leg.amount).sum();
        balance + received >= legs().filter(|leg| leg.payer_account == account).map(|leg| leg.amount).sum()
    };
    let weight = set.iter().map(|index| u128::from(gridlock.trades[*index].weight)).sum();
    gridlock.account_balances.iter().enumerate().all(is_covered).then_some(weight)
}

fn gross_settlement_weight(gridlock: &Gridlock, trades_max: usize) -> u128 {
    let (mut settled, count) = (Vec::new(), gridlock.trades.len());
    for index in (0..count).cycle().take(count * count) {
        let more = [settled.as_slice(), &[index]].concat();
        if !settled.contains(&index) && more.len() <= trades_max && feasible_weight(gridlock, &more).is_some() {
            settled = more;
        }
    }
    feasible_weight(gridlock, &settled).unwrap()
}

fn best_weight(gridlock: &Gridlock, trades_max: usize) -> u128 {
    let count = gridlock.trades.len();
    let sets = (0..1_u32 << count).map(|bits| (0..count).filter(|index| bits >> index & 1 == 1).collect::<Vec<_>>());
    sets.filter(|set| set.len() <= trades_max).filter_map(|set| feasible_weight(gridlock, &set)).max().unwrap()
}

fn arbitrary_gridlocks(amounts: impl Strategy<Value = u128> + Clone) -> impl Strategy<Value = Gridlock> {
    let leg = (0..ACCOUNT_COUNT, 0..ACCOUNT_COUNT, amounts.clone()).prop_map(|(from, to, amount)| TradeLeg {
        payer_account: from,
        receiver_account: to,
        amount,
    });
    let trade = (vec(leg, 1..=2), 0..1_000_u64).prop_map(|(legs, weight)| WeightedTrade { legs, weight });
    (vec(prop_oneof![Just(0), amounts], ACCOUNT_COUNT), vec(trade, 0..=10))
        .prop_map(|(balances, trades)| Gridlock { account_balances: balances, trades })
}

/// Generates small amounts, and large amounts that floating point cannot distinguish.
fn extreme_amounts() -> impl Strategy<Value = u128> + Clone {
    (0..3_u128, 0..4_u128).prop_map(|(large, small)| (large << 120) + small)
}

proptest! {
    #[test]
    fn a_small_gridlock_is_solved_optimally(gridlock in arbitrary_gridlocks(1..30_u128), trades_max in 0..16_usize) {
        let resolution = resolve(&gridlock, trades_max);
        prop_assert_eq!(feasible_weight(&gridlock, &resolution.selected_trade_indices), Some(resolution.weight));
        prop_assert_eq!(resolution.weight, best_weight(&gridlock, trades_max));
    }

    #[test]
    fn amounts_beyond_floating_point_overdraw_nothing(gridlock in arbitrary_gridlocks(extreme_amounts())) {
        let resolution = resolve(&gridlock, usize::MAX);
        prop_assert_eq!(feasible_weight(&gridlock, &resolution.selected_trade_indices), Some(resolution.weight));
        prop_assert_eq!(resolution.weight, best_weight(&gridlock, usize::MAX));
    }

    #[test]
    fn the_result_is_never_worse_than_gross_settlement_for_any_budget(gridlock in arbitrary_gridlocks(1..30_u128), work in 0..30_000_u64, trades_max in 0..16_usize) {
        let resolution = gridlock.resolve(SearchBudget { steps_max: work, selected_trades_max: trades_max }, &|| false);
        prop_assert_eq!(feasible_weight(&gridlock, &resolution.selected_trade_indices), Some(resolution.weight));
        prop_assert_eq!(resolution.gross_settlement_weight, gross_settlement_weight(&gridlock, trades_max));
        prop_assert!(resolution.weight >= resolution.gross_settlement_weight && resolution.selected_trade_indices.len() <= trades_max);
    }
}

/// Generates `count` pseudo-random payments between accounts with an index below `accounts`.
fn random_payments(count: usize, accounts: usize) -> Vec<WeightedTrade> {
    let mut rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let mut below = |bound: usize| usize::try_from(rng.next_u32()).unwrap() % bound;
    let mut next = || {
        let from = below(accounts);
        payment(from, (from + 1 + below(accounts - 1)) % accounts, u128::try_from(1 + below(1_000_000)).unwrap())
    };
    (0..count).map(|_| next()).collect()
}

#[test]
fn a_long_cycle_is_found_among_thousands_of_other_trades() {
    let cycle = (0..200).map(|step| payment(1_000 + step, 1_000 + (step + 1) % 200, 5_000_000));
    let gridlock = Gridlock {
        account_balances: vec![0; 1_200],
        trades: random_payments(3_000, 1_000).into_iter().chain(cycle).collect(),
    };
    let resolution = gridlock.resolve(SearchBudget { steps_max: 10_000_000, selected_trades_max: 256 }, &|| false);
    assert!((3_000..3_200).all(|index| resolution.selected_trade_indices.contains(&index)));
    assert_eq!(
        resolve(&Gridlock { trades: gridlock.trades[3_000..].to_vec(), ..gridlock }, 199).selected_trade_indices,
        [0; 0]
    );
}

#[test]
fn a_chain_in_the_wrong_order_settles_as_far_as_the_limit_allows() {
    let trades = (0..1_000).rev().map(|step| payment(step, step + 1, 7)).collect();
    let gridlock = Gridlock { account_balances: [vec![7], vec![0; 1_000]].concat(), trades };
    let resolution = gridlock.resolve(SearchBudget { steps_max: 10_000_000, selected_trades_max: 256 }, &|| false);
    assert_eq!(resolution.selected_trade_indices, (744..1_000).collect::<Vec<_>>());
}

#[test]
fn sums_beyond_128_bits_are_exact() {
    let trades =
        [(0, 1, 0), (0, 1, 0), (1, 0, 0), (1, 0, 1)].map(|(from, to, less)| payment(from, to, u128::MAX - less));
    let settled_count = |balance| {
        resolve(&Gridlock { account_balances: vec![balance, 0], trades: trades.to_vec() }, 4)
            .selected_trade_indices
            .len()
    };
    assert_eq!([settled_count(0), settled_count(1)], [2, 4]);
}

#[test]
fn the_search_is_deterministic_for_a_given_budget_and_can_be_interrupted() {
    let gridlock = Gridlock { account_balances: vec![1_000; 10], trades: random_payments(200, 10) };
    let budget = SearchBudget { steps_max: 20_000_000, selected_trades_max: 256 };
    let resolution = gridlock.resolve(budget, &|| false);
    assert!(resolution.weight > resolution.gross_settlement_weight);
    assert_eq!(gridlock.resolve(budget, &|| false), resolution);
    let poll_count = Cell::new(0);
    let interrupted = gridlock
        .resolve(SearchBudget { steps_max: u64::MAX, ..budget }, &|| poll_count.replace(poll_count.get() + 1) >= 3);
    assert!(poll_count.get() <= 5 && feasible_weight(&gridlock, &interrupted.selected_trade_indices).is_some());
}
