//! Solves the linear relaxation of trade selection, in which a trade may settle partly, using the dual simplex method
//! on a dense tableau.
//!
//! The variables are each trade's settled fraction (from 0 to 1), followed by each account's balance (at least 0). The
//! fractions are bounded on both sides, so every basis stays dual feasible whichever trades are fixed. Branch and bound
//! therefore never has to restore an earlier basis.

use crate::effort::WorkMeter;
use crate::window::TradeWindow;

/// The numerical tolerance within which a bound counts as satisfied.
pub(crate) const NUMERICAL_TOLERANCE: f64 = 1e-9;
/// The smallest usable pivot. Smaller tableau entries are treated as rounding errors.
const PIVOT_MAGNITUDE_MIN: f64 = 1e-9;
/// The number of pivots after which the tableau is rebuilt, to stop rounding errors from accumulating. Also limits the
/// pivots in one solve.
const PIVOT_COUNT_MAX: usize = 2_000;
/// The number of steps charged to the search budget for scanning one column or row. Updating one tableau entry costs
/// one step.
const STEPS_PER_SCANNED_VARIABLE: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum RelaxationResult {
    /// The relaxation's optimum, which is an upper bound on the total weight of any selection of trades.
    UpperBound(f64),
    /// No selection can reach the target weight.
    BelowTarget,
    /// The simplex method reached its pivot or work limit before converging.
    NotConverged,
}

#[derive(Debug)]
pub(crate) struct Simplex<'a> {
    window: &'a TradeWindow,
    /// The row-major matrix of how each basic variable changes with each nonbasic variable.
    tableau: Vec<f64>,
    /// The reduced cost of each nonbasic variable: the change in total weight per unit increase of the variable.
    reduced_costs: Vec<f64>,
    basic_variables: Vec<usize>,
    nonbasic_variables: Vec<usize>,
    variable_values: Vec<f64>,
    variable_bounds: Vec<(f64, f64)>,
    pivot_count: usize,
    /// A scratch buffer for the variables that could enter the basis. It is a field so that its allocation is reused
    /// across pivots.
    entering_candidates: Vec<(f64, usize)>,
    pivot_row: Vec<f64>,
}

impl<'a> Simplex<'a> {
    pub(crate) fn new(window: &'a TradeWindow) -> Self {
        let (columns, rows) = (window.trade_indices.len(), window.balance_constraints.len());
        let mut tableau = vec![0.0; rows * columns];
        for (entries, row) in tableau.chunks_mut(columns).zip(&window.balance_constraints) {
            row.scaled_balance_changes.iter().for_each(|(column, change)| entries[*column] = *change);
        }
        Self {
            window,
            tableau,
            reduced_costs: window.scaled_trade_weights.clone(),
            basic_variables: (columns..columns + rows).collect(),
            nonbasic_variables: (0..columns).collect(),
            variable_values: std::iter::repeat_n(0.0, columns)
                .chain(window.balance_constraints.iter().map(|row| row.scaled_base_balance))
                .collect(),
            variable_bounds: [vec![(0.0, 1.0); columns], vec![(0.0, f64::INFINITY); rows]].concat(),
            pivot_count: 0,
            entering_candidates: Vec::new(),
            pivot_row: Vec::new(),
        }
    }

    /// Returns the fraction of each trade that settles in the current solution.
    pub(crate) fn settled_fractions(&self) -> &[f64] {
        &self.variable_values[..self.nonbasic_variables.len()]
    }

    /// Returns the column of each nonbasic trade with its reduced cost: the change in total weight per unit increase of
    /// its settled fraction.
    pub(crate) fn trade_reduced_costs(&self) -> impl Iterator<Item = (usize, f64)> {
        let costs_by_variable = self.nonbasic_variables.iter().copied().zip(self.reduced_costs.iter().copied());
        costs_by_variable.filter(|(variable, _)| *variable < self.nonbasic_variables.len())
    }

    /// Solves the linear relaxation, with the trades in `fixed` forced to settle or not to settle. Stops as soon as the
    /// upper bound on the total weight falls below `target_weight`.
    pub(crate) fn solve(
        &mut self,
        fixed: &[Option<bool>],
        target_weight: f64,
        effort: &mut WorkMeter<'_>,
    ) -> RelaxationResult {
        if self.pivot_count >= PIVOT_COUNT_MAX {
            *self = Self::new(self.window);
        }
        for (bounds, fixed) in self.variable_bounds.iter_mut().zip(fixed) {
            *bounds = fixed.map_or((0.0, 1.0), |is_selected| (f64::from(is_selected), f64::from(is_selected)));
        }
        for index in 0..self.nonbasic_variables.len() {
            let (variable, gain) = (self.nonbasic_variables[index], self.reduced_costs[index]);
            let (lower, upper) = self.variable_bounds[variable];
            let is_upper =
                gain > NUMERICAL_TOLERANCE || (gain >= -NUMERICAL_TOLERANCE && self.variable_values[variable] >= upper);
            self.set_nonbasic(index, if is_upper && upper.is_finite() { upper } else { lower }, effort);
        }
        for _ in 0..PIVOT_COUNT_MAX {
            effort.spend(self.variable_values.len() * STEPS_PER_SCANNED_VARIABLE);
            let bound = self
                .settled_fractions()
                .iter()
                .zip(&self.window.scaled_trade_weights)
                .map(|(share, weight)| share * weight)
                .sum();
            if bound < target_weight {
                return RelaxationResult::BelowTarget;
            }
            let Some((row, target)) = self.choose_leaving_variable() else {
                return RelaxationResult::UpperBound(bound);
            };
            let Some(index) = self.choose_entering_variable(row, target, effort) else {
                return RelaxationResult::BelowTarget;
            };
            self.pivot(row, index, target, effort);
            if effort.is_exhausted() {
                break;
            }
        }
        RelaxationResult::NotConverged
    }

