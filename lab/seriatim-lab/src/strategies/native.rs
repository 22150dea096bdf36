//! Measures the strategies on a ledger at full speed. A cost model is fitted to the ledger, and each result is reported
//! next to the predictions of the fitted model and the slow-ledger model.

use std::time::Duration;

use client::strategy::{CostModel, StrategyConfig};
use seams::saturating;

use super::load::{Performance, ScenarioResult, run};
use super::model::{TransactionCosts, fit};
use super::report::{Curve, CurvePoint, ExpectedRelation, FigureRow, SLOW_LEDGER_THROUGHPUT_KEY, StrategiesReport};
use super::sizes::SizeDistribution;
use super::testbed::Testbed;
use super::{ArrivalPattern, Scenario, batch_size, burst, participants};
use crate::compare::median;
use bench::report::{truncate_to_u64, usize_to_f64};

/// The batch sizes to measure. They are shuffled so that batch size does not correlate with the ledger's growth during
/// the benchmark.
const SWEEP_BATCH_SIZES: [usize; 7] = [10, 100, 1, 50, 5, 25, 2];
/// The number of sellers, each with one contended position, in batched runs of the `per-position` strategy. It is
/// enough to saturate the ledger.
const BATCHED_HOT_POSITION_COUNT: usize = 128;
const UNBATCHED_HOT_POSITION_COUNT: usize = 512;
/// The minimum number of concurrent batches for which the `bookkeeping` strategy's load is sized. It equals the shard
/// count at which the `shards` strategy is fastest.
const BOOKKEEPING_CONCURRENT_BATCHES_MIN: usize = 16;
/// The number of request batches in flight per position. One batch is being settled, the next is being proposed, and
/// the others are queued.
const BATCHES_PER_POSITION: usize = 4;
/// The maximum number of settlements in flight. It equals one second of the ledger's highest throughput.
const IN_FLIGHT_MAX: usize = 40_000;
/// The median of the log-normally distributed settlement quantities, in minor units. About 1 % of the quantities exceed
/// ten times the median.
const QUANTITY_MEDIAN: f64 = 1_000.0;
const QUANTITY_LOG_NORMAL_SIGMA: f64 = 1.0;
const QUANTITY_DISTRIBUTION: SizeDistribution =
    SizeDistribution::LogNormal { median: QUANTITY_MEDIAN, sigma: QUANTITY_LOG_NORMAL_SIGMA };
/// Share of the peak rate to offer in an open loop, in percent.
const OFFERED_LOAD_PERCENT: u32 = 70;
/// The percentage of the peak rate offered in a second open-loop run, which shows whether the peak is an artefact of
/// closed-loop measurement.
const NEAR_PEAK_LOAD_PERCENT: u32 = 95;
/// The highest p99 latency, at [`OFFERED_LOAD_PERCENT`] of peak throughput, that incurs no ranking penalty. Strategies
/// are ranked by peak throughput, which is divided by N if the latency is N times this limit.
const P99_LATENCY_MS_MAX: f64 = 100.0;
/// The number of latency runs for each of the best strategies, each on a new ledger. One run is too short, because its
/// p99 varies by half depending on whether a flush occurs during the run.
pub const LATENCY_RUN_COUNT: usize = 3;
/// The multiplier for the warm-up time of a latency run. These runs use new nodes, which allocate most of their memory
/// in the first ten seconds.
const LATENCY_RUN_WARM_UP_FACTOR: u32 = 5;

/// A figure's name, its unit, and the function that extracts its value.
type FigureDefinition = (&'static str, &'static str, fn(&Performance) -> f64);

/// The settings of native mode, which benchmarks the strategies on a cluster at full speed.
#[derive(Debug, Clone)]
pub struct NativeOptions {
    /// Duration of each run's measurement.
    pub duration: Duration,
    /// How long the load runs before each measurement starts.
    pub warm_up: Duration,
    /// The contention strategies to measure. `per-position` runs with many sellers, and every other strategy with a
    /// single seller.
    pub strategies: Vec<StrategyConfig>,
    /// Whether to start with a sweep over batch sizes, to which a cost model is fitted.
    pub sweeps_batch_sizes: bool,
    /// A fixed open-loop load for every strategy, in settlements per second. `None` measures each strategy's peak
    /// throughput instead.
    pub rate: Option<u32>,
}

