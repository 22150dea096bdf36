//! Generated impairments of links and nodes, which last until the progress check has a verdict.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use node::network::TrafficClass;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::LiveNemesis;
use crate::check::CheckResults;
use crate::check::progress::RequiredProgress;
use crate::impairments::{Impairments, PAUSE_INTERVAL};
use crate::live::links::node_number;
use crate::rng::lock;

/// The minimum duration of an impairment: long enough for the leader, and then its successor, to step down.
const DURATION_MIN: Duration = Duration::from_secs(8);
/// The data that the workloads keep in flight, in bytes.
const WORKLOAD_BYTES: usize = 256 * 1024;
/// The number of extra elections tolerated, because a busy machine can turn a short pause into a long one.
const EXTRA_ELECTIONS_MAX: u64 = 2;
/// The time for which a slow disk works between two stalls.
const STALL_INTERVAL: Duration = Duration::from_millis(10);

impl LiveNemesis<'_> {
    pub(super) async fn impair(&mut self) -> anyhow::Result<String> {
        let (leader, members) = (node_number(self.leader().await?), self.cluster.members());
        let voters: Vec<u64> = members.iter().copied().map(node_number).collect();
        let mut impairments = Impairments::draw(&self.dice.branch(), &voters, leader);
        impairments.rules.iter_mut().for_each(|rule| rule.classes = TrafficClass::ALL.into());
        let node = |position: &usize| impairments.node(node_number(*position));
        let (down, running): (Vec<usize>, Vec<usize>) = members.iter().partition(|position| node(position).is_down);
        let (fault, term) = (format!("node {leader} leads; {impairments}"), self.term().await);

        let mut effective = impairments.clone();
        self.lagging
            .iter()
            .for_each(|position| effective.nodes.entry(node_number(*position)).or_default().is_down = true);
        let mut required = RequiredProgress::under(&effective, &voters, leader, WORKLOAD_BYTES);
        required.elections_max = required.elections_max.map(|max| max + EXTRA_ELECTIONS_MAX);

        self.links.impair(impairments.clone());
        for position in &down {
            self.cluster.nodes[*position].process.kill().await;
        }
        let is_over = watch::Sender::new(false);
        let holding = async {
            self.hold_impairments(&required, &fault).await;
            is_over.send_replace(true);
        };
        let stalls = running.iter().map(|position| self.slow_syncs(*position, node(position).sync, &is_over));
        let pauses = running.iter().map(|position| self.pause_repeatedly(*position, node(position).pause, &is_over));
        tokio::join!(holding, try_join_all(stalls), join_all(pauses)).1?;
        let elections = self.term().await.saturating_sub(term);
        required.check_elections(elections, &fault, &mut self.findings);
        self.heal_network()?;
        self.restart(&down).await?;
        Ok(format!("{fault}; {elections} elections"))
    }

    async fn hold_impairments(&self, required: &RequiredProgress, fault: &str) {
        if required.working_majority.is_none() {
            return sleep(DURATION_MIN).await;
        }
        let mut findings = CheckResults::default();
        let window = self.monitor.allowing(required.allowance).observe(fault, DURATION_MIN, &mut findings).await;
        lock(&self.windows).push((window, findings));
    }

    async fn term(&self) -> u64 {
        self.cluster.statuses().await.iter().flatten().map(|status| status.term).max().unwrap_or_default()
    }

    async fn slow_syncs(&self, position: usize, sync: Duration, is_over: &watch::Sender<bool>) -> anyhow::Result<()> {
        while !sync.is_zero() && continues_for(STALL_INTERVAL, is_over).await {
            self.stall(&[position], sync).await?;
        }
        Ok(())
    }

    async fn pause_repeatedly(&self, position: usize, pause: Duration, is_over: &watch::Sender<bool>) {
        while !pause.is_zero() && continues_for(PAUSE_INTERVAL, is_over).await {
            self.cluster.nodes[position].process.freeze();
            sleep(pause).await;
            self.cluster.nodes[position].process.thaw();
        }
    }
}

async fn continues_for(time: Duration, is_over: &watch::Sender<bool>) -> bool {
    timeout(time, is_over.subscribe().wait_for(|is_over| *is_over)).await.is_err()
}
