//! The positions of the nodes in a tree of a given size: pure arithmetic on leaf ranges, no hashes.
//!
//! Proof generation and verification share these path functions, which follow RFC 6962 (`PATH` in section 2.1.1 and
//! `SUBPROOF` in section 2.1.2).

use std::iter;
use std::ops::Range;

/// A complete subtree: leaves `index * 2^height .. (index + 1) * 2^height`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subtree {
    /// The subtree's height, which is 0 for a leaf.
    pub height: u32,
    /// The position among the subtrees of this height.
    pub index: u64,
}

impl Subtree {
    /// Returns the range of leaf indices that the subtree covers, or `None` if the range overflows `u64`.
    #[must_use]
    pub fn leaf_range(self) -> Option<Range<u64>> {
        let length = 1_u64.checked_shl(self.height)?;
        let start = self.index.checked_mul(length)?;
        Some(start..start.checked_add(length)?)
    }
}

/// Whether a sibling node is to the left or the right of the path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Left,
    Right,
}

/// The sibling of a node on the path to the root. A Merkle proof contains the hash of each sibling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Sibling {
    pub(super) side: Side,
    pub(super) leaf_range: Range<u64>,
}

/// The nodes of a consistency proof, in the proof's order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ConsistencyPath {
    /// The leaf range of the old tree's last complete subtree, whose hash comes first in the proof. `None` if that
    /// subtree is the whole old tree, because the verifier already knows the old root.
    pub(super) last_old_subtree_leaf_range: Option<Range<u64>>,
    /// The siblings on the path from the old tree's last complete subtree to the root of the new tree.
    pub(super) siblings: Vec<Sibling>,
}

/// Splits `leaves` into complete subtrees of decreasing size, from left to right. The range must correspond to a tree
/// node, so its start must be a multiple of its length rounded up to a power of two.
pub(super) fn complete_subtrees(leaves: Range<u64>) -> impl Iterator<Item = Subtree> {
    let Range { mut start, end } = leaves;
    iter::from_fn(move || {
        let height = leaf_count(&(start..end)).checked_ilog2()?;
        let index = start.checked_shr(height).expect("a logarithm of 64 bits is below 64");
        start = start.checked_add(power_of_two(height)).expect("the subtree ends at `end` or before");
        Some(Subtree { height, index })
    })
}

/// The siblings of leaf `index` on its way up to the root of a tree of `size` leaves (`index < size`).
pub(super) fn inclusion_path(index: u64, size: u64) -> Vec<Sibling> {
    let mut siblings = Vec::new();
    let mut node = 0..size;
    while leaf_count(&node) > 1 {
        siblings.push(descend_towards_leaf(&mut node, index));
    }
    siblings.reverse();
    siblings
}

/// The path that links the tree of the first `old_size` leaves to that of `new_size` (`0 < old_size <= new_size`).
pub(super) fn consistency_path(old_size: u64, new_size: u64) -> ConsistencyPath {
    let last_old_leaf = old_size.checked_sub(1).expect("callers handle the empty tree, which has no leaf to lead to");
    let mut siblings = Vec::new();
    let mut node = 0..new_size;
    while node.end != old_size {
        siblings.push(descend_towards_leaf(&mut node, last_old_leaf));
    }
    siblings.reverse();
    let seed = (node.start != 0).then_some(node);
    ConsistencyPath { last_old_subtree_leaf_range: seed, siblings }
}

/// Narrows `node` to the child that contains `leaf`, and returns the other child. `node` must cover at least two
/// leaves.
fn descend_towards_leaf(node: &mut Range<u64>, leaf: u64) -> Sibling {
    let middle = right_child_start(node);
    if leaf < middle {
        let leaves = middle..node.end;
        node.end = middle;
        Sibling { side: Side::Right, leaf_range: leaves }
    } else {
        let leaves = node.start..middle;
        node.start = middle;
        Sibling { side: Side::Left, leaf_range: leaves }
    }
}

/// Returns the index of the first leaf in the right child of `node`. The left child's size is the largest power of two
/// that is less than the node's size.
fn right_child_start(node: &Range<u64>) -> u64 {
    let height = leaf_count(node).checked_sub(1).and_then(u64::checked_ilog2);
    let left = power_of_two(height.expect("a node with children has two leaves or more"));
    node.start.checked_add(left).expect("the left child ends before the node does")
}

fn leaf_count(leaves: &Range<u64>) -> u64 {
    leaves.end.checked_sub(leaves.start).expect("a range of leaves is not reversed")
}

fn power_of_two(height: u32) -> u64 {
    1_u64.checked_shl(height).expect("a logarithm of 64 bits is below 64")
}
