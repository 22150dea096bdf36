//! The calibrated benchmark: runs the contention strategies on a cluster that emulates a slow ledger, and compares the
//! results with the cost model's predictions.

use std::time::Duration;

use client::strategy::{CostModel, SplitPlan, StrategyConfig};
use seams::saturating;

use super::load::{ScenarioResult, run};
use super::model::{SETTLEMENTS_PER_TRANSACTION_MAX, TransactionCosts};
use super::report::{Curve, CurvePoint, ExpectedRelation, FigureRow, StrategiesReport};
use super::sizes::SizeDistribution;
use super::testbed::Testbed;
use super::{ArrivalPattern, Scenario, burst, participants};
use bench::report::{truncate_to_u64, u64_to_f64, usize_to_f64};

/// The number of sellers, each with one contended position, in the `per-position` scenarios. It is high enough that the
/// ledger, not the positions, limits throughput.
const HOT_POSITION_COUNT: usize = 256;
/// The shard counts to measure, chosen to show where throughput stops increasing.
const SHARD_COUNTS: [usize; 7] = [1, 10, 50, 100, 128, 188, 256];
/// The batch sizes, in settlements per transaction, at which the `batching` strategy is measured.
const BATCH_SIZES: [usize; 6] = [1, 2, 5, 10, 25, 50];
const SECOND: Duration = Duration::from_secs(1);
/// The assumed cost of a netting transaction, as a multiple of a transaction's fixed cost. It equals the cost of the
/// model's most expensive transaction.
const NETTING_COST_UNITS: f64 = 3.0;
/// How long the `split` strategy collects requests before it starts to settle them.
const REQUEST_GATHER_DURATION: Duration = Duration::from_millis(2);

/// A separately runnable section of the calibrated benchmark, which compares strategies with the cost model's
/// predictions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CalibratedSection {
    /// Measures the `naive` strategy, in which all requests try to spend the same position at once.
    Naive,
    /// Measures the `serial` strategy, which runs one settlement at a time.
    Serial,
    /// Measures the `split` strategy, which splits a position in advance to settle a burst of known size in parallel.
    Split,
    /// Measures the `batching` strategy, which runs one multi-settlement transaction at a time.
    Batching,
    /// Measures the `per-position` strategy, which has a separate queue for each contended position.
    PerPosition,
    /// Measures the `bookkeeping` strategy, which avoids contention by creating negative positions under a grant.
    Bookkeeping,
    /// Measures the `shards` strategy, which divides a balance into a pool of equal positions.
    Shards,
    /// Measures the `p99` strategy, whose pooled positions are sized by the 99th percentile of the requested
    /// quantities.
    P99,
    /// Measures settlements that need most or all of the seller's balance.
    Large,
    /// Measures the `command` strategy, in which the ledger selects the inputs when it applies a transaction.
    Command,
}

impl CalibratedSection {
    /// All sections of the benchmark, in the order in which the report lists them.
    pub const ALL: [Self; 10] = [
        Self::Naive,
        Self::Serial,
        Self::Split,
        Self::Command,
        Self::Batching,
        Self::PerPosition,
        Self::Bookkeeping,
        Self::Shards,
        Self::P99,
        Self::Large,
    ];

    /// Returns the name that selects this benchmark section in the `--part` option.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Naive => "naive",
            Self::Serial => "serial",
            Self::Split => "split",
            Self::Command => "command",
            Self::Batching => "batching",
            Self::PerPosition => "per-position",
            Self::Bookkeeping => "bookkeeping",
            Self::Shards => "shards",
            Self::P99 => "p99",
            Self::Large => "large",
        }
    }
}

