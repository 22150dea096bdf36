//! The lifecycle of a simulated node's process: options, startup, crashes and exits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;
use ledger::protocol::Protocol;
use node::api::{Api, MemberStatusSource, NodeInfo};
use node::gateway::GatewayOptions;
use node::integrity::{IntegrityTracker, ScrubOptions};
use node::network::Channels;
use node::peers::PeerOptions;
use node::replica::{Replica, ReplicaDependencies, ReplicaOptions, StopReason};
use proto::wire::NodeStatus;
use proto::{Problem, ProblemKind};
use seams::{Address, TaskGroup};
use sequencer::{LogExtent, NodeId};
use tokio::time::{sleep, timeout};
use validator::{PoolOptions, ServiceOptions};

use super::{CLUSTER_NAME, SimCluster, initial_address};
use crate::check::Property;
use crate::sim::bugs::EnvironmentBug;
use crate::sim::network::NodeIdentity;
use crate::sim::workers::SimWorkers;
use crate::sim::world::TraceEvent;

/// How long a node stays down after a failure of its disk.
const DISK_REPAIR_TIME: Duration = Duration::from_millis(500);
/// How long a stopping node may take before its process is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(6);
/// The interval between scrubs. It is long enough that reads and snapshots often find corruption before the scrubber
/// does.
const SCRUB_INTERVAL: Duration = Duration::from_secs(4);

impl SimCluster {
    /// Starts a node from its disk, unless it is already running. Returns once the node is listening, has crashed, or
    /// has begun a repair.
    pub async fn start(&self, id: NodeId) {
        self.start_replica(id, None).await;
    }

    /// Starts a node's replica. If the process is restarting the replica for a repair, `repair` is its integrity record
    /// from before the restart.
    async fn start_replica(&self, id: NodeId, repair: Option<IntegrityTracker>) {
        let machine = self.machine(id);
        let group = TaskGroup::new();
        let start_count = {
            let mut process = machine.process();
            if process.group.is_some() || !self.0.nodes_in_service.lock().contains(&id) {
                return;
            }
            process.start_count += 1;
            process.group = Some(group.clone());
            process.start_count
        };
        self.step_clocks(0);
        self.0.world.count_checks(Property::NoUnexpectedExits, 1);
        let address = self.address(id);
        self.0.foreign_nodes.stop_at(&address);
        self.0.world.record(&TraceEvent::Started(&address));
        match self.0.options.bug.filter(|_| id == 2 && start_count > 1) {
            Some(EnvironmentBug::WipedNodeRejoins) => machine.disk.wipe(),
            Some(EnvironmentBug::RolledBackNodeRejoins) => machine.disk.roll_back(),
            _ => {}
        }
        let (log, volume) = machine.disk.mount();
        let load =
            || IntegrityTracker::load(id, volume, machine.clock.clone()).expect("a simulated record can be read");
        let integrity = repair.unwrap_or_else(load);
        machine.process().integrity = Some(integrity.clone());
        let vote = || LogExtent::read(&*log).ok().map(|extent| extent.vote_term_and_node);
        let vote_before_repair = integrity.has_corrupt_tables().then(vote).flatten();
        let dependencies = ReplicaDependencies {
            transport: self.0.network.node_endpoint(self.identity_of(id), address.clone()),
            link_activity: self.0.network.link_activity(id),
            compute: Arc::new(SimWorkers(self.0.world.fork())),
            clock: machine.clock.clone(),
            entropy: Arc::new(self.0.world.fork()),
            log: Arc::clone(&log),
            space_gauge: Arc::new(machine.disk.conditions().clone()),
            integrity: integrity.clone(),
        };
        let (options, node_info) = (self.replica_options(id), self.node_info(id));
        let api = group.scope(async { Api::new(node_info, Channels::default(), &options.gateway) }).await;
        api.set_member_status_source(self.member_status_source(id));
        if integrity.is_repairing() {
            self.0.network.join_as_node(self.identity_of(id), address, group.clone(), Arc::new(api.clone()));
        }
        api.set_integrity_tracker(integrity);
        let starting = async move {
            let replica = Replica::start(options, dependencies).await?;
            api.set_replica(replica.clone());
            drop(seams::tasks::spawn(api.clone().monitor_progress(replica.clone())));
            Ok::<_, node::replica::ReplicaFault>((replica, api))
        };
        let started = group.spawn(starting).await;
        if vote_before_repair.is_some_and(|before| vote().is_some_and(|after| after < before)) {
            self.0
                .world
                .record_violation(Property::Acknowledgements, format!("a repair has lowered the vote of node {id}"));
        }
        match started {
            Ok(Ok((replica, api))) => self.listen(id, start_count, &group, replica, api),
            Ok(Err(fault)) => self.handle_exit(id, start_count, &(&fault).into()),
            Err(join_error) if join_error.is_panic() => {
                self.handle_exit(id, start_count, &StopReason::Failed("it panicked".to_owned()))
            }
            Err(_crashed) => {}
        }
    }

