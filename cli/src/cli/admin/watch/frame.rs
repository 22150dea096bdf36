//! Renders one screen update of `seriatim status --watch`, as text or as JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use ::node::api::diagnostics::BACKUP_REPORT_AGE_MAX;
use client::visible_text;
use proto::convert::ProofStatus;
use proto::wire;
use serde_json::{Value, json};

use super::{ClusterView, decode_head};
use crate::cli::text::format_columns;

const SPARKLINE_BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Crops `text` to the terminal size, and adds the escape codes that redraw the screen from the top. No terminal mode
/// is changed, so an interruption leaves nothing to restore.
pub(super) fn fit_to_screen(text: &str, rows: usize, width: usize) -> String {
    let lines =
        text.lines().take(rows.saturating_sub(1)).map(|line| line.chars().take(width.saturating_sub(1)).collect());
    format!("\x1b[H{}\x1b[J", lines.collect::<Vec<String>>().join("\x1b[K\n"))
}

impl ClusterView {
    pub(super) fn json(&self) -> Value {
        let unreachable_member_json =
            |member: &wire::Member| json!({ "node": member.node, "address": member.address, "health": "unreachable" });
        let nodes = self.members.iter().map(|it| {
            self.statuses_by_node.get(&it.node).map_or_else(|| unreachable_member_json(it), json::node_status)
        });
        json!({
            "leader": self.leader(),
            "transactions_per_second": self.newest_status().and(self.transaction_rates.back()),
            "nodes": nodes.collect::<Vec<_>>(),
            "validators": self.newest_status().and_then(|status| status.validators.as_ref()).map(json::validators),
            "backup_batch": self.latest_backup_report().map(|report| report.batch),
            "conditions": self.health_condition_lines(),
            "events": self.recent_event_lines,
        })
    }

    pub(super) fn text(&self) -> String {
        let leader =
            self.leader().map_or("NONE: without a majority, nothing commits".to_owned(), |node| format!("node {node}"));
        let (mut above, mut below) = (format_section("Leader", vec![leader], ""), String::new());
        if let Some((newest, head)) = self.newest_status().and_then(|status| Some((status, decode_head(status)?))) {
            let validators =
                newest.validators.iter().flat_map(|set| &set.known).map(|it| format!("{} {}", it.address, it.state));
            above +=
                &format_section("Ledger", vec![format!("{} transactions in {} batches", head.size, head.batch)], "");
            above += &format_section("Throughput", Vec::from_iter(self.format_throughput()), "measuring");
            below += &format_section("Validators", validators.collect(), "none besides the nodes");
            below += &format_section("Provers", prover_lines(newest, head.batch), "none");
            below += &format_section(
                "Backups",
                Vec::from_iter(self.latest_backup_report().map(|it| backup_text(it, head.batch))),
                "no backup process has reported",
            );
            below += &format_section("Conditions", self.health_condition_lines(), "none");
        }
        format!(
            "{above}\n{}\n\n{below}{}",
            self.node_table(),
            format_section("Events", self.recent_event_lines.iter().rev().cloned().collect(), "none yet").trim_end()
        )
    }

    fn format_throughput(&self) -> Option<String> {
        let peak = self.transaction_rates.iter().copied().max()?.max(1);
        let chart: String = self
            .transaction_rates
            .iter()
            .filter_map(|rate| SPARKLINE_BARS.get(usize::try_from((rate * 7).div_ceil(peak)).ok()?))
            .collect();
        Some(format!("{} transactions/s  {chart}", self.transaction_rates.back()?))
    }

    fn node_table(&self) -> String {
        let newest = self.newest_status().map_or(0, |status| status.applied_index);
        let mut table = vec![["NODE", "ROLE", "HEALTH", "TERM", "LAG", "ADDRESS"].map(str::to_owned).to_vec()];
        for member in &self.members {
            let [role, health, term, lag] = match self.statuses_by_node.get(&member.node) {
                Some(it) => {
                    [it.role.clone(), it.health.clone(), it.term.to_string(), (newest - it.applied_index).to_string()]
                }
                None => ["-", "UNREACHABLE", "-", "-"].map(str::to_owned),
            };
            let cells = [member.node.to_string(), role, health, term, lag, member.address.clone()];
            table.push(cells.iter().map(|cell| visible_text(cell).into_owned()).collect());
        }
        format_columns(&table)
    }

    fn latest_backup_report(&self) -> Option<&wire::BackupReport> {
        self.statuses_by_node.values().filter_map(|status| status.backup.as_ref()).min_by_key(|report| report.age_ms)
    }

    /// Lists each distinct health condition with the processes that report it.
    fn health_condition_lines(&self) -> Vec<String> {
        let nodes = self.statuses_by_node.values().map(|it| (format!("node {}", it.node), &it.health_details));
        let provers = self
            .newest_status()
            .into_iter()
            .flat_map(|it| &it.prover_reports)
            .map(|it| ("prover".to_owned(), &it.health));
        let mut by_name = BTreeMap::<&str, (Vec<String>, &str)>::new();
        for (process, health) in
            nodes.chain(provers).chain(self.latest_backup_report().map(|it| ("backups".to_owned(), &it.health)))
        {
            for condition in health.iter().flat_map(|health| &health.conditions) {
                by_name.entry(&condition.name).or_insert((Vec::new(), &condition.message)).0.push(process.clone());
            }
        }
        by_name
            .into_iter()
            .map(|(name, (processes, message))| format!("{name} ({}): {message}", processes.join(", ")))
            .collect()
    }
}

fn format_section(title: &str, mut lines: Vec<String>, if_empty: &str) -> String {
    if lines.is_empty() {
        lines.push(if_empty.to_owned());
    }
    let titles = std::iter::once(title).chain(std::iter::repeat(""));
    titles.zip(lines).map(|(title, line)| format!("{title:<12}{}\n", visible_text(&line))).collect()
}

fn prover_lines(status: &wire::NodeStatus, newest_batch: u64) -> Vec<String> {
    let proofs = status.proofs.as_ref().and_then(|proofs| ProofStatus::try_from(proofs).ok());
    let lines = proofs.iter().flat_map(|proofs| &proofs.provers).map(|prover| {
        let report = status.prover_reports.iter().find(|report| report.key[..] == prover.key.as_bytes()[..]);
        let alarm = prover.alarm.as_ref().map(|(batch, _)| format!(", ALARM since batch {batch}")).unwrap_or_default();
        let progress = progress_text(prover.last_batch, newest_batch, report.map_or(0, |report| report.age_ms));
        format!("{:.10} attested {progress}{alarm}", prover.key.to_string())
    });
    lines.collect()
}

fn backup_text(report: &wire::BackupReport, newest_batch: u64) -> String {
    format!("stored {}", progress_text(report.batch, newest_batch, report.age_ms))
}

fn progress_text(batch: u64, newest_batch: u64, report_age_ms: u64) -> String {
    let stale_note = if Duration::from_millis(report_age_ms) > BACKUP_REPORT_AGE_MAX { ", NOT REPORTING" } else { "" };
    format!("up to batch {batch}, {} behind{stale_note}", newest_batch.saturating_sub(batch))
}
