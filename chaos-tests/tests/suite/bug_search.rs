//! Searches for injected bugs by running seeds until the intended check detects each bug.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use chaos_tests::SeedReport;
use chaos_tests::check::{Property, PropertyViolation};

/// An injected bug, and the check that is expected to detect it.
pub(crate) struct BugSearch {
    pub(crate) name: String,
    /// A description of the bug.
    pub(crate) sentence: &'static str,
    /// The test layer that must detect the bug.
    pub(crate) layer: &'static str,
    /// The properties of which at least one must be violated. Other violations do not count as a detection.
    pub(crate) found_by: &'static [Property],
    /// Text that the violation message must contain, or empty if the property alone is specific enough.
    pub(crate) words: &'static str,
    /// Messages of production checks that stop a node because of this bug, which also counts as a detection. A panic,
    /// or a stop for any other reason, does not count.
    pub(crate) stopped_by: &'static [&'static str],
    /// The number of seeds within which the bug must be detected.
    pub(crate) seeds: u64,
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
    /// Whether this violation is the intended one.
    fn is_intended(&self, report: &SeedReport, violation: &PropertyViolation) -> bool {
        if violation.property != Property::NoUnexpectedExits {
            return self.found_by.contains(&violation.property) && violation.what.contains(self.words);
        }
        let checked = |reason: &String| self.stopped_by.iter().any(|words| reason.contains(words));
        report.stopped.values().filter(|reason| checked(reason)).any(|reason| violation.what.ends_with(reason))
    }

    /// The first seed that finds the bug.
    pub(crate) fn find(&self) -> Option<Detection> {
        assert!(
            !self.found_by.contains(&Property::NoUnexpectedExits),
            "a node may stop for unrelated reasons, so name the check that must stop it"
        );
        (1..=self.seeds).find_map(|seed| {
            let report = (self.simulate)(seed);
            let violation = report.violations().iter().find(|violation| self.is_intended(&report, violation)).cloned();
            violation.map(|violation| Detection { seed, violation, report })
        })
    }

    /// A table row: the bug, the layer that had to find it, and the violation.
    fn line(&self, found: Option<&Detection>) -> String {
        let BugSearch { name, sentence, layer, seeds, .. } = self;
        let Some(Detection { seed, violation, report }) = found else {
            return format!("| `{name}` | {sentence} | {layer}: NOT FOUND within {seeds} |");
        };
        let is_stop = violation.property == Property::NoUnexpectedExits;
        // without the check, the replica would have continued with a different state
        let threatened = self.found_by.first().unwrap_or(&Property::EqualReplicas);
        let by = if is_stop { threatened } else { &violation.property }.label();
        let how = if is_stop { ", by a check that stops the node" } else { "" };
        let what: String = violation.what.chars().take(160).collect();
        let after = report.found_after().map(|(steps, faults)| format!("{steps} steps, {faults} faults"));
        format!(
            "| `{name}` | {sentence} | {layer} | {by}{how} | seed {seed}, {} | {what}",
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
    let one_after_another = || {
        let mut missed = Vec::new();
        while let Some(search) = searches.get(next.fetch_add(1, Ordering::Relaxed)) {
            let found = search.find();
            let line = search.line(found.as_ref());
            println!("{line}");
            if found.is_none() {
                missed.push(line);
            }
        }
        missed
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let missed: Vec<String> = thread::scope(|scope| {
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(one_after_another)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("the search does not panic")).collect()
    });
    assert!(missed.is_empty(), "not found:\n{}", missed.join("\n"));
}
