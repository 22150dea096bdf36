//! Runs Prometheus against a real cluster, and evaluates every dashboard query and alert rule.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::cluster::{DevCluster, wait_until};
use super::golden::repository_root;
use super::queries::{Query, alert_queries, dashboard_queries, load_dashboards, selectors, substitute_variables};
use crate::fixtures::http::get_with_status;
use crate::fixtures::process::TestProcess;

/// How long to wait for every query to have a value. Rates need two scrapes, and a prover must have checked some
/// batches.
const TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const CLUSTER_LABEL: &str = "tested";
const ALERT_RULES_PATH: &str = "deploy/observability/alerts.yml";

/// A Prometheus process on loopback with a temporary data directory. Dropping it kills the process.
struct Prometheus {
    _process: TestProcess,
    address: String,
    _directory: TempDir,
}

impl Prometheus {
    fn start(cluster: &DevCluster) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let config = directory.path().join("prometheus.yml");
        // Write the configuration as JSON, which is also valid YAML.
        fs::write(&config, scrape_config(cluster).to_string()).unwrap();
        let mut command = Command::new("prometheus");
        command
            .arg(format!("--config.file={}", config.display()))
            .arg(format!("--storage.tsdb.path={}", directory.path().join("data").display()))
            .args(["--web.listen-address=127.0.0.1:0", "--log.format=json"]);
        let mut process = TestProcess::spawn(&mut command, &directory.path().join("log"), None);
        wait_until("Prometheus listens", || {
            assert!(process.try_wait().is_none(), "Prometheus exited:\n{}", process.log());
            listen_address(&process.log()).is_some()
        });
        let address = listen_address(&process.log()).unwrap();
        let prometheus = Self { _process: process, address, _directory: directory };
        wait_until_empty(|| {
            let (status, printed) = get_with_status(&prometheus.address, "/-/ready").unwrap();
            (status != 200).then_some(printed).into_iter().collect()
        });
        prometheus
    }

    fn get(&self, path: &str) -> Result<Value, String> {
        let (status, body) = get_with_status(&self.address, path).unwrap();
        if status == 200 { Ok(serde_json::from_str(&body).unwrap()) } else { Err(body) }
    }

    /// The current values of a query.
    fn query_values(&self, query: &str) -> Result<Vec<f64>, String> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let response = self.get(&format!("/api/v1/query?query={encoded}"))?;
        let series = response["data"]["result"].as_array().unwrap();
        Ok(series.iter().map(|one| one["value"][1].as_str().unwrap().parse().unwrap()).collect())
    }

    /// The alert rules that Prometheus has loaded, by name.
    fn rules(&self) -> BTreeMap<String, Value> {
        let response = self.get("/api/v1/rules?type=alert").unwrap();
        let groups = response["data"]["groups"].as_array().unwrap();
        let rules = groups.iter().flat_map(|group| group["rules"].as_array().unwrap());
        rules.map(|rule| (rule["name"].as_str().unwrap().to_owned(), rule.clone())).collect()
    }
}

/// Builds a Prometheus scrape configuration with the same labels as the configuration in `deploy/`.
fn scrape_config(cluster: &DevCluster) -> Value {
    let job = |component: &str, list: &str| {
        let labels = json!({"cluster": CLUSTER_LABEL, "component": component});
        let targets = cluster.addresses_of(list);
        json!({"job_name": format!("seriatim-{component}s"), "static_configs": [{"targets": targets, "labels": labels}]})
    };
    json!({
        "global": {"scrape_interval": "2s", "scrape_timeout": "2s", "evaluation_interval": "2s"},
        "rule_files": [repository_root().join(ALERT_RULES_PATH)],
        "scrape_configs":
            [job("node", "http_endpoints"), job("validator", "validator_http_endpoints"), job("prover", "provers"),
             job("backup", "backups"), job("desk", "desks")],
    })
}

/// Reads the listening address from Prometheus's log.
fn listen_address(log: &str) -> Option<String> {
    let mut entries = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    Some(entries.find(|entry| entry["msg"] == "Listening on")?["address"].as_str().unwrap().to_owned())
}

