//! Finds out whether a majority of the voters has room for new transactions.
//!
//! Nodes survey each other only while one of them is below its reserve. Each node reaches its own verdict, so that a
//! full node that is cut off from the others cannot make them refuse submissions.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use seams::{Method, Transport};
use sequencer::{NodeId, Sequencer};
use tokio::time::{Instant, sleep};

use super::{DiskReserve, MEASUREMENT_INTERVAL};
use crate::message_prefix::MessagePrefix;
use crate::peers::Peers;

/// The prefix of a survey and its response. Each says whether its sender is below its reserve.
pub(crate) const DISK_SURVEY_PREFIX: MessagePrefix = MessagePrefix(b"\xffroom?\xff\xff\x01");
const SURVEY_INTERVAL: Duration = Duration::from_millis(500);
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a peer's report stays valid, so that one lost message changes nothing.
const REPORT_LIFETIME: Duration = Duration::from_secs(3);

impl DiskReserve {
    pub(crate) fn respond_to_survey(&self, is_sender_below_reserve: Option<bool>) -> Bytes {
        if is_sender_below_reserve == Some(true) {
            self.state.lock().peer_shortage_reported_at = Some(Instant::now());
        }
        DISK_SURVEY_PREFIX.encode(&self.is_below_reserve())
    }

    fn is_any_member_below_reserve(&self) -> bool {
        let reported_at = self.state.lock().peer_shortage_reported_at;
        self.is_below_reserve() || reported_at.is_some_and(|at| at.elapsed() < REPORT_LIFETIME)
    }

    /// Surveys the members whenever one is below its reserve. Never returns.
    pub(super) async fn survey_members(&self, sequencer: &Sequencer, peers: &Peers) {
        let mut room_reported_at = BTreeMap::<NodeId, Instant>::new();
        loop {
            if !self.is_any_member_below_reserve() {
                self.state.lock().is_majority_short = false;
                sleep(MEASUREMENT_INTERVAL).await;
                continue;
            }
            let members = sequencer.status().members;
            let request = DISK_SURVEY_PREFIX.encode(&self.is_below_reserve());
            let surveys = members.all().filter(|(node, _)| *node != peers.id()).map(|(node, address)| {
                let call = peers.call_node(node, address, Method::Status, request.clone(), SURVEY_TIMEOUT);
                // A release without a reserve accepts entries for as long as it runs.
                async move { Some((node, DISK_SURVEY_PREFIX.decode(&call.await.ok()?).unwrap_or(false))) }
            });
            let mut reports: Vec<(NodeId, bool)> =
                join_all(surveys.collect::<Vec<_>>()).await.into_iter().flatten().collect();
            reports.push((peers.id(), self.is_below_reserve()));
            room_reported_at.retain(|_, at| at.elapsed() < REPORT_LIFETIME);
            for (node, is_below_reserve) in &reports {
                room_reported_at.remove(node);
                room_reported_at.extend((!is_below_reserve).then(|| (*node, Instant::now())));
            }
            let with_room = members.voters.keys().filter(|voter| room_reported_at.contains_key(voter)).count();
            let has_full_voter = reports.iter().any(|(node, is_below)| *is_below && members.voters.contains_key(node));
            self.state.lock().is_majority_short = has_full_voter && with_room * 2 <= members.voters.len();
            sleep(SURVEY_INTERVAL).await;
        }
    }
}
