//! Tests that the strategy benchmarks match the cost model's predictions. They run in simulated time, on an in-process
//! ledger that emulates the model's delays.

use std::time::Duration;

use bench::audit::{ExpectedState, audit};
use client::strategy::CostModel;
use client::testkit::LocalLedger;
use seams::sync::Mutex;
use seriatim_lab::strategies::calibrated::{CalibratedSection, run_command_strategy, run_section};
use seriatim_lab::strategies::native::{LATENCY_RUN_COUNT, NativeBenchmark, NativeOptions, ProgressObserver};
use seriatim_lab::strategies::report::StrategiesReport;
use seriatim_lab::strategies::testbed::Testbed;

/// The number of report rows that each section of the calibrated benchmark should produce.
const EXPECTED_ROW_COUNTS: [(CalibratedSection, usize); CalibratedSection::ALL.len()] = [
    (CalibratedSection::Naive, 3),
    (CalibratedSection::Serial, 2),
    (CalibratedSection::Split, 3),
    (CalibratedSection::Command, 1),
    (CalibratedSection::Batching, 7),
    (CalibratedSection::PerPosition, 4),
    (CalibratedSection::Bookkeeping, 6),
    (CalibratedSection::Shards, 14),
    (CalibratedSection::P99, 4),
    (CalibratedSection::Large, 3),
];

fn testbed(model: CostModel) -> Testbed {
    let ledger = LocalLedger::with_costs("calibrated", model);
    let client =
        |()| ledger.client_builder().node(ledger.node()).deadline(Duration::from_secs(3_600)).connect().unwrap();
    Testbed {
        seller_client: client(()),
        buyer_client: client(()),
        model,
        slowdown: 1,
        has_simultaneous_outcomes: true,
        counterparty_netting_threshold: usize::MAX,
        outbox: None,
        run_id: 1,
    }
}

/// Asserts that nothing failed and that the end state passes the audit.
async fn assert_audit_passes(testbed: &Testbed, report: &StrategiesReport, name: &str) {
    assert_eq!(report.audit.problems, Vec::<String>::new(), "{name}");
    let acknowledged: Vec<_> = report.runs.iter().flat_map(|run| run.acknowledged.iter().copied()).collect();
    let supply: Vec<_> = report.runs.iter().flat_map(|run| run.supply.iter().copied()).collect();
    let expected = ExpectedState { acknowledged_transactions: &acknowledged, supply: &supply };
    let mut end = bench::report::Report::default();
    audit(std::slice::from_ref(&testbed.seller_client), &expected, &|_, _| {}, &mut end).await;
    assert!(end.has_passed(), "{name}: {:?}", end.problems);
}

/// Runs one section of the calibrated benchmark, and asserts that every measurement matches the cost model and that the
/// final state passes the audit.
async fn assert_section_matches_model(part: CalibratedSection) {
    let rows = EXPECTED_ROW_COUNTS.iter().find(|(named, _)| *named == part).unwrap().1;
    let testbed = testbed(CostModel::SLOW_LEDGER);
    let mut report = StrategiesReport::new("calibrated");
    run_section(&testbed, part, &mut report).await.unwrap();
    let failing: Vec<_> = report.failing_rows().collect();
    assert!(failing.is_empty(), "{}: {failing:#?}", part.name());
    assert_eq!(report.rows.len(), rows, "{}", part.name());
    assert_audit_passes(&testbed, &report, part.name()).await;
}

/// The slowest sections of the calibrated benchmark, each of which has a separate test.
const SLOW_SECTIONS: [CalibratedSection; 3] =
    [CalibratedSection::PerPosition, CalibratedSection::Bookkeeping, CalibratedSection::Shards];

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn calibrated_benchmarks_match_the_cost_model_and_pass_the_audit() {
    assert_eq!(EXPECTED_ROW_COUNTS.map(|(part, _)| part), CalibratedSection::ALL);
    for part in CalibratedSection::ALL.into_iter().filter(|part| !SLOW_SECTIONS.contains(part)) {
        assert_section_matches_model(part).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long; nightly"]
async fn the_per_position_strategy_performs_as_the_cost_model_predicts() {
    assert_section_matches_model(CalibratedSection::PerPosition).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long; nightly"]
async fn the_bookkeeping_strategy_performs_as_the_cost_model_predicts() {
    assert_section_matches_model(CalibratedSection::Bookkeeping).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long; nightly"]
async fn the_shards_strategy_performs_as_the_cost_model_predicts() {
    assert_section_matches_model(CalibratedSection::Shards).await;
}

#[tokio::test(start_paused = true)]
async fn command_throughput_is_independent_of_the_cpu_count() {
    let mut report = StrategiesReport::new("calibrated");
    for cpus in [1, 4, 10] {
        let testbed = testbed(CostModel::SLOW_LEDGER.with_processors(cpus));
        run_command_strategy(&testbed, cpus, &mut report).await.unwrap();
    }
    assert_eq!((report.rows.len(), report.failing_rows().count()), (3, 0), "{:#?}", report.rows);
}

/// Records the latest progress notification: the number of the current run and the total number of runs.
#[derive(Default)]
struct ProgressRecorder(Mutex<(usize, usize)>);

impl ProgressObserver for ProgressRecorder {
    fn on_run_started(&self, _name: &str, number: usize, total_runs: usize) {
        *self.0.lock() = (number, total_runs);
    }
}

/// Runs native mode on a ledger with the slow-ledger cost model, so that time can be simulated.
#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn native_mode_measures_every_strategy_and_passes_the_audit() {
    let texts =
        ["naive", "serial", "split", "command", "batching:5", "shards:8:5", "shards:4:5", "p99:8:1", "bookkeeping:5"];
    let options = NativeOptions {
        duration: Duration::from_secs(5),
        warm_up: Duration::from_secs(1),
        strategies: texts.iter().map(|text| text.parse().unwrap()).collect(),
        sweeps_batch_sizes: false,
        rate: None,
    };
    let (testbed, progress, mut report) =
        (testbed(CostModel::SLOW_LEDGER), ProgressRecorder::default(), StrategiesReport::new("native"));
    let mut native = NativeBenchmark::new(&options, &progress, &mut report);
    for strategy in &options.strategies {
        native.measure_strategy(&testbed, strategy).await.unwrap();
    }
    let best = native.best_strategies();
    let names: Vec<String> = best.iter().map(|best| best.strategy.to_string()).collect();
    assert_eq!(names, ["shards:8:5", "bookkeeping:5"]);
    for mut best in best {
        for _ in 0..LATENCY_RUN_COUNT {
            native.measure_latency(&testbed, &mut best).await.unwrap();
        }
        native.report_latency(&best);
    }
    let (number, total_runs) = *progress.0.lock();
    assert_eq!((number, total_runs), (report.runs.len(), report.runs.len()));
    for text in texts {
        assert!(report.rows.iter().any(|row| row.strategy == text), "{text}");
        let at_a_fixed_rate = report.runs.iter().any(|run| run.strategy == text && run.offered_per_second.is_some());
        assert_eq!(at_a_fixed_rate, !["naive", "serial", "split"].contains(&text), "{text}");
    }
    let shard_counts: Vec<f64> = report.curves[0].points.iter().map(|point| point.at).collect();
    assert_eq!((report.curves.len(), shard_counts), (1, vec![4.0, 8.0]));
    let rate = report.rows.iter().find(|row| row.figure == "throughput").unwrap();
    assert_eq!(rate.samples.len(), 5);
    assert_audit_passes(&testbed, &report, "native").await;
}
