//! The `seriatim admin status` and `seriatim admin members` commands, which report the cluster's state and membership.

use std::collections::BTreeSet;
use std::time::Duration;

use ::node::api::status::Health;
use client::Access;
use futures::future::join_all;
use ledger::Head;
use ledger::protocol::Protocol;
use proto::convert::Consistency;
use proto::convert::ProofStatus;
use proto::{Problem, ProblemKind, wire};
use serde_json::{Value, json};
use tls::timeout_excluding_lookup;
use tokio::time::timeout;

use super::governors::{certificate_warning, governance_report};
use crate::cli::endpoints::{
    AdminConnection, Endpoints, LedgerConnection, WAIT_MESSAGE_DELAY, map_unknown_outcome_to_unreachable, request_node,
};
use crate::cli::text::{CommandOutput, format_columns, format_count, format_micros, format_size};

/// How long a member may take to send its status before it is shown as unreachable.
const MEMBER_STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// The help text that explains the terms in the status output. Scripts parse that output, so the terms cannot change.
pub(super) const STATUS_LEGEND: &str = "\
Terms in the output:
  APPLIED       the last Raft log entry that the node has applied
  LIVE          the number of unspent outputs
  LOG, LEDGER   the disk space of the Raft log and of the ledger's state
  incarnation   identifies the cluster, and changes when a backup is restored
  scrub         the background check of files against their checksums
  epoch         the number of configuration changes
  keys          validator keys include the nodes' own
  pruning       the pruning policy; a batch is also retained until its transactions have expired";

pub(super) async fn request_node_status(
    mut admin: AdminConnection,
) -> Result<tonic::Response<wire::NodeStatus>, tonic::Status> {
    admin.get_status(wire::GetStatusRequest {}).await
}

/// Fetches a node's status. If the cluster is still forming, waits briefly first, because its members and protocol
/// version are about to change.
async fn fetch_status_after_formation(endpoints: &Endpoints) -> Result<wire::NodeStatus, Problem> {
    let status = endpoints.request(request_node_status).await.map_err(map_unknown_outcome_to_unreachable)?;
    if is_repairing(&status) || (status.applied_index > 0 && status.health != Health::FormingCluster.to_string()) {
        return Ok(status);
    }
    // Wait for the cluster to form by sending a linearizable read, which blocks until the cluster has formed. Ignore a
    // failure, because the status fetched below shows the cause.
    let request =
        wire::GetGovernanceRequest { first_change: None, consistency: Some(Consistency::Linearizable.into()) };
    drop(endpoints.request(|mut ledger: LedgerConnection| async move { ledger.get_governance(request).await }).await);
    endpoints.request(request_node_status).await
}

pub(super) fn is_repairing(status: &wire::NodeStatus) -> bool {
    status.health == Health::Repairing.to_string()
}

/// Reports the status of the contacted node and of every member that it knows.
pub(super) async fn fetch_status_output(endpoints: &Endpoints) -> Result<CommandOutput, Problem> {
    let contacted_status = fetch_status_after_formation(endpoints).await?;
    let contacted_node = &contacted_status;
    let access =
        endpoints.access().map_err(|fault| Problem::new(ProblemKind::CertificateRefused, fault.to_string()))?;
    let access = &access;
    let status_requests = contacted_status.members.iter().map(|member| async move {
        if member.node == contacted_node.node {
            return (member.clone(), Ok(contacted_node.clone()));
        }
        (member.clone(), fetch_member_status_with_timeout(access, member, contacted_node).await)
    });
    let (mut statuses, governance) =
        tokio::join!(join_all(status_requests), governance_report(endpoints, contacted_node));
    fetch_relayed_statuses(endpoints, &mut statuses).await;
    // If the contacted node belongs to no cluster and so lists no members, show only its own status.
    let statuses = if statuses.is_empty() {
        vec![(placeholder_member(&contacted_status), Ok(contacted_status.clone()))]
    } else {
        statuses
    };
    let nodes: Vec<Value> = statuses.iter().map(|(member, status)| node_json(member, status)).collect();
    let mut json = governance.json;
    json["nodes"] = nodes.into();
    json["validators"] = contacted_status.validators.as_ref().map(json::validators).into();
    Ok(CommandOutput { text: status_text(&statuses, &contacted_status, &governance.text), json })
}

