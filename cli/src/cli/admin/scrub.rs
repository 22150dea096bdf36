//! `seriatim admin scrub`, which verifies the checksums of the nodes' stored data, and the scrub summary in
//! `admin status`.

use std::process::ExitCode;
use std::time::Duration;

use client::Access;
use futures::future::join_all;
use proto::problem::Retry;
use proto::{Problem, ProblemKind, wire};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::status::{fetch_member_status, request_node_status};
use crate::cli::endpoints::{AdminConnection, Endpoints, request_node};
use crate::cli::progress;
use crate::cli::text::{CommandOutput, format_columns, format_size};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node may be unreachable during a scrub, for example while it restarts its replica.
const UNREACHABLE_TIME_MAX: Duration = Duration::from_secs(10);
/// Time between two progress lines if standard error is not a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(10);

/// Verify the checksums of everything that the nodes store, and wait for the result
///
/// Nodes also scrub in the background, and repair corrupt tables from their peers. Interrupting the command does not
/// stop the scrub.
#[derive(Debug, clap::Args)]
#[command(after_help = "Exit codes: 0 no corruption, 1 corruption was found or a node could not be checked.")]
pub(super) struct ScrubArguments {
    /// The id of a node to scrub; repeat for several [default: all members]
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    node: Vec<u64>,
    /// Instead of scrubbing, clear the warning that remains after a repair. Check or replace the disk first
    #[arg(long)]
    clear_warning: bool,
}

enum ScrubResult {
    Clean,
    WarningCleared,
    Corrupt(Vec<String>),
    NotChecked(Problem),
}

/// The progress of the requested scrub on one node.
struct NodeScrub<'a> {
    member: &'a wire::Member,
    requested_scrub_pass_number: u64,
    /// The node's count of corruption incidents before the scrub started.
    initial_corruption_incident_count: u64,
    status: wire::IntegrityStatus,
    last_response_at: Instant,
    result: Option<ScrubResult>,
}

pub(super) async fn run(
    endpoints: &Endpoints,
    arguments: &ScrubArguments,
) -> Result<(CommandOutput, ExitCode), Problem> {
    let contacted_node = endpoints.request(request_node_status).await?;
    let ids: Vec<u64> = contacted_node.members.iter().map(|member| member.node).collect();
    if let Some(unknown) = arguments.node.iter().find(|node| !ids.contains(node)) {
        return Err(Problem::bad_request("--node", format!("{unknown} is not a member; the members are {ids:?}")));
    }
    if ids.is_empty() {
        return Err(Problem::new(
            ProblemKind::NotInitialized,
            "this node belongs to no cluster, so it has nothing to scrub",
        ));
    }
    let access =
        endpoints.access().map_err(|fault| Problem::new(ProblemKind::CertificateRefused, fault.to_string()))?;
    let cluster = ScrubClient { endpoints, access: &access, contacted_node: &contacted_node };
    let selected_members = contacted_node
        .members
        .iter()
        .filter(|member| arguments.node.is_empty() || arguments.node.contains(&member.node));
    let mut scrubs =
        join_all(selected_members.map(|member| cluster.start_scrub(member, arguments.clear_warning))).await;
    if !arguments.clear_warning {
        cluster.wait_for_scrubs(&mut scrubs).await;
    }
    Ok(format_scrub_results(&scrubs, arguments.clear_warning))
}

struct ScrubClient<'a> {
    endpoints: &'a Endpoints,
    access: &'a Access,
    /// The status of the node that was contacted through the configured endpoints.
    contacted_node: &'a wire::NodeStatus,
}

impl ScrubClient<'_> {
    /// Returns the address at which to contact a member. If the user gave a single endpoint and it leads to this
    /// member, that endpoint is used, because the advertised address may not be reachable from this machine.
    fn address_of<'a>(&'a self, member: &'a wire::Member) -> &'a str {
        match self.endpoints.addresses.as_slice() {
            [only] if member.node == self.contacted_node.node => only,
            _ => &member.address,
        }
    }

    async fn status_of(&self, member: &wire::Member) -> Result<wire::IntegrityStatus, Problem> {
        let status = fetch_member_status(self.access, self.address_of(member), member, self.contacted_node).await?;
        status.integrity.ok_or_else(|| {
            Problem::bad_request("--node", "this node's release does not support scrubbing: upgrade the node")
        })
    }

    async fn start_scrub<'a>(&self, member: &'a wire::Member, clear_warning: bool) -> NodeScrub<'a> {
        let status = wire::IntegrityStatus::default();
        let mut scrub = NodeScrub {
            member,
            requested_scrub_pass_number: 0,
            initial_corruption_incident_count: 0,
            status,
            last_response_at: Instant::now(),
            result: None,
        };
        let start = async {
            let before = self.status_of(member).await?;
            if before.is_repairing || (clear_warning && !before.findings.is_empty()) {
                return Ok(Some(ScrubResult::Corrupt(before.findings)));
            }
            let send =
                |mut admin: AdminConnection| async move { admin.scrub(wire::ScrubRequest { clear_warning }).await };
            (scrub.requested_scrub_pass_number, scrub.initial_corruption_incident_count) =
                (request_node(self.access, self.address_of(member), send).await?.pass, before.incidents);
            Ok(clear_warning.then_some(ScrubResult::WarningCleared))
        };
        scrub.result = start.await.unwrap_or_else(|problem| Some(ScrubResult::NotChecked(problem)));
        scrub
    }

    async fn wait_for_scrubs(&self, scrubs: &mut [NodeScrub<'_>]) {
        let (bar, mut last_printed_at) =
            (progress::new_bar("Scrubbing the tables and the log", "bytes"), Instant::now());
        while scrubs.iter().any(|scrub| scrub.result.is_none()) {
            sleep(POLL_INTERVAL).await;
            join_all(scrubs.iter_mut().filter(|scrub| scrub.result.is_none()).map(|scrub| self.poll(scrub))).await;
            let total = scrubs.iter().map(|scrub| scrub.status.total_bytes).sum();
            bar.set_length(total);
            bar.set_position(scrubs.iter().map(|scrub| scrub.status.scrubbed_bytes).sum());
            if bar.is_hidden() && last_printed_at.elapsed() >= PROGRESS_LINE_INTERVAL {
                last_printed_at = Instant::now();
                eprintln!("{} of {}", format_size(bar.position()), format_size(total));
            }
        }
        bar.finish_and_clear();
    }

    async fn poll(&self, scrub: &mut NodeScrub<'_>) {
        match self.status_of(scrub.member).await {
            Ok(status) => {
                (scrub.status, scrub.last_response_at) = (status, Instant::now());
                scrub.result = scrub.final_result();
            }
            Err(problem)
                if problem.retry() != Retry::Never && scrub.last_response_at.elapsed() < UNREACHABLE_TIME_MAX => {}
            Err(problem) => scrub.result = Some(ScrubResult::NotChecked(problem)),
        }
    }
}

