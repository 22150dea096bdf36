//! Renders a fault test's report as a single, self-contained HTML file.

use seams::saturating;

use super::drawing::{AxisScale, Bar, Svg, TimeSeries, escape};
use super::{CheckVerdict, FaultSpan, LiveReport, NodeStatusSample, NodeTimeline, RunResult};

const STYLE: &str = "\
body { font: 15px/1.5 system-ui, sans-serif; color: #1f2328; background: #fff; max-width: 1160px; margin: 2rem auto; padding: 0 1.5rem; }
h1 { font-size: 1.5rem; margin: 0; } h2 { font-size: 1.1rem; margin: 2rem 0 .4rem; }
p { margin: .3rem 0; } code { background: #f3f4f6; padding: .15rem .35rem; border-radius: 4px; overflow-wrap: anywhere; }
table { border-collapse: collapse; font-variant-numeric: tabular-nums; font-size: .92rem; }
th, td { text-align: left; padding: .24rem 1.2rem .24rem 0; border-bottom: 1px solid #e6e8eb; vertical-align: top; }
.number { text-align: right; } .good { color: #1a7f37; font-weight: 600; } .bad { color: #c1121f; font-weight: 600; }
.legend { display: flex; flex-wrap: wrap; gap: .1rem 1.1rem; color: #424a53; font-size: .85rem; margin: .3rem 0; }
.legend i { display: inline-block; width: .9rem; height: .7rem; margin-right: .35rem; vertical-align: baseline; }
.figures { display: flex; flex-wrap: wrap; gap: .4rem 2.4rem; margin: 1rem 0; } .figures b { display: block; font-size: 1.35rem; }
svg { width: 100%; height: auto; display: block; } svg text { font: 11px system-ui, sans-serif; fill: #424a53; }
svg .heading { font-weight: 600; font-size: 12px; fill: #1f2328; } svg .grid { stroke: #d8dce1; stroke-width: .7; }
svg .axis { stroke: #8b949e; } svg .tick { stroke: #1f2328; stroke-width: 1.3; } svg .empty { fill: #f6f7f8; }
";

/// Families of faults with their colours and the prefixes of their names.
const FAULT_FAMILIES: [(&str, &str, &[&str]); 4] = [
    ("processes", "#c1121f", &["kill", "freeze", "rolling"]),
    (
        "network",
        "#2463b0",
        &[
            "partition",
            "one-way",
            "bridge",
            "deaf",
            "isolate",
            "pull",
            "lose",
            "slow-links",
            "lossy",
            "reset",
            "block",
            "silent",
        ],
    ),
    ("disks", "#b07400", &["power", "full", "stall", "slow-disk", "fail", "flip", "wipe"]),
    ("clocks, membership, snapshots, leadership", "#6a4c93", &["clock", "change", "snapshot", "transfer"]),
];

/// States of a node and their colours. The first entry that is a prefix of the state applies.
const NODE_STATE_COLORS: [(&str, &str); 8] = [
    ("leader", "#1a7f37"),
    ("follower", "#a9cbee"),
    ("learner", "#c9b6e4"),
    ("candidate", "#8a5a00"),
    ("no leader", "#f2a60c"),
    ("lagging", "#ffd699"),
    ("starting", "#d0d7de"),
    ("down", "#f0a3a9"),
];

fn fault_color(name: &str) -> &'static str {
    let fits = |(_, _, prefixes): &&(&str, &str, &[&str])| prefixes.iter().any(|prefix| name.starts_with(prefix));
    FAULT_FAMILIES.iter().find(fits).map_or("#57606a", |(_, color, _)| color)
}

fn state_color(state: &str) -> &'static str {
    NODE_STATE_COLORS.iter().find(|(prefix, _)| state.starts_with(prefix)).map_or("#8b949e", |(_, color)| color)
}

/// Renders the report as an HTML document.
#[must_use]
pub fn render_html(report: &LiveReport) -> String {
    let setting = &report.setting;
    let (title, validators) = match &setting.cluster {
        Some(cluster) => (format!("Chaos check of the cluster {cluster}"), String::new()),
        None => (
            format!("Chaos run, seed {}", setting.seed.unwrap_or_default()),
            format!(", {} validators", setting.validators),
        ),
    };
    let mut body = format!(
        "<h1>{}</h1>\n<p>{} nodes{validators}{}, {} clients ({}); {:.0} s</p>\n<p>Network: {}</p>\n",
        escape(&title),
        setting.nodes,
        if setting.prover { ", a prover" } else { "" },
        setting.clients,
        escape(&setting.workloads.join(", ")),
        report.seconds,
        match setting.network.as_str() {
            "namespaces" => "each process in its own network namespace, behind a proxy",
            "loopback" => "loopback, each process behind a proxy",
            other => other,
        }
    );
    body.push_str(&verdict_line(report));
    body.push_str(&totals_section(report));
    body.push_str(&legend(report));
    body.push_str(&timeline_svg(report));
    body.push_str(&verdicts_table(&report.verdicts));
    body.push_str(&format!("<h2>Command</h2>\n<p><code>{}</code></p>\n", escape(&setting.command)));
    body.push_str(&observations_section(report));
    body.push_str(&availability_section(report));
    if !report.faults.is_empty() {
        body.push_str(&format!("<h2>Faults</h2>\n{}", faults_table(&report.faults)));
    }
    if let Some(drivers) = &report.drivers {
        let (command, summary) = (escape(&drivers.command), escape(&drivers.summary()));
        body.push_str(&format!(
            "<h2>Drivers</h2>\n<p><code>{command}</code>: {summary}</p>\n{}",
            faults_table(&drivers.faults)
        ));
    }
    if !setting.skipped.is_empty() {
        body.push_str("<h2>Skipped</h2>\n<ul>\n");
        setting.skipped.iter().for_each(|line| body.push_str(&format!("<li>{}</li>\n", escape(line))));
        body.push_str("</ul>\n");
    }
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"><title>{}</title>\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n<style>\n{STYLE}</style></head>\n\
         <body>\n{body}</body></html>\n",
        escape(&title)
    )
}

fn verdict_line(report: &LiveReport) -> String {
    let class = if report.result() == RunResult::Passed { "good" } else { "bad" };
    format!("<p class=\"{class}\">{}</p>\n", report.conclusion())
}

fn observations_section(report: &LiveReport) -> String {
    let row = |(at, description): &(f64, String)| {
        format!("<tr><td class=\"number\">{at:.1} s</td><td>{}</td></tr>\n", escape(description))
    };
    let rows: String = report.outages_and_leader_changes().iter().map(row).collect();
    let list = if rows.is_empty() { "<p>None were observed.</p>".to_owned() } else { format!("<table>{rows}</table>") };
    format!("<h2>Outages and leader changes</h2>\n{list}\n")
}

fn availability_section(report: &LiveReport) -> String {
    let Some(summary) = report.availability_summary() else { return String::new() };
    let mut text = format!(
        "<h2>Availability during faults</h2>\n<p>{summary}</p>\n<table><tr><th>Fault</th><th>Start</th><th>Duration</th>\
         <th>Longest stall, direct</th><th>Longest stall, load balancer</th></tr>\n"
    );
    for window in &report.availability_windows {
        let times = [window.begin, window.end - window.begin, window.direct_stall, window.balanced_stall];
        let cells = times.map(|seconds| format!("<td class=\"number\">{seconds:.1} s</td>")).concat();
        text.push_str(&format!("<tr><td>{}</td>{cells}</tr>\n", escape(&window.fault)));
    }
    text + "</table>\n"
}

fn totals_section(report: &LiveReport) -> String {
    let totals = &report.totals;
    let mut figures = vec![
        ("client calls", totals.operations.to_string()),
        ("transactions committed", totals.committed.to_string()),
        ("transactions rejected", totals.rejected.to_string()),
        ("transactions refused", totals.refused.to_string()),
        ("outcomes still unknown", totals.unknown.to_string()),
        ("reads", totals.reads.to_string()),
        ("batches", totals.batches.to_string()),
        ("leader changes", report.leader_changes.len().to_string()),
    ];
    for (name, seconds) in [("median failover", report.recovery_median), ("slowest failover", report.recovery_worst)] {
        figures.extend(seconds.map(|seconds| (name, format!("{seconds:.2} s"))));
    }
    let cells: Vec<_> =
        figures.iter().map(|(name, value)| format!("<span><b>{}</b>{}</span>", escape(value), escape(name))).collect();
    format!("<div class=\"figures\">{}</div>\n", cells.concat())
}

fn legend(report: &LiveReport) -> String {
    let item = |name: &str, color: &str| format!("<span><i style=\"background:{color}\"></i>{}</span>", escape(name));
    let faults: String = FAULT_FAMILIES.iter().map(|(name, color, _)| item(name, color)).collect();
    let states: String = NODE_STATE_COLORS.iter().map(|(name, color)| item(name, color)).collect();
    let faults = if report.faults.is_empty() {
        String::new()
    } else {
        format!("<div class=\"legend\">Faults: {faults}</div>\n")
    };
    format!("{faults}<div class=\"legend\">Nodes: {states} <span>| a new term</span></div>\n")
}

fn timeline_svg(report: &LiveReport) -> String {
    let bar = |fault: &FaultSpan| Bar {
        begin: fault.begin,
        end: fault.end,
        color: fault_color(&fault.name),
        tooltip: format!("{}: {}", fault.name, fault.detail),
    };
    let mut drawing = Svg::new(report.seconds, report.faults.iter().map(bar).collect());
    // a time slice without responses has no latency
    let has_responses = |slice: &&super::TimeSlice| slice.max_ms > 0.0;
    let line = |value: fn(&super::TimeSlice) -> f64, color, filled| TimeSeries {
        points: report.slices.iter().filter(has_responses).map(|slice| (slice.at, value(slice))).collect(),
        color,
        is_filled: filled,
    };
    let per_second = |count: u64| f64::from(saturating::to_u32(count)) * 2.0;
    let committed = TimeSeries {
        points: report.slices.iter().map(|slice| (slice.at, per_second(slice.committed))).collect(),
        color: "#1a7f37",
        is_filled: true,
    };
    drawing.add_line_chart("Committed", "per second", 130.0, AxisScale::Linear, &[committed]);
    let latencies = [line(|slice| slice.max_ms, "#d08c00", false), line(|slice| slice.p50_ms, "#2463b0", false)];
    drawing.add_line_chart("Latency", "ms: median, max", 110.0, AxisScale::Logarithmic, &latencies);
    drawing.add_heading("Nodes");
    for track in &report.tracks {
        let (bars, terms) = state_bars(track, report.seconds);
        // For `chaos check`, label the row with the node id, because the endpoint's address may not fit in the margin.
        let id = track.points.iter().rfind(|point| point.node > 0).filter(|_| report.setting.cluster.is_some());
        drawing.add_bar_row(
            &id.map_or_else(|| track.name.clone(), |point| format!("node {}", point.node)),
            &bars,
            &terms,
        );
    }
    let stalls = report.outages.iter().filter(|outage| outage.node.is_none());
    let stalls: Vec<Bar> = stalls
        .map(|stall| Bar { begin: stall.begin, end: stall.end, color: "#c1121f", tooltip: stall.to_string() })
        .collect();
    drawing.add_bar_row("no commits", &stalls, &[]);
    if !report.faults.is_empty() {
        drawing.add_heading("Faults");
    }
    let mut kinds: Vec<&str> = report.faults.iter().map(|fault| fault.name.as_str()).collect();
    kinds.sort_unstable();
    kinds.dedup();
    kinds.sort_by_key(|kind| FAULT_FAMILIES.iter().position(|(_, color, _)| *color == fault_color(kind)));
    for kind in kinds {
        let bars: Vec<Bar> = report.faults.iter().filter(|fault| fault.name == kind).map(bar).collect();
        drawing.add_bar_row(kind, &bars, &[]);
    }
    drawing.finish()
}

/// A node's states as bars, and the times at which its term increased.
fn state_bars(track: &NodeTimeline, seconds: f64) -> (Vec<Bar>, Vec<f64>) {
    let same = |left: &NodeStatusSample, right: &NodeStatusSample| {
        left.state == right.state && left.node == right.node && left.term == right.term
    };
    let mut bars: Vec<Bar> = Vec::new();
    // Skip the samples from before the node first started, so that an unused spare is not shown as down.
    let first_seen =
        track.points.iter().position(|point| point.term > 0 || point.leader > 0).unwrap_or(track.points.len());
    for group in track.points.get(first_seen..).unwrap_or_default().chunk_by(same) {
        let Some(first) = group.first() else { continue };
        let tooltip = match first.node {
            0 => format!("{}: {}", track.name, first.state),
            node => format!("node {node}: {}, term {}, applied {}", first.state, first.term, first.applied),
        };
        if let Some(last) = bars.last_mut() {
            last.end = first.at;
        }
        bars.push(Bar { begin: first.at, end: seconds, color: state_color(&first.state), tooltip });
    }
    let known: Vec<&NodeStatusSample> = track.points.iter().filter(|point| point.term > 0).collect();
    let terms = known.windows(2).filter_map(|pair| match pair {
        [before, after] if after.term > before.term => Some(after.at),
        _ => None,
    });
    (bars, terms.collect())
}

fn verdicts_table(verdicts: &[CheckVerdict]) -> String {
    let mut text =
        "<h2>Verdicts</h2>\n<table><tr><th></th><th>Property</th><th>Checked</th><th>Result</th></tr>\n".to_owned();
    for verdict in verdicts {
        let class = if verdict.violations + verdict.undecided == 0 { "good" } else { "bad" };
        let result = verdict.summary();
        let reported: String = verdict.reported.iter().map(|reported| format!("<br>{}", escape(reported))).collect();
        text.push_str(&format!(
            "<tr><td>{}</td><td>{}{reported}</td><td class=\"number\">{}</td><td class=\"{class}\">{result}</td></tr>\n",
            escape(&verdict.label),
            escape(&verdict.sentence),
            verdict.checked
        ));
    }
    text + "</table>\n"
}

fn faults_table(faults: &[FaultSpan]) -> String {
    let mut text = "<table><tr><th>Start</th><th>Duration</th><th>Fault</th><th></th></tr>\n".to_owned();
    for fault in faults {
        text.push_str(&format!(
            "<tr><td class=\"number\">{:.1} s</td><td class=\"number\">{:.1} s</td><td>{}</td><td>{}</td></tr>\n",
            fault.begin,
            fault.end - fault.begin,
            escape(&fault.name),
            escape(&fault.detail)
        ));
    }
    text + "</table>\n"
}
