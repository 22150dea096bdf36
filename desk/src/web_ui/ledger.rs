//! The Ledger screen, which shows nodes, throughput, latency, prover progress and transaction conflicts.

use std::fmt::Write as _;
use std::time::Duration;

use axum::response::Response;
use client::{Cluster, Consistency, NodeProbe};
use desk_engine::{ACTIVITY_WINDOW_SECONDS, ActivitySample};
use futures::FutureExt;
use maud::{Markup, html};
use proto::convert::ProofStatus;
use rest::HttpFailure;

use super::components::{number_markup, pluralise, short_id, unavailable_notice};
use super::contention::heat_map;
use super::layout::Screen;
use super::request::{UiRequest, with_screen_part_timeout};

/// The number of seconds over which the displayed throughput and latency are calculated.
const RATE_WINDOW_SECONDS: u8 = 5;
/// The height of a chart, in SVG user units.
const CHART_HEIGHT_SVG_UNITS: u64 = 100;

pub(super) async fn show(ui_request: UiRequest) -> Result<Response, HttpFailure> {
    ui_request.show(|ui_request| render(ui_request).boxed()).await
}

async fn render(ui_request: UiRequest) -> Result<Screen, HttpFailure> {
    let (desk, client) = (&ui_request.desk, ui_request.desk.engine.client());
    let visibility = ui_request.visibility();
    let (operations, cluster, probes, proofs, races) = tokio::join!(
        Box::pin(super::cluster::render_operator_sections(&ui_request)),
        with_screen_part_timeout(client.fetch_cluster()),
        client.probe_nodes(),
        with_screen_part_timeout(client.proof_status(Consistency::Local)),
        with_screen_part_timeout(desk.contention_scanner.recent_conflicts(&visibility)),
    );
    let cluster = match cluster {
        Ok(cluster) => cluster,
        Err(_unreachable) => Cluster::clone(&*client.cluster().await?),
    };
    let (endpoints, probes): (_, Vec<NodeProbe>) = (probes.len(), probes.into_iter().flatten().collect());
    let (newest, samples) = (
        desk.engine.follower().last_written_batch(),
        desk.engine.recent_activity().samples_before(client.now()),
    );
    let body = html! {
        .heading {
            h1 { "Ledger " bdi .name { (cluster.name) } }
            form .filters action="/batches" {
                input name="number" inputmode="numeric" placeholder="Batch number" aria-label="Batch number";
                button { "Show the batch" }
            }
        }
        #pulse .tiles.several data-live {
            // The settlement count covers all of the desk's parties, so hide it from party-scoped tokens.
            @if !visibility.is_scoped() { section #settled .card { (settlements_card(&samples, desk.engine.recent_activity().settlement_count())) } }
            section .card { (throughput_card(&samples, desk.engine.recent_activity().log_size().get(), !visibility.is_scoped())) }
            section .card { (latency_card(&samples)) }
        }
        .tiles {
            section #nodes .card data-live { h2 { "Nodes" } (render_nodes_table(&cluster, &probes, endpoints)) }
            section #provers .card data-live {
                h2 { "Provers" }
                @match &proofs { Ok(proofs) => (render_provers(proofs, newest, !visibility.is_scoped())), Err(reason) => (unavailable_notice(reason)) }
            }
        }
        (operations)
        section #races .card data-live {
            h2 { "Conflicts" }
            @match &races { Ok(races) => (heat_map(desk, races)), Err(reason) => (unavailable_notice(reason)) }
        }
    };
    Ok(Screen::new("Ledger", body).in_section("/ledger").with_auto_updates(true))
}

fn render_nodes_table(cluster: &Cluster, probes: &[NodeProbe], endpoint_count: usize) -> Markup {
    let leads = |node: u64| probes.iter().filter(|probe| probe.leader == Some(node)).count() * 2 > probes.len();
    let unresponsive_label = if endpoint_count < cluster.members.len() {
        "not responding, or not among the desk's endpoints"
    } else {
        "not responding"
    };
    html! {
        table {
            thead { tr { th { "Node" } th { "State" } th .right { "Batch" } th .right { "Response time" } } }
            tbody {
                @for member in &cluster.members {
                    tr data-node=(member.node) {
                        td { (member.node) " " span .hint.address { (member.address) } }
                        @match probes.iter().find(|probe| probe.node == member.node) {
                            Some(probe) => {
                                td {
                                    @if probe.leader.is_none() { span .badge.open { "no leader" } }
                                    @else if probe.leader == Some(member.node) && leads(member.node) { span .badge.settled { "leader" } }
                                    @else { span .badge { @if member.voter { "follower" } @else { "learner" } } }
                                }
                                td .right { (number_markup(probe.batch)) }
                                td .right { (render_milliseconds(probe.round_trip)) " ms" }
                            },
                            None => td colspan="3" { span .badge.rejected { (unresponsive_label) } },
                        }
                    }
                }
            }
        }
    }
}

