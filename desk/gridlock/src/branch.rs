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
    let most = window.rows.iter().map(|row| row.balance + row.changes.iter().map(|it| it.1.max(0.0)).sum::<f64>());
    let mut tree = SearchTree {
        model,
        window,
        simplex: Simplex::new(window),
        fixed: vec![None; window.trades.len()],
        trail: Vec::new(),
        most: most.collect(),
        tightened: (0..window.rows.len()).collect(),
        losses: window.weights.iter().map(|weight| [(*weight, 1.0); 2]).collect(),
        wanted: wanted_after(window, best),
        best,
    };
    // The unexplored branches, each with the trail length to backtrack to.
    let (mut open, mut taken) = (Vec::new(), None);
    for _ in 0..nodes_max {
        let branch = match tree.visit(taken, effort) {
            Some(branch) => {
                open.push((tree.trail.len(), Branch { is_in: !branch.is_in, ..branch }));
                branch
            }
            None => {
                let Some((length, branch)) = open.pop() else { return SearchOutcome::Complete };
                tree.undo(length);
                branch
            }
        };
        tree.fix(branch.column, branch.is_in);
        taken = Some(branch);
        if effort.is_exhausted() {
            break;
        }
    }
    SearchOutcome::Incomplete
}

/// Returns the weight that a selection must reach within the window to beat `best`, given that weights are integers.
fn wanted_after(window: &Window, best: &Selection) -> f64 {
    let settled = window.trades.iter().zip(&window.weights).filter(|(trade, _)| best.has(**trade));
    settled.map(|(_, weight)| weight).sum::<f64>() + 0.5 / window.weight_unit
}

/// A decision to include or exclude one trade.
#[derive(Debug, Clone, Copy)]
struct Branch {
    column: usize,
    is_in: bool,
    /// The parent node's bound and the trade's settled fraction there, if the trade was fractional.
    before: Option<(f64, f64)>,
}

struct SearchTree<'a> {
    model: &'a Model,
    window: &'a Window,
    simplex: Simplex<'a>,
    fixed: Vec<Option<bool>>,
    /// The columns fixed so far, in order, for backtracking.
    trail: Vec<usize>,
    /// The highest balance that each row can still reach.
    most: Vec<f64>,
    /// The rows whose highest reachable balance has fallen since they were last propagated.
    tightened: Vec<usize>,
    /// For each column, the summed loss in the bound per unit change and the sample count, first for excluding the
    /// column and then for including it.
    losses: Vec<[(f64, f64); 2]>,
    wanted: f64,
    best: &'a mut Selection,
}

impl SearchTree<'_> {
    /// The branch to take next. `None` if there is no better set below this node.
    fn visit(&mut self, taken: Option<Branch>, effort: &mut WorkMeter<'_>) -> Option<Branch> {
        let relaxed = self
            .propagate(effort)
            .map_or(RelaxationResult::BelowTarget, |()| self.simplex.solve(&self.fixed, self.wanted, effort));
        if let Some(Branch { column, is_in, before: Some((before, share)) }) = taken {
            let after = if let RelaxationResult::Bound(bound) = relaxed { bound } else { self.wanted };
            let (sum, count) = &mut self.losses[column][usize::from(is_in)];
            *sum += (before - after).max(0.0) / (f64::from(is_in) - share).abs().max(FRACTION_CHANGE_MIN);
            *count += 1.0;
        }
        match relaxed {
            RelaxationResult::BelowTarget => None,
            RelaxationResult::NotConverged => self.any_branch().or_else(|| self.confirm(effort)),
            RelaxationResult::Bound(bound) => {
                let is_decided = |(column, gain): &(usize, f64)| {
                    self.fixed[*column].is_none() && bound - gain.abs() + TOLERANCE < self.wanted
                };
                let decided: Vec<(usize, f64)> = self.simplex.reduced_gains().filter(is_decided).collect();
                decided.into_iter().for_each(|(column, gain)| self.fix(column, gain > 0.0));
                self.fractional_branch(bound, effort).or_else(|| self.confirm(effort))
            }
        }
    }

    /// Fixes the trades that must be included or excluded to avoid overdrawing a row. Returns `None` if an overdraft is
    /// unavoidable.
    fn propagate(&mut self, effort: &mut WorkMeter<'_>) -> Option<()> {
        while let Some(row) = self.tightened.pop() {
            let most = self.most[row] + TOLERANCE;
            if most < 0.0 {
                return None;
            }
            for (column, change) in self.window.rows[row].changes.iter().take_while(|it| it.1.abs() > most) {
                effort.spend(STEPS_PER_COEFFICIENT);
                if self.fixed[*column].is_none() {
                    self.fix(*column, *change > 0.0);
                }
            }
        }
        Some(())
    }

    fn fix(&mut self, column: usize, is_in: bool) {
        self.fixed[column] = Some(is_in);
        self.trail.push(column);
        for (row, change) in self.window.columns[column].iter().filter(|it| (it.1 > 0.0) != is_in) {
            self.most[*row] -= change.abs();
            self.tightened.push(*row);
        }
    }

    fn undo(&mut self, length: usize) {
        self.tightened.clear();
        for column in self.trail.drain(length..) {
            let is_in = self.fixed[column].take() == Some(true);
            for (row, change) in self.window.columns[column].iter().filter(|it| (it.1 > 0.0) != is_in) {
                self.most[*row] += change.abs();
            }
        }
    }

    /// Branches on the fractional trade that is expected to lower the bound most. A random factor diversifies repeated
    /// searches of the same window.
    fn fractional_branch(&self, bound: f64, effort: &mut WorkMeter<'_>) -> Option<Branch> {
        let (mut branch, mut highest) = (None, -1.0);
        for (column, share) in self.simplex.shares().iter().enumerate() {
            if share.min(1.0 - share) > INTEGRALITY_TOLERANCE && self.fixed[column].is_none() {
                let [out, taken] = self.losses[column].map(|(sum, count)| sum / count);
                let [out, taken] = [out * share, taken * (1.0 - share)];
                let score = out * taken * (1.0 + effort.fraction());
                if score > highest {
                    (branch, highest) =
                        (Some(Branch { column, is_in: taken < out, before: Some((bound, *share)) }), score);
                }
            }
        }
        branch
    }

    fn any_branch(&self) -> Option<Branch> {
        self.fixed.iter().position(Option::is_none).map(|column| Branch { column, is_in: true, before: None })
    }

    /// Verifies the rounded relaxation in exact integers. If an account is overdrawn by less than floating point can
    /// detect, branches on one of that account's trades.
    fn confirm(&mut self, effort: &mut WorkMeter<'_>) -> Option<Branch> {
        let mut found = self.best.clone();
        for ((trade, share), fixed) in self.window.trades.iter().zip(self.simplex.shares()).zip(&self.fixed) {
            found.set(self.model, *trade, fixed.unwrap_or(*share > 0.5));
        }
        effort.spend((self.model.trades.len() + self.model.balances.len() + self.fixed.len()) * STEPS_PER_COEFFICIENT);
        if let Some(row) = self.window.rows.iter().find(|row| found.balance(row.account).is_negative()) {
            let (column, change) = row.changes.iter().find(|(column, _)| self.fixed[*column].is_none())?;
            return Some(Branch { column: *column, is_in: *change > 0.0, before: None });
        }
        if found.weight() > self.best.weight() {
            *self.best = found;
            self.wanted = wanted_after(self.window, self.best);
        }
        None
    }
}
