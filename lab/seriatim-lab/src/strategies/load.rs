//! Runs one scenario: generates its requests, and records their outcomes and the strategies' own counters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::strategy::{Metrics, Request, StrategyConfig, Unsettled};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::{self, FuturesUnordered};
use hdrhistogram::Histogram;
use ledger::{AssetType, Quantity, TransactionId};
use seams::saturating;
use seams::sync::Mutex;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use super::participants::{Participants, ScenarioFault};
use super::sizes::SizeGenerator;
use super::testbed::Testbed;
use super::{ArrivalPattern, Scenario};
use bench::report::{LatencyPercentiles, u64_to_f64, usize_to_f64};
use bench::schedule::ArrivalSchedule;

/// Highest latency that the histograms distinguish, in microseconds.
const LATENCY_MICROS_MAX: u64 = 3_600_000_000;
/// How many times the unspent positions are counted during a run.
const POSITION_SAMPLE_COUNT: u32 = 40;
/// The number of equal intervals into which a measurement is divided. Each is reported separately, so that a comparison
/// of two runs can show a spread.
const MEASUREMENT_INTERVAL_COUNT: u32 = 5;
/// Number of proposals that are made concurrently before a burst.
const CONCURRENT_PROPOSALS: usize = 2_000;

/// The throughput and latency of a whole run, or of one time interval within a run.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct Performance {
    /// Settlements per second.
    pub settlements_per_second: f64,
    /// The latency from proposal to settlement outcome, in milliseconds, of the settlements that started in the
    /// measured interval.
    pub latency_ms: LatencyPercentiles,
}

/// The results of one scenario. Times are divided by the model's slowdown factor, if any. The strategies' counters
/// (transactions, retries, rejections, maintenance, races) cover the time from the start of the measurement to the end
/// of the run. Failures and unknown outcomes cover the whole run, so that none is overlooked.
#[derive(Debug, Clone, Default, Serialize)]
pub struct ScenarioResult {
    /// The scenario's name.
    pub scenario: String,
    /// The name of the contention strategy.
    pub strategy: String,
    /// The offered load in settlements per second, if the scenario is an open loop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offered_per_second: Option<f64>,
    /// Number of settlements during the measurement.
    pub settled: u64,
    /// Settlements per second during the measurement.
    pub settlements_per_second: f64,
    /// The number of settlements according to the strategies' metrics.
    pub settled_by_strategy: u64,
    /// Number of failed settlements by reason.
    pub failed: BTreeMap<String, u64>,
    /// Number of settlements whose outcome is unknown.
    pub unknown: u64,
    /// The latency from submitting the proposal to receiving the settlement's outcome, in milliseconds. In an open
    /// loop, it is measured from the scheduled start time.
    pub latency_ms: LatencyPercentiles,
    /// The throughput and latency in each of the measurement's five equal time intervals. Empty for a burst scenario.
    pub parts: Vec<Performance>,
    /// The latency from handing a request to the strategy until the settlement's outcome, excluding the proposal.
    pub settle_latency_ms: LatencyPercentiles,
    /// Time of a burst from the first request to the last outcome, in seconds.
    pub burst_seconds: f64,
    /// When the last outcome of a burst arrived.
    #[serde(skip)]
    pub burst_ended: Option<Instant>,
    /// The number of the sellers' transactions that committed.
    pub transactions: u64,
    /// The fraction of the sellers' sequenced transactions that were rejected.
    pub wasted_share: f64,
    /// Number of requests that were sent again.
    pub retries: u64,
    /// Number of rejections by reason.
    pub rejected: BTreeMap<String, u64>,
    /// Rejections per second by reason.
    pub rejected_per_second: BTreeMap<String, f64>,
    /// Number of netting and rebalancing transactions.
    pub upkeep: u64,
    /// Netting and rebalancing transactions per second.
    pub upkeep_per_second: f64,
    /// The number of settlements that the `p99` strategy funded from its remainder position, which holds the balance
    /// outside the pool of shards.
    pub on_remainder: u64,
    /// The number of times that a competing transaction spent a strategy's input first.
    pub lost_races: u64,
    /// Samples of the sellers' total number of unspent positions, as (seconds since the start, count).
    pub live_positions: Vec<(f64, u64)>,
    /// For each transaction that won a race for an input, the number of rejections that identified it as the spender.
    #[serde(skip)]
    pub winners: BTreeMap<TransactionId, u64>,
    /// The ids of the transactions that the ledger reported as committed, for the final audit.
    #[serde(skip)]
    pub acknowledged: Vec<TransactionId>,
    /// The issued quantity of each asset.
    #[serde(skip)]
    pub supply: Vec<(AssetType, Quantity)>,
}

