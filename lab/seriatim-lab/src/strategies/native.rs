//! Measures the strategies on a ledger at full speed. A cost model is fitted to the ledger, and each result is reported
//! next to the predictions of the fitted model and the slow-ledger model.

use std::time::Duration;

use client::strategy::{CostModel, StrategyConfig};

use super::load::{Performance, ScenarioResult, run};
use super::model::{Costs, fit};
use super::report::{Curve, CurvePoint, ExpectedRelation, FigureRow, SLOW_LEDGER_THROUGHPUT, StrategiesReport};
use super::sizes::SizeDistribution;
use super::testbed::Testbed;
use super::{ArrivalPattern, Scenario, batch_of, burst, participants};
use crate::compare::median;
use bench::report::{count, whole};

/// The batch sizes to measure. They are shuffled so that batch size does not correlate with the ledger's growth during
/// the benchmark.
const SWEEP_BATCH_SIZES: [usize; 7] = [10, 100, 1, 50, 5, 25, 2];
/// The number of hot parties in batched per-position runs. Like `HOT_POSITIONS_UNBATCHED`, it is enough to saturate the
/// ledger.
const HOT_POSITIONS: usize = 128;
const HOT_POSITIONS_UNBATCHED: usize = 512;
/// The number of full bookkeeping batches in flight at once. It equals the shard count of the fastest shard pool.
const BOOKKEEPING_BATCHES: usize = 16;
/// Batches in flight per position: one settles, the next is proposed, and the others wait.
const BATCHES_PER_POSITION: usize = 4;
/// The maximum number of settlements in flight: as many as the fastest ledger settles in one second.
const IN_FLIGHT_MAX: usize = 40_000;
/// The median settlement quantity, in minor units. With `SIZE_SIGMA`, one quantity in a hundred is more than ten times
/// the median.
const SIZE_MEDIAN: f64 = 1_000.0;
const SIZE_SIGMA: f64 = 1.0;
const SIZE_DISTRIBUTION: SizeDistribution = SizeDistribution::LogNormal { median: SIZE_MEDIAN, sigma: SIZE_SIGMA };
/// Share of the peak rate to offer in an open loop, in percent.
const OFFERED_PERCENT: u32 = 70;
/// The percentage of the peak rate offered in a second open-loop run, which shows whether the peak is an artefact of
/// closed-loop measurement.
const NEAR_PEAK_PERCENT: u32 = 95;
/// The highest p99 latency, at [`OFFERED_PERCENT`] of peak throughput, that incurs no ranking penalty. Strategies are
/// ranked by peak throughput, which is divided by N if the latency is N times this limit.
const P99_MAX_MS: f64 = 100.0;
/// The number of latency runs for each of the best strategies, each on a new ledger. One run is too short, because its
/// p99 varies by half depending on whether a flush occurs during the run.
pub const LATENCY_RUNS: usize = 3;
/// Factor by which the warm-up before a latency run is longer: new nodes allocate most of their memory in the first ten seconds.
const COLD_WARM_UP_FACTOR: u32 = 5;

/// A figure's name, its unit, and the function that extracts its value.
type FigureDefinition = (&'static str, &'static str, fn(&Performance) -> f64);

/// The settings of native mode, which benchmarks the strategies on a cluster at full speed.
#[derive(Debug, Clone)]
pub struct NativeOptions {
    /// Duration of each run's measurement.
    pub length: Duration,
    /// Time before the measurement, excluded from every figure.
    pub warm_up: Duration,
    /// The strategies to measure besides the sweep. All but `per-position` have one hot party.
    pub strategies: Vec<StrategyConfig>,
    /// Whether to start with a sweep over batch sizes, to which a cost model is fitted.
    pub sweep: bool,
    /// Settlements per second to offer each strategy in an open loop, instead of a search for its peak.
    pub rate: Option<u32>,
}

