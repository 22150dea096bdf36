//! The scaling benchmark: measures how throughput and latency depend on the offered load, the settlements in flight,
//! and the numbers of nodes and validators.

use std::time::Duration;

use seams::saturating;
use serde::Serialize;

use bench::report::Report;

/// The offered loads to measure, as percentages of the cluster's closed-loop throughput.
const OFFERED_LOADS_PERCENT: [u32; 6] = [25, 50, 75, 100, 150, 200];
/// The upper limit of the concurrency sweep, which doubles the number of settlements in flight with each run.
const IN_FLIGHT_MAX: u32 = 4_096;
/// The numbers of voting nodes to measure. An even number tolerates no more failures than the odd number below it.
const NODE_COUNTS: [u8; 5] = [1, 2, 3, 4, 5];
/// The numbers of validator processes to measure. With zero validators, the nodes validate transactions themselves.
const VALIDATOR_COUNTS: [u8; 5] = [0, 1, 2, 3, 4];

/// The parameter that a run of the scaling benchmark varies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SweptParameter {
    /// The baseline run, which measures the cluster's capacity in a closed loop.
    Capacity,
    /// Varies the offered load of an open loop, as a percentage of the cluster's capacity.
    OfferedLoad {
        /// The offered rate as a percentage of the peak.
        percent: u32,
    },
    /// Varies the number of settlements in flight, in a closed loop.
    InFlight {
        /// The number of trading pairs (a buyer and a seller) that settle concurrently.
        pairs: u32,
    },
    /// Varies the number of voting nodes, in a closed loop.
    Nodes,
    /// Varies the number of validators, in a closed loop.
    Validators,
}

/// The parameters of one run of the scaling benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScaleRunParameters {
    /// The parameter that this run varies.
    pub swept_parameter: SweptParameter,
    /// Number of voting nodes.
    pub node_count: u8,
    /// Number of validator processes.
    pub validator_count: u8,
}

/// The results of one run of the scaling benchmark.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ScaleRunResult {
    /// The parameter that this run varied.
    pub sweep: SweptParameter,
    /// The report of the run.
    #[serde(flatten)]
    pub report: Report,
}

/// The report of `bench scale`, with the results of all its runs.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ScaleReport {
    /// The name of the benchmark.
    pub workload: String,
    /// The cluster's peak throughput in settlements per second, measured by the first, closed-loop run.
    pub capacity_settlements_per_second: f64,
    /// The results of each run, in execution order.
    pub points: Vec<ScaleRunResult>,
}

/// Returns the parameters of every run of the scaling benchmark, with the given cluster size as the baseline. The first
/// run measures the capacity, from which the offered loads are derived.
#[must_use]
pub fn plan_runs(nodes: u8, validators: u8) -> Vec<ScaleRunParameters> {
    let capacity = ScaleRunParameters {
        swept_parameter: SweptParameter::Capacity,
        node_count: nodes,
        validator_count: validators,
    };
    let offered = OFFERED_LOADS_PERCENT
        .into_iter()
        .map(|percent| ScaleRunParameters { swept_parameter: SweptParameter::OfferedLoad { percent }, ..capacity });
    let by_nodes = NODE_COUNTS.into_iter().map(|nodes| ScaleRunParameters {
        swept_parameter: SweptParameter::Nodes,
        node_count: nodes,
        validator_count: validators,
    });
    let by_validators = VALIDATOR_COUNTS.into_iter().map(|validators| ScaleRunParameters {
        swept_parameter: SweptParameter::Validators,
        node_count: nodes,
        validator_count: validators,
    });
    let in_flight = (0..=IN_FLIGHT_MAX.ilog2()).map(|power| ScaleRunParameters {
        swept_parameter: SweptParameter::InFlight { pairs: 1 << power },
        ..capacity
    });
    std::iter::once(capacity).chain(offered).chain(by_nodes).chain(by_validators).chain(in_flight).collect()
}

/// Returns `percent` percent of the throughput `committed / duration`, in settlements per second. The result is at
/// least 1.
#[must_use]
pub fn offered_rate(percent: u32, committed: u64, duration: Duration) -> u32 {
    let rate = u128::from(committed) * u128::from(percent) * 10 / duration.as_millis().max(1);
    saturating::to_u32(rate).max(1)
}

impl ScaleReport {
    /// Creates an empty report.
    #[must_use]
    pub fn new() -> Self {
        Self { workload: "bench scale".to_owned(), capacity_settlements_per_second: 0.0, points: Vec::new() }
    }

    /// Adds the results of a run.
    pub fn push(&mut self, step: ScaleRunParameters, report: Report) {
        if step.swept_parameter == SweptParameter::Capacity {
            self.capacity_settlements_per_second = report.settlements_per_second;
        }
        self.points.push(ScaleRunResult { sweep: step.swept_parameter, report });
    }

    /// Returns the report of the capacity run, or `None` if that run has not finished.
    pub fn capacity_report(&self) -> Option<&Report> {
        self.points.iter().find(|point| point.sweep == SweptParameter::Capacity).map(|point| &point.report)
    }

    /// Returns whether every run passed.
    pub fn has_passed(&self) -> bool {
        self.points.iter().all(|point| point.report.has_passed())
    }
}

impl Default for ScaleReport {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_planned_runs_include_200_percent_load_and_every_cluster_size() {
        let steps = plan_runs(3, 1);
        assert_eq!(steps[0].swept_parameter, SweptParameter::Capacity, "the rates depend on it");
        assert!(steps.iter().any(|step| step.swept_parameter == SweptParameter::OfferedLoad { percent: 200 }));
        for pairs in [1, 2, 16, 4_096] {
            assert!(steps.iter().any(|step| step.swept_parameter == SweptParameter::InFlight { pairs }));
        }
        let sizes = |sweep, size: &dyn Fn(&ScaleRunParameters) -> u8| -> Vec<u8> {
            steps.iter().filter(|step| step.swept_parameter == sweep).map(size).collect()
        };
        assert_eq!(sizes(SweptParameter::Nodes, &|step| step.node_count), [1, 2, 3, 4, 5]);
        assert_eq!(sizes(SweptParameter::Validators, &|step| step.validator_count), [0, 1, 2, 3, 4]);
    }

    #[test]
    fn the_offered_rate_is_a_percentage_of_the_measured_capacity() {
        let seconds = Duration::from_secs(5);
        assert_eq!((offered_rate(100, 10_000, seconds), offered_rate(150, 10_000, seconds)), (2_000, 3_000));
        assert_eq!((offered_rate(25, 0, seconds), offered_rate(25, 1, seconds)), (1, 1), "the rate is at least 1");
    }
}
