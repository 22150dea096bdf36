//! A continuously updated terminal view of a cluster, with one line for the cluster and one line per node.

use std::fmt::Write as _;
use std::io::{IsTerminal, Write as _};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ::bench::meter::Meter;
use borsh::BorshDeserialize;
use client::Access;
use launcher::{PolledNodeStatus, fetch_statuses};
use ledger::Head;
use seams::saturating;
use tokio::time::{Duration, Instant, MissedTickBehavior, interval};

/// The interval between redraws of the cluster view.
const FRAME_INTERVAL: Duration = Duration::from_secs(1);

/// Redraws the cluster view on standard error every second, until the future is dropped. Does nothing if standard error
/// is not a terminal.
pub async fn draw_cluster_view(nodes: Access, meter: Arc<Meter>, run_duration: Option<Duration>) {
    draw_cluster_view_with_footer(String::new(), nodes, meter, run_duration).await;
}

/// Draws the cluster view like [`draw_cluster_view`], with the lines of `footer` below it.
pub(super) async fn draw_cluster_view_with_footer(
    footer: String,
    nodes: Access,
    meter: Arc<Meter>,
    run_duration: Option<Duration>,
) {
    if !std::io::stderr().is_terminal() {
        return;
    }
    let started = Instant::now();
    let mut ticks = interval(FRAME_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut previous = (Instant::now(), 0_u64, 0_u64);
    let mut lines_drawn = 0;
    loop {
        ticks.tick().await;
        let views = fetch_statuses(&nodes).await;
        let size = views.iter().filter_map(decode_node_head).map(|head| head.size.get()).max().unwrap_or_default();
        let settlement_count = meter.settlement_count.load(Ordering::Relaxed);
        let seconds = previous.0.elapsed().as_secs_f64().max(0.001);
        let rates =
            (rate_per_second(size, previous.1, seconds), rate_per_second(settlement_count, previous.2, seconds));
        previous = (Instant::now(), size, settlement_count);
        let frame = render_frame(&views, size, rates, &meter, started.elapsed(), run_duration) + &footer;
        let cursor_up = if lines_drawn > 0 { format!("\x1b[{lines_drawn}A") } else { String::new() };
        lines_drawn = frame.lines().count();
        let text: String = frame.lines().fold(cursor_up, |mut text, line| {
            text.push_str("\x1b[2K");
            text.push_str(line);
            text.push('\n');
            text
        });
        let mut screen = std::io::stderr().lock();
        if screen.write_all(text.as_bytes()).is_err() {
            return;
        }
    }
}

fn rate_per_second(now: u64, previous: u64, seconds: f64) -> f64 {
    f64::from(saturating::to_u32(now.saturating_sub(previous))) / seconds
}

fn decode_node_head(view: &PolledNodeStatus) -> Option<Head> {
    Head::try_from_slice(&view.status.as_ref()?.head).ok()
}

fn render_frame(
    views: &[PolledNodeStatus],
    size: u64,
    (transactions, settlements): (f64, f64),
    meter: &Meter,
    elapsed: Duration,
    run_duration: Option<Duration>,
) -> String {
    let mut text = String::new();
    let duration_suffix =
        run_duration.map(|run_duration| format!(" of {} s", run_duration.as_secs())).unwrap_or_default();
    let latency = meter.settlement_latency();
    let settlement_statistics = if meter.settlement_count.load(Ordering::Relaxed) > 0 {
        format!("   {settlements:.0} settlements/s   p50 {:.1} ms   p99 {:.1} ms", latency.p50, latency.p99)
    } else {
        String::new()
    };
    let seconds = elapsed.as_secs();
    let mut line = |line: String| writeln!(text, "{line}").expect("writing to memory cannot fail");
    line(format!(
        "{seconds:>4} s{duration_suffix}   {size} transactions   {transactions:.0} transactions/s{settlement_statistics}"
    ));
    line(format!(
        "  {:<5} {:<10} {:>5} {:>10} {:>9}  {:<18} health",
        "node", "role", "term", "applied", "batch", "head"
    ));
    for view in views {
        let head = decode_node_head(view);
        let batch = head.map_or_else(String::new, |head| head.batch.to_string());
        let hash = head.map_or_else(String::new, |head| head.hash().to_string().chars().take(16).collect());
        match &view.status {
            Some(status) => line(format!(
                "  {:<5} {:<10} {:>5} {:>10} {batch:>9}  {hash:<18} {}",
                view.node_id, status.role, status.term, status.applied_index, status.health
            )),
            None => line(format!("  {:<5} {:<10}", view.node_id, "down")),
        }
    }
    text
}