/// The strategies that are measured by default.
#[must_use]
pub fn strategies() -> Vec<StrategyConfig> {
    let texts = [
        "naive",
        "serial",
        "split",
        "batching:200",
        "per-position:1",
        "per-position:50",
        "bookkeeping:1",
        "bookkeeping:50",
        "bookkeeping:200",
        "shards:1:50",
        "shards:4:1",
        "shards:4:50",
        "shards:4:200",
        "shards:16:1",
        "shards:16:50",
        "shards:16:200",
        "shards:64:1",
        "shards:64:50",
        "shards:256:1",
        "p99:64:1",
        "p99:64:50",
        "command",
    ];
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}

/// Receives the progress of a measurement.
pub trait NativeObserver: Sync {
    /// Called when a run starts. `number` counts from 1 to `total_runs`.
    fn begins(&self, name: &str, number: usize, of: usize);
}

/// The best strategy so far under one constraint.
#[derive(Debug, Clone)]
pub struct BestStrategy {
    /// The condition under which strategies are compared.
    pub constraint: &'static str,
    /// The highest-scoring strategy under this constraint.
    pub strategy: StrategyConfig,
    /// The closed-loop run that measured the strategy's peak throughput.
    pub peak: ScenarioResult,
    /// The strategy's peak throughput after the latency penalty (see [`P99_MAX_MS`]).
    score: f64,
    /// The open-loop runs that measured the strategy's latency below its peak throughput.
    pub below_peak: Vec<ScenarioResult>,
}

impl BestStrategy {
    /// The row's label. It does not name the strategy, so that reports stay comparable.
    fn label(&self) -> String {
        format!("best on {}", self.constraint)
    }
}

/// The labels of the categories in which strategies are ranked.
const CONSTRAINTS: [&str; 2] = ["one position with constraints", "one position under a grant"];
const CONSTRAINED_POSITION_INDEX: usize = 0;
const GRANTED_POSITION_INDEX: usize = 1;

/// Runs the strategy benchmark in native (full-speed) mode. The caller supplies a testbed for each measurement.
pub struct NativeBenchmark<'a> {
    options: &'a NativeOptions,
    observer: &'a dyn NativeObserver,
    report: &'a mut StrategiesReport,
    costs: Option<Costs>,
    best: [Option<BestStrategy>; CONSTRAINTS.len()],
    begun: usize,
    of: usize,
}

impl std::fmt::Debug for NativeBenchmark<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Native").field("begun", &self.begun).field("of", &self.of).finish_non_exhaustive()
    }
}

impl<'a> NativeBenchmark<'a> {
    /// Creates the benchmark and counts the runs that it will perform.
    #[must_use]
    pub fn new(options: &'a NativeOptions, observer: &'a dyn NativeObserver, report: &'a mut StrategiesReport) -> Self {
        let swept = if options.sweep { 2 * SWEEP_BATCH_SIZES.len() } else { 0 };
        let compete = |constraint| options.strategies.iter().any(|one| constraint_of(one) == Some(constraint));
        let best = [CONSTRAINED_POSITION_INDEX, GRANTED_POSITION_INDEX]
            .into_iter()
            .filter(|constraint| compete(*constraint))
            .count();
        let runs = |strategy| if options.rate.is_some() { 1 } else { runs_of(strategy) };
        let runs = options.strategies.iter().map(runs).sum::<usize>();
        let of = swept + runs + if options.rate.is_some() { 0 } else { best * LATENCY_RUNS };
        report.remarks.push(format!(
            "Except in bursts, sizes are log-normal with a median of {SIZE_MEDIAN} and a sigma of {SIZE_SIGMA}. A closed \
             loop finds each strategy's peak throughput, and open loops then offer {OFFERED_PERCENT} % and \
             {NEAR_PEAK_PERCENT} % of that peak. Strategies are ranked by peak throughput, divided by N if the \
             open-loop p99 latency exceeded {P99_MAX_MS} ms by a factor of N."
        ));
        Self { options, observer, report, costs: None, best: [const { None }; CONSTRAINTS.len()], begun: 0, of }
    }

