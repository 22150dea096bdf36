//! The report of the contention strategy benchmark.

use std::collections::BTreeMap;

use client::strategy::StrategyConfig;
use serde::{Deserialize, Serialize};

use super::load::ScenarioResult;
use super::model::TransactionCosts;
use bench::report::Report;

/// Largest relative deviation from the model for [`ExpectedRelation::About`].
const RELATIVE_TOLERANCE: f64 = 0.05;

/// The JSON name of the figure that compares throughput with the slow-ledger model. Figures in different reports are
/// matched by name, so it must not change.
pub(crate) const SLOW_LEDGER_THROUGHPUT_KEY: &str = "throughput, by the document";

/// Converts a metric's name in the JSON report to the name shown in tables.
pub(crate) fn display_name(figure: &str) -> &str {
    if figure == SLOW_LEDGER_THROUGHPUT_KEY { "throughput, by the slow-ledger model" } else { figure }
}

/// How a measured value is expected to compare with the cost model's prediction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExpectedRelation {
    /// The measured value must be within 5 % of the prediction.
    About,
    /// The measured value must not exceed the prediction.
    AtMost,
    /// The measured value must not be below the prediction.
    AtLeast,
    /// Any measured value is acceptable. The prediction is shown only for comparison.
    Beside,
}

/// One row of a benchmark report: a measured metric and the cost model's prediction for it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FigureRow {
    /// The name of the contention strategy.
    pub strategy: String,
    /// The name of the measured metric, such as throughput.
    pub figure: String,
    /// The model's prediction, if it makes one.
    pub model: Option<f64>,
    /// The measured value.
    pub measured: f64,
    /// The unit of the predicted and the measured value.
    pub unit: String,
    /// How the measured value is expected to compare with the prediction.
    pub wanted: ExpectedRelation,
    /// The samples behind `measured`: one per run, or one per time interval if there was only one run. Empty if the
    /// metric was measured only once.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub samples: Vec<f64>,
}

impl FigureRow {
    /// Creates a row that compares `measured` with the prediction `model`.
    #[must_use]
    pub fn new(
        strategy: &str,
        figure: impl Into<String>,
        unit: &str,
        expected: ExpectedRelation,
        model: f64,
        measured: f64,
    ) -> Self {
        Self {
            strategy: strategy.to_owned(),
            figure: figure.into(),
            model: Some(model),
            measured,
            unit: unit.to_owned(),
            wanted: expected,
            samples: Vec::new(),
        }
    }

    /// Attaches the samples from which the measured value was derived.
    #[must_use]
    pub fn with_samples(self, samples: Vec<f64>) -> Self {
        Self { samples, ..self }
    }

    /// Creates a row for a metric that the cost model does not predict.
    #[must_use]
    pub fn without_prediction(strategy: &str, figure: impl Into<String>, unit: &str, measured: f64) -> Self {
        let expected = ExpectedRelation::Beside;
        Self { model: None, ..Self::new(strategy, figure, unit, expected, 0.0, measured) }
    }

    /// Returns whether the measured value compares with the prediction as expected. A row without a prediction always
    /// passes.
    pub fn meets_expectation(&self) -> bool {
        let Some(model) = self.model else { return true };
        let tolerance = model.abs() * RELATIVE_TOLERANCE;
        match self.wanted {
            ExpectedRelation::About => (self.measured - model).abs() <= tolerance,
            ExpectedRelation::AtMost => self.measured <= model,
            ExpectedRelation::AtLeast => self.measured >= model,
            ExpectedRelation::Beside => true,
        }
    }

    /// Whether the figure is a time or a rate, which depends on the machine.
    fn is_time_or_rate(&self) -> bool {
        self.unit == "ms" || self.unit == "s" || self.unit.ends_with("/s")
    }

    /// Explains why the measured value misses the expectation. The machine's processing time adds to the modelled
    /// delays, so it can only explain a result that is slower than predicted.
    #[must_use]
    pub fn explain_deviation(&self, slowdown: u32) -> String {
        let Self { strategy, figure, unit, .. } = self;
        let ratio = self.ratio().unwrap_or(1.0);
        let deviation = format!("{strategy}, {figure}: {:+.1} % from the model", (ratio - 1.0) * 100.0);
        let slower = if unit.ends_with("/s") { 1.0 / ratio - 1.0 } else { ratio - 1.0 };
        if self.wanted == ExpectedRelation::About && self.is_time_or_rate() && slower > 0.0 {
            let suggested_slowdown = (slower / RELATIVE_TOLERANCE).ceil() * f64::from(slowdown);
            format!(
                "{deviation}. The run is slower because this machine's processing time adds to the modelled \
                 delays. Use --slowdown {suggested_slowdown:.0} to reduce that effect."
            )
        } else {
            format!(
                "{deviation}. This machine's processing time does not explain the difference. Repeat the run on \
                 its own with --part."
            )
        }
    }

    /// Returns the measured value divided by the prediction, or `None` if the prediction is missing or zero.
    pub fn ratio(&self) -> Option<f64> {
        self.model.filter(|model| *model != 0.0).map(|model| self.measured / model)
    }
}

/// The measured and the predicted value at one x coordinate of a chart.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct CurvePoint {
    /// The position on the horizontal axis.
    pub at: f64,
    /// The value that the cost model predicts, if any.
    pub model: Option<f64>,
    /// The measured value.
    pub measured: f64,
}