    /// Kills a node immediately, as a power cut would. Returns false if the node is not running.
    pub fn crash(&self, id: NodeId) -> bool {
        let machine = self.machine(id);
        let group = {
            let mut process = machine.process();
            process.replica = None;
            process.api = None;
            process.integrity = None;
            process.group.take()
        };
        let Some(group) = group else { return false };
        let address = self.address(id);
        self.0.world.record(&TraceEvent::Crashed(&address));
        group.abort_all();
        self.0.network.leave(&address);
        machine.disk.cut_power();
        true
    }

    /// Stops a node as SIGTERM does, and returns once its process has ended. Returns false if the node is not running,
    /// is already stopping, or crashes meanwhile.
    pub async fn stop(&self, id: NodeId) -> bool {
        let Some((group, api)) = self.api(id).filter(|(_, api)| !api.is_stopping()) else { return false };
        let start_count = self.start_count(id);
        drop(timeout(STOP_TIMEOUT, group.spawn(async move { api.stop().await })).await);
        self.start_count(id) == start_count && self.crash(id)
    }

    /// Makes every node's clock wrong by `millis`, as a bad time server does. The step lasts until the next call, or
    /// until a node starts, because a node that starts with a wrong date may move log time. For the same reason, does
    /// nothing and returns false while a node is starting.
    pub fn step_clocks(&self, millis: i64) -> bool {
        let is_starting = |id: &NodeId| self.task_group(*id).is_some() && self.replica(*id).is_none();
        let is_allowed = millis == 0 || !self.all_nodes().iter().any(is_starting);
        if is_allowed {
            self.all_nodes().into_iter().for_each(|id| self.clock(id).set_shared_step(millis));
        }
        is_allowed
    }

    /// Records that a node's state was altered deliberately, so that the node is expected to stop.
    pub(in crate::sim) fn mark_diverged(&self, id: NodeId) {
        self.machine(id).process().is_diverged = true;
    }

    /// Records that the leader is sequencing a membership change that the governors have not signed, so that replicas
    /// are expected to stop.
    pub(in crate::sim) fn mark_unsigned_members(&self) {
        self.0.has_unsigned_members.store(true, Ordering::Relaxed);
    }

    /// Suspends a node, as SIGSTOP does, after its tasks have been polled `polls` more times. Returns false if the node
    /// is not running or is already suspended.
    pub fn suspend_after(&self, id: NodeId, polls: u64) -> bool {
        self.task_group(id).is_some_and(|group| group.stand_still_after(polls))
    }

    /// Whether a node is running but suspended.
    #[must_use]
    pub fn is_suspended(&self, id: NodeId) -> bool {
        self.task_group(id).is_some_and(|group| group.stands_still())
    }

    /// Resumes a suspended node.
    pub fn resume(&self, id: NodeId) {
        self.task_group(id).into_iter().for_each(|group| group.go_on());
    }