    /// The report so far.
    pub fn report(&mut self) -> &mut StrategiesReport {
        self.report
    }

    /// The best strategy so far under each constraint.
    #[must_use]
    pub fn best(&self) -> Vec<BestStrategy> {
        self.best.iter().flatten().cloned().collect()
    }

    async fn measure(
        &mut self,
        testbed: &Testbed,
        scenario: &Scenario,
    ) -> Result<ScenarioResult, participants::ScenarioFault> {
        self.begun += 1;
        self.observer.begins(&scenario.name, self.begun, self.of);
        let measured = run(testbed, scenario).await?;
        self.report.add(measured.clone());
        Ok(measured)
    }

    fn closed(&self, in_flight: usize) -> ArrivalPattern {
        ArrivalPattern::ClosedLoop { in_flight, warm_up: self.options.warm_up, length: self.options.length }
    }

    /// Measures batches of every size, one after another on a single position, and on enough positions to keep the ledger busy.
    /// The costs that are fitted to the result predict the later runs.
    pub async fn sweep(&mut self, testbed: &Testbed) -> Result<(), participants::ScenarioFault> {
        let (mut alone, mut busy) = (Vec::new(), Vec::new());
        for batch in SWEEP_BATCH_SIZES {
            let strategy = StrategyConfig::PerPosition { batch, linger: Duration::from_millis(1) };
            let one = Scenario::new(
                format!("sweep: one position, batches of {batch}"),
                strategy.clone(),
                self.closed(in_flight(&strategy, 1)),
            );
            alone
                .push((batch, self.measure(testbed, &one.with_sizes(SIZE_DISTRIBUTION)).await?.settlements_per_second));
            let name = format!("sweep: {HOT_POSITIONS} positions, batches of {batch}");
            let load = self.closed(in_flight(&strategy, HOT_POSITIONS));
            let many = Scenario::new(name, strategy, load).with_parties(HOT_POSITIONS).with_sizes(SIZE_DISTRIBUTION);
            busy.push((batch, self.measure(testbed, &many).await?.settlements_per_second));
        }
        alone.sort_by_key(|(batch, _)| *batch);
        busy.sort_by_key(|(batch, _)| *batch);
        let costs = fit(&alone, &busy);
        self.report.fitted = costs;
        let Some(costs) = costs else {
            self.report.remarks.push("the sweep has no linear fit, so there are no predictions".to_owned());
            return Ok(());
        };
        self.costs = Some(costs);
        let label = "fitted costs";
        for (figure, unit, value) in [
            ("fixed_tx: latency of a transaction", "ms", costs.latency_fixed * 1e3),
            ("var_tx: latency that a settlement adds", "ms", costs.latency_per_settlement * 1e3),
            ("max_throughput: transactions that settle nothing", "1/s", 1.0 / costs.work_fixed),
            ("work of a settlement, in transactions", "", costs.work_per_settlement / costs.work_fixed),
        ] {
            self.report.rows.push(FigureRow::alone(label, figure, unit, value));
        }
        self.curve("Batches one after another on one position", &alone, |batch| costs.serial_rate(batch));
        self.curve("Batches on many positions", &busy, |batch| costs.capacity(batch));
        Ok(())
    }

    fn curve(&mut self, title: &str, measured: &[(usize, f64)], model: impl Fn(usize) -> f64) {
        let point = |(batch, measured): &(usize, f64)| CurvePoint {
            at: count(*batch),
            model: Some(model(*batch)),
            measured: *measured,
        };
        self.report.curves.push(Curve {
            title: title.to_owned(),
            along: "settlements per transaction".to_owned(),
            value: "settlements per second".to_owned(),
            points: measured.iter().map(point).collect(),
        });
    }

