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
use super::{COSIGNERS_MIN, FetchParameters, StateFetcher};
use crate::peers::apply_signed_changes;

/// The maximum number of rounds in which addresses reported by other members are tried.
const ADDRESS_DISCOVERY_ROUNDS_MAX: usize = 3;

pub(super) struct Cosigners {
    /// The other nodes that may co-sign, with their keys if known.
    pub(super) trusted_keys_by_node: BTreeMap<NodeId, Option<Party>>,
    /// The nodes that responded and reported a governed ledger, whether or not they are trusted.
    pub(super) reachable_nodes: BTreeMap<NodeId, Address>,
    /// The reachable nodes that cannot co-sign, because their applied index persistently differs from the leader's.
    pub(super) out_of_sync_nodes: BTreeSet<NodeId>,
}

impl Cosigners {
    pub(super) fn available_count(&self) -> usize {
        self.reachable_nodes
            .keys()
            .filter(|node| self.trusted_keys_by_node.contains_key(node) && !self.out_of_sync_nodes.contains(node))
            .count()
    }
}

impl StateFetcher {
    pub(super) async fn find_cosigners(&self, goal: &FetchParameters) -> Cosigners {
        let local_id = self.peers.id();
        let mut status = self.peers.applied_cluster().governance.clone();
        let mut untried_addresses = self.peers.known_addresses();
        untried_addresses.extend(
            goal.members.all().filter(|(node, _)| *node != local_id).map(|(node, address)| (node, address.clone())),
        );
        // Also try the leader's advertised address, because every address in `--members` may be out of date. Using that
        // address does not make the leader trusted.
        untried_addresses
            .extend(self.peers.claimed_address_of(goal.exporting_node).map(|address| (goal.exporting_node, address)));
        let (mut tried, mut reachable, mut hint_rounds) = (BTreeSet::<(NodeId, Address)>::new(), BTreeMap::new(), 0);
        loop {
            tried.extend(untried_addresses.iter().cloned());
            untried_addresses.extend(reachable.clone());
            let request = StateRequest::GetMembers { first_signed_change_number: status.changes + 1 };
            let responses =
                join_all(untried_addresses.iter().map(|(node, address)| self.send_request(*node, address, request)))
                    .await;
            let (before, mut hints) = (status.clone(), BTreeSet::new());
            for ((node, address), response) in untried_addresses.into_iter().zip(responses) {
                let Some(StateResponse::Members { addresses, signed_changes: changes }) = response else { continue };
                reachable.insert(node, address);
                hints.extend(
                    BTreeMap::from_iter(addresses).into_iter().map(|(node, address)| (node, Address::new(address))),
                );
                status =
                    std::cmp::max_by_key(status, apply_signed_changes(before.clone(), &changes), |it| it.head.epoch);
            }
            let trusted_nodes = self.trusted_keys_by_node(&status);
            let is_sought = |node: &NodeId| {
                (trusted_nodes.contains_key(node) || *node == goal.exporting_node) && !reachable.contains_key(node)
            };
            untried_addresses = hints.into_iter().filter(|hint| is_sought(&hint.0) && !tried.contains(hint)).collect();
            if status.changes == before.changes {
                hint_rounds += 1;
                if untried_addresses.is_empty() {
                    // Try each missing node at every known address, because members may have swapped addresses since
                    // `--members` was written.
                    let missing_nodes = trusted_nodes.keys().copied().chain([goal.exporting_node]).filter(is_sought);
                    let guesses =
                        missing_nodes.flat_map(|node| tried.iter().map(move |(_, address)| (node, address.clone())));
                    let needs_more = !reachable.contains_key(&goal.exporting_node) || reachable.len() < COSIGNERS_MIN;
                    untried_addresses = guesses.filter(|guess| needs_more && !tried.contains(guess)).collect();
                }
                if untried_addresses.is_empty() || hint_rounds > ADDRESS_DISCOVERY_ROUNDS_MAX {
                    return Cosigners {
                        trusted_keys_by_node: trusted_nodes,
                        reachable_nodes: reachable,
                        out_of_sync_nodes: BTreeSet::new(),
                    };
                }
            }
        }
    }

    fn trusted_keys_by_node(&self, status: &GovernanceStatus) -> BTreeMap<NodeId, Option<Party>> {
        let mut trusted: BTreeMap<_, _> = if status.settings.has_governors() {
            status.settings.voters.iter().map(|(node, key)| (*node, Some(*key))).collect()
        } else {
            let keys = &self.peers.applied_cluster().keys_by_node;
            self.peers.known_addresses().into_iter().map(|(node, _)| (node, keys.get(&node).copied())).collect()
        };
        trusted.remove(&self.peers.id());
        trusted
    }
}
