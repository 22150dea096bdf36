//! Keeps each fault active until the availability check has a verdict.

use std::time::Duration;

use seams::saturating;
use tokio::time::{Instant, sleep};

use super::LiveNemesis;
use crate::check::CheckResults;
use crate::check::availability::{AvailabilityWindow, has_connected_majority};
use crate::live::cli_name;
use crate::live::network::LinkEnd;

/// The longest wait between faults for nodes to catch up, or for the workloads to commit enough transactions.
const STABILISATION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl LiveNemesis<'_> {
    /// Waits for at least `duration_min` while a fault affects the `impaired` nodes. If a healthy majority remains,
    /// also waits until every client commits again. Returns the elapsed time.
    pub(super) async fn keep_fault_active(&self, impaired: &[usize], duration_min: Duration) -> Duration {
        let started_at = Instant::now();
        if self.must_be_available(impaired) {
            let current = self.fault_spans.lock().last().map(|span| span.name.clone());
            let overlapping = self.overlapping_fault.as_ref().map(|(_, kind, _)| cli_name(kind));
            let fault = current.into_iter().chain(overlapping).collect::<Vec<_>>().join(" with ");
            let mut findings = CheckResults::default();
            let window = self.monitor.observe(&fault, duration_min, &mut findings).await;
            self.availability_windows.lock().push((window, findings));
        } else {
            sleep(duration_min).await;
        }
        Duration::from_millis(saturating::millis(started_at.elapsed()))
    }

    fn must_be_available(&self, impaired: &[usize]) -> bool {
        let members = self.cluster.member_slots();
        let reaches = |from, to| self.links.is_healthy(from, to);
        let healthy: Vec<LinkEnd> = members
            .iter()
            .filter(|slot| !impaired.contains(slot) && !self.lagging_members.contains(slot))
            .map(|slot| LinkEnd::Node(*slot))
            .filter(|node| reaches(LinkEnd::Clients, *node) && reaches(*node, LinkEnd::Clients))
            .collect();
        has_connected_majority(members.len(), &healthy, &reaches)
    }

    /// Waits briefly for all members to recover from the last fault. Members that do not recover in time count as
    /// unhealthy during the next fault.
    pub(super) async fn await_catch_up(&mut self) {
        let (deadline, mut target) = (Instant::now() + STABILISATION_TIMEOUT, None);
        self.lagging_members = self.cluster.member_slots();
        while !self.lagging_members.is_empty() && Instant::now() < deadline {
            let statuses = self.cluster.statuses().await;
            target = target.or_else(|| statuses.iter().flatten().map(|status| status.applied_index).max());
            self.lagging_members.retain(|slot| {
                statuses[*slot].as_ref().is_none_or(|it| it.health != "ready" || Some(it.applied_index) < target)
            });
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets the workloads run without faults if they have had too little outage-free time for the coverage check.
    pub(super) async fn await_enough_commits(&self) {
        let deadline = Instant::now() + STABILISATION_TIMEOUT;
        while !self.context.commit_activity().is_sufficient(self.context.now() + STABILISATION_TIMEOUT)
            && Instant::now() < deadline
        {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the results of all checks made during fault injection, and the periods in which availability was
    /// checked.
    pub(in crate::live) fn finish(mut self) -> (CheckResults, Vec<AvailabilityWindow>) {
        let (windows, verdicts): (Vec<_>, Vec<_>) = self.availability_windows.lock().drain(..).unzip();
        verdicts.into_iter().for_each(|verdict| self.findings.extend(verdict));
        (self.findings, windows)
    }
}