/// Runs one section of the calibrated benchmark, and adds its results to the report.
pub async fn run_section(
    testbed: &Testbed,
    part: CalibratedSection,
    report: &mut StrategiesReport,
) -> Result<(), participants::ScenarioFault> {
    let mut benchmark =
        CalibratedBenchmark { testbed, costs: TransactionCosts::from(model_without_slowdown(testbed)), report };
    match part {
        CalibratedSection::Naive => benchmark.measure_naive().await,
        CalibratedSection::Serial => benchmark.measure_serial().await,
        CalibratedSection::Split => benchmark.measure_split().await,
        CalibratedSection::Command => benchmark.measure_command("command lane, 10 CPUs").await,
        CalibratedSection::Batching => benchmark.measure_batching().await,
        CalibratedSection::PerPosition => benchmark.measure_per_position().await,
        CalibratedSection::Bookkeeping => benchmark.measure_bookkeeping().await,
        CalibratedSection::Shards => benchmark.measure_shards().await,
        CalibratedSection::P99 => benchmark.measure_p99_pool().await,
        CalibratedSection::Large => benchmark.measure_large_requests().await,
    }
}

/// Measures the command strategy on a cluster whose cost model has the given number of CPUs.
pub async fn run_command_strategy(
    testbed: &Testbed,
    cpus: usize,
    report: &mut StrategiesReport,
) -> Result<(), participants::ScenarioFault> {
    let mut benchmark =
        CalibratedBenchmark { testbed, costs: TransactionCosts::from(model_without_slowdown(testbed)), report };
    benchmark.measure_command(&format!("command lane, {cpus} CPU{}", if cpus == 1 { "" } else { "s" })).await
}

/// Returns the cost model without the slowdown factor, because the report's times are already divided by that factor.
fn model_without_slowdown(testbed: &Testbed) -> CostModel {
    CostModel::SLOW_LEDGER.with_processors(testbed.model.processors)
}

struct CalibratedBenchmark<'a> {
    testbed: &'a Testbed,
    costs: TransactionCosts,
    report: &'a mut StrategiesReport,
}

type SectionResult = Result<(), participants::ScenarioFault>;

