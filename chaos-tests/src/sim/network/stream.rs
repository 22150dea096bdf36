//! Simulated bidirectional streams, which deliver messages in order. A lost message is retransmitted, which also delays
//! later messages. A link that stays cut breaks the stream for both sides.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use injected_bugs::{InjectedBug, is_injected};
use node::network::TrafficClass;
use seams::{Address, CallError, Duplex, Method, Wire, duplex};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::shaping::ShapedFlow;
use super::{SimListener, SimNetwork};
use crate::impairments::FlowDirection;
use crate::sim::world::TraceEvent;

/// The maximum number of messages that each end of a stream can buffer for sending.
const BUFFERED_MESSAGES_MAX: usize = 64;
/// The maximum number of messages in flight in one direction of a stream.
const IN_FLIGHT_MESSAGES_MAX: usize = 64;
/// Extra delay of a message that is lost and sent again.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(200);

/// One open stream.
#[derive(Debug, Clone)]
pub(super) struct SimStream {
    endpoints: [Address; 2],
    is_severed: Arc<watch::Sender<bool>>,
}

impl SimStream {
    pub(super) fn has_endpoint(&self, address: &Address) -> bool {
        self.endpoints.contains(address)
    }

    /// Breaks the stream for both sides.
    pub(super) fn sever(&self) {
        self.is_severed.send_replace(true);
    }
}

impl SimNetwork {
    /// Opens a stream to a process and returns the caller's end.
    pub(super) fn connect(&self, from: Address, to: Address, method: Method, listener: SimListener) -> Duplex {
        let (near, near_wire) = duplex(BUFFERED_MESSAGES_MAX);
        let (far, far_wire) = duplex(BUFFERED_MESSAGES_MAX);
        let connection =
            SimStream { endpoints: [from.clone(), to.clone()], is_severed: Arc::new(watch::Sender::new(false)) };
        let number = {
            let mut state = self.state();
            state.opened_stream_count += 1;
            let number = state.opened_stream_count;
            state.streams.insert(number, connection.clone());
            number
        };
        let Wire { outgoing: near_out, incoming: near_in } = near_wire;
        let Wire { outgoing: far_out, incoming: far_in } = far_wire;
        let opener = near_in.downgrade();
        let direction = |from: &Address, to: &Address, messages, destination| StreamDirection {
            opener_inbox: opener.clone(),
            network: self.clone(),
            from: from.clone(),
            to: to.clone(),
            method,
            connection: connection.clone(),
            messages,
            destination,
        };
        let forward = direction(&from, &to, near_out, far_in);
        let back = direction(&to, &from, far_out, near_in);
        drop(listener.group.spawn(async move { listener.service.accept(method, far) }));
        let network = self.clone();
        drop(tokio::spawn(async move {
            futures::join!(forward.run(), back.run());
            network.state().streams.remove(&number);
        }));
        near
    }
}

/// One direction of a stream.
struct StreamDirection {
    network: SimNetwork,
    from: Address,
    to: Address,
    method: Method,
    connection: SimStream,
    messages: mpsc::Receiver<Bytes>,
    destination: mpsc::Sender<Result<Bytes, CallError>>,
    /// The incoming channel of the side that opened the stream. As in the production transport, it receives empty
    /// messages while a slow link is making progress.
    opener_inbox: mpsc::WeakSender<Result<Bytes, CallError>>,
}

impl StreamDirection {
    /// Carries messages until the sender closes the stream or the stream breaks.
    async fn run(mut self) {
        let mut severed = self.connection.is_severed.subscribe();
        let is_intact = tokio::select! {
            biased;
            _ = severed.wait_for(|severed| *severed) => false,
            is_intact = self.forward_messages() => is_intact,
        };
        if !is_intact {
            self.connection.sever();
            // Drop the error if the channel is full, because closing the channel also tells the receiver that the
            // stream broke.
            drop(self.destination.try_send(Err(CallError::Lost("the stream broke".to_owned()))));
        }
    }