    /// The options with which a node would start now.
    #[must_use]
    pub fn replica_options(&self, id: NodeId) -> ReplicaOptions {
        let options = &self.0.options;
        let mut sequencer = sequencer::SequencerOptions {
            heartbeat_interval: options.heartbeat,
            election_timeout_min: options.heartbeat * 7,
            election_timeout_max: options.heartbeat * 9,
            append_timeout: Duration::from_secs(1),
            snapshot_piece_timeout: Duration::from_secs(1),
            snapshot_install_timeout: Duration::from_secs(3),
            snapshot_piece_bytes: 16 * 1024,
            append_bytes_max: 16 * 1024,
            apply_entries_max: 16,
            cache_bytes_max: 8 * 1024,
            log_bytes_max: options.log_bytes_max,
            log_bytes_after_compaction: options.log_bytes_max / 4,
            ..sequencer::SequencerOptions::new(id)
        };
        if let Some(rtt) = options.rtt_max {
            sequencer.set_rtt_max(rtt);
        }
        let gateway = GatewayOptions {
            bundle_transactions_max: 8,
            bundles_in_flight_base_limit: options.bundles_in_flight_max.min(2),
            bundles_in_flight_max: options.bundles_in_flight_max,
            forward_timeout: Duration::from_millis(500) + options.rtt_max.unwrap_or_default() * 2,
            ..GatewayOptions::default()
        };
        let pool = PoolOptions {
            call_timeout: Duration::from_millis(500),
            certify_timeout: Duration::from_secs(2),
            probation_period_max: Duration::from_secs(2),
            // Simulated bundles are small, and most of them must go to the validators to be exposed to validator
            // faults.
            local_validation_bytes_max: if id == 3 { 1024 } else { 0 },
            ..PoolOptions::default()
        };
        let (gateway, pool) = if options.validator_speeds.is_some() { Default::default() } else { (gateway, pool) };
        if options.validator_speeds.is_some() {
            let production = sequencer::SequencerOptions::new(id);
            sequencer.append_bytes_max = production.append_bytes_max;
            sequencer.cache_bytes_max = production.cache_bytes_max;
        }
        let key = self.machine(id).key.clone();
        let accepted_state = self.machine(id).process().accepted_state;
        let (identity, validation) = (self.0.identity, ServiceOptions::default());
        let (flush_size, protocol_newest) = (options.flush_size, Protocol::NEWEST);
        let peers = PeerOptions {
            address: self.address(id),
            is_address_configured: true,
            http_address: None,
            configured_members: self.configured_members(id),
            first_election_grace: options.first_election_grace,
        };
        ReplicaOptions {
            identity,
            signing_key: key,
            sequencer,
            peers,
            gateway,
            validator_pool: pool,
            validator_service: validation,
            flush_thresholds: flush_size,
            history_bloom_filter_bytes_max: state::FILTER_BYTES_DEFAULT,
            // Only node 1 processes small entries inline, while the other nodes prepare every entry ahead of applying
            // it. This tests that both code paths give the same result.
            inline_entry_bytes_max: if id == 1 { node::state_machine::INLINE_ENTRY_BYTES_MAX } else { 0 },
            newest_supported_protocol: protocol_newest,
            allowed_clock_jump_date_ms: None,
            preferred_leaders: options.preferred_leaders.clone(),
            accepted_state_hash: accepted_state,
            expects_governors: id > options.nodes && self.has_governors(),
            scrub: ScrubOptions { interval: Some(SCRUB_INTERVAL), ..ScrubOptions::default() },
        }
    }

    /// Returns a node's `--members` list. The operator keeps the initial list as long as two other founding nodes have
    /// not moved. On a governed ledger the list has all members, because two of them must co-sign the state for an
    /// empty node.
    fn configured_members(&self, id: NodeId) -> BTreeMap<NodeId, Address> {
        let (founders, serving) = (1..=self.0.options.nodes, self.nodes());
        let has_stayed =
            |other: &NodeId| *other != id && serving.contains(other) && self.address(*other) == initial_address(*other);
        if founders.clone().filter(has_stayed).count() >= 2 && !self.has_governors() {
            return founders.map(|other| (other, initial_address(other))).collect();
        }
        serving
            .iter()
            .filter(|other| **other != id || founders.contains(&id))
            .map(|other| (*other, self.address(*other)))
            .collect()
    }

    fn identity_of(&self, id: NodeId) -> NodeIdentity {
        let is_spare = id > self.0.options.nodes;
        NodeIdentity { initially_empty_disk: is_spare.then(|| self.disk(id).clone()), ..NodeIdentity::member(id) }
    }

    /// Sets the time that a node takes to respond to a peer's status request.
    pub(in crate::sim) fn set_status_delay(&self, delay: Duration) {
        *self.0.status_delay.lock() = delay;
    }

    /// Returns the function through which `requester` fetches a peer's status. Only the fields that describe Raft
    /// progress are filled in.
    fn member_status_source(&self, requester: NodeId) -> MemberStatusSource {
        let cluster = self.clone();
        let fetch_status = move |cluster: Self, node: NodeId| async move {
            cluster.all_nodes().contains(&node).then_some(())?;
            let (from, to) = (cluster.address(requester), cluster.address(node));
            (!cluster.0.network.is_blocked(&from, &to)).then_some(())?;
            cluster.0.network.transmit(&from, &to, None, &[]).await.then_some(())?;
            let delay = *cluster.0.status_delay.lock();
            sleep(delay).await;
            let (group, replica) = cluster.replica(node)?;
            let status = group.spawn(async move { replica.sequencer().status() }).await.ok()?;
            let applied = status.last_applied?;
            cluster.0.network.transmit(&to, &from, None, &[]).await.then_some(())?;
            Some(NodeStatus {
                node,
                applied_index: applied.index,
                term: status.term,
                leader: status.leader.map_or(0, |leader| leader.id),
                last_log_index: status.last_log_index.unwrap_or_default(),
                ..NodeStatus::default()
            })
        };
        let no_response = || Problem::new(ProblemKind::Unreachable, "the node does not respond");
        Box::new(move |node| {
            fetch_status(cluster.clone(), node).map(move |status| status.ok_or_else(no_response)).boxed()
        })
    }

