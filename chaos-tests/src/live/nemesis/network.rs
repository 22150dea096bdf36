//! Network faults. Except for connection resets, they last until the network is healed.

use std::time::Duration;

use anyhow::Context as _;
use tokio::time::sleep;

use super::{LiveNemesis, names};
use crate::live::links::{FirewallAction, LinkConditions};
use crate::live::network::{LinkEnd, LiveNetwork, NAME_SERVERS};

/// The probability, in thousandths, that a link is cut in the kernel (where supported) instead of in the proxies.
const KERNEL_CUT_PER_MILLE: u32 = 500;

impl LiveNemesis<'_> {
    /// Returns every network endpoint: the members, the validators, the prover and the clients.
    fn places(&self) -> Vec<LinkEnd> {
        let nodes = self.cluster.members().into_iter().map(LinkEnd::Node);
        let validators = (0..self.cluster.validators()).map(LinkEnd::Validator);
        nodes.chain(validators).chain([LinkEnd::Prover, LinkEnd::Clients]).collect()
    }

    /// Cuts links in the given directions, and returns the name of the mechanism used (kernel or proxies).
    fn cut(&self, directions: &[(LinkEnd, LinkEnd)]) -> anyhow::Result<&'static str> {
        // draw even if the kernel cannot cut links, so that later draws are the same on every machine
        let by_kernel = self.dice.chance(KERNEL_CUT_PER_MILLE) && self.links.network().can_cut();
        self.links.cut(directions, by_kernel).context("the network cannot be cut")?;
        Ok(if by_kernel { "the kernel" } else { "the proxies" })
    }

    pub(super) async fn partition(&self, leader_in_minority: bool) -> anyhow::Result<String> {
        let leader = self.leader().await?;
        let mut others: Vec<usize> =
            self.cluster.members().into_iter().filter(|position| *position != leader).collect();
        let minority_size = self.cluster.members().len().saturating_sub(1) / 2;
        let mut minority = if leader_in_minority { vec![leader] } else { Vec::new() };
        while minority.len() < minority_size && !others.is_empty() {
            let drawn = self.dice.number() % u64::try_from(others.len())?;
            minority.push(others.swap_remove(usize::try_from(drawn)?));
        }
        let cut: Vec<LinkEnd> = minority.iter().copied().map(LinkEnd::Node).collect();
        // clients still reach both sides, which tests that the minority returns no wrong responses
        let mut directions = Vec::new();
        for left in &cut {
            for right in self.places().into_iter().filter(|place| !cut.contains(place) && *place != LinkEnd::Clients) {
                directions.extend([(*left, right), (right, *left)]);
            }
        }
        let means = self.cut(&directions)?;
        Ok(format!("{} cut off by {means}", names(&minority)))
    }

    pub(super) async fn one_way(&self) -> anyhow::Result<String> {
        let (from, to) = (self.some_member()?, self.follower().await?);
        let to = if from == to { self.leader().await? } else { to };
        let means = self.cut(&[(LinkEnd::Node(from), LinkEnd::Node(to))])?;
        Ok(format!("n{} cannot reach n{}, blocked by {means}", from + 1, to + 1))
    }

    pub(super) async fn block_connections(&self) -> anyhow::Result<String> {
        let (leader, follower) = (LinkEnd::Node(self.leader().await?), LinkEnd::Node(self.follower().await?));
        let peers = |node| self.cluster.members().into_iter().map(LinkEnd::Node).filter(|it| *it != node).collect();
        let validators: Vec<LinkEnd> = (0..self.cluster.validators()).map(LinkEnd::Validator).collect();
        let (sources, targets) = match self.dice.between(0..=6) {
            0 => (vec![leader], vec![follower]),
            1 => (vec![leader], peers(leader)),
            2 => (peers(leader), vec![leader]),
            3 => (vec![follower], peers(follower)),
            4 if !validators.is_empty() => (vec![follower], validators),
            _ => (vec![follower], vec![leader]),
        };
        let (action, effect) = if self.dice.chance(700) {
            (FirewallAction::Drop, "dropped")
        } else {
            (FirewallAction::Reject, "rejected")
        };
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
        let count = if self.dice.chance(500) { 1 } else { NAME_SERVERS.len() };
        self.links.name_servers().context("there are no name servers")?.set_silent(count);
        // Reset all connections to force new DNS lookups.
        self.links.reset();
        Ok(format!("{count} of {} name servers", NAME_SERVERS.len()))
    }

    pub(super) async fn kill_leader_and_name_server(&mut self) -> anyhow::Result<String> {
        let leader = self.leader().await?;
        self.restart_span();
        self.links.name_servers().context("there are no name servers")?.set_silent(1);
        self.cluster.nodes[leader].process.kill().await;
        let down = self.hold(&[leader], self.downtime()).await;
        self.heal_network()?;
        self.restart(&[leader]).await?;
        Ok(format!("{} and the first name server, down for {down:?}", names(&[leader])))
    }

    pub(super) async fn bridge(&self) -> anyhow::Result<String> {
        let (leader, between) = (self.leader().await?, self.follower().await?);
        let mut right = self.cluster.members();
        right.retain(|position| ![leader, between].contains(position));
        let mut left = right.split_off(right.len().div_ceil(2));
        left.push(leader);
        let apart =
            left.iter().flat_map(|left| right.iter().map(|right| (LinkEnd::Node(*left), LinkEnd::Node(*right))));
        let directions: Vec<_> = apart.flat_map(|(left, right)| [(left, right), (right, left)]).collect();
        let means = self.cut(&directions)?;
        Ok(format!(
            "only {} reaches both {} and {}, partitioned by {means}",
            names(&[between]),
            names(&left),
            names(&right)
        ))
    }

    pub(super) async fn isolate_leader(&self, both_ways: bool) -> anyhow::Result<String> {
        let leader = self.leader().await?;
        let mut directions = Vec::new();
        for place in self.places().into_iter().filter(|place| *place != LinkEnd::Node(leader)) {
            directions.push((place, LinkEnd::Node(leader)));
            if both_ways {
                directions.push((LinkEnd::Node(leader), place));
            }
        }
        let means = self.cut(&directions)?;
        Ok(format!("{}, blocked by {means}", names(&[leader])))
    }

    pub(super) async fn pull_cable(&self) -> anyhow::Result<String> {
        let position = self.leader_or_some_member().await?;
        self.links.detach(LinkEnd::Node(position), LiveNetwork::unplug).context("the cable cannot be pulled")?;
        Ok(names(&[position]))
    }

    pub(super) fn lose_address(&self) -> anyhow::Result<String> {
        let position = self.some_member()?;
        self.links
            .detach(LinkEnd::Node(position), LiveNetwork::take_address)
            .context("the address cannot be removed")?;
        Ok(names(&[position]))
    }

    pub(super) fn slow(&self) -> LinkConditions {
        LinkConditions { delay_ms: self.dice.between(5..=40), jitter_ms: self.dice.between(10..=80), loss_per_mille: 0 }
    }

    pub(super) fn conditions(&self, conditions: LinkConditions) -> String {
        self.links.set_conditions(conditions);
        let LinkConditions { delay_ms, jitter_ms, loss_per_mille } = conditions;
        format!("delay of {delay_ms} to {} ms, {loss_per_mille} in 1000 packets lost", delay_ms + jitter_ms)
    }

    pub(super) async fn reset_links(&mut self) -> anyhow::Result<String> {
        let times = self.dice.between(2..=6);
        for _ in 0..times {
            self.links.reset();
            sleep(self.dice.pause(&(Duration::from_millis(50)..=Duration::from_millis(500)))).await;
        }
        Ok(format!("every connection, {times} times"))
    }
}