    /// Forwards messages until the sender closes the stream. Returns false if the stream breaks.
    async fn forward_messages(&mut self) -> bool {
        let mut in_flight: VecDeque<(Instant, Bytes)> = VecDeque::new();
        let mut last = Instant::now();
        let mut is_open = true;
        loop {
            let first = in_flight.front().map(|(arrival, _)| *arrival);
            tokio::select! {
                biased;
                message = self.messages.recv(), if is_open && in_flight.len() < IN_FLIGHT_MESSAGES_MAX => match message {
                    Some(message) => {
                        last = last.max(self.arrival_time(&message));
                        in_flight.push_back((last, message));
                    }
                    None => is_open = false,
                },
                () = sleep_until(first.unwrap_or(last)), if first.is_some() => {
                    let Some((_, message)) = in_flight.pop_front() else { continue };
                    if !self.deliver(message).await {
                        return false;
                    }
                }
                else => return true,
            }
        }
    }

    fn arrival_time(&self, message: &Bytes) -> Instant {
        let world = &self.network.0.world;
        world.record(&TraceEvent::Sent { from: &self.from, to: &self.to, method: Some(self.method), body: message });
        let conditions = self.network.conditions();
        let retransmission =
            if world.chance(conditions.loss_per_mille) { RETRANSMISSION_DELAY } else { Duration::ZERO };
        self.network.enqueue_on_site_link(&self.from, &self.to, message.len())
            + world.duration_between(&conditions.latency)
            + retransmission
            + self.shaped_flow().draw_delay()
    }

    fn shaped_flow(&self) -> ShapedFlow<'_> {
        let endpoints = self.connection.endpoints.each_ref();
        let direction = if self.from == *endpoints[0] { FlowDirection::Requests } else { FlowDirection::Responses };
        self.network.shaped_flow(endpoints, TrafficClass::Replication, direction)
    }

    /// Delivers a message if the link is intact or is restored in time; otherwise the stream breaks.
    async fn deliver(&self, message: Bytes) -> bool {
        let world = &self.network.0.world;
        let (from, to, method) = (&self.from, &self.to, Some(self.method));
        let breaks = world.chance(self.network.conditions().stream_break_per_mille);
        if breaks
            || !self.is_restored_in_time(message.len()).await
            || !self.shaped_flow().transmit(message.len(), || self.report_progress()).await
        {
            world.record(&TraceEvent::Dropped { from, to, method });
            return false;
        }
        world.record(&TraceEvent::Delivered { from, to, method });
        self.destination.send(Ok(message)).await.is_ok()
    }

    /// Reports transfer progress with empty messages. Returns whether the side that opened the stream still uses it.
    fn report_progress(&self) -> bool {
        let opener = self.opener_inbox.upgrade().filter(|opener| !opener.is_closed());
        if let Some(opener) = opener.as_ref().filter(|_| !is_injected(InjectedBug::TimeoutIgnoresProgress)) {
            [opener, &self.destination].into_iter().for_each(|end| drop(end.try_send(Ok(Bytes::new()))));
        }
        opener.is_some()
    }

    fn is_link_up(&self, bytes: usize) -> bool {
        let [opener, acceptor] = &self.connection.endpoints;
        !self.network.is_cut(&self.from, &self.to)
            && !self.network.is_blocked(opener, acceptor)
            && self.shaped_flow().properties().can_deliver(bytes)
    }

    async fn is_restored_in_time(&self, bytes: usize) -> bool {
        let mut changes = self.network.0.heal_count.subscribe();
        if self.is_link_up(bytes) {
            return true;
        }
        let time_limit = self.network.0.world.duration_between(&(Duration::from_millis(500)..=Duration::from_secs(4)));
        let is_intact = changes.wait_for(|_| self.is_link_up(bytes));
        timeout(time_limit, is_intact).await.is_ok_and(|waited| waited.is_ok())
    }
}
