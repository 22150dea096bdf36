//! Injects random impairments into links and nodes, and keeps them active until the availability check has a verdict.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use node::network::TrafficClass;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::LiveNemesis;
use crate::check::CheckResults;
use crate::check::progress::RequiredProgress;
use crate::impairments::{Impairments, PAUSE_INTERVAL};
use crate::live::links::slot_number;

/// The minimum duration of an impairment: long enough for the leader, and then its successor, to step down.
const DURATION_MIN: Duration = Duration::from_secs(8);
/// The data that the workloads keep in flight, in bytes.
const WORKLOAD_BYTES_IN_FLIGHT: usize = 256 * 1024;
/// The number of extra elections tolerated, because a busy machine can turn a short pause into a long one.
const EXTRA_ELECTIONS_MAX: u64 = 2;
/// The time for which a slow disk works between two stalls.
const STALL_INTERVAL: Duration = Duration::from_millis(10);

impl LiveNemesis<'_> {
    pub(super) async fn inject_impairments(&mut self) -> anyhow::Result<String> {
        let (leader, members) = (slot_number(self.leader().await?), self.cluster.member_slots());
        let voters: Vec<u64> = members.iter().copied().map(slot_number).collect();
        let mut impairments = Impairments::random(&self.rng.fork(), &voters, leader);
        impairments.rules.iter_mut().for_each(|rule| rule.classes = TrafficClass::ALL.into());
        let node = |slot: &usize| impairments.node_properties(slot_number(*slot));
        let (down, running): (Vec<usize>, Vec<usize>) = members.iter().partition(|slot| node(slot).is_down);
        let (fault, term) = (format!("node {leader} leads; {impairments}"), self.highest_term().await);

        let mut effective = impairments.clone();
        self.lagging_members
            .iter()
            .for_each(|slot| effective.nodes.entry(slot_number(*slot)).or_default().is_down = true);
        let mut required = RequiredProgress::from_impairments(&effective, &voters, leader, WORKLOAD_BYTES_IN_FLIGHT);
        required.elections_max = required.elections_max.map(|max| max + EXTRA_ELECTIONS_MAX);

        self.links.impair(impairments.clone());
        for slot in &down {
            self.cluster.nodes[*slot].process.kill().await;
        }
        let is_over = watch::Sender::new(false);
        let holding = async {
            self.keep_impairments_active(&required, &fault).await;
            is_over.send_replace(true);
        };
        let stalls = running.iter().map(|slot| self.stall_disk_repeatedly(*slot, node(slot).sync_time, &is_over));
        let pauses = running.iter().map(|slot| self.pause_repeatedly(*slot, node(slot).pause, &is_over));
        tokio::join!(holding, try_join_all(stalls), join_all(pauses)).1?;
        let elections = self.highest_term().await.saturating_sub(term);
        required.check_elections(elections, &fault, &mut self.findings);
        self.heal_network()?;
        self.restart(&down).await?;
        Ok(format!("{fault}; {elections} elections"))
    }

    async fn keep_impairments_active(&self, required: &RequiredProgress, fault: &str) {
        if required.working_majority.is_none() {
            return sleep(DURATION_MIN).await;
        }
        let mut findings = CheckResults::default();
        let window = self
            .monitor
            .with_stall_allowance(required.stall_allowance)
            .observe(fault, DURATION_MIN, &mut findings)
            .await;
        self.availability_windows.lock().push((window, findings));
    }

    async fn highest_term(&self) -> u64 {
        self.cluster.statuses().await.iter().flatten().map(|status| status.term).max().unwrap_or_default()
    }

    async fn stall_disk_repeatedly(
        &self,
        slot: usize,
        sync: Duration,
        is_over: &watch::Sender<bool>,
    ) -> anyhow::Result<()> {
        while !sync.is_zero() && is_fault_active_after(STALL_INTERVAL, is_over).await {
            self.stall_disks_for(&[slot], sync).await?;
        }
        Ok(())
    }

    async fn pause_repeatedly(&self, slot: usize, pause: Duration, is_over: &watch::Sender<bool>) {
        while !pause.is_zero() && is_fault_active_after(PAUSE_INTERVAL, is_over).await {
            self.cluster.nodes[slot].process.freeze();
            sleep(pause).await;
            self.cluster.nodes[slot].process.thaw();
        }
    }
}

async fn is_fault_active_after(time: Duration, is_over: &watch::Sender<bool>) -> bool {
    timeout(time, is_over.subscribe().wait_for(|is_over| *is_over)).await.is_err()
}
