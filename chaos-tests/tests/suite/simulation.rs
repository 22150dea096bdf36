//! Runs seeded simulations of whole clusters, using the production sequencer, state machine and gateway code.

use std::env;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use chaos_tests::check::Property;
use chaos_tests::sim::fault::SimFault;
use chaos_tests::{SeedReport, SimulationOptions, simulate};
use clap::ValueEnum;

/// The default number of seeds, which `SERIATIM_SIM_SEEDS` overrides.
const DEFAULT_SEED_COUNT: u64 = 48;
const SEEDS_VARIABLE: &str = "SERIATIM_SIM_SEEDS";
/// The environment variable that lists the seeds whose trace hashes a child test process prints.
const CHILD_SEEDS_VARIABLE: &str = "SERIATIM_SIM_CHILD";
/// The minimum simulated time, faults and operations for a run of 2,000 seeds. The minimums scale with the number of
/// seeds.
const COVERAGE_MINIMUMS: CoverageMinimums =
    CoverageMinimums { seed_count: 2_000, simulated_hours: 10, fault_count: 60_000, operation_count: 800_000 };

/// The minimum number of seeds for which `COVERAGE_MINIMUMS` is enforced. Averages over fewer seeds are not meaningful.
const COVERAGE_CHECK_SEEDS_MIN: u64 = 200;

/// The fault kinds that are also simulated in isolation, each with its number of seeds in a full-size run (see
/// [`COVERAGE_MINIMUMS`]). Each count is more than ten times the number of seeds needed to find the rarest injected bug
/// that requires such a run.
const SINGLE_FAULT_RUNS: [(SimFault, u64); 2] = [(SimFault::SplitVote, 900), (SimFault::JumpClock, 40)];
/// The number of seeds for each fault kind in `SINGLE_FAULT_RUNS` when the test run has fewer seeds than a full-size
/// run.
const SHORT_RUN_SEEDS_PER_FAULT: u64 = 20;

struct CoverageMinimums {
    seed_count: u64,
    simulated_hours: u64,
    fault_count: u64,
    operation_count: u64,
}

/// Number of seeds in this run.
pub(crate) fn seed_count() -> u64 {
    env::var(SEEDS_VARIABLE).ok().and_then(|count| count.parse().ok()).unwrap_or(DEFAULT_SEED_COUNT)
}