/// A series of measured and predicted values, drawn as a chart in the report.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Curve {
    /// The title of the chart.
    pub title: String,
    /// The label of the horizontal axis.
    pub along: String,
    /// The label of the vertical axis.
    pub value: String,
    /// The points, from left to right.
    pub points: Vec<CurvePoint>,
}

impl Curve {
    /// Creates an empty curve of throughput against shard count, for the `shards` strategy with batch size `batch`.
    #[must_use]
    pub fn for_shard_pool(batch: usize) -> Self {
        Self {
            title: format!("The knee of the shard pool, batches of {batch}"),
            along: "shards".to_owned(),
            value: "settlements per second".to_owned(),
            points: Vec::new(),
        }
    }
}

/// The report of `bench strategies`, `bench synchrony` or `bench scale`, with the results of all scenarios.
#[derive(Debug, Clone, Default, Serialize)]
pub struct StrategiesReport {
    /// The name of the benchmark.
    pub workload: String,
    /// The benchmark mode: `calibrated`, `native`, `synchrony` or `scale`.
    pub mode: String,
    /// The benchmark's settings, such as command-line options, by name.
    pub settings: BTreeMap<String, String>,
    /// One row for each measured figure.
    pub rows: Vec<FigureRow>,
    /// The data series that the HTML report plots as charts.
    pub curves: Vec<Curve>,
    /// The cost model fitted to the ledger's measured throughput. Only native (full-speed) mode sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fitted: Option<TransactionCosts>,
    /// The results of each scenario.
    pub runs: Vec<ScenarioResult>,
    /// Notes that explain why a figure misses its expectation or differs from the model.
    pub remarks: Vec<String>,
    /// The result of auditing the ledger's final state, together with all problems found during the benchmark.
    pub audit: Report,
}

impl StrategiesReport {
    /// Creates an empty report for the given benchmark mode.
    #[must_use]
    pub fn new(mode: &str) -> Self {
        let audit = Report { audit_skipped: true, ..Report::default() };
        Self { workload: "bench strategies".to_owned(), mode: mode.to_owned(), audit, ..Self::default() }
    }

    /// Adds the results of a scenario. Failed settlements count as problems, except with the `naive` strategy, which is
    /// expected to fail.
    pub fn add_run(&mut self, measured: ScenarioResult) {
        self.audit.unknown += measured.unknown;
        if measured.strategy != StrategyConfig::Naive.name() {
            let failed = measured.failed.iter();
            let lines =
                failed.map(|(reason, count)| format!("{}: {count} settlements failed: {reason}", measured.scenario));
            self.audit.problems.extend(lines);
        }
        self.runs.push(measured);
    }

    /// Returns the rows whose measured value misses the expectation.
    pub fn failing_rows(&self) -> impl Iterator<Item = &FigureRow> {
        self.rows.iter().filter(|row| !row.meets_expectation())
    }

    /// Returns whether the benchmark passed. The audit must find no unknown outcomes, lost transactions, locked funds
    /// or unbalanced totals.
    ///
    /// In calibrated mode, the measurements must also meet their upper and lower bounds. Times and rates are exempt,
    /// because they depend on the machine's speed: a miss only adds a remark.
    pub fn has_passed(&self) -> bool {
        let is_bound = |row: &FigureRow| {
            matches!(row.wanted, ExpectedRelation::AtMost | ExpectedRelation::AtLeast) && !row.is_time_or_rate()
        };
        self.audit.has_passed() && (self.mode != "calibrated" || !self.failing_rows().any(is_bound))
    }

    /// The report as JSON.
    ///
    /// # Panics
    /// Never: JSON can represent every field.
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("numbers, texts and maps of them are JSON")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_settlements_fail_the_report_except_with_the_naive_strategy() {
        for (strategy, problems) in [("bookkeeping:1", 1), ("naive", 0)] {
            let mut report = StrategiesReport::new("synchrony");
            let failed = BTreeMap::from([("no funds".to_owned(), 3)]);
            report.add_run(ScenarioResult { strategy: strategy.to_owned(), failed, ..ScenarioResult::default() });
            assert_eq!((report.audit.problems.len(), report.has_passed()), (problems, problems == 0), "{strategy}");
        }
    }

    #[test]
    fn the_slowdown_flag_is_suggested_only_for_results_slower_than_predicted() {
        for (unit, measured, slower) in
            [("ms", 112.0, true), ("ms", 90.0, false), ("1/s", 90.0, true), ("", 112.0, false)]
        {
            let reason =
                FigureRow::new("serial", "figure", unit, ExpectedRelation::About, 100.0, measured).explain_deviation(2);
            assert_eq!(reason.contains("--slowdown 6"), slower, "{reason}");
        }
    }

    #[test]
    fn a_row_passes_only_if_its_measurement_is_within_the_predicted_bounds() {
        for (expected, model, measured, holds) in [
            (ExpectedRelation::About, 100.0, 104.9, true),
            (ExpectedRelation::About, 100.0, 94.9, false),
            (ExpectedRelation::AtMost, 20.0, 20.0, true),
            (ExpectedRelation::AtMost, 20.0, 20.1, false),
            (ExpectedRelation::AtLeast, 0.99, 1.0, true),
            (ExpectedRelation::AtLeast, 0.99, 0.98, false),
            (ExpectedRelation::Beside, 1.0, 900.0, true),
        ] {
            assert_eq!(
                FigureRow::new("s", "f", "u", expected, model, measured).meets_expectation(),
                holds,
                "{expected:?} {measured}"
            );
        }
    }
}