impl ScenarioResult {
    /// Returns the throughput and latency of the whole run.
    pub const fn performance(&self) -> Performance {
        Performance { settlements_per_second: self.settlements_per_second, latency_ms: self.latency_ms }
    }

    /// Returns one value per time interval of the measurement, extracted by `figure`.
    #[must_use]
    pub fn samples(&self, figure: fn(&Performance) -> f64) -> Vec<f64> {
        self.parts.iter().map(figure).collect()
    }
}

#[derive(Debug)]
struct OutcomeTally {
    started_at: Instant,
    measurement_window: Option<(Instant, Instant)>,
    has_simultaneous_outcomes: bool,
    /// For each transaction, the time at which its first outcome arrived and the number of settlements that it
    /// contains.
    outcomes_by_transaction: BTreeMap<TransactionId, (Instant, u64)>,
    latency: Histogram<u64>,
    /// One latency histogram for each time interval of the measurement.
    latency_by_interval: Vec<Histogram<u64>>,
    settle_latency: Histogram<u64>,
    failures_by_reason: BTreeMap<String, u64>,
    unknown_outcome_count: u64,
    conflicts_by_winner: BTreeMap<TransactionId, u64>,
    committed_ids: BTreeSet<TransactionId>,
}

impl OutcomeTally {
    fn new(window: Option<(Instant, Instant)>, has_simultaneous_outcomes: bool) -> Self {
        let histogram =
            || Histogram::new_with_max(LATENCY_MICROS_MAX, 3).expect("the bounds are constants that are allowed");
        Self {
            started_at: Instant::now(),
            measurement_window: window,
            has_simultaneous_outcomes,
            outcomes_by_transaction: BTreeMap::new(),
            latency: histogram(),
            latency_by_interval: window
                .iter()
                .flat_map(|_| (0..MEASUREMENT_INTERVAL_COUNT).map(|_| histogram()))
                .collect(),
            settle_latency: histogram(),
            failures_by_reason: BTreeMap::new(),
            unknown_outcome_count: 0,
            conflicts_by_winner: BTreeMap::new(),
            committed_ids: BTreeSet::new(),
        }
    }

    fn record_settlement(&mut self, transaction: TransactionId, started_at: Instant, requested_at: Instant) {
        let now = Instant::now();
        self.committed_ids.insert(transaction);
        let is_in_window = |at: Instant| self.measurement_window.is_none_or(|(begin, end)| at >= begin && at < end);
        if is_in_window(now) {
            self.outcomes_by_transaction.entry(transaction).or_insert((now, 0)).1 += 1;
        }
        if is_in_window(started_at) {
            self.latency.saturating_record(duration_to_micros(now - started_at));
            let part = self.interval_index(started_at).and_then(|part| self.latency_by_interval.get_mut(part));
            part.into_iter().for_each(|part| part.saturating_record(duration_to_micros(now - started_at)));
            self.settle_latency.saturating_record(duration_to_micros(now - requested_at));
        }
    }

    fn record_failure(&mut self, fault: &Unsettled) {
        let reason = match fault {
            Unsettled::Rejected(rejection) => {
                if let ledger::Rejection::InputSpent { winner, .. } = rejection {
                    *self.conflicts_by_winner.entry(*winner).or_default() += 1;
                }
                format!("{} {}", rejection.code(), rejection.name())
            }
            Unsettled::Unknown { .. } | Unsettled::Stopped => {
                self.unknown_outcome_count += 1;
                "unknown".to_owned()
            }
            Unsettled::Shortage(_)
            | Unsettled::Build(_)
            | Unsettled::Signature(_)
            | Unsettled::Unfunded { .. }
            | Unsettled::NothingToFund
            | Unsettled::Unsupported(_)
            | Unsettled::TooManyOpen
            | Unsettled::Refused(_) => fault.to_string(),
        };
        *self.failures_by_reason.entry(reason).or_default() += 1;
    }

    /// Returns the index of the measurement interval that contains the time `at`.
    fn interval_index(&self, at: Instant) -> Option<usize> {
        let (begin, end) = self.measurement_window?;
        let part =
            ((at - begin).as_nanos() * u128::from(MEASUREMENT_INTERVAL_COUNT)).checked_div((end - begin).as_nanos())?;
        usize::try_from(part).ok()
    }

