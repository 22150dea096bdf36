//! Benchmarks the parallel execution of batches. Measures throughput by batch size, scaling with threads and
//! validators, single-transaction latency, the speed-up over serial execution, and the cost of dependency analysis.
//!
//! Here, a batch is a set of non-conflicting settlements that are submitted at once, one per transaction, and that all
//! refer to the same grant. A batch is complete when its last outcome arrives, and proved when its attestation is in
//! the ledger.

use std::hint::black_box;
use std::time::{Duration, Instant};

use client::strategy::StrategyConfig;
use client::{Client, Consistency, Submitter, SubmitterOptions};
use hdrhistogram::Histogram;
use ledger::dependency::Dependencies;
use ledger::effects::Effects;
use ledger::{AssetType, Contract, Grant, Origin, OutputId, Party, Quantity, TransactionId};
use proto::{Problem, ProblemKind};
use seams::saturating;

use tokio::time::sleep;

use crate::strategies::load::{ScenarioResult, run};
use crate::strategies::participants::ScenarioFault;
use crate::strategies::report::{Curve, CurvePoint, ExpectedRelation, FigureRow, StrategiesReport};
use crate::strategies::testbed::Testbed;
use crate::strategies::{ArrivalPattern, Scenario};
use bench::party::{created_outputs, derive_party_key};
use bench::report::{LatencyPercentiles, u64_to_f64, usize_to_f64};
use bench::trade::TradeFault;

/// The batch sizes, in transactions, at which dependency analysis is measured.
const ANALYSIS_BATCH_SIZES: [usize; 5] = [10, 100, 1_000, 10_000, 100_000];
/// The conflict rates to measure: the percentage of transactions that spend an output created by another transaction in
/// the batch.
const CONFLICT_PERCENTAGES: [usize; 3] = [0, 5, 50];
/// The target number of transactions to analyse per measurement, which determines how often a batch's dependency
/// analysis is repeated. The fastest repetition is reported.
const ANALYSED_TRANSACTIONS_TOTAL: usize = 400_000;
/// Batch sizes for the measurement of throughput.
const THROUGHPUT_BATCH_SIZES: [usize; 4] = [10, 100, 1_000, 10_000];
/// How long the proof of a batch may take.
const PROOF_TIMEOUT: Duration = Duration::from_secs(120);
/// Time between two queries for the progress of proofs.
const PROOF_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The batch sizes at which parallel settlement is compared with serial settlement.
const SERIAL_COMPARISON_BATCH_SIZES: [usize; 3] = [50, 100, 200];
/// The number of transactions submitted one at a time to measure latency.
const LATENCY_SAMPLE_COUNT: usize = 300;

/// Measures the dependency analysis alone, by number of transactions and percentage of conflicts.
pub fn measure_dependency_analysis(report: &mut StrategiesReport) {
    for percent in CONFLICT_PERCENTAGES {
        let mut points = Vec::new();
        for transactions in ANALYSIS_BATCH_SIZES {
            let batch = generate_effects(transactions, percent);
            let effects_by_id: Vec<(TransactionId, &Effects)> =
                batch.iter().map(|(id, effects)| (*id, effects)).collect();
            let repeats = (ANALYSED_TRANSACTIONS_TOTAL / transactions).clamp(3, 1_000);
            let time = |_| {
                let started_at = Instant::now();
                black_box(Dependencies::of(black_box(&effects_by_id)));
                started_at.elapsed()
            };
            let fastest = (0..repeats).map(time).min().unwrap_or_default();
            let micros_per_transaction = fastest.as_secs_f64() * 1e6 / usize_to_f64(transactions);
            let figure = format!("{transactions} transactions, {percent} % conflicts");
            report.rows.push(FigureRow::without_prediction(
                "dependency analysis",
                figure,
                "µs each",
                micros_per_transaction,
            ));
            points.push(CurvePoint {
                at: usize_to_f64(transactions).log10(),
                model: None,
                measured: micros_per_transaction,
            });
        }
        report.curves.push(Curve {
            title: format!("Dependency analysis, {percent} % conflicts (a flat line means linear cost)"),
            along: "transactions, decimal logarithm".to_owned(),
            value: "µs per transaction".to_owned(),
            points,
        });
    }
}

