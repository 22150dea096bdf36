//! Depth-first branch and bound over a subset of the trades (a window). Each branch includes or excludes a trade that
//! settles only partly in the linear relaxation, then propagates the consequences.

use crate::effort::WorkMeter;
use crate::model::{GridlockModel, Selection};
use crate::simplex::{NUMERICAL_TOLERANCE, RelaxationResult, Simplex};
use crate::window::TradeWindow;

/// The distance from 0 or 1 within which a trade's settled fraction is treated as an integer.
const INTEGRALITY_TOLERANCE: f64 = 1e-7;
/// The smallest divisor used when estimating a trade's branching cost (pseudocost). The estimate divides by the change
/// in the trade's settled fraction, so a tiny change would make it unreliable.
const PSEUDOCOST_DIVISOR_MIN: f64 = 0.05;
/// The number of steps charged to the search budget for examining one coefficient of a constraint.
const STEPS_PER_COEFFICIENT: usize = 6;

/// Whether a branch-and-bound search explored its whole tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SearchOutcome {
    /// The whole tree was explored, so no better selection exists among the trades that were searched.
    Complete,
    Incomplete,
}

/// Searches for a selection of trades with a greater total weight than `best`, changing only the trades in `window`.
/// Stores any improvement in `best`.
pub(crate) fn search(
    model: &GridlockModel,
    window: &TradeWindow,
    best: &mut Selection,
    nodes_max: usize,
    effort: &mut WorkMeter<'_>,
) -> SearchOutcome {
    let balances_max = window
        .balance_constraints
        .iter()
        .map(|row| row.scaled_base_balance + row.scaled_balance_changes.iter().map(|it| it.1.max(0.0)).sum::<f64>());
    let mut tree = SearchTree {
        model,
        window,
        simplex: Simplex::new(window),
        is_selected_by_trade: vec![None; window.trade_indices.len()],
        decided_trades: Vec::new(),
        reachable_balances_max: balances_max.collect(),
        constraints_to_propagate: (0..window.balance_constraints.len()).collect(),
        pseudocosts: window.scaled_trade_weights.iter().map(|weight| [(*weight, 1.0); 2]).collect(),
        target_weight: weight_to_beat(window, best),
        best_selection: best,
    };
    // Keep a stack of unexplored branches, each with the number of fixed trades to backtrack to before taking the
    // branch.
    let (mut unexplored_branches, mut last_branch) = (Vec::new(), None);
    for _ in 0..nodes_max {
        let branch = match tree.visit(last_branch, effort) {
            Some(branch) => {
                unexplored_branches
                    .push((tree.decided_trades.len(), Branch { is_selected: !branch.is_selected, ..branch }));
                branch
            }
            None => {
                let Some((length, branch)) = unexplored_branches.pop() else { return SearchOutcome::Complete };
                tree.backtrack(length);
                branch
            }
        };
        tree.decide_trade(branch.trade_index_in_window, branch.is_selected);
        last_branch = Some(branch);
        if effort.is_exhausted() {
            break;
        }
    }
    SearchOutcome::Incomplete
}

/// Returns the scaled total weight that the trades selected from `window` must reach to improve on `best`. Weights are
/// integers, so a margin of half a unit is enough.
fn weight_to_beat(window: &TradeWindow, best: &Selection) -> f64 {
    let selected_trades =
        window.trade_indices.iter().zip(&window.scaled_trade_weights).filter(|(trade, _)| best.contains(**trade));
    selected_trades.map(|(_, weight)| weight).sum::<f64>() + 0.5 / window.weight_scale
}

/// A decision to include or exclude one trade.
#[derive(Debug, Clone, Copy)]
struct Branch {
    trade_index_in_window: usize,
    is_selected: bool,
    /// The parent node's linear relaxation result, as
    /// `(upper bound on the total weight, this trade's settled fraction)`. Present only when branching on a partly
    /// settled trade.
    parent_bound_and_settled_fraction: Option<(f64, f64)>,
}

struct SearchTree<'a> {
    model: &'a GridlockModel,
    window: &'a TradeWindow,
    simplex: Simplex<'a>,
    is_selected_by_trade: Vec<Option<bool>>,
    /// The columns (trades) that have been included or excluded so far, in order, so that backtracking can undo the
    /// decisions.
    decided_trades: Vec<usize>,
    /// The highest balance that each constraint's account can still reach, given the trades included or excluded so
    /// far.
    reachable_balances_max: Vec<f64>,
    /// The account constraints that must be propagated again, because the account's highest reachable balance has
    /// fallen.
    constraints_to_propagate: Vec<usize>,
    /// Statistics for choosing which trade to branch on, as `[when excluded, when included]` per trade. Each entry is
    /// the `(sum, count)` of past drops in the objective bound, per unit change in the trade's settled fraction.
    pseudocosts: Vec<[(f64, f64); 2]>,
    target_weight: f64,
    best_selection: &'a mut Selection,
}