    /// Returns the throughput and latency of each time interval of the measurement.
    fn performance_by_interval(&self, slowdown: f64) -> Vec<Performance> {
        let performance = |(part, histogram)| Performance {
            settlements_per_second: self.settlements_per_second(Some(part)) * slowdown,
            latency_ms: latency_percentiles(histogram, slowdown),
        };
        self.latency_by_interval.iter().enumerate().map(performance).collect()
    }

    /// Returns the throughput in the measurement interval with the given index, or over the whole measurement for
    /// `None`.
    fn settlements_per_second(&self, interval_index: Option<usize>) -> f64 {
        let is_in_window = |at: Instant| interval_index.is_none() || self.interval_index(at) == interval_index;
        let mut outcomes: Vec<(Instant, u64)> =
            self.outcomes_by_transaction.values().copied().filter(|(at, _)| is_in_window(*at)).collect();
        if let (Some((begin, end)), false) = (self.measurement_window, self.has_simultaneous_outcomes) {
            let parts = if interval_index.is_some() { f64::from(MEASUREMENT_INTERVAL_COUNT) } else { 1.0 };
            return outcomes.iter().map(|(_, count)| u64_to_f64(*count)).sum::<f64>() * parts
                / (end - begin).as_secs_f64();
        }
        outcomes.sort_unstable();
        let Some((first, _)) = outcomes.first().copied() else { return 0.0 };
        estimate_growth_rate(outcomes.into_iter().map(|(at, count)| ((at - first).as_secs_f64(), u64_to_f64(count))))
    }
}

/// Estimates the growth rate of a cumulative count from (time, increment) points, by least squares.
///
/// The count grows in steps when many outcomes arrive at once. The line is fitted through the midpoint of each step, so
/// that the result does not depend on when the first and last steps occur.
fn estimate_growth_rate(growth: impl Iterator<Item = (f64, f64)>) -> f64 {
    let mut cumulative = 0.0;
    let points: Vec<(f64, f64)> = growth
        .map(|(at, count)| {
            cumulative += count;
            (at, cumulative - count / 2.0)
        })
        .collect();
    let mean =
        |part: fn(&(f64, f64)) -> f64| points.iter().map(part).sum::<f64>() / usize_to_f64(points.len()).max(1.0);
    let (mean_time, mean_count) = (mean(|point| point.0), mean(|point| point.1));
    let covariance: f64 = points.iter().map(|(at, sum)| (at - mean_time) * (sum - mean_count)).sum();
    let variance: f64 = points.iter().map(|(at, _)| (at - mean_time).powi(2)).sum();
    if variance > 0.0 { covariance / variance } else { 0.0 }
}

fn duration_to_micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(LATENCY_MICROS_MAX)
}

type SharedTally = Arc<Mutex<OutcomeTally>>;

/// Runs a scenario. When this returns, all its transactions have an outcome.
pub async fn run(testbed: &Testbed, scenario: &Scenario) -> Result<ScenarioResult, ScenarioFault> {
    let participants = Participants::open(testbed, scenario).await?;
    let participants = Arc::new(participants);
    let sizes = Arc::new(Mutex::new(SizeGenerator::new(scenario.size_distribution, testbed.run_id)));
    let mut burst_ended = None;
    let (measurements, burst) = match scenario.arrival_pattern {
        ArrivalPattern::Burst { count } => {
            let (measurements, started_at, last) = run_burst(&participants, &sizes, count).await?;
            burst_ended = Some(last);
            (measurements, last - started_at)
        }
        ArrivalPattern::ClosedLoop { in_flight_count: in_flight, warm_up, duration } => {
            let (warm_up, duration) = (warm_up * testbed.slowdown, duration * testbed.slowdown);
            (
                run_closed_loop(
                    &participants,
                    &sizes,
                    in_flight,
                    (warm_up, duration),
                    testbed.has_simultaneous_outcomes,
                )
                .await,
                Duration::ZERO,
            )
        }
        ArrivalPattern::OpenLoop { rate, warm_up, duration } => {
            (run_open_loop(&participants, &sizes, rate, (warm_up, duration), testbed).await, Duration::ZERO)
        }
    };
    let RawMeasurements { tally, unspent_position_samples: unspent_positions, initial_metrics } = measurements;
    let mut measured = summarize(&tally, &participants, &initial_metrics, testbed.slowdown);
    measured.scenario.clone_from(&scenario.name);
    measured.strategy = scenario.strategy.to_string();
    measured.burst_seconds = burst.as_secs_f64() / f64::from(testbed.slowdown);
    measured.burst_ended = burst_ended;
    let scale = f64::from(testbed.slowdown);
    measured.live_positions = unspent_positions.into_iter().map(|(at, unspent)| (at / scale, unspent)).collect();
    if let ArrivalPattern::OpenLoop { rate, .. } = scenario.arrival_pattern {
        measured.offered_per_second = Some(f64::from(rate));
    }
    if scenario.strategy == StrategyConfig::Naive {
        // The `naive` strategy loses races by design, so release the funds allocated to its failed settlements.
        measured.acknowledged.extend(participants.withdraw_allocations().await?);
    }
    Ok(measured)
}