    /// Chooses the variable that leaves the basis, which is the variable with the largest bound violation. Returns its
    /// row and the violated bound, or `None` if the solution is feasible.
    fn choose_leaving_variable(&self) -> Option<(usize, f64)> {
        let (mut worst, mut furthest) = (None, NUMERICAL_TOLERANCE);
        for (row, variable) in self.basic_variables.iter().enumerate() {
            let (value, (lower, upper)) = (self.variable_values[*variable], self.variable_bounds[*variable]);
            let target = value.max(lower).min(upper);
            if (value - target).abs() > furthest {
                (worst, furthest) = (Some((row, target)), (value - target).abs());
            }
        }
        worst
    }

    /// Chooses the variable that enters the basis, and returns its index. Uses the bound-flipping ratio test:
    /// candidates are tried from the cheapest, and a candidate that cannot move `row` all the way to `target` is
    /// flipped to its opposite bound.
    fn choose_entering_variable(&mut self, row: usize, target: f64, effort: &mut WorkMeter<'_>) -> Option<usize> {
        let (width, missing) =
            (self.nonbasic_variables.len(), target - self.variable_values[self.basic_variables[row]]);
        let mut candidates = std::mem::take(&mut self.entering_candidates);
        candidates.clear();
        for (index, (entry, variable)) in
            self.tableau[row * width..][..width].iter().zip(&self.nonbasic_variables).enumerate()
        {
            let (lower, upper) = self.variable_bounds[*variable];
            let direction = if self.variable_values[*variable] <= lower { missing.signum() } else { -missing.signum() };
            if lower < upper && entry * direction > PIVOT_MAGNITUDE_MIN {
                // Add a tiny offset, so that ties at zero reduced cost favour the largest tableau entry, which is the
                // most numerically stable pivot.
                candidates.push((
                    (self.reduced_costs[index].abs() + NUMERICAL_TOLERANCE * NUMERICAL_TOLERANCE) / entry.abs(),
                    index,
                ));
            }
        }
        let (mut missing, mut found) = (missing.abs(), None);
        while let Some(cheapest) =
            (0..candidates.len()).min_by(|one, other| candidates[*one].0.total_cmp(&candidates[*other].0))
        {
            effort.spend(candidates.len() * 2);
            let (_, index) = candidates.swap_remove(cheapest);
            let (value, (lower, upper)) = (
                self.variable_values[self.nonbasic_variables[index]],
                self.variable_bounds[self.nonbasic_variables[index]],
            );
            missing -= self.tableau[row * width + index].abs() * (upper - lower);
            if missing <= NUMERICAL_TOLERANCE {
                found = Some(index);
                break;
            }
            self.set_nonbasic(index, if value <= lower { upper } else { lower }, effort);
        }
        self.entering_candidates = candidates;
        found
    }

    /// Sets the value of a nonbasic variable, and updates the basic variables accordingly.
    fn set_nonbasic(&mut self, index: usize, value: f64, effort: &mut WorkMeter<'_>) {
        let step = value - std::mem::replace(&mut self.variable_values[self.nonbasic_variables[index]], value);
        if step != 0.0 {
            for (entries, variable) in
                self.tableau.chunks_exact(self.nonbasic_variables.len()).zip(&self.basic_variables)
            {
                self.variable_values[*variable] += entries[index] * step;
            }
            effort.spend(self.basic_variables.len() * 4);
        }
    }

    fn pivot(&mut self, row: usize, index: usize, target: f64, effort: &mut WorkMeter<'_>) {
        let (width, leaving, entering) =
            (self.nonbasic_variables.len(), self.basic_variables[row], self.nonbasic_variables[index]);
        let pivot = self.tableau[row * width + index];
        self.set_nonbasic(
            index,
            self.variable_values[entering] + (target - self.variable_values[leaving]) / pivot,
            effort,
        );
        self.variable_values[leaving] = target;
        self.pivot_row.clear();
        self.pivot_row.extend(self.tableau[row * width..][..width].iter().map(|entry| entry * (-1.0 / pivot)));
        self.pivot_row[index] = 1.0 / pivot;
        let mut updated_entry_count = 0;
        for entries in self.tableau.chunks_exact_mut(width).chain([self.reduced_costs.as_mut_slice()]) {
            let factor = std::mem::take(&mut entries[index]);
            if factor.abs() > f64::EPSILON {
                entries.iter_mut().zip(&self.pivot_row).for_each(|(entry, pivot_entry)| *entry += factor * pivot_entry);
                updated_entry_count += width;
            }
        }
        self.tableau[row * width..][..width].copy_from_slice(&self.pivot_row);
        (self.basic_variables[row], self.nonbasic_variables[index]) = (entering, leaving);
        self.pivot_count += 1;
        effort.spend(updated_entry_count);
    }
}
