//! Verifies untrusted Merkle inclusion and consistency proofs, without access to the log.

use super::shape::{Side, consistency_path, inclusion_path};
use super::{empty_root, node_hash};
use crate::Hash;

/// The reason why a Merkle proof fails verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProofFault {
    /// The leaf index is outside the tree.
    #[error("leaf {index} cannot be in a tree of {size} leaves")]
    IndexOutOfRange {
        /// The index of the leaf whose inclusion was to be proved.
        index: u64,
        /// The number of leaves in the tree.
        size: u64,
    },
    /// The older tree is larger than the newer one.
    #[error("a tree of {old_size} leaves cannot be a prefix of one of {new_size}")]
    SizesReversed {
        /// The claimed size of the older tree.
        old_size: u64,
        /// The claimed size of the newer tree.
        new_size: u64,
    },
    /// The proof has the wrong number of hashes.
    #[error("the proof has {found} hashes instead of {expected}")]
    Length {
        /// The number of hashes that the proof should have.
        expected: usize,
        /// The number of hashes that the proof has.
        found: usize,
    },
    /// The root computed from the proof differs from the expected root. For a consistency proof, this is the newer
    /// tree's root.
    #[error("the proof yields a different root")]
    Root,
    /// The root computed from the consistency proof differs from the older tree's root.
    #[error("the proof yields a different old root")]
    OldRoot,
}

/// Verifies that `leaf_hash` is at `index` in the tree with the given `size` and `root` (RFC 6962, section 2.1.1).
///
/// `size` and `root` must come from one trusted head, because a root alone does not commit to a size.
///
/// # Errors
///
/// Returns the first applicable fault, in the declaration order of [`ProofFault`].
pub fn verify_inclusion(
    leaf_hash: &Hash,
    index: u64,
    size: u64,
    proof: &[Hash],
    root: &Hash,
) -> Result<(), ProofFault> {
    if index >= size {
        return Err(ProofFault::IndexOutOfRange { index, size });
    }
    let path = inclusion_path(index, size);
    check_length(path.len(), proof)?;
    let computed_root = path.iter().zip(proof).fold(*leaf_hash, |node, (sibling, hash)| match sibling.side {
        Side::Left => node_hash(hash, &node),
        Side::Right => node_hash(&node, hash),
    });
    check_root(&computed_root, root, ProofFault::Root)
}

/// Verifies that the old tree is a prefix of the new tree (RFC 6962, section 2.1.2). If `old_size` is 0, the root of a
/// non-empty new tree is not checked, because every tree extends the empty tree.
///
/// # Errors
///
/// Returns the first applicable fault, in the declaration order of [`ProofFault`].
pub fn verify_consistency(
    old_size: u64,
    old_root: &Hash,
    new_size: u64,
    new_root: &Hash,
    proof: &[Hash],
) -> Result<(), ProofFault> {
    if old_size > new_size {
        return Err(ProofFault::SizesReversed { old_size, new_size });
    }
    if old_size == 0 {
        return verify_consistency_with_empty_tree(old_root, new_size, new_root, proof);
    }
    let path = consistency_path(old_size, new_size);
    let (seed, hashes) = match (&path.last_old_subtree_leaf_range, proof) {
        (Some(_), [seed, hashes @ ..]) => (seed, hashes),
        (Some(_), []) | (None, _) => (old_root, proof),
    };
    check_length(usize::from(path.last_old_subtree_leaf_range.is_some()).saturating_add(path.siblings.len()), proof)?;

    let (mut old, mut new) = (*seed, *seed);
    for (sibling, hash) in path.siblings.iter().zip(hashes) {
        match sibling.side {
            Side::Left => {
                old = node_hash(hash, &old);
                new = node_hash(hash, &new);
            }
            Side::Right => new = node_hash(&new, hash),
        }
    }
    check_root(&new, new_root, ProofFault::Root)?;
    check_root(&old, old_root, ProofFault::OldRoot)
}

fn verify_consistency_with_empty_tree(
    old_root: &Hash,
    new_size: u64,
    new_root: &Hash,
    proof: &[Hash],
) -> Result<(), ProofFault> {
    check_length(0, proof)?;
    if new_size == 0 {
        check_root(&empty_root(), new_root, ProofFault::Root)?;
    }
    check_root(&empty_root(), old_root, ProofFault::OldRoot)
}

fn check_length(expected: usize, proof: &[Hash]) -> Result<(), ProofFault> {
    if proof.len() == expected {
        return Ok(());
    }
    Err(ProofFault::Length { expected, found: proof.len() })
}

fn check_root(computed: &Hash, claimed: &Hash, fault: ProofFault) -> Result<(), ProofFault> {
    if computed == claimed { Ok(()) } else { Err(fault) }
}