struct RawMeasurements {
    tally: OutcomeTally,
    unspent_position_samples: Vec<(f64, u64)>,
    /// The strategies' counters at the start of the measurement.
    initial_metrics: Metrics,
}

/// Commits `count` proposals, and then requests all their settlements at once. Returns the measurements, and the times
/// of the first request and the last successful settlement.
async fn run_burst(
    participants: &Arc<Participants>,
    sizes: &Mutex<SizeGenerator>,
    count: usize,
) -> Result<(RawMeasurements, Instant, Instant), ScenarioFault> {
    let quantities: Vec<i128> = {
        let mut sizes = sizes.lock();
        (0..count).map(|_| sizes.draw()).collect()
    };
    let seller = |number: usize| &participants.sellers[number % participants.sellers.len()];
    let proposing = quantities.iter().enumerate().map(|(number, size)| participants.propose(seller(number), *size));
    let proposals: Vec<_> = stream::iter(proposing).buffered(CONCURRENT_PROPOSALS).collect().await;
    let proposals = proposals.into_iter().collect::<Result<Vec<_>, _>>().map_err(ScenarioFault::Proposal)?;
    let mut tally = OutcomeTally::new(None, false);
    let started_at = tally.started_at;
    let pending: Vec<_> = proposals
        .into_iter()
        .enumerate()
        .map(|(number, proposal)| seller(number).strategy.settle(Request::Settle(proposal)))
        .collect();
    let mut pending: FuturesUnordered<_> = pending.into_iter().collect();
    let mut last = started_at;
    while let Some(outcome) = pending.next().await {
        match outcome {
            Ok(settled) => {
                last = Instant::now();
                tally.record_settlement(settled.transaction, started_at, started_at);
            }
            Err(fault) => tally.record_failure(&fault),
        }
    }
    Ok((
        RawMeasurements { tally, unspent_position_samples: Vec::new(), initial_metrics: Metrics::default() },
        started_at,
        last,
    ))
}

async fn run_closed_loop(
    participants: &Arc<Participants>,
    sizes: &Arc<Mutex<SizeGenerator>>,
    in_flight: usize,
    (warm_up, duration): (Duration, Duration),
    has_simultaneous_outcomes: bool,
) -> RawMeasurements {
    let begin = Instant::now() + warm_up;
    let end = begin + duration;
    let tally: SharedTally = Arc::new(Mutex::new(OutcomeTally::new(Some((begin, end)), has_simultaneous_outcomes)));
    let workers = (0..in_flight).map(|number| {
        let (participants, sizes, tally) = (Arc::clone(participants), Arc::clone(sizes), Arc::clone(&tally));
        tokio::spawn(async move {
            while Instant::now() < end {
                settle_one(&participants, number, draw_size(&sizes), Instant::now(), &tally).await;
            }
        })
    });
    let workers: Vec<_> = workers.collect();
    await_load(participants, tally, (begin, end), join_all(workers)).await
}

/// Runs settlements at a fixed rate. The testbed's slowdown factor divides `rate` and multiplies the durations.
async fn run_open_loop(
    participants: &Arc<Participants>,
    sizes: &Arc<Mutex<SizeGenerator>>,
    rate: u32,
    (warm_up, duration): (Duration, Duration),
    testbed: &Testbed,
) -> RawMeasurements {
    let schedule = ArrivalSchedule::new(rate, 1).expect("the rate is above zero");
    let arrivals = schedule.arrivals_before(warm_up + duration);
    let start = Instant::now();
    let begin = start + warm_up * testbed.slowdown;
    let end = begin + duration * testbed.slowdown;
    let tally: SharedTally =
        Arc::new(Mutex::new(OutcomeTally::new(Some((begin, end)), testbed.has_simultaneous_outcomes)));
    let loading = async {
        let mut running = JoinSet::new();
        for arrival in 0..arrivals {
            let due = start + schedule.arrival_offset(arrival) * testbed.slowdown;
            sleep_until(due).await;
            let (participants, tally) = (Arc::clone(participants), Arc::clone(&tally));
            let size = draw_size(sizes);
            let number = usize::try_from(arrival).unwrap_or_default();
            running.spawn(async move { settle_one(&participants, number, size, due, &tally).await });
            // Reap finished tasks now, because reaping them all at the end would delay the last settlements.
            while running.try_join_next().is_some() {}
        }
        while running.join_next().await.is_some() {}
    };
    await_load(participants, Arc::clone(&tally), (begin, end), loading).await
}

