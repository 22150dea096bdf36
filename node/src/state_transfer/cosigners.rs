//! Finds the members that are trusted to co-sign a state, and their addresses.
//!
//! On a governed ledger, the co-signers are the voters in the latest signed change. A lagging node learns of newer
//! voters from the signed changes. A node whose state has no governors trusts only its applied membership and
//! `--members`, which are identified by their TLS certificates.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use ledger::Party;
use ledger::governance::GovernanceStatus;
use seams::Address;
use sequencer::NodeId;

use super::messages::{StateRequest, StateResponse};
use super::{COSIGNERS_MIN, FetchGoal, Fetcher};
use crate::peers::follow_signed_changes;

/// The maximum number of rounds in which addresses reported by other members are tried.
const HINT_ROUNDS_MAX: usize = 3;

pub(super) struct Cosigners {
    /// The other nodes that may co-sign, with their keys if known.
    pub(super) trusted: BTreeMap<NodeId, Option<Party>>,
    /// The nodes that responded and reported a governed ledger, whether or not they are trusted.
    pub(super) reached: BTreeMap<NodeId, Address>,
    /// The reachable nodes that stay behind or ahead of the leader, and so cannot co-sign.
    pub(super) stuck: BTreeSet<NodeId>,
}

impl Cosigners {
    pub(super) fn able_to_vouch(&self) -> usize {
        self.reached.keys().filter(|node| self.trusted.contains_key(node) && !self.stuck.contains(node)).count()
    }
}

impl Fetcher {
    pub(super) async fn find_witnesses(&self, goal: &FetchGoal) -> Cosigners {
        let own = self.peers.id();
        let mut status = self.peers.applied().governance.clone();
        let mut untried = self.peers.known_addresses();
        untried.extend(goal.members.all().filter(|(node, _)| *node != own).map(|(node, at)| (node, at.clone())));
        // every address in --members may be out of date, so also try the address that the leader advertises, which
        // grants it no trust
        untried.extend(self.peers.claimed_address_of(goal.supplier).map(|at| (goal.supplier, at)));
        let (mut tried, mut reached, mut hint_rounds) = (BTreeSet::<(NodeId, Address)>::new(), BTreeMap::new(), 0);
        loop {
            tried.extend(untried.iter().cloned());
            untried.extend(reached.clone());
            let request = StateRequest::Members { first_change: status.changes + 1 };
            let answers = join_all(untried.iter().map(|(node, at)| self.ask(*node, at, request))).await;
            let (before, mut hints) = (status.clone(), BTreeSet::new());
            for ((node, at), answer) in untried.into_iter().zip(answers) {
                let Some(StateResponse::Members { addresses, changes }) = answer else { continue };
                reached.insert(node, at);
                hints.extend(BTreeMap::from_iter(addresses).into_iter().map(|(node, at)| (node, Address::new(at))));
                status =
                    std::cmp::max_by_key(status, follow_signed_changes(before.clone(), &changes), |it| it.head.epoch);
            }
            let trusted = self.trusted(&status);
            let is_sought =
                |node: &NodeId| (trusted.contains_key(node) || *node == goal.supplier) && !reached.contains_key(node);
            untried = hints.into_iter().filter(|hint| is_sought(&hint.0) && !tried.contains(hint)).collect();
            if status.changes == before.changes {
                hint_rounds += 1;
                if untried.is_empty() {
                    // members may have exchanged their addresses since --members was written
                    let sought = trusted.keys().copied().chain([goal.supplier]).filter(is_sought);
                    let anywhere = sought.flat_map(|node| tried.iter().map(move |(_, at)| (node, at.clone())));
                    let is_short = !reached.contains_key(&goal.supplier) || reached.len() < COSIGNERS_MIN;
                    untried = anywhere.filter(|guess| is_short && !tried.contains(guess)).collect();
                }
                if untried.is_empty() || hint_rounds > HINT_ROUNDS_MAX {
                    return Cosigners { trusted, reached, stuck: BTreeSet::new() };
                }
            }
        }
    }

    fn trusted(&self, status: &GovernanceStatus) -> BTreeMap<NodeId, Option<Party>> {
        let mut trusted: BTreeMap<_, _> = if status.settings.has_governors() {
            status.settings.voters.iter().map(|(node, key)| (*node, Some(*key))).collect()
        } else {
            let keys = &self.peers.applied().keys;
            self.peers.known_addresses().into_iter().map(|(node, _)| (node, keys.get(&node).copied())).collect()
        };
        trusted.remove(&self.peers.id());
        trusted
    }
}