impl NodeScrub<'_> {
    fn final_result(&self) -> Option<ScrubResult> {
        let status = &self.status;
        // Treat an increased count of corruption incidents as a finding too, because a repair interrupts the scrub and
        // may clear its findings before the next poll.
        let has_new_finding = status.incidents > self.initial_corruption_incident_count || status.is_repairing;
        let is_complete = status.last_pass >= self.requested_scrub_pass_number;
        if (has_new_finding || is_complete) && !status.findings.is_empty() {
            Some(ScrubResult::Corrupt(status.findings.clone()))
        } else if has_new_finding {
            Some(ScrubResult::Corrupt(vec![status.last_finding.clone()]))
        } else if !status.scrub_error.is_empty() {
            Some(ScrubResult::NotChecked(Problem::new(ProblemKind::StorageFailed, status.scrub_error.clone())))
        } else {
            is_complete.then_some(ScrubResult::Clean)
        }
    }
}

fn format_scrub_results(scrubs: &[NodeScrub<'_>], clear_warning: bool) -> (CommandOutput, ExitCode) {
    let mut table = vec![["NODE", "RESULT", "VERIFIED"].map(str::to_owned).to_vec()];
    let (mut nodes, mut notes) = (Vec::<Value>::new(), String::new());
    for (scrub, result) in scrubs.iter().filter_map(|scrub| Some((scrub, scrub.result.as_ref()?))) {
        let (node, bytes) = (scrub.member.node, scrub.status.scrubbed_bytes);
        let mut entry = json!({ "node": node, "verified_bytes": bytes, "findings": [] });
        let label = match result {
            ScrubResult::Clean => "clean",
            ScrubResult::WarningCleared => "warning cleared",
            ScrubResult::Corrupt(findings) => {
                entry["findings"] = json!(findings);
                notes += &format!(
                    "\n\nWARNING: node {node}: {}. Run `seriatim admin status` for the next step",
                    findings.join("; ")
                );
                if clear_warning {
                    notes += ". The warning was not cleared, because the corruption is still there";
                }
                "corrupt"
            }
            ScrubResult::NotChecked(problem) => {
                entry["problem"] = json::problem(problem);
                notes += &format!("\n\nWARNING: node {node} was not checked: {problem}");
                "not checked"
            }
        };
        entry["result"] = label.into();
        nodes.push(entry);
        table.push(vec![node.to_string(), label.to_owned(), format_size(bytes)]);
    }
    if clear_warning {
        table.iter_mut().for_each(|row| row.truncate(2));
    }
    let code = if notes.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    (CommandOutput { text: format_columns(&table) + &notes, json: json!({ "nodes": nodes }) }, code)
}

/// Formats the status line that shows when each node last completed a scrub.
pub(super) fn format_last_scrub_times<'a>(statuses: impl Iterator<Item = &'a wire::NodeStatus>) -> String {
    let describe = |status: &wire::NodeStatus| {
        let last_scrub_text = match status.integrity.as_ref().map(|integrity| integrity.last_pass_age_ms) {
            None => "not supported".to_owned(),
            Some(None) => "not yet".to_owned(),
            Some(Some(age_ms)) => format!("{} ago", humantime::format_duration(Duration::from_secs(age_ms / 1_000))),
        };
        let scrub_progress =
            status.integrity.as_ref().filter(|it| it.scrubbed_bytes < it.total_bytes && !it.is_repairing);
        let scrub_progress =
            scrub_progress.map(|it| format!(" (now at {} %)", it.scrubbed_bytes.saturating_mul(100) / it.total_bytes));
        format!("{last_scrub_text} on node {}{}", status.node, scrub_progress.unwrap_or_default())
    };
    format!("last complete scrub: {}", statuses.map(describe).collect::<Vec<_>>().join(", "))
}
