//! Checks that every query of the dashboards and the alert rules uses existing metrics and labels.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use promql_parser::label::Labels;
use promql_parser::parser::{self, Expr};
use promql_parser::util::{ExprVisitor, walk_expr};
use serde_json::Value;

use super::golden::{documented_labels, repository_root};

/// The labels that every scraped series receives from Prometheus or from the scrape configurations in `deploy/`.
const TARGET_LABELS: [&str; 4] = ["instance", "job", "cluster", "component"];
/// The metrics that Prometheus itself adds.
const BUILT_IN_METRICS: [&str; 1] = ["up"];

type LabelsByMetric = BTreeMap<String, BTreeSet<String>>;

/// A query's location (a panel or an alert rule) and its PromQL text.
pub(crate) type Query = (String, String);

/// Collects the labels of a PromQL expression, and any uses of unknown metrics or labels.
struct QueryVisitor<'a> {
    documented_labels: &'a LabelsByMetric,
    /// The union of the labels of the metrics in the expression.
    labels: BTreeSet<String>,
    errors: Vec<String>,
}

impl<'a> QueryVisitor<'a> {
    fn visit(documented: &'a LabelsByMetric, expression: &Expr) -> Self {
        let labels = TARGET_LABELS.map(str::to_owned).into();
        let mut visitor = Self { documented_labels: documented, labels, errors: Vec::new() };
        walk_expr(&mut visitor, expression).unwrap();
        visitor
    }

    fn check_selector(&mut self, selector: &parser::VectorSelector) {
        let name = selector.name.clone().unwrap_or_default();
        let none = BTreeSet::new();
        let metric_labels = match self.documented_labels.get(&name) {
            Some(metric_labels) => metric_labels,
            None if BUILT_IN_METRICS.contains(&name.as_str()) => &none,
            None => return self.errors.push(format!("there is no metric {name:?}")),
        };
        self.labels.extend(metric_labels.iter().cloned());
        let alternatives = selector.matchers.or_matchers.iter().flatten();
        for matcher in selector.matchers.matchers.iter().chain(alternatives) {
            if !metric_labels.contains(&matcher.name) && !TARGET_LABELS.contains(&matcher.name.as_str()) {
                self.errors.push(format!("{name} has no label {}", matcher.name));
            }
        }
    }

    /// Checks that the labels used for grouping or joining exist on the expression's metrics.
    fn check_grouping(&mut self, expression: &Expr, labels: &Labels) {
        let inner = Self::visit(self.documented_labels, expression);
        let unknown = labels.labels.iter().filter(|label| !inner.labels.contains(*label));
        self.errors.extend(unknown.map(|label| format!("nothing in `{expression}` has a label {label}")));
    }
}

impl ExprVisitor for QueryVisitor<'_> {
    type Error = std::convert::Infallible;

    fn pre_visit(&mut self, expression: &Expr) -> Result<bool, Self::Error> {
        if let Expr::VectorSelector(selector) = expression {
            self.check_selector(selector);
        }
        if let Expr::MatrixSelector(selector) = expression {
            self.check_selector(&selector.vs);
        }
        if let Expr::Aggregate(aggregate) = expression
            && let Some(grouped) = &aggregate.modifier
        {
            self.check_grouping(&aggregate.expr, grouped.labels());
        }
        if let Expr::Binary(binary) = expression
            && let Some(matching) = binary.modifier.as_ref().and_then(|modifier| modifier.matching.as_ref())
        {
            self.check_grouping(&binary.lhs, matching.labels());
            self.check_grouping(&binary.rhs, matching.labels());
        }
        Ok(true)
    }
}

/// Returns a query's syntax errors and its uses of undocumented metrics or labels.
fn query_errors(documented: &LabelsByMetric, query: &str) -> Vec<String> {
    match parser::parse(&substitute_variables(query, "c")) {
        Ok(parsed) => QueryVisitor::visit(documented, &parsed).errors,
        Err(fault) => vec![format!("not PromQL: {fault}")],
    }
}

/// Replaces Grafana's variables in a query.
pub(crate) fn substitute_variables(query: &str, cluster: &str) -> String {
    query.replace("$__rate_interval", "1m").replace("$__range", "1h").replace("$cluster", cluster)
}

/// A PromQL visitor that collects the metric selectors of a query.
struct SelectorCollector(Vec<String>);

impl ExprVisitor for SelectorCollector {
    type Error = std::convert::Infallible;

    fn pre_visit(&mut self, expression: &Expr) -> Result<bool, Self::Error> {
        if let Expr::VectorSelector(selector) = expression {
            self.0.push(selector.to_string());
        }
        if let Expr::MatrixSelector(selector) = expression {
            self.0.push(selector.vs.to_string());
        }
        Ok(true)
    }
}

/// Returns the metric selectors of a PromQL query. Each selector is itself a valid query.
pub(crate) fn selectors(query: &str) -> Vec<String> {
    let mut selectors = SelectorCollector(Vec::new());
    walk_expr(&mut selectors, &parser::parse(query).unwrap()).unwrap();
    selectors.0
}

