//! Applies [`Impairments`] to the connections between nodes. If there are no impairments, this module neither waits nor
//! draws random numbers.

use std::collections::BTreeMap;
use std::time::Duration;

use node::network::{LinkActivity, TrafficClass};
use seams::Address;
use sequencer::NodeId;
use tokio::time::{Instant, sleep, sleep_until};

use super::SimNetwork;
use crate::impairments::{Flow, FlowDirection, FlowProperties, Impairments};

/// The size of the frames into which messages are split, so that they share a connection's bandwidth as in HTTP/2.
const FRAME_BYTES: usize = 4_096;
const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct TrafficShaping {
    impairments: Impairments,
    nodes: BTreeMap<Address, NodeId>,
    busy_until: BTreeMap<Flow, Instant>,
}

impl SimNetwork {
    /// Impairs the connections between the nodes at these addresses, until the network heals.
    pub fn impair(&self, impairments: Impairments, nodes: BTreeMap<Address, NodeId>) {
        self.state().shaping = TrafficShaping { impairments, nodes, busy_until: BTreeMap::new() };
    }

    /// Returns the activity that a node's transport reports for its connections.
    pub(in crate::sim) fn link_activity(&self, node: NodeId) -> LinkActivity {
        self.state().link_activities.entry(node).or_default().clone()
    }

    /// Returns a handle that applies the current impairments to one direction of the connection from `opener` to
    /// `acceptor`.
    pub(super) fn shaped_flow(
        &self,
        [opener, acceptor]: [&Address; 2],
        class: TrafficClass,
        direction: FlowDirection,
    ) -> ShapedFlow<'_> {
        let nodes = &self.state().shaping.nodes;
        let ends = nodes.get(opener).zip(nodes.get(acceptor));
        ShapedFlow { network: self, flow: ends.map(|(&opener, &acceptor)| Flow { opener, acceptor, class, direction }) }
    }
}

pub(super) struct ShapedFlow<'a> {
    network: &'a SimNetwork,
    /// The flow whose impairments apply, or `None` if either end is not a node of an impaired cluster.
    flow: Option<Flow>,
}

impl ShapedFlow<'_> {
    pub(super) fn properties(&self) -> FlowProperties {
        self.flow.map(|flow| self.network.state().shaping.impairments.flow_properties(flow)).unwrap_or_default()
    }

    pub(super) fn draw_delay(&self) -> Duration {
        self.properties().draw_delay(&self.network.0.world)
    }

    /// Applies the flow's bandwidth and delay to one request or response. Returns whether the message arrives.
    pub(super) async fn send_message(&self, bytes: usize, on_progress: impl Fn() -> bool) -> bool {
        let is_sent = self.properties().can_deliver(bytes) && self.transmit(bytes, on_progress).await;
        let delay = self.draw_delay();
        if !delay.is_zero() {
            sleep(delay).await;
        }
        is_sent
    }

    /// Waits for as long as sending `bytes` takes at the flow's bandwidth. Calls `on_progress` periodically, and stops
    /// early if it returns false. Returns whether the whole message was sent.
    pub(super) async fn transmit(&self, mut bytes: usize, on_progress: impl Fn() -> bool) -> bool {
        let mut report_due = Instant::now() + PROGRESS_REPORT_INTERVAL;
        while let Some(flow) = self.flow.filter(|_| bytes > 0 && self.properties().bytes_per_second.is_some()) {
            let piece = bytes.min(FRAME_BYTES);
            let time = self.properties().transmission_time(piece);
            let sent = {
                let mut state = self.network.state();
                let busy_until = state.shaping.busy_until.entry(flow).or_insert_with(Instant::now);
                *busy_until = Instant::now().max(*busy_until) + time;
                *busy_until
            };
            // Report progress even while other messages are using the connection, because the production transport
            // measures progress per connection.
            while report_due < sent {
                sleep_until(report_due).await;
                report_due += PROGRESS_REPORT_INTERVAL;

                if !on_progress() {
                    return false;
                }
            }
            sleep_until(sent).await;
            if flow.class != TrafficClass::Control && flow.direction == FlowDirection::Requests {
                self.network
                    .link_activity(flow.opener)
                    .record_transferred_bytes(u64::try_from(piece).unwrap_or_default());
            }
            bytes -= piece;
        }
        true
    }
}