impl SearchTree<'_> {
    /// Evaluates the current search node and returns the branch to take next, or `None` if the node's subtree contains
    /// no better selection of trades.
    fn visit(&mut self, last_branch: Option<Branch>, effort: &mut WorkMeter<'_>) -> Option<Branch> {
        let relaxation = self.propagate_constraints(effort).map_or(RelaxationResult::BelowTarget, |()| {
            self.simplex.solve(&self.is_selected_by_trade, self.target_weight, effort)
        });
        if let Some(Branch {
            trade_index_in_window: column,
            is_selected,
            parent_bound_and_settled_fraction: Some((parent_bound, share)),
        }) = last_branch
        {
            let after = if let RelaxationResult::UpperBound(bound) = relaxation { bound } else { self.target_weight };
            let (sum, count) = &mut self.pseudocosts[column][usize::from(is_selected)];
            *sum +=
                (parent_bound - after).max(0.0) / (f64::from(is_selected) - share).abs().max(PSEUDOCOST_DIVISOR_MIN);
            *count += 1.0;
        }
        match relaxation {
            RelaxationResult::BelowTarget => None,
            RelaxationResult::NotConverged => {
                self.first_undecided_branch().or_else(|| self.verify_rounded_solution(effort))
            }
            RelaxationResult::UpperBound(bound) => {
                let is_decided = |(column, gain): &(usize, f64)| {
                    self.is_selected_by_trade[*column].is_none()
                        && bound - gain.abs() + NUMERICAL_TOLERANCE < self.target_weight
                };
                let columns_to_fix: Vec<(usize, f64)> = self.simplex.trade_reduced_costs().filter(is_decided).collect();
                columns_to_fix.into_iter().for_each(|(column, gain)| self.decide_trade(column, gain > 0.0));
                self.branch_on_fractional_trade(bound, effort).or_else(|| self.verify_rounded_solution(effort))
            }
        }
    }

    /// Includes or excludes every trade for which the opposite choice would overdraw an account. Returns `None` if an
    /// overdraft is unavoidable.
    fn propagate_constraints(&mut self, effort: &mut WorkMeter<'_>) -> Option<()> {
        while let Some(row) = self.constraints_to_propagate.pop() {
            let balance_max = self.reachable_balances_max[row] + NUMERICAL_TOLERANCE;
            if balance_max < 0.0 {
                return None;
            }
            for (column, change) in self.window.balance_constraints[row]
                .scaled_balance_changes
                .iter()
                .take_while(|it| it.1.abs() > balance_max)
            {
                effort.spend(STEPS_PER_COEFFICIENT);
                if self.is_selected_by_trade[*column].is_none() {
                    self.decide_trade(*column, *change > 0.0);
                }
            }
        }
        Some(())
    }

    fn decide_trade(&mut self, column: usize, is_selected: bool) {
        self.is_selected_by_trade[column] = Some(is_selected);
        self.decided_trades.push(column);
        for (row, change) in
            self.window.scaled_balance_changes_by_trade[column].iter().filter(|it| (it.1 > 0.0) != is_selected)
        {
            self.reachable_balances_max[*row] -= change.abs();
            self.constraints_to_propagate.push(*row);
        }
    }

    fn backtrack(&mut self, length: usize) {
        self.constraints_to_propagate.clear();
        for column in self.decided_trades.drain(length..) {
            let is_selected = self.is_selected_by_trade[column].take() == Some(true);
            for (row, change) in
                self.window.scaled_balance_changes_by_trade[column].iter().filter(|it| (it.1 > 0.0) != is_selected)
            {
                self.reachable_balances_max[*row] += change.abs();
            }
        }
    }

    /// Branches on the partly settled trade that is expected to lower the objective bound most. A random factor
    /// diversifies repeated searches of the same trades.
    fn branch_on_fractional_trade(&self, bound: f64, effort: &mut WorkMeter<'_>) -> Option<Branch> {
        let (mut branch, mut highest) = (None, -1.0);
        for (column, share) in self.simplex.settled_fractions().iter().enumerate() {
            if share.min(1.0 - share) > INTEGRALITY_TOLERANCE && self.is_selected_by_trade[column].is_none() {
                let [out, taken] = self.pseudocosts[column].map(|(sum, count)| sum / count);
                let [out, taken] = [out * share, taken * (1.0 - share)];
                let score = out * taken * (1.0 + effort.random_fraction());
                if score > highest {
                    (branch, highest) = (
                        Some(Branch {
                            trade_index_in_window: column,
                            is_selected: taken < out,
                            parent_bound_and_settled_fraction: Some((bound, *share)),
                        }),
                        score,
                    );
                }
            }
        }
        branch
    }

    fn first_undecided_branch(&self) -> Option<Branch> {
        self.is_selected_by_trade.iter().position(Option::is_none).map(|column| Branch {
            trade_index_in_window: column,
            is_selected: true,
            parent_bound_and_settled_fraction: None,
        })
    }

    /// Rounds the linear relaxation's solution, checks it with exact integer arithmetic, and stores it if it is the
    /// best so far. If floating-point error hid an overdraft, returns a branch on one of the overdrawn account's
    /// trades.
    fn verify_rounded_solution(&mut self, effort: &mut WorkMeter<'_>) -> Option<Branch> {
        let mut candidate = self.best_selection.clone();
        for ((trade, share), fixed) in
            self.window.trade_indices.iter().zip(self.simplex.settled_fractions()).zip(&self.is_selected_by_trade)
        {
            candidate.set_selected(self.model, *trade, fixed.unwrap_or(*share > 0.5));
        }
        effort.spend(
            (self.model.trades.len() + self.model.account_balances.len() + self.is_selected_by_trade.len())
                * STEPS_PER_COEFFICIENT,
        );
        if let Some(row) =
            self.window.balance_constraints.iter().find(|row| candidate.balance(row.account).is_negative())
        {
            let (column, change) =
                row.scaled_balance_changes.iter().find(|(column, _)| self.is_selected_by_trade[*column].is_none())?;
            return Some(Branch {
                trade_index_in_window: *column,
                is_selected: *change > 0.0,
                parent_bound_and_settled_fraction: None,
            });
        }
        if candidate.weight() > self.best_selection.weight() {
            *self.best_selection = candidate;
            self.target_weight = weight_to_beat(self.window, self.best_selection);
        }
        None
    }
}
