//! A solver that decides one obligation after another. The solver and its terms belong to one OS thread.
//!
//! Results depend on the amount of work, not on elapsed time. A query that exhausts Z3's resource limit is retried with
//! larger limits, and is undecided only after the last retry. A wall-clock watchdog interrupts a query that hangs, but
//! that attempt does not count: it is repeated with twice the time, so a slow machine eventually reaches the same
//! result.

use std::time::{Duration, Instant};

use seams::saturating;
use z3::ast::Bool;
use z3::{Params, SatResult, Solver};

use crate::formula::{Formula, ViolationLabel};

/// The factor by which the resource limit grows with each retry.
const RESOURCE_LIMIT_GROWTH_FACTOR: u32 = 8;

/// Limits of a solver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SolverSettings {
    /// Resource limit of a query's first attempt, in Z3's units of work (`rlimit`). The default suffices for an audit
    /// of the largest transaction.
    pub resource_limit: u32,
    /// The maximum number of retries after the resource limit is reached. Each retry uses a larger limit and another
    /// random seed.
    pub retries_max: u32,
    /// The initial wall-clock timeout of a query attempt. An attempt that times out is repeated with twice the timeout.
    pub watchdog_timeout: Duration,
    /// The number of queries after which the solver is recreated, so that its learned facts do not accumulate.
    pub queries_per_solver: u64,
}

impl Default for SolverSettings {
    fn default() -> Self {
        Self {
            resource_limit: 5_000_000,
            retries_max: 3,
            watchdog_timeout: Duration::from_secs(5),
            queries_per_solver: 2_000,
        }
    }
}

impl SolverSettings {
    /// Creates a solver for the given 0-based attempt. Each attempt needs a new solver, because Z3 reads the random
    /// seed only before the first `push`.
    fn create_solver(&self, attempt: u32) -> Solver {
        let mut parameters = Params::new();
        parameters.set_u32("timeout", saturating::to_u32(self.watchdog_timeout.as_millis()));
        parameters.set_u32(
            "rlimit",
            self.resource_limit.saturating_mul(RESOURCE_LIMIT_GROWTH_FACTOR.saturating_pow(attempt)),
        );
        parameters.set_u32("random_seed", attempt);
        // Disable Z3's SIGINT handler, which would otherwise keep the process from stopping during a query.
        parameters.set_bool("ctrl_c", false);
        let solver = Solver::new();
        solver.set_params(&parameters).expect("every supported Z3 version has these parameters");
        solver
    }
}

/// The result of a solver query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SolverResult {
    /// No violation is satisfiable, so the formula is proved.
    Proved,
    /// The solver found a counterexample. Contains the violations that occur in it, in the formula's order.
    Refuted(Vec<ViolationLabel>),
    /// The solver could not decide the query, for the given reason.
    Unknown(String),
}

/// Counters of a solver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SolverStatistics {
    /// The number of query attempts, excluding those that the watchdog interrupted.
    pub attempt_count: u64,
    /// The number of query attempts that reached their resource limit.
    pub resource_limit_hit_count: u64,
    /// The number of query attempts that the watchdog interrupted.
    pub watchdog_timeout_count: u64,
    /// Number of times that the solver was replaced by a new one.
    pub solver_replacement_count: u64,
    /// Time spent in the solver, including passing formulas to it.
    pub solving_time: Duration,
}

/// A long-lived incremental solver.
#[derive(Debug)]
pub struct ObligationSolver {
    solver: Solver,
    settings: SolverSettings,
    query_count: u64,
    statistics: SolverStatistics,
}

impl ObligationSolver {
    /// Creates a solver for the calling thread.
    #[must_use]
    pub fn new(settings: SolverSettings) -> Self {
        Self { solver: settings.create_solver(0), settings, query_count: 0, statistics: SolverStatistics::default() }
    }

    /// Counters of this solver.
    pub const fn statistics(&self) -> SolverStatistics {
        self.statistics
    }

    /// Decides whether any of the formula's violations is satisfiable.
    pub fn decide(&mut self, formula: &Formula) -> SolverResult {
        self.query(formula, &formula.any_violation())
    }

    /// Decides whether the hypotheses of a formula can hold at all. If not, a proof would be vacuous.
    pub fn is_satisfiable(&mut self, formula: &Formula) -> Option<bool> {
        match self.query(formula, &Bool::from_bool(true)) {
            SolverResult::Refuted(_) => Some(true),
            SolverResult::Proved => Some(false),
            SolverResult::Unknown(_) => None,
        }
    }

    /// Searches for a model of the hypotheses and the goal, with retries.
    fn query(&mut self, formula: &Formula, goal: &Bool) -> SolverResult {
        let started = Instant::now();
        let (mut settings, mut attempt) = (self.settings, 0);
        let result = loop {
            let attempt_started = Instant::now();
            let result = self.check(formula, goal);
            let is_unknown = matches!(result, SolverResult::Unknown(_));
            // Use the elapsed time to distinguish a timeout from the resource limit, because Z3 may report the same
            // reason for both.
            if is_unknown && attempt_started.elapsed() >= settings.watchdog_timeout / 2 {
                tracing::warn!(after = ?settings.watchdog_timeout, "a solver query is slow and will be retried; check the prover's CPU limit");
                self.statistics.watchdog_timeout_count += 1;
                settings.watchdog_timeout = settings.watchdog_timeout.saturating_mul(2).max(Duration::from_millis(1));
            } else {
                self.statistics.attempt_count += 1;
                self.statistics.resource_limit_hit_count += u64::from(is_unknown);
                if !is_unknown || attempt == settings.retries_max {
                    break result;
                }
                attempt += 1;
            }
            self.replace_solver(settings.create_solver(attempt));
        };
        self.query_count += 1;
        let is_modified = attempt > 0 || settings != self.settings || matches!(result, SolverResult::Unknown(_));
        if is_modified || self.query_count.is_multiple_of(settings.queries_per_solver) {
            self.replace_solver(self.settings.create_solver(0));
        }
        self.statistics.solving_time += started.elapsed();
        result
    }

    fn replace_solver(&mut self, solver: Solver) {
        self.solver = solver;
        self.statistics.solver_replacement_count += 1;
    }

    fn check(&self, formula: &Formula, goal: &Bool) -> SolverResult {
        self.solver.push();
        formula.assertions.iter().for_each(|assertion| self.solver.assert(assertion));
        self.solver.assert(goal);
        let result = match self.solver.check() {
            SatResult::Unsat => SolverResult::Proved,
            SatResult::Sat => self.extract_refutation(formula),
            SatResult::Unknown => {
                SolverResult::Unknown(self.solver.get_reason_unknown().unwrap_or_else(|| "no reason given".to_owned()))
            }
        };
        // An error means that the scope was never opened, so the solver keeps this formula and must be replaced.
        self.solver.pop(1).map_or_else(|fault| SolverResult::Unknown(fault.to_string()), |()| result)
    }

    fn extract_refutation(&self, formula: &Formula) -> SolverResult {
        let Some(model) = self.solver.get_model() else {
            return SolverResult::Unknown("satisfiable without a model".to_owned());
        };
        let differs = |(label, violation): &(ViolationLabel, Bool)| {
            let value = model.eval(violation, true).and_then(|value| value.as_bool());
            (value == Some(true)).then_some(*label)
        };
        SolverResult::Refuted(formula.violations.iter().filter_map(differs).collect())
    }
}