/// The strategies that are measured by default.
#[must_use]
pub fn default_strategies() -> Vec<StrategyConfig> {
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

/// Receives a notification whenever the benchmark starts a run.
pub trait ProgressObserver: Sync {
    /// Called when a run starts. `number` counts from 1 to `total_runs`.
    fn on_run_started(&self, name: &str, number: usize, total_runs: usize);
}

/// The highest-scoring strategy so far in one ranking category (with or without a grant).
#[derive(Debug, Clone)]
pub struct BestStrategy {
    /// The label of the ranking category, such as "one position under a grant".
    pub category: &'static str,
    /// The highest-scoring strategy in this ranking category.
    pub strategy: StrategyConfig,
    /// The closed-loop run that measured the strategy's peak throughput.
    pub peak_run: ScenarioResult,
    /// The strategy's peak throughput after the latency penalty (see [`P99_LATENCY_MS_MAX`]).
    score: f64,
    /// The open-loop runs that measured the strategy's latency below its peak throughput.
    pub latency_runs: Vec<ScenarioResult>,
}

impl BestStrategy {
    /// Returns the label of this category's report rows. The label omits the winning strategy's name, so that reports
    /// stay comparable.
    fn label(&self) -> String {
        format!("best on {}", self.category)
    }
}

/// The labels of the categories in which strategies are ranked.
const RANKING_CATEGORIES: [&str; 2] = ["one position with constraints", "one position under a grant"];
const WITHOUT_GRANT_CATEGORY_INDEX: usize = 0;
const WITH_GRANT_CATEGORY_INDEX: usize = 1;

/// Runs the strategy benchmark in native (full-speed) mode. The caller supplies a testbed for each measurement.
pub struct NativeBenchmark<'a> {
    options: &'a NativeOptions,
    observer: &'a dyn ProgressObserver,
    report: &'a mut StrategiesReport,
    fitted_costs: Option<TransactionCosts>,
    best_by_category: [Option<BestStrategy>; RANKING_CATEGORIES.len()],
    started_run_count: usize,
    total_run_count: usize,
}

impl std::fmt::Debug for NativeBenchmark<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Native")
            .field("begun", &self.started_run_count)
            .field("of", &self.total_run_count)
            .finish_non_exhaustive()
    }
}

impl<'a> NativeBenchmark<'a> {
    /// Creates the benchmark and counts the runs that it will perform.
    #[must_use]
    pub fn new(
        options: &'a NativeOptions,
        observer: &'a dyn ProgressObserver,
        report: &'a mut StrategiesReport,
    ) -> Self {
        let sweep_runs = if options.sweeps_batch_sizes { 2 * SWEEP_BATCH_SIZES.len() } else { 0 };
        let has_candidate =
            |category| options.strategies.iter().any(|one| ranking_category_index(one) == Some(category));
        let best = [WITHOUT_GRANT_CATEGORY_INDEX, WITH_GRANT_CATEGORY_INDEX]
            .into_iter()
            .filter(|category| has_candidate(*category))
            .count();
        let runs = |strategy| if options.rate.is_some() { 1 } else { run_count(strategy) };
        let runs = options.strategies.iter().map(runs).sum::<usize>();
        let total_runs = sweep_runs + runs + if options.rate.is_some() { 0 } else { best * LATENCY_RUN_COUNT };
        report.remarks.push(format!(
            "Except in bursts, sizes are log-normal with a median of {QUANTITY_MEDIAN} and a sigma of {QUANTITY_LOG_NORMAL_SIGMA}. A closed \
             loop finds each strategy's peak throughput, and open loops then offer {OFFERED_LOAD_PERCENT} % and \
             {NEAR_PEAK_LOAD_PERCENT} % of that peak. Strategies are ranked by peak throughput, divided by N if the \
             open-loop p99 latency exceeded {P99_LATENCY_MS_MAX} ms by a factor of N."
        ));
        Self {
            options,
            observer,
            report,
            fitted_costs: None,
            best_by_category: [const { None }; RANKING_CATEGORIES.len()],
            started_run_count: 0,
            total_run_count: total_runs,
        }
    }

