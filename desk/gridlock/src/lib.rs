//! Gridlock resolution: chooses the trades that settle together, so that their weight is greatest and no account is overdrawn.
//!
//! ```text
//! Gridlock ─► without what can never settle ─► the best of three greedy sets ─► branch and bound, on all and on windows ─► Resolution
//! ```
//! The problem is NP-hard, so the search runs under a [`Budget`].
//!
//! Invariants:
//! 1. The result overdraws no account. Floating point only guides the search: a set counts once integers have confirmed it.
//! 2. It weighs at least as much as gross settlement of the trades in their order, whatever the budget.
//! 3. The same input and budget give the same result, unless the caller interrupts the search.
//!
//! Deliberately absent: parties, assets, ledgers, clocks, threads.

mod amount;
mod model;
mod greedy;
mod effort;
mod simplex;
mod window;
mod branch;
mod search;

use effort::Effort;
use model::Model;

/// The default work for each trade. See "Netting efficiency" in docs/reference/performance.md for its results.
const WORK_PER_TRADE: u64 = 10_000_000;
/// The default work grows up to this many trades.
const WORK_TRADES_MAX: u64 = 250;

/// An amount that moves between two accounts. An account is what one party holds of one asset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Movement {
    /// The account that pays, as a place in [`Gridlock::balances`].
    pub from: usize,
    /// The account that is paid.
    pub to: usize,
    /// In minor units.
    pub amount: u128,
}

/// Movements that all happen, or none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WeightedTrade {
    /// Its legs.
    pub legs: Vec<Movement>,
    /// What settling it is worth.
    pub weight: u64,
}

/// Trades that wait, and the funds for them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Gridlock {
    /// What each account can pay.
    pub balances: Vec<u128>,
    /// In the order in which gross settlement would try them.
    pub trades: Vec<WeightedTrade>,
}

/// Bounds of a search and of its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budget {
    /// In steps of about one multiplication.
    pub work: u64,
    /// The most trades that may settle together.
    pub trades_max: usize,
}

/// Trades that can settle together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolution {
    /// Their places, ascending.
    pub trades: Vec<usize>,
    /// The sum of their weights.
    pub weight: u128,
    /// The weight of what gross settlement settles.
    pub gross_weight: u128,
}

impl Budget {
    /// The default for so many trades.
    #[must_use]
    pub fn for_trades(trades: usize, trades_max: usize) -> Self {
        let trades = u64::try_from(trades).unwrap_or(u64::MAX).min(WORK_TRADES_MAX);
        Self { work: trades * WORK_PER_TRADE, trades_max }
    }
}

impl Gridlock {
    /// The best set that is found within the budget. `is_interrupted` is asked about once in a million steps, and ends the search
    /// with the best set so far.
    ///
    /// # Panics
    /// If a leg names an account without a balance.
    #[must_use]
    pub fn resolve(&self, budget: Budget, is_interrupted: &dyn Fn() -> bool) -> Resolution {
        let model = Model::of(self, budget.trades_max);
        let gross = greedy::gross(&model);
        let gross_weight = gross.weight();
        let best = search::improve(&model, greedy::best(&model, gross), &mut Effort::new(budget.work, is_interrupted));
        let trades = model.places(&best);
        assert!(self.is_covered(&trades) && trades.len() <= budget.trades_max, "only confirmed sets are kept");
        Resolution { trades, weight: best.weight(), gross_weight }
    }

    /// Whether no account is overdrawn once all these trades have settled.
    ///
    /// # Panics
    /// If there is no such trade or account.
    #[must_use]
    pub fn is_covered(&self, trades: &[usize]) -> bool {
        let mut balances: Vec<amount::Amount> = self.balances.iter().map(|balance| (*balance).into()).collect();
        for leg in trades.iter().flat_map(|place| &self.trades[*place].legs) {
            balances[leg.from] -= leg.amount.into();
            balances[leg.to] += leg.amount.into();
        }
        !balances.iter().any(|balance| balance.is_negative())
    }
}