    /// Measures one strategy's peak throughput in a closed loop, then offers two fractions of that peak in an open
    /// loop. Strategies in the "one position with constraints" category also settle the whole holding while other
    /// settlements are in flight. `serial` has no open-loop runs, because requests would only queue. `naive` and
    /// `split` run one burst each.
    pub async fn strategy(
        &mut self,
        testbed: &Testbed,
        strategy: &StrategyConfig,
    ) -> Result<(), participants::ScenarioFault> {
        if *strategy == StrategyConfig::Naive {
            return self.naive(testbed).await;
        }
        if let StrategyConfig::Split { gather, .. } = strategy {
            return self.split(testbed, *gather).await;
        }
        if let Some(rate) = self.options.rate {
            let label = format!("{rate}/s");
            let run =
                self.offered(testbed, strategy, rate, self.options.warm_up, format!("{strategy} at {label}")).await?;
            self.report.rows.push(wasted(&strategy.to_string(), &run));
            self.report_offered(&strategy.to_string(), &label, &[run]);
            return Ok(());
        }
        let peak = self.peak(testbed, strategy).await?;
        let mut score = peak.settlements_per_second;
        if *strategy != StrategyConfig::Serial {
            let run = self.below_peak(testbed, strategy, &peak, (OFFERED_PERCENT, self.options.warm_up), "").await?;
            score /= (run.latency_ms.p99 / P99_MAX_MS).max(1.0);
            self.report_below_peak(&strategy.to_string(), OFFERED_PERCENT, &[run]);
            let offered = (NEAR_PEAK_PERCENT, self.options.warm_up);
            let run = self.below_peak(testbed, strategy, &peak, offered, "").await?;
            self.report_below_peak(&strategy.to_string(), NEAR_PEAK_PERCENT, &[run]);
        }
        let Some(kind) = constraint_of(strategy) else { return Ok(()) };
        if kind == CONSTRAINED_POSITION_INDEX {
            self.large(testbed, strategy).await?;
        }
        if let (Some(constraint), Some(best)) = (CONSTRAINTS.get(kind), self.best.get_mut(kind))
            && best.as_ref().is_none_or(|best| best.score < score)
        {
            *best = Some(BestStrategy { constraint, strategy: strategy.clone(), peak, score, below_peak: Vec::new() });
        }
        Ok(())
    }

    async fn naive(&mut self, testbed: &Testbed) -> Result<(), participants::ScenarioFault> {
        let measured = self.measure(testbed, &burst::of("naive", StrategyConfig::Naive)).await?;
        self.report.rows.extend(burst::naive_rows("naive", &measured));
        Ok(())
    }

    /// Measures a burst with the fastest split plan for the fitted costs, or for the slow-ledger model if no costs were
    /// fitted.
    async fn split(&mut self, testbed: &Testbed, gather: Duration) -> Result<(), participants::ScenarioFault> {
        let fitted = self.costs.as_ref().map(Costs::model);
        let plan = burst::plan(&fitted.unwrap_or(CostModel::SLOW_LEDGER), self.report);
        let predicted =
            fitted.map(|model| (gather + plan.predict(burst::SETTLEMENT_COUNT, &model)).as_secs_f64() * 1e3);
        let strategy = StrategyConfig::Split { plan: Some(plan), gather };
        let measured = self.measure(testbed, &burst::of("split", strategy)).await?;
        let row = FigureRow::alone("split", burst::PLANNED_BURST_LABEL, "ms", measured.burst_seconds * 1e3);
        self.report.rows.push(FigureRow { model: predicted, ..row });
        self.report.rows.push(wasted("split", &measured));
        Ok(())
    }

    async fn large(&mut self, testbed: &Testbed, strategy: &StrategyConfig) -> Result<(), participants::ScenarioFault> {
        let name = format!("{strategy}, one of all that 999 leave");
        let measured = self.measure(testbed, &burst::with_large_last(name, strategy.clone())).await?;
        let figure = "999 small ones at once, and one of all that they leave";
        self.report.rows.push(FigureRow::alone(&strategy.to_string(), figure, "ms", measured.burst_seconds * 1e3));
        Ok(())
    }