    /// Returns the static node information that the node's API needs before the replica has started.
    #[must_use]
    pub fn node_info(&self, id: NodeId) -> NodeInfo {
        NodeInfo {
            node: id,
            cluster_name: CLUSTER_NAME.to_owned(),
            identity: self.0.identity,
            address: self.address(id),
            http_address: None,
            started_with_empty_disk: false,
            forms_single_node_cluster: false,
            is_founding_member: false,
        }
    }

    fn listen(&self, id: NodeId, start_count: u64, group: &TaskGroup, replica: Replica, api: Api) {
        let machine = self.machine(id);
        {
            let mut process = machine.process();
            if process.start_count != start_count || process.group.is_none() {
                return;
            }
            process.replica = Some(replica.clone());
            process.api = Some(api);
        }
        self.0.network.join_as_node(self.identity_of(id), self.address(id), group.clone(), Arc::new(replica.clone()));
        drop(group.spawn(self.0.observations.clone().follow_replica(id, replica.clone())));
        let failed = group.spawn(async move { replica.wait_for_failure().await });
        let cluster = self.clone();
        drop(tokio::spawn(async move {
            if let Ok(reason) = failed.await {
                cluster.handle_exit(id, start_count, &reason);
            }
        }));
    }

    /// Handles a node that stopped on its own. The node restarts after a disk failure, repairs corrupt tables, and is
    /// replaced if its log is corrupt. Any unexpected exit is a violation.
    fn handle_exit(&self, id: NodeId, start_count: u64, stop: &StopReason) {
        let machine = self.machine(id);
        if machine.process().start_count != start_count {
            return;
        }
        let has_started = machine.process().replica.is_some();
        let reason = if has_started { stop.to_string() } else { format!("it does not start: {stop}") };
        let disk_failed = machine.disk.conditions().has_failed();
        let has_corrupt_log = machine.disk.has_hit_corrupt_log();
        // Allow a repair only if the simulation has corrupted this disk, because any other repair would hide a bug.
        let repair =
            self.integrity(id).filter(|it| machine.disk.table_corruption_count() > 0 && it.try_schedule_repair(stop));
        self.crash(id);
        if reason.contains("was removed from the cluster") && *self.0.leaving_node.lock() == Some(id) {
            self.0.world.record(&TraceEvent::Note(&format!("node {id} ends: {reason}")));
        } else if machine.process().is_diverged && matches!(stop, StopReason::Diverged(_)) {
            self.0.world.record(&TraceEvent::Note(&format!("node {id} is found out: {reason}")));
        } else if self.0.has_unsigned_members.load(Ordering::Relaxed) && reason.contains("governors have not signed") {
            self.0.world.tally("a replica stops at unsigned members");
        } else if has_corrupt_log {
            // A node is required to stop when its log is corrupt. A spare replaces the node.
            self.0.world.record(&TraceEvent::Note(&format!("node {id} is set aside: {reason}")));
            self.replace_node(id);
        } else if machine.disk.conditions().has_used_up_space() {
            self.0
                .world
                .record_violation(Property::NoUnexpectedExits, format!("node {id} has filled its disk: {reason}"));
            self.0.stopped_nodes.lock().insert(id, reason);
        } else if disk_failed {
            let cluster = self.clone();
            drop(tokio::spawn(async move {
                sleep(DISK_REPAIR_TIME).await;
                cluster.start(id).await;
            }));
        } else if repair.is_some() {
            self.0.world.record(&TraceEvent::Note(&format!("node {id} repairs its tables: {reason}")));
            let cluster = self.clone();
            drop(tokio::spawn(async move { cluster.start_replica(id, repair).await }));
        } else {
            self.0.world.record_violation(Property::NoUnexpectedExits, format!("node {id} stopped: {reason}"));
            self.0.stopped_nodes.lock().insert(id, reason);
        }
    }
}
