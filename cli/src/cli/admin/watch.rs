//! `seriatim status --watch`: polls every member, and redraws the cluster's state. The command fails only if its first
//! request fails.

mod frame;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use client::Access;
use futures::future::join_all;
use ledger::{ClusterId, Head};
use proto::wire;
use seams::saturating;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::status::request_node_status;
use crate::cli::endpoints::{
    AdminConnection, Endpoints, command_error, map_unknown_outcome_to_unreachable, request_node,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for one node's status. An unresponsive node delays each screen refresh by this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for statuses that are relayed through another node. It exceeds the time that the node waits for the
/// other members.
const RELAYED_STATUS_TIMEOUT: Duration = Duration::from_secs(6);
const RATE_SAMPLES_MAX: usize = 40;
const DISPLAYED_EVENTS_MAX: usize = 4;

#[derive(Default)]
struct ClusterView {
    ledger_id: Option<ClusterId>,
    incarnation: Option<Vec<u8>>,
    members: Vec<wire::Member>,
    /// The status of each member that responded to the last poll, by node id.
    statuses_by_node: BTreeMap<u64, wire::NodeStatus>,
    /// The ids of the members that have responded to a direct request at least once. Other members may be reachable
    /// only on an internal network.
    directly_reachable_nodes: BTreeSet<u64>,
    /// The time of the last successful poll, and the ledger's transaction count at that time.
    last_transaction_count_sample: Option<(Instant, u64)>,
    /// Transactions per second, oldest first.
    transaction_rates: VecDeque<u64>,
    recent_event_lines: VecDeque<String>,
}

pub(super) async fn run(endpoints: &Endpoints, as_json: bool) -> anyhow::Result<ExitCode> {
    let initial_status = endpoints
        .request(request_node_status)
        .await
        .map_err(|problem| command_error(&map_unknown_outcome_to_unreachable(problem), as_json))?;
    let mut view = ClusterView {
        ledger_id: decode_head(&initial_status).map(|head| head.cluster),
        members: initial_status.members,
        ..ClusterView::default()
    };
    let (access, terminal, mut ticks) = (endpoints.access()?, console::Term::stdout(), interval(POLL_INTERVAL));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let statuses = view.poll(&access).await;
        view.update(statuses);
        match terminal.size_checked() {
            _ if as_json => println!("{}", view.json()),
            Some((rows, columns)) => println!("{}", frame::fit_to_screen(&view.text(), rows.into(), columns.into())),
            None => println!("{}\n", view.text()),
        }
    }
}

fn decode_head(status: &wire::NodeStatus) -> Option<Head> {
    proto::convert::decode_canonical("head", &status.head).ok()
}

impl ClusterView {
    async fn poll(&mut self, access: &Access) -> BTreeMap<u64, wire::NodeStatus> {
        let addresses: BTreeSet<_> = access.addresses.iter().chain(self.members.iter().map(|it| &it.address)).collect();
        let send = async |address: &String| {
            Some((
                address.clone(),
                timeout(RESPONSE_TIMEOUT, request_node(access, address, request_node_status)).await.ok()?.ok()?,
            ))
        };
        let (mut statuses, mut relay) = (BTreeMap::new(), None);
        for (address, status) in join_all(addresses.into_iter().map(send)).await.into_iter().flatten() {
            if decode_head(&status).is_none_or(|head| *self.ledger_id.get_or_insert(head.cluster) == head.cluster) {
                // Mark a member as directly reachable only if it responded at its own address, because a load balancer
                // may route the next request to another node.
                self.directly_reachable_nodes
                    .extend(self.members.iter().filter(|it| it.address == address).map(|it| it.node));
                statuses.insert(status.node, status);
                relay = Some(address);
            }
        }
        let is_hidden = |member: &wire::Member| {
            !statuses.contains_key(&member.node) && !self.directly_reachable_nodes.contains(&member.node)
        };
        let send =
            |mut admin: AdminConnection| async move { admin.get_cluster_status(wire::GetStatusRequest {}).await };
        if let Some(address) = relay.filter(|_| self.members.iter().any(is_hidden))
            && let Ok(Ok(relayed)) = timeout(RELAYED_STATUS_TIMEOUT, request_node(access, &address, send)).await
        {
            statuses.extend(relayed.members.into_iter().filter_map(|it| it.status).map(|it| (it.node, it)));
        }
        statuses
    }

    fn update(&mut self, statuses: BTreeMap<u64, wire::NodeStatus>) {
        let (leader, before) = (self.leader(), std::mem::replace(&mut self.statuses_by_node, statuses));
        let outage_events = before
            .keys()
            .filter(|node| !self.statuses_by_node.contains_key(node))
            .map(|node| format!("node {node} stopped responding"));
        let recovery_events = self
            .statuses_by_node
            .keys()
            .filter(|node| !before.contains_key(node))
            .map(|node| format!("node {node} is responding"));
        let election_event =
            self.leader().filter(|node| Some(*node) != leader).map(|node| format!("node {node} became the leader"));
        let incarnation = self.newest_status().map(|status| status.incarnation.to_vec()).filter(|it| !it.is_empty());
        let is_restored =
            incarnation.is_some_and(|new| self.incarnation.replace(new.clone()).is_some_and(|old| old != new));
        let restore_event = is_restored.then(|| "the ledger was restored or recreated".to_owned());
        if self.last_transaction_count_sample.is_some() {
            let now = humantime::format_rfc3339_seconds(SystemTime::now());
            self.recent_event_lines.extend(
                outage_events
                    .chain(recovery_events)
                    .chain(election_event)
                    .chain(restore_event)
                    .map(|event| format!("{now} {event}")),
            );
            self.recent_event_lines.drain(..self.recent_event_lines.len().saturating_sub(DISPLAYED_EVENTS_MAX));
        }
        let Some((members, head)) = self.newest_status().and_then(|it| Some((it.members.clone(), decode_head(it)?)))
        else {
            return;
        };
        self.members = members;
        if let Some((sampled_at, size)) = self.last_transaction_count_sample.replace((Instant::now(), head.size.get()))
        {
            let millis = saturating::millis(sampled_at.elapsed()).max(1);
            self.transaction_rates.push_back((head.size.get().saturating_sub(size) * 1_000 + millis / 2) / millis);
            self.transaction_rates.drain(..self.transaction_rates.len().saturating_sub(RATE_SAMPLES_MAX));
        }
    }

    fn newest_status(&self) -> Option<&wire::NodeStatus> {
        self.statuses_by_node.values().max_by_key(|status| (status.applied_index, status.node == status.leader))
    }

    /// Returns the id of the node that a majority of the voters report as their leader, if any.
    fn leader(&self) -> Option<u64> {
        let voters = || self.members.iter().filter(|member| member.voter);
        let follower_count = |leader| {
            voters().filter(|it| self.statuses_by_node.get(&it.node).is_some_and(|it| it.leader == leader)).count()
        };
        self.statuses_by_node.keys().copied().find(|node| 2 * follower_count(*node) > voters().count())
    }
}
