//! Checks that docs/reference/metrics.md lists exactly the metrics of a running cluster.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::cluster::{DevCluster, get};
use super::golden::{
    Scrape, merge_families, read_metrics_reference, render_metrics_reference, write_docs_if_requested,
};

/// How long to wait for every metric of the cluster to have a value.
const TIMEOUT: Duration = Duration::from_secs(120);

const TRANSACTION_STAGES: [&str; 6] = ["admission", "queueing", "validation", "ordering", "apply", "response"];

fn scrape(addresses: &[String]) -> Vec<Scrape> {
    addresses.iter().map(|address| Scrape::parse(&get(address, "/metrics").unwrap_or_default())).collect()
}

struct ClusterScrapes {
    nodes: Vec<Scrape>,
    validators: Vec<Scrape>,
    provers: Vec<Scrape>,
    backups: Vec<Scrape>,
    desks: Vec<Scrape>,
}

impl ClusterScrapes {
    fn scrape_all(cluster: &DevCluster) -> Self {
        Self {
            nodes: scrape(&cluster.addresses_of("http_endpoints")),
            validators: scrape(&cluster.addresses_of("validator_http_endpoints")),
            provers: scrape(&cluster.addresses_of("provers")),
            backups: scrape(&cluster.addresses_of("backups")),
            desks: scrape(&cluster.addresses_of("desks")),
        }
    }

    /// Lists the expected events that the metrics have not counted yet.
    fn missing_events(&self) -> Vec<String> {
        let mut missing = Vec::new();
        let mut expect = |event: String, happened: bool| {
            if !happened {
                missing.push(event);
            }
        };
        let over_nodes =
            |name: &str, labels: &[(&str, &str)]| -> f64 { self.nodes.iter().map(|node| node.sum(name, labels)).sum() };
        for stage in TRANSACTION_STAGES {
            let count = over_nodes("seriatim_stage_seconds_count", &[("stage", stage)]);
            expect(format!("stage {stage}"), count > 0.0);
        }
        for (position, node) in self.nodes.iter().enumerate() {
            let committed = node.sum("seriatim_ordered_transactions_total", &[("outcome", "committed")]);
            expect(format!("transactions on node {}", position + 1), committed > 0.0);
            expect(format!("syncs on node {}", position + 1), node.sum("seriatim_log_sync_seconds_count", &[]) > 0.0);
        }
        let latency = self.nodes.iter().flat_map(|node| &node.samples);
        let latency_samples = latency.filter(|sample| sample.name == "seriatim_validator_latency_p95_seconds").count();
        expect("a validator's latency".to_owned(), latency_samples > 0);
        for validator in &self.validators {
            let checked = validator.sum("seriatim_validation_transactions_total", &[]);
            expect("a validator's transactions".to_owned(), checked > 0.0);
        }
        for prover in &self.provers {
            let proved = prover.sum("seriatim_proof_batches_total", &[("verdict", "proved")]);
            expect("a batch proved".to_owned(), proved > 0.0);
        }
        expect("a backup".to_owned(), self.backups[0].sum("seriatim_backup_batch", &[]) > 0.0);
        missing
    }
}

#[test]
fn the_list_of_metrics_matches_a_running_cluster() {
    let cluster = DevCluster::start(&["--nodes", "3", "--validators", "2", "--provers", "1", "--pairs", "8"], &[])
        .with_backups_and_desk();
    let started = Instant::now();
    let scrapes = loop {
        let scrapes = ClusterScrapes::scrape_all(&cluster);
        let missing = scrapes.missing_events();
        if missing.is_empty() {
            break scrapes;
        }
        assert!(started.elapsed() < TIMEOUT, "not seen: {missing:?}");
        sleep(Duration::from_millis(200));
    };
    cluster.stop();

    let generated = render_metrics_reference(&[
        ("Nodes", merge_families(&scrapes.nodes)),
        ("Validators", merge_families(&scrapes.validators)),
        ("Provers", merge_families(&scrapes.provers)),
        ("Backups", merge_families(&scrapes.backups)),
        ("Desks", merge_families(&scrapes.desks)),
    ]);
    write_docs_if_requested("docs/reference/metrics.md", &generated);
    let committed_text = read_metrics_reference();
    let lines_only_in = |page: &str, other: &str| -> Vec<String> {
        page.lines().filter(|line| !other.lines().any(|known| known == *line)).map(str::to_owned).collect()
    };
    let (undocumented, obsolete) =
        (lines_only_in(&generated, &committed_text), lines_only_in(&committed_text, &generated));
    assert!(
        undocumented.is_empty() && obsolete.is_empty(),
        "not in docs/reference/metrics.md: {undocumented:#?}; no longer served: {obsolete:#?}"
    );
    assert_eq!(generated, committed_text, "the order of docs/reference/metrics.md");
    assert_metric_conventions(&scrapes);
}

/// Asserts that metric names follow the Prometheus conventions, such as base units, and that each histogram's count
/// matches its buckets.
fn assert_metric_conventions(scrapes: &ClusterScrapes) {
    for scrape in scrapes
        .nodes
        .iter()
        .chain(&scrapes.validators)
        .chain(&scrapes.provers)
        .chain(&scrapes.backups)
        .chain(&scrapes.desks)
    {
        for family in &scrape.families {
            let plain = family.name.trim_end_matches("_total");
            for unit in ["_ms", "_us", "_ns", "_millis", "_micros", "_percent", "_kb", "_mb", "_mib"] {
                assert!(!plain.ends_with(unit), "{} is not in a base unit", family.name);
            }
            let allowed = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '_';
            let has_known_prefix = ["seriatim_", "process_"].iter().any(|prefix| family.name.starts_with(prefix));
            assert!(has_known_prefix && family.name.chars().all(allowed), "{}", family.name);
        }
        let histograms = scrape.families.iter().filter(|family| family.kind == "histogram");
        for name in histograms.map(|family| &family.name) {
            let all = scrape.sum(&format!("{name}_bucket"), &[("le", "+Inf")]);
            assert!((all - scrape.sum(&format!("{name}_count"), &[])).abs() < 0.5, "{name}");
        }
    }
}
