//! Generates random combinations of link, disk and process faults, for both the simulator and real processes.
//!
//! The generator has no predefined scenarios. It randomly chooses where a fault applies, and then chooses each property
//! independently. From the result, [`crate::check::progress`] computes the progress that the cluster must still make.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use node::network::TrafficClass;
use seams::saturating;
use sequencer::NodeId;

use crate::rng::SeededRng;

/// How long a node runs between two injected process pauses.
pub const PAUSE_INTERVAL: Duration = Duration::from_secs(3);

// Random impairments are drawn from the following lists, which include values both within and beyond the supported
// limits in `check::progress`.
const MESSAGE_SIZE_LIMITS_BYTES: [usize; 3] = [1_400, 8_192, 50_000];
const BANDWIDTHS_BYTES_PER_SECOND: [u32; 5] = [2_000, 16_000, 64_000, 64_000, 1_000_000];
const DELAYS_MS: [u64; 5] = [10, 45, 45, 150, 600];
const LOSSES_PER_MILLE: [u32; 3] = [10, 100, 400];
const SYNC_TIMES_MS: [u64; 6] = [50, 200, 200, 1_000, 3_000, 12_000];
/// The pause lengths to choose from, in milliseconds. 455 ms is 70 % of the default election timeout.
const PAUSES_MS: [u64; 4] = [100, 455, 455, 2_000];

/// One direction of one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    /// The node that opens the connection.
    pub opener: NodeId,
    /// The node that accepts the connection.
    pub acceptor: NodeId,
    /// The traffic class, which identifies one of the connections between the two nodes.
    pub class: TrafficClass,
    /// The direction within the connection.
    pub direction: FlowDirection,
}

/// A direction within a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlowDirection {
    /// Data sent by the node that opened the connection.
    Requests,
    /// Data sent back to the node that opened the connection.
    Responses,
}

impl FlowDirection {
    /// Both directions.
    pub const ALL: [Self; 2] = [Self::Requests, Self::Responses];
}

/// The impairments of one direction of a connection (a [`Flow`]). The default value is a healthy connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FlowProperties {
    /// Whether all traffic is dropped, so that the connection cannot be opened.
    pub is_blocked: bool,
    /// The size of the largest message that is delivered, or `None` for no limit.
    pub message_bytes_max: Option<usize>,
    /// The bandwidth limit, if any.
    pub bytes_per_second: Option<u32>,
    /// The additional one-way delay.
    pub delay: Duration,
    /// The share of packets that are lost and sent again, in thousandths.
    pub loss_per_mille: u32,
}

impl FlowProperties {
    fn random(rng: &SeededRng) -> Self {
        Self {
            is_blocked: rng.chance(200),
            message_bytes_max: maybe_pick(rng, &MESSAGE_SIZE_LIMITS_BYTES),
            bytes_per_second: maybe_pick(rng, &BANDWIDTHS_BYTES_PER_SECOND),
            delay: Duration::from_millis(maybe_pick(rng, &DELAYS_MS).unwrap_or(0)),
            loss_per_mille: maybe_pick(rng, &LOSSES_PER_MILLE).unwrap_or(0),
        }
    }

    /// Returns whether a message of the given size can be delivered.
    #[must_use]
    pub fn can_deliver(&self, bytes: usize) -> bool {
        !self.is_blocked && self.message_bytes_max.is_none_or(|max| bytes <= max)
    }

    /// Returns how long it takes to send `bytes` at the flow's bandwidth.
    #[must_use]
    pub fn transmission_time(&self, bytes: usize) -> Duration {
        let bytes = saturating::to_u64(bytes);
        self.bytes_per_second.map_or(Duration::ZERO, |rate| Duration::from_secs(bytes) / rate)
    }

    /// Returns a random delay for one packet, including retransmissions. As in TCP, the first retransmission takes 200
    /// ms, and the timeout doubles after each further loss.
    #[must_use]
    pub fn draw_delay(&self, rng: &SeededRng) -> Duration {
        let losses = (0..5).take_while(|_| self.loss_per_mille > 0 && rng.chance(self.loss_per_mille));
        self.delay + losses.map(|number| Duration::from_millis(200 << number)).sum::<Duration>()
    }
}

/// The impairments of a node's process and disk. The default value is a healthy node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeProperties {
    /// Whether the node does not run at all.
    pub is_down: bool,
    /// The duration of each disk sync, or zero for the normal duration.
    pub sync_time: Duration,
    /// The length of the pause that follows each [`PAUSE_INTERVAL`].
    pub pause: Duration,
}

/// Applies impairments to every flow that matches the rule's openers, acceptors, traffic classes and directions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlowRule {
    /// The nodes that open the connections.
    pub openers: Vec<NodeId>,
    /// The nodes that accept the connections.
    pub acceptors: Vec<NodeId>,
    /// The traffic classes to which the rule applies.
    pub classes: Vec<TrafficClass>,
    /// The directions (requests, responses or both) to which the rule applies.
    pub directions: Vec<FlowDirection>,
    /// The impairments applied to matching flows.
    pub properties: FlowProperties,
}

impl FlowRule {
    /// Creates a rule for both directions of every connection from a node in `openers` to a node in `acceptors`.
    #[must_use]
    pub fn between(openers: &[NodeId], acceptors: &[NodeId], properties: FlowProperties) -> Self {
        let (classes, directions) = (TrafficClass::ALL.into(), FlowDirection::ALL.into());
        Self { openers: openers.into(), acceptors: acceptors.into(), classes, directions, properties }
    }