fn render_provers(status: &ProofStatus, newest_batch: u64, show_alarm_reason: bool) -> Markup {
    html! {
        @if status.provers.is_empty() { p .empty { "This ledger has no prover." } }
        @for prover in &status.provers {
            .prover {
                .heading {
                    span { (short_id(prover.key)) " has reached " a href={ "/batches/" (prover.last_batch.max(1)) } { "batch " (number_markup(prover.last_batch)) } }
                    @match newest_batch.saturating_sub(prover.last_batch) {
                        0 => span .badge.settled { "up to date" },
                        behind => span .badge { (number_markup(behind)) " behind" },
                    }
                }
                progress max=(newest_batch.max(1)) value=(prover.last_batch) aria-label="Prover progress" {}
                p .hint { (pluralise(prover.proved, "batch", "batches")) " proved, " (number_markup(prover.inconclusive)) " inconclusive" }
                @if let Some((batch, reason)) = &prover.alarm { p .wrong role="alert" { "Alarm at batch " (batch) @if show_alarm_reason { ": " (reason) } } }
            }
        }
    }
}

fn settlements_card(samples: &[ActivitySample], total: u64) -> Markup {
    let counts: Vec<u64> = samples.iter().map(|second| second.settlement_count).collect();
    let recent: u64 = counts.iter().rev().take(RATE_WINDOW_SECONDS.into()).sum();
    let peak = counts.iter().copied().max().unwrap_or_default();
    html! {
        h2 { "Settlements" }
        p .figure { (number_markup(recent.div_ceil(RATE_WINDOW_SECONDS.into()))) span { " per second, " (number_markup(total)) " since the desk started" } }
        (render_bar_chart(&[("strong", &counts)], "Settlements per second"))
        p .axis { span { "2 min ago" } span { "peak " (number_markup(peak)) "/s" } span { "now" } }
        p .hint { "Payments, issues and swaps of this desk's parties." }
    }
}

fn throughput_card(samples: &[ActivitySample], size: u64, with_instructions: bool) -> Markup {
    let counts: Vec<u64> = samples.iter().map(|second| second.transaction_count).collect();
    let recent: u64 = counts.iter().rev().take(RATE_WINDOW_SECONDS.into()).sum();
    let instructions: usize =
        samples.iter().rev().take(RATE_WINDOW_SECONDS.into()).map(|second| second.instruction_count).sum();
    let peak = counts.iter().copied().max().unwrap_or_default();
    html! {
        h2 { "Transactions" }
        p .figure { (number_markup(recent.div_ceil(RATE_WINDOW_SECONDS.into()))) span { " per second, " (number_markup(size)) " in total" } }
        (render_bar_chart(&[("strong", &counts)], "Transactions per second"))
        p .axis { span { "2 min ago" } span { "peak " (number_markup(peak)) "/s" } span { "now" } }
        p .hint {
            "Across the whole ledger. A transaction can contain many settlements."
            @if with_instructions { " This desk processes " (pluralise(instructions.div_ceil(RATE_WINDOW_SECONDS.into()), "instruction", "instructions")) " per second." }
        }
    }
}

fn latency_card(samples: &[ActivitySample]) -> Markup {
    let series = |percent| -> Vec<u64> {
        let micros =
            |second: &ActivitySample| percentile(second.latencies.clone(), percent).unwrap_or_default().as_micros();
        samples
            .iter()
            .map(|second| u64::try_from(micros(second)).unwrap_or(u64::MAX / CHART_HEIGHT_SVG_UNITS))
            .collect()
    };
    let (medians, tails) = (series(50), series(99));
    let recent_samples =
        samples.iter().rev().filter(|second| !second.latencies.is_empty()).take(RATE_WINDOW_SECONDS.into());
    let median = percentile(recent_samples.flat_map(|second| second.latencies.iter().copied()).collect(), 50);
    let peak = Duration::from_micros(tails.iter().copied().max().unwrap_or_default());
    html! {
        h2 { "Latency" }
        @match median {
            Some(median) => p .figure { (render_milliseconds(median)) span { " ms, recent median" } },
            None => p .figure { "–" span { " no instructions in the last two minutes" } },
        }
        (render_bar_chart(&[("pale", &tails), ("strong", &medians)], "Median and 99th percentile in each second"))
        p .axis { span { "2 min ago" } span { "peak " (render_milliseconds(peak)) " ms" } span { "now" } }
        p .hint { "Time from when this desk starts an instruction until it is final. Pale bars show the 99th percentile." }
    }
}

fn percentile(mut samples: Vec<Duration>, percent: usize) -> Option<Duration> {
    samples.sort_unstable();
    samples.get(samples.len() * percent / 100).copied()
}

fn render_milliseconds(time: Duration) -> Markup {
    number_markup(format!("{:.*}", usize::from(time.as_millis() < 100), time.as_secs_f64() * 1_000.0))
}

/// Draws a bar chart with one bar per second. All series share a scale.
fn render_bar_chart(series: &[(&str, &[u64])], label: &str) -> Markup {
    let peak = series.iter().flat_map(|(_, values)| values.iter().copied()).max().unwrap_or_default().max(1);
    let bars = |values: &[u64]| {
        values.iter().enumerate().filter(|(_, value)| **value > 0).fold(String::new(), |mut path, (second, value)| {
            let height = (value.saturating_mul(CHART_HEIGHT_SVG_UNITS) / peak).max(2);
            write!(path, "M{second} {CHART_HEIGHT_SVG_UNITS}v-{height}h.75v{height}z")
                .expect("writing to memory cannot fail");
            path
        })
    };
    html! {
        svg .chart viewBox={ "0 0 " (ACTIVITY_WINDOW_SECONDS) " " (CHART_HEIGHT_SVG_UNITS) } preserveAspectRatio="none" role="img" aria-label=(label) {
            @for (class, values) in series { path class=(class) d=(bars(values)) {} }
        }
    }
}