fn draw_size(sizes: &Mutex<SizeGenerator>) -> i128 {
    sizes.lock().draw()
}

/// Proposes and settles one trade. Latency is measured from `started_at`, the actual or scheduled start time.
async fn settle_one(
    participants: &Participants,
    number: usize,
    size: i128,
    started_at: Instant,
    tally: &Mutex<OutcomeTally>,
) {
    let seller = &participants.sellers[number % participants.sellers.len()];
    let requested_at;
    let outcome = match participants.propose(seller, size).await {
        Ok(proposal) => {
            requested_at = Instant::now();
            seller.strategy.settle(Request::Settle(proposal)).await
        }
        Err(fault) => {
            requested_at = started_at;
            Err(fault)
        }
    };
    let mut tally = tally.lock();
    match outcome {
        Ok(settled) => tally.record_settlement(settled.transaction, started_at, requested_at),
        Err(fault) => tally.record_failure(&fault),
    }
}

/// Waits for the load to finish, sampling the number of unspent positions in the meantime.
async fn await_load<T>(
    participants: &Participants,
    tally: SharedTally,
    window: (Instant, Instant),
    load: impl Future<Output = T>,
) -> RawMeasurements {
    let started_at = Instant::now();
    let mut ticks = interval(((window.1 - started_at) / POSITION_SAMPLE_COUNT).max(Duration::from_millis(10)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut unspent_positions = Vec::new();
    let mut initial_metrics = None;
    let mut load = std::pin::pin!(load);
    loop {
        tokio::select! {
            // the load's output is not needed, because its results are recorded in `tally`
            _ = &mut load => break,
            () = sleep_until(window.0), if initial_metrics.is_none() => initial_metrics = Some(total_metrics(participants)),
            now = ticks.tick() => {
                let unspent = saturating::to_u64(participants.unspent_position_count());
                unspent_positions.push(((now - started_at).as_secs_f64(), unspent));
            }
        }
    }
    let empty = OutcomeTally::new(None, false);
    let tally = std::mem::replace(&mut *tally.lock(), empty);
    RawMeasurements {
        tally,
        unspent_position_samples: unspent_positions,
        initial_metrics: initial_metrics.unwrap_or_default(),
    }
}

/// Returns the sum of all sellers' strategy metrics.
fn total_metrics(participants: &Participants) -> Metrics {
    let mut total = Metrics::default();
    for seller in &participants.sellers {
        let metrics = seller.strategy.metrics();
        total.settled += metrics.settled;
        total.committed += metrics.committed;
        total.wasted += metrics.wasted;
        total.retries += metrics.retries;
        total.upkeep += metrics.upkeep;
        total.on_remainder += metrics.on_remainder;
        total.lost_races += metrics.lost_races;
        for (reason, count) in metrics.rejected {
            *total.rejected.entry(reason).or_default() += count;
        }
    }
    total
}

/// Returns how much each counter has increased between `before` and `now`.
fn metrics_since(before: &Metrics, now: Metrics) -> Metrics {
    let mut rejected = now.rejected;
    for (reason, count) in &mut rejected {
        *count -= before.rejected.get(reason).copied().unwrap_or_default();
    }
    rejected.retain(|_, count| *count > 0);
    Metrics {
        settled: now.settled - before.settled,
        committed: now.committed - before.committed,
        wasted: now.wasted - before.wasted,
        rejected,
        retries: now.retries - before.retries,
        upkeep: now.upkeep - before.upkeep,
        on_remainder: now.on_remainder - before.on_remainder,
        lost_races: now.lost_races - before.lost_races,
        ..Metrics::default()
    }
}

fn summarize(
    tally: &OutcomeTally,
    participants: &Participants,
    initial_metrics: &Metrics,
    slowdown: u32,
) -> ScenarioResult {
    let scale = f64::from(slowdown);
    let metrics = metrics_since(initial_metrics, total_metrics(participants));
    let sequenced = metrics.committed + metrics.wasted;
    let started_at = tally.measurement_window.map_or(tally.started_at, |(begin, _)| begin);
    let seconds = started_at.elapsed().as_secs_f64();
    let per_second = |count: u64| u64_to_f64(count) / seconds * scale;
    let mut acknowledged = participants.setup_transaction_ids.clone();
    acknowledged.extend(&tally.committed_ids);
    ScenarioResult {
        settled: tally.outcomes_by_transaction.values().map(|(_, count)| count).sum(),
        settled_by_strategy: metrics.settled,
        settlements_per_second: tally.settlements_per_second(None) * scale,
        failed: tally.failures_by_reason.clone(),
        unknown: tally.unknown_outcome_count,
        latency_ms: latency_percentiles(&tally.latency, scale),
        parts: tally.performance_by_interval(scale),
        settle_latency_ms: latency_percentiles(&tally.settle_latency, scale),
        transactions: metrics.committed,
        wasted_share: if sequenced > 0 { u64_to_f64(metrics.wasted) / u64_to_f64(sequenced) } else { 0.0 },
        retries: metrics.retries,
        rejected_per_second: metrics
            .rejected
            .iter()
            .map(|(reason, count)| (reason.clone(), per_second(*count)))
            .collect(),
        rejected: metrics.rejected,
        upkeep: metrics.upkeep,
        upkeep_per_second: per_second(metrics.upkeep),
        on_remainder: metrics.on_remainder,
        lost_races: metrics.lost_races,
        winners: tally.conflicts_by_winner.clone(),
        acknowledged,
        supply: participants.supply.clone(),
        ..ScenarioResult::default()
    }
}

fn latency_percentiles(histogram: &Histogram<u64>, slowdown: f64) -> LatencyPercentiles {
    let at = |quantile: f64| u64_to_f64(histogram.value_at_quantile(quantile)) / 1_000.0 / slowdown;
    let max = if histogram.is_empty() { 0.0 } else { u64_to_f64(histogram.max()) / 1_000.0 / slowdown };
    LatencyPercentiles { p50: at(0.50), p95: at(0.95), p99: at(0.99), max }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_metrics_exclude_the_warm_up() {
        let metrics = |done: u64, lost: &[(&str, u64)]| Metrics {
            settled: 10 * done,
            committed: 2 * done,
            wasted: done,
            retries: done,
            upkeep: done,
            on_remainder: done,
            lost_races: done,
            rejected: lost.iter().map(|(reason, count)| ((*reason).to_owned(), *count)).collect(),
            ..Metrics::default()
        };
        let actual =
            metrics_since(&metrics(3, &[("spent", 2), ("expired", 1)]), metrics(8, &[("spent", 7), ("expired", 1)]));
        assert_eq!(actual, metrics(5, &[("spent", 5)]));
    }

    #[test]
    fn an_idle_second_lowers_the_measured_rate_equally_at_any_point_in_the_run() {
        let begin = Instant::now();
        let (second, milli) = (Duration::from_secs(1), Duration::from_millis(1));
        for idle_second in 0..5 {
            let mut tally = OutcomeTally::new(Some((begin, begin + second * 5)), false);
            for at in (0..5_000_u32).filter(|at| at / 1_000 != idle_second) {
                let mut name = [0; 32];
                name[..4].copy_from_slice(&at.to_le_bytes());
                tally.outcomes_by_transaction.insert(TransactionId::from_bytes(name), (begin + milli * at, 5));
            }
            assert_close(tally.settlements_per_second(None), 4_000.0);
            assert_close(
                tally.performance_by_interval(1.0).iter().map(|part| part.settlements_per_second).sum::<f64>(),
                20_000.0,
            );
        }
    }

    fn assert_close(actual: f64, expected: f64) {
        assert!((actual - expected).abs() < 1e-6, "{actual}, not {expected}");
    }

    #[test]
    fn the_estimated_rate_equals_the_mean_rate_when_outcomes_arrive_in_bursts() {
        let every_second = |together: u32| (0..60).map(move |index| (f64::from(index / together), 50.0));
        for together in [1, 2, 10, 30] {
            assert_close(estimate_growth_rate(every_second(together)), 50.0 * f64::from(together));
        }
        assert_close(estimate_growth_rate([(0.0, 1.0)].into_iter()), 0.0);
        assert_close(estimate_growth_rate([].into_iter()), 0.0);
    }
}
