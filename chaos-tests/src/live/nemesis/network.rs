//! Network faults. Except for connection resets, they last until the network is healed.

use std::time::Duration;

use anyhow::Context as _;
use tokio::time::sleep;

use super::{LiveNemesis, node_names};
use crate::live::links::{FirewallAction, LinkConditions};
use crate::live::network::{LinkEnd, LiveNetwork, NAME_SERVERS};

/// The probability, in thousandths, that a link is cut in the kernel (where supported) instead of in the proxies.
const KERNEL_CUT_PER_MILLE: u32 = 500;

impl LiveNemesis<'_> {
    /// Returns every network endpoint: the members, the validators, the prover and the clients.
    fn link_ends(&self) -> Vec<LinkEnd> {
        let nodes = self.cluster.member_slots().into_iter().map(LinkEnd::Node);
        let validators = (0..self.cluster.validator_count()).map(LinkEnd::Validator);
        nodes.chain(validators).chain([LinkEnd::Prover, LinkEnd::Clients]).collect()
    }

    /// Cuts links in the given directions, and returns the name of the mechanism used (kernel or proxies).
    fn cut(&self, directions: &[(LinkEnd, LinkEnd)]) -> anyhow::Result<&'static str> {
        // Draw the random value even if the kernel cannot cut links, so that the seeded sequence is the same on every
        // machine.
        let by_kernel = self.rng.chance(KERNEL_CUT_PER_MILLE) && self.links.network().can_cut_links();
        self.links.cut(directions, by_kernel).context("the network cannot be cut")?;
        Ok(if by_kernel { "the kernel" } else { "the proxies" })
    }

    pub(super) async fn partition(&self, leader_in_minority: bool) -> anyhow::Result<String> {
        let leader = self.leader().await?;
        let mut others: Vec<usize> = self.cluster.member_slots().into_iter().filter(|slot| *slot != leader).collect();
        let minority_size = self.cluster.member_slots().len().saturating_sub(1) / 2;
        let mut minority = if leader_in_minority { vec![leader] } else { Vec::new() };
        while minority.len() < minority_size && !others.is_empty() {
            let index = self.rng.next_u64() % u64::try_from(others.len())?;
            minority.push(others.swap_remove(usize::try_from(index)?));
        }
        let cut: Vec<LinkEnd> = minority.iter().copied().map(LinkEnd::Node).collect();
        // clients still reach both sides, which tests that the minority returns no wrong responses
        let mut directions = Vec::new();
        for left in &cut {
            for right in
                self.link_ends().into_iter().filter(|link_end| !cut.contains(link_end) && *link_end != LinkEnd::Clients)
            {
                directions.extend([(*left, right), (right, *left)]);
            }
        }
        let mechanism = self.cut(&directions)?;
        Ok(format!("{} cut off by {mechanism}", node_names(&minority)))
    }

    pub(super) async fn cut_one_way(&self) -> anyhow::Result<String> {
        let (from, to) = (self.random_member()?, self.random_follower().await?);
        let to = if from == to { self.leader().await? } else { to };
        let mechanism = self.cut(&[(LinkEnd::Node(from), LinkEnd::Node(to))])?;
        Ok(format!("n{} cannot reach n{}, blocked by {mechanism}", from + 1, to + 1))
    }

    pub(super) async fn block_connections(&self) -> anyhow::Result<String> {
        let (leader, follower) = (LinkEnd::Node(self.leader().await?), LinkEnd::Node(self.random_follower().await?));
        let peers =
            |node| self.cluster.member_slots().into_iter().map(LinkEnd::Node).filter(|it| *it != node).collect();
        let validators: Vec<LinkEnd> = (0..self.cluster.validator_count()).map(LinkEnd::Validator).collect();
        let (sources, targets) = match self.rng.between(0..=6) {
            0 => (vec![leader], vec![follower]),
            1 => (vec![leader], peers(leader)),
            2 => (peers(leader), vec![leader]),
            3 => (vec![follower], peers(follower)),
            4 if !validators.is_empty() => (vec![follower], validators),
            _ => (vec![follower], vec![leader]),
        };
        let (action, effect) =
            if self.rng.chance(700) { (FirewallAction::Drop, "dropped") } else { (FirewallAction::Reject, "rejected") };
        for from in &sources {
            targets.iter().for_each(|to| self.links.block_connections(*from, *to, action));
        }
        let list = |ends: &[LinkEnd]| ends.iter().map(LinkEnd::to_string).collect::<Vec<_>>().join(", ");
        Ok(format!(
            "connections from {} to {} are {effect} while {leader} leads",
            list(&sources),
            list(&targets)
        ))
    }

    pub(super) fn silence_name_servers(&self) -> anyhow::Result<String> {
        let count = if self.rng.chance(500) { 1 } else { NAME_SERVERS.len() };
        self.links.name_servers().context("there are no name servers")?.set_silent_count(count);
        // Reset all connections to force new DNS lookups.
        self.links.reset_connections();
        Ok(format!("{count} of {} name servers", NAME_SERVERS.len()))
    }

    pub(super) async fn kill_leader_and_name_server(&mut self) -> anyhow::Result<String> {
        let leader = self.leader().await?;
        self.reset_fault_start();
        self.links.name_servers().context("there are no name servers")?.set_silent_count(1);
        self.cluster.nodes[leader].process.kill().await;
        let downtime = self.keep_fault_active(&[leader], self.random_downtime()).await;
        self.heal_network()?;
        self.restart(&[leader]).await?;
        Ok(format!("{} and the first name server, down for {downtime:?}", node_names(&[leader])))
    }

    pub(super) async fn partition_with_bridge(&self) -> anyhow::Result<String> {
        let (leader, bridge_node) = (self.leader().await?, self.random_follower().await?);
        let mut right = self.cluster.member_slots();
        right.retain(|slot| ![leader, bridge_node].contains(slot));
        let mut left = right.split_off(right.len().div_ceil(2));
        left.push(leader);
        let separated_pairs =
            left.iter().flat_map(|left| right.iter().map(|right| (LinkEnd::Node(*left), LinkEnd::Node(*right))));
        let directions: Vec<_> = separated_pairs.flat_map(|(left, right)| [(left, right), (right, left)]).collect();
        let mechanism = self.cut(&directions)?;
        Ok(format!(
            "only {} reaches both {} and {}, partitioned by {mechanism}",
            node_names(&[bridge_node]),
            node_names(&left),
            node_names(&right)
        ))
    }

    pub(super) async fn isolate_leader(&self, both_ways: bool) -> anyhow::Result<String> {
        let leader = self.leader().await?;
        let mut directions = Vec::new();
        for link_end in self.link_ends().into_iter().filter(|link_end| *link_end != LinkEnd::Node(leader)) {
            directions.push((link_end, LinkEnd::Node(leader)));
            if both_ways {
                directions.push((LinkEnd::Node(leader), link_end));
            }
        }
        let mechanism = self.cut(&directions)?;
        Ok(format!("{}, blocked by {mechanism}", node_names(&[leader])))
    }

    pub(super) async fn pull_cable(&self) -> anyhow::Result<String> {
        let slot = self.leader_or_random_member().await?;
        self.links.detach(LinkEnd::Node(slot), LiveNetwork::unplug).context("the cable cannot be pulled")?;
        Ok(node_names(&[slot]))
    }

    pub(super) fn lose_address(&self) -> anyhow::Result<String> {
        let slot = self.random_member()?;
        self.links.detach(LinkEnd::Node(slot), LiveNetwork::remove_address).context("the address cannot be removed")?;
        Ok(node_names(&[slot]))
    }

    pub(super) fn random_slow_conditions(&self) -> LinkConditions {
        LinkConditions { delay_ms: self.rng.between(5..=40), jitter_ms: self.rng.between(10..=80), loss_per_mille: 0 }
    }

    pub(super) fn apply_conditions(&self, conditions: LinkConditions) -> String {
        self.links.set_conditions(conditions);
        let LinkConditions { delay_ms, jitter_ms, loss_per_mille } = conditions;
        format!("delay of {delay_ms} to {} ms, {loss_per_mille} in 1000 packets lost", delay_ms + jitter_ms)
    }

    pub(super) async fn reset_links(&mut self) -> anyhow::Result<String> {
        let times = self.rng.between(2..=6);
        for _ in 0..times {
            self.links.reset_connections();
            sleep(self.rng.duration_between(&(Duration::from_millis(50)..=Duration::from_millis(500)))).await;
        }
        Ok(format!("every connection, {times} times"))
    }
}