    /// Measures peak throughput in a closed loop, with enough settlements in flight to fill all of the strategy's
    /// concurrent transactions.
    async fn peak(
        &mut self,
        testbed: &Testbed,
        strategy: &StrategyConfig,
    ) -> Result<ScenarioResult, participants::ScenarioFault> {
        let parties = parties_of(strategy);
        let in_flight = in_flight(strategy, parties);
        let scenario = Scenario::new(strategy.to_string(), strategy.clone(), self.closed(in_flight));
        let measured = self.measure(testbed, &scenario.with_parties(parties).with_sizes(SIZE_DISTRIBUTION)).await?;
        let (label, rate) = (strategy.to_string(), measured.settlements_per_second);
        let rates = measured.samples(|part| part.settlements_per_second);
        let predicted = self.costs.as_ref().and_then(|costs| costs.rate(strategy, parties));
        if let StrategyConfig::Shards { target, batch, .. } = strategy {
            self.knee(*batch, CurvePoint { at: count(*target), model: predicted, measured: rate });
        }
        let by_fit = match predicted {
            Some(predicted) => FigureRow::new(
                &label,
                "throughput, predicted by the fit",
                "1/s",
                ExpectedRelation::Beside,
                predicted,
                rate,
            ),
            None => FigureRow::alone(&label, "throughput", "1/s", rate),
        };
        self.report.rows.push(by_fit.with_samples(rates.clone()));
        if let Some(model) = Costs::from(CostModel::SLOW_LEDGER).rate(strategy, parties) {
            let row = FigureRow::new(&label, SLOW_LEDGER_THROUGHPUT, "1/s", ExpectedRelation::Beside, model, rate);
            self.report.rows.push(row.with_samples(rates));
        }
        // in a closed loop, the mean latency is the number in flight divided by the rate, whatever the strategy does
        self.report.rows.push(FigureRow::alone(&label, "in flight, closed loop", "", count(in_flight)));
        let (p50, p99) = (measured.latency_ms.p50, measured.latency_ms.p99);
        self.report.rows.extend([
            FigureRow::alone(&label, "settlement latency p50, closed loop", "ms", p50)
                .with_samples(measured.samples(|part| part.latency_ms.p50)),
            FigureRow::alone(&label, "settlement latency p99, closed loop", "ms", p99)
                .with_samples(measured.samples(|part| part.latency_ms.p99)),
            wasted(&label, &measured),
        ]);
        Ok(measured)
    }

    /// Adds a shard pool's measurement to the throughput curve for its batch size.
    fn knee(&mut self, batch: usize, point: CurvePoint) {
        let mut knee = Curve::knee(batch);
        let curves = &mut self.report.curves;
        if let Some(index) = curves.iter().position(|curve| curve.title == knee.title) {
            knee = curves.remove(index);
        }
        knee.points.push(point);
        knee.points.sort_by(|one, other| one.at.total_cmp(&other.at));
        curves.push(knee);
    }

    /// Offers a share of the strategy's peak rate, in an open loop.
    async fn below_peak(
        &mut self,
        testbed: &Testbed,
        strategy: &StrategyConfig,
        peak: &ScenarioResult,
        (percent, warm_up): (u32, Duration),
        which: &str,
    ) -> Result<ScenarioResult, participants::ScenarioFault> {
        let rate = whole(peak.settlements_per_second * f64::from(percent) / 100.0);
        let rate = u32::try_from(rate).unwrap_or(u32::MAX).max(1);
        let name = format!("{strategy} at {percent} % of its peak{which}");
        self.offered(testbed, strategy, rate, warm_up, name).await
    }

