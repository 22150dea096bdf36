//! Switches a running member from its address in the Raft membership to its advertised address, either on request or
//! when the old address stops working.
//!
//! Only a member's current process can change the member's address, and that process must respond at the new address. A
//! process on a cloned disk has a different start nonce, so it cannot redirect the member's traffic.
//!
//! A node requests an address change by listing the new address in its probe responses. A node whose address merely
//! defaults to `--listen` requests no change, because that would replace a host name or proxy that an operator put into
//! the membership.

use std::time::Duration;

use futures::future::join_all;
use seams::Address;
use sequencer::{NodeId, RaftRole};
use tokio::time::sleep;

use super::Peers;

/// The interval between checks of the members' advertised addresses. A check sends messages only if an advertised
/// address differs from the address in use.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const SELF_PROBE_RETRIES: u32 = 3;

impl Peers {
    /// Periodically switches members to their advertised addresses. Never returns.
    pub(super) async fn follow_advertised_addresses(self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let status = self.status();
            let other_members: Vec<_> =
                status.members.all().map(|(node, _)| node).filter(|node| *node != self.id()).collect();
            join_all(other_members.iter().map(|node| self.update_peer_address(*node))).await;
            if status.role == RaftRole::Leader {
                self.update_own_address(&other_members).await;
            }
        }
    }

    /// Returns a warning if this node's configured address differs from its address in the Raft membership.
    pub(super) fn address_warning(&self) -> Option<String> {
        let (node, advertised) = (self.id(), &self.0.options.address);
        let membership_address =
            self.membership_address(node).filter(|it| it != advertised && self.0.options.is_address_configured)?;
        Some(format!(
            "node {node} advertises {advertised}, but the cluster still lists it at {membership_address}. The change takes effect once the \
             other nodes reach it at {advertised}. If this warning persists, check --advertise, --members, DNS and firewalls"
        ))
    }

    async fn update_peer_address(&self, node: NodeId) {
        let read_advertised_address = || {
            let state = self.state();
            let peer = state.peers.get(&node)?;
            Some((peer.accepted_disk_and_log_end.as_ref()?.0.current_start, peer.advertised_address.clone()?))
        };
        let Some((old, (start, new))) = self.address_of(node).zip(read_advertised_address()) else { return };
        if old == new {
            return;
        }
        let is_requested =
            || self.state().peers.get(&node).is_some_and(|peer| peer.address_change_requested_by == Some(start));
        if !is_requested() && self.probe(node, &old).await && !is_requested() {
            return;
        }
        // Probe the old address again before switching, because the first probe may have failed only while the process
        // was paused.
        if self.identify_process_at(node, &new).await == Some(start)
            && (is_requested() || !self.probe(node, &old).await)
            && read_advertised_address().is_some_and(|(current, _)| current == start)
        {
            self.switch_address(node, new);
        }
    }

    /// Switches the leader to its advertised address. A follower must confirm the address, because the leader may reach
    /// itself at an address that others cannot use.
    async fn update_own_address(&self, others: &[NodeId]) {
        let (node, new) = (self.id(), &self.0.options.address);
        let Some(old) = self.address_of(node).filter(|old| old != new) else { return };
        let followers: Vec<_> = others.iter().filter_map(|other| Some((*other, self.address_of(*other)?))).collect();
        join_all(followers.iter().map(|(other, at)| self.probe(*other, at))).await;
        // Require that another member reports the new address. An address recorded by this node's probe of itself is no
        // confirmation.
        let is_confirmed = self
            .state()
            .peers
            .get(&node)
            .is_some_and(|local| others.iter().any(|from| local.address_hints_by_reporter.get(from) == Some(new)));
        let needs_no_follower = others.is_empty() && self.0.options.is_address_configured;
        if is_confirmed
            || (needs_no_follower && self.is_self_reachable_at(new).await)
            // The only member of a cluster also switches if its old address is unreachable, because a node behind NAT
            // may be unable to probe its own new address.
            || (others.is_empty() && self.is_unreachable_at(&old).await)
        {
            self.switch_address(node, new.clone());
        }
    }

    /// Whether this process fails several probes at its old address. One failure proves nothing, because a server does
    /// not respond while it starts or stops.
    async fn is_unreachable_at(&self, old: &Address) -> bool {
        for _ in 0..SELF_PROBE_RETRIES {
            if self.is_self_reachable_at(old).await {
                return false;
            }
            sleep(CHECK_INTERVAL).await;
        }
        !self.is_self_reachable_at(old).await
    }

    fn switch_address(&self, node: NodeId, address: Address) {
        if let Some(known) = self.membership_address(node) {
            self.record_address_change(node, known, address);
        }
    }
}
