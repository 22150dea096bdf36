//! Requests a signature from every member, and decides when enough members have responded.
//!
//! A majority is enough. Voters whose round-trip time is similar to that majority's get a short grace period, so that a
//! healthy cluster still collects every signature. A voter that misses the grace period is not waited for until it has
//! responded promptly again.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use injected_bugs::{InjectedBug, is_injected};
use seams::{BoxFuture, Method, Transport};
use sequencer::{Members, NodeId};
use tokio::time::{Instant, timeout_at};

use super::{CATCH_UP_TIMEOUT, HeadExchange};
use crate::round_trips::SAME_REGION_RTT_MAX;

const LATE_SIGNATURE_GRACE_PERIOD: Duration = Duration::from_millis(100);

/// Tracks the responses to one signature request that was sent to all other members.
pub(super) struct SignatureCollection<'a> {
    head_exchange: &'a HeadExchange,
    members: &'a Members,
    pending_responses: FuturesUnordered<BoxFuture<'static, (NodeId, Option<Bytes>)>>,
    /// The members that have not responded yet, and that are waited for until the grace period ends.
    awaited_members: BTreeSet<NodeId>,
    signers: Vec<NodeId>,
    /// The end of the grace period, which starts when a majority has signed.
    grace_deadline: Option<Instant>,
}

impl<'a> SignatureCollection<'a> {
    pub(super) fn begin(heads: &'a HeadExchange, members: &'a Members, request: &Bytes) -> Self {
        let (local_id, timeout) = (heads.sequencer.id(), CATCH_UP_TIMEOUT + heads.sequencer.options().rtt_max() * 2);
        let (calls, mut awaited_members) = (FuturesUnordered::new(), BTreeSet::new());
        for (node, address) in members.all().filter(|(node, _)| *node != local_id) {
            let call = heads.peers.call_node(node, address, Method::ExchangeHead, request.clone(), timeout);
            calls.push(call.map(move |response| (node, response.ok())).boxed());
            awaited_members.insert(node);
        }
        Self {
            head_exchange: heads,
            members,
            pending_responses: calls,
            awaited_members,
            signers: vec![local_id],
            grace_deadline: None,
        }
    }

    /// Returns the next member that has responded or failed. Returns `None` once the grace period has ended or no
    /// awaited member is left.
    pub(super) async fn next_within_grace_period(&mut self) -> Option<(NodeId, Option<Bytes>)> {
        let Some(grace_end) = self.grace_deadline else { return self.next().await };
        self.awaited_members.first()?;
        timeout_at(grace_end, self.next()).await.unwrap_or_else(|_elapsed| {
            self.head_exchange.slow_member_ids.lock().extend(&self.awaited_members);
            None
        })
    }

    /// Returns the next member that has responded or failed, ignoring the grace period. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Option<(NodeId, Option<Bytes>)> {
        let (node, response) = self.pending_responses.next().await?;
        self.awaited_members.remove(&node);
        if response.is_some() && self.grace_deadline.is_none_or(|end| Instant::now() < end) {
            self.head_exchange.slow_member_ids.lock().remove(&node);
        }
        Some((node, response))
    }

    /// Records a member's valid signature, and starts the grace period for slower members once a majority has signed. A
    /// majority is required both of the voters and of all members, because clients may trust either set of keys.
    pub(super) fn record_signer(&mut self, signer: NodeId) {
        self.signers.push(signer);
        let voters = &self.members.voters;
        let has_majority = self.signers.iter().filter(|node| voters.contains_key(node)).count() > voters.len() / 2
            && self.signers.len() > self.members.all().count() / 2;
        if !has_majority || self.grace_deadline.is_some() || is_injected(InjectedBug::ReceiptWaitsForAll) {
            return;
        }
        let (round_trips, overdue) =
            (self.head_exchange.round_trips.by_member(), self.head_exchange.slow_member_ids.lock());
        let furthest = self.signers.iter().filter_map(|node| round_trips.get(node)).max();
        let is_further =
            |node: &NodeId| round_trips.get(node).zip(furthest).is_some_and(|(it, to)| *it > *to + SAME_REGION_RTT_MAX);
        self.awaited_members.retain(|node| voters.contains_key(node) && !overdue.contains(node) && !is_further(node));
        self.grace_deadline = Some(Instant::now() + LATE_SIGNATURE_GRACE_PERIOD);
    }
}