/// Fetches a member's status. A paused or hung member accepts the connection, so only a timeout can detect it.
async fn fetch_member_status_with_timeout(
    access: &Access,
    member: &wire::Member,
    contacted_node: &wire::NodeStatus,
) -> Result<wire::NodeStatus, Problem> {
    let address = &member.address;
    let request = fetch_member_status(access, address, member, contacted_node);
    let mut request = std::pin::pin!(timeout_excluding_lookup(address, MEMBER_STATUS_TIMEOUT, request));
    let response = if let Ok(response) = timeout(WAIT_MESSAGE_DELAY, &mut request).await {
        response
    } else {
        eprintln!("waiting for node {} at {address}", member.node);
        request.await
    };
    response.unwrap_or_else(|_elapsed| {
        Err(Problem::new(
            ProblemKind::Timeout,
            format!("{address} did not respond within {MEMBER_STATUS_TIMEOUT:?}"),
        ))
    })
}

/// Fetches the statuses of unreachable members through the contacted node. Members' addresses are often internal to a
/// container network.
async fn fetch_relayed_statuses(
    endpoints: &Endpoints,
    statuses: &mut [(wire::Member, Result<wire::NodeStatus, Problem>)],
) {
    let is_unreachable =
        |status: &Result<_, Problem>| status.as_ref().is_err_and(|problem| problem.kind == ProblemKind::Unreachable);
    if !statuses.iter().any(|(_, status)| is_unreachable(status)) {
        return;
    }
    let send = |mut admin: AdminConnection| async move { admin.get_cluster_status(wire::GetStatusRequest {}).await };
    // If the node cannot relay the members' statuses, as on older releases, leave those members marked as unreachable.
    let Ok(collected) = endpoints.request(send).await else { return };
    for relayed in collected.members.into_iter().filter_map(|member| member.status) {
        let entry = statuses.iter_mut().find(|(member, status)| member.node == relayed.node && is_unreachable(status));
        if let Some((_, status)) = entry {
            *status = Ok(relayed);
        }
    }
}

/// Fetches the status of a member of `contacted_node`'s cluster. Fails if a different node responds at `address`.
pub(super) async fn fetch_member_status(
    access: &Access,
    address: &str,
    member: &wire::Member,
    contacted_node: &wire::NodeStatus,
) -> Result<wire::NodeStatus, Problem> {
    let response = request_node(access, address, request_node_status).await?;
    let ledger = |status: &wire::NodeStatus| {
        proto::convert::decode_canonical::<Head>("head", &status.head).ok().map(|it| it.cluster)
    };
    let have_incarnations = !contacted_node.incarnation.is_empty() && !response.incarnation.is_empty();
    let own_key =
        response.members.iter().find(|it| it.node == response.node).map(|it| &it.key).filter(|key| !key.is_empty());
    let has_other_key =
        response.node == member.node && own_key.is_some_and(|key| !member.key.is_empty() && *key != member.key);
    let unexpected_node = if ledger(contacted_node) != ledger(&response)
        || (have_incarnations && contacted_node.incarnation != response.incarnation)
        || has_other_key
    {
        format!("node {} of another cluster", response.node)
    } else if response.node != member.node {
        format!("node {}", response.node)
    } else {
        return Ok(response);
    };
    Err(Problem::new(ProblemKind::Unreachable, format!("found {unexpected_node} at {address}")))
}

/// Fetches the status of all cluster members, and returns it as JSON.
pub(crate) async fn status_json(endpoints: &Endpoints) -> Result<Value, Problem> {
    fetch_status_output(endpoints).await.map(|output| output.json)
}

fn placeholder_member(status: &wire::NodeStatus) -> wire::Member {
    wire::Member { node: status.node, ..wire::Member::default() }
}

fn node_json(member: &wire::Member, status: &Result<wire::NodeStatus, Problem>) -> Value {
    match status {
        Ok(status) => json::node_status(status),
        Err(problem) => json!({
            "node": member.node,
            "address": member.address,
            "health": "unreachable",
            "problem": json::problem(problem),
        }),
    }
}