/// Generates the ids and effects of transactions that each consume two outputs and create three. `conflict_percent`
/// percent of them spend an output of an earlier transaction.
fn generate_effects(transactions: usize, conflict_percent: usize) -> Vec<(TransactionId, Effects)> {
    let party = Party::from_bytes([1; 32]);
    let asset = AssetType { issuer: party, symbol: "X".parse().expect("a letter") };
    let contract = Contract::Grant(Grant { asset, owner: party });
    let id = |kind: u8, number: usize| {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&[kind]).update(&number.to_le_bytes());
        *hasher.finalize().as_bytes()
    };
    let output = |number: usize| OutputId::from_bytes(id(0, number));
    let effects = |index: usize| {
        let origin = Origin { transaction: TransactionId::from_bytes(id(1, index)), index: 0 };
        // spread the conflicts evenly over the batch
        let conflicts = index > 0 && index * conflict_percent / 100 != (index - 1) * conflict_percent / 100;
        let first = if conflicts { 5 * (index / 2) + 2 } else { 5 * index };
        Effects {
            consumed: vec![(output(first), origin), (output(5 * index + 1), origin)],
            created: (2..5).map(|offset| (output(5 * index + offset), contract)).collect(),
            ..Effects::default()
        }
    };
    (0..transactions).map(|index| (TransactionId::from_bytes(id(1, index)), effects(index))).collect()
}

fn parallel_strategy() -> StrategyConfig {
    StrategyConfig::Bookkeeping { batch: 1, linger: Duration::ZERO, net_at: usize::MAX }
}

async fn run_burst(
    testbed: &Testbed,
    name: String,
    strategy: StrategyConfig,
    size: usize,
    report: &mut StrategiesReport,
) -> Result<BurstTiming, ScenarioFault> {
    let scenario =
        Scenario::new(name, strategy, ArrivalPattern::Burst { count: size }).with_proposals_per_transaction(50);
    let measured = run(testbed, &scenario).await?;
    let burst = BurstTiming { duration_seconds: measured.burst_seconds, ended_at: measured.burst_ended };
    report.add_run(measured);
    Ok(burst)
}

/// The timing of a completed burst of settlements.
#[derive(Debug, Clone, Copy)]
struct BurstTiming {
    /// Time from the first request to the last outcome.
    duration_seconds: f64,
    ended_at: Option<tokio::time::Instant>,
}

impl BurstTiming {
    /// Waits until the burst's attestation is in the ledger, and returns the seconds elapsed since the first request.
    async fn seconds_until_proved(&self, client: &Client) -> Result<f64, Problem> {
        let batch = client.head(Consistency::Linearizable).await?.head.batch;
        let started_at = Instant::now();
        while client.proof_status(Consistency::Linearizable).await?.attested_batch < batch {
            if started_at.elapsed() > PROOF_TIMEOUT {
                let message =
                    format!("batch {batch} was not proved within {PROOF_TIMEOUT:?}: check that a prover is running");
                return Err(Problem::new(ProblemKind::Unreachable, message));
            }
            sleep(PROOF_POLL_INTERVAL).await;
        }
        Ok(self.duration_seconds + self.ended_at.map_or(0.0, |ended_at| ended_at.elapsed().as_secs_f64()))
    }
}