    /// Offers a fixed rate, in an open loop.
    async fn offered(
        &mut self,
        testbed: &Testbed,
        strategy: &StrategyConfig,
        rate: u32,
        warm_up: Duration,
        name: String,
    ) -> Result<ScenarioResult, participants::ScenarioFault> {
        let load = ArrivalPattern::OpenLoop { rate, warm_up, length: self.options.length };
        let scenario = Scenario::new(name, strategy.clone(), load);
        self.measure(testbed, &scenario.with_parties(parties_of(strategy)).with_sizes(SIZE_DISTRIBUTION)).await
    }

    fn report_below_peak(&mut self, label: &str, percent: u32, runs: &[ScenarioResult]) {
        self.report_offered(label, &format!("{percent} %"), runs);
    }

    /// Reports the medians over runs at a fixed rate.
    fn report_offered(&mut self, label: &str, rate: &str, runs: &[ScenarioResult]) {
        let figures: [FigureDefinition; 4] = [
            ("throughput", "1/s", |performance| performance.settlements_per_second),
            ("settlement latency p50", "ms", |performance| performance.latency_ms.p50),
            ("settlement latency p95", "ms", |performance| performance.latency_ms.p95),
            ("settlement latency p99", "ms", |performance| performance.latency_ms.p99),
        ];
        for (figure, unit, value) in figures {
            let of_runs: Vec<f64> = runs.iter().map(|run| value(&run.performance())).collect();
            let median = median(&of_runs).unwrap_or_default();
            let samples = if let [only] = runs { only.samples(value) } else { of_runs };
            let offered = runs.iter().find_map(|run| run.offered_per_second).filter(|_| unit == "1/s");
            let row = FigureRow::alone(label, format!("{figure} at {rate}"), unit, median).with_samples(samples);
            self.report.rows.push(FigureRow { model: offered, ..row });
        }
        // adding 0.0 turns the -0.0 of an empty sum into 0.0
        let rejected = 0.0 + runs.iter().flat_map(|run| run.rejected_per_second.values()).sum::<f64>();
        let figure = format!("rejected at {rate}");
        self.report.rows.push(FigureRow::alone(label, figure, "1/s", rejected / count(runs.len())));
    }

    /// Measures the latency of one of the best strategies once more, below its peak.
    pub async fn latency(
        &mut self,
        testbed: &Testbed,
        best: &mut BestStrategy,
    ) -> Result<(), participants::ScenarioFault> {
        let which = format!(", run {}", best.below_peak.len() + 1);
        let offered = (OFFERED_PERCENT, self.options.warm_up * COLD_WARM_UP_FACTOR);
        best.below_peak.push(self.below_peak(testbed, &best.strategy, &best.peak, offered, &which).await?);
        Ok(())
    }

    /// Reports the medians and the highest p99 of the runs made by [`Self::measure_latency`].
    pub fn report_latency(&mut self, best: &BestStrategy) {
        let label = best.label();
        self.report.remarks.push(format!("The {label} is {}.", best.strategy));
        let peak = FigureRow::alone(&label, "peak throughput", "1/s", best.peak.settlements_per_second);
        self.report.rows.push(peak.with_samples(best.peak.samples(|part| part.settlements_per_second)));
        self.report_below_peak(&label, OFFERED_PERCENT, &best.below_peak);
        let slowest = best.below_peak.iter().map(|run| run.latency_ms.p99).max_by(f64::total_cmp).unwrap_or_default();
        let figure = format!("p99 at {OFFERED_PERCENT} %, slowest run");
        self.report.rows.push(FigureRow::alone(&label, figure, "ms", slowest));
    }
}

/// Number of hot parties with which a strategy is measured.
const fn parties_of(strategy: &StrategyConfig) -> usize {
    match strategy {
        StrategyConfig::PerPosition { batch: 1, .. } => HOT_POSITIONS_UNBATCHED,
        StrategyConfig::PerPosition { .. } => HOT_POSITIONS,
        StrategyConfig::Naive
        | StrategyConfig::Serial
        | StrategyConfig::Split { .. }
        | StrategyConfig::Command
        | StrategyConfig::Batching { .. }
        | StrategyConfig::Bookkeeping { .. }
        | StrategyConfig::Shards { .. }
        | StrategyConfig::P99 { .. } => 1,
    }
}