    fn matches(&self, flow: Flow) -> bool {
        flow.opener != flow.acceptor
            && self.openers.contains(&flow.opener)
            && self.acceptors.contains(&flow.acceptor)
            && self.classes.contains(&flow.class)
            && self.directions.contains(&flow.direction)
    }
}

/// The impairments of all connections and nodes in a cluster. The default value is a healthy cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Impairments {
    /// The rules that impair connections. If several rules match a [`Flow`], the first rule applies.
    pub rules: Vec<FlowRule>,
    /// The impairments of each affected node.
    pub nodes: BTreeMap<NodeId, NodeProperties>,
}

impl Impairments {
    /// Generates at least one random fault. Faults are biased towards the leader and the whole cluster, where they
    /// matter most.
    #[must_use]
    pub fn random(rng: &SeededRng, voters: &[NodeId], leader: NodeId) -> Self {
        let some_nodes = || match rng.between(0..=9) {
            0..=2 => vec![leader],
            3..=4 => rng.pick(voters).copied().into_iter().collect(),
            5 => voters.iter().copied().filter(|_| rng.chance(500)).collect(),
            _ => voters.to_vec(),
        };
        let mut impairments = Self::default();
        while impairments == Self::default() {
            for _ in 0..rng.between(0..=3) {
                let rule = FlowRule {
                    classes: pick_one_or_all(rng, &TrafficClass::ALL),
                    directions: pick_one_or_all(rng, &FlowDirection::ALL),
                    ..FlowRule::between(&some_nodes(), &some_nodes(), FlowProperties::random(rng))
                };
                let has_pair = rule.openers.iter().any(|opener| rule.acceptors.iter().any(|it| it != opener));
                impairments.rules.extend((has_pair && rule.properties != FlowProperties::default()).then_some(rule));
            }
            if let Some(sync_time) = maybe_pick(rng, &SYNC_TIMES_MS).map(Duration::from_millis) {
                some_nodes().into_iter().for_each(|id| impairments.nodes.entry(id).or_default().sync_time = sync_time);
            }
            if let Some(pause) = maybe_pick(rng, &PAUSES_MS).map(Duration::from_millis) {
                some_nodes().into_iter().for_each(|id| impairments.nodes.entry(id).or_default().pause = pause);
            }
        }
        if let Some(id) = maybe_pick(rng, &some_nodes()) {
            impairments.nodes.entry(id).or_default().is_down = true;
        }
        impairments
    }

    /// Returns the impairments of one direction of a connection.
    #[must_use]
    pub fn flow_properties(&self, flow: Flow) -> FlowProperties {
        self.rules.iter().find(|rule| rule.matches(flow)).map(|rule| rule.properties).unwrap_or_default()
    }

    /// Returns the impairments of both directions of every connection from `opener` to `acceptor`.
    pub fn flows_between(&self, opener: NodeId, acceptor: NodeId) -> impl Iterator<Item = FlowProperties> {
        let both = move |class| {
            FlowDirection::ALL.map(|direction| self.flow_properties(Flow { opener, acceptor, class, direction }))
        };
        TrafficClass::ALL.into_iter().flat_map(both)
    }

    /// Returns the impairments of the node `id`.
    #[must_use]
    pub fn node_properties(&self, id: NodeId) -> NodeProperties {
        self.nodes.get(&id).copied().unwrap_or_default()
    }
}

impl fmt::Display for Impairments {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |parts: &[Option<String>]| parts.iter().flatten().cloned().collect::<Vec<_>>().join(", ");
        let rules = self.rules.iter().map(|FlowRule { openers, acceptors, classes, directions, properties }| {
            let faults = list(&[
                (*classes != TrafficClass::ALL).then(|| format!("only {classes:?}")),
                (*directions != FlowDirection::ALL).then(|| format!("only {directions:?}")),
                properties.is_blocked.then(|| "blocked".to_owned()),
                properties.message_bytes_max.map(|max| format!("messages up to {max} bytes")),
                properties.bytes_per_second.map(|rate| format!("{rate} bytes/s")),
                (!properties.delay.is_zero()).then(|| format!("delay {:?}", properties.delay)),
                (properties.loss_per_mille > 0).then(|| format!("{} in 1000 lost", properties.loss_per_mille)),
            ]);
            format!("connections from {openers:?} to {acceptors:?}: {faults}")
        });
        let nodes = self.nodes.iter().map(|(id, NodeProperties { is_down, sync_time, pause })| {
            let faults = list(&[
                is_down.then(|| "down".to_owned()),
                (!sync_time.is_zero()).then(|| format!("syncs of {sync_time:?}")),
                (!pause.is_zero()).then(|| format!("pauses of {pause:?}")),
            ]);
            format!("node {id}: {faults}")
        });
        out.write_str(&rules.chain(nodes).collect::<Vec<_>>().join("; "))
    }
}

fn maybe_pick<T: Copy>(rng: &SeededRng, values: &[T]) -> Option<T> {
    rng.pick(values).copied().filter(|_| rng.chance(250))
}

fn pick_one_or_all<T: Copy>(rng: &SeededRng, values: &[T]) -> Vec<T> {
    maybe_pick(rng, values).map_or_else(|| values.to_vec(), |one| vec![one])
}
