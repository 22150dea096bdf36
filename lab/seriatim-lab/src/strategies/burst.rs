//! Burst scenarios, in which 1,000 settlements start at once. Both the calibrated and the native benchmark use them.

use client::strategy::{CostModel, PlanBounds, SplitPlan, StrategyConfig};
use seams::saturating;

use super::load::ScenarioResult;
use super::participants::Participants;
use super::report::{ExpectedRelation, FigureRow, StrategiesReport};
use super::sizes::SizeDistribution;
use super::{ArrivalPattern, Scenario};
use bench::report::{u64_to_f64, usize_to_f64};

/// Number of settlements in a burst.
pub(super) const SETTLEMENT_COUNT: usize = 1_000;
/// The maximum number of positions that one transaction creates when the `split` strategy divides a position.
const FAN_OUT_MAX: usize = 1_000;

/// Returns a burst scenario in which each settlement sells one unit.
pub(super) fn scenario(name: impl Into<String>, strategy: StrategyConfig) -> Scenario {
    Scenario::new(name, strategy, ArrivalPattern::Burst { count: SETTLEMENT_COUNT }).with_proposals_per_transaction(50)
}

/// Returns a burst scenario whose last request sells the entire remaining balance while the one-unit requests are still
/// in flight.
pub(super) fn scenario_with_large_last_request(name: impl Into<String>, strategy: StrategyConfig) -> Scenario {
    let ones = saturating::to_u64(SETTLEMENT_COUNT - 1);
    let total = saturating::to_u64(Participants::initial_stock());
    scenario(name, strategy)
        .with_size_distribution(SizeDistribution::OnesThenAll { unit_request_count: ones, initial_balance: total })
}

/// Returns the report rows for a burst under the `naive` strategy, in which all requests spend the same position and
/// exactly one should commit.
pub(super) fn naive_strategy_rows(label: &str, measured: &ScenarioResult) -> [FigureRow; 3] {
    let losers = u64_to_f64(measured.winners.values().sum());
    let row = |figure, expected, actual| FigureRow::new(label, figure, "", ExpectedRelation::About, expected, actual);
    [
        row("commits of 1,000", 1.0, u64_to_f64(measured.settled)),
        row("losers of 1,000 that name a winner", 999.0, losers),
        row("winners that the losers name", 1.0, usize_to_f64(measured.winners.len())),
    ]
}

/// The report label of the burst that uses the fastest [`SplitPlan`]. The label omits the plan's details, so that
/// reports stay comparable.
pub(super) const PLANNED_BURST_LABEL: &str = "1,000, the planner's plan";

/// Computes the fastest way to split one position for a burst of settlements, and describes the resulting plan in the
/// report.
pub(super) fn plan_fastest_split(model: &CostModel, report: &mut StrategiesReport) -> SplitPlan {
    let bounds = PlanBounds { fan_out_max: FAN_OUT_MAX, batch_max: model.settlements_max };
    let plan = SplitPlan::fastest(SETTLEMENT_COUNT, model, &bounds);
    let tree = plan.fan_outs.iter().map(usize::to_string).collect::<Vec<_>>().join(" × ");
    let tree = if tree.is_empty() { "one position".to_owned() } else { format!("a tree of {tree} positions") };
    report.remarks.push(format!(
        "For {SETTLEMENT_COUNT} settlements, the planner chose {tree} and batches of {}.",
        plan.batch
    ));
    plan
}