/// Simulates seeds 1 to `count` with `options`, in parallel on all cores. Prints each failing seed immediately.
///
/// # Panics
/// If any seed fails.
pub(crate) fn simulate_many(count: u64, options: &SimulationOptions) -> Vec<SeedReport> {
    let next = AtomicU64::new(1);
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let run = || {
        let mut reports = Vec::new();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed > count {
                return reports;
            }
            let report = simulate(&SimulationOptions { seed, ..options.clone() });
            if !report.has_passed() {
                eprintln!("{report}");
            }
            reports.push(report);
        }
    };
    let reports: Vec<SeedReport> = thread::scope(|scope| {
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(run)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    let failed: Vec<String> = reports.iter().filter(|report| !report.has_passed()).map(SeedReport::to_string).collect();
    assert!(failed.is_empty(), "{} of {} seeds failed:\n{}", failed.len(), reports.len(), failed.join("\n"));
    let undecided: Vec<u64> =
        reports.iter().filter(|report| report.undecided_reason.is_some()).map(|report| report.seed).collect();
    assert!(
        undecided.len() <= 1 + reports.len() / 100,
        "the complete log was not checked for seeds {undecided:?}"
    );
    reports
}

#[test]
#[ignore = "long"]
fn a_cluster_without_faults_keeps_every_invariant() {
    let report = simulate(&SimulationOptions { injects_faults: false, ..SimulationOptions::new(1) });
    assert!(report.has_passed(), "{report}");
    assert!(report.acknowledged_count > 500, "{report}");
}

#[test]
#[ignore = "long"]
fn clusters_keep_every_invariant_through_crashes_and_partitions() {
    let started_at = Instant::now();
    let reports = simulate_many(seed_count(), &SimulationOptions::new(1));
    let count = u64::try_from(reports.len()).unwrap();
    let sum = |metric: fn(&SeedReport) -> u64| reports.iter().map(metric).sum::<u64>();
    let (faults, batches) = (sum(|report| report.fault_count), sum(|report| report.batch_count));
    let operations: usize = reports.iter().map(|report| report.operation_count).sum();
    let simulated: Duration = reports.iter().map(|report| report.simulated_time).sum();
    println!(
        "{count} seeds in {:.0} s: {:.1} hours simulated, {faults} faults, {operations} operations, {batches} batches, no \
         violation",
        started_at.elapsed().as_secs_f64(),
        simulated.as_secs_f64() / 3_600.0
    );
    let windows = sum(|report| report.findings.check_count(Property::Availability));
    assert!(windows >= count / 5, "availability was checked in {windows} windows of {count} seeds");
    if count >= COVERAGE_CHECK_SEEDS_MIN {
        let enough = |done: u64, minimum: u64| done * COVERAGE_MINIMUMS.seed_count >= minimum * count;
        let operations = u64::try_from(operations).unwrap();
        assert!(enough(simulated.as_secs(), COVERAGE_MINIMUMS.simulated_hours * 3_600), "{simulated:?} simulated");
        assert!(enough(faults, COVERAGE_MINIMUMS.fault_count), "{faults} faults");
        assert!(enough(operations, COVERAGE_MINIMUMS.operation_count), "{operations} operations");
    }
    assert!(
        faults > 20 * count && batches > 50 * count,
        "{faults} faults and {batches} batches in {count} seeds"
    );
}

/// Simulates single fault kinds in isolation, because some bugs rarely appear when kinds are mixed. Examples are a vote
/// that is not durable, and a badly wrong clock that affects log time.
#[test]
#[ignore = "long; nightly"]
fn clusters_keep_every_invariant_through_one_kind_of_fault_alone() {
    for (kind, in_ci) in SINGLE_FAULT_RUNS {
        simulate_many(
            if seed_count() >= COVERAGE_MINIMUMS.seed_count { in_ci } else { SHORT_RUN_SEEDS_PER_FAULT },
            &SimulationOptions { fault_kinds: vec![kind], ..SimulationOptions::new(1) },
        );
    }
}

/// A fault that is waiting for its trigger must be cancelled when fault injection stops, because a link that it cut
/// afterwards would never be healed.
#[test]
#[ignore = "long"]
fn a_delayed_fault_does_not_fire_after_faults_have_ended() {
    for seed in 1..=40 {
        let options =
            SimulationOptions { fault_kinds: vec![SimFault::SplitVote], steps: 6, ..SimulationOptions::new(seed) };
        let report = simulate(&options);
        assert!(report.has_passed(), "{report}");
    }
}

/// Reruns the previously failing seeds that `seriatim chaos sim --keep` has written to `regression_seeds.txt`. Each
/// line lists optional modes, the seed, the number of steps and optional fault kinds.
#[test]
#[ignore = "long"]
fn regression_seeds_pass() {
    let regression_seeds = include_str!("../regression_seeds.txt");
    for line in regression_seeds.lines().filter(|line| !line.starts_with('#')) {
        let (modes, numbers) = line.split_at(line.find(|it: char| it.is_ascii_digit()).unwrap());
        let [desks, day, swaps, sdk, policies, governors, private] =
            ["desks", "day", "swaps", "sdk", "policies", "governors", "private"].map(|mode| modes.contains(mode));
        let mut words = numbers.split(' ');
        let seed = words.next().unwrap().parse().unwrap();
        let steps = words.next().unwrap().parse().unwrap();
        let kinds = words.next().map_or(Vec::new(), |kinds| {
            kinds.split(',').map(|kind| SimFault::from_str(kind, false).unwrap()).collect()
        });
        let report = simulate(&SimulationOptions {
            steps,
            runs_desks: desks,
            runs_settlement_day: day,
            runs_bookkeeping: modes.contains("books"),
            runs_controls: modes.contains("controls"),
            runs_archive: modes.contains("archive"),
            injects_impairments: modes.contains("impairments"),
            runs_swaps: swaps,
            runs_sdk_applications: sdk,
            runs_key_rotations: policies,
            forces_governors: governors,
            is_private: private,
            fault_kinds: kinds,
            ..SimulationOptions::new(seed)
        });
        assert!(report.has_passed(), "{report}");
    }
}

/// The report must show at least one check of every property that a simulation can violate.
#[test]
#[ignore = "long"]
fn every_property_is_checked_at_least_once() {
    // Seed 1 is skipped, because its network is too unreliable for any read to get a response.
    let reports = (2..=6).map(|seed| simulate(&SimulationOptions::new(seed)));
    // Ignore inconclusive runs, because they have skipped some checks.
    let reports: Vec<SeedReport> = reports.filter(|report| report.undecided_reason.is_none()).collect();
    assert!(reports.len() >= 4, "only {} of five runs were judged", reports.len());
    for property in Property::ALL.into_iter().filter(|property| *property != Property::Attestations) {
        for report in &reports {
            assert!(report.findings.check_count(property) > 0, "{}: {report}", property.label());
        }
    }
}

/// In this seed, a second ledger of the same name is forming, and one of its nodes asks a member for its status.
#[test]
#[ignore = "long"]
fn an_unknown_peer_without_an_incarnation_is_not_mistaken_for_an_empty_node() {
    let report = simulate(&SimulationOptions::new(201_959));
    assert_eq!(report.findings.violations(), [], "{report}");
}

/// Returns the seeds whose traces are compared to check determinism. Every hundredth seed of the CI run is enough to
/// cover all components that affect a trace, including provers.
fn determinism_check_seeds() -> Vec<u64> {
    (0..20).map(|number| 1 + 100 * number).collect()
}

/// The trace hash of each seed, one per line.
fn trace_hash_lines(seeds: &[u64]) -> Vec<String> {
    let trace = |seed: &u64| {
        let report = simulate(&SimulationOptions::new(*seed));
        let proved = report.findings.check_count(Property::Attestations) > 0;
        format!("seed={seed} trace={} proved={proved}", report.trace_hash)
    };
    seeds.iter().map(trace).collect()
}

#[test]
#[ignore = "long"]
fn a_seed_has_one_trace_in_every_run_and_every_process() {
    if let Ok(seeds) = env::var(CHILD_SEEDS_VARIABLE) {
        let seeds: Vec<u64> = seeds.split(',').map(|seed| seed.parse().unwrap()).collect();
        trace_hash_lines(&seeds).iter().for_each(|line| println!("{line}"));
        return;
    }
    let seeds = determinism_check_seeds();
    let list: Vec<String> = seeds.iter().map(u64::to_string).collect();
    let name = "simulation::a_seed_has_one_trace_in_every_run_and_every_process";
    let child = Command::new(env::current_exe().unwrap())
        .args(["--include-ignored", "--exact", name, "--nocapture"])
        .env(CHILD_SEEDS_VARIABLE, list.join(","))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let parent_traces = trace_hash_lines(&seeds);
    let output = String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap();
    // Search for `seed=` anywhere in each line, because the test runner prints its own text before the first trace
    // hash.
    let child_traces: Vec<&str> =
        output.lines().filter_map(|line| line.find("seed=").and_then(|at| line.get(at..))).collect();
    assert_eq!(parent_traces, child_traces, "another process has other traces");
    let with_prover = parent_traces.iter().position(|line| line.ends_with("proved=true")).unwrap();
    for index in [0, with_prover] {
        assert_eq!(trace_hash_lines(&seeds[index..=index]), parent_traces[index..=index], "two traces in one process");
    }
}