/// Measures throughput by batch size, both until the last outcome and until the proof is in the ledger. Requires a
/// running prover.
///
/// # Errors
/// If the ledger refuses a setup transaction, or no prover attests the batch.
pub async fn measure_throughput_by_batch_size(
    testbed: &Testbed,
    report: &mut StrategiesReport,
) -> Result<(), ScenarioFault> {
    let (mut points, mut to_proof) = (Vec::new(), Vec::new());
    for size in THROUGHPUT_BATCH_SIZES {
        let burst = run_burst(testbed, format!("batch of {size}"), parallel_strategy(), size, report).await?;
        let (rate, proved) = (
            usize_to_f64(size) / burst.duration_seconds,
            usize_to_f64(size) / burst.seconds_until_proved(&testbed.buyer_client).await?,
        );
        let label = "throughput";
        report.rows.push(FigureRow::without_prediction(
            label,
            format!("batch of {size}, to the proof in the ledger"),
            "1/s",
            proved,
        ));
        report.rows.push(FigureRow::without_prediction(
            label,
            format!("batch of {size}, to the outcomes"),
            "1/s",
            rate,
        ));
        points.push(CurvePoint { at: usize_to_f64(size).log10(), model: None, measured: rate });
        to_proof.push(CurvePoint { at: usize_to_f64(size).log10(), model: None, measured: proved });
    }
    report.curves.push(Curve {
        title: "Throughput by batch size, to the proof".to_owned(),
        along: "transactions of the batch, decimal logarithm".to_owned(),
        value: "transactions per second".to_owned(),
        points: to_proof,
    });
    report.curves.push(Curve {
        title: "Throughput by batch size, to the outcomes".to_owned(),
        along: "transactions of the batch, decimal logarithm".to_owned(),
        value: "transactions per second".to_owned(),
        points,
    });
    Ok(())
}

/// Times equal numbers of settlements in parallel and one at a time, and reports the speed-up.
pub async fn compare_parallel_with_serial(
    testbed: &Testbed,
    report: &mut StrategiesReport,
) -> Result<(), ScenarioFault> {
    for size in SERIAL_COMPARISON_BATCH_SIZES {
        let parallel_seconds = run_burst(testbed, format!("{size} in parallel"), parallel_strategy(), size, report)
            .await?
            .duration_seconds;
        let serial_seconds = run_burst(testbed, format!("{size} one by one"), StrategyConfig::Serial, size, report)
            .await?
            .duration_seconds;
        let label = "parallel against serial";
        report.rows.push(FigureRow::without_prediction(
            label,
            format!("{size} in parallel"),
            "ms",
            parallel_seconds * 1e3,
        ));
        report.rows.push(FigureRow::without_prediction(
            label,
            format!("{size} one by one"),
            "ms",
            serial_seconds * 1e3,
        ));
        report.rows.push(FigureRow::new(
            label,
            format!("speed-up of {size}"),
            "×",
            ExpectedRelation::AtLeast,
            10.0,
            serial_seconds / parallel_seconds,
        ));
    }
    Ok(())
}