/// Returns the index in [`CONSTRAINTS`] of the category in which the strategy is ranked, or `None` if it is not ranked.
const fn constraint_of(strategy: &StrategyConfig) -> Option<usize> {
    match strategy {
        StrategyConfig::Batching { .. } | StrategyConfig::Shards { .. } | StrategyConfig::P99 { .. } => {
            Some(CONSTRAINED_POSITION_INDEX)
        }
        StrategyConfig::Bookkeeping { .. } => Some(GRANTED_POSITION_INDEX),
        StrategyConfig::Naive
        | StrategyConfig::Serial
        | StrategyConfig::PerPosition { .. }
        | StrategyConfig::Split { .. }
        | StrategyConfig::Command => None,
    }
}

fn wasted(label: &str, measured: &ScenarioResult) -> FigureRow {
    FigureRow::new(label, "wasted share of the order", "", ExpectedRelation::AtMost, 0.01, measured.wasted_share)
}

/// Returns the number of runs that [`NativeBenchmark::measure_strategy`] performs for the strategy.
fn runs_of(strategy: &StrategyConfig) -> usize {
    match strategy {
        StrategyConfig::Naive | StrategyConfig::Serial | StrategyConfig::Split { .. } => 1,
        StrategyConfig::PerPosition { .. } | StrategyConfig::Bookkeeping { .. } | StrategyConfig::Command => 3,
        StrategyConfig::Batching { .. } | StrategyConfig::Shards { .. } | StrategyConfig::P99 { .. } => 4,
    }
}

/// Settlements in flight in a closed loop: enough to fill every transaction that the strategy can have in progress.
fn in_flight(strategy: &StrategyConfig, parties: usize) -> usize {
    let lanes = match strategy {
        StrategyConfig::Shards { target, .. } | StrategyConfig::P99 { target, .. } => *target,
        // Bookkeeping does not limit its own concurrency, and more requests would only queue in the nodes.
        StrategyConfig::Bookkeeping { batch, .. } => (HOT_POSITIONS / (*batch).max(1)).max(BOOKKEEPING_BATCHES),
        StrategyConfig::Command => HOT_POSITIONS,
        StrategyConfig::Naive
        | StrategyConfig::Serial
        | StrategyConfig::Batching { .. }
        | StrategyConfig::PerPosition { .. }
        | StrategyConfig::Split { .. } => 1,
    };
    let each = BATCHES_PER_POSITION.saturating_mul(batch_of(strategy));
    each.saturating_mul(lanes).saturating_mul(parties).min(IN_FLIGHT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_strategy_that_can_be_named_has_a_bounded_load_and_a_predicted_rate() {
        let costs = Costs::from(CostModel::SLOW_LEDGER);
        let most = usize::MAX;
        for (text, load) in [
            ("serial".to_owned(), 4),
            ("shards:16:50".to_owned(), 3_200),
            ("bookkeeping:1".to_owned(), 512),
            ("bookkeeping:50".to_owned(), 3_200),
            (format!("batching:{most}"), IN_FLIGHT_MAX),
            (format!("shards:{most}:{most}"), IN_FLIGHT_MAX),
            (format!("p99:{most}:1"), IN_FLIGHT_MAX),
        ] {
            let strategy: StrategyConfig = text.parse().expect("a strategy");
            assert_eq!(in_flight(&strategy, 1), load, "{text}");
            let rate = costs.rate(&strategy, HOT_POSITIONS).expect("the model predicts a rate");
            assert!(rate.is_finite() && rate > 0.0, "{text}: {rate}");
        }
    }
}