    /// Returns the report, which contains the results of the runs completed so far.
    pub fn report(&mut self) -> &mut StrategiesReport {
        self.report
    }

    /// Returns the highest-scoring strategy so far in each ranking category.
    pub fn best_strategies(&self) -> Vec<BestStrategy> {
        self.best_by_category.iter().flatten().cloned().collect()
    }

    async fn measure(
        &mut self,
        testbed: &Testbed,
        scenario: &Scenario,
    ) -> Result<ScenarioResult, participants::ScenarioFault> {
        self.started_run_count += 1;
        self.observer.on_run_started(&scenario.name, self.started_run_count, self.total_run_count);
        let measured = run(testbed, scenario).await?;
        self.report.add_run(measured.clone());
        Ok(measured)
    }

    fn closed_loop(&self, in_flight: usize) -> ArrivalPattern {
        ArrivalPattern::ClosedLoop {
            in_flight_count: in_flight,
            warm_up: self.options.warm_up,
            duration: self.options.duration,
        }
    }

    /// Measures throughput at each batch size, both on a single position and on enough positions to saturate the
    /// ledger. Then fits a cost model to the results, to predict the later runs.
    pub async fn sweep_batch_sizes(&mut self, testbed: &Testbed) -> Result<(), participants::ScenarioFault> {
        let (mut serial_rates, mut saturated_rates) = (Vec::new(), Vec::new());
        for batch in SWEEP_BATCH_SIZES {
            let strategy = StrategyConfig::PerPosition { batch, linger: Duration::from_millis(1) };
            let one = Scenario::new(
                format!("sweep: one position, batches of {batch}"),
                strategy.clone(),
                self.closed_loop(closed_loop_concurrency(&strategy, 1)),
            );
            serial_rates.push((
                batch,
                self.measure(testbed, &one.with_size_distribution(QUANTITY_DISTRIBUTION)).await?.settlements_per_second,
            ));
            let name = format!("sweep: {BATCHED_HOT_POSITION_COUNT} positions, batches of {batch}");
            let load = self.closed_loop(closed_loop_concurrency(&strategy, BATCHED_HOT_POSITION_COUNT));
            let many = Scenario::new(name, strategy, load)
                .with_seller_count(BATCHED_HOT_POSITION_COUNT)
                .with_size_distribution(QUANTITY_DISTRIBUTION);
            saturated_rates.push((batch, self.measure(testbed, &many).await?.settlements_per_second));
        }
        serial_rates.sort_by_key(|(batch, _)| *batch);
        saturated_rates.sort_by_key(|(batch, _)| *batch);
        let costs = fit(&serial_rates, &saturated_rates);
        self.report.fitted = costs;
        let Some(costs) = costs else {
            self.report.remarks.push("the sweep has no linear fit, so there are no predictions".to_owned());
            return Ok(());
        };
        self.fitted_costs = Some(costs);
        let label = "fitted costs";
        for (figure, unit, value) in [
            ("fixed_tx: latency of a transaction", "ms", costs.latency_fixed * 1e3),
            ("var_tx: latency that a settlement adds", "ms", costs.latency_per_settlement * 1e3),
            ("max_throughput: transactions that settle nothing", "1/s", 1.0 / costs.work_fixed),
            ("work of a settlement, in transactions", "", costs.work_per_settlement / costs.work_fixed),
        ] {
            self.report.rows.push(FigureRow::without_prediction(label, figure, unit, value));
        }
        self.add_curve("Batches one after another on one position", &serial_rates, |batch| costs.serial_rate(batch));
        self.add_curve("Batches on many positions", &saturated_rates, |batch| costs.capacity(batch));
        Ok(())
    }