/// Measures the latency of single transactions on an idle ledger, first submitted directly and then through the
/// batching [`Submitter`].
///
/// # Errors
/// If the ledger refuses a transaction.
///
/// # Panics
/// Never: the symbol and the histogram's bounds are valid.
pub async fn measure_transaction_latency(
    testbed: &Testbed,
    report: &mut StrategiesReport,
) -> Result<(), ScenarioFault> {
    let key = derive_party_key(testbed.run_id, "issuer of single transactions");
    let asset = AssetType { issuer: key.party(), symbol: "ONE".parse().expect("letters") };
    let client = &testbed.seller_client;
    let submitter = Submitter::start(client, SubmitterOptions::default());
    let mut issue = client.begin().await?;
    issue.issue(asset, key.party(), Quantity::new(1_000));
    let signed = issue.prepare().map_err(TradeFault::from)?.sign(&key).map_err(TradeFault::from)?;
    let signed = signed.finish().map_err(TradeFault::from)?;
    let mut outputs = committed_outputs(client.submit(&signed).await, &signed)?;
    let mut acknowledged = vec![signed.id()];
    let mut medians = Vec::new();
    for (label, batched) in [("a call each", false), ("through the pipeline", true)] {
        let mut histogram =
            Histogram::<u64>::new_with_max(600_000_000, 3).expect("the bounds are constants that are allowed");
        for _ in 0..LATENCY_SAMPLE_COUNT {
            let mut transfer = client.begin().await?;
            transfer.spend_all(&outputs).transfer(key.party(), key.party(), asset, Quantity::new(1_000));
            let signed = transfer.prepare().map_err(TradeFault::from)?.sign(&key).map_err(TradeFault::from)?;
            let signed = signed.finish().map_err(TradeFault::from)?;
            let started_at = Instant::now();
            let outcome = if batched { submitter.submit(signed.clone()).await } else { client.submit(&signed).await };
            histogram.saturating_record(saturating::micros(started_at.elapsed()));
            outputs = committed_outputs(outcome, &signed)?;
            acknowledged.push(signed.id());
        }
        let at = |quantile: f64| u64_to_f64(histogram.value_at_quantile(quantile)) / 1e3;
        let latency =
            LatencyPercentiles { p50: at(0.5), p95: at(0.95), p99: at(0.99), max: u64_to_f64(histogram.max()) / 1e3 };
        let figures =
            [("mean", histogram.mean() / 1e3), ("median", latency.p50), ("p95", latency.p95), ("p99", latency.p99)];
        for (name, value) in figures {
            report.rows.push(FigureRow::without_prediction(
                "latency of one transaction",
                format!("{label}, {name}"),
                "ms",
                value,
            ));
        }
        medians.push(latency.p50);
    }
    if let [unbatched, batched] = medians.as_slice() {
        let figure = "with batching by without, medians";
        report.rows.push(FigureRow::new(
            "latency of one transaction",
            figure,
            "×",
            ExpectedRelation::AtMost,
            2.0,
            batched / unbatched,
        ));
    }
    report.add_run(ScenarioResult {
        scenario: "one transaction after another".to_owned(),
        strategy: StrategyConfig::Serial.name().to_owned(),
        acknowledged,
        supply: vec![(asset, Quantity::new(1_000))],
        ..ScenarioResult::default()
    });
    Ok(())
}

/// Measures the latency of individual settlements on an idle ledger, once with a strategy that sends each immediately
/// and once with a strategy that waits to fill a batch. The time for proposals is excluded.
///
/// # Panics
/// Never: the strategies' names are valid.
pub async fn measure_settlement_latency(testbed: &Testbed, report: &mut StrategiesReport) -> Result<(), ScenarioFault> {
    let label = "latency of one settlement";
    let load = ArrivalPattern::ClosedLoop {
        in_flight_count: 1,
        warm_up: Duration::from_secs(1),
        duration: Duration::from_secs(3),
    };
    let mut latencies = Vec::new();
    for name in ["serial", "batching:50"] {
        let measured = run(testbed, &Scenario::new(name, name.parse().expect("a strategy"), load)).await?;
        let latency = measured.settle_latency_ms;
        report.add_run(measured);
        for (figure, value) in [("median", latency.p50), ("p99", latency.p99)] {
            report.rows.push(FigureRow::without_prediction(label, format!("{name}, {figure}"), "ms", value));
        }
        latencies.push(latency);
    }
    if let [unbatched, batched] = latencies.as_slice() {
        let figure = "with batching by without, medians";
        report.rows.push(FigureRow::new(
            label,
            figure,
            "×",
            ExpectedRelation::AtMost,
            2.0,
            batched.p50 / unbatched.p50,
        ));
    }
    Ok(())
}

fn committed_outputs(
    outcome: client::Outcome,
    signed: &client::SignedTransaction,
) -> Result<Vec<ledger::view::LiveOutput>, TradeFault> {
    match outcome {
        client::Outcome::Committed { record, .. } => Ok(created_outputs(signed, &record)),
        other @ (client::Outcome::Rejected { .. }
        | client::Outcome::Refused { .. }
        | client::Outcome::Unknown { .. }) => Err(TradeFault::NotCommitted("a transfer", format!("{other:?}"))),
    }
}