/// Whether a query may return no result. Queries that end in `> 0` list only the rejections that occurred, and a test
/// run may cause none.
fn may_be_empty((_, query): &Query) -> bool {
    query.ends_with(" > 0")
}

/// Returns the queries that must have a result: the dashboard queries, and the metric selectors of the alert rules.
fn required_queries() -> Vec<Query> {
    let panels = load_dashboards().into_iter().flat_map(|(name, dashboard)| dashboard_queries(&name, &dashboard));
    let alert_selectors = alert_queries(ALERT_RULES_PATH).into_iter().flat_map(|(location, query)| {
        let parts = selectors(&query);
        assert!(!parts.is_empty(), "{location}");
        parts.into_iter().map(move |part| (location.clone(), part))
    });
    panels
        .chain(alert_selectors)
        .map(|(location, query)| (location, substitute_variables(&query, CLUSTER_LABEL)))
        .collect()
}

/// Returns the queries that have no result yet. Panics if a query fails.
fn queries_without_result(prometheus: &Prometheus, all: &[Query]) -> Vec<Query> {
    let is_missing = |(location, query): &&Query| {
        let values = prometheus.query_values(query).unwrap_or_else(|fault| panic!("{location}: {query}: {fault}"));
        values.iter().all(|value| value.is_nan())
    };
    all.iter().filter(is_missing).cloned().collect()
}

/// Checks that every alert was evaluated without an error, and that no critical alert is firing.
fn assert_alerts_quiet(prometheus: &Prometheus) {
    let loaded = prometheus.rules();
    let names: BTreeSet<&str> = loaded.keys().map(String::as_str).collect();
    let defined = alert_queries(ALERT_RULES_PATH);
    let defined: BTreeSet<&str> = defined.iter().filter_map(|(location, _)| location.rsplit(' ').next()).collect();
    assert_eq!(names, defined);
    for (name, rule) in &loaded {
        assert!(rule["health"] == "ok" && rule["lastError"].is_null(), "{name}: {rule}");
        assert!(rule["labels"]["severity"] != "critical" || rule["state"] != "firing", "{name}: {rule}");
    }
}

/// Polls until `pending` returns an empty list.
fn wait_until_empty<T: std::fmt::Debug>(mut pending: impl FnMut() -> Vec<T>) {
    let started = Instant::now();
    loop {
        let pending = pending();
        if pending.is_empty() {
            return;
        }
        assert!(started.elapsed() < TIMEOUT, "still missing: {pending:#?}");
        sleep(POLL_INTERVAL);
    }
}

#[test]
#[ignore = "needs prometheus"]
fn a_prometheus_evaluates_every_query_on_a_running_cluster() {
    let cluster = DevCluster::start(&["--nodes", "3", "--validators", "2", "--provers", "1", "--pairs", "8"], &[])
        .with_backups_and_desk();
    let prometheus = Prometheus::start(&cluster);

    let all = required_queries();
    let mut pending: Vec<Query> = all.iter().filter(|query| !may_be_empty(query)).cloned().collect();
    wait_until_empty(|| {
        // Send a request to the desk, because its latency queries have a result only if requests arrive between two
        // scrapes.
        drop(get_with_status(&cluster.addresses_of("desks")[0], "/v1/parties"));
        pending = queries_without_result(&prometheus, &pending);
        pending.clone()
    });
    // Evaluate all queries, including the ones that may be empty, to check that they are valid.
    let empty = queries_without_result(&prometheus, &all);
    println!("{} queries evaluated, {} of them with nothing to show at the end", all.len(), empty.len());
    wait_until_empty(|| {
        let rules = prometheus.rules().into_iter();
        rules.filter(|(_, rule)| rule["health"] == "unknown").map(|(name, _)| name).collect()
    });
    assert_alerts_quiet(&prometheus);

    // Stop the cluster, and check that the alerts detect the outage.
    cluster.stop();
    wait_until_empty(|| {
        let rules = prometheus.rules();
        ["SeriatimNodeDown", "SeriatimWorkerDown"]
            .into_iter()
            .filter(|name| rules[*name]["state"] == "inactive")
            .collect()
    });
}
