//! Assembles proofs from the hashes of complete subtrees, which may come from different sources, such as a node and an
//! archive.
//!
//! This module is internal to the workspace, and is not covered by the compatibility promise.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

pub use super::shape::Subtree;
use super::shape::{complete_subtrees, consistency_path, inclusion_path};
use super::{MerkleFrontier, empty_root, node_hash};
use crate::Hash;

/// The roots of complete subtrees.
pub type SubtreeHashes = BTreeMap<Subtree, Hash>;

/// The list of tree nodes whose hashes form a Merkle proof. Each node is identified by the range of leaves that it
/// covers.
#[derive(Debug, Clone)]
pub struct ProofPlan(Vec<Range<u64>>);

impl ProofPlan {
    /// Plans the inclusion proof of leaf `index` in a tree of `size` leaves. Returns `None` if `index` is out of range.
    #[must_use]
    pub fn inclusion(index: u64, size: u64) -> Option<Self> {
        (index < size).then(|| Self(inclusion_path(index, size).into_iter().map(|it| it.leaf_range).collect()))
    }

    /// Plans the consistency proof between two tree sizes, with the old and new roots appended. Returns `None` if
    /// `old_size` exceeds `new_size`.
    #[must_use]
    pub fn consistency(old_size: u64, new_size: u64) -> Option<Self> {
        let path = (1..=new_size).contains(&old_size).then(|| consistency_path(old_size, new_size));
        let nodes = path.into_iter().flat_map(|it| {
            it.last_old_subtree_leaf_range.into_iter().chain(it.siblings.into_iter().map(|it| it.leaf_range))
        });
        (old_size <= new_size).then(|| Self(nodes.chain([0..old_size, 0..new_size]).collect()))
    }

    /// Returns the subtrees whose root hashes [`Self::assemble`] needs to build the proof.
    #[must_use]
    pub fn required_subtrees(&self) -> BTreeSet<Subtree> {
        self.0.iter().cloned().flat_map(complete_subtrees).collect()
    }

    /// Computes the proof's hashes, or returns `None` if `hashes` is missing a required subtree.
    #[must_use]
    pub fn assemble(&self, hashes: &SubtreeHashes) -> Option<Vec<Hash>> {
        let node = |leaves: &Range<u64>| {
            let right_to_left = subtree_roots(leaves.clone(), hashes)?.into_iter().rev();
            Some(right_to_left.reduce(|right, left| node_hash(&left, &right)).unwrap_or_else(empty_root))
        };
        self.0.iter().map(node).collect()
    }
}

/// Returns the largest complete subtrees (peaks) that together cover a tree of `size` leaves, from left to right.
pub fn peaks(size: u64) -> impl Iterator<Item = Subtree> {
    complete_subtrees(0..size)
}

/// Builds the [`MerkleFrontier`] of a tree of `size` leaves, or returns `None` if `hashes` is missing one of the
/// subtrees that [`peaks`] lists.
#[must_use]
pub fn frontier(size: u64, hashes: &SubtreeHashes) -> Option<MerkleFrontier> {
    Some(MerkleFrontier::from_peaks(size, subtree_roots(0..size, hashes)?))
}

/// Appends leaves to a Merkle frontier. Calls `on_subtree` for each complete subtree already in the frontier, and for
/// each subtree that a new leaf completes.
pub fn extend_frontier(
    frontier: &mut MerkleFrontier,
    leaves: impl Iterator<Item = Hash>,
    mut on_subtree: impl FnMut(Subtree, Hash),
) {
    peaks(frontier.size()).zip(frontier.peaks()).for_each(|(subtree, hash)| on_subtree(subtree, *hash));
    for leaf in leaves {
        let position = frontier.size();
        frontier.append_with_callback(leaf, |height, hash| {
            on_subtree(Subtree { height, index: position.wrapping_shr(height) }, hash)
        });
    }
}

fn subtree_roots(leaves: Range<u64>, hashes: &SubtreeHashes) -> Option<Vec<Hash>> {
    complete_subtrees(leaves).map(|subtree| hashes.get(&subtree).copied()).collect()
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::merkle::{leaf_hash, verify_consistency, verify_inclusion};

    #[test]
    fn assembled_proofs_verify() {
        let leaf = |index: u64| leaf_hash(&index.to_le_bytes());
        let (mut tree, mut hashes) = (MerkleFrontier::new(), SubtreeHashes::new());
        for (last, size) in (0..40).zip(1..) {
            extend_frontier(&mut tree, std::iter::once(leaf(last)), |subtree, hash| hashes.extend([(subtree, hash)]));
            assert_eq!(frontier(size, &hashes).as_ref(), Some(&tree));
            for index in 0..size {
                let path = ProofPlan::inclusion(index, size).unwrap().assemble(&hashes).unwrap();
                verify_inclusion(&leaf(index), index, size, &path, &tree.root()).unwrap();
                let proof = ProofPlan::consistency(index, size).unwrap().assemble(&hashes).unwrap();
                let (path, [old_root, new_root]) = proof.split_last_chunk().unwrap();
                assert_eq!((*old_root, *new_root), (frontier(index, &hashes).unwrap().root(), tree.root()));
                verify_consistency(index, old_root, size, new_root, path).unwrap();
            }
        }
    }
}
