//! Depth-first branch and bound on a window of trades. Each branch fixes a trade that is fractional in the linear
//! relaxation, then propagates the consequences.

use crate::effort::WorkMeter;
use crate::model::{Model, Selection};
use crate::simplex::{RelaxationResult, Simplex, TOLERANCE};
use crate::window::Window;

/// A trade's settled fraction is treated as integral if it is this close to 0 or 1.
const INTEGRALITY_TOLERANCE: f64 = 1e-7;
/// The minimum divisor in a pseudocost update. A smaller change in a trade's fraction predicts the cost of a full
/// change poorly.
const FRACTION_CHANGE_MIN: f64 = 0.05;
/// The work, in budget steps, charged for examining one coefficient of a row.
const STEPS_PER_COEFFICIENT: usize = 6;

/// Whether a branch-and-bound search explored its whole tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SearchOutcome {
    /// The whole tree was explored, so the window has no better selection.
    Complete,
    Incomplete,
}

/// Searches for a selection of greater weight that differs from `best` only within the window, and stores it in `best`.
pub(crate) fn search(
    model: &Model,
    window: &Window,
    best: &mut Selection,
    nodes_max: usize,
    effort: &mut WorkMeter<'_>,
) -> SearchOutcome {
    let balances_max =
        window.rows.iter().map(|row| row.balance + row.changes.iter().map(|it| it.1.max(0.0)).sum::<f64>());
    let mut tree = SearchTree {
        model,
        window,
        simplex: Simplex::new(window),
        fixed: vec![None; window.trades.len()],
        trail: Vec::new(),
        balances_max: balances_max.collect(),
        tightened_rows: (0..window.rows.len()).collect(),
        pseudocosts: window.weights.iter().map(|weight| [(*weight, 1.0); 2]).collect(),
        target_weight: weight_to_beat(window, best),
        best,
    };
    // The unexplored branches, each with the trail length to backtrack to.
    let (mut open, mut taken) = (Vec::new(), None);
    for _ in 0..nodes_max {
        let branch = match tree.visit(taken, effort) {
            Some(branch) => {
                open.push((tree.trail.len(), Branch { is_selected: !branch.is_selected, ..branch }));
                branch
            }
            None => {
                let Some((length, branch)) = open.pop() else { return SearchOutcome::Complete };
                tree.backtrack(length);
                branch
            }
        };
        tree.fix(branch.column, branch.is_selected);
        taken = Some(branch);
        if effort.is_exhausted() {
            break;
        }
    }
    SearchOutcome::Incomplete
}

/// Returns the weight that a selection must reach within the window to beat `best`, given that weights are integers.
fn weight_to_beat(window: &Window, best: &Selection) -> f64 {
    let settled = window.trades.iter().zip(&window.weights).filter(|(trade, _)| best.contains(**trade));
    settled.map(|(_, weight)| weight).sum::<f64>() + 0.5 / window.weight_unit
}

/// A decision to include or exclude one trade.
#[derive(Debug, Clone, Copy)]
struct Branch {
    column: usize,
    is_selected: bool,
    /// The parent node's bound and the trade's settled fraction there, if the trade was fractional.
    parent_relaxation: Option<(f64, f64)>,
}

struct SearchTree<'a> {
    model: &'a Model,
    window: &'a Window,
    simplex: Simplex<'a>,
    fixed: Vec<Option<bool>>,
    /// The columns fixed so far, in order, for backtracking.
    trail: Vec<usize>,
    /// The highest balance that each row can still reach.
    balances_max: Vec<f64>,
    /// The rows whose highest reachable balance has fallen since they were last propagated.
    tightened_rows: Vec<usize>,
    /// For each column, the summed loss in the bound per unit change and the sample count, first for excluding the
    /// column and then for including it.
    pseudocosts: Vec<[(f64, f64); 2]>,
    target_weight: f64,
    best: &'a mut Selection,
}

