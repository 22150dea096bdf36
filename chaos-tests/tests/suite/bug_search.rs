//! Searches for injected bugs by running seeds until the intended check detects each bug.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use chaos_tests::SeedReport;
use chaos_tests::check::{Property, PropertyViolation};

/// An injected bug, and the check that is expected to detect it.
pub(crate) struct BugSearch {
    pub(crate) name: String,
    /// A description of the bug.
    pub(crate) description: &'static str,
    /// The test layer that must detect the bug.
    pub(crate) layer: &'static str,
    /// The properties of which at least one must be violated. Other violations do not count as a detection.
    pub(crate) expected_properties: &'static [Property],
    /// Text that the violation message must contain, or empty if the property alone is specific enough.
    pub(crate) expected_message: &'static str,
    /// Messages of production checks that stop a node because of this bug, which also counts as a detection. A panic,
    /// or a stop for any other reason, does not count.
    pub(crate) expected_stop_messages: &'static [&'static str],
    /// The number of seeds within which the bug must be detected.
    pub(crate) seeds_max: u64,
    /// Runs a seed with the bug.
    pub(crate) simulate: Box<dyn Fn(u64) -> SeedReport + Sync>,
}

/// The seed that found a bug, with the violation and the run's report.
pub(crate) struct Detection {
    pub(crate) seed: u64,
    pub(crate) violation: PropertyViolation,
    pub(crate) report: SeedReport,
}

impl BugSearch {
    /// Returns whether `violation` is the violation that the injected bug is expected to cause.
    fn is_expected_violation(&self, report: &SeedReport, violation: &PropertyViolation) -> bool {
        if violation.property != Property::NoUnexpectedExits {
            return self.expected_properties.contains(&violation.property)
                && violation.description.contains(self.expected_message);
        }
        let is_expected_stop = |reason: &String| {
            self.expected_stop_messages.iter().any(|expected_message| reason.contains(expected_message))
        };
        report
            .stopped_nodes
            .values()
            .filter(|reason| is_expected_stop(reason))
            .any(|reason| violation.description.ends_with(reason))
    }

    /// Runs seeds in order, and returns the first detection of the bug, or `None` if no seed up to `seeds_max` detects
    /// it.
    pub(crate) fn find(&self) -> Option<Detection> {
        assert!(
            !self.expected_properties.contains(&Property::NoUnexpectedExits),
            "a node may stop for unrelated reasons, so name the check that must stop it"
        );
        (1..=self.seeds_max).find_map(|seed| {
            let report = (self.simulate)(seed);
            let violation =
                report.violations().iter().find(|violation| self.is_expected_violation(&report, violation)).cloned();
            violation.map(|violation| Detection { seed, violation, report })
        })
    }

    /// Formats a report row with the bug, the test layer that must detect it, and the violation found.
    fn table_row(&self, found: Option<&Detection>) -> String {
        let BugSearch { name, description, layer, seeds_max, .. } = self;
        let Some(Detection { seed, violation, report }) = found else {
            return format!("| `{name}` | {description} | {layer}: NOT FOUND within {seeds_max} |");
        };
        let is_stop = violation.property == Property::NoUnexpectedExits;
        // If a node stopped itself, report the property that would otherwise have been violated. The default is that
        // replicas have equal state.
        let threatened = self.expected_properties.first().unwrap_or(&Property::EqualReplicas);
        let property_label = if is_stop { threatened } else { &violation.property }.label();
        let suffix = if is_stop { ", by a check that stops the node" } else { "" };
        let message: String = violation.description.chars().take(160).collect();
        let after =
            report.steps_and_faults_to_violation().map(|(steps, faults)| format!("{steps} steps, {faults} faults"));
        format!(
            "| `{name}` | {description} | {layer} | {property_label}{suffix} | seed {seed}, {} | {message}",
            after.unwrap_or_default()
        )
    }
}

/// Searches for all bugs on every core, and prints a row for each.
///
/// # Panics
/// If any bug is not detected.
pub(crate) fn find_bugs(searches: &[BugSearch]) {
    assert!(!searches.is_empty(), "no bug has such a name");
    let next = AtomicUsize::new(0);
    let run_searches = || {
        let mut missed = Vec::new();
        while let Some(search) = searches.get(next.fetch_add(1, Ordering::Relaxed)) {
            let found = search.find();
            let line = search.table_row(found.as_ref());
            println!("{line}");
            if found.is_none() {
                missed.push(line);
            }
        }
        missed
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let missed: Vec<String> = thread::scope(|scope| {
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(run_searches)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("the search does not panic")).collect()
    });
    assert!(missed.is_empty(), "not found:\n{}", missed.join("\n"));
}
