//! Returns leadership to the nodes that the operator prefers.
//!
//! The leader transfers to a voter that ranks above itself and has kept up for several seconds. The voter has to agree by its own list,
//! so that nodes with different lists do not pass leadership around. Each transfer doubles the wait for the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flaws::{Flaw, is_planted};
use seams::{Method, Transport};
use sequencer::{NodeId, RaftRole};
use tokio::time::{Instant, sleep};

use crate::marked::Mark;
use crate::replica::{LEADER_TRANSFER_TIMEOUT, Replica};

/// The request holds the leader's list, and the answer the applied index of a node that is willing to lead. Older releases give no such answer.
pub(crate) const OFFER: Mark = Mark(b"\xfflead?\xff\x01");
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive checks that a voter has to pass, at first and after repeated transfers.
const CHECKS_MIN: u32 = 5;
const CHECKS_MAX: u32 = 320;
/// After this long without a transfer, the wait is short again.
const CALM_PERIOD: Duration = Duration::from_secs(600);

/// The applied index, or `None` from a node that declines.
type OfferAnswer = Option<u64>;

/// A node with corrupt data would give leadership away again.
pub(crate) fn answer(replica: &Replica, list: Option<Vec<NodeId>>) -> Bytes {
    let has_same_list = list.is_some_and(|list| list == replica.preferred_leaders());
    let is_healthy = !replica.integrity().has_findings() && replica.difference().is_none();
    let applied = replica.sequencer().status().applied.map(|id| id.index);
    OFFER.encode(&applied.filter(|_| has_same_list && is_healthy))
}

/// A warning if the list names nodes that cannot lead.
pub(crate) fn warning(replica: &Replica) -> Option<String> {
    let members = replica.sequencer().status().members;
    let unknown = replica.preferred_leaders().iter().find(|node| members.address(**node).is_none())?;
    (!members.voters.is_empty()).then(|| {
        format!("--preferred-leaders lists node {unknown}, which is not a member and is ignored. Correct the list on every node")
    })
}

/// Never returns.
pub(crate) async fn run(replica: Replica) {
    let sequencer = replica.sequencer();
    let better: Vec<NodeId> =
        replica.preferred_leaders().iter().copied().take_while(|node| *node != replica.id()).collect();
    let (mut passed, mut required, mut transferred) = (BTreeMap::<NodeId, u32>::new(), CHECKS_MIN, Instant::now());
    let mut declining = BTreeSet::new();
    loop {
        let committed = sequencer.status().committed.map(|id| id.index);
        sleep(CHECK_INTERVAL).await;
        if transferred.elapsed() > CALM_PERIOD {
            required = CHECKS_MIN;
        }
        for &node in &better {
            let count = passed.entry(node).or_default();
            let answer = ask_candidate(&replica, node).await;
            if answer != Some(None) {
                declining.remove(&node);
            } else if declining.insert(node) {
                tracing::warn!(
                    "preferred leader {node} declines to lead: check its health, and that its --preferred-leaders is also {:?}",
                    replica.preferred_leaders()
                );
            }
            let keeps_up = answer.flatten().is_some_and(|applied| Some(applied) >= committed);
            *count = if keeps_up { *count + 1 } else { 0 };
            if *count >= required || (keeps_up && is_planted(Flaw::PreferenceWithoutDelay)) {
                tracing::info!(node, "transferring leadership to a preferred leader");
                if let Err(fault) = sequencer.transfer_leader(node, LEADER_TRANSFER_TIMEOUT).await {
                    tracing::warn!(node, %fault, "the preferred leader did not take over; retrying later");
                }
                (passed, required, transferred) = (BTreeMap::new(), CHECKS_MAX.min(required * 2), Instant::now());
                break;
            }
        }
    }
}

/// A voter's answer to an offer, if this node leads.
async fn ask_candidate(replica: &Replica, node: NodeId) -> Option<OfferAnswer> {
    let status = replica.sequencer().status();
    let at =
        status.members.voters.get(&node).filter(|_| status.role == RaftRole::Leader && !status.members.changing)?;
    let offer = OFFER.encode(&replica.preferred_leaders().to_vec());
    OFFER.decode(&replica.peers().call_node(node, at, Method::Status, offer, CHECK_INTERVAL).await.ok()?)
}