pub(crate) fn load_dashboards() -> Vec<(String, Value)> {
    let mut dashboards = Vec::new();
    for file in fs::read_dir(repository_root().join("deploy/observability/dashboards")).unwrap() {
        let path = file.unwrap().path();
        let content = serde_json::from_str(&fs::read_to_string(&path).unwrap()).unwrap();
        dashboards.push((path.file_name().unwrap().to_str().unwrap().to_owned(), content));
    }
    dashboards.sort_by(|(left, _), (right, _)| left.cmp(right));
    dashboards
}

/// Returns the queries of a dashboard's panels, with their locations.
pub(crate) fn dashboard_queries(name: &str, dashboard: &Value) -> Vec<Query> {
    let mut queries = Vec::new();
    for panel in dashboard["panels"].as_array().unwrap() {
        let title = panel["title"].as_str().unwrap();
        for target in panel["targets"].as_array().into_iter().flatten() {
            queries.push((format!("{name}: {title}"), target["expr"].as_str().unwrap().to_owned()));
        }
    }
    queries
}

/// Reads the queries of the alert rules in a file. Each query must be on a single line.
pub(crate) fn alert_queries(path: &str) -> Vec<Query> {
    let text = fs::read_to_string(repository_root().join(path)).unwrap();
    let value = |line: &str, key: &str| line.trim().strip_prefix(key).map(str::to_owned);
    let names: Vec<String> = text.lines().filter_map(|line| value(line, "- alert: ")).collect();
    let found: Vec<String> = text.lines().filter_map(|line| value(line, "expr: ")).collect();
    assert!(names.len() == found.len() && !names.is_empty(), "{path}: every rule has one query");
    names.into_iter().map(|name| format!("{path}: {name}")).zip(found).collect()
}

#[test]
fn every_query_uses_documented_metrics_and_labels() {
    let documented = documented_labels();
    let mut all = alert_queries("deploy/observability/alerts.yml");
    let kubernetes_rules = alert_queries("deploy/kubernetes/base/monitoring.yaml");
    let only_queries = |rules: &[Query]| rules.iter().map(|(_, query)| query.clone()).collect::<Vec<_>>();
    assert_eq!(only_queries(&all), only_queries(&kubernetes_rules));
    all.extend(kubernetes_rules);
    for (name, dashboard) in load_dashboards() {
        let found = dashboard_queries(&name, &dashboard);
        assert!(found.len() >= 5, "{name} has {} queries", found.len());
        all.extend(found);
    }
    let wrong: Vec<String> = all
        .iter()
        .flat_map(|(location, query)| {
            query_errors(&documented, query).into_iter().map(move |fault| format!("{location}: {fault}, in {query}"))
        })
        .collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_query_with_an_unknown_metric_or_label_is_detected() {
    let labels = |labels: &[&str]| labels.iter().map(|label| (*label).to_owned()).collect();
    let documented: LabelsByMetric = [
        ("seriatim_ready".to_owned(), labels(&[])),
        ("seriatim_stage_seconds_bucket".to_owned(), labels(&["stage", "le"])),
    ]
    .into();
    for right in [
        "sum by (cluster) (seriatim_ready) / count(up)",
        "histogram_quantile(0.5, sum by (stage, le) (rate(seriatim_stage_seconds_bucket{cluster=\"$cluster\"}[$__rate_interval])))",
    ] {
        assert_eq!(query_errors(&documented, right), Vec::<String>::new(), "{right}");
    }
    for wrong in [
        "seriatim_redy",
        "seriatim_ready{role=\"leader\"}",
        "sum by (stage) (seriatim_ready)",
        "seriatim_ready and on (stage) seriatim_ready",
        "rate(seriatim_stage_seconds[1m])",
        "max(max by (reason) (rate(seriatim_stage_seconds_bucket[1m])))",
        "sum(",
    ] {
        assert!(!query_errors(&documented, wrong).is_empty(), "{wrong}");
    }
}

#[test]
fn dashboards_have_unique_ids_and_panels_that_do_not_overlap() {
    let names: Vec<String> = load_dashboards().into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, ["cluster.json", "contention.json", "desk.json", "proof.json", "settlement.json"]);
    let documented = documented_labels();
    let mut identifiers = BTreeSet::new();
    for (name, dashboard) in load_dashboards() {
        assert!(identifiers.insert(dashboard["uid"].as_str().unwrap().to_owned()), "{name}: another has this uid");
        let variable = &dashboard["templating"]["list"][0];
        let variable_query = variable["query"].as_str().unwrap();
        let metric =
            variable_query.strip_prefix("label_values(").and_then(|rest| rest.strip_suffix(", cluster)")).unwrap();
        assert!(variable["name"] == "cluster" && documented.contains_key(metric), "{name}: {variable_query}");
        let mut locations = BTreeSet::new();
        for panel in dashboard["panels"].as_array().unwrap() {
            assert_eq!(panel["datasource"]["uid"], "prometheus", "{name}: {}", panel["title"]);
            let location = &panel["gridPos"];
            assert!(
                locations.insert((location["x"].as_u64(), location["y"].as_u64())),
                "{name}: {} hides another",
                panel["title"]
            );
        }
    }
}
