//! Queries running nodes before a configuration change is prepared or submitted. The queries return the ledger's
//! settings, the nodes' keys, and the validators that each node can reach.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client::{Access, Client};
use futures::future::join_all;
use ledger::governance::{GovernanceStatus, GovernedChange, Quorum};
use ledger::{Party, SignedHead};
use proto::convert::{self, Cluster, Consistency};
use proto::{Problem, ProblemKind, wire};
use tls::timeout_excluding_lookup;
use tokio::time::{Instant, sleep};

use super::refusal_error;
use crate::cli::endpoints::{Endpoints, LedgerConnection, request_node};

/// How long a newly started node may take to respond.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout for fetching a node's cluster information. It is short, because a node that is being replaced may be
/// unresponsive.
const CLUSTER_INFO_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a node to reach its `--validators`. This exceeds the node's pause between two connection
/// attempts.
const VALIDATOR_PROBE_TIMEOUT: Duration = Duration::from_secs(35);

/// A ledger's current governance status and membership, with the client that read them.
pub(super) struct GovernanceAndMembership {
    pub(super) client: Client,
    pub(super) status: GovernanceStatus,
    pub(super) cluster: Cluster,
}

impl GovernanceAndMembership {
    pub(super) async fn read(endpoints: &Endpoints) -> Result<Self, Problem> {
        let client = endpoints.client_builder().and_then(|client| Ok(client.connect()?));
        let client = client.map_err(|fault| Problem::new(ProblemKind::Unreachable, fault.to_string()))?;
        let status = client.governance(Consistency::Linearizable).await.map_err(|problem| {
            let advice = "this node's release does not support governors: upgrade every node, then run `seriatim admin \
                 raise-protocol`";
            if problem.kind == ProblemKind::Unsupported { refusal_error(advice) } else { problem }
        })?;
        let cluster = client.fetch_cluster().await?;
        Ok(Self { client, status, cluster })
    }
}

fn cluster_access(endpoints: &Endpoints) -> Result<Access, Problem> {
    endpoints.access().map_err(|fault| Problem::new(ProblemKind::CertificateRefused, fault.to_string()))
}

async fn fetch_cluster_info(access: &Access, address: &str) -> Result<wire::ClusterInfo, Problem> {
    let send = |mut ledger: LedgerConnection| async move { ledger.get_cluster(wire::GetClusterRequest {}).await };
    let response = timeout_excluding_lookup(address, CLUSTER_INFO_TIMEOUT, request_node(access, address, send)).await;
    response.unwrap_or_else(|_elapsed| Err(Problem::new(ProblemKind::Timeout, format!("{address} did not respond"))))
}

fn is_same_ledger(cluster: &Cluster, info: &wire::ClusterInfo) -> bool {
    info.cluster == cluster.identity.cluster.as_bytes().as_slice()
}

/// Asks a joining node for its public key. If the node does not respond, `supplied_key` is used unchecked.
pub(super) async fn fetch_node_key(
    endpoints: &Endpoints,
    cluster: &Cluster,
    node: u64,
    address: Option<&str>,
    supplied_key: Option<Party>,
) -> Result<Party, Problem> {
    let access = &cluster_access(endpoints)?;
    let member = cluster.members.iter().find(|member| member.node == node);
    let Some(known_address) = address.or(member.map(|member| member.address.as_str())) else {
        return Err(refusal_error(format!(
            "node {node} is not a member: prepare `seriatim admin join {node} HOST:PORT` instead"
        )));
    };
    // Also try the endpoints, because a member's advertised address may be reachable only from other nodes.
    let fallback_addresses = endpoints.addresses.iter().map(String::as_str).filter(|_| address.is_none());
    let (deadline, mut is_first) = (Instant::now() + NODE_START_TIMEOUT, true);
    let (address, info) = 'found: loop {
        for other in fallback_addresses.clone() {
            if let Some(info) = fetch_cluster_info(access, other).await.ok().filter(|info| info.node == node) {
                break 'found (other, info);
            }
        }
        match (fetch_cluster_info(access, known_address).await, supplied_key) {
            // Accept the supplied key unchecked, because the node that is being replaced may still be running at the
            // new node's address.
            (Ok(info), Some(supplied_key)) if info.node != node && is_same_ledger(cluster, &info) => {
                eprintln!(
                    "WARNING: --node-key could not be checked, because node {} is running at {known_address}",
                    info.node
                );
                return Ok(supplied_key);
            }
            (Ok(info), _) => break (known_address, info),
            (Err(problem), Some(supplied_key)) => {
                eprintln!("WARNING: --node-key could not be checked, because node {node} does not respond ({problem})");
                return Ok(supplied_key);
            }
            (Err(problem), None) if Instant::now() >= deadline => {
                return Err(refusal_error(format!(
                    "cannot fetch the key of node {node} from {known_address} ({problem}). Start the node first, \
                     or run `seriatim key DATA-DIR/node.key` on its machine and pass the result as --node-key"
                )));
            }
            (Err(_), None) => {
                if std::mem::take(&mut is_first) {
                    eprintln!("waiting for node {node} at {known_address}");
                }
                sleep(POLL_INTERVAL).await;
            }
        }
    };
    if info.node != node || !is_same_ledger(cluster, &info) {
        let (actual_node, ledger) = (info.node, client::quoted_text(&info.cluster_name));
        return Err(refusal_error(format!(
            "expected node {node} of this ledger at {address}, but found node {actual_node} of the ledger {ledger}"
        )));
    }
    if member.is_none() && !info.members.is_empty() {
        return Err(refusal_error(format!(
            "node {node} at {address} is or was a member of a cluster: start a node with a new id and an empty \
             data directory"
        )));
    }
    let key = fetch_head_signer(access, address).await?;
    match supplied_key.filter(|supplied_key| *supplied_key != key) {
        Some(supplied_key) => {
            Err(refusal_error(format!("node {node} at {address} has the key {key}, not {supplied_key}")))
        }
        None => Ok(key),
    }
}

