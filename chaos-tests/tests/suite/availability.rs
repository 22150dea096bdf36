//! Tests the availability and coverage checks, and that simulated clusters keep committing under sustained faults.

use std::time::Duration;

use chaos_tests::SimulationOptions;
use chaos_tests::check::availability::{AvailabilityMonitor, ClientRoute, has_connected_majority};
use chaos_tests::check::coverage::CommitActivity;
use chaos_tests::check::progress::RequiredProgress;
use chaos_tests::check::{CheckResults, Property};
use chaos_tests::impairments::{FlowProperties, FlowRule, Impairments, NodeProperties};
use chaos_tests::sim::fault::SimFault;
use tokio::task::JoinSet;
use tokio::time::{Instant, advance, sleep};

use crate::simulation::simulate_many;

const SECOND: Duration = Duration::from_secs(1);

/// A test client's commit schedule. Given the current second, it returns the submission second of the transaction that
/// commits now, or `None` if nothing commits.
type CommitSchedule = fn(u32) -> Option<u32>;

/// Returns whether the availability check passes during a fault of at least three seconds. One client commits on the
/// schedule `commits`, and a second client commits every second.
async fn is_available(route: ClientRoute, commits: CommitSchedule) -> bool {
    let (started_at, mut tasks) = (Instant::now(), JoinSet::new());
    let monitor = AvailabilityMonitor::new(started_at, Duration::ZERO);
    for commits in [commits, Some] {
        let client = monitor.add_client(route);
        tasks.spawn(async move {
            for second in 1..100 {
                sleep(SECOND).await;
                commits(second).into_iter().for_each(|submitted| client.record_commit(started_at + SECOND * submitted));
            }
        });
    }
    let mut findings = CheckResults::default();
    monitor.observe("a fault", SECOND * 3, &mut findings).await;
    assert_eq!(findings.check_count(Property::Availability), 1);
    !findings.is_violated()
}

#[tokio::test(start_paused = true)]
async fn every_client_must_commit_new_transactions_within_its_bound() {
    let cases: [(&str, CommitSchedule, [bool; 2]); 6] = [
        ("no stall", Some, [true, true]),
        ("9 s", |second| (second >= 9).then_some(second), [true, true]),
        ("11 s", |second| (second >= 11).then_some(second), [false, true]),
        ("21 s", |second| (second >= 21).then_some(second), [false, false]),
        ("a stall that starts late", |second| (second <= 2).then_some(second), [false, false]),
        ("only late responses", |_| Some(0), [false, false]),
    ];
    for (name, commits, expected) in cases {
        let direct = is_available(ClientRoute::Direct, commits).await;
        assert_eq!([direct, is_available(ClientRoute::LoadBalanced, commits).await], expected, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pause_of_the_whole_machine_is_not_a_stall() {
    let (is_available, ()) = tokio::join!(is_available(ClientRoute::Direct, Some), advance(SECOND * 60));
    assert!(is_available);
}

#[test]
fn a_majority_must_be_healthy_and_fully_connected() {
    assert!(has_connected_majority(3, &[1, 3], &|_, _| true));
    assert!(!has_connected_majority(4, &[1, 3], &|_, _| true));
    let one_way = |from, to| (from, to) != (3, 1);
    assert!(has_connected_majority(3, &[1, 2, 3], &one_way));
    assert!(!has_connected_majority(3, &[1, 3], &one_way));
    assert!(!has_connected_majority(5, &[1, 2, 3, 4, 5], &|from, to| from == 1 || to == 1));
    assert!(has_connected_majority(5, &[1, 2, 3, 4, 5], &|from, to| (from < 3) == (to < 3)));
}

#[test]
fn a_run_with_little_activity_is_undecided() {
    let passes = |duration_ms: u64, is_committing: fn(&u64) -> bool| {
        let mut activity = CommitActivity::starting_at(Duration::ZERO);
        (0..duration_ms)
            .step_by(10)
            .filter(is_committing)
            .for_each(|ms| activity.record_commit(Duration::from_millis(ms)));
        let findings = activity.check(Duration::from_millis(duration_ms));
        assert!(!findings.is_violated());
        findings.violations().is_empty()
    };
    assert!(passes(1_000, |_| true));
    assert!(passes(60_000, |ms| ms % 10_000 < 3_000), "long outages with time to recover");
    assert!(!passes(60_000, |_| false));
    assert!(!passes(60_000, |ms| *ms < 6_000), "paused for the last 90%");
    assert!(!passes(60_000, |ms| *ms > 54_000), "paused for the first 90%");
    assert!(!passes(60_000, |ms| ms % 1_000 < 100), "paused for 90% of every second");
    assert!(!passes(100, |_| true), "interrupted at once");
}

#[test]
fn clusters_commit_during_sustained_faults() {
    for kind in [SimFault::IsolateLeader, SimFault::BlockConnections, SimFault::ChangeDiskSpeed] {
        let reports =
            simulate_many(2, &SimulationOptions { fault_kinds: vec![kind], steps: 2, ..SimulationOptions::new(1) });
        assert!(reports.iter().any(|report| report.findings.check_count(Property::Availability) > 0), "{kind:?}");
    }
}

pub(crate) fn impairment_options(seed: u64) -> SimulationOptions {
    SimulationOptions { injects_impairments: true, steps: 1, ..SimulationOptions::new(seed) }
}

#[test]
fn clusters_commit_during_generated_impairments() {
    let reports = simulate_many(4, &impairment_options(1));
    assert!(reports.iter().any(|report| report.tallies.contains_key("impairments with a working majority")));
}

#[test]
fn required_progress_is_derived_from_link_and_node_impairments() {
    let (all, none) = ([1, 2, 3], FlowProperties::default());
    let links = |to: &[u64], properties| Impairments {
        rules: vec![FlowRule::between(&all, to, properties)],
        ..Impairments::default()
    };
    let nodes = |sync_ms, pause_ms| {
        let [sync, pause] = [sync_ms, pause_ms].map(Duration::from_millis);
        Impairments {
            rules: Vec::new(),
            nodes: all.map(|id| (id, NodeProperties { is_down: false, sync_time: sync, pause })).into(),
        }
    };
    for (impairments, majority, allowance, elections_max) in [
        (links(&[2], FlowProperties { is_blocked: true, ..none }), Some([1, 3]), 0, Some(0)),
        (links(&[1], FlowProperties { is_blocked: true, ..none }), Some([2, 3]), 0, Some(4)),
        (links(&all, FlowProperties { bytes_per_second: Some(64_000), ..none }), Some([1, 2]), 4, Some(4)),
        (links(&all, FlowProperties { message_bytes_max: Some(50_000), ..none }), None, 0, Some(4)),
        (links(&[1], FlowProperties { bytes_per_second: Some(16_000), ..none }), Some([2, 3]), 4, Some(4)),
        (links(&[1], FlowProperties { bytes_per_second: Some(2_000), ..none }), Some([2, 3]), 0, Some(4)),
        (nodes(1_000, 0), Some([1, 2]), 14, Some(4)),
        (nodes(0, 455), Some([1, 2]), 0, Some(0)),
        (nodes(0, 2_000), None, 0, None),
    ] {
        let expected = RequiredProgress {
            working_majority: majority.map(Vec::from),
            stall_allowance: SECOND * allowance,
            elections_max,
        };
        assert_eq!(RequiredProgress::from_impairments(&impairments, &all, 1, 64_000), expected, "{impairments}");
    }
}