    fn add_curve(&mut self, title: &str, measured: &[(usize, f64)], model: impl Fn(usize) -> f64) {
        let point = |(batch, measured): &(usize, f64)| CurvePoint {
            at: usize_to_f64(*batch),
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
    /// loop.
    ///
    /// `batching`, `shards` and `p99` also settle the whole remaining balance while other settlements are in flight.
    /// `serial` has no open-loop runs, because requests would only queue. `naive` and `split` run one burst each.
    pub async fn measure_strategy(
        &mut self,
        testbed: &Testbed,
        strategy: &StrategyConfig,
    ) -> Result<(), participants::ScenarioFault> {
        if *strategy == StrategyConfig::Naive {
            return self.measure_naive(testbed).await;
        }
        if let StrategyConfig::Split { gather, .. } = strategy {
            return self.measure_split(testbed, *gather).await;
        }
        if let Some(rate) = self.options.rate {
            let label = format!("{rate}/s");
            let run = self
                .measure_at_rate(testbed, strategy, rate, self.options.warm_up, format!("{strategy} at {label}"))
                .await?;
            self.report.rows.push(rejected_fraction_row(&strategy.to_string(), &run));
            self.report_at_rate(&strategy.to_string(), &label, &[run]);
            return Ok(());
        }
        let peak = self.measure_peak(testbed, strategy).await?;
        let mut score = peak.settlements_per_second;
        if *strategy != StrategyConfig::Serial {
            let run = self
                .measure_below_peak(testbed, strategy, &peak, (OFFERED_LOAD_PERCENT, self.options.warm_up), "")
                .await?;
            score /= (run.latency_ms.p99 / P99_LATENCY_MS_MAX).max(1.0);
            self.report_below_peak(&strategy.to_string(), OFFERED_LOAD_PERCENT, &[run]);
            let offered = (NEAR_PEAK_LOAD_PERCENT, self.options.warm_up);
            let run = self.measure_below_peak(testbed, strategy, &peak, offered, "").await?;
            self.report_below_peak(&strategy.to_string(), NEAR_PEAK_LOAD_PERCENT, &[run]);
        }
        let Some(kind) = ranking_category_index(strategy) else { return Ok(()) };
        if kind == WITHOUT_GRANT_CATEGORY_INDEX {
            self.measure_large_request(testbed, strategy).await?;
        }
        if let (Some(category), Some(best)) = (RANKING_CATEGORIES.get(kind), self.best_by_category.get_mut(kind))
            && best.as_ref().is_none_or(|best| best.score < score)
        {
            *best = Some(BestStrategy {
                category,
                strategy: strategy.clone(),
                peak_run: peak,
                score,
                latency_runs: Vec::new(),
            });
        }
        Ok(())
    }

    async fn measure_naive(&mut self, testbed: &Testbed) -> Result<(), participants::ScenarioFault> {
        let measured = self.measure(testbed, &burst::scenario("naive", StrategyConfig::Naive)).await?;
        self.report.rows.extend(burst::naive_strategy_rows("naive", &measured));
        Ok(())
    }

    /// Measures a burst of settlements under the `split` strategy. The split is planned with the fitted cost model if
    /// there is one, and otherwise with the slow-ledger model.
    async fn measure_split(&mut self, testbed: &Testbed, gather: Duration) -> Result<(), participants::ScenarioFault> {
        let fitted = self.fitted_costs.as_ref().map(TransactionCosts::to_cost_model);
        let plan = burst::plan_fastest_split(&fitted.unwrap_or(CostModel::SLOW_LEDGER), self.report);
        let predicted =
            fitted.map(|model| (gather + plan.predict(burst::SETTLEMENT_COUNT, &model)).as_secs_f64() * 1e3);
        let strategy = StrategyConfig::Split { plan: Some(plan), gather };
        let measured = self.measure(testbed, &burst::scenario("split", strategy)).await?;
        let row =
            FigureRow::without_prediction("split", burst::PLANNED_BURST_LABEL, "ms", measured.burst_seconds * 1e3);
        self.report.rows.push(FigureRow { model: predicted, ..row });
        self.report.rows.push(rejected_fraction_row("split", &measured));
        Ok(())
    }

    async fn measure_large_request(
        &mut self,
        testbed: &Testbed,
        strategy: &StrategyConfig,
    ) -> Result<(), participants::ScenarioFault> {
        let name = format!("{strategy}, one of all that 999 leave");
        let measured = self.measure(testbed, &burst::scenario_with_large_last_request(name, strategy.clone())).await?;
        let figure = "999 small ones at once, and one of all that they leave";
        self.report.rows.push(FigureRow::without_prediction(
            &strategy.to_string(),
            figure,
            "ms",
            measured.burst_seconds * 1e3,
        ));
        Ok(())
    }

    /// Measures peak throughput in a closed loop, with enough settlements in flight to fill all of the strategy's
    /// concurrent transactions.
    async fn measure_peak(
        &mut self,
        testbed: &Testbed,
        strategy: &StrategyConfig,
    ) -> Result<ScenarioResult, participants::ScenarioFault> {
        let parties = seller_count_for(strategy);
        let in_flight = closed_loop_concurrency(strategy, parties);
        let scenario = Scenario::new(strategy.to_string(), strategy.clone(), self.closed_loop(in_flight));
        let measured = self
            .measure(testbed, &scenario.with_seller_count(parties).with_size_distribution(QUANTITY_DISTRIBUTION))
            .await?;
        let (label, rate) = (strategy.to_string(), measured.settlements_per_second);
        let rates = measured.samples(|part| part.settlements_per_second);
        let predicted = self.fitted_costs.as_ref().and_then(|costs| costs.predicted_rate(strategy, parties));
        if let StrategyConfig::Shards { target, batch, .. } = strategy {
            self.add_shard_point(*batch, CurvePoint { at: usize_to_f64(*target), model: predicted, measured: rate });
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
            None => FigureRow::without_prediction(&label, "throughput", "1/s", rate),
        };
        self.report.rows.push(by_fit.with_samples(rates.clone()));
        if let Some(model) = TransactionCosts::from(CostModel::SLOW_LEDGER).predicted_rate(strategy, parties) {
            let row = FigureRow::new(&label, SLOW_LEDGER_THROUGHPUT_KEY, "1/s", ExpectedRelation::Beside, model, rate);
            self.report.rows.push(row.with_samples(rates));
        }
        // Report the number of requests in flight, because a closed loop's mean latency is that number divided by the
        // throughput, whatever the strategy.
        self.report.rows.push(FigureRow::without_prediction(
            &label,
            "in flight, closed loop",
            "",
            usize_to_f64(in_flight),
        ));
        let (p50, p99) = (measured.latency_ms.p50, measured.latency_ms.p99);
        self.report.rows.extend([
            FigureRow::without_prediction(&label, "settlement latency p50, closed loop", "ms", p50)
                .with_samples(measured.samples(|part| part.latency_ms.p50)),
            FigureRow::without_prediction(&label, "settlement latency p99, closed loop", "ms", p99)
                .with_samples(measured.samples(|part| part.latency_ms.p99)),
            rejected_fraction_row(&label, &measured),
        ]);
        Ok(measured)
    }

    /// Adds a shard pool's measurement to the throughput curve for its batch size.
    fn add_shard_point(&mut self, batch: usize, point: CurvePoint) {
        let mut knee = Curve::for_shard_pool(batch);
        let curves = &mut self.report.curves;
        if let Some(index) = curves.iter().position(|curve| curve.title == knee.title) {
            knee = curves.remove(index);
        }
        knee.points.push(point);
        knee.points.sort_by(|one, other| one.at.total_cmp(&other.at));
        curves.push(knee);
    }

    /// Measures the strategy under an open-loop load of `percent` percent of its peak throughput.
    async fn measure_below_peak(
        &mut self,
        testbed: &Testbed,
        strategy: &StrategyConfig,
        peak: &ScenarioResult,
        (percent, warm_up): (u32, Duration),
        name_suffix: &str,
    ) -> Result<ScenarioResult, participants::ScenarioFault> {
        let rate = truncate_to_u64(peak.settlements_per_second * f64::from(percent) / 100.0);
        let rate = saturating::to_u32(rate).max(1);
        let name = format!("{strategy} at {percent} % of its peak{name_suffix}");
        self.measure_at_rate(testbed, strategy, rate, warm_up, name).await
    }

    /// Measures the strategy under an open-loop load of `rate` settlements per second.
    async fn measure_at_rate(
        &mut self,
        testbed: &Testbed,
        strategy: &StrategyConfig,
        rate: u32,
        warm_up: Duration,
        name: String,
    ) -> Result<ScenarioResult, participants::ScenarioFault> {
        let load = ArrivalPattern::OpenLoop { rate, warm_up, duration: self.options.duration };
        let scenario = Scenario::new(name, strategy.clone(), load);
        self.measure(
            testbed,
            &scenario.with_seller_count(seller_count_for(strategy)).with_size_distribution(QUANTITY_DISTRIBUTION),
        )
        .await
    }

    fn report_below_peak(&mut self, label: &str, percent: u32, runs: &[ScenarioResult]) {
        self.report_at_rate(label, &format!("{percent} %"), runs);
    }

    /// Adds the median throughput, the median latency percentiles and the mean rejection rate of fixed-rate `runs` to
    /// the report.
    fn report_at_rate(&mut self, label: &str, rate: &str, runs: &[ScenarioResult]) {
        let figures: [FigureDefinition; 4] = [
            ("throughput", "1/s", |performance| performance.settlements_per_second),
            ("settlement latency p50", "ms", |performance| performance.latency_ms.p50),
            ("settlement latency p95", "ms", |performance| performance.latency_ms.p95),
            ("settlement latency p99", "ms", |performance| performance.latency_ms.p99),
        ];
        for (figure, unit, value) in figures {
            let run_values: Vec<f64> = runs.iter().map(|run| value(&run.performance())).collect();
            let median = median(&run_values).unwrap_or_default();
            let samples = if let [only] = runs { only.samples(value) } else { run_values };
            let offered = runs.iter().find_map(|run| run.offered_per_second).filter(|_| unit == "1/s");
            let row =
                FigureRow::without_prediction(label, format!("{figure} at {rate}"), unit, median).with_samples(samples);
            self.report.rows.push(FigureRow { model: offered, ..row });
        }
        // adding 0.0 turns the -0.0 of an empty sum into 0.0
        let rejected = 0.0 + runs.iter().flat_map(|run| run.rejected_per_second.values()).sum::<f64>();
        let figure = format!("rejected at {rate}");
        self.report.rows.push(FigureRow::without_prediction(label, figure, "1/s", rejected / usize_to_f64(runs.len())));
    }

    /// Runs a top-ranked strategy at `OFFERED_LOAD_PERCENT` of its peak throughput, and appends the result to
    /// `best.latency_runs`.
    pub async fn measure_latency(
        &mut self,
        testbed: &Testbed,
        best: &mut BestStrategy,
    ) -> Result<(), participants::ScenarioFault> {
        let name_suffix = format!(", run {}", best.latency_runs.len() + 1);
        let offered = (OFFERED_LOAD_PERCENT, self.options.warm_up * LATENCY_RUN_WARM_UP_FACTOR);
        best.latency_runs
            .push(self.measure_below_peak(testbed, &best.strategy, &best.peak_run, offered, &name_suffix).await?);
        Ok(())
    }

    /// Reports the medians and the highest p99 of the runs made by [`Self::measure_latency`].
    pub fn report_latency(&mut self, best: &BestStrategy) {
        let label = best.label();
        self.report.remarks.push(format!("The {label} is {}.", best.strategy));
        let peak =
            FigureRow::without_prediction(&label, "peak throughput", "1/s", best.peak_run.settlements_per_second);
        self.report.rows.push(peak.with_samples(best.peak_run.samples(|part| part.settlements_per_second)));
        self.report_below_peak(&label, OFFERED_LOAD_PERCENT, &best.latency_runs);
        let slowest = best.latency_runs.iter().map(|run| run.latency_ms.p99).max_by(f64::total_cmp).unwrap_or_default();
        let figure = format!("p99 at {OFFERED_LOAD_PERCENT} %, slowest run");
        self.report.rows.push(FigureRow::without_prediction(&label, figure, "ms", slowest));
    }
}

/// Returns the number of sellers, each with one contended position, to use when measuring the strategy.
const fn seller_count_for(strategy: &StrategyConfig) -> usize {
    match strategy {
        StrategyConfig::PerPosition { batch: 1, .. } => UNBATCHED_HOT_POSITION_COUNT,
        StrategyConfig::PerPosition { .. } => BATCHED_HOT_POSITION_COUNT,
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

/// Returns the index in [`RANKING_CATEGORIES`] of the category in which the strategy is ranked, or `None` if it is not
/// ranked.
const fn ranking_category_index(strategy: &StrategyConfig) -> Option<usize> {
    match strategy {
        StrategyConfig::Batching { .. } | StrategyConfig::Shards { .. } | StrategyConfig::P99 { .. } => {
            Some(WITHOUT_GRANT_CATEGORY_INDEX)
        }
        StrategyConfig::Bookkeeping { .. } => Some(WITH_GRANT_CATEGORY_INDEX),
        StrategyConfig::Naive
        | StrategyConfig::Serial
        | StrategyConfig::PerPosition { .. }
        | StrategyConfig::Split { .. }
        | StrategyConfig::Command => None,
    }
}

fn rejected_fraction_row(label: &str, measured: &ScenarioResult) -> FigureRow {
    FigureRow::new(label, "wasted share of the order", "", ExpectedRelation::AtMost, 0.01, measured.wasted_share)
}

/// Returns the number of runs that [`NativeBenchmark::measure_strategy`] performs for the strategy.
fn run_count(strategy: &StrategyConfig) -> usize {
    match strategy {
        StrategyConfig::Naive | StrategyConfig::Serial | StrategyConfig::Split { .. } => 1,
        StrategyConfig::PerPosition { .. } | StrategyConfig::Bookkeeping { .. } | StrategyConfig::Command => 3,
        StrategyConfig::Batching { .. } | StrategyConfig::Shards { .. } | StrategyConfig::P99 { .. } => 4,
    }
}

/// Returns how many settlements a closed loop needs in flight to fill all of the strategy's concurrent transactions.
fn closed_loop_concurrency(strategy: &StrategyConfig, parties: usize) -> usize {
    let lanes = match strategy {
        StrategyConfig::Shards { target, .. } | StrategyConfig::P99 { target, .. } => *target,
        // Cap the load for the `bookkeeping` strategy, which does not limit its own concurrency. More requests would
        // only queue in the nodes.
        StrategyConfig::Bookkeeping { batch, .. } => {
            (BATCHED_HOT_POSITION_COUNT / (*batch).max(1)).max(BOOKKEEPING_CONCURRENT_BATCHES_MIN)
        }
        StrategyConfig::Command => BATCHED_HOT_POSITION_COUNT,
        StrategyConfig::Naive
        | StrategyConfig::Serial
        | StrategyConfig::Batching { .. }
        | StrategyConfig::PerPosition { .. }
        | StrategyConfig::Split { .. } => 1,
    };
    let per_lane = BATCHES_PER_POSITION.saturating_mul(batch_size(strategy));
    per_lane.saturating_mul(lanes).saturating_mul(parties).min(IN_FLIGHT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn even_extreme_strategy_parameters_give_a_bounded_load_and_a_finite_predicted_rate() {
        let costs = TransactionCosts::from(CostModel::SLOW_LEDGER);
        let largest = usize::MAX;
        for (text, load) in [
            ("serial".to_owned(), 4),
            ("shards:16:50".to_owned(), 3_200),
            ("bookkeeping:1".to_owned(), 512),
            ("bookkeeping:50".to_owned(), 3_200),
            (format!("batching:{largest}"), IN_FLIGHT_MAX),
            (format!("shards:{largest}:{largest}"), IN_FLIGHT_MAX),
            (format!("p99:{largest}:1"), IN_FLIGHT_MAX),
        ] {
            let strategy: StrategyConfig = text.parse().expect("a strategy");
            assert_eq!(closed_loop_concurrency(&strategy, 1), load, "{text}");
            let rate = costs.predicted_rate(&strategy, BATCHED_HOT_POSITION_COUNT).expect("the model predicts a rate");
            assert!(rate.is_finite() && rate > 0.0, "{text}: {rate}");
        }
    }
}