fn status_text(
    statuses: &[(wire::Member, Result<wire::NodeStatus, Problem>)],
    contacted_node: &wire::NodeStatus,
    governance: &str,
) -> String {
    let mut table = vec![
        [
            "NODE",
            "ROLE",
            "HEALTH",
            "TERM",
            "APPLIED",
            "BATCH",
            "TRANSACTIONS",
            "LIVE",
            "LOG",
            "LEDGER",
            "PROTOCOL",
            "ADDRESS",
        ]
        .map(str::to_owned)
        .to_vec(),
    ];
    for (member, status) in statuses {
        table.push(match status {
            Ok(status) => node_row(member, status),
            Err(problem) => {
                let is_timeout = matches!(problem.kind, ProblemKind::OutcomeUnknown | ProblemKind::Timeout);
                let health = if is_timeout { "unreachable".to_owned() } else { problem.kind.name().to_lowercase() };
                let mut row = vec![member.node.to_string(), "?".to_owned(), health];
                row.resize(11, String::new());
                row.push(member.address.clone());
                row
            }
        });
    }
    let mut text = format_columns(&table);
    text.push_str(&format!("\n\n{}", availability_text(statuses)));
    let warnings: BTreeSet<&String> =
        statuses.iter().flat_map(|(_, status)| status).flat_map(|it| &it.warnings).collect();
    let shortages: Vec<String> =
        statuses.iter().flat_map(|(_, status)| status).filter_map(certificate_warning).collect();
    for warning in warnings.into_iter().chain(&shortages) {
        text.push_str(&format!("\n\nWARNING: {warning}"));
    }
    text.push_str(&format!("\n\n{}\n{governance}", peer_protection_text(contacted_node)));
    text.push_str(&format!(
        "\n\n{}",
        super::scrub::format_last_scrub_times(statuses.iter().flat_map(|(_, status)| status))
    ));
    for status in statuses.iter().flat_map(|(_, status)| status).filter(|status| !status.round_trips.is_empty()) {
        let describe = |it: &wire::RoundTrip| format!("{} to node {}", format_micros(it.micros), it.node);
        let times: Vec<String> = status.round_trips.iter().map(describe).collect();
        text.push_str(&format!("\nround trips from node {}: {}", status.node, times.join(", ")));
    }
    if is_repairing(contacted_node) {
        return text;
    }
    let retention =
        contacted_node.keep_history_ms.map(|keep| humantime::format_duration(Duration::from_millis(keep)).to_string());
    let retention = retention.unwrap_or("ever".to_owned());
    text.push_str(&format!("\n\nhistory: from batch {}, retained for {retention}", contacted_node.earliest_batch));
    text.push_str(&format!("\nreferences: {}", reference_retention_text(contacted_node)));
    text.extend(pruning_text(contacted_node).map(|pruning| format!("\npruning: {pruning}")));
    text.push_str(match contacted_node.is_private {
        true => "\nprivate: a party can read only the data that involves it",
        false => "\nopen: every client can read all data (see `seriatim admin make-private`)",
    });
    let blocked_parties =
        contacted_node.restore_hold.as_ref().and_then(|hold| proto::convert::parties("blocked", &hold.blocked).ok());
    text.extend(
        blocked_parties.iter().flatten().map(|party| format!("\nblocked since the restore: {}", party.address())),
    );
    let Some(set) = &contacted_node.validators else { return text };
    text.push_str(&format!(
        "\n\nvalidators: {}, {} required, epoch {} (as node {} sees them)\n",
        format_count(set.keys.len(), "key"),
        set.required,
        set.epoch,
        contacted_node.node
    ));
    let mut table = vec![["ADDRESS", "STATE", "BUNDLES", "KEY"].map(str::to_owned).to_vec()];
    for validator in &set.known {
        let key = hex::encode(&validator.key);
        table.push(vec![validator.address.clone(), validator.state.clone(), validator.bundles.to_string(), key]);
    }
    if set.known.is_empty() && set.required > 1 {
        text.push_str(
            "no validator address is known, and a node provides only one of the required certificates, so transactions \
             cannot settle",
        );
    } else if set.known.is_empty() {
        text.push_str("no validator address is known, so the nodes validate transactions themselves");
    } else {
        text.push_str(&format_columns(&table));
    }
    let proofs = contacted_node.proofs.as_ref().and_then(|proofs| ProofStatus::try_from(proofs).ok());
    text + &proofs.map_or_else(String::new, |proofs| proofs_text(&proofs))
        + &contacted_node.coverage.as_ref().map_or_else(String::new, coverage_text)
}