/// Returns the public key of the new node at `address`, taken from the signature on the node's head. A new node has no
/// peers, so the only signature is its own, and proves that it holds the key.
async fn fetch_head_signer(access: &Access, address: &str) -> Result<Party, Problem> {
    let request = wire::GetHeadRequest { consistency: Some(Consistency::Local.into()) };
    let response =
        request_node(access, address, |mut ledger: LedgerConnection| async move { ledger.get_head(request).await });
    let signed: SignedHead = convert::decode_canonical("signed_head", &response.await?.signed_head)?;
    match signed.signatures.as_slice() {
        [only] if signed.signers_among(&[only.node]) == 1 => Ok(only.node),
        _ => Err(refusal_error(format!(
            "the node at {address} is not a new node: choose a node id that has never been used"
        ))),
    }
}

/// Fetches the cluster information from each member that responds, keyed by node id.
async fn fetch_member_infos(
    endpoints: &Endpoints,
    cluster: &Cluster,
) -> Result<BTreeMap<u64, wire::ClusterInfo>, Problem> {
    let access = &cluster_access(endpoints)?;
    let members = cluster.members.iter().map(|member| &member.address);
    let addresses: BTreeSet<&String> = members.chain(&endpoints.addresses).collect();
    let responses = join_all(addresses.into_iter().map(|address| fetch_cluster_info(access, address))).await;
    Ok(responses
        .into_iter()
        .flatten()
        .filter(|info| is_same_ledger(cluster, info))
        .map(|info| (info.node, info))
        .collect())
}

/// Counts the keys in `validators` that can certify a node's bundles: the node's own key, and the keys of the
/// validators that it can reach.
pub(in crate::cli) fn count_available_validators(
    node_key: Option<&Party>,
    known: &[wire::ValidatorStatus],
    validators: &Quorum,
) -> usize {
    let running_validators =
        || known.iter().filter(|validator| ["healthy", "unknown key"].contains(&validator.state.as_str()));
    let is_running = |key: &&Party| {
        node_key == Some(key) || running_validators().any(|validator| validator.key == key.as_bytes().as_slice())
    };
    validators.keys.iter().filter(is_running).count()
}

fn known_validators(info: &wire::ClusterInfo) -> &[wire::ValidatorStatus] {
    info.validators.as_ref().map_or(&[], |set| &set.known)
}

fn certificate_shortfall_message(node: u64, available: usize, required: u16) -> String {
    format!(
        "node {node} can obtain only {available} of {required} required validator certificates, so it cannot settle \
         transactions unless other nodes act as standby validators. Start and register a validator (`seriatim \
         validator`), or list the other nodes in each node's --validators"
    )
}

