//! Derives outages and leader changes from the clients' history and the nodes' statuses.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{ClientOutcome, NodeStatusSample, NodeTimeline, client_outcomes};
use crate::check::coverage::PAUSE_MAX;
use crate::history::Operation;

/// A period in which the cluster committed nothing, or a node did not respond.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Outage {
    /// The node that did not respond; `None` for the cluster.
    pub node: Option<String>,
    /// When the outage began, in seconds since the start of the run.
    pub begin: f64,
    /// When the outage ended or was last observed, in seconds since the start of the run.
    pub end: f64,
}

impl fmt::Display for Outage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.end - self.begin;
        match &self.node {
            Some(node) => write!(out, "{node} did not respond for {seconds:.1} s"),
            None => write!(out, "no transaction committed for {seconds:.1} s"),
        }
    }
}

/// A change of the leader.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LeaderChange {
    /// When the change was observed, in seconds since the start of the run.
    pub at: f64,
    /// The node id of the previous leader.
    pub from: u64,
    /// The node id of the new leader.
    pub to: u64,
}

impl fmt::Display for LeaderChange {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the leader changed from node {} to node {}", self.from, self.to)
    }
}

/// Returns the outages of individual nodes, and the cluster-wide outages during `load_period`.
pub(super) fn outages(operations: &[Operation], tracks: &[NodeTimeline], load_period: &Range<Duration>) -> Vec<Outage> {
    let committed =
        operations.iter().filter(|operation| client_outcomes(operation).any(|it| it == ClientOutcome::Committed));
    let commits = committed.filter_map(|operation| operation.responded_at);
    let mut times: Vec<Duration> = commits.clone().filter(|at| load_period.contains(at)).collect();
    times.extend([load_period.start, load_period.end]);
    times.sort_unstable();
    let pauses = times.iter().zip(&times[1..]).filter(|(begin, end)| end.saturating_sub(**begin) > PAUSE_MAX);
    let mut outages: Vec<_> =
        pauses.map(|(begin, end)| Outage { node: None, begin: begin.as_secs_f64(), end: end.as_secs_f64() }).collect();
    // If the cluster was still unavailable when the workloads stopped, extend the outage to the next commit or to the
    // end of the run.
    if let Some(last) = outages.last_mut().filter(|last| last.end >= load_period.end.as_secs_f64()) {
        let next = commits.filter(|at| *at >= load_period.end).min().map(|at| at.as_secs_f64());
        last.end = next.or_else(|| Some(tracks.first()?.points.last()?.at)).unwrap_or(last.end);
    }
    let is_down = |point: &&NodeStatusSample| point.state == NodeStatusSample::DOWN;
    for track in tracks {
        // A node that has not been started yet has no outage.
        let mut points = track.points.iter().skip_while(is_down);
        while let Some(first) = points.find(is_down) {
            let end = points.find(|point| !is_down(point)).or(track.points.last()).unwrap_or(first);
            outages.push(Outage { node: Some(track.name.clone()), begin: first.at, end: end.at });
        }
    }
    outages.sort_by(|left, right| left.begin.total_cmp(&right.begin));
    outages
}

/// Returns the leader changes, where the leader is the node that a majority of the responding nodes report. A deposed
/// leader's own claim therefore does not count.
pub(super) fn leader_changes(tracks: &[NodeTimeline]) -> Vec<LeaderChange> {
    let mut points: Vec<_> = tracks
        .iter()
        .enumerate()
        .flat_map(|(index, track)| track.points.iter().map(move |point| (index, point)))
        .collect();
    points.sort_by(|(_, left), (_, right)| left.at.total_cmp(&right.at));
    let (mut views, mut leader, mut changes) = (vec![None; tracks.len()], 0, Vec::new());
    for (index, point) in points {
        views[index] = (point.state != NodeStatusSample::DOWN).then_some(point.leader);
        let agreeing = views.iter().filter(|view| **view == Some(point.leader)).count();
        if point.leader != 0 && point.leader != leader && agreeing * 2 > views.iter().flatten().count() {
            changes.extend((leader != 0).then_some(LeaderChange { at: point.at, from: leader, to: point.leader }));
            leader = point.leader;
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a node's timeline from one character per second: the id of the leader that it reports, or `-` while it is
    /// down.
    fn build_timeline(name: &str, views: &str) -> NodeTimeline {
        let point = |(second, view): (u32, char)| NodeStatusSample {
            at: f64::from(second),
            state: if view == '-' { NodeStatusSample::DOWN } else { "follower" }.to_owned(),
            leader: view.to_digit(10).unwrap_or_default().into(),
            ..NodeStatusSample::default()
        };
        NodeTimeline { name: name.to_owned(), points: (0..).zip(views.chars()).map(point).collect() }
    }

    #[test]
    fn a_frozen_leader_causes_one_outage_and_one_leader_change() {
        let tracks = [
            build_timeline("a", "1---12"),
            build_timeline("b", "110222"),
            build_timeline("c", "110222"),
            build_timeline("spare", "------"),
        ];
        assert_eq!(leader_changes(&tracks), [LeaderChange { at: 3.0, from: 1, to: 2 }]);
        let found = outages(&[], &tracks, &(Duration::from_secs(2)..Duration::from_secs(3)));
        let node_outage = Outage { node: Some("a".to_owned()), begin: 1.0, end: 4.0 };
        assert_eq!(found, [node_outage, Outage { node: None, begin: 2.0, end: 5.0 }]);
    }
}