/// Says whether the cluster can settle transactions. It avoids the words of the table, which scripts count.
fn availability_text(statuses: &[(wire::Member, Result<wire::NodeStatus, Problem>)]) -> String {
    let voters: Vec<_> = statuses.iter().filter(|(member, _)| member.voter).map(|(_, status)| status).collect();
    let (responses, total) = (voters.iter().copied().flatten(), format_count(voters.len(), "voting node"));
    let can_serve = |status: &&wire::NodeStatus| {
        let mut conditions = status.health_details.iter().flat_map(|details| &details.conditions);
        status.health == Health::Ready.to_string() && conditions.all(|it| it.name != "cannot_settle")
    };
    match responses.clone().filter(can_serve).count() {
        count if count <= voters.len() / 2 => {
            format!("The cluster may be UNAVAILABLE: {} of {total} up, and no majority can serve.", responses.count())
        }
        count if count < voters.len() => format!("The cluster is available, but DEGRADED: {count} of {total} up."),
        count => format!("The cluster is available: {count} of {total} up."),
    }
}

fn coverage_text(coverage: &wire::Coverage) -> String {
    let gaps =
        [("open gap, see docs/runbooks/proof-gaps.md", &coverage.gaps), ("acknowledged", &coverage.acknowledged)];
    let gaps = gaps.into_iter().filter(|(_, ranges)| !ranges.is_empty());
    let gaps =
        gaps.map(|(kind, ranges)| format!("\nUNPROVED: {} ({kind})", proto::convert::batch_set_from_wire(ranges)));
    let archive =
        coverage.archived_batch.map(|batch| format!("\narchive: confirmed up to batch {batch}; pruning waits for it"));
    gaps.chain(archive).collect()
}

/// Describes whether pruning waits for provers. Returns `None` if waiting would have no effect, for example on a ledger
/// that never prunes history.
fn pruning_text(status: &wire::NodeStatus) -> Option<String> {
    let has_provers = status.proofs.as_ref().is_some_and(|proofs| !proofs.provers.is_empty());
    let (earliest_evidence, needed) = (status.earliest_evidence_batch, Protocol::PRUNING_WAITS);
    let is_relevant =
        (has_provers && status.keep_history_ms.is_some()) || (1..status.earliest_batch).contains(&earliest_evidence);
    if status.prunes_unattested {
        Some("does NOT wait for provers (`seriatim admin prune-unattested deny`)".to_owned())
    } else if status.protocol < u32::from(needed.number()) {
        is_relevant
            .then(|| format!("does NOT wait for provers before protocol {needed} (`seriatim admin raise-protocol`)"))
    } else {
        is_relevant.then(|| format!("waits for provers; evidence is retained from batch {earliest_evidence}"))
    }
}

/// Describes how long references are retained, and the batch before which they were pruned.
fn reference_retention_text(status: &wire::NodeStatus) -> String {
    let period = match status.keep_references_ms.zip(status.keep_history_ms) {
        _ if status.protocol < u32::from(Protocol::REFERENCES.number()) => {
            format!(
                "only as long as history before protocol {} (`seriatim admin raise-protocol`)",
                Protocol::REFERENCES
            )
        }
        Some((references, history)) => {
            format!("for {}", humantime::format_duration(Duration::from_millis(references.max(history))))
        }
        None => "for ever".to_owned(),
    };
    let Some(pruned) = status.forgotten_references else { return format!("retained {period}") };
    let pruned_until = humantime::format_rfc3339_millis(std::time::UNIX_EPOCH + Duration::from_millis(pruned.until_ms));
    format!("retained {period}; PRUNED before batch {} ({pruned_until})", pruned.before_batch)
}

/// Formats the status line that shows whether the protection against unknown peers and rolled-back disks is active, and
/// since which batch.
fn peer_protection_text(status: &wire::NodeStatus) -> String {
    const PEER_PROTECTION_LABEL: &str = "guards against unknown peers and rolled-back disks";
    match status.incarnation_first_batch {
        0 if status.protocol >= u32::from(Protocol::REGISTRY.number()) => {
            format!("{PEER_PROTECTION_LABEL}: active once there is a leader")
        }
        0 => format!(
            "{PEER_PROTECTION_LABEL}: NOT active before protocol {} (`seriatim admin raise-protocol`)",
            Protocol::REGISTRY
        ),
        batch => format!(
            "{PEER_PROTECTION_LABEL}: active from batch {batch}, incarnation {}",
            hex::encode(&status.incarnation)
        ),
    }
}