/// Refuses a configuration change after which a node could not obtain the required number of validator certificates. An
/// existing shortfall is tolerated if the change does not increase it.
pub(super) async fn check_validator_availability(
    endpoints: &Endpoints,
    cluster: &Cluster,
    change: &GovernedChange,
) -> Result<(), Problem> {
    let GovernedChange { before, after, .. } = change;
    if after.validators.required <= before.validators.required
        && after.validators.keys.is_superset(&before.validators.keys)
    {
        return Ok(());
    }
    let (deadline, mut is_first) = (Instant::now() + VALIDATOR_PROBE_TIMEOUT, true);
    loop {
        let infos = fetch_member_infos(endpoints, cluster).await?;
        let Some((info, available)) =
            infos.values().find_map(|info| Some((info, certificate_count_if_shortfall_grows(info, change)?)))
        else {
            if infos.is_empty() {
                return Err(refusal_error(
                    "no node reported which validators are running: retry, or skip this check with --allow-stop",
                ));
            }
            let remaining_voters =
                cluster.members.iter().map(|member| member.node).filter(|node| after.voters.contains_key(node));
            for node in remaining_voters.filter(|node| !infos.contains_key(node)) {
                eprintln!("node {node} is unreachable from this machine, so its validators were not checked");
            }
            return Ok(());
        };
        let Some(unreached_validator) =
            known_validators(info).iter().find(|it| it.key.is_empty() && Instant::now() < deadline)
        else {
            let reason = certificate_shortfall_message(info.node, available, after.validators.required);
            return Err(refusal_error(format!(
                "the ledger would stop: {reason}. To proceed anyway, pass --allow-stop"
            )));
        };
        if std::mem::take(&mut is_first) {
            eprintln!(
                "waiting for node {} to reach the validator at {}",
                info.node,
                client::visible_text(&unreached_validator.address)
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns how many validator certificates the node could obtain after `change`, but only if the change leaves the node
/// further below the required number. Otherwise returns `None`.
fn certificate_count_if_shortfall_grows(info: &wire::ClusterInfo, change: &GovernedChange) -> Option<usize> {
    let node_key = change.after.voters.get(&info.node)?;
    let count_available =
        |validators: &Quorum| count_available_validators(Some(node_key), known_validators(info), validators);
    let shortfall = |validators: &Quorum| usize::from(validators.required).saturating_sub(count_available(validators));
    (shortfall(&change.after.validators) > shortfall(&change.before.validators))
        .then(|| count_available(&change.after.validators))
}

/// Returns a warning if a voter cannot obtain the currently required number of validator certificates.
pub(in crate::cli::admin) fn certificate_warning(status: &wire::NodeStatus) -> Option<String> {
    let node_key = status.members.iter().find(|member| member.node == status.node && member.voter)?;
    let (set, node_key) =
        (status.validators.as_ref()?, convert::parties("key", std::slice::from_ref(&node_key.key)).ok()?);
    let validators = Quorum::new(u16::try_from(set.required).ok()?, convert::parties("keys", &set.keys).ok()?);
    let available_count = count_available_validators(node_key.first(), &set.known, &validators);
    (available_count < usize::from(validators.required))
        .then(|| certificate_shortfall_message(status.node, available_count, validators.required))
}

/// Checks that enough validators are available for `seriatim admin require-certificates` on a ledger without governors,
/// so that settlement does not stop. Validators that are configured but not yet running cause only a warning.
pub(in crate::cli::admin) async fn check_required_certificates(
    endpoints: &Endpoints,
    required: u16,
) -> Result<(), Problem> {
    let info = endpoints
        .request(|mut ledger: LedgerConnection| async move { ledger.get_cluster(wire::GetClusterRequest {}).await });
    let info = info.await?;
    let Some(set) = &info.validators else { return Ok(()) };
    let validators = Quorum::new(required, convert::parties("keys", &set.keys)?);
    let cluster = Cluster::try_from(&info)?;
    let node_key = cluster.members.iter().find(|member| member.node == info.node).and_then(|member| member.key);
    let available_count = count_available_validators(node_key.as_ref(), &set.known, &validators);
    // Accept the request if enough validators are available or the threshold is not raised. A threshold above the
    // number of validator keys is left for the node to refuse.
    if available_count >= usize::from(required)
        || u32::from(required) <= set.required
        || usize::from(required) > set.keys.len()
    {
        return Ok(());
    }
    let reason = certificate_shortfall_message(info.node, available_count, required);
    let is_node = |key: &Party| cluster.members.iter().any(|member| member.key == Some(*key));
    if set.known.is_empty() && validators.keys.iter().all(is_node) {
        return Err(refusal_error(format!("the ledger would stop: {reason}")));
    }
    eprintln!("WARNING: {reason}");
    Ok(())
}