impl CalibratedBenchmark<'_> {
    async fn measure(&mut self, scenario: &Scenario) -> Result<ScenarioResult, participants::ScenarioFault> {
        let measured = run(self.testbed, scenario).await?;
        self.report.add_run(measured.clone());
        Ok(measured)
    }

    fn add_row(&mut self, row: FigureRow) {
        self.report.rows.push(row);
    }

    /// Measures a rate and compares it with the model's prediction.
    async fn measure_throughput(
        &mut self,
        label: &str,
        scenario: Scenario,
    ) -> Result<ScenarioResult, participants::ScenarioFault> {
        let model = self.costs.predicted_rate(&scenario.strategy, scenario.seller_count).unwrap_or_default();
        let measured = self.measure(&scenario).await?;
        let rate = measured.settlements_per_second;
        let row = FigureRow::new(
            label,
            format!("throughput, {}", scenario.name),
            "1/s",
            ExpectedRelation::About,
            model,
            rate,
        );
        self.add_row(row.with_samples(measured.samples(|part| part.settlements_per_second)));
        Ok(measured)
    }

    async fn measure_naive(&mut self) -> SectionResult {
        let measured = self.measure(&burst::scenario("1,000 at once", StrategyConfig::Naive)).await?;
        self.report.rows.extend(burst::naive_strategy_rows("naive parallel", &measured));
        Ok(())
    }

    async fn measure_serial(&mut self) -> SectionResult {
        let scenario = Scenario::new("one at a time", StrategyConfig::Serial, closed_loop(1, SECOND, 5 * SECOND));
        let measured = self.measure(&scenario).await?;
        let model = self.costs.latency(0) + self.costs.latency(1);
        let p50 = measured.latency_ms.p50;
        self.add_row(FigureRow::new("serial", "settlement latency", "ms", ExpectedRelation::About, model * 1e3, p50));
        self.measure_throughput(
            "serial",
            Scenario::new("serial", StrategyConfig::Serial, closed_loop(4, SECOND, 8 * SECOND)),
        )
        .await?;
        Ok(())
    }

    async fn measure_split(&mut self) -> SectionResult {
        let model = model_without_slowdown(self.testbed);
        let tree = SplitPlan { fan_outs: vec![10, 10, 10], batch: 1 };
        let single_transaction = SplitPlan { fan_outs: Vec::new(), batch: SETTLEMENTS_PER_TRANSACTION_MAX };
        self.report.remarks.push(format!(
            "With no size limit, the model completes 1,000 settlements in one transaction in {:.2} s. A Seriatim \
             transaction holds at most {}, so the benchmark settles that many and compares the result with the \
             model's prediction for that size.",
            SplitPlan { batch: burst::SETTLEMENT_COUNT, ..single_transaction.clone() }
                .predict(burst::SETTLEMENT_COUNT, &model)
                .as_secs_f64(),
            SETTLEMENTS_PER_TRANSACTION_MAX,
        ));
        let fastest = burst::plan_fastest_split(&model, self.report);
        for (label, count, plan) in [
            ("1,000, tree of 10 × 10 × 10".to_owned(), burst::SETTLEMENT_COUNT, tree),
            ("200 in one transaction".to_owned(), SETTLEMENTS_PER_TRANSACTION_MAX, single_transaction),
            (burst::PLANNED_BURST_LABEL.to_owned(), burst::SETTLEMENT_COUNT, fastest),
        ] {
            let predicted = plan.predict(count, &model).as_secs_f64();
            let config = StrategyConfig::Split { plan: Some(plan), gather: REQUEST_GATHER_DURATION };
            let scenario = Scenario::new(label.clone(), config, ArrivalPattern::Burst { count })
                .with_proposals_per_transaction(50);
            let measured = self.measure(&scenario).await?;
            self.add_row(FigureRow::new(
                "split plan",
                label,
                "s",
                ExpectedRelation::About,
                predicted,
                measured.burst_seconds,
            ));
        }
        Ok(())
    }

    async fn measure_command(&mut self, label: &str) -> SectionResult {
        let scenario = Scenario::new(label, StrategyConfig::Command, closed_loop(100, 2 * SECOND, 5 * SECOND));
        self.measure_throughput(label, scenario).await?;
        Ok(())
    }

    async fn measure_batching(&mut self) -> SectionResult {
        let mut points = Vec::new();
        for batch in BATCH_SIZES {
            let strategy = StrategyConfig::Batching { batch, linger: Duration::from_millis(5) };
            let scenario =
                Scenario::new(format!("batches of {batch}"), strategy, closed_loop(4 * batch, 2 * SECOND, 8 * SECOND));
            let measured = self.measure_throughput("sequential batching", scenario).await?;
            points.push(CurvePoint {
                at: usize_to_f64(batch),
                model: Some(self.costs.serial_rate(batch)),
                measured: measured.settlements_per_second,
            });
        }
        self.report.curves.push(Curve {
            title: "Batches one after another on one position".to_owned(),
            along: "settlements per transaction".to_owned(),
            value: "settlements per second".to_owned(),
            points,
        });
        // Measure the latency of a single batch, in which all 50 trades are proposed together and settled together.
        let strategy = StrategyConfig::Batching { batch: 50, linger: Duration::from_millis(50) };
        let scenario = Scenario::new("one batch of 50 at a time", strategy, closed_loop(50, SECOND, 6 * SECOND));
        let measured = self.measure(&scenario).await?;
        let model = (self.costs.latency(0) + self.costs.latency(50)) * 1e3;
        let p50 = measured.latency_ms.p50;
        self.add_row(FigureRow::new(
            "sequential batching",
            "settlement latency, batches of 50",
            "ms",
            ExpectedRelation::About,
            model,
            p50,
        ));
        Ok(())
    }

    async fn measure_per_position(&mut self) -> SectionResult {
        let label = "per position";
        // Send enough concurrent requests for each position to fill its next batch while one batch is in flight.
        for (batch, in_flight) in [(1, 400), (50, 3 * 50 * HOT_POSITION_COUNT)] {
            let strategy = StrategyConfig::PerPosition { batch, linger: linger_for_batch_size(batch) };
            let many_positions = Scenario::new(
                format!("{HOT_POSITION_COUNT} positions, batches of {batch}"),
                strategy.clone(),
                closed_loop(in_flight, 4 * SECOND, LOCKSTEP_RUN_DURATION),
            );
            self.measure_throughput(label, many_positions.with_seller_count(HOT_POSITION_COUNT)).await?;
            let hot = Scenario::new(
                format!("a hot position, batches of {batch}"),
                strategy,
                closed_loop(4 * batch, 2 * SECOND, 8 * SECOND),
            );
            self.measure_throughput(label, hot).await?;
        }
        Ok(())
    }

    async fn measure_bookkeeping(&mut self) -> SectionResult {
        let label = "bookkeeping shards";
        let strategy = |batch| StrategyConfig::Bookkeeping { batch, linger: linger_for_batch_size(batch), net_at: 100 };
        let batched = Scenario::new(
            "one total position, batches of 50",
            strategy(50),
            closed_loop(16_000, 3 * SECOND, LOCKSTEP_RUN_DURATION),
        );
        self.measure_throughput(label, batched).await?;
        // Batch the proposals, so that the ledger has enough capacity left for 500 settlements per second.
        let at_500 = Scenario::new("500 settlements/s", strategy(1), open_loop(500, 2 * SECOND, 8 * SECOND))
            .with_proposals_per_transaction(50);
        let measured = self.measure(&at_500).await?;
        let netting = measured.upkeep_per_second;
        let share = netting * self.costs.work_fixed * NETTING_COST_UNITS;
        let unspent = measured.live_positions.iter().map(|(_, unspent)| *unspent).max().unwrap_or_default();
        // Compute the upper bound on unspent positions. Each of the two assets accumulates 100 positions before netting
        // starts, plus the positions created while the netting transaction is in flight.
        let bound = 2.0 * (100.0 + 500.0 * (self.costs.latency(0) + self.costs.latency(1)));
        self.add_row(FigureRow::new(
            label,
            "netting transactions at 500/s",
            "1/s",
            ExpectedRelation::AtMost,
            20.0,
            netting,
        ));
        self.add_row(FigureRow::new(
            label,
            "share of capacity for netting at 500/s",
            "",
            ExpectedRelation::AtMost,
            0.06,
            share,
        ));
        self.add_row(FigureRow::new(
            label,
            "live positions at 500/s, most",
            "",
            ExpectedRelation::AtMost,
            bound,
            u64_to_f64(unspent),
        ));
        self.add_row(FigureRow::new(
            label,
            "races lost to netting",
            "",
            ExpectedRelation::AtMost,
            0.0,
            u64_to_f64(measured.lost_races),
        ));
        self.add_row(FigureRow::without_prediction(
            label,
            "settlements at 500/s offered",
            "1/s",
            measured.settlements_per_second,
        ));
        Ok(())
    }

    async fn measure_shards(&mut self) -> SectionResult {
        for batch in [1, 50] {
            let mut curve = Curve::for_shard_pool(batch);
            for shards in SHARD_COUNTS {
                let strategy = StrategyConfig::Shards { target: shards, batch, linger: linger_for_batch_size(batch) };
                // Compute how many requests must be in flight to keep every shard busy. Include the proposal's latency,
                // which is about as long as the settlement's.
                let capacity = self.costs.capacity(batch);
                let rate = self.costs.predicted_rate(&strategy, 1).unwrap_or(capacity);
                let waiting = rate * (self.costs.latency(0) + self.costs.latency(batch));
                let in_flight = saturating::to_usize(truncate_to_u64(waiting * 1.25)) + 2 * batch;
                let scenario = Scenario::new(
                    format!("{shards} shards, batches of {batch}"),
                    strategy,
                    closed_loop(in_flight, 3 * SECOND, if shards < 100 { 6 * SECOND } else { LOCKSTEP_RUN_DURATION }),
                );
                let measured = self.measure_throughput("shard pool", scenario).await?;
                curve.points.push(CurvePoint {
                    at: usize_to_f64(shards),
                    model: Some(rate),
                    measured: measured.settlements_per_second,
                });
            }
            self.report.curves.push(curve);
        }
        Ok(())
    }

    async fn measure_p99_pool(&mut self) -> SectionResult {
        let strategy = StrategyConfig::P99 { target: 100, batch: 1, linger: Duration::ZERO };
        for (name, sizes) in [
            ("log-normal sizes", SizeDistribution::LogNormal { median: 1_000.0, sigma: 1.0 }),
            ("Pareto sizes", SizeDistribution::Pareto { quantity_min: 500.0, alpha: 1.5 }),
        ] {
            let scenario = Scenario::new(name, strategy.clone(), open_loop(200, 5 * SECOND, 15 * SECOND))
                .with_size_distribution(sizes);
            let measured = self.measure(&scenario).await?;
            let total = u64_to_f64(measured.settled_by_strategy);
            let share_without_remainder = 1.0 - u64_to_f64(measured.on_remainder) / total.max(1.0);
            self.add_row(FigureRow::new(
                "p99 pool",
                format!("settlements off the remainder, {name}"),
                "",
                ExpectedRelation::AtLeast,
                0.99,
                share_without_remainder,
            ));
            self.add_row(FigureRow::new(
                "p99 pool",
                format!("throughput at 200/s, {name}"),
                "1/s",
                ExpectedRelation::About,
                200.0,
                measured.settlements_per_second,
            ));
        }
        Ok(())
    }

    /// Measures large requests under the `shards` strategy in three cases: eight requests that each take 55 % of the
    /// remaining balance, one request for the whole balance, and one request for the balance left by 999 small
    /// requests.
    ///
    /// A request that leaves enough funds for the next request must not delay it, so the shards should be faster than a
    /// single position.
    async fn measure_large_requests(&mut self) -> SectionResult {
        let strategy = StrategyConfig::Shards { target: 100, batch: 1, linger: Duration::ZERO };
        let total = saturating::to_u64(participants::Participants::initial_stock());
        for (name, size_count, sizes) in [
            (
                "8 of 55 % of what is left, no slower than per position",
                8,
                SizeDistribution::Shares { initial_balance: total, percent: 55 },
            ),
            ("1 of all that is held", 1, SizeDistribution::Fixed(total)),
        ] {
            let scenario = Scenario::new(name, strategy.clone(), ArrivalPattern::Burst { count: size_count })
                .with_size_distribution(sizes);
            let measured = self.measure(&scenario).await?;
            let per_position = usize_to_f64(size_count) * self.costs.latency(1);
            let (relation, model) = if size_count == 1 {
                (ExpectedRelation::About, per_position)
            } else {
                (ExpectedRelation::AtMost, per_position * 1.05)
            };
            self.add_row(FigureRow::new("large settlements", name, "s", relation, model, measured.burst_seconds));
        }
        // the large request arrives last, so it should wait only for the requests before it
        let name = "1 of all that 999 small ones leave, at the same time";
        let measured = self.measure(&burst::scenario_with_large_last_request(name, strategy.clone())).await?;
        let rate = self.costs.predicted_rate(&strategy, 1).unwrap_or_default();
        let bound = (usize_to_f64(burst::SETTLEMENT_COUNT) / rate + 2.0 * self.costs.latency(1)) * 1.05;
        self.add_row(FigureRow::new(
            "large settlements",
            name,
            "s",
            ExpectedRelation::AtMost,
            bound,
            measured.burst_seconds,
        ));
        Ok(())
    }
}

fn closed_loop(in_flight: usize, warm_up: Duration, duration: Duration) -> ArrivalPattern {
    ArrivalPattern::ClosedLoop { in_flight_count: in_flight, warm_up, duration }
}

fn open_loop(rate: u32, warm_up: Duration, duration: Duration) -> ArrivalPattern {
    ArrivalPattern::OpenLoop { rate, warm_up, duration }
}

/// The duration of runs in which requests complete in synchronised waves. The run spans many waves, so that the partial
/// waves at its start and end barely affect the result.
const LOCKSTEP_RUN_DURATION: Duration = Duration::from_secs(12);

/// Returns how long a batch waits for more requests. The wait is short compared with the cost model's latencies, and
/// zero for a batch size of 1.
const fn linger_for_batch_size(batch: usize) -> Duration {
    if batch > 1 { Duration::from_millis(5) } else { Duration::ZERO }
}