/// Measures a cluster's throughput with many independent settlements in flight, for [`report_scaling`].
pub async fn measure_saturated_throughput(
    testbed: &Testbed,
    name: &str,
    duration: Duration,
    report: &mut StrategiesReport,
) -> Result<f64, ScenarioFault> {
    let load = ArrivalPattern::ClosedLoop { in_flight_count: 512, warm_up: Duration::from_secs(1), duration };
    let measured = run(testbed, &Scenario::new(name, parallel_strategy(), load)).await?;
    let rate = measured.settlements_per_second;
    report.add_run(measured);
    Ok(rate)
}

/// Adds the speed-up and scaling efficiency of each (resource count, throughput) pair in `rates` to the report,
/// relative to the first pair. `resource` names the scaled resource, such as threads. `efficiency_min`, if set, is the
/// efficiency required of the last pair.
pub fn report_scaling(
    resource: &str,
    rates: &[(usize, f64)],
    efficiency_min: Option<f64>,
    report: &mut StrategiesReport,
) {
    let Some((base_count, base)) = rates.first().copied() else { return };
    for (resource_count, rate) in rates {
        let speed_up = rate / base;
        let efficiency = speed_up * usize_to_f64(base_count) / usize_to_f64(*resource_count);
        report.rows.push(FigureRow::without_prediction(
            "scaling",
            format!("{resource_count} {resource}, throughput"),
            "1/s",
            *rate,
        ));
        report.rows.push(FigureRow::without_prediction(
            "scaling",
            format!("{resource_count} {resource}, speed-up"),
            "×",
            speed_up,
        ));
        let figure = format!("{resource_count} {resource}, efficiency");
        report.rows.push(match efficiency_min.filter(|_| rates.last() == Some(&(*resource_count, *rate))) {
            Some(efficiency_min) => {
                FigureRow::new("scaling", figure, "", ExpectedRelation::AtLeast, efficiency_min, efficiency)
            }
            None => FigureRow::without_prediction("scaling", figure, "", efficiency),
        });
    }
    report.curves.push(Curve {
        title: format!("Throughput over {resource}"),
        along: resource.to_owned(),
        value: "settlements per second".to_owned(),
        points: rates
            .iter()
            .map(|(at, rate)| CurvePoint { at: usize_to_f64(*at), model: None, measured: *rate })
            .collect(),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_batches_have_the_requested_conflict_rate() {
        for percent in CONFLICT_PERCENTAGES {
            let batch = generate_effects(1_000, percent);
            let effects_by_id: Vec<(TransactionId, &Effects)> =
                batch.iter().map(|(id, effects)| (*id, effects)).collect();
            let dependencies = Dependencies::of(&effects_by_id);
            let later: std::collections::BTreeSet<usize> =
                dependencies.conflicts().iter().map(|conflict| conflict.later).collect();
            assert!(later.len().abs_diff(10 * percent) <= 1, "{percent} %: {}", later.len());
        }
    }

    #[test]
    fn scaling_efficiency_is_the_speed_up_divided_by_the_resource_count() {
        let mut report = StrategiesReport::new("synchrony");
        report_scaling("threads", &[(1, 100.0), (2, 150.0)], None, &mut report);
        let measured: Vec<f64> = report.rows.iter().map(|row| row.measured).collect();
        assert_eq!(measured, [100.0, 1.0, 1.0, 150.0, 1.5, 0.75]);
        assert_eq!(report.failing_rows().count(), 0);
        report_scaling("waiting validators", &[(1, 100.0), (2, 150.0)], Some(0.8), &mut report);
        let failing: Vec<&str> = report.failing_rows().map(|row| row.figure.as_str()).collect();
        assert_eq!(failing, ["2 waiting validators, efficiency"]);
    }
}
