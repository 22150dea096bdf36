//! Compares the metrics that processes serve with the list in docs/reference/metrics.md.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

/// The metadata of a Prometheus metric family.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MetricFamily {
    /// The metric's name, without the `_bucket`, `_sum` or `_count` suffix of a histogram.
    pub(crate) name: String,
    pub(crate) kind: String,
    unit: String,
    pub(crate) labels: BTreeSet<String>,
    help_text: String,
}

/// One sample in a metrics response.
#[derive(Debug)]
pub(crate) struct MetricSample {
    pub(crate) name: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) value: f64,
}

/// The metrics of one process.
#[derive(Debug, Default)]
pub(crate) struct Scrape {
    pub(crate) families: Vec<MetricFamily>,
    pub(crate) samples: Vec<MetricSample>,
}

impl Scrape {
    pub(crate) fn parse(text: &str) -> Self {
        let mut scrape = Self::default();
        for line in text.lines() {
            let metadata = |prefix: &str| line.strip_prefix(prefix).and_then(|rest| rest.split_once(' '));
            if let Some((name, help_text)) = metadata("# HELP ") {
                let help_text = help_text.trim_end_matches('.').to_owned();
                scrape.families.push(MetricFamily { name: name.to_owned(), help_text, ..MetricFamily::default() });
            } else if let Some((_, kind)) = metadata("# TYPE ") {
                let family = scrape.families.last_mut().unwrap();
                family.kind = kind.to_owned();
                if kind == "counter" {
                    family.name.push_str("_total");
                }
            } else if let Some((_, unit)) = metadata("# UNIT ") {
                scrape.families.last_mut().unwrap().unit = unit.to_owned();
            } else if !line.starts_with('#') {
                scrape.add_sample(line);
            }
        }
        scrape
    }

    fn add_sample(&mut self, line: &str) {
        let (series, value) = line.rsplit_once(' ').unwrap();
        let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
        // Splitting at commas is safe, because no label value contains a comma or a quotation mark.
        let labels = labels.trim_end_matches('}').split(',').filter(|label| !label.is_empty());
        let pair = |label: &str| {
            let (key, value) = label.split_once('=').unwrap();
            (key.to_owned(), value.trim_matches('"').to_owned())
        };
        let labels: BTreeMap<_, _> = labels.map(pair).collect();
        let family = self.families.last_mut().unwrap();
        assert!(name.starts_with(&family.name), "{name} is listed under {}", family.name);
        family.labels.extend(labels.keys().filter(|label| *label != "le").cloned());
        self.samples.push(MetricSample { name: name.to_owned(), labels, value: value.parse().unwrap() });
    }

    /// The sum of all samples with this name and these labels.
    pub(crate) fn sum(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        let has_labels = |sample: &&MetricSample| {
            labels.iter().all(|(key, value)| sample.labels.get(*key).is_some_and(|found| found == value))
        };
        self.samples.iter().filter(|sample| sample.name == name).filter(has_labels).map(|sample| sample.value).sum()
    }
}

/// Merges the metric families from the scrapes of one role's processes, preserving their order.
pub(crate) fn merge_families(scrapes: &[Scrape]) -> Vec<MetricFamily> {
    let mut families: Vec<MetricFamily> = Vec::new();
    for family in scrapes.iter().flat_map(|scrape| &scrape.families) {
        match families.iter_mut().find(|known| known.name == family.name) {
            Some(known) => {
                assert_eq!(
                    (&known.kind, &known.unit, &known.help_text),
                    (&family.kind, &family.unit, &family.help_text)
                );
                known.labels.extend(family.labels.iter().cloned());
            }
            None => families.push(family.clone()),
        }
    }
    families
}

pub(crate) fn repository_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn metrics_reference_path() -> PathBuf {
    repository_root().join("docs/reference/metrics.md")
}

const INTRODUCTION: &str = "\
# Metrics

Use this page to find the metrics for a dashboard or an alert. Every process serves `/metrics` on its HTTP address in
the OpenMetrics format, which Prometheus can scrape. Counters reset when the process restarts. Histograms have the
usual `_bucket`, `_sum` and `_count` series. A metric's name contains its unit.

All labels have low cardinality, and no label contains data sent by clients:

* `reason` and `code` identify a cause, such as an entry in [Errors](errors.md).
* `stage` is one of the stages described in [Observability](../operating/observability.md).
* `table` is one of the ledger's tables.
* `key`, `address` and `to` identify the cluster's own validators, provers and nodes.
* `client` is `certificate` or `address`, depending on how the client was identified.
* `member` is the subject of one of the ten heaviest [members](../operating/admission.md), and `list` identifies a revocation list.
* `condition` and `effect` describe a [health condition](../operating/health.md#conditions).

This page is generated from a running cluster by `SERIATIM_WRITE_DOCS=1 ./test list_of_metrics`.
";

/// Generates the content of docs/reference/metrics.md from these metric families.
pub(crate) fn render_metrics_reference(roles: &[(&str, Vec<MetricFamily>)]) -> String {
    let mut page = INTRODUCTION.to_owned();
    let mut listed: Vec<&MetricFamily> = Vec::new();
    for (role, families) in roles {
        let key = |it: &MetricFamily| (it.name.clone(), it.labels.clone(), it.help_text.clone());
        let (shared, own): (Vec<_>, Vec<_>) =
            families.iter().partition(|it| listed.iter().any(|old| key(old) == key(it)));
        write!(page, "\n## {role}\n\n").unwrap();
        if !shared.is_empty() {
            let names: Vec<String> = shared.iter().map(|family| format!("`{}`", family.name)).collect();
            write!(page, "As above: {}.\n\n", names.join(", ")).unwrap();
        }
        page += "| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n";
        for MetricFamily { name, kind, labels, help_text: meaning, .. } in &own {
            let labels: Vec<String> = labels.iter().map(|label| format!("`{label}`")).collect();
            writeln!(page, "| `{name}` | {kind} | {} | {meaning} |", labels.join(", ")).unwrap();
        }
        listed.extend(own);
    }
    page
}

/// Returns the committed content of docs/reference/metrics.md.
pub(crate) fn read_metrics_reference() -> String {
    fs::read_to_string(metrics_reference_path()).unwrap_or_default()
}

/// Overwrites a generated documentation file in the repository if `SERIATIM_WRITE_DOCS` is set.
pub(crate) fn write_docs_if_requested(path: &str, page: &str) {
    if std::env::var_os("SERIATIM_WRITE_DOCS").is_some() {
        fs::write(repository_root().join(path), page).unwrap();
    }
}

/// Returns the labels of every sample that docs/reference/metrics.md documents, by sample name.
pub(crate) fn documented_labels() -> BTreeMap<String, BTreeSet<String>> {
    let mut documented: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let page = read_metrics_reference();
    for row in page.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let labels = cells[3].split(", ").map(|label| label.trim_matches('`').to_owned());
        let labels: BTreeSet<String> = labels.filter(|label| !label.is_empty()).collect();
        let name = cells[1].trim_matches('`');
        let endings: &[&str] = if cells[2] == "histogram" { &["_bucket", "_sum", "_count"] } else { &[""] };
        for ending in endings {
            let known = documented.entry(format!("{name}{ending}")).or_default();
            known.extend(labels.iter().cloned());
            if *ending == "_bucket" {
                known.insert("le".to_owned());
            }
        }
    }
    documented
}