impl SearchTree<'_> {
    /// The branch to take next. `None` if there is no better set below this node.
    fn visit(&mut self, taken: Option<Branch>, effort: &mut WorkMeter<'_>) -> Option<Branch> {
        let relaxed = self
            .propagate(effort)
            .map_or(RelaxationResult::BelowTarget, |()| self.simplex.solve(&self.fixed, self.target_weight, effort));
        if let Some(Branch { column, is_selected, parent_relaxation: Some((parent_bound, share)) }) = taken {
            let after = if let RelaxationResult::Bound(bound) = relaxed { bound } else { self.target_weight };
            let (sum, count) = &mut self.pseudocosts[column][usize::from(is_selected)];
            *sum += (parent_bound - after).max(0.0) / (f64::from(is_selected) - share).abs().max(FRACTION_CHANGE_MIN);
            *count += 1.0;
        }
        match relaxed {
            RelaxationResult::BelowTarget => None,
            RelaxationResult::NotConverged => self.any_branch().or_else(|| self.verify_rounded(effort)),
            RelaxationResult::Bound(bound) => {
                let is_decided = |(column, gain): &(usize, f64)| {
                    self.fixed[*column].is_none() && bound - gain.abs() + TOLERANCE < self.target_weight
                };
                let decided: Vec<(usize, f64)> = self.simplex.reduced_gains().filter(is_decided).collect();
                decided.into_iter().for_each(|(column, gain)| self.fix(column, gain > 0.0));
                self.fractional_branch(bound, effort).or_else(|| self.verify_rounded(effort))
            }
        }
    }

    /// Fixes the trades that must be included or excluded to avoid overdrawing a row. Returns `None` if an overdraft is
    /// unavoidable.
    fn propagate(&mut self, effort: &mut WorkMeter<'_>) -> Option<()> {
        while let Some(row) = self.tightened_rows.pop() {
            let balance_max = self.balances_max[row] + TOLERANCE;
            if balance_max < 0.0 {
                return None;
            }
            for (column, change) in self.window.rows[row].changes.iter().take_while(|it| it.1.abs() > balance_max) {
                effort.spend(STEPS_PER_COEFFICIENT);
                if self.fixed[*column].is_none() {
                    self.fix(*column, *change > 0.0);
                }
            }
        }
        Some(())
    }

    fn fix(&mut self, column: usize, is_selected: bool) {
        self.fixed[column] = Some(is_selected);
        self.trail.push(column);
        for (row, change) in self.window.columns[column].iter().filter(|it| (it.1 > 0.0) != is_selected) {
            self.balances_max[*row] -= change.abs();
            self.tightened_rows.push(*row);
        }
    }

    fn backtrack(&mut self, length: usize) {
        self.tightened_rows.clear();
        for column in self.trail.drain(length..) {
            let is_selected = self.fixed[column].take() == Some(true);
            for (row, change) in self.window.columns[column].iter().filter(|it| (it.1 > 0.0) != is_selected) {
                self.balances_max[*row] += change.abs();
            }
        }
    }

    /// Branches on the fractional trade that is expected to lower the bound most. A random factor diversifies repeated
    /// searches of the same window.
    fn fractional_branch(&self, bound: f64, effort: &mut WorkMeter<'_>) -> Option<Branch> {
        let (mut branch, mut highest) = (None, -1.0);
        for (column, share) in self.simplex.settled_fractions().iter().enumerate() {
            if share.min(1.0 - share) > INTEGRALITY_TOLERANCE && self.fixed[column].is_none() {
                let [out, taken] = self.pseudocosts[column].map(|(sum, count)| sum / count);
                let [out, taken] = [out * share, taken * (1.0 - share)];
                let score = out * taken * (1.0 + effort.random_fraction());
                if score > highest {
                    (branch, highest) = (
                        Some(Branch { column, is_selected: taken < out, parent_relaxation: Some((bound, *share)) }),
                        score,
                    );
                }
            }
        }
        branch
    }

    fn any_branch(&self) -> Option<Branch> {
        self.fixed.iter().position(Option::is_none).map(|column| Branch {
            column,
            is_selected: true,
            parent_relaxation: None,
        })
    }

    /// Verifies the rounded relaxation in exact integers. If an account is overdrawn by less than floating point can
    /// detect, branches on one of that account's trades.
    fn verify_rounded(&mut self, effort: &mut WorkMeter<'_>) -> Option<Branch> {
        let mut candidate = self.best.clone();
        for ((trade, share), fixed) in self.window.trades.iter().zip(self.simplex.settled_fractions()).zip(&self.fixed)
        {
            candidate.set(self.model, *trade, fixed.unwrap_or(*share > 0.5));
        }
        effort.spend((self.model.trades.len() + self.model.balances.len() + self.fixed.len()) * STEPS_PER_COEFFICIENT);
        if let Some(row) = self.window.rows.iter().find(|row| candidate.balance(row.account).is_negative()) {
            let (column, change) = row.changes.iter().find(|(column, _)| self.fixed[*column].is_none())?;
            return Some(Branch { column: *column, is_selected: *change > 0.0, parent_relaxation: None });
        }
        if candidate.weight() > self.best.weight() {
            *self.best = candidate;
            self.target_weight = weight_to_beat(self.window, self.best);
        }
        None
    }
}
