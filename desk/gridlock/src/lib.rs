//! Gridlock resolution: chooses the queued trades to settle together, maximising their total weight (value) without
//! overdrawing any account.
//!
//! ```text
//! Gridlock ─► drop infeasible trades ─► best of three greedy sets ─► branch and bound (whole, windows) ─► Resolution
//! ```
//! The problem is NP-hard, so the search runs under a [`SearchBudget`].
//!
//! Invariants:
//! 1. The result overdraws no account. Floating point only guides the search, and every selection is verified in
//!    integers.
//! 2. For any budget, the result's weight is at least that of gross settlement in input order.
//! 3. The same input and budget give the same result, unless the caller interrupts the search.
//!
//! This crate deliberately does not know about parties, assets or ledgers, and uses no clocks or threads.

mod amount;
mod model;
mod greedy;
mod effort;
mod simplex;
mod window;
mod branch;
mod search;

use effort::WorkMeter;
use model::GridlockModel;

/// The default search budget per trade, in steps. See "Netting efficiency" in docs/reference/performance.md for
/// measurements.
const BUDGET_STEPS_PER_TRADE: u64 = 10_000_000;
/// The number of trades beyond which the default search budget stops growing.
const BUDGETED_TRADES_MAX: u64 = 250;

/// A transfer of an amount between two accounts. An account is one party's balance of one asset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TradeLeg {
    /// The paying account, as an index into [`Gridlock::account_balances`].
    pub payer_account: usize,
    /// The receiving account, as an index into [`Gridlock::account_balances`].
    pub receiver_account: usize,
    /// The amount moved, in minor units.
    pub amount: u128,
}

/// A trade whose legs settle atomically, with its weight in the optimisation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WeightedTrade {
    /// The movements that make up the trade.
    pub legs: Vec<TradeLeg>,
    /// The value of settling the trade. The search maximises the sum of these weights.
    pub weight: u64,
}

/// A set of queued trades and the balances available to settle them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Gridlock {
    /// The available balance of each account.
    pub account_balances: Vec<u128>,
    /// The queued trades, in the order in which gross settlement would try them.
    pub trades: Vec<WeightedTrade>,
}

/// Limits on a search's work and on the size of its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SearchBudget {
    /// The maximum amount of work, in steps that each cost about one multiplication.
    pub steps_max: u64,
    /// The maximum number of trades that may settle together.
    pub selected_trades_max: usize,
}

/// The result of gridlock resolution: a set of trades that can settle together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GridlockResolution {
    /// The indices of the selected trades, in ascending order.
    pub selected_trade_indices: Vec<usize>,
    /// The total weight of the selected trades.
    pub weight: u128,
    /// The total weight that gross settlement would achieve, for comparison.
    pub gross_settlement_weight: u128,
}

impl SearchBudget {
    /// Returns the default budget for a gridlock with the given number of trades.
    #[must_use]
    pub fn for_trades(trades: usize, trades_max: usize) -> Self {
        let trades = u64::try_from(trades).unwrap_or(u64::MAX).min(BUDGETED_TRADES_MAX);
        Self { steps_max: trades * BUDGET_STEPS_PER_TRADE, selected_trades_max: trades_max }
    }
}

impl Gridlock {
    /// Returns the best selection of trades found within the budget. `is_interrupted` is polled about every million
    /// steps, and stops the search early if it returns true.
    ///
    /// # Panics
    /// Panics if a leg's account index is out of range for `account_balances`.
    #[must_use]
    pub fn resolve(&self, budget: SearchBudget, is_interrupted: &dyn Fn() -> bool) -> GridlockResolution {
        let model = GridlockModel::from_gridlock(self, budget.selected_trades_max);
        let gross = greedy::gross_settlement(&model);
        let gross_weight = gross.weight();
        let best = search::improve_selection(
            &model,
            greedy::best_greedy_selection(&model, gross),
            &mut WorkMeter::new(budget.steps_max, is_interrupted),
        );
        let trades = model.selected_indices_in_gridlock(&best);
        assert!(
            self.is_funded(&trades) && trades.len() <= budget.selected_trades_max,
            "every selection is verified in integers"
        );
        GridlockResolution {
            selected_trade_indices: trades,
            weight: best.weight(),
            gross_settlement_weight: gross_weight,
        }
    }

    /// Returns whether the given trades can settle together without overdrawing any account.
    ///
    /// # Panics
    /// Panics if a trade or account index is out of range.
    #[must_use]
    pub fn is_funded(&self, trades: &[usize]) -> bool {
        let mut balances: Vec<amount::Amount> = self.account_balances.iter().map(|balance| (*balance).into()).collect();
        for leg in trades.iter().flat_map(|index| &self.trades[*index].legs) {
            balances[leg.payer_account] -= leg.amount.into();
            balances[leg.receiver_account] += leg.amount.into();
        }
        !balances.iter().any(|balance| balance.is_negative())
    }
}