/// Formats the provers' section of the status. Alarms come first, because an operator must investigate them.
fn proofs_text(proofs: &ProofStatus) -> String {
    let mut text = String::new();
    for prover in &proofs.provers {
        if let Some((batch, message)) = &prover.alarm {
            text.push_str(&format!("\n\nALARM of prover {} since batch {batch}: {message}", prover.key));
        }
    }
    text.push_str(&format!(
        "\n\nprovers: {}, {} must agree; attested up to batch {}\n",
        format_count(proofs.provers.len(), "key"),
        proofs.required,
        proofs.attested_batch
    ));
    if proofs.provers.is_empty() {
        text.push_str("no prover is configured, so nothing is proved: add one with `seriatim admin add-prover KEY`");
        return text;
    }
    let mut table = vec![["ATTESTED TO", "PROVED", "INCONCLUSIVE", "ALARM", "KEY"].map(str::to_owned).to_vec()];
    for prover in &proofs.provers {
        table.push(vec![
            prover.last_batch.to_string(),
            prover.proved.to_string(),
            prover.inconclusive.to_string(),
            if prover.alarm.is_some() { "YES" } else { "no" }.to_owned(),
            prover.key.to_string(),
        ]);
    }
    text + &format_columns(&table)
}

fn node_row(member: &wire::Member, status: &wire::NodeStatus) -> Vec<String> {
    let head: Option<Head> = proto::convert::decode_canonical("head", &status.head).ok();
    vec![
        status.node.to_string(),
        status.role.clone(),
        status.health.clone(),
        status.term.to_string(),
        status.applied_index.to_string(),
        head.map_or_else(String::new, |head| head.batch.to_string()),
        head.map_or_else(String::new, |head| head.size.to_string()),
        status.live_outputs.to_string(),
        format_size(status.log_bytes),
        format_size(status.ledger_bytes),
        protocol_text(status),
        member.address.clone(),
    ]
}

/// Formats the active protocol version, followed by the node's newest supported version if the two differ.
fn protocol_text(status: &wire::NodeStatus) -> String {
    let first_protocol = u32::from(Protocol::FIRST.number());
    match (status.protocol.max(first_protocol), status.protocol_newest.max(first_protocol)) {
        (active, newest) if active == newest => active.to_string(),
        (active, newest) => format!("{active} of {newest}"),
    }
}

pub(super) async fn list_members(endpoints: &Endpoints) -> Result<CommandOutput, Problem> {
    let status = fetch_status_after_formation(endpoints).await?;
    let mut table = vec![["NODE", "VOTES", "LEADS", "ADDRESS", "HTTP", "KEY"].map(str::to_owned).to_vec()];
    for member in &status.members {
        let yes_or_no = |holds: bool| if holds { "yes" } else { "no" }.to_owned();
        table.push(vec![
            member.node.to_string(),
            yes_or_no(member.voter),
            yes_or_no(member.node == status.leader),
            member.address.clone(),
            member.http_address.clone(),
            hex::encode(&member.key),
        ]);
    }
    let members: Vec<Value> = status.members.iter().map(json::member).collect();
    Ok(CommandOutput { text: format_columns(&table), json: json!({ "leader": status.leader, "members": members }) })
}

#[cfg(test)]
mod tests {
    use super::{Health, availability_text, wire};

    #[test]
    fn a_ready_node_that_cannot_settle_does_not_count_as_available() {
        let voter = |name: &str| {
            let conditions = vec![wire::HealthCondition { name: name.to_owned(), message: String::new() }];
            let health_details = Some(wire::HealthDetails { conditions, ..Default::default() });
            let status = wire::NodeStatus { health: Health::Ready.to_string(), health_details, ..Default::default() };
            (wire::Member { voter: true, ..Default::default() }, Ok(status))
        };
        assert_eq!(
            availability_text(&["cannot_settle"; 3].map(voter)),
            "The cluster may be UNAVAILABLE: 3 of 3 voting nodes up, and no majority can serve."
        );
        assert_eq!(
            availability_text(&["replication_stalled"; 3].map(voter)),
            "The cluster is available: 3 of 3 voting nodes up."
        );
    }
}
